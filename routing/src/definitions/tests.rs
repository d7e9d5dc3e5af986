//! Merging, losses and the horizon, on replicas without a network.

mod trials;

use overlay_wire::definition::{Content, EntryTrial, VersionAuthor};
use proptest::prelude::*;
use rand_chacha::ChaCha20Rng;
use rand_core::SeedableRng as _;

use super::replica::{MAX_REMOVALS, MIN_REMOVAL_AGE_MS};
use super::*;
use crate::identity::IdentityKey;

const CLUSTER: [u8; 32] = [7; 32];

fn site() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SITE, "a.test")
}

fn content(text: &str) -> Content {
    Content { text: Some(text.to_owned()), trial: None }
}

fn identity(number: u8) -> IdentityKey {
    IdentityKey::from_bytes(&[number; 32])
}

fn signing_key(identity: &IdentityKey) -> SigningKey<'_> {
    SigningKey { host: identity.host_id(), identity, cluster: &CLUSTER }
}

fn author() -> VersionAuthor {
    VersionAuthor { host: identity(0).host_id(), name: "h1".to_owned() }
}

struct Host {
    identity: IdentityKey,
    replica: DefinitionReplica,
    editor: DefinitionEditor,
    rng: ChaCha20Rng,
}

impl Host {
    fn new(number: u8) -> Self {
        let signer = |key: IdentityKey| {
            (key.host_id(), DefinitionSigner { identity: key.public(), scope: SignerScope::Certified })
        };
        let mut replica = DefinitionReplica::default();
        replica.set_signers(DefinitionSigners((0..3).map(identity).map(signer).collect()));
        Self {
            identity: identity(number),
            replica,
            editor: DefinitionEditor::default(),
            rng: ChaCha20Rng::seed_from_u64(number.into()),
        }
    }

    fn sign(&mut self, edit: DefinitionEdit, now_ms: u64) -> Result<Vec<Arc<DefinitionEntry>>, EditError> {
        let versions =
            self.editor.versions_for(vec![edit], self.replica.definitions(), &author(), now_ms, &mut self.rng)?;
        self.replica.sign(versions, signing_key(&self.identity), now_ms)
    }

    fn put(&mut self, key: DefinitionId, content: Content, now_ms: u64) -> Arc<DefinitionEntry> {
        let base = self.replica.definitions().current(&key).map(|entry| entry.id());
        let mut entries = self.sign(DefinitionEdit::Write { key, base, content }, now_ms).unwrap();
        self.replica.merge(entries.clone());
        entries.remove(0)
    }

    fn write(&mut self, text: &str, now_ms: u64) -> Arc<DefinitionEntry> {
        self.put(site(), content(text), now_ms)
    }

    fn import(&mut self, text: &str, rank: u64) {
        self.replica.import(ImportedVersion { key: site(), rank, content: content(text), author: author() }, rank);
    }

    fn text(&self) -> Option<&str> {
        self.replica.definitions().text(&site(), 0)
    }

    fn lost(&self) -> Vec<&str> {
        self.replica.definitions().lost(0).filter_map(|entry| entry.text_at(0)).collect()
    }
}

#[test]
fn edit_from_an_outdated_version_is_refused() {
    let mut host = Host::new(0);
    let first = host.write("one", 1);
    host.write("two", 2);

    for base in [None, Some(first.id())] {
        let edit = DefinitionEdit::Write { key: site(), base, content: content("three") };
        assert_eq!(host.sign(edit, 3), Err(EditError::Stale(site())));
    }
}

#[test]
fn loss_outlasts_later_changes_until_it_is_accepted() {
    let mut host = Host::new(0);
    let overwritten = host.write("deny", 1);
    host.replica.merge([Host::new(1).write("compress", 2)]);
    host.write("third", 3);
    host.write("fourth", 4);
    assert_eq!(host.lost(), ["deny"]);

    let dismissal = host.sign(DefinitionEdit::Dismiss { key: site(), version: overwritten.id() }, 5).unwrap();
    host.replica.merge(dismissal);
    assert_eq!((host.text(), host.lost()), (Some("fourth"), vec![]));

    host.write("fifth", 6);
    host.replica.merge([overwritten]);
    assert_eq!(host.replica.definitions().entries().count(), 1);
}

