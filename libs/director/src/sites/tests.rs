//! Plans for a host h1 that may define sites, beside hosts that may not.

mod certificates;
mod changes;
mod commands;
mod guards;
mod kept_guards;
mod labels;
mod outer_guards;
mod requests;
mod restarts;
mod urls;

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::ApiError;
use overlay_control::api::{BaseVersion, DefinitionChange};
use overlay_control::api::{ChangeSet, SiteDefinition};
use overlay_definitions::http::key_of;
use overlay_routing::definitions::{DefinitionEdit, Definitions, ImportedVersion};
use overlay_services::catalogue::{CAUSE_CHECK, HostPresence, HostPublication};
use overlay_wire::definition::VersionAuthor;
use overlay_wire::gossip::services::TimedDefinition;
use overlay_wire::gossip::sites::{self, SitesEntryKind};
use overlay_wire::service::claim::SITE_META;
use overlay_wire::service::{
    CheckStatus, HOSTS_META, Health, Instance, LocalityMode, LocalityPolicy, ServiceDefinition,
};

use super::*;
use crate::definitions::{Proposal, ProposalReview};

const OWN: HostId = HostId([1; 16]);
/// Another host that may define sites.
const OTHER: HostId = HostId([2; 16]);
const CONFIG: &str =
    "[node]\nname = 'h1'\nprefixes = ['10.42.1.0/24']\n[overlay]\ncluster = 'c'\npool = ['10.42.0.0/16']";

