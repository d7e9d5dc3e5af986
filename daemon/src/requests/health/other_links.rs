//! Reports the containers that the policy confines to some domains, and that have another way out.

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_dataplane::policy::LookupVerdict;
use overlay_forwarder::snapshot::Snapshot;
use overlay_plumbing::attachment::LocalAttachments;
use overlay_plumbing::lease::{Lease, LeaseState};
use overlay_plumbing::other_links;

/// Asks the kernel, and so blocks.
pub(super) fn problem(snapshot: &Snapshot, mut leases: Vec<Lease>, attachments: &LocalAttachments) -> Option<Problem> {
    let policy = Some(&snapshot.tables.policy).filter(|policy| policy.has_domain_rules())?;
    leases.retain(|lease| lease.state != LeaseState::Cooling);
    let is_confined = |lease: &Lease| matches!(policy.judge_lookup(&lease.addresses, ""), LookupVerdict::Refused(_));
    let found = other_links::find(&leases, is_confined).ok()?;

    let name = |lease: &Lease| {
        let given = attachments.get(&lease.name).and_then(|attachment| attachment.given_names().first());
        given.unwrap_or(&lease.name).clone()
    };
    let (first, link) = found.first()?;
    Some(Problem {
        code: ProblemCode::UnfilteredLink.into(),
        what: format!("{} can bypass the domain rules", first_names(found.iter().map(|(lease, _)| name(lease)))),
        why: format!("{} also has the link {link}, which is not the overlay's and is not filtered", name(first)),
        next: "take the container out of its other network, as with `docker network disconnect bridge NAME`".to_owned(),
    })
}
