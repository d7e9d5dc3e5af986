//! Reports incomplete gossip: entries of this host that do not reach all members, and members' entries that have not arrived here.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_routing::gossip::{Gossip, GossipShortfalls, MissingDocument};
use overlay_wire::HostId;
use overlay_wire::ShellWord;
use overlay_wire::gossip::RecordKind;

use super::DriverParts;
use crate::health::problem_table::ProblemSource;

/// How long a document may take to arrive. The largest takes 90 s from a single member.
const DOCUMENT_TIMEOUT: Duration = Duration::from_secs(120);

/// The kinds of entries that a host publishes: a label for metrics, their description, and what follows where they are missing.
pub(crate) const SUBJECTS: [(RecordKind, &str, &str, &str); 11] = [
    (RecordKind::NAMES, "names", "names of containers", "they do not resolve"),
    (RecordKind::DOTTED_NAMES, "dotted_names", "names of containers with dots", "they do not resolve"),
    (RecordKind::IDENTITIES, "labels", "labelled addresses", "rules about labels deny these containers"),
    (RecordKind::SERVICES, "instances", "instances", "they get no connections"),
    (RecordKind::REISSUED, "certificates", "reissued certificates", "changed grants and permissions do not apply"),
    (
        RecordKind::UNDERLAY,
        "underlay",
        "addresses and other engines' ports",
        "containers of other hosts need a rule for these ports",
    ),
    (RecordKind::EDGE_STANCES, "edge_stances", "edge addresses", "this host is not known as their announcer"),
    (
        RecordKind::EGRESS_SOURCES,
        "egress_sources",
        "containers with egress addresses",
        "their gateway drops their packets",
    ),
    (
        RecordKind::MORE_LABELS,
        "more_labels",
        "labels beyond a container's first 16 or 512 bytes",
        "label rules deny such a container",
    ),
    (RecordKind::MORE_TAGS, "more_tags", "tags beyond an instance's first 700 bytes", "clients do not see them"),
    (RecordKind::SITES, "sites", "reports of proxies", "other hosts do not know their state"),
];

/// Shows gossip's shortfalls as problems, and logs each new kind.
pub(super) fn report(parts: &DriverParts, gossip: &Gossip) {
    let found = gossip.shortfalls();
    let problems = problems(&found, |host| parts.gossip_view.name_of(host, &parts.peer_table), Instant::now());
    let known = parts.problem_table.set(ProblemSource::Gossip, problems.clone());
    for problem in problems.iter().filter(|problem| known.iter().all(|it| it.code != problem.code)) {
        parts.events.warn("records-short", None, format!("{}: {}", problem.what, problem.why));
    }
    let of_containers = [RecordKind::NAMES, RecordKind::DOTTED_NAMES, RecordKind::SERVICES];
    let owners = found.missing.iter().filter(|missing| of_containers.contains(&missing.kind));
    parts.gossip_view.lacks_containers_of.store(Arc::new(owners.map(|missing| missing.owner).collect()));
    parts.problem_table.set_unpublished(found.left_out);
}

fn problems(found: &GossipShortfalls, name_of: impl Fn(HostId) -> String, now: Instant) -> Vec<Problem> {
    let full = found.left_out.iter().map(|(kind, count)| {
        let (subject, effect) = subject_and_effect(*kind);
        Problem {
            code: ProblemCode::RecordsFull.into(),
            what: format!("{count} {subject} do not reach other hosts, so {effect} there"),
            why: "they exceed what one host may publish".to_owned(),
            next: "remove or shorten some, or move them to another host; docs/reference/limits.md has the sizes"
                .to_owned(),
        }
    });
    let is_overdue = |it: &&MissingDocument| !it.has_room || now.saturating_duration_since(it.since) > DOCUMENT_TIMEOUT;
    let missing = found.missing.iter().find(is_overdue).map(|first| {
        let (subject, effect) = subject_and_effect(first.kind);
        let owners = found.missing.iter().filter(is_overdue).filter(|it| it.kind == first.kind);
        let (why, next) = if first.has_room {
            (
                "no member that answers has them",
                format!("`overlayctl doctor --peer {}`", ShellWord(name_of(first.owner))),
            )
        } else {
            ("the members publish more than one host keeps", "see docs/reference/limits.md".to_owned())
        };
        Problem {
            code: ProblemCode::RecordsMissing.into(),
            what: format!(
                "some {subject} of {} have not arrived, so {effect} here",
                first_names(owners.map(|it| name_of(it.owner)))
            ),
            why: why.to_owned(),
            next,
        }
    });
    full.chain(missing).collect()
}

fn subject_and_effect(kind: RecordKind) -> (&'static str, &'static str) {
    let found = SUBJECTS.iter().find(|(known, ..)| *known == kind);
    found.map_or(("records", "they are unknown"), |(_, _, subject, effect)| (subject, effect))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_shortfall_is_a_problem_and_a_document_on_its_way_is_none() {
        let (now, host) = (Instant::now(), HostId([1; 16]));
        let found = GossipShortfalls {
            left_out: [(RecordKind::NAMES, 3)].into(),
            missing: vec![MissingDocument { owner: host, kind: RecordKind::SERVICES, since: now, has_room: true }],
        };
        let said = |at| problems(&found, |_| "h2".into(), at).into_iter().map(|it| it.what).collect::<Vec<_>>();
        let expected = [
            "3 names of containers do not reach other hosts, so they do not resolve there",
            "some instances of h2 have not arrived, so they get no connections here",
        ];
        assert_eq!(said(now), expected[..1]);
        assert_eq!(said(now + DOCUMENT_TIMEOUT * 2), expected);
    }
}
