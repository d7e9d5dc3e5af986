//! Says where each edge address is, and what is wrong with it.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use overlay_control::ProblemCode;
use overlay_control::api::{EdgeAddress, LocalEdgeRole, Problem};
use overlay_services::edge::{AnnouncerStatus, EdgePlacement};
use overlay_wire::HostId;
use overlay_wire::edge::EdgePurpose;

use super::EdgePlan;
use super::desired::DesiredAddress;
use crate::elections::{ElectionOutcome, ElectionOutcomes};

/// How long an address may be without an announcer before that is a problem. An election takes less.
const GRACE_PERIOD: Duration = Duration::from_secs(5);
/// The most standbys, and the most problems, that are shown.
const MAX_STANDBYS: usize = 3;
const MAX_PROBLEMS: usize = 8;

/// Remembers since when addresses have no announcer, or two.
#[derive(Debug, Default)]
pub(crate) struct EdgeReporter {
    unannounced_since: BTreeMap<IpAddr, Instant>,
    conflicting_since: BTreeMap<IpAddr, Instant>,
}

impl EdgeReporter {
    /// The addresses as this host sees them, and their problems.
    pub(crate) fn report(
        &mut self,
        plan: &EdgePlan,
        outcomes: &ElectionOutcomes,
        name_of: impl Fn(HostId) -> String,
        now: Instant,
    ) -> (Vec<EdgeAddress>, Vec<Problem>) {
        let EdgePlan { desired, placements, .. } = plan;
        let (before, mut problems) = (std::mem::take(&mut self.unannounced_since), desired.problems.clone());
        let (doubled, mut addresses) = (std::mem::take(&mut self.conflicting_since), Vec::new());
        for (address, desired) in &desired.usable {
            let Some(placement) = placements.get(address) else { continue };
            let (here, mut note) = own_part(desired, outcomes.get(address));
            if placement.announcer.is_none() {
                let since =
                    *self.unannounced_since.entry(*address).or_insert(before.get(address).copied().unwrap_or(now));
                let problem = unannounced_problem(*address, desired, placement, &note);
                note.clone_from(&problem.why);
                let is_lasting = !desired.is_unserved && now.saturating_duration_since(since) >= GRACE_PERIOD;
                if (is_lasting || placement.blocked_by.is_some()) && problems.len() < MAX_PROBLEMS {
                    problems.push(problem);
                }
            } else if desired.is_unserved {
                note = UNSERVED.to_owned();
            }
            if let Some(both) = placement.announcer.zip(placement.rival) {
                let since =
                    *self.conflicting_since.entry(*address).or_insert(doubled.get(address).copied().unwrap_or(now));
                if now.saturating_duration_since(since) >= GRACE_PERIOD && problems.len() < MAX_PROBLEMS {
                    problems.push(conflict_problem(*address, [both.0, both.1].map(&name_of)));
                }
            }
            addresses.extend(desired.users.iter().map(|(purpose, name)| EdgeAddress {
                address: *address,
                purpose: *purpose,
                name: name.clone(),
                announcer: placement.announcer.map(&name_of),
                standbys: placement.standbys.iter().take(MAX_STANDBYS).map(|host| name_of(*host)).collect(),
                here,
                note: note.clone(),
            }));
        }
        (addresses, problems)
    }
}

const UNSERVED: &str = "the service has no healthy instance of this family";

fn own_part(desired: &DesiredAddress, outcome: Option<&ElectionOutcome>) -> (LocalEdgeRole, String) {
    match (desired.blocker, outcome) {
        (Some(why), _) => (LocalEdgeRole::NotACandidate, why.to_owned()),
        (None, None) => (LocalEdgeRole::NotACandidate, "this host is looking for its interface".to_owned()),
        (None, Some(ElectionOutcome::Unfit(why))) => (LocalEdgeRole::NotACandidate, why.clone()),
        (None, Some(ElectionOutcome::Own)) => {
            (LocalEdgeRole::Announcing, "this host has it on an interface".to_owned())
        }
        (None, Some(ElectionOutcome::OnLink(interface, status))) => {
            let part = match status {
                AnnouncerStatus::Announcing { .. } => LocalEdgeRole::Announcing,
                AnnouncerStatus::Standby => LocalEdgeRole::Standby,
                AnnouncerStatus::Blocked(_) => LocalEdgeRole::Blocked,
            };
            (part, format!("on {interface}"))
        }
    }
}

/// Why nobody announces an address. `note` is about this host.
fn unannounced_problem(address: IpAddr, desired: &DesiredAddress, placement: &EdgePlacement, note: &str) -> Problem {
    let hosts = &desired.hosts;
    let effect =
        if desired.has_purpose(EdgePurpose::Egress) { ", so its containers do not reach the outside" } else { "" };
    let what = format!("no host announces {address}, {}{effect}", desired.describe());
    if let Some(mac) = placement.blocked_by {
        return Problem {
            code: ProblemCode::AddressInUse.into(),
            what,
            why: format!("the machine with the hardware address {mac} uses it"),
            next: "choose another address, or take it off that machine and out of your DHCP server's range".to_owned(),
        };
    }
    let (why, next) = if !placement.standbys.is_empty() {
        let next = "if this persists, the announcer is not responding to this host: `overlayctl doctor`";
        ("its candidates are electing one".to_owned(), next.to_owned())
    } else if desired.is_unserved {
        (UNSERVED.to_owned(), "start one".to_owned())
    } else {
        let place = if hosts.is_empty() { "each host".to_owned() } else { hosts.join(", ") };
        let next = format!(
            "`overlayctl edge list` on {place} says why; a host needs an Ethernet interface in the address's network"
        );
        (format!("no reachable host is a candidate; here, {note}"), next)
    };
    Problem { code: ProblemCode::AddressUnannounced.into(), what, why, next }
}

/// The problem of two hosts that announce one address and do not hear each other.
fn conflict_problem(address: IpAddr, [newer, older]: [String; 2]) -> Problem {
    Problem {
        code: ProblemCode::AddressSplit.into(),
        what: format!("both {newer} and {older} announce {address}"),
        why: "they do not hear each other in its network, so one of them may be cut off from it".to_owned(),
        next: "check their switch ports and VLANs; in the meantime, set that interface down on the one that is cut off"
            .to_owned(),
    }
}
