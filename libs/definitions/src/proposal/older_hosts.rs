//! Checks proposed changes against the members' releases. An older host refuses all requests for a site with a key that it does not
//! know, so such a change is refused, or the key is left out.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::{ApiError, Code, first_names};
use overlay_routes::{ProxyDefinition, site};
use overlay_routing::definitions::DefinitionEdit;
use overlay_routing::gossip::MemberView;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::body::FEATURE_MESH;
use overlay_wire::gossip::sites::SitesEntryKind;
use serde_json::Value;

use super::{Proposal, ProposalReview};
use crate::older::keys::{needed_key_of_0_5, without_keys_of_0_5};
use crate::older::sites::texts;
use crate::older::{is_before_0_5, lacks_store, placeholder};

/// Fits a review's edits of sites and the mesh to the members' releases.
pub fn check(proposal: &Proposal, members: &[MemberView], review: &mut ProposalReview) {
    omit_keys_unknown_to_0_4(proposal, members, review);
    if !refuse_keys_of_0_5(proposal, members, review) {
        check_0_3(proposal, members, review);
    }
}

/// Refuses the changes after which an older host would meet a key that it cannot do without. Returns whether there are any.
fn refuse_keys_of_0_5(proposal: &Proposal, members: &[MemberView], review: &mut ProposalReview) -> bool {
    let older = OlderHosts::among(proposal, members.iter().filter(|member| is_before_0_5(member)));
    if older.all.is_empty() {
        return false;
    }

    // These read the store themselves, and know nothing of a proxy that they cannot read.
    let readers = members.iter().filter(|member| is_before_0_5(member) && !lacks_store(member));
    let readers: BTreeSet<&str> = readers.map(|member| member.name.as_str()).collect();
    let changes_proxy = review.edits.iter().any(|edit| edit.key().kind == DefinitionKind::PROXY);
    let faults_before = review.faults.len();

    for kind in [
        DefinitionKind::PROXY,
        DefinitionKind::SITE,
        DefinitionKind::DELEGATION,
        DefinitionKind::SETTINGS,
        DefinitionKind::SERVICE_RULES,
    ] {
        for (name, text) in proposal.outcome(kind) {
            let key = DefinitionId::new(kind, name);
            if !changes_proxy && !proposal.changes.contains_key(&key) {
                continue;
            }
            let Some(newer) = needed_key_of_0_5(kind, text) else { continue };

            let mut hosts = match kind {
                DefinitionKind::PROXY => {
                    older.proxies.iter().filter(|(_, proxy)| **proxy == name).map(|it| *it.0).collect()
                }
                DefinitionKind::SERVICE_RULES => older.all.clone(),
                _ => older.serving(SitesEntryKind::Site, text),
            };
            hosts.extend(readers.iter().filter(|_| kind == DefinitionKind::PROXY));

            // An older host that has joined since must not block every change.
            let had_it = |text| needed_key_of_0_5(kind, text).is_some();
            let is_new = !proposal.current.text(&key, proposal.now_ms).is_some_and(had_it);
            if hosts.iter().any(|host| is_new || !ran_proxy(proposal, host) && older.proxies.contains_key(host)) {
                let (what, hosts) = (format!("{key} was refused, and nothing was changed"), first_names(hosts));
                let why = format!("{newer}: the release on {hosts} does not know this key or its value");
                let error = ApiError::new(Code::Invalid, what, why, format!("upgrade {hosts} first"));
                review.refuse(&key, Some(newer), error);
            }
        }
    }
    review.faults.len() > faults_before
}

fn ran_proxy(proposal: &Proposal, host: &str) -> bool {
    let texts = proposal.current.of_kind(DefinitionKind::PROXY).filter_map(|entry| entry.text_at(proposal.now_ms));
    texts.flat_map(ProxyDefinition::parse).any(|proxy| proxy.hosts.iter().any(|it| it == host))
}

