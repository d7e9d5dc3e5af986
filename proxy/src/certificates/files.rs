//! Certificates in a directory.
//!
//! Each is read again when it changes. A bad one leaves the last good one in effect, also after a restart.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use overlay_control::api::{PROXY_NAME, Problem};
use overlay_control::{ProblemCode, first_names};

use super::expected::ExpectedFiles;
use super::layout::DirectoryLayout;
use super::reading::{self, CertificateFileError, FilePair};
use super::store::{CertificatesByName, DEFAULT};
use super::watcher::{DirectoryWatcher, FileVersion};
use crate::status::problem;
use crate::storage::StateDirectory;
use crate::tls::certificate::{PemBundle, TlsCertificate};

/// The state file with the names that files have covered.
const COVERED_FILE: &str = "covered";
/// The most such names.
const MAX_COVERED: usize = 65_536;
/// The most refused certificates that one reload tries again, although their files are the same.
const MAX_RETRIES: usize = 8;
/// The most unused entries whose format is looked at. That leaves room in `status` for other problems.
const MAX_EXAMINED: usize = 5;
const KNOWN_LAYOUTS: &str =
    "the proxy reads NAME.crt or NAME.pem with NAME.key, and the layouts of certbot, Caddy, lego, acme.sh and mkcert";

#[derive(Debug)]
pub(super) struct CertificateFiles {
    directory: PathBuf,
    /// `None` right after a change, and while the directory cannot be listed.
    watcher: Option<DirectoryWatcher>,
    has_warned_of_polling: bool,
    storage: StateDirectory,
    /// The last good version of each certificate.
    copies: StateDirectory,
    /// By the name of the certificate's file.
    entries: BTreeMap<String, FileEntry>,
    /// The refused entries, in the order of their next attempts. One may become valid, or an I/O error may pass.
    retries: VecDeque<(String, FilePair)>,
    /// The directory's entries that are not certificates in a known layout, each with its format if that is known.
    unknown: BTreeMap<String, Option<CertificateFileError>>,
    /// The names that a file has ever covered.
    covered: BTreeSet<String>,
    list_error: Option<io::Error>,
    /// The reason why `covered` is not saved.
    save_error: Option<io::Error>,
}

#[derive(Debug, Default)]
struct FileEntry {
    /// The version of the files that was read last.
    version: Option<PairVersion>,
    /// The last good certificate.
    certificate: Option<Arc<TlsCertificate>>,
    error: Option<CertificateFileError>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct PairVersion {
    chain: Option<FileVersion>,
    key: Option<FileVersion>,
}

impl CertificateFiles {
    /// Loads the saved copies. [`Self::reload`] reads the directory.
    pub(super) fn open(directory: PathBuf, storage: StateDirectory) -> Self {
        let copies = storage.subdirectory("files");

        let mut entries = BTreeMap::new();
        for certificate in copies.load_all().into_iter().flat_map(TlsCertificate::new) {
            let name = certificate.bundle.name.clone();
            entries.insert(name, FileEntry { certificate: Some(Arc::new(certificate)), ..FileEntry::default() });
        }

        let mut files = Self {
            directory,
            watcher: None,
            has_warned_of_polling: false,
            copies,
            entries,
            retries: VecDeque::new(),
            unknown: BTreeMap::new(),
            covered: storage.load(COVERED_FILE).unwrap_or_default(),
            list_error: None,
            save_error: None,
            storage,
        };
        files.record_covered_names();
        files
    }

    pub(super) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Reads the files that have changed, and returns whether anything has.
    pub(super) fn reload(&mut self, now_ms: u64) -> bool {
        let has_changed = if self.watcher.take_if(DirectoryWatcher::check).is_some() {
            // Watching thousands of links takes longer than reading them, so that is left to the next reload.
            self.scan(&mut |_| {}, now_ms)
        } else if self.watcher.is_none() {
            self.scan_and_watch(now_ms)
        } else {
            self.retry_refused(now_ms)
        };

        if has_changed || self.save_error.is_some() {
            self.record_covered_names();
        }
        has_changed
    }

