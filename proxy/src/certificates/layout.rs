//! Finds the certificates and keys among the entries of a directory.
//!
//! Subdirectories count only in the layouts of known tools, so that files which were moved to `old/` stay out of use.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use super::reading::{FilePair, read_pem};

/// The directories in which Caddy, lego and certbot collect their certificates.
const COLLECTIONS: [&str; 2] = ["certificates", "live"];
/// The keywords in the names of the directories that contain such a collection.
const TOOLS: [&str; 4] = ["caddy", "lego", "letsencrypt", "certbot"];
/// The levels of directories in a collection. Caddy has one for the authority, and one for the name.
const COLLECTION_DEPTH: usize = 2;
/// The endings of a certificate's file, each with that of its key. `NAME.key` comes before these.
const KEY_ENDINGS: [(&str, &str); 12] = [
    (".pem", "-key.pem"),
    (".pem", ".key.pem"),
    (".pem", "_key.pem"),
    (".crt", "-key.pem"),
    (".crt", ".key.pem"),
    (".der", "-key.der"),
    (".der", ".key.der"),
    ("fullchain.pem", "privkey.pem"),
    ("fullchain.pem", "key.pem"),
    ("cert.pem", "privkey.pem"),
    ("cert.pem", "key.pem"),
    ("cert.der", "key.der"),
];

#[derive(Debug, Default)]
pub(super) struct DirectoryLayout {
    /// The files of each certificate and its key, by the path of the entry below the directory.
    pub(super) pairs: BTreeMap<String, FilePair>,
    /// The entries that belong to none of them.
    pub(super) unknown: BTreeSet<String>,
}

impl DirectoryLayout {
    /// Lists a directory. `watch` gets every path that its certificates depend on, before that is read.
    pub(super) fn read(directory: &Path, watch: &mut dyn FnMut(&Path)) -> io::Result<Self> {
        let entries = match list(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !directory.is_symlink() => DirectoryEntries::new(),
            entries => entries?,
        };
        for path in entries.values() {
            watch(path);
        }

        let mut search = DirectorySearch { root: directory, watch, pairs: BTreeMap::new() };
        let mut unknown = BTreeSet::new();
        for (name, path) in &entries {
            let count_before = search.pairs.len();
            if path.is_dir() {
                search.subdirectory(name, path);
            } else if let Some(pair) = pair_of_file(name, path, &entries) {
                search.insert(path, pair);
            }

            if search.pairs.len() == count_before {
                unknown.insert(name.clone());
            }
        }

        let mut layout = Self { pairs: search.pairs, unknown };
        layout.remove_companions(directory);
        Ok(layout)
    }

    /// Leaves out the files that belong to another's certificate, such as its key.
    fn remove_companions(&mut self, directory: &Path) {
        let mut companions = BTreeSet::new();
        for (name, pair) in self.pairs.iter().filter(|(_, pair)| pair.key != pair.chain) {
            companions.insert(pair.key.clone());

            if let Some(prefix) = name.strip_suffix("fullchain.pem") {
                companions.extend(["cert.pem", "chain.pem"].map(|part| directory.join(format!("{prefix}{part}"))));
            }
        }

        self.unknown.retain(|name| !companions.contains(&directory.join(name)));
        self.unknown.retain(|name| !accompanies_certificate(name, &self.pairs));
        self.pairs.retain(|_, pair| !companions.contains(&pair.chain) || has_own_key(&pair.chain));
    }
}

/// The paths in a directory, by their names.
type DirectoryEntries = BTreeMap<String, PathBuf>;

struct DirectorySearch<'a> {
    root: &'a Path,
    watch: &'a mut dyn FnMut(&Path),
    pairs: BTreeMap<String, FilePair>,
}

