//! The hosts in the cluster's file. Devices and rules have addresses, so a host must get its subnets and labels back after a rebuild.
//!
//! A member has them in its certificate, which no definition changes. The store holds those of the hosts that have yet to join. Issuers
//! give those subnets to nobody else, and an invitation under such a name takes them from there.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::{ApiError, Code, first_names};
use overlay_routing::definitions::Definitions;
use overlay_routing::membership::SubnetReservations;
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::Certificate;

use crate::Definition;
use crate::definition::{HostDefinition, key_named};
use crate::proposal::{Proposal, ProposalReview};
use crate::trial::possible_texts;

/// Hosts by their names.
pub type HostDefinitions = BTreeMap<String, HostDefinition>;

/// Returns the members with these certificates. Short-lived hosts are left out, and so are nodes, which Kubernetes decides about.
#[must_use]
pub fn members<'a>(certificates: impl IntoIterator<Item = &'a Certificate>, pool: &[Prefix]) -> HostDefinitions {
    let mut hosts = HostDefinitions::new();
    for certificate in certificates {
        // A host that has picked a former member's name does not get that one's place in the file either.
        let has_name = key_named(DefinitionKind::HOST, &certificate.name).is_ok() && !certificate.is_name_withheld();
        if !has_name || certificate.labels.contains_key(NODE_LABEL) || certificate.ephemeral_timeout().is_some() {
            continue;
        }

        let granted = certificate.grants.iter().map(|grant| grant.prefix());
        let subnets = granted.filter(|prefix| pool.iter().any(|range| range.covers(prefix))).collect();
        hosts.insert(certificate.name.clone(), HostDefinition { subnets, labels: certificate.labels.clone() });
    }
    hosts
}

/// Returns the hosts in the store that are not members.
#[must_use]
pub fn awaited(store: &Definitions, members: &HostDefinitions, now_ms: u64) -> HostDefinitions {
    let mut hosts = HostDefinitions::new();
    for entry in store.of_kind(DefinitionKind::HOST).filter(|entry| !members.contains_key(&entry.key().name)) {
        if let Some(Ok(Definition::Host(host))) = entry.text_at(now_ms).map(|text| Definition::parse(entry.key(), text))
        {
            hosts.insert(entry.key().name.clone(), host);
        }
    }
    hosts
}

/// Returns the subnets that the store has for hosts, or will have again after a trial.
///
/// A member's count too. One that has joined under the name with other subnets has not made the rules about these safe.
#[must_use]
pub fn reservations(store: &Definitions, now_ms: u64) -> SubnetReservations {
    let mut reserved = BTreeSet::new();
    for key in store.of_kind(DefinitionKind::HOST).map(|entry| entry.key()) {
        let subnets = possible_texts(store, key, now_ms).flat_map(|text| subnets_in(&key.name, text));
        reserved.extend(subnets.map(|subnet| (subnet, key.name.clone())));
    }
    SubnetReservations(reserved.into_iter().collect())
}

/// Warns of the subnets in a proposal that their hosts cannot get.
#[must_use]
pub fn subnet_warnings(proposal: &Proposal, certificates: &[&Certificate], pool: &[Prefix]) -> Vec<String> {
    let is_in_pool = |subnet: &Prefix| pool.iter().any(|range| range.covers(subnet));
    let members = members(certificates.iter().copied(), pool);

    // Each subnet with its host, and whether that is still to join.
    let mut claims = Vec::new();
    for certificate in certificates {
        let subnets = certificate.grants.iter().map(|grant| grant.prefix()).filter(is_in_pool);
        claims.extend(subnets.map(|subnet| (subnet, certificate.name.as_str(), false)));
    }
    for (name, text) in
        proposal.outcome(DefinitionKind::HOST).into_iter().filter(|(name, _)| !members.contains_key(*name))
    {
        claims.extend(subnets_in(name, text).into_iter().map(|subnet| (subnet, name, true)));
    }
    claims.sort_by_key(|(subnet, name, is_awaited)| (subnet.addr(), subnet.len(), *is_awaited, *name));

    let mut outside = Vec::new();
    let mut clashes = Vec::new();
    let mut widest: Option<(Prefix, &str, bool)> = None;
    for (subnet, name, is_awaited) in claims {
        match widest.filter(|(wider, ..)| wider.covers(&subnet)) {
            _ if !is_in_pool(&subnet) => outside.push(format!("{subnet} of {name}")),
            Some((wider, other, awaits_other)) if is_awaited || awaits_other => {
                let member = if is_awaited && awaits_other { "" } else { ", of which one is a member already" };
                clashes.push(format!("{subnet} of {name} and {wider} of {other}{member}"));
            }
            Some(_) => {}
            None => widest = Some((subnet, name, is_awaited)),
        }
    }

    let mut warnings = Vec::new();
    if !outside.is_empty() {
        warnings
            .push(format!("warning: no host can get a subnet outside the cluster's pool: {}", first_names(outside)));
    }
    if !clashes.is_empty() {
        let clashes = first_names(clashes);
        warnings
            .push(format!("warning: these subnets overlap, so rules about one host may apply to the other: {clashes}"));
    }
    warnings
}

fn subnets_in(name: &str, text: &str) -> BTreeSet<Prefix> {
    match Definition::parse(&DefinitionId::new(DefinitionKind::HOST, name), text) {
        Ok(Definition::Host(host)) => host.subnets,
        _ => BTreeSet::new(),
    }
}

/// Reviews a proposal's hosts.
#[must_use]
pub fn review(proposal: &Proposal, members: &HostDefinitions) -> ProposalReview {
    let mut review = ProposalReview::default();
    for (key, text) in proposal.of_kind(DefinitionKind::HOST) {
        let Some(text) = text else {
            review.edits.extend(proposal.edit(key, None));
            continue;
        };

        let definition = key_named(key.kind, &key.name).and_then(|_| Definition::parse(key, text));
        let definition = match definition.and_then(|definition| definition.check(key).map(|()| definition)) {
            Ok(definition) => definition,
            Err(fault) => {
                let error = ApiError::new(Code::Invalid, "nothing was changed", fault.to_string(), "correct it");
                review.refuse(key, Some(&fault.key), error);
                continue;
            }
        };

        let member = members.get(&key.name);
        if let (Some(member), Definition::Host(desired)) = (member, &definition)
            && !member.satisfies(desired)
        {
            review.notes.push(difference(key, member, desired));
        }
        // A member's certificate has all there is to know, but an outdated copy must not come to light when it leaves.
        if member.is_none() || proposal.current_text(key).is_some() {
            review.edits.extend(proposal.edit(key, Some(definition.to_text())));
        }
    }
    review
}

fn difference(key: &DefinitionId, member: &HostDefinition, desired: &HostDefinition) -> String {
    let list = |host: &HostDefinition| host.subnets.iter().map(Prefix::to_string).collect::<Vec<_>>().join(" and ");
    let what = if desired.subnets.is_subset(&member.subnets) {
        "has labels that differ from the file".to_owned()
    } else {
        format!("has {}, not {}, so rules and devices with those addresses no longer fit", list(member), list(desired))
    };
    format!(
        "warning: {key} {what}; a member keeps the values that it joined with, so correct the file, or replace the host"
    )
}
