//! `kubernetes.json` in the state directory: the last tables, so that Services work after a restart while the API server is away.
//!
//! The file is a cache. If it cannot be used, the daemon starts without it and waits for the tables.

use std::sync::Arc;

use overlay_services::kubernetes::Tables;
use overlay_wire::HostId;
use overlay_wire::kubernetes::TableChanges;
use serde::{Deserialize, Serialize};

use crate::storage::{StateDir, StateError};

const NAME: &str = "kubernetes.json";
const VERSION: u32 = 1;
/// The largest file that is read: tables at their limit, with the longest names of pods.
const MAX_BYTES: u64 = 512 << 20;

#[derive(Serialize, Deserialize)]
struct Content {
    version: u32,
    /// Tables belong to one member: which endpoints are local differs from node to node.
    host: HostId,
    tables: TableChanges,
}

/// Why the file is not used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum LoadError {
    #[error(transparent)]
    Unreadable(#[from] StateError),
    #[error("{NAME} is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    #[error("{NAME} has format {0}, and this release reads format {VERSION}")]
    Version(u32),
}

/// The file of one host.
#[derive(Debug, Clone)]
pub(crate) struct TableFile {
    directory: Arc<StateDir>,
    host: HostId,
}

impl TableFile {
    /// Names the file; nothing is read yet.
    pub(crate) fn new(directory: &Arc<StateDir>, host: HostId) -> Self {
        Self { directory: Arc::clone(directory), host }
    }

    /// Reads the tables. They are empty if there is no file, or if an earlier identity wrote it.
    pub(crate) fn load(&self) -> Result<Tables, LoadError> {
        let mut tables = Tables::default();
        let Some(bytes) = self.directory.read(NAME, MAX_BYTES)? else { return Ok(tables) };
        let content: Content = serde_json::from_slice(&bytes)?;
        if content.version != VERSION {
            return Err(LoadError::Version(content.version));
        }
        if content.host == self.host {
            tables.apply(content.tables);
        }
        Ok(tables)
    }

    /// Replaces the file.
    pub(crate) fn save(&self, tables: &Tables) -> Result<(), StateError> {
        let content = Content { version: VERSION, host: self.host, tables: tables.to_changes() };
        self.directory.replace(NAME, &serde_json::to_vec(&content).expect("all keys of the tables are strings"))
    }

    /// Removes the file, when the host leaves the cluster.
    pub(crate) fn remove(&self) -> Result<(), StateError> {
        self.directory.remove(NAME)
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::kubernetes::Service;

    use super::*;

    #[test]
    fn tables_come_back_for_the_same_host_and_from_a_whole_file_only() {
        let place = tempfile::tempdir().unwrap();
        let directory = Arc::new(StateDir::open(place.path()).unwrap());
        let [file, other] = [1, 2].map(|number| TableFile::new(&directory, HostId([number; 16])));
        assert_eq!(file.load().unwrap(), Tables::default());
        let mut tables = Tables::default();
        tables.apply(TableChanges {
            services: [("a/b".to_owned(), Some(Service::default()))].into(),
            ..Default::default()
        });
        file.save(&tables).unwrap();
        assert_eq!([file.load().unwrap(), other.load().unwrap()], [tables, Tables::default()]);

        let text = std::fs::read_to_string(place.path().join(NAME)).unwrap();
        directory.replace(NAME, text.replace("\"version\":1", "\"version\":2").as_bytes()).unwrap();
        assert!(matches!(file.load(), Err(LoadError::Version(2))));
        for length in 0..text.len() {
            std::fs::write(place.path().join(NAME), &text[..length]).unwrap();
            assert!(matches!(file.load(), Err(LoadError::Damaged(_))), "{length}");
        }
    }
}