impl DirectorySearch<'_> {
    fn insert(&mut self, entry: &Path, pair: FilePair) {
        let name = entry.strip_prefix(self.root).unwrap_or(entry);
        self.pairs.insert(name.to_string_lossy().into_owned(), pair);
    }

    /// Searches a directory that has one certificate, is a collection, or contains one.
    fn subdirectory(&mut self, name: &str, path: &Path) {
        if let Some(pair) = self.pair_inside(name, path) {
            return self.insert(path, pair);
        }

        // A link may have any name.
        let target = fs::canonicalize(path).unwrap_or_default();
        if COLLECTIONS.iter().any(|collection| name == *collection || target.ends_with(collection)) {
            return self.collection(path, COLLECTION_DEPTH);
        }

        if !TOOLS.iter().any(|tool| name.contains(tool)) {
            return;
        }
        for inner in COLLECTIONS.map(|collection| path.join(collection)) {
            (self.watch)(&inner);
            if inner.is_dir() {
                self.collection(&inner, COLLECTION_DEPTH);
            }
        }
    }

    fn collection(&mut self, directory: &Path, depth: usize) {
        let Ok(entries) = list(directory) else { return self.insert(directory, certbot_pair(directory)) };

        for (name, path) in entries {
            (self.watch)(&path);

            if name.ends_with(".crt") {
                self.insert(&path, FilePair { chain: path.clone(), key: path.with_extension("key") });
            } else if depth > 0 && path.is_dir() {
                match self.pair_inside(&name, &path) {
                    Some(pair) => self.insert(&path, pair),
                    // Nobody trusts these, and they could win a name by their expiry.
                    None if name.starts_with("acme-staging") => {}
                    None => self.collection(&path, depth - 1),
                }
            }
        }
    }

    fn pair_inside(&mut self, name: &str, directory: &Path) -> Option<FilePair> {
        let pair = |chain: &str, key: &str| FilePair { chain: directory.join(chain), key: directory.join(key) };
        let named_key = format!("{}.key", name.trim_end_matches("_ecc"));
        let kubernetes = pair("tls.crt", "tls.key");
        let caddy = pair(&format!("{name}.crt"), &named_key);
        let acme_sh = pair("fullchain.cer", &named_key);

        for pair in [certbot_pair(directory), kubernetes, caddy, acme_sh] {
            (self.watch)(&pair.chain);

            // An unreadable one is listed, so that its fault is shown.
            if !is_absent(&pair.chain) {
                (self.watch)(&pair.key);
                return Some(pair);
            }
        }
        None
    }
}

fn list(directory: &Path) -> io::Result<DirectoryEntries> {
    let mut entries = DirectoryEntries::new();

    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !is_ignored(&name) {
            entries.insert(name, entry.path());
        }
    }
    Ok(entries)
}

fn is_ignored(name: &str) -> bool {
    let is_hidden = name.starts_with('.') && name != ".lego";
    is_hidden || name.starts_with("README") || name.ends_with(".issuer.crt") || holds_credentials(name)
}

/// Whether an entry has the credentials for ACME, or is an editor's backup of them.
fn holds_credentials(name: &str) -> bool {
    let backup_suffix = name.strip_prefix("acme.env");
    name == "acme.d" || backup_suffix.is_some_and(|suffix| !suffix.starts_with(char::is_alphanumeric))
}

/// The certificate and key that a file of the top directory stands for.
fn pair_of_file(name: &str, path: &Path, entries: &DirectoryEntries) -> Option<FilePair> {
    let (stem, extension) = name.rsplit_once('.').unwrap_or((name, ""));
    let sibling = |extension: &str| entries.get(&format!("{stem}.{extension}")).cloned();
    let key_by_ending = || {
        let mut names = KEY_ENDINGS.iter().filter_map(|(chain, key)| Some(name.strip_suffix(chain)?.to_owned() + key));
        names.find_map(|key| entries.get(&key).cloned())
    };

    let key = match extension {
        "crt" => sibling("key").or_else(key_by_ending).unwrap_or_else(|| path.with_extension("key")),
        "pem" => {
            let key_file = key_by_ending().filter(|_| !has_own_key(path));
            key_file.or(sibling("key")).unwrap_or_else(|| path.to_owned())
        }
        // Beside a file of PEM, this is usually the same certificate without its chain.
        "cer" | "cert" | "der" if sibling("crt").or(sibling("pem")).is_none() && path.exists() => {
            sibling("key").or_else(key_by_ending)?
        }
        // A link that leads nowhere, or through a closed directory, may well be one to certbot's.
        _ if extension != "key" && !path.exists() => return Some(certbot_pair(path)),
        _ => return None,
    };
    Some(FilePair { chain: path.to_owned(), key })
}

fn certbot_pair(directory: &Path) -> FilePair {
    FilePair { chain: directory.join("fullchain.pem"), key: directory.join("privkey.pem") }
}

/// Whether a file has `NAME.key` beside it, or both a certificate and a key inside.
fn has_own_key(path: &Path) -> bool {
    let has_both = |text: String| text.contains("BEGIN CERTIFICATE-") && text.contains("PRIVATE KEY-");
    !is_absent(&path.with_extension("key")) || read_pem(path).is_ok_and(has_both)
}

fn is_absent(path: &Path) -> bool {
    fs::symlink_metadata(path).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
}

/// Whether a file is named after a certificate, as keys, signing requests, backups and lego's notes are.
fn accompanies_certificate(name: &str, pairs: &BTreeMap<String, FilePair>) -> bool {
    let extensions = [".crt", ".pem", ".key", ".csr", ".json"];
    let Some((stem, _)) = extensions.iter().find_map(|extension| name.rsplit_once(extension)) else { return false };

    ["crt", "pem", "cer", "cert", "der"].iter().any(|extension| pairs.contains_key(&format!("{stem}.{extension}")))
}