    /// The certificates under each name that they cover. The one that expires last wins a name.
    pub(super) fn certificates_by_name(&self) -> CertificatesByName {
        let mut certificates: Vec<_> = self.entries.values().flat_map(|entry| &entry.certificate).collect();
        certificates.sort_by_key(|certificate| certificate.valid_ms.end);

        let mut by_name = CertificatesByName::new();
        for certificate in certificates {
            for name in &certificate.names {
                by_name.insert(name.clone(), Arc::clone(certificate));
            }
            if is_default(&certificate.bundle.name) {
                by_name.insert(DEFAULT.to_owned(), Arc::clone(certificate));
            }
        }

        by_name
    }

    pub(super) fn expected(&self) -> ExpectedFiles {
        let refused = || self.entries.iter().filter(|(_, entry)| entry.certificate.is_none());

        ExpectedFiles {
            covered: self.covered.clone(),
            unused: refused()
                .map(|(name, _)| name)
                .chain(self.unknown.keys())
                .map(|name| name.to_lowercase())
                .collect(),
            has_unreadable: self.list_error.is_some() || refused().any(|(_, entry)| entry.is_unreadable()),
        }
    }

    pub(super) fn problems(&self) -> Vec<Problem> {
        let directory = self.directory.display();
        let next = format!("correct it in {directory}, where the group {PROXY_NAME} must be able to read it");
        let refusal = |what: String, error: &CertificateFileError| {
            problem(ProblemCode::SiteCertificate, what, error, error.advice().unwrap_or_else(|| next.clone()))
        };
        let mut problems = Vec::new();

        if let Some(error) = &self.list_error {
            let what = "the directory of certificates cannot be read";
            problems.push(problem(ProblemCode::SiteCertificate, what, error, &next));
        }

        let mut unexplained = Vec::new();
        for (name, error) in &self.unknown {
            match error {
                Some(error) => problems.push(refusal(format!("{name} in {directory} is not used"), error)),
                None => unexplained.push(name),
            }
        }
        if !unexplained.is_empty() {
            let what = format!("{} in {directory} is not used", first_names(unexplained));
            problems.push(problem(ProblemCode::SiteCertificate, what, KNOWN_LAYOUTS, "convert, rename or remove it"));
        }
        if let Some(error) = &self.save_error {
            problems.push(self.storage.problem("the names of the certificate files are not saved", error));
        }

        for (name, entry) in &self.entries {
            let Some(error) = &entry.error else { continue };
            let fallback = if entry.certificate.is_some() { ", and the previous one stays active" } else { "" };
            problems.push(refusal(format!("the certificate {name} is refused{fallback}"), error));
        }

        problems
    }

    /// Lists the whole directory, and returns whether anything has changed.
    fn scan(&mut self, watch: &mut dyn FnMut(&Path), now_ms: u64) -> bool {
        let was_listed = self.list_error.take().is_none();

        match DirectoryLayout::read(&self.directory, watch) {
            Ok(layout) => self.apply_layout(layout, now_ms) || !was_listed,
            Err(error) => {
                self.list_error = Some(error);
                was_listed
            }
        }
    }

    fn scan_and_watch(&mut self, now_ms: u64) -> bool {
        let mut watcher = DirectoryWatcher::new(&self.directory);
        let has_changed = self.scan(&mut |path| watcher.insert(path), now_ms);

        if let Some(error) = watcher.costly_refusal()
            && !self.has_warned_of_polling
        {
            let next = "let the proxy list their directories, or raise the limits in /proc/sys/fs/inotify";
            tracing::warn!(%error, next, "certificate files cannot be watched, and polling them takes more time");
            self.has_warned_of_polling = true;
        }

        if self.list_error.is_none() {
            self.watcher = Some(watcher);
        }
        has_changed
    }

    /// Reads some refused files again, and returns whether any entry has changed.
    fn retry_refused(&mut self, now_ms: u64) -> bool {
        let count = self.retries.len().min(MAX_RETRIES);
        let due: Vec<_> = self.retries.drain(..count).collect();

        let mut has_changed = false;
        for (name, pair) in due {
            has_changed |= self.reload_entry(&name, pair, now_ms);
        }
        has_changed
    }

