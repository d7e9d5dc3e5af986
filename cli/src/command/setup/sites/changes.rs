//! Decides the changes to proxies and delegations, without any I/O. A delegation lets the containers of some hosts claim site names.

use std::collections::BTreeMap;

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use overlay_routes::site::KeyTable;
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::MAX_HOSTS;
use serde_json::Value;

use super::record::{SetupRecord, SharedRecord, SiteRole};

/// The default ports of a proxy.
pub(crate) const WEB_PORTS: [u16; 2] = [80, 443];
const PROXY_NAME: &str = "edge";

/// A domain whose names containers may claim.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct DelegatedDomain {
    pub(crate) name: String,
    /// The keys below the proxy's `acme` that the user has given.
    pub(crate) acme: KeyTable,
}

/// The proxies and delegations in effect, as this host sees them.
#[derive(Debug, Default)]
pub(crate) struct SitesSurvey {
    /// This host's name, once it is a member.
    pub(super) host: Option<String>,
    /// The ids of the other members, by name.
    pub(super) members: BTreeMap<String, String>,
    pub(super) definitions: BTreeMap<DefinitionId, KeyTable>,
    pub(super) record: SetupRecord,
}

#[derive(Debug, Default)]
pub(crate) struct SiteChanges {
    pub(crate) edits: Vec<PlannedEdit>,
    /// Whether this host begins to run a proxy.
    pub(crate) adds_proxy: bool,
    /// Notes about anything that is left alone.
    pub(crate) notes: Vec<String>,
    /// The work that is left to the user, which the closing advice repeats.
    pub(crate) reminders: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct PlannedEdit {
    pub(super) key: DefinitionId,
    pub(super) table: KeyTable,
    summary: String,
}

impl SiteChanges {
    pub(crate) fn summaries(&self) -> Vec<String> {
        self.edits.iter().map(|edit| edit.summary.clone()).collect()
    }
}

impl SitesSurvey {
    /// The ports of the proxy that this host runs, if any.
    pub(crate) fn own_ports(&self) -> Vec<u16> {
        let Some((_, table)) = self.proxy_of(self.own_name()) else { return Vec::new() };
        let ports = table.get("ports").and_then(|ports| serde_json::from_value(ports.clone()).ok());
        ports.unwrap_or_else(|| WEB_PORTS.to_vec())
    }

    /// Returns the changes that serve a domain.
    pub(crate) fn changes_for_domain(&self, domain: &DelegatedDomain) -> Result<SiteChanges, ApiError> {
        let mut changes = SiteChanges::default();
        match self.proxy_of(self.own_name()).or_else(|| self.of_kind(DefinitionKind::PROXY).next()) {
            Some((key, table)) => self.use_proxy(key, table, &domain.acme, &mut changes)?,
            None => self.add_proxy(&domain.acme, &mut changes),
        }

        self.delegate(&domain.name, &mut changes);
        self.delegate(&format!("*.{}", domain.name), &mut changes);
        Ok(changes)
    }

    /// Records a member's role, and returns it. A role never grows: a web server that had the ports may only be stopped.
    pub(super) fn assign_role(&mut self, host: &str, offered: SiteRole) -> SiteRole {
        let role = self.role_of(host).map_or(offered, |recorded| recorded.min(offered));
        self.record.added.extend(self.members.get(host).map(|id| (id.clone(), role)));
        role
    }

    pub(super) fn role_of(&self, host: &str) -> Option<SiteRole> {
        self.record.added.get(self.members.get(host)?).copied()
    }

