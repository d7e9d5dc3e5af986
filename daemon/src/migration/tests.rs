//! The migration on the recorded state of every release.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use overlay_config::ServicesConfig;
use overlay_routing::policy::ClusterPolicy;
use overlay_services::Catalogue;
use overlay_wire::service::{Registration, ServiceDefinition};
use tempfile::TempDir;

use super::*;
use crate::discovery::services::{RegistrationSource, ServiceRegistry, UnnamedChecks};
use crate::health::events::EventLog;
use crate::sites::SiteState;
use crate::state::definitions::DefinitionState;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures");
const NOW_MS: u64 = 1_800_000_000_000;
/// The files that a migration writes, in their order.
const WRITTEN: [&str; 6] = ["definitions.a", "definitions.b", "sites.a", "sites.b", "services.a", "services.b"];

/// A copy of a recorded state directory.
struct Recorded {
    place: TempDir,
    host: MigratingHost,
}

impl Recorded {
    fn copy(from: &Path) -> Self {
        let recorded = Self::empty();
        for file in fs::read_dir(from).unwrap().flatten().filter(|file| file.path().is_file()) {
            let name = file.file_name().into_string().unwrap();
            recorded.directory().replace(&name, &fs::read(file.path()).unwrap()).unwrap();
        }

        let saved = TwoSlotFile::peek(&recorded.directory(), definitions::FILE, definitions::VERSION).unwrap();
        let cluster = saved.map_or(recorded.host.cluster, |saved| *saved.payload.first_chunk().unwrap());
        Self { host: MigratingHost { cluster, ..recorded.host }, ..recorded }
    }

    fn of_0_3() -> Self {
        Self::copy(&Path::new(FIXTURES).join("31fcc442/h1"))
    }

    fn empty() -> Self {
        let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
        Self { place: TempDir::new().unwrap(), host: MigratingHost { cluster: [7; 32], author, may_define: true } }
    }

    fn directory(&self) -> Arc<StateDir> {
        Arc::new(StateDir::open(self.place.path()).unwrap())
    }

    fn write_old(&self, name: &'static str, contents: &Value) {
        let (mut file, _) = TwoSlotFile::open(&self.directory(), name, OLD_VERSION).unwrap();
        file.store(contents.to_string().as_bytes()).unwrap();
    }

    /// Migrates as a start does, and returns the directory with the definitions that the daemon gets.
    fn start(&self) -> (Arc<StateDir>, Definitions) {
        let directory = self.directory();
        run(&directory, &self.host, NOW_MS).unwrap();
        let definitions = DefinitionState::open(&directory, self.host.cluster).unwrap().current();
        (directory, definitions)
    }

    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let paths = fs::read_dir(self.place.path()).unwrap().flatten().map(|file| file.path());
        paths.filter_map(|path| Some((path.clone(), fs::read(path).ok()?))).collect()
    }

    /// Makes every write of a file fail, even for root. Remove the returned directory to end that.
    fn block(&self, name: &str) -> PathBuf {
        let obstacle = self.place.path().join(format!("{name}.new"));
        fs::create_dir(&obstacle).unwrap();
        obstacle
    }
}

/// The state directories below a folder, at any depth.
fn state_directories(folder: &Path) -> Vec<PathBuf> {
    let folders = fs::read_dir(folder).unwrap().flatten().map(|entry| entry.path()).filter(|path| path.is_dir());
    let mut found: Vec<PathBuf> = folders.flat_map(|path| state_directories(&path)).collect();
    found.extend(folder.join("services.a").exists().then(|| folder.to_owned()));
    found
}

fn old_json(recorded: &Recorded, name: &'static str) -> Value {
    read_old(&recorded.directory(), name, OLD_VERSION).unwrap().unwrap_or_default()
}

fn registry(directory: &Arc<StateDir>) -> ServiceRegistry {
    ServiceRegistry::open(directory, EventLog::default(), Instant::now()).unwrap()
}

fn text(store: &Definitions, kind: DefinitionKind, name: &str) -> Value {
    serde_json::from_str(store.text(&DefinitionId::new(kind, name), NOW_MS).unwrap()).unwrap()
}

