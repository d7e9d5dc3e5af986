//! The proxy's state directory: JSON files that only its user can read, each replaced atomically.

use std::fs::{self, DirBuilder};
use std::io::{self, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::PathBuf;

use overlay_config::durable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

const VERSION: u32 = 1;

#[derive(Debug, Clone)]
pub(crate) struct Storage(pub(crate) PathBuf);

#[derive(Serialize, Deserialize)]
struct Versioned<T> {
    version: u32,
    contents: T,
}

impl Storage {
    pub(crate) fn below(&self, name: &str) -> Self {
        Self(self.0.join(name))
    }

    /// Loads a file. Everything here can be made or fetched again, so one that cannot be read is only set aside.
    pub(crate) fn load<T: DeserializeOwned>(&self, name: &str) -> Option<T> {
        let path = self.0.join(format!("{name}.json"));
        let why = match fs::read(&path).map(Zeroizing::new).map(|bytes| serde_json::from_slice::<Versioned<T>>(&bytes))
        {
            Ok(Ok(Versioned { version: VERSION, contents })) => return Some(contents),
            Err(error) if error.kind() == io::ErrorKind::NotFound => return None,
            Ok(Ok(Versioned { version, .. })) => format!("a later release has written it, in format {version}"),
            // The parser's message could quote a key.
            Ok(Err(_)) => "it is damaged".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(file = %path.display(), why, "a state file is set aside");
        let _ = fs::rename(&path, path.with_extension("unread"));
        None
    }

    pub(crate) fn load_all<T: DeserializeOwned>(&self) -> Vec<T> {
        let names = fs::read_dir(&self.0).into_iter().flatten().flatten().map(|entry| entry.file_name());
        names.filter_map(|name| self.load(name.to_str()?.strip_suffix(".json")?)).collect()
    }

    pub(crate) fn save(&self, name: &str, contents: &impl Serialize) -> io::Result<()> {
        DirBuilder::new().recursive(true).mode(0o700).create(&self.0)?;
        let bytes = Zeroizing::new(serde_json::to_vec(&Versioned { version: VERSION, contents })?);
        // Two processes overlap during an upgrade.
        let temporary = format!("new-{}", std::process::id());
        durable::replace(&self.0.join(format!("{name}.json")), &temporary, 0o600, |file| file.write_all(&bytes))
    }

    pub(crate) fn remove(&self, name: &str) {
        let _ = fs::remove_file(self.0.join(format!("{name}.json")));
    }
}
