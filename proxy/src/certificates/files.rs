//! Certificates in a directory. Each is read again when it changes, and a bad one leaves the last good one in force, also after a restart.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use overlay_control::ProblemCode;
use overlay_control::api::{PROXY_NAME, Problem};

use super::store::DEFAULT;
use crate::board::problem;
use crate::clock::unix_ms;
use crate::held::{Bundle, Held};
use crate::vault::Vault;

/// The largest file that is read.
const MAX_BYTES: u64 = 256 * 1024;
/// The names of certificate and key in a subdirectory, as certbot and Kubernetes write them.
const IN_DIRECTORY: [(&str, &str); 2] = [("fullchain.pem", "privkey.pem"), ("tls.crt", "tls.key")];

/// The facts that change whenever a file does.
type Stamp = Option<(u64, u64, i64, i64)>;

#[derive(Debug)]
pub(super) struct Files {
    directory: PathBuf,
    copies: Vault,
    /// By the name of the certificate's file.
    entries: BTreeMap<String, Entry>,
    unlisted: Option<String>,
}

#[derive(Debug, Default)]
struct Entry {
    stamps: Option<[Stamp; 2]>,
    held: Option<Arc<Held>>,
    fault: Option<String>,
}

impl Files {
    pub(super) fn new(directory: PathBuf, copies: Vault) -> Self {
        let held = copies.load_all::<Bundle>().into_iter().filter_map(|bundle| Held::new(bundle).ok());
        let entries = held
            .map(|held| (held.bundle.name.clone(), Entry { held: Some(Arc::new(held)), ..Entry::default() }))
            .collect();
        Self { directory, copies, entries, unlisted: None }
    }

    /// Reads what has changed. If anything has, returns the certificates by the names that they cover.
    pub(super) fn reload(&mut self) -> Option<BTreeMap<String, Arc<Held>>> {
        let pairs = self.list();
        let was_listed = std::mem::replace(&mut self.unlisted, pairs.as_ref().err().map(ToString::to_string)).is_none();
        let mut has_changed = was_listed != self.unlisted.is_none();
        if let Ok(pairs) = pairs {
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
        has_changed.then(|| {
            let mut all: Vec<&Arc<Held>> = self.entries.values().flat_map(|entry| &entry.held).collect();
            // The one that lasts longest wins a name.
            all.sort_by_key(|held| held.valid_ms.end);
            let names = |held: &Held| {
                held.names
                    .iter()
                    .cloned()
                    .chain(is_default(&held.bundle.name).then(|| DEFAULT.to_owned()))
                    .collect::<Vec<_>>()
            };
            all.into_iter().flat_map(|held| names(held).into_iter().map(|name| (name, Arc::clone(held)))).collect()
        })
    }

    /// The files of each certificate and its key.
    fn list(&self) -> io::Result<BTreeMap<String, [PathBuf; 2]>> {
        let mut pairs = BTreeMap::new();
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(pairs),
            entries => entries?,
        };
        for entry in entries {
            let (name, path) = entry.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.path()))?;
            let is_certificate =
                [".crt", ".pem"].iter().any(|end| name.ends_with(end)) && !name.ends_with(".issuer.crt");
            // An unreadable subdirectory is listed, so that its fault is shown.
            let inside = IN_DIRECTORY
                .into_iter()
                .find(|(file, _)| path.is_dir() && path.join(file).try_exists().unwrap_or(true));
            let key = Some(path.with_extension("key"))
                .filter(|key| key.exists() || name.ends_with(".crt"))
                .unwrap_or_else(|| path.clone());
            let pair =
                inside.map(|(file, key)| [path.join(file), path.join(key)]).or(is_certificate.then_some([path, key]));
            pairs.extend(pair.filter(|_| !name.starts_with('.')).map(|pair| (name, pair)));
        }
        Ok(pairs)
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
            let held = Held::new(Bundle {
                name: name.clone(),
                chain: text(&paths[0])?,
                key: text(&paths[1])?,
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
        let was_faulty =
            std::mem::replace(&mut entry.fault, read.as_ref().err().map(|why| format!("{why:#}"))).is_some();
        let Ok(held) = read else { return !was_faulty };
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
        unlisted.into_iter().chain(self.entries.iter().filter_map(move |(name, entry)| {
            let kept = if entry.held.is_some() { ", and the one before stays in force" } else { "" };
            Some(problem(
                ProblemCode::SiteCertificate,
                format!("the certificate {name} is refused{kept}"),
                entry.fault.as_ref()?,
                &next,
            ))
        }))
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
