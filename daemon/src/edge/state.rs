//! The shared state of edge addresses: the definitions with their file, and the director's last report.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use arc_swap::ArcSwap;
use overlay_control::api::EdgeReport;
use overlay_services::edge::{Book, DefinitionKey};
use overlay_wire::edge::EdgeDefinition;
use parking_lot::Mutex;

use crate::storage::{Slots, StateDir, StateError};

const FILE: &str = "edge";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct EdgeState {
    /// The definitions. Every host saves them, so that egress rules hold from its first packet after a start.
    pub(crate) book: Mutex<Book>,
    /// Whether the book has changed since it was saved.
    pub(crate) is_unsaved: AtomicBool,
    /// The director's last report.
    pub(crate) report: ArcSwap<EdgeReport>,
    /// How often this host has begun to announce an address.
    pub(crate) takeovers: AtomicU64,
    /// `None` once the host has left its cluster.
    file: Mutex<Option<Slots>>,
}

impl EdgeState {
    /// Loads the saved definitions.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateError> {
        let (file, loaded) = Slots::open(directory, FILE, VERSION)?;
        let saved = loaded.map_or(Ok(Vec::new()), |loaded| serde_json::from_slice(&loaded.payload));
        let saved = saved.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved edge addresses cannot be read; members will tell them again");
            Vec::new()
        });
        Ok(Self {
            book: Mutex::new(Book::load(saved)),
            is_unsaved: AtomicBool::new(false),
            report: ArcSwap::default(),
            takeovers: AtomicU64::new(0),
            file: Mutex::new(Some(file)),
        })
    }

    /// Saves a definition or a removal and then enters it. Returns false if there is no room. It waits for the disk.
    ///
    /// # Errors
    /// When it cannot be saved; then nothing has changed.
    pub(crate) fn write(
        &self,
        key: DefinitionKey,
        definition: Option<EdgeDefinition>,
        now_ms: u64,
    ) -> Result<bool, StateError> {
        let mut file = self.file.lock();
        let mut next = self.book.lock().clone();
        if !next.write(key.clone(), definition.clone(), now_ms) {
            return Ok(false);
        }
        store(file.as_mut(), &next)?;
        Ok(self.book.lock().write(key, definition, now_ms))
    }

    /// Saves the definitions received from members. It waits for the disk.
    pub(crate) fn save(&self) {
        let mut file = self.file.lock();
        let book = self.book.lock().clone();
        if let Err(error) = store(file.as_mut(), &book) {
            tracing::warn!(cause = %error, "the edge addresses are in force but not saved yet");
            self.is_unsaved.store(true, Relaxed);
        }
    }

    /// Removes the file, so that the definitions do not reach another cluster.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.file.lock().take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved edge addresses remain; remove them before this host joins again");
        }
    }
}

fn store(file: Option<&mut Slots>, book: &Book) -> Result<(), StateError> {
    let payload = serde_json::to_vec(&book.saved()).expect("definitions have only string keys");
    file.map_or(Ok(()), |file| file.store(&payload))
}