#[test]
fn author_on_a_snapshot_does_not_hide_what_it_has_forgotten() {
    let mut host = Host::new(0);
    let snapshot = host.write("one", 1);
    let forgotten = host.write("two", 2);

    let mut restored = Host { rng: ChaCha20Rng::seed_from_u64(99), ..Host::new(0) };
    restored.replica.merge([snapshot]);
    restored.write("three", 3);
    restored.write("four", 4);
    restored.replica.merge([forgotten]);
    assert_eq!(restored.lost(), ["two"]);

    restored.write("two", 5);
    restored.write("five", 6);
    assert!(restored.lost().is_empty());
}

#[test]
fn version_from_hundreds_of_changes_ago_is_no_loss() {
    let [mut one, mut other] = [0, 1].map(Host::new);
    let first = one.write("first", 1);
    for round in 2..200 {
        other.replica.merge([one.write("one", round)]);
        one.replica.merge([other.write("other", round)]);
    }

    one.replica.merge([first]);
    assert!(one.lost().is_empty());
}

#[test]
fn change_by_a_slow_clock_still_replaces_its_base() {
    let mut host = Host::new(0);
    host.write("early", 1_000_000);
    host.write("late", 1);
    assert_eq!((host.text(), host.lost()), (Some("late"), vec![]));
}

#[test]
fn imported_version_replaces_by_time_and_a_copy_changes_nothing() {
    let mut host = Host::new(0);
    let first = host.write("new", 10);
    host.import("old", 20);
    assert_eq!((host.text(), host.lost()), (Some("old"), vec![]));

    let trial = Some(EntryTrial { until_ms: 40, before: Some("old".to_owned()) });
    let tried = host.put(site(), Content { trial, ..content("tried") }, 30);
    host.replica.import(
        ImportedVersion { key: site(), rank: 30, content: tried.version().content.clone(), author: author() },
        30,
    );

    host.replica.merge([first]);
    assert_eq!(host.replica.definitions().entries_of(&site()), [tried]);
}

#[test]
fn rollback_of_a_trial_names_a_concurrent_change_with_the_same_text() {
    let mut host = Host::new(0);
    let trial = Some(EntryTrial { until_ms: 100, before: Some("allow".to_owned()) });
    host.put(site(), Content { trial, ..content("deny") }, 2);
    host.replica.merge([Host::new(1).write("deny", 1)]);

    host.write("allow", 3);
    assert_eq!(host.lost(), ["deny"]);
}

#[test]
fn endorsed_echo_of_the_winner_does_not_hide_a_loss() {
    let mut host = Host::new(0);
    host.write("deny", 1);
    host.replica.merge([Host::new(1).write("compress", 2)]);

    let mut importer = Host::new(2);
    importer.import("compress", 2);
    importer.replica.endorse(signing_key(&importer.identity), 3);

    host.replica.merge(importer.replica.definitions().entries().cloned());
    assert_eq!(host.lost(), ["deny"]);
}

#[test]
fn overwritten_version_of_a_former_author_can_be_dropped_without_the_right() {
    let mut host = Host::new(0);
    let stranded = Host::new(1).write("stranded", 1);
    host.replica.merge([Arc::clone(&stranded), Host::new(2).write("defined again", 2)]);

    let mut signers = host.replica.signers().clone();
    signers.0.retain(|signer, _| *signer == identity(2).host_id());
    host.replica.set_signers(signers);
    assert_eq!(host.replica.unconfirmed(3).collect::<Vec<_>>(), [&stranded]);

    host.replica.discard_unsigned(&site());
    assert!(host.lost().is_empty());
}