/// Leaves out the keys that 0.4.0 lacks, while a member runs it. That release reads the store itself, so it can get no placeholder.
fn omit_keys_unknown_to_0_4(proposal: &Proposal, members: &[MemberView], review: &mut ProposalReview) {
    let older = members.iter().filter(|member| is_before_0_5(member) && !lacks_store(member));
    let hosts = first_names(older.map(|member| &member.name));
    if hosts.is_empty() {
        return;
    }

    let mut names = BTreeSet::new();
    for edit in &mut review.edits {
        let DefinitionEdit::Write { key, content, .. } = edit else { continue };
        if proposal.current.text(key, proposal.now_ms).and_then(without_keys_of_0_5).is_some() {
            continue;
        }

        for text in texts(content) {
            if let Some(reduced) = without_keys_of_0_5(text) {
                *text = reduced;
                names.insert(key.name.clone());
            }
        }
    }

    if !names.is_empty() {
        review.notes.push(format!(
            "warning: `return_url` and `drain_timeout` are left out of {}, because {hosts} would refuse all its requests; \
             upgrade there, and set them again",
            first_names(names)
        ));
    }
}

/// Refuses the first newer key of a definition that a host of 0.3.0 serves, and warns of those that are closed there anyway.
fn check_0_3(proposal: &Proposal, members: &[MemberView], review: &mut ProposalReview) {
    let older = OlderHosts::among(proposal, members.iter().filter(|member| lacks_store(member)));
    if older.all.is_empty() {
        return;
    }

    let edited: BTreeSet<DefinitionId> = review.edits.iter().map(DefinitionEdit::key).cloned().collect();
    let changes_proxy = edited.iter().any(|key| key.kind == DefinitionKind::PROXY);
    let mut closed = BTreeSet::new();
    let mut closing_hosts = BTreeSet::new();

    for subject in [SitesEntryKind::Site, SitesEntryKind::Delegation, SitesEntryKind::Service] {
        let Some(kind) = DefinitionKind::of_subject(subject) else { continue };
        for (name, text) in proposal.outcome(kind) {
            let key = DefinitionId::new(kind, name);
            if !changes_proxy && !edited.contains(&key) {
                continue;
            }
            let Some(newer) = placeholder::newer_key(subject, name, text) else { continue };
            let hosts = older.serving(subject, text);
            if hosts.is_empty() {
                continue;
            }

            let current = proposal.current.text(&key, proposal.now_ms);
            if current.is_some_and(|current| placeholder::newer_key(subject, name, current).is_some()) {
                closed.insert(name);
                closing_hosts.extend(hosts);
            } else {
                review.refuse(&key, Some(&newer), refusal(subject, name, &newer, &hosts));
            }
        }
    }

    if !closed.is_empty() {
        review.notes.push(format!(
            "warning: the release on {} is too old for the keys of {}, so those requests get 403 there; upgrade it",
            first_names(closing_hosts),
            first_names(closed)
        ));
    }
}

/// Some older members. Releases before 0.3.0 have no proxy, and do not count.
struct OlderHosts<'a> {
    all: BTreeSet<&'a str>,
    /// The proxy that each of them would run.
    proxies: BTreeMap<&'a str, &'a str>,
}

impl<'a> OlderHosts<'a> {
    fn among(proposal: &'a Proposal, members: impl Iterator<Item = &'a MemberView>) -> Self {
        let older = members.filter(|member| !member.lacks(FEATURE_MESH));
        let all: BTreeSet<&str> = older.map(|member| member.name.as_str()).collect();

        let mut proxies = BTreeMap::new();
        for (name, text) in proposal.outcome(DefinitionKind::PROXY) {
            let Ok(proxy) = ProxyDefinition::parse(text) else { continue };
            for host in proxy.hosts.iter().filter_map(|host| all.get(host.as_str())) {
                proxies.entry(*host).or_insert(name);
            }
        }
        Self { all, proxies }
    }

    fn serving(&self, subject: SitesEntryKind, text: &str) -> BTreeSet<&'a str> {
        // Every host has a proxy of the mesh.
        if subject == SitesEntryKind::Service {
            return self.all.clone();
        }

        let table = site::table(text).unwrap_or_default();
        let serves = |proxy: &str| match table.get("proxies") {
            Some(Value::Array(named)) => named.iter().any(|name| name == proxy),
            Some(name) => name == proxy,
            None => true,
        };
        self.proxies.iter().filter(|(_, proxy)| serves(proxy)).map(|(host, _)| *host).collect()
    }
}

fn refusal(subject: SitesEntryKind, name: &str, newer: &str, hosts: &BTreeSet<&str>) -> ApiError {
    let hosts = first_names(hosts);
    let what = format!("the {} {name} was refused, and nothing was changed", subject.noun());
    let why = format!("{newer}: the proxy on {hosts} is of release 0.3.0, which does not know this key or its value");
    ApiError::new(Code::Invalid, what, why, format!("upgrade {hosts} first"))
}
