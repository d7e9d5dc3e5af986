//! Certificates in a directory. Each is read again when it changes, and a bad one leaves the last good one in force, also after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{PROXY_NAME, Problem};
use overlay_control::{ProblemCode, first_names};

use super::expected::Expected;
use super::layout::Layout;
use super::store::DEFAULT;
use crate::board::problem;
use crate::clock::unix_ms;
use crate::storage::Storage;
use crate::tls::certificate::{Bundle, Certificate};

/// The largest file that is read.
const MAX_BYTES: u64 = 256 * 1024;
/// The state file with the names that files have covered.
const COVERED: &str = "covered";
/// The most such names.
const MAX_COVERED: usize = 65_536;

/// The facts that change whenever a file does.
type Stamp = Option<(u64, u64, i64, i64)>;

#[derive(Debug)]
pub(super) struct Files {
    directory: PathBuf,
    copies: Storage,
    /// By the name of the certificate's file.
    entries: BTreeMap<String, Entry>,
    unlisted: Option<String>,
    /// The entries that are no certificate in a known layout.
    unknown: BTreeSet<String>,
    storage: Storage,
    covered: BTreeSet<String>,
    /// The reason why `covered` is not saved.
    unsaved: Option<String>,
}

#[derive(Debug, Default)]
struct Entry {
    stamps: Option<[Stamp; 2]>,
    held: Option<Arc<Certificate>>,
    fault: Option<String>,
    is_unreadable: bool,
}

impl Files {
    pub(super) fn new(directory: PathBuf, storage: Storage) -> Self {
        let copies = storage.below("files");
        let held = copies.load_all::<Bundle>().into_iter().filter_map(|bundle| Certificate::new(bundle).ok());
        let entries = held
            .map(|held| (held.bundle.name.clone(), Entry { held: Some(Arc::new(held)), ..Entry::default() }))
            .collect();
        let covered = storage.load(COVERED).unwrap_or_default();
        let mut files = Self {
            directory,
            copies,
            entries,
            unlisted: None,
            unknown: BTreeSet::new(),
            storage,
            covered,
            unsaved: None,
        };
        files.note_covered();
        files
    }

    /// Remembers the names of the certificates in force.
    fn note_covered(&mut self) {
        let known = self.covered.len();
        for name in self.entries.values().flat_map(|entry| &entry.held).flat_map(|held| &held.names) {
            if self.covered.len() < MAX_COVERED {
                self.covered.insert(name.clone());
            }
        }
        if self.covered.len() > known || self.unsaved.is_some() {
            self.unsaved = self.storage.save(COVERED, &self.covered).err().map(|error| error.to_string());
        }
    }

    pub(super) fn expected(&self) -> Expected {
        let refused = || self.entries.iter().filter(|(_, entry)| entry.held.is_none());
        Expected {
            covered: self.covered.clone(),
            unused: refused().map(|(name, _)| name).chain(&self.unknown).map(|name| name.to_lowercase()).collect(),
            has_unreadable: self.unlisted.is_some() || refused().any(|(_, entry)| entry.is_unreadable),
        }
    }

    /// Reads what has changed. If anything has, returns the certificates by the names that they cover.
    pub(super) fn reload(&mut self) -> Option<BTreeMap<String, Arc<Certificate>>> {
        let layout = Layout::read(&self.directory);
        let was_listed =
            std::mem::replace(&mut self.unlisted, layout.as_ref().err().map(ToString::to_string)).is_none();
        let mut has_changed = was_listed != self.unlisted.is_none();
        if let Ok(Layout { pairs, unknown }) = layout {
            has_changed |= unknown != self.unknown;
            self.unknown = unknown;
            self.entries.retain(|name, _| {
                let is_there = pairs.contains_key(name);
                if !is_there {
                    self.copies.remove(&Bundle::file(name));
                    has_changed = true;
                }
                is_there
            });
            pairs.into_iter().for_each(|(name, paths)| has_changed |= self.read(name, paths));
        }
        if has_changed || self.unsaved.is_some() {
            self.note_covered();
        }
        has_changed.then(|| {
            let mut all: Vec<&Arc<Certificate>> = self.entries.values().flat_map(|entry| &entry.held).collect();
            // The one that lasts longest wins a name.
            all.sort_by_key(|held| held.valid_ms.end);
            let names = |held: &Certificate| {
                held.names
                    .iter()
                    .cloned()
                    .chain(is_default(&held.bundle.name).then(|| DEFAULT.to_owned()))
                    .collect::<Vec<_>>()
            };
            all.into_iter().flat_map(|held| names(held).into_iter().map(|name| (name, Arc::clone(held)))).collect()
        })
    }