#[test]
fn copy_in_an_older_file_does_not_strip_unknown_settings() {
    let mut host = Host::new(0);
    let rank = host.write(r#"{"a":1,"later":2}"#, 1).version().rank;

    let mut definitions = host.replica.definitions().clone();
    definitions.import([ImportedVersion { key: site(), rank, content: content(r#"{"a":1}"#), author: author() }], 2);
    assert_eq!(&definitions, host.replica.definitions());
}

#[test]
fn forgotten_removal_cannot_be_undone_by_a_replay() {
    let mut host = Host::new(0);
    let kept = host.put(DefinitionId::new(DefinitionKind::SITE, "kept.test"), content("kept"), 1);
    let removed = host.write("removed", 1);
    let removal = Content { text: None, trial: None };
    host.put(site(), removal.clone(), 2);
    for number in 0..MAX_REMOVALS as u64 {
        let key = DefinitionId::new(DefinitionKind::SITE, number.to_string());
        host.replica
            .import(ImportedVersion { key, rank: 3 + number, content: removal.clone(), author: author() }, number);
    }
    assert_eq!(host.replica.next_horizon(MIN_REMOVAL_AGE_MS), None);

    let now_ms = 2 * MIN_REMOVAL_AGE_MS;
    let horizon = host.sign(host.replica.next_horizon(now_ms).unwrap(), now_ms).unwrap();
    host.replica.move_horizon(horizon, signing_key(&host.identity), now_ms);

    assert_eq!(host.replica.definitions().register(&site()), None);
    assert!(!host.replica.is_within_limits(&removed, 0, now_ms));
    assert!(host.replica.is_within_limits(host.replica.index().get(kept.id()).unwrap(), 0, now_ms));

    let mut returning = Host::new(1);
    returning.replica.merge([Arc::clone(&removed), kept]);
    returning.replica.merge(host.replica.definitions().entries().cloned());
    returning.replica.endorse(signing_key(&returning.identity), now_ms);
    assert_eq!(returning.replica.unconfirmed(now_ms).collect::<Vec<_>>(), [&removed]);
}

#[test]
fn file_loads_as_it_was_and_only_in_its_cluster() {
    let mut host = Host::new(0);
    host.write("one", 1);
    host.replica.merge([Host::new(1).write("two", 2)]);
    host.put(DefinitionId::new(DefinitionKind(200), "later"), content("of a later release"), 3);

    let bytes = host.replica.definitions().encode(&CLUSTER);
    assert_eq!(&Definitions::decode(&bytes, &CLUSTER).unwrap(), host.replica.definitions());
    assert_eq!(Definitions::decode(&bytes, &[8; 32]), Err(DefinitionFileError::OtherCluster));
    assert!(Definitions::decode(&bytes[..bytes.len() - 1], &CLUSTER).is_err());
}

proptest! {
    /// Each step is a change if its two hosts are the same, and otherwise a transfer between them.
    #[test]
    fn every_change_is_built_upon_or_in_force_or_reported(
        steps in proptest::collection::vec((0..3usize, 0..3usize, 0..50u64), 1..40),
    ) {
        let mut hosts = [0, 1, 2].map(Host::new);
        let mut heads = Vec::new();
        let mut written = Vec::new();

        for (number, (from, to, now_ms)) in steps.into_iter().enumerate() {
            if from == to {
                heads.retain(|text: &String| Some(text.as_str()) != hosts[to].text());
                heads.push(format!("{number:02}"));
                written.push(hosts[to].write(&format!("{number:02}"), now_ms));
            } else {
                let definitions = hosts[from].replica.definitions().clone();
                hosts[to].replica.merge(definitions.entries().cloned());
            }
        }

        for host in &mut hosts {
            written.reverse();
            host.replica.merge(written.clone());
            let mut known: Vec<&str> = host.lost().into_iter().chain(host.text()).collect();
            known.sort_unstable();
            prop_assert_eq!(&known, &heads);
        }
        prop_assert!(hosts.iter().all(|host| host.replica.definitions() == hosts[0].replica.definitions()));
    }
}
