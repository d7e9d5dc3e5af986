//! Opens the files that each release has stored, and compares the result with their contents. It needs no privileges.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::Serialize;
use serde_json::Value;
use tempfile::TempDir;

use crate::lease::LeaseStore;
use crate::names::GivenNames;
use crate::network_store::NetworkStore;
use crate::ports::PortStore;
use crate::reservations::AddressReservation;

#[test]
fn leases_open_whole() {
    for host in hosts_with("leases") {
        let store = LeaseStore::open(host.path()).unwrap();
        let files = children(&host.path().join("leases"));
        assert_eq!(store.iter().count(), files.len());
        for stored in files.iter().map(|path| read(path)) {
            assert_contains(store.iter().find(|lease| stored["id"] == lease.id).unwrap(), &stored);
        }
    }
}

#[test]
fn reservations_open_whole() {
    for host in hosts_with("held") {
        for stored in children(&host.path().join("held")).iter().map(|path| read(path)) {
            assert_contains(serde_json::from_value::<AddressReservation>(stored.clone()).unwrap(), &stored);
        }
    }
}

#[test]
fn names_open_whole() {
    for host in hosts_with("names.json") {
        let names = GivenNames::open(host.path()).unwrap();
        let stored = read(&host.path().join("names.json"));
        for (lease, without_dots) in stored["names"].as_object().unwrap() {
            assert_contains(names.of(lease.parse().unwrap()), stored["with_dots"].get(lease).unwrap_or(without_dots));
        }
    }
}

#[test]
fn ports_open_whole() {
    for host in hosts_with("ports.json") {
        let ports = PortStore::open(host.path()).unwrap();
        assert_contains(ports.iter().collect::<Vec<_>>(), &read(&host.path().join("ports.json"))["ports"]);
    }
}

#[test]
fn networks_open_whole() {
    for host in hosts_with("networks.json") {
        let store = NetworkStore::open(host.path()).unwrap();
        let stored = read(&host.path().join("networks.json"));
        assert_contains(store.networks(), &stored["networks"]);
        assert_contains(store.reserved(), &stored["reserved"]);
    }
}

/// Copies of the recorded state directories that have this file or folder.
fn hosts_with(name: &str) -> Vec<TempDir> {
    let releases = children(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/fixtures"));
    let mut copies = Vec::new();
    for host in releases.iter().flat_map(|release| children(release)).filter(|host| host.join(name).exists()) {
        let copy = tempfile::tempdir().unwrap();
        assert!(Command::new("cp").arg("-r").arg(host.join(name)).arg(copy.path()).status().unwrap().success());
        copies.push(copy);
    }
    assert!(!copies.is_empty(), "no fixture has {name}");
    copies
}

fn children(folder: &Path) -> Vec<PathBuf> {
    fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
}

fn read(path: &Path) -> Value {
    serde_json::from_slice(&fs::read(path).unwrap()).unwrap()
}

/// Asserts that every stored value was loaded. An object may have gained keys.
fn assert_contains(loaded: impl Serialize, stored: &Value) {
    let loaded = serde_json::to_value(loaded).unwrap();
    assert!(contains(&loaded, stored), "{stored} was loaded as {loaded}");
}

fn contains(loaded: &Value, stored: &Value) -> bool {
    match (loaded, stored) {
        (_, Value::Object(stored)) => stored.iter().all(|(key, value)| contains(&loaded[key], value)),
        (Value::Array(loaded), Value::Array(stored)) => {
            loaded.len() == stored.len() && loaded.iter().zip(stored).all(|(loaded, stored)| contains(loaded, stored))
        }
        _ => loaded == stored,
    }
}