#[test]
fn every_fixture_keeps_its_definitions_instances_and_last_plan() {
    let directories = state_directories(Path::new(FIXTURES));
    assert!(directories.len() >= 18, "three hosts of six releases: {directories:?}");

    for path in directories {
        let recorded = Recorded::copy(&path);
        let [edge, old_sites, services] =
            [EDGE_FILE, sites::FILE, registry::FILE].map(|name| old_json(&recorded, name));
        let (directory, store) = recorded.start();
        let registry = registry(&directory);

        let entries = edge.as_array().into_iter().chain(old_sites["definitions"].as_array()).flatten();
        for entry in entries.filter(|entry| !entry["timed"]["definition"].is_null()) {
            let name = entry["key"][1].as_str().unwrap();
            let is_stored = |stored: &Arc<overlay_routing::definitions::DefinitionEntry>| {
                stored.key().name == name && stored.version().content.text.is_some()
            };
            assert!(store.all().any(is_stored), "{path:?}: {name}");
        }
        for (name, timed) in services["definitions"].as_object().unwrap() {
            let TimedDefinition { definition, .. } = serde_json::from_value(timed.clone()).unwrap();
            let key = DefinitionId::new(DefinitionKind::SERVICE, name);
            let kept = match registry.configured().remove(name) {
                Some(configured) => configured.definition,
                None => ServiceDefinition::in_force(&store, &key, timed["at_ms"].as_u64().unwrap()),
            };
            assert_eq!(kept, definition, "{path:?}: {name}");
        }
        assert_eq!(registry.registrations().len(), services["instances"].as_array().unwrap().len(), "{path:?}");

        let (_, checkpoint) = SiteState::open(&directory).unwrap();
        let expected = old_sites.get("beside").map(|beside| serde_json::from_value(beside.clone()).unwrap());
        assert_eq!(checkpoint, expected.unwrap_or_default(), "{path:?}");
        assert!(!recorded.place.path().join("edge.a").exists());
    }
}

#[test]
fn copies_in_the_old_files_change_no_store() {
    for release in ["9ffc583d", "cdc7ad1a", "0a85bc97"] {
        for path in state_directories(&Path::new(FIXTURES).join(release)) {
            let recorded = Recorded::copy(&path);
            let saved = TwoSlotFile::peek(&recorded.directory(), definitions::FILE, OLD_VERSION).unwrap().unwrap();
            let before = Definitions::decode(&saved.payload, &recorded.host.cluster).unwrap();

            let (_, after) = recorded.start();
            assert!(before.entries().map(|entry| entry.id()).eq(after.entries().map(|entry| entry.id())), "{path:?}");
        }
    }
}

#[test]
fn sites_of_0_3_state_that_they_normalise_paths() {
    let (_, store) = Recorded::of_0_3().start();
    for (kind, name) in [
        (DefinitionKind::SITE, "shop.example.com"),
        (DefinitionKind::DELEGATION, "*.apps.example.com"),
        (DefinitionKind::SERVICE_RULES, "web"),
    ] {
        assert_eq!(text(&store, kind, name)["normalise_paths"], true, "{name}");
    }
    assert_eq!(text(&store, DefinitionKind::PROXY, "edge"), json!({ "hosts": ["h1"] }));
}

#[test]
fn second_start_writes_nothing_and_an_earlier_release_is_refused() {
    let recorded = Recorded::of_0_3();
    let (_, first) = recorded.start();
    let files = recorded.files();

    assert_eq!(recorded.start().1, first);
    assert_eq!(recorded.files(), files);
    for name in [definitions::FILE, sites::FILE, registry::FILE] {
        let opened = TwoSlotFile::open(&recorded.directory(), name, OLD_VERSION);
        assert!(matches!(opened, Err(StateFileError::Newer { .. })), "{name}");
    }
}

#[test]
fn migration_that_stops_at_any_file_loses_nothing() {
    let (_, whole) = Recorded::of_0_3().start();
    for name in WRITTEN {
        let recorded = Recorded::of_0_3();
        let obstacle = recorded.block(name);
        let (directory, store) = recorded.start();
        assert_eq!(store, whole, "while {name} cannot be written");
        assert!(directory.write_staged().is_err());

        // The daemon is killed, and starts again with room on its disk.
        fs::remove_dir(obstacle).unwrap();
        assert_eq!(recorded.start().1, whole, "after {name} could not be written");
    }
}

