//! The proxy's state directory: JSON files that only its user can read, each replaced atomically.

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};

use overlay_config::durable;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::status::problem;

const VERSION: u32 = 1;

#[derive(Debug, Clone)]
pub(crate) struct StateDirectory {
    directory: PathBuf,
}

#[derive(Serialize, Deserialize)]
struct VersionedFile<T> {
    version: u32,
    contents: T,
}

#[derive(Debug, thiserror::Error)]
enum StateLoadError {
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The parser's message is left out, because it could quote a key.
    #[error("it is damaged")]
    Damaged,
    #[error("a later release has written it, in format {0}")]
    UnknownVersion(u32),
}

impl StateDirectory {
    pub(crate) fn new(directory: PathBuf) -> Self {
        Self { directory }
    }

    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    pub(crate) fn subdirectory(&self, name: &str) -> Self {
        Self::new(self.directory.join(name))
    }

    /// Loads a file. Everything here can be made or fetched again, so one that cannot be read is only set aside.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let path = self.path(name);

        match read(&path) {
            Ok(contents) => Some(contents),
            Err(StateLoadError::Io(error)) if error.kind() == io::ErrorKind::NotFound => None,
            Err(error) => {
                tracing::warn!(file = %path.display(), why = error.to_string(), "a state file is set aside");
                let _ = fs::rename(&path, path.with_extension("unread"));
                None
            }
        }
    }

    pub(crate) fn load_all<T: DeserializeOwned>(&self) -> Vec<T> {
        let Ok(entries) = fs::read_dir(&self.directory) else { return Vec::new() };

        let names = entries.flatten().map(|entry| entry.file_name());
        names.filter_map(|name| self.load(name.to_str()?.strip_suffix(".json")?)).collect()
    }

    pub(crate) fn save(&self, name: &str, contents: &impl Serialize) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.directory)?;
        let bytes = Zeroizing::new(serde_json::to_vec(&VersionedFile { version: VERSION, contents })?);

        // Two processes overlap during an upgrade.
        let temporary = format!("new-{}", std::process::id());
        durable::replace(&self.path(name), &temporary, 0o600, |file| file.write_all(&bytes))
    }

    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.path(name));
    }

    /// The problem to report when saving has failed.
    pub(crate) fn problem(&self, what: &str, error: &io::Error) -> Problem {
        problem(ProblemCode::ProxyFault, what, error, format!("free up space in {}", self.directory.display()))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(format!("{name}.json"))
    }
}

fn read<T: DeserializeOwned>(path: &Path) -> Result<T, StateLoadError> {
    let bytes = Zeroizing::new(fs::read(path)?);
    let file: VersionedFile<T> = serde_json::from_slice(&bytes).map_err(|_| StateLoadError::Damaged)?;

    match file.version {
        VERSION => Ok(file.contents),
        other => Err(StateLoadError::UnknownVersion(other)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn damaged_and_newer_files_are_set_aside() {
        let directory = tempfile::tempdir().unwrap();
        let storage = StateDirectory::new(directory.path().to_owned());
        fs::write(storage.path("good"), r#"{"version":1,"contents":7}"#).unwrap();
        fs::write(storage.path("newer"), r#"{"version":2,"contents":8}"#).unwrap();
        fs::write(storage.path("damaged"), "{").unwrap();

        assert_eq!(storage.load_all::<u32>(), [7]);
        assert!(directory.path().join("newer.unread").exists());
        assert!(directory.path().join("damaged.unread").exists());
    }
}