    fn read(&mut self, name: String, paths: [PathBuf; 2]) -> bool {
        let stamps = paths
            .each_ref()
            .map(|path| fs::metadata(path).ok().map(|it| (it.ino(), it.len(), it.ctime(), it.ctime_nsec())));
        let entry = self.entries.entry(name.clone()).or_default();
        if entry.stamps.replace(stamps) == Some(stamps) && entry.fault.is_none() {
            return false;
        }
        let read = || {
            let held = Certificate::new(Bundle {
                name: name.clone(),
                chain: text(&paths[0])?,
                key: text(&paths[1])?.into(),
                ..Bundle::default()
            })?;
            ensure!(
                !held.names.is_empty() || is_default(&name),
                "it has no subject alternative name, and clients ignore the common name"
            );
            let has_valid = entry.held.as_ref().is_some_and(|old| old.valid_ms.contains(&unix_ms()));
            ensure!(held.valid_ms.contains(&unix_ms()) || !has_valid, "it has expired, or is not valid yet");
            Ok(held)
        };
        let read = read();
        let fault_before = std::mem::replace(&mut entry.fault, read.as_ref().err().map(|why| format!("{why:#}")));
        let cause = read.as_ref().err().and_then(|why: &anyhow::Error| why.downcast_ref::<io::Error>());
        // A certificate that merely has no key beside it is usually an authority's.
        entry.is_unreadable = cause.is_some_and(|cause| cause.kind() != io::ErrorKind::NotFound || stamps[0].is_none());
        let Ok(held) = read else { return fault_before != entry.fault };
        if entry.held.as_ref().is_none_or(|old| old.bundle != held.bundle) {
            tracing::info!(file = name, names = ?held.names, "a certificate is in force");
            let _ = self.copies.save(&Bundle::file(&name), &held.bundle);
        }
        entry.held = Some(Arc::new(held));
        true
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = Problem> {
        let next =
            format!("correct it in {}, where the group {PROXY_NAME} must be able to read it", self.directory.display());
        let unlisted = self.unlisted.as_ref().map(|why| {
            problem(ProblemCode::SiteCertificate, "the directory of certificates cannot be read", why, &next)
        });
        let unknown = (!self.unknown.is_empty()).then(|| problem(ProblemCode::SiteCertificate,
format!("{} in {} is not used", first_names(&self.unknown), self.directory.display()),
"the proxy reads PEM from NAME.crt or NAME.pem with NAME.key, or NAME/fullchain.pem with NAME/privkey.pem",
"convert, rename or remove it"));
        let unsaved = self.unsaved.as_ref().map(|why| {
            problem(
                ProblemCode::ProxyFault,
                "the names of the certificate files are not saved",
                why,
                format!("make room in {}", self.storage.0.display()),
            )
        });
        [unlisted, unknown, unsaved].into_iter().flatten().chain(self.entries.iter().filter_map(
            move |(name, entry)| {
                let kept = if entry.held.is_some() { ", and the one before stays in force" } else { "" };
                Some(problem(
                    ProblemCode::SiteCertificate,
                    format!("the certificate {name} is refused{kept}"),
                    entry.fault.as_ref()?,
                    &next,
                ))
            },
        ))
    }
}

fn is_default(file: &str) -> bool {
    matches!(file, "default" | "default.crt" | "default.pem")
}

fn text(path: &Path) -> Result<String> {
    let read = || {
        // Opening a pipe would wait for ever.
        ensure!(fs::metadata(path)?.is_file(), "it is not a file");
        let mut bytes = Vec::new();
        File::open(path)?.take(MAX_BYTES).read_to_end(&mut bytes)?;
        Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').to_owned())
    };
    read().with_context(|| path.file_name().unwrap_or_default().display().to_string())
}