    /// Returns the changes that give a new member its part.
    pub(super) fn changes_for_member(&self, host: &str, role: SiteRole) -> SiteChanges {
        let mut changes = SiteChanges::default();
        if role == SiteRole::Excluded {
            let listing = self.definitions.iter().filter(|(_, table)| includes_host(table, host));
            changes.notes.extend(listing.map(|(key, _)| format!("{key} already includes {host}, and keeps it")));
            return changes;
        }

        let needs_proxy = role == SiteRole::Proxy && self.proxy_of(host).is_none();

        for (key, table) in &self.definitions {
            let is_proxy = key.kind == DefinitionKind::PROXY;
            if includes_host(table, host) || is_proxy && !needs_proxy {
                continue;
            }

            let hosts = [hosts_of(table), vec![host]].concat();
            if is_proxy && hosts.len() > MAX_HOSTS {
                changes.notes.push(format!("{key} does not run on {host}, because it has its {MAX_HOSTS} hosts"));
            } else if self.record.has_written(key, table) {
                changes.edits.push(with_hosts(key.clone(), table.clone(), &hosts));
            } else {
                changes.notes.push(advice_to_add(key, table, host));
            }
        }
        changes
    }

    /// Returns the record for the cluster: the written definitions that are still active, and the roles with this host's own.
    pub(super) fn shared_record(&self) -> SharedRecord {
        let written = self.definitions.iter().filter(|(key, table)| self.record.has_written(key, table));
        let written: Vec<(DefinitionId, KeyTable)> = written.map(|(key, table)| (key.clone(), table.clone())).collect();

        let role_in = |key: &DefinitionId| {
            if key.kind == DefinitionKind::PROXY { SiteRole::Proxy } else { SiteRole::InstancesOnly }
        };
        let own_roles =
            written.iter().filter(|(_, table)| includes_host(table, self.own_name())).map(|(key, _)| role_in(key));
        let mut added = self.record.added.clone();
        if let Some(role) = own_roles.max() {
            added.entry(self.record.owner().to_owned()).or_insert(role);
        }
        SharedRecord { added, written }
    }

    fn add_proxy(&self, acme: &KeyTable, changes: &mut SiteChanges) {
        let mut hosts = self.hosts_with(&[SiteRole::Proxy]);
        if hosts.len() > MAX_HOSTS {
            let left_out = hosts.split_off(MAX_HOSTS).join(", ");
            changes.notes.push(format!("a proxy has at most {MAX_HOSTS} hosts, so it does not run on {left_out}"));
        }
        if let [_, others @ ..] = hosts.as_slice()
            && !others.is_empty()
        {
            changes.reminders.push(format!(
                "run `overlayctl setup` on {} afterwards, to open the firewall there",
                others.join(", ")
            ));
        }

        let table = KeyTable::from_iter([("acme".to_owned(), acme.clone().into())]);
        let mut edit = with_hosts(DefinitionId::new(DefinitionKind::PROXY, PROXY_NAME), table, &hosts);
        edit.summary += &format!(" at ports 80 and 443, and {}", describe_acme(acme));
        changes.edits.push(edit);
        changes.adds_proxy = true;
    }

    fn use_proxy(
        &self,
        key: &DefinitionId,
        table: &KeyTable,
        desired: &KeyTable,
        changes: &mut SiteChanges,
    ) -> Result<(), ApiError> {
        if !includes_host(table, self.own_name()) {
            changes.notes.push(format!("requests arrive at {key}, which runs on {}", hosts_of(table).join(", ")));
        }

        let present = match table.get("acme") {
            Some(Value::Object(settings)) => Some(settings.clone()),
            Some(Value::Bool(true)) => Some(KeyTable::new()),
            _ => None,
        };
        let mut acme = present.clone().unwrap_or_default();
        acme.extend(desired.clone());
        if present.as_ref() == Some(&acme) {
            return Ok(());
        }

        if !self.record.has_written(key, table) {
            let why = "it has other ACME settings or none, and setup changes only what it has written itself";
            let next = format!(
                "change it with `overlayctl proxy set {} --acme --set acme.KEY=VALUE`, or use `overlayctl site allow` instead of \
                 --domain; nothing was changed",
                ShellWord(&key.name)
            );
            return Err(ApiError::new(Code::Conflict, format!("--domain does not fit {key}"), why, next));
        }

        let summary = format!("{key} takes the new ACME settings, and {}", describe_acme(&acme));
        let mut table = table.clone();
        table.insert("acme".to_owned(), acme.into());
        changes.edits.push(PlannedEdit { key: key.clone(), table, summary });
        Ok(())
    }

