//! Names and DNS servers that callers gave to endpoints, kept on disk with the number of the endpoint's lease.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

use overlay_wire::gossip::names::is_domain_name;
use serde::{Deserialize, Serialize};

use crate::PlumbingError;
use crate::lease::write_durably;

const VERSION: u32 = 1;

/// The most names of one endpoint.
const MAX_NAMES: usize = 16;

#[derive(Debug, Clone, Default, Serialize)]
struct NamesFile {
    version: u32,
    names: BTreeMap<u64, Vec<String>>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    servers: BTreeMap<u64, Vec<IpAddr>>,
}

/// The file as it is read. Up to release 0.6.0, `names` lacks those with dots, and `with_dots` has the whole lists.
#[derive(Deserialize)]
struct StoredNames {
    version: u32,
    names: BTreeMap<u64, Vec<String>>,
    #[serde(default)]
    with_dots: BTreeMap<u64, Vec<String>>,
    #[serde(default)]
    servers: BTreeMap<u64, Vec<IpAddr>>,
}

/// The names by lease.
#[derive(Debug)]
pub(crate) struct GivenNames {
    path: PathBuf,
    file: NamesFile,
}

impl GivenNames {
    /// Reads the file; a host without one has given no names.
    ///
    /// # Errors
    /// When the file cannot be read, is damaged or of a newer release.
    pub(crate) fn open(state_dir: &Path) -> Result<Self, PlumbingError> {
        let path = state_dir.join("names.json");
        let file = match std::fs::read(&path) {
            Ok(bytes) => parse(&path, &bytes)?,
            Err(error) if error.kind() == ErrorKind::NotFound => NamesFile::default(),
            Err(error) => return Err(PlumbingError::file("read", &path)(error)),
        };
        Ok(Self { path, file })
    }

    /// The names of a lease, in the order in which they were given. The first is the one to show.
    #[must_use]
    pub(crate) fn of(&self, lease: u64) -> &[String] {
        self.file.names.get(&lease).map_or(&[], Vec::as_slice)
    }

    pub(crate) fn servers_of(&self, lease: u64) -> &[IpAddr] {
        self.file.servers.get(&lease).map_or(&[], Vec::as_slice)
    }

    /// Sets and saves the DNS servers of a lease. Returns whether they changed.
    pub(crate) fn set_servers(&mut self, lease: u64, servers: &[IpAddr]) -> Result<bool, PlumbingError> {
        if self.servers_of(lease) == servers {
            return Ok(false);
        }
        let mut next = self.file.clone();
        next.servers.insert(lease, servers.to_vec());
        self.replace(next).map(|()| true)
    }

    /// Sets and saves the names of a lease. Returns whether they changed.
    ///
    /// # Errors
    /// When a name is not valid, there are too many, or the file cannot be written; then nothing has changed.
    pub(crate) fn set(&mut self, lease: u64, names: &[String]) -> Result<bool, PlumbingError> {
        let bad = |name: &str, why| PlumbingError::BadDnsName { name: name.chars().take(80).collect(), why };
        let mut labels = Vec::with_capacity(names.len());
        for name in names {
            let label = name.to_ascii_lowercase();
            if !is_domain_name(&label) {
                return Err(bad(
                    name,
                    "each part of a name is a label: letters, digits, `-` and `_` inside, at most 63 of them",
                ));
            }
            if !labels.contains(&label) {
                labels.push(label);
            }
            if labels.len() > MAX_NAMES {
                return Err(bad(&names[0], "an endpoint has at most 16 names"));
            }
        }
        if self.of(lease) == labels {
            return Ok(false);
        }
        let mut next = self.file.clone();
        next.names.insert(lease, labels);
        self.replace(next)?;
        Ok(true)
    }

