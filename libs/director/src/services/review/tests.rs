//! Tests of files and commands that change services, in a range so small that names collide.

use overlay_routing::definitions::{DefinitionEdit, Definitions, ImportedVersion};
use overlay_services::catalogue::{HostPresence, HostPublication};
use overlay_wire::HostId;
use overlay_wire::definition::{Content, VersionAuthor};
use overlay_wire::gossip::HostZone;
use overlay_wire::gossip::services::TimedDefinition;

use super::*;
use overlay_definitions::stored::configured_text;

type Texts = BTreeMap<DefinitionId, Option<String>>;

const CHOSEN: &str = r#"{"vip":["10.96.0.9"]}"#;

struct Cluster {
    store: Definitions,
    config: ServicesConfig,
    now_ms: u64,
}

impl Cluster {
    fn empty() -> Self {
        let config = ServicesConfig { cidr: vec!["10.96.0.0/27".parse().unwrap()], ..ServicesConfig::default() };
        Self { store: Definitions::default(), config, now_ms: 1 }
    }

    /// Returns a cluster whose services were added against the order of their names.
    fn crowded() -> Self {
        let mut cluster = Self::empty();
        for number in (10..30).rev() {
            cluster.apply(texts(&[(&format!("s{number}"), "{}")]), ChangeSource::Command);
        }
        cluster
    }

    fn catalogue(&self) -> Catalogue {
        let versions = self.store.of_kind(DefinitionKind::SERVICE).map(|entry| {
            let definition = ServiceDefinition::in_force(&self.store, entry.key(), self.now_ms);
            (entry.key().name.clone(), TimedDefinition { at_ms: entry.version().at_ms, definition })
        });
        let report = HostPublication {
            name: "h1".into(),
            id: "1".into(),
            addresses: Vec::new(),
            presence: HostPresence::Here,
            place: HostZone::default(),
            instances: Vec::new(),
            definitions: versions.collect(),
        };
        Catalogue::new(&[report], &self.config.cidr, &Catalogue::default())
    }

    fn addresses(&self) -> Vec<Vec<IpAddr>> {
        self.catalogue().services.values().map(|service| service.vips.clone()).collect()
    }

    fn export(&self) -> Texts {
        let services = exported_services(&self.store, &self.config.cidr, self.now_ms);
        services.into_iter().map(|(key, definition)| (key, Some(definition.to_text()))).collect()
    }

    fn review(&self, changes: Texts, source: ChangeSource) -> ProposalReview {
        let proposal = Proposal {
            current: self.store.clone(),
            changes,
            trial_ms: None,
            source,
            named_keys: None,
            now_ms: self.now_ms,
        };
        review_services(&proposal, &self.config, &self.catalogue())
    }

    /// Makes valid changes, and returns the number of edits.
    fn apply(&mut self, changes: Texts, source: ChangeSource) -> usize {
        self.now_ms += 1;
        let review = self.review(changes, source);
        assert_eq!(review.faults, []);
        for edit in &review.edits {
            let DefinitionEdit::Write { key, content, .. } = edit else { panic!("{edit:?}") };
            self.insert(key.clone(), content.clone());
        }
        review.edits.len()
    }

    fn insert(&mut self, key: DefinitionId, content: Content) {
        let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
        self.store.import([ImportedVersion { key, rank: self.now_ms, content, author }], self.now_ms);
    }
}

fn texts(services: &[(&str, &str)]) -> Texts {
    services
        .iter()
        .map(|(name, text)| (DefinitionId::new(DefinitionKind::SERVICE, *name), Some((*text).to_owned())))
        .collect()
}

#[test]
fn export_gives_an_empty_cluster_the_same_texts_and_addresses() {
    let mut cluster = Cluster::crowded();
    for name in ["winner", "loser"] {
        cluster.apply(texts(&[(name, CHOSEN)]), ChangeSource::Command);
    }
    let file = cluster.export();
    assert_eq!(cluster.apply(file.clone(), ChangeSource::File), 0);

    let mut rebuilt = Cluster::empty();
    rebuilt.apply(file.clone(), ChangeSource::File);
    assert_eq!(rebuilt.export(), file);
    assert_eq!(rebuilt.addresses(), cluster.addresses());
}

#[test]
fn file_without_addresses_keeps_them_and_changes_nothing_the_second_time() {
    let mut cluster = Cluster::crowded();
    cluster.apply(texts(&[("chosen", CHOSEN)]), ChangeSource::Command);
    let before = cluster.addresses();
    let file: Texts = cluster.export().into_keys().map(|key| (key, Some(r#"{"lb":"rr"}"#.to_owned()))).collect();

    assert_eq!(cluster.apply(file.clone(), ChangeSource::File), file.len());
    assert_eq!(cluster.addresses(), before);
    assert_eq!(cluster.apply(file, ChangeSource::File), 0);
}

#[test]
fn file_with_several_mistakes_has_each_named() {
    let file = texts(&[
        ("A", "{}"),
        ("b", CHOSEN),
        ("c", CHOSEN),
        ("d", r#"{"vip":["10.0.0.1"]}"#),
        ("e", r#"{"prots":[]}"#),
        ("f", "{}"),
    ]);
    let faults = Cluster::empty().review(file, ChangeSource::File).faults;
    let fields: Vec<_> = faults.iter().filter_map(|fault| fault.field.as_deref()).collect();
    assert_eq!(fields, ["service", "vip", "vip", "vip", "definition"]);
}

#[test]
fn configured_service_is_not_exported_and_is_read_only_on_its_host() {
    let mut cluster = Cluster::empty();
    let key = DefinitionId::new(DefinitionKind::SERVICE, "web");
    cluster.insert(key.clone(), Content { text: Some(configured_text(&ServiceDefinition::default())), trial: None });
    assert!(cluster.export().is_empty());
    assert_eq!(cluster.review(texts(&[("web", CHOSEN)]), ChangeSource::Command).faults, []);

    cluster.config.definitions.insert("web".to_owned(), ServiceDefinition::default());
    assert_eq!(cluster.apply(texts(&[("web", "{}")]), ChangeSource::Command), 0);
    for changes in [texts(&[("web", CHOSEN)]), Texts::from([(key, None)])] {
        assert_eq!(cluster.review(changes, ChangeSource::Command).faults[0].error.code, Code::ReadOnly.name());
    }
}