#[test]
fn old_file_is_not_replaced_before_its_definitions_are_on_disk() {
    let recorded = Recorded::of_0_3();
    let files = recorded.files();
    let obstacle = recorded.block("definitions.a");
    let (directory, whole) = recorded.start();
    let registry = registry(&directory);
    let save = || registry.apply(&ServicesConfig::default(), &Catalogue::default(), NOW_MS);

    assert!(save().is_err());
    assert_eq!(recorded.files(), files);

    fs::remove_dir(obstacle).unwrap();
    save().unwrap();
    assert_eq!(DefinitionState::open(&recorded.directory(), recorded.host.cluster).unwrap().current(), whole);
}

#[test]
fn held_files_stay_off_the_disk_and_a_registration_waits_for_them() {
    let recorded = Recorded::copy(&Path::new(FIXTURES).join("772f268/h1"));
    let files = recorded.files();
    let directory = recorded.directory();
    directory.hold_staged();
    run(&directory, &recorded.host, NOW_MS).unwrap();

    let held = registry(&directory);
    held.apply(&ServicesConfig::default(), &Catalogue::default(), NOW_MS).unwrap();
    TwoSlotFile::open(&directory, sites::FILE, sites::VERSION).unwrap().0.store(b"{}").unwrap();
    std::thread::scope(|scope| {
        let instance = Registration::new("late", [10, 42, 0, 9].into(), 80);
        let registering = scope.spawn(|| held.register(instance, RegistrationSource::Cli, UnnamedChecks::Go));
        std::thread::sleep(Duration::from_millis(100));
        let has_waited = !registering.is_finished() && recorded.files() == files;

        directory.release_staged();
        assert!(registering.join().unwrap().unwrap() && has_waited);
    });

    assert_eq!(registry(&recorded.directory()).registrations().len(), 1);
    assert!(recorded.start().1.all().any(|entry| entry.key().name == "web"));
}

#[test]
fn configured_service_keeps_its_date_and_others_need_the_right() {
    let timed = |at_ms| TimedDefinition { at_ms, definition: Some(ServiceDefinition::default()) };
    for may_define in [true, false] {
        let mut recorded = Recorded::empty();
        recorded.host.may_define = may_define;
        let definitions = json!({ "db": timed(5), "web": timed(6) });
        recorded.write_old(registry::FILE, &json!({ "definitions": definitions, "of_file": ["web"] }));

        let (directory, store) = recorded.start();
        assert_eq!(registry(&directory).configured(), [("web".to_owned(), timed(6))].into());
        let names = Vec::from_iter(store.all().map(|entry| entry.key().name.as_str()));
        assert_eq!(names, if may_define { &["db"][..] } else { &[] });
    }
}

#[test]
fn placeholder_becomes_the_definition_that_it_carries() {
    let original = r#"{"to":"web","visitors":["devices"],"normalise_paths":false}"#;
    let carrying = format!(r#"{{"rule":{original},"to":"web","rule":[]}}"#);
    let timed = json!({ "at_ms": 5, "definition": { "text": carrying, "trial": null } });
    let recorded = Recorded::empty();
    let entry = json!({ "key": ["site", "a.test"], "timed": timed, "is_own": false });
    recorded.write_old(sites::FILE, &json!({ "definitions": [entry] }));

    let (_, store) = recorded.start();
    assert_eq!(store.text(&DefinitionId::new(DefinitionKind::SITE, "a.test"), NOW_MS), Some(original));
}

#[test]
fn unreadable_old_file_stops_the_start_and_stays() {
    let recorded = Recorded::of_0_3();
    recorded.write_old(sites::FILE, &json!({ "definitions": 7 }));
    let files = recorded.files();

    assert!(matches!(run(&recorded.directory(), &recorded.host, NOW_MS), Err(StateFileError::Damaged { .. })));
    assert_eq!(recorded.files(), files);
}

#[test]
fn notice_about_a_policy_is_forgotten_and_a_policy_is_not() {
    for (text, is_kept) in [("overlay policy 2\ndocument 00\n\n", false), ("overlay policy 1\nmade apply\n\n", true)] {
        let newest = ClusterPolicy { revision: 3, hash: [0; 32], author: UNKNOWN_HOST, text: text.to_owned() };
        let mut saved = SavedPolicy { newest: Some(newest), ..SavedPolicy::default() };
        drop_policy_notice(&mut saved);
        assert_eq!(saved.newest.is_some(), is_kept);
    }
}