    /// Removes the names of leases for which `is_live` is false.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(crate) fn retain(&mut self, is_live: impl Fn(u64) -> bool) -> Result<(), PlumbingError> {
        if self.file.names.keys().chain(self.file.servers.keys()).all(|lease| is_live(*lease)) {
            return Ok(());
        }
        let mut next = self.file.clone();
        next.names.retain(|lease, _| is_live(*lease));
        next.servers.retain(|lease, _| is_live(*lease));
        self.replace(next)
    }

    fn replace(&mut self, next: NamesFile) -> Result<(), PlumbingError> {
        let file = NamesFile { version: VERSION, ..next };
        let bytes = serde_json::to_vec_pretty(&file).expect("a list of names serialises");
        write_durably(&self.path, &bytes)?;
        self.file = file;
        Ok(())
    }
}

fn parse(path: &Path, bytes: &[u8]) -> Result<NamesFile, PlumbingError> {
    let format = |why: String| PlumbingError::StateFormat { path: path.to_owned(), why };
    let stored = serde_json::from_slice(bytes).map_err(|error| format(error.to_string()))?;
    let StoredNames { version, mut names, with_dots, servers } = stored;
    if version > VERSION {
        return Err(format(format!("version {version} is newer than {VERSION}")));
    }

    names.extend(with_dots);
    Ok(NamesFile { version, names, servers })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(names: &[&str]) -> Vec<String> {
        names.iter().map(|&name| name.to_owned()).collect()
    }

    #[test]
    fn names_are_kept_in_order_and_lower_case_until_the_lease_ends() {
        let dir = tempfile::tempdir().unwrap();
        let mut names = GivenNames::open(dir.path()).unwrap();
        assert!(names.set(7, &list(&["Web", "db", "web"])).unwrap());
        assert!(!names.set(7, &list(&["web", "db"])).unwrap());
        assert!(names.set(8, &list(&["other"])).unwrap());
        let mut again = GivenNames::open(dir.path()).unwrap();
        assert_eq!((again.of(7), again.of(9)), (&list(&["web", "db"])[..], &[][..]));
        again.retain(|lease| lease == 8).unwrap();
        assert!(GivenNames::open(dir.path()).unwrap().of(7).is_empty());
    }

    #[test]
    fn names_that_are_no_labels_change_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let mut names = GivenNames::open(dir.path()).unwrap();
        for bad in ["", "a..b", "-a", "a/../b", &"x".repeat(64)] {
            assert!(names.set(7, &list(&["good", bad])).is_err(), "{bad}");
        }
        let many: Vec<String> = (0..17).map(|number| format!("n{number}")).collect();
        assert!(names.set(7, &many).is_err() && names.of(7).is_empty());
        std::fs::write(dir.path().join("names.json"), b"{\"version\":2,\"names\":{}}").unwrap();
        assert!(matches!(GivenNames::open(dir.path()), Err(PlumbingError::StateFormat { .. })));
    }

    #[test]
    fn names_with_dots_that_were_stored_apart_survive_the_next_save() {
        let dir = tempfile::tempdir().unwrap();
        let stored = r#"{"version":1,"names":{"7":["db"],"8":["web"]},"with_dots":{"7":["db.shop.test","db"]}}"#;
        std::fs::write(dir.path().join("names.json"), stored).unwrap();
        GivenNames::open(dir.path()).unwrap().set(9, &list(&["other"])).unwrap();

        let names = GivenNames::open(dir.path()).unwrap();
        assert_eq!([names.of(7), names.of(8)], [list(&["db.shop.test", "db"]), list(&["web"])]);
    }

    #[test]
    fn seventeenth_name_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let mut names = GivenNames::open(dir.path()).unwrap();
        let longest: Vec<String> = (0..17).map(|number| format!("n{number:062}")).collect();
        assert!(names.set(7, &longest[..16]).unwrap());
        assert!(matches!(names.set(7, &longest), Err(PlumbingError::BadDnsName { .. })));
        assert_eq!(names.of(7), &longest[..16]);
    }
}