    fn delegate(&self, name: &str, changes: &mut SiteChanges) {
        // A narrower delegation would take the names out of a wider one, and so away from its guards.
        let covering = self.of_kind(DefinitionKind::DELEGATION).filter(|(key, _)| covers(&key.name, name));
        match covering.max_by_key(|(key, _)| (key.name == name, key.name.len())) {
            Some((_, table)) if includes_host(table, self.own_name()) => {}
            Some((key, table)) => changes.notes.push(advice_to_add(key, table, self.own_name())),
            None => {
                let hosts = self.hosts_with(&[SiteRole::Proxy, SiteRole::InstancesOnly]);
                changes.edits.push(with_hosts(
                    DefinitionId::new(DefinitionKind::DELEGATION, name),
                    KeyTable::new(),
                    &hosts,
                ));
            }
        }
        changes.notes.dedup();
    }

    /// This host, and the members that `node add` has given one of these roles.
    fn hosts_with(&self, roles: &[SiteRole]) -> Vec<&str> {
        let has_role = |id: &str| self.record.added.get(id).is_some_and(|role| roles.contains(role));
        let added = self.members.iter().filter(|(_, id)| has_role(id)).map(|(name, _)| name.as_str());
        std::iter::once(self.own_name()).chain(added).collect()
    }

    fn own_name(&self) -> &str {
        self.host.as_deref().unwrap_or("this host")
    }

    pub(super) fn proxy_of(&self, host: &str) -> Option<(&DefinitionId, &KeyTable)> {
        self.of_kind(DefinitionKind::PROXY).find(|(_, table)| includes_host(table, host))
    }

    fn of_kind(&self, kind: DefinitionKind) -> impl Iterator<Item = (&DefinitionId, &KeyTable)> {
        self.definitions.iter().filter(move |(key, _)| key.kind == kind)
    }
}

fn hosts_of(table: &KeyTable) -> Vec<&str> {
    match table.get("hosts") {
        Some(Value::Array(hosts)) => hosts.iter().filter_map(Value::as_str).collect(),
        single => single.and_then(Value::as_str).into_iter().collect(),
    }
}

fn includes_host(table: &KeyTable, host: &str) -> bool {
    hosts_of(table).into_iter().any(|listed| listed == host || listed == "all")
}

fn covers(pattern: &str, name: &str) -> bool {
    pattern == name || pattern.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

fn with_hosts(key: DefinitionId, mut table: KeyTable, hosts: &[&str]) -> PlannedEdit {
    table.insert("hosts".to_owned(), hosts.into());

    let hosts = hosts.join(", ");
    let summary = match key.kind {
        DefinitionKind::PROXY => format!("{key} runs on {hosts}"),
        _ => format!("containers on {hosts} may claim {}", key.name),
    };
    PlannedEdit { key, table, summary }
}

fn describe_acme(acme: &KeyTable) -> String {
    let authority = acme.get("directory").and_then(Value::as_str).unwrap_or("Let's Encrypt");
    let is_by_dns = acme.get("challenge").is_some_and(|challenge| challenge == "dns-01");
    let method = if is_by_dns { " by DNS, with /etc/overlay-proxy/acme.env," } else { "" };
    format!("orders certificates{method} from {authority}, whose terms you accept")
}

fn advice_to_add(key: &DefinitionId, table: &KeyTable, host: &str) -> String {
    let verb = if key.kind == DefinitionKind::PROXY { "proxy set" } else { "site allow" };
    let command = format!(
        "overlayctl {verb} {} --hosts {},{}",
        ShellWord(&key.name),
        ShellWord(hosts_of(table).join(",")),
        ShellWord(&host)
    );
    format!("{key} is not on record as the work of `setup`, so it is left alone; `{command}` adds {host}")
}
