//! The place and time at which each of this host's devices was last heard, and `devices.json` in the state directory.
//!
//! A restart loses all sessions, which a WireGuard client notices only after 15 s without an answer. So this host starts the
//! handshake itself, at the saved endpoint. The file is a cache.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::PublicKey;
use overlay_control::Timestamp;
use overlay_director::PeerTable;
use overlay_director::devices::KnownDevice;
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_forwarder::shared::HandshakeMessage;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::health::events::EventLog;
use crate::process::clock::unix_ms;
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;
use crate::storage::{DEVICE_CONTACTS, StateDir, StateFileError};

/// The most that a saved time may lag. A new endpoint is saved at once.
pub(crate) const SAVE_INTERVAL: Duration = Duration::from_secs(10 * 60);
const VERSION: u32 = 1;
/// Several times the size that the most devices need.
const MAX_FILE_BYTES: u64 = 1 << 20;
/// WireGuard's `REJECT_AFTER_TIME`. A client that sends keepalives makes a new handshake within it.
const SESSION_LIFETIME: Duration = Duration::from_secs(180);

#[derive(Debug)]
pub(crate) struct DeviceContacts {
    pub(crate) directory: Arc<StateDir>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) table: Mutex<ContactTable>,
}

#[derive(Debug, Default)]
pub(crate) struct ContactTable {
    latest: BTreeMap<PublicKey, DeviceContact>,
    saved: BTreeMap<PublicKey, DeviceContact>,
    has_failed_to_save: bool,
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct DeviceContact {
    pub(crate) endpoint: SocketAddr,
    /// The address of this host that the device used. Its NAT admits no other.
    source: Option<IpAddr>,
    pub(crate) seen: Timestamp,
}

#[derive(Serialize, Deserialize)]
struct ContactFile {
    version: u32,
    devices: BTreeMap<PublicKey, DeviceContact>,
}

#[derive(Debug, thiserror::Error)]
enum ContactFileError {
    #[error("it is damaged: {0}")]
    Damaged(#[from] serde_json::Error),
    #[error(transparent)]
    Interrupted(#[from] tokio::task::JoinError),
    #[error(transparent)]
    State(#[from] StateFileError),
    #[error("it has format {0}, and this release reads format {VERSION}")]
    Version(u32),
}

impl DeviceContacts {
    /// Returns the peer of one of this host's devices.
    pub(crate) fn peer(&self, known: &KnownDevice) -> Option<Arc<TunnelPeer>> {
        self.peer_table.find_peer(&TunnelPeerKind::Device(known.device.public_key)).filter(|_| known.is_here)
    }

    pub(crate) fn is_connected(&self, known: &KnownDevice) -> bool {
        self.observe(known).is_some_and(|contact| contact.age_at(unix_ms()) < SESSION_LIFETIME)
    }

    /// Returns the last contact, which may be one of an earlier run.
    pub(crate) fn last(&self, known: &KnownDevice) -> Option<DeviceContact> {
        let earlier = || self.table.lock().latest.get(&PublicKey(known.device.public_key)).copied();
        self.observe(known).or_else(earlier).filter(|_| known.is_here)
    }

    pub(crate) fn load(&self) {
        match self.read_file() {
            Ok(saved) => *self.table.lock() = ContactTable { latest: saved.clone(), saved, has_failed_to_save: false },
            Err(error) => {
                let message = format!("{DEVICE_CONTACTS} is not used, so devices reconnect by themselves: {error}");
                self.events.warn("devices-not-restored", None, message);
            }
        }
    }

    /// Starts a handshake with each device that may still use a session which this host has lost.
    pub(crate) fn restart_handshakes(&self) {
        for known in self.gossip_view.view.load().devices.by_name.values() {
            let Some((peer, contact)) = self.peer(known).zip(self.last(known)) else { continue };
            if contact.age_at(unix_ms()) > SAVE_INTERVAL + SESSION_LIFETIME {
                continue;
            }

            // The handshake thread waits for this lock. If its queue is full, the next round tries again.
            let mut state = peer.state.lock();
            let is_lost = state.tunnel.is_some() && state.path.is_none();
            if is_lost && self.packet_path.shared.handshakes.try_send(HandshakeMessage::Wanted(peer.index)).is_ok() {
                TunnelPeer::learn_path(&mut state, contact.endpoint, contact.source);
            }
        }
    }

    /// Writes the file if a device has come, gone or moved, or a saved time lags by more than `tolerance`.
    pub(crate) async fn save(&self, tolerance: Duration) {
        let view = self.gossip_view.view.load_full();
        let entry = |known: &KnownDevice| Some((PublicKey(known.device.public_key), self.last(known)?));
        let devices: BTreeMap<_, _> = view.devices.by_name.values().filter_map(entry).collect();

        self.table.lock().latest.clone_from(&devices);
        if self.table.lock().is_saved(tolerance) {
            return;
        }

        let file = ContactFile { version: VERSION, devices };
        let outcome = self.write_file(&file).await;

        let mut table = self.table.lock();
        let had_failed = std::mem::replace(&mut table.has_failed_to_save, outcome.is_err());
        match outcome {
            Ok(()) => table.saved = file.devices,
            Err(_) if had_failed => {}
            Err(error) => {
                let message = format!("{DEVICE_CONTACTS} cannot be saved, so a restart stalls devices: {error}");
                self.events.warn("devices-not-saved", None, message);
            }
        }
    }

    /// Returns the last contact that the packet path knows.
    fn observe(&self, known: &KnownDevice) -> Option<DeviceContact> {
        let peer = self.peer(known)?;
        let state = peer.state.lock();
        let path = state.path?;

        let since_handshake = state.tunnel.as_ref().and_then(|tunnel| tunnel.last_handshake()).map(|at| at.elapsed());
        let since_packet = self.packet_path.age_of(peer.counters.last_rx_ms.load(Relaxed), Instant::now());
        let age = since_handshake.into_iter().chain(since_packet).min()?;

        let seen = Timestamp::from_unix_ms(unix_ms().saturating_sub(age.as_millis() as u64));
        Some(DeviceContact { endpoint: path.to, source: path.source, seen })
    }

    fn read_file(&self) -> Result<BTreeMap<PublicKey, DeviceContact>, ContactFileError> {
        let Some(bytes) = self.directory.read(DEVICE_CONTACTS, MAX_FILE_BYTES)? else { return Ok(BTreeMap::new()) };
        let file: ContactFile = serde_json::from_slice(&bytes)?;
        if file.version == VERSION { Ok(file.devices) } else { Err(ContactFileError::Version(file.version)) }
    }

    async fn write_file(&self, file: &ContactFile) -> Result<(), ContactFileError> {
        let bytes = serde_json::to_vec(file)?;
        let directory = Arc::clone(&self.directory);
        Ok(tokio::task::spawn_blocking(move || directory.replace(DEVICE_CONTACTS, &bytes)).await??)
    }
}

impl ContactTable {
    fn is_saved(&self, tolerance: Duration) -> bool {
        self.saved.keys().eq(self.latest.keys())
            && self.saved.values().zip(self.latest.values()).all(|(saved, latest)| {
                saved.endpoint == latest.endpoint
                    && saved.source == latest.source
                    && saved.age_at(latest.seen.unix_ms()) <= tolerance
            })
    }
}

impl DeviceContact {
    fn age_at(&self, now_ms: u64) -> Duration {
        Duration::from_millis(now_ms.saturating_sub(self.seen.unix_ms()))
    }
}
