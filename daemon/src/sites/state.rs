//! The shared state of sites, and its file.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use arc_swap::ArcSwap;
use overlay_control::api::{ProxyState, ProxyTables};
use overlay_director::ProxyFacts;
use overlay_director::sites::{Holders, MeshDefinitions, Plan, Planner, SiteBook};
use overlay_services::book::Saved;
use overlay_wire::HostId;
use overlay_wire::gossip::sites::{EntryKey, Version};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::{Notify, watch};

use super::link::ProxyLink;
use crate::storage::{Slots, StateDir, StateError};

const FILE: &str = "sites";
const VERSION: u16 = 1;

#[derive(Debug)]
pub(crate) struct SiteState {
    /// Only blocking threads lock it, because it is held while planning and saving.
    pub(super) kept: Mutex<Kept>,
    /// The last plan.
    pub(crate) plan: ArcSwap<Plan>,
    /// The director's input.
    pub(crate) facts: watch::Sender<Arc<ProxyFacts>>,
    /// The proxy's tables. Their revision is 0 until this host has heard from the members.
    pub(crate) tables: watch::Sender<Arc<ProxyTables>>,
    /// The definitions of the mesh; `None` until then.
    pub(crate) mesh: watch::Sender<Option<Arc<MeshDefinitions>>>,
    pub(crate) link: Mutex<ProxyLink>,
    /// Notified when requests for a tap have arrived.
    pub(crate) lines: Notify,
    /// The members whose documents have changed since they were read.
    pub(super) stale: Mutex<BTreeSet<HostId>>,
    pub(super) has_heard_members: AtomicBool,
    pub(crate) wake: Notify,
}

#[derive(Debug)]
pub(super) struct Kept {
    pub(super) book: SiteBook,
    pub(super) planner: Planner,
    /// The rest of the file, as it was last saved.
    pub(super) beside: Beside,
    pub(super) is_unsaved: bool,
    /// `None` once the host has left its cluster.
    file: Option<Slots>,
}

/// The results that a restarted daemon goes by until it has heard from the members and from its proxy.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Beside {
    pub(super) holders: Holders,
    pub(super) facts: ProxyFacts,
    pub(super) proxy: ProxyState,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct Contents {
    definitions: Vec<Saved<EntryKey, Version>>,
    #[serde(default)]
    beside: Beside,
}

impl SiteState {
    /// Loads the saved state.
    ///
    /// # Errors
    /// When the file is newer, damaged beyond repair, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateError> {
        let (file, loaded) = Slots::open(directory, FILE, VERSION)?;
        let saved = loaded.map_or(Ok(Contents::default()), |loaded| serde_json::from_slice(&loaded.payload));
        let Contents { definitions, beside } = saved.unwrap_or_else(|error| {
            tracing::error!(cause = %error, "the saved sites cannot be read; members will tell them again");
            Contents::default()
        });
        let mut planner = Planner::default();
        planner.holders = beside.holders.clone();
        planner.listeners.clone_from(&beside.facts.listeners);
        Ok(Self {
            plan: ArcSwap::default(),
            facts: watch::Sender::new(Arc::new(beside.facts.clone())),
            tables: watch::Sender::default(),
            mesh: watch::Sender::default(),
            link: Mutex::new(ProxyLink::new(beside.proxy.clone())),
            lines: Notify::new(),
            stale: Mutex::default(),
            has_heard_members: AtomicBool::new(false),
            wake: Notify::new(),
            kept: Mutex::new(Kept {
                book: SiteBook::load(definitions),
                planner,
                beside,
                is_unsaved: false,
                file: Some(file),
            }),
        })
    }

    /// Notes that a member's document has changed.
    pub(crate) fn note_document(&self, host: HostId) {
        self.stale.lock().insert(host);
        self.wake.notify_one();
    }

    /// Notes that the catalogue is complete, as far as the members answer.
    pub(crate) fn note_members_heard(&self) {
        if !self.has_heard_members.swap(true, Relaxed) {
            self.wake.notify_one();
        }
    }

    /// Removes the file, so that the definitions do not reach another cluster.
    pub(crate) fn erase(&self) {
        if let Some(Err(error)) = self.kept.lock().file.take().map(|mut file| file.erase()) {
            tracing::error!(cause = %error, "the saved sites remain; remove them before this host joins again");
        }
    }
}

impl Kept {
    /// Saves the state, with another book if one is given. It waits for the disk.
    pub(super) fn save(&mut self, book: Option<&SiteBook>) -> Result<(), StateError> {
        let contents = Contents { definitions: book.unwrap_or(&self.book).saved(), beside: self.beside.clone() };
        let payload = serde_json::to_vec(&contents).expect("all keys of maps are strings");
        self.file.as_mut().map_or(Ok(()), |file| file.store(&payload))?;
        self.is_unsaved = false;
        Ok(())
    }
}
