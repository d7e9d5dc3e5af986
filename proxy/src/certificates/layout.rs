//! Finds the certificates and keys among the entries of a directory.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

/// The names of certificate and key in a subdirectory, as certbot and Kubernetes write them.
const IN_DIRECTORY: [[&str; 2]; 2] = [["fullchain.pem", "privkey.pem"], ["tls.crt", "tls.key"]];

#[derive(Debug, Default)]
pub(super) struct Layout {
    /// The files of each certificate and its key, by the name of the entry.
    pub(super) pairs: BTreeMap<String, [PathBuf; 2]>,
    /// The entries that belong to none of them.
    pub(super) unknown: BTreeSet<String>,
}

impl Layout {
    pub(super) fn read(directory: &Path) -> io::Result<Self> {
        let mut layout = Self::default();
        let entries = match fs::read_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound && !directory.is_symlink() => return Ok(layout),
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if name.starts_with('.') || name.starts_with("README") || name.ends_with(".issuer.crt") {
                continue;
            }
            match pair(&name, entry.path()) {
                Some(files) => _ = layout.pairs.insert(name, files),
                None => _ = layout.unknown.insert(name),
            }
        }

        // Keys, requests, backups and lego's notes are named after their certificate.
        layout.unknown.retain(|name| {
            let stem = [".crt", ".pem", ".key", ".csr", ".json"].iter().find_map(|end| Some(name.rsplit_once(end)?.0));
            !stem.is_some_and(|stem| {
                ["crt", "pem"].iter().any(|end| layout.pairs.contains_key(&format!("{stem}.{end}")))
            })
        });
        Ok(layout)
    }
}

fn pair(name: &str, path: PathBuf) -> Option<[PathBuf; 2]> {
    let is_directory = fs::metadata(&path).map(|found| found.is_dir());
    match is_directory {
        Ok(true) => {
            // An unreadable one is listed, so that its fault is shown.
            let is_absent = |file: &str| {
                fs::symlink_metadata(path.join(file)).is_err_and(|error| error.kind() == io::ErrorKind::NotFound)
            };
            let files = IN_DIRECTORY.into_iter().find(|[certificate, _]| !is_absent(certificate))?;
            Some(files.map(|file| path.join(file)))
        }
        _ if name.ends_with(".crt") || name.ends_with(".pem") => {
            let key = path.with_extension("key");
            let has_own_file = name.ends_with(".crt") || fs::symlink_metadata(&key).is_ok();
            Some([path.clone(), if has_own_file { key } else { path }])
        }
        // A link that leads nowhere, or through a closed directory, may well be one to certbot's.
        Err(_) if !name.ends_with(".key") => Some(IN_DIRECTORY[0].map(|file| path.join(file))),
        _ => None,
    }
}
