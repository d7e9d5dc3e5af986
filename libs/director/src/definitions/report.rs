//! Tells the user which hosts lack a change, and which changes the cluster has lost.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, Timestamp, first_names};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::gossip::{DeliveryOutcome, Gossip};
use overlay_wire::HostId;
use overlay_wire::definition::message::OfferAck;

use crate::ClockReading;

/// The most losses that `status` lists one by one.
const MAX_LISTED: usize = 5;
/// The time in which endorsements and transfers normally finish.
const GRACE: Duration = Duration::from_secs(60);

/// Returns the notes about the members that were not reached by a change, or could not save it.
pub fn delivery_notes(
    deliveries: &BTreeMap<HostId, DeliveryOutcome>,
    name_of: impl Fn(HostId) -> String,
) -> Vec<String> {
    let hosts_with = |expected: DeliveryOutcome| {
        let hosts = deliveries.iter().filter(|(_, delivery)| **delivery == expected);
        let mut names: Vec<String> = hosts.map(|(host, _)| name_of(*host)).collect();
        names.sort_unstable();
        (!names.is_empty()).then(|| names.join(", "))
    };

    let mut notes = Vec::new();
    if let Some(hosts) = hosts_with(DeliveryOutcome::Unreachable) {
        notes.push(format!("could not reach {hosts}; the change will be delivered once contact is restored"));
    }
    if let Some(hosts) = hosts_with(DeliveryOutcome::Unconfirmed) {
        notes.push(format!("could not reach {hosts} in time; the change will be delivered as soon as possible"));
    }
    if let Some(hosts) = hosts_with(DeliveryOutcome::Confirmed(OfferAck::Unsaved)) {
        notes.push(format!("{hosts} could not save the change, and would restart without it; check the disk there"));
    }
    notes
}

/// Finds the problems of the store.
#[derive(Debug, Default)]
pub struct DefinitionMonitor {
    unconfirmed_since: Option<Instant>,
}

impl DefinitionMonitor {
    /// Returns the present problems. Call it after every change, and every few seconds.
    pub fn problems(&mut self, gossip: &Gossip, now: ClockReading) -> Vec<Problem> {
        let mut problems = losses(gossip.definitions(), now.unix_ms);

        let unconfirmed = self.unconfirmed(gossip, now);
        if !unconfirmed.is_empty() {
            let names = first_names(unconfirmed.iter().map(|entry| entry.key().to_string()));
            problems.push(Problem {
                code: ProblemCode::DefinitionLocal.into(),
                what: format!("this host has a version of {names} that it cannot pass on"),
                why: "no host with the `policy` permission has it: its author lost the permission first, or it was removed long ago".to_owned(),
                next: "see it with `overlayctl changes lost`; define it again, or drop it with `overlayctl changes accept`".to_owned(),
            });
        }

        if gossip.lacks_definitions_since().is_some_and(|since| now.instant >= since + GRACE) {
            problems.push(Problem {
                code: ProblemCode::DefinitionsBehind.into(),
                what: "members have definitions that this host lacks".to_owned(),
                why: "they do not arrive, there is no space, or this host does not know their signer's permission"
                    .to_owned(),
                next: "run `overlayctl doctor`, and compare `overlayctl cert list` with another host's".to_owned(),
            });
        }
        problems
    }

    /// Returns the versions that have been active only here for too long.
    pub fn unconfirmed(&mut self, gossip: &Gossip, now: ClockReading) -> Vec<Arc<DefinitionEntry>> {
        let entries = gossip.unconfirmed_definitions(now.unix_ms);
        if entries.is_empty() || gossip.is_receiving_definitions() {
            self.unconfirmed_since = None;
            return Vec::new();
        }

        let since = *self.unconfirmed_since.get_or_insert(now.instant);
        if now.instant >= since + GRACE { entries } else { Vec::new() }
    }
}

fn losses(definitions: &Definitions, now_ms: u64) -> Vec<Problem> {
    let problem = |what: String| Problem {
        code: ProblemCode::DefinitionLost.into(),
        what,
        why: "a conflicting change was made independently, during a partition or on a restored host".to_owned(),
        next: "compare them with `overlayctl changes lost`, which shows how to restore or accept it".to_owned(),
    };

    let mut lost = definitions.lost(now_ms);
    let mut problems = Vec::new();
    for version in lost.by_ref().take(MAX_LISTED).map(|entry| entry.version()) {
        let change = if version.content.text.is_some() { "change" } else { "removal" };
        let time = Timestamp::from_unix_ms(version.at_ms).to_short_string();
        problems.push(problem(format!(
            "the {change} of {} on {} at {time} was overwritten",
            version.key, version.author.name
        )));
    }

    let more = lost.count();
    if more > 0 {
        problems.push(problem(format!("further changes were overwritten: {more}")));
    }
    problems
}