#[derive(Default)]
struct Cluster {
    store: Definitions,
    proxy: ProxyState,
    /// The addresses of the proxy's endpoint.
    endpoint: Vec<IpAddr>,
    /// Whether the host has only just started.
    is_listening: bool,
    planner: SitePlanner,
    lookups: LookupSchedule,
    /// Host, service and claimed name.
    instances: Vec<(&'static str, &'static str, Option<&'static str>)>,
    /// Further metadata of all instances.
    meta: BTreeMap<String, String>,
    /// The hosts whose instances are unhealthy, each with the cause that it publishes.
    unhealthy: BTreeMap<&'static str, Option<&'static str>>,
    /// The hosts that do not answer.
    gone: Vec<&'static str>,
    /// The definitions of services.
    services: BTreeMap<String, TimedDefinition>,
    now_ms: u64,
}

/// Applies a review's edits, without signatures.
pub(crate) fn commit(store: &mut Definitions, review: ProposalReview, now_ms: u64) -> Result<(), ApiError> {
    if let Some(fault) = review.faults.into_iter().next() {
        return Err(fault.error);
    }

    for edit in review.edits {
        let DefinitionEdit::Write { key, content, .. } = edit else { continue };
        let rank = store.current(&key).map_or(now_ms, |current| current.version().rank + 2);
        store.import([ImportedVersion { key, rank, content, author: author() }], now_ms);
    }
    Ok(())
}

fn author() -> VersionAuthor {
    VersionAuthor { host: OWN, name: "h1".to_owned() }
}

impl Cluster {
    fn new() -> Self {
        let mut cluster = Self::default();
        cluster.write(SitesEntryKind::Proxy, "edge", r#"{"hosts":["h1"]}"#, None).unwrap();
        cluster
    }

    fn inputs(&self) -> SiteInputs {
        let mut reports: BTreeMap<&str, HostPublication> = BTreeMap::new();
        for ((host, service, name), last) in self.instances.iter().zip(4..) {
            let key = |claim: &str| if claim.contains('=') { SITE_META } else { HOSTS_META };
            let meta =
                name.iter().map(|name| (key(name).to_owned(), name.to_string())).chain(self.meta.clone()).collect();
            let health = if self.unhealthy.contains_key(host) { Health::Critical } else { Health::Passing };
            let cause = self.unhealthy.get(host).copied().flatten();
            let checks =
                Vec::from_iter(cause.map(|it| CheckStatus { id: CAUSE_CHECK.into(), name: it.into(), health }));
            let (service, address) = (service.to_string(), [10, 42, 1, last].into());
            let (id, tags) = (last.to_string(), Vec::new());
            let instance = Instance {
                service,
                id,
                address,
                port: 80,
                weight: 1,
                health,
                draining: false,
                external: false,
                tags,
                meta,
                checks,
            };
            let report = || HostPublication {
                name: (*host).into(),
                id: (*host).into(),
                addresses: Vec::new(),
                presence: if self.gone.contains(host) { HostPresence::Gone } else { HostPresence::Here },
                place: Default::default(),
                instances: Vec::new(),
                definitions: self.services.clone(),
            };
            reports.entry(host).or_insert_with(report).instances.push(instance);
        }

        SiteInputs {
            own: OWN,
            config: Arc::new(Config::parse(CONFIG, "file").unwrap()),
            view: Arc::default(),
            catalogue: Arc::new(Catalogue::new(&reports.into_values().collect::<Vec<_>>(), &[], &Catalogue::default())),
            proxy: Box::new(self.proxy.clone()),
            endpoint: self.endpoint.clone(),
            own_addresses: Vec::new(),
            has_heard_members: !self.is_listening,
            device_filter: None,
            depends_on_filter: false,
            lookups: Arc::clone(&self.lookups.results),
            daemon_ports: Vec::new(),
        }
    }

    fn gossip_inputs(&self) -> GossipInputs {
        GossipInputs { definers: [OWN, OTHER].into(), ..GossipInputs::alone(OWN, &self.store) }
    }

    fn review(&self, request: ChangeSet) -> ProposalReview {
        let proposal = Proposal::new(self.store.clone(), request, self.now_ms).unwrap();
        review(&proposal, &self.inputs().site_context(&self.gossip_inputs(), self.now_ms))
    }

    fn write(
        &mut self,
        subject: SitesEntryKind,
        name: &str,
        text: &str,
        trial_ms: Option<u64>,
    ) -> Result<(), ApiError> {
        let change = SiteDefinition { subject, name: name.into(), text: Some(text.into()) };
        let review = self.review(change_set(vec![change], trial_ms));
        commit(&mut self.store, review, self.now_ms)
    }

    /// Confirms the running trials, and returns their number.
    fn confirm(&mut self) -> usize {
        let review = review_verdict(
            &self.store,
            TrialVerdict::Confirm,
            &self.inputs().site_context(&self.gossip_inputs(), self.now_ms),
        );
        let count = review.edits.len();
        commit(&mut self.store, review, self.now_ms).unwrap();
        count
    }

    fn plan_with(&mut self, gossip_inputs: &GossipInputs) -> PlannedSites {
        self.planner.plan(&self.inputs(), gossip_inputs, self.now_ms)
    }

    fn plan(&mut self) -> SitesPlan {
        self.store.lapse_trials(self.now_ms);
        self.plan_with(&self.gossip_inputs()).plan
    }

    /// Returns the state file.
    fn save(&mut self) -> serde_json::Value {
        self.plan();

        let mut file = serde_json::Value::Null;
        let persist = |saved: &SiteCheckpoint| {
            file = serde_json::to_value(saved).unwrap();
            Ok(())
        };
        self.planner.save(persist).unwrap();
        file
    }

    fn restart(&mut self) {
        let saved: SiteCheckpoint = serde_json::from_value(self.save()).unwrap();
        self.planner = SitePlanner::load(saved);
        self.is_listening = true;
    }

    /// The services of a site, and the hosts of their instances.
    fn served(&mut self, name: &str) -> String {
        let pools = self.plan().site(name).map(|site| site.pools).unwrap_or_default();
        pools.iter().map(|(to, pool)| pool.iter().fold(to.clone(), |all, it| format!("{all} {}", it.host))).collect()
    }

    fn codes(&mut self) -> Vec<String> {
        self.plan().problems.into_iter().map(|problem| problem.code).collect()
    }
}

#[test]
fn member_that_registers_an_instance_later_gets_no_requests() {
    let mut cluster = Cluster { instances: vec![("h2", "shop", None)], ..Cluster::new() };
    cluster.write(SitesEntryKind::Site, "shop.test", r#"{"to":"shop"}"#, None).unwrap();
    cluster.write(SitesEntryKind::Site, "later.test", r#"{"to":"later"}"#, None).unwrap();
    cluster.instances.extend([("h3", "shop", None), ("h3", "later", None), ("h1", "later", None)]);
    // Applying the same file again must not adopt it.
    cluster.write(SitesEntryKind::Site, "shop.test", r#"{"to":"shop","compress":true}"#, None).unwrap();
    assert_eq!([cluster.served("shop.test"), cluster.served("later.test")], ["shop h2", "later h1"]);
    assert_eq!(cluster.codes(), ["SITE_INSTANCE_IGNORED"; 2]);
}

#[test]
fn label_needs_a_delegation_for_its_host_and_never_beats_a_defined_site() {
    let mut cluster = Cluster { instances: vec![("h1", "blog", Some("a.apps.test"))], ..Cluster::new() };
    assert_eq!(
        (cluster.served("a.apps.test"), cluster.codes()),
        (String::new(), vec!["SITE_CLAIM_REFUSED".to_owned()])
    );
    cluster.write(SitesEntryKind::Delegation, "*.apps.test", r#"{"hosts":["h1"]}"#, None).unwrap();
    cluster.instances.extend([("h3", "blog", Some("a.apps.test")), ("h1", "blog", None)]);
    assert_eq!(cluster.served("a.apps.test"), "blog h1");
    cluster.write(SitesEntryKind::Site, "a.apps.test", r#"{"to":"other"}"#, None).unwrap();
    assert_eq!(cluster.served("a.apps.test"), "other");
}

#[test]
fn holder_keeps_its_name_through_a_restart_but_not_for_ever() {
    let (owner, competitor) = (("h1", "zebra", Some("a.apps.test")), ("h1", "ant", Some("a.apps.test")));
    let mut cluster = Cluster { instances: vec![owner], ..Cluster::new() };
    cluster.write(SitesEntryKind::Delegation, "*.apps.test", r#"{"hosts":"all"}"#, None).unwrap();
    let steps = [
        (vec![owner], "zebra h1"),
        (vec![owner, competitor], "zebra h1"),
        (vec![competitor], "zebra"),
        (vec![owner, competitor], "zebra h1"),
    ];
    for (instances, expected) in steps.into_iter().chain([
        (vec![competitor], "zebra"),
        (vec![competitor], "zebra"),
        (vec![competitor], "ant h1"),
    ]) {
        (cluster.instances, cluster.now_ms) = (instances, cluster.now_ms + 20_000);
        assert_eq!(cluster.served("a.apps.test"), expected);
    }
}

#[test]
fn trial_goes_back_to_before_both_changes_and_a_late_confirmation_changes_nothing() {
    let mut cluster = Cluster::new();
    for (to, trial_ms) in [("a", None), ("b", Some(9000)), ("c", Some(5000))] {
        cluster.write(SitesEntryKind::Site, "s.test", &format!(r#"{{"to":"{to}"}}"#), trial_ms).unwrap();
    }
    assert_eq!(cluster.served("s.test"), "c");
    cluster.now_ms = 5000;
    assert_eq!(cluster.served("s.test"), "a");
    assert_eq!(cluster.confirm(), 0);
    cluster.write(SitesEntryKind::Site, "s.test", r#"{"to":"d"}"#, Some(5000)).unwrap();
    assert_eq!(cluster.confirm(), 1);
    cluster.now_ms = 99_000;
    assert_eq!(cluster.served("s.test"), "d");
}

#[test]
fn unreadable_site_is_closed_until_it_is_corrected() {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Site, "s.test", r#"{"to":"a"}"#, None).unwrap();
    for (text, expected) in [(r#"{"to":"b","of_a_later_release":1}"#, "b"), (r#"{"to":"c"}"#, "c")] {
        cluster.now_ms += 10;
        let import = ImportedVersion {
            key: key_of(SitesEntryKind::Site, "s.test").unwrap(),
            rank: cluster.now_ms,
            content: overlay_wire::definition::Content { text: Some(text.into()), trial: None },
            author: author(),
        };
        cluster.store.import([import], cluster.now_ms);

        assert_eq!(cluster.served("s.test"), expected);
        assert_eq!(cluster.codes().contains(&"SITE_INVALID".to_owned()), text.contains("later"));
        let active = cluster.plan().site("s.test").unwrap().text;
        assert_eq!(overlay_routes::closed::is_closed(&active), text.contains("later"));
    }
}

#[test]
fn host_runs_one_proxy_and_must_be_a_member() {
    let mut cluster = Cluster::new();
    assert_eq!(
        cluster.write(SitesEntryKind::Proxy, "other", r#"{"hosts":["h1"]}"#, None).unwrap_err().code,
        "CONFLICT"
    );
    assert!(
        cluster
            .write(SitesEntryKind::Proxy, "other", r#"{"hosts":["h9"]}"#, None)
            .unwrap_err()
            .why
            .contains("no member is called h9")
    );
}

/// A site whose service has one instance on each of these hosts.
fn shop_on(hosts: &[&'static str]) -> Cluster {
    let mut cluster = Cluster { instances: hosts.iter().map(|host| (*host, "shop", None)).collect(), ..Cluster::new() };
    cluster.write(SitesEntryKind::Site, "shop.test", r#"{"to":"shop"}"#, None).unwrap();
    cluster
}

fn weights(plan: &SitesPlan) -> Vec<u16> {
    plan.tables.pools.values().flatten().map(|instance| instance.weight).collect()
}

fn locality(mode: LocalityMode) -> BTreeMap<String, TimedDefinition> {
    let definition = ServiceDefinition {
        locality: LocalityPolicy { mode, ..LocalityPolicy::default() },
        ..ServiceDefinition::default()
    };
    [("shop".to_owned(), TimedDefinition { at_ms: 1, definition: Some(definition) })].into()
}

#[test]
fn instance_on_an_absent_host_stays_and_gets_requests_only_as_the_last_resort() {
    let mut cluster = shop_on(&["h2", "h3"]);

    cluster.gone.push("h2");
    assert_eq!(weights(&cluster.plan()), [0, 1]);

    cluster.gone.push("h3");
    assert_eq!(weights(&cluster.plan()), [1, 1]);
    assert_eq!(cluster.codes(), ["SITE_UNSERVED"]);
}

#[test]
fn instance_of_a_changed_site_is_followed_until_it_ends() {
    let ends = |plan: SitesPlan| Vec::from_iter(plan.tables.former.iter().map(|former| former.has_ended));
    let mut cluster = shop_on(&["h2"]);
    assert!(ends(cluster.plan()).is_empty());

    cluster.write(SitesEntryKind::Site, "shop.test", r#"{"to":"other"}"#, None).unwrap();
    assert_eq!(ends(cluster.plan()), [false]);

    cluster.instances.clear();
    assert_eq!(ends(cluster.plan()), [true]);

    cluster.now_ms += 60_000;
    assert!(ends(cluster.plan()).is_empty());
}

#[test]
fn locality_gives_a_share_only_to_the_near_instance() {
    let mut cluster = shop_on(&["h2", "h1"]);
    assert!(cluster.plan().tables.shares.is_empty());

    cluster.services = locality(LocalityMode::Failover);
    let plan = cluster.plan();
    let near: Vec<_> = plan.tables.shares.values().flat_map(BTreeMap::keys).map(ToString::to_string).collect();
    assert_eq!(near, ["10.42.1.5:80"]);
    assert_eq!(weights(&plan), [1, 1]);
}

#[test]
fn strict_locality_without_a_trusted_near_instance_is_served_with_a_note() {
    let mut cluster = shop_on(&["h2", "h1"]);
    cluster.write(SitesEntryKind::Site, "shop.test", r#"{"to":"shop","hosts":["h2"]}"#, None).unwrap();
    cluster.services = locality(LocalityMode::Strict);

    let plan = cluster.plan();
    assert_eq!(weights(&plan), [1]);
    assert!(plan.tables.shares.is_empty());
    assert!(plan.list.sites[0].notes[0].contains("strict locality"));
}

#[test]
fn certificate_beyond_the_full_list_is_never_shown_as_none() {
    let mut cluster = shop_on(&["h1"]);
    assert_eq!(cluster.plan().list.sites[0].certificate, "none");

    cluster.proxy.unlisted_certificates = 1;
    assert_eq!(cluster.plan().list.sites[0].certificate, "unknown");
    assert_eq!(cluster.codes(), ["SITE_CERTIFICATE"]);

    cluster.proxy.further_files.insert("shop.test".to_owned(), u64::MAX);
    assert_eq!(cluster.plan().list.sites[0].certificate, "files");
}

/// Returns the request that writes these definitions.
pub(crate) fn change_set(definitions: Vec<SiteDefinition>, trial_ms: Option<u64>) -> ChangeSet {
    let change = |SiteDefinition { subject, name, text }| {
        let key = key_of(subject, &name).expect("it is a definition");
        DefinitionChange { key, base: BaseVersion::Any, text }
    };
    ChangeSet { changes: definitions.into_iter().map(change).collect(), trial_ms, ..ChangeSet::default() }
}
