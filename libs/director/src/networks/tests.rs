//! Changes of networks, and their effect on the hosts that take part.

use overlay_control::api::ChangeSource;
use overlay_routing::definitions::{DefinitionEdit, Definitions, ImportedVersion};
use overlay_routing::networks::{ClusterNetworks, NetworkAnnouncement};
use overlay_routing::rib::Rib;
use overlay_wire::HostId;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind, EntryTrial, VersionAuthor};
use overlay_wire::gossip::{NetworkEntry, NetworkOptions};

use super::stored::stored_text;
use super::{NetworkCorrection, NetworkReviewContext, StoredNetwork, plain_text, review};
use crate::definitions::{Proposal, ProposalReview};

const NOW_MS: u64 = 1_800_000_000_000;
const CLOSED: &str = r#"{"mode":"routed","internal":true,"pool":[]}"#;

fn key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::NETWORK, "web")
}

fn own() -> NetworkOptions {
    NetworkOptions { created_unix: 5, ..NetworkOptions::default() }
}

/// Reviews a change of a network that has containers on this host.
fn propose(current: &Definitions, text: Option<&str>, trial_ms: Option<u64>) -> ProposalReview {
    let networks = [(key().name, NetworkEntry { options: own(), blocks: Vec::new() })].into();
    let announcement = NetworkAnnouncement { host: None, name: "h1".to_owned(), decides: true, networks };
    let networks = ClusterNetworks::new(&[announcement], &Rib::default(), Vec::new());
    let overlay = vec!["10.42.0.0/16".parse().unwrap()];

    let changes = [(key(), text.map(str::to_owned))].into();
    let proposal = Proposal {
        current: current.clone(),
        changes,
        trial_ms,
        source: ChangeSource::File,
        named_keys: None,
        now_ms: NOW_MS,
    };
    review(&proposal, &NetworkReviewContext { networks: &networks, used_here: [key().name].into(), overlay })
}

fn commit(current: &mut Definitions, edits: impl IntoIterator<Item = DefinitionEdit>) {
    for edit in edits {
        let DefinitionEdit::Write { key, content, .. } = edit else { panic!("{edit:?}") };
        let rank = current.current(&key).map_or(NOW_MS, |entry| entry.version().rank + 1);
        let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
        current.import([ImportedVersion { key, rank, content, author }], NOW_MS);
    }
}

fn closed(trial_ms: Option<u64>) -> Definitions {
    let mut current = Definitions::default();
    commit(&mut current, propose(&Definitions::default(), Some(CLOSED), trial_ms).edits);
    current
}

#[test]
fn defined_network_is_exported_as_written_and_its_hosts_follow() {
    let current = closed(None);
    assert_eq!(plain_text(current.current(&key()).unwrap(), NOW_MS).as_deref(), Some(CLOSED));
    assert!(propose(&current, Some(r#"{"internal":true}"#), None).edits.is_empty());

    let correction = StoredNetwork::read(&current, "web", NOW_MS).correction(&own());
    assert_eq!(correction, Some(NetworkCorrection::Follow(NetworkOptions { internal: true, ..own() })));
}

#[test]
fn mode_and_pool_of_a_used_network_are_both_refused() {
    let review = propose(&closed(None), Some(r#"{"mode":"bridge","pool":["10.42.0.0/17"]}"#), None);
    let fields: Vec<_> = review.faults.iter().filter_map(|fault| fault.field.as_deref()).collect();
    assert_eq!(fields, ["mode", "pool"]);
}

#[test]
fn pruned_or_lapsed_network_is_left_unless_it_was_made_again() {
    let mut pruned = closed(None);
    commit(&mut pruned, propose(&closed(None), None, None).edits);
    let made_again = NetworkOptions { created_unix: NOW_MS / 1000 + 3, ..own() };

    let mut tried = Definitions::default();
    let content =
        Content { text: Some(stored_text(&own())), trial: Some(EntryTrial { until_ms: NOW_MS + 2000, before: None }) };
    commit(&mut tried, [DefinitionEdit::Write { key: key(), base: None, content }]);

    for current in [pruned, tried] {
        let stored = StoredNetwork::read(&current, "web", NOW_MS + 2000);
        assert_eq!(stored.clone().correction(&own()), Some(NetworkCorrection::Leave));
        assert_eq!(stored.correction(&made_again), None);
    }
}

#[test]
fn network_from_before_a_trial_gets_its_options_back() {
    let stored = StoredNetwork::read(&closed(Some(2000)), "web", NOW_MS + 2000);
    assert_eq!(stored.correction(&NetworkOptions { internal: true, ..own() }), Some(NetworkCorrection::Follow(own())));
}

#[test]
fn released_network_stays_with_its_hosts() {
    let mut current = closed(None);
    commit(&mut current, [StoredNetwork::release(&closed(None), "web")]);
    assert_eq!(StoredNetwork::read(&current, "web", NOW_MS), StoredNetwork::Undefined);
}

#[test]
fn stored_network_that_no_host_could_announce_is_unreadable() {
    for name in ["default", "", "a b", &"n".repeat(255)] {
        let mut current = Definitions::default();
        commit(&mut current, [StoredNetwork::define(&Definitions::default(), name, &own())]);
        assert_eq!(StoredNetwork::read(&current, name, NOW_MS), StoredNetwork::Unreadable);
    }
}