    /// Brings the entries in line with the directory, and returns whether any has changed.
    fn apply_layout(&mut self, layout: DirectoryLayout, now_ms: u64) -> bool {
        let mut unknown: BTreeMap<_, _> = layout.unknown.into_iter().map(|name| (name, None)).collect();
        for (name, error) in unknown.iter_mut().take(MAX_EXAMINED) {
            *error = reading::convertible(&self.directory.join(name));
        }
        let mut has_changed = unknown != self.unknown;
        self.unknown = unknown;

        let removed: Vec<String> =
            self.entries.keys().filter(|name| !layout.pairs.contains_key(*name)).cloned().collect();
        for name in removed {
            self.entries.remove(&name);
            self.copies.remove(&PemBundle::file_name(&name));
            has_changed = true;
        }

        self.retries.clear();
        for (name, pair) in layout.pairs {
            has_changed |= self.reload_entry(&name, pair, now_ms);
        }
        has_changed
    }

    /// Reads files that have changed or were refused, and returns whether their entry has changed.
    fn reload_entry(&mut self, name: &str, pair: FilePair, now_ms: u64) -> bool {
        let version = PairVersion { chain: FileVersion::of(&pair.chain), key: FileVersion::of(&pair.key) };
        let entry = self.entries.entry(name.to_owned()).or_default();
        if entry.version == Some(version) && entry.error.is_none() {
            return false;
        }
        entry.version = Some(version);

        let certificate = match entry.read_replacement(name, &pair, now_ms) {
            Ok(certificate) => certificate,
            Err(error) => {
                let is_new = entry.error.as_ref() != Some(&error);
                entry.error = Some(error);
                self.retries.push_back((name.to_owned(), pair));
                return is_new;
            }
        };

        if entry.certificate.as_ref().is_none_or(|old| old.bundle != certificate.bundle) {
            tracing::info!(file = name, names = ?certificate.names, "a certificate is active");
            let _ = self.copies.save(&PemBundle::file_name(name), &certificate.bundle);
        }
        entry.certificate = Some(Arc::new(certificate));
        entry.error = None;
        true
    }

    fn record_covered_names(&mut self) {
        let count_before = self.covered.len();

        let certificates = self.entries.values().flat_map(|entry| &entry.certificate);
        for name in certificates.flat_map(|certificate| &certificate.names) {
            if self.covered.len() < MAX_COVERED {
                self.covered.insert(name.clone());
            }
        }

        if self.covered.len() > count_before || self.save_error.is_some() {
            self.save_error = self.storage.save(COVERED_FILE, &self.covered).err();
        }
    }
}

impl FileEntry {
    /// Reads a certificate, and checks that it may replace the active one.
    fn read_replacement(
        &self,
        name: &str,
        pair: &FilePair,
        now_ms: u64,
    ) -> Result<TlsCertificate, CertificateFileError> {
        let certificate = pair.read(name)?;
        if certificate.names.is_empty() && !is_default(name) {
            return Err(CertificateFileError::NoNames);
        }

        let is_old_valid = self.certificate.as_ref().is_some_and(|old| old.valid_ms.contains(&now_ms));
        if is_old_valid && !certificate.valid_ms.contains(&now_ms) {
            return Err(CertificateFileError::OutsideValidity);
        }

        Ok(certificate)
    }

    /// Whether its files cannot be read, and so could be those of any site.
    fn is_unreadable(&self) -> bool {
        let Some(CertificateFileError::Io { kind, .. }) = self.error else { return false };

        // A certificate that merely has no key beside it is usually an authority's.
        let has_chain = self.version.is_some_and(|version| version.chain.is_some());
        let lacks_only_key = has_chain && kind == io::ErrorKind::NotFound;
        !lacks_only_key
    }
}

fn is_default(file: &str) -> bool {
    matches!(file, "default" | "default.crt" | "default.pem" | "default.cer" | "default.cert" | "default.der")
}
