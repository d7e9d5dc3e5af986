//! The daemon's state as the interface shows it, and its changes through the CLI layer.

use std::fs;
use std::net::SocketAddr;
use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use getrandom::SysRng;
use overlay_config::{Config, ForeignKind, secret};
use overlay_control::{ApiError, Code};
use overlay_director::PeerTable;
use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::Prefix;
use rand_core::{Rng, UnwrapErr};
use zeroize::Zeroizing;

use super::plan::{InterfaceState, ReadOnlyPeer, SetPlan, UapiRefusal, plan};
use super::request::{SecretBytes, SetOperation};
use super::show::{PresharedKeyView, UapiDevice, UapiPeer};
use crate::changes::layer_editor::LayerEditor;
use crate::health::events::EventLog;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;

/// The subdirectory of the state directory that holds preshared keys.
const SECRETS: &str = "uapi";
/// Advice for an attempt to change a member.
const MEMBER_INSTEAD: &str = "members follow gossip and the [[member]] entries of the configuration file";
/// Advice for an attempt to change a peer of the configuration file.
const FILE_INSTEAD: &str = "change its [[peer]] entry in the configuration file and run `overlayctl config reload`";

fn read(path: &Path) -> Option<SecretBytes> {
    secret::read_key(path).ok()
}

/// A peer's current endpoint.
fn current_endpoint(peer: Option<&TunnelPeer>) -> Option<SocketAddr> {
    peer?.state.lock().path.map(|path| path.to)
}

/// The device as the wg tools see it.
#[derive(Debug)]
pub(crate) struct WgDevice {
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) layer_editor: Arc<LayerEditor>,
}

impl WgDevice {
    /// The response to `get=1`. Only root gets secrets.
    pub(super) fn uapi_device(&self, root: bool) -> UapiDevice {
        let config = self.settings.config.load();
        let mut device = UapiDevice {
            private_key: config.overlay.private_key_file.as_deref().filter(|_| root).and_then(read),
            listen_port: config.overlay.listen_port,
            fwmark: config.plumbing.mark_socket,
            peers: Vec::new(),
        };
        for (fixed, peer) in self.members() {
            device.peers.push(self.shown(&fixed, peer.as_deref(), PresharedKeyView::None));
        }
        for configured in &config.peers {
            let ForeignKind::Wireguard { public_key, endpoint, preshared_key_file, persistent_keepalive } =
                &configured.kind
            else {
                continue;
            };
            let peer = self.peer_table.find_peer(&TunnelPeerKind::ForeignWireguard(public_key.0));
            let fixed = ReadOnlyPeer {
                public_key: public_key.0,
                endpoint: current_endpoint(peer.as_deref()).or(*endpoint),
                keepalive: persistent_keepalive.unwrap_or(0),
                subnets: configured.allowed_ips.clone(),
                ..ReadOnlyPeer::default()
            };
            let preshared = match preshared_key_file {
                None => PresharedKeyView::None,
                Some(path) if root => read(path).map_or(PresharedKeyView::Hidden, PresharedKeyView::Shown),
                Some(_) => PresharedKeyView::Hidden,
            };
            device.peers.push(self.shown(&fixed, peer.as_deref(), preshared));
        }
        device
    }

    fn shown(&self, fixed: &ReadOnlyPeer, peer: Option<&TunnelPeer>, preshared: PresharedKeyView) -> UapiPeer {
        let handshake = peer.and_then(|peer| peer.state.lock().tunnel.as_ref()?.last_handshake());
        UapiPeer {
            public_key: fixed.public_key,
            preshared,
            endpoint: fixed.endpoint,
            handshake: handshake.and_then(wall_clock),
            tx_bytes: peer.map_or(0, |peer| peer.counters.tx_bytes.load(Relaxed)),
            rx_bytes: peer.map_or(0, |peer| peer.counters.rx_bytes.load(Relaxed)),
            keepalive: fixed.keepalive,
            subnets: fixed.subnets.clone(),
        }
    }

    /// The members whose WireGuard key is known, by name.
    fn members(&self) -> Vec<(ReadOnlyPeer, Option<std::sync::Arc<TunnelPeer>>)> {
        let view = self.gossip_view.view.load();
        let mut members = Vec::new();
        for member in &view.members {
            let Some(record) = &member.host_record else { continue };
            let peer = self.peer_table.find_peer(&TunnelPeerKind::Member(member.host));
            let owned = view.rib.best().filter(|claim| claim.owner == PrefixOwner::Member(member.host));
            let subnets: Vec<Prefix> = owned.map(|claim| claim.prefix).collect();
            let fixed = ReadOnlyPeer {
                name: member.name.clone(),
                public_key: record.wireguard_key,
                endpoint: current_endpoint(peer.as_deref()).or(member.endpoint),
                configured_endpoint: member.endpoint,
                subnets,
                instead: MEMBER_INSTEAD,
                ..ReadOnlyPeer::default()
            };
            members.push((fixed, peer));
        }
        members.sort_by(|a, b| a.0.name.cmp(&b.0.name));
        members
    }

    fn present(&self, config: &Config, layer: &overlay_config::CliLayer) -> InterfaceState {
        let mut read_only_peers: Vec<ReadOnlyPeer> =
            self.members().into_iter().map(|(read_only_peers, _)| read_only_peers).collect();
        for peer in config.peers.iter().filter(|peer| !layer.peers.iter().any(|own| own.name == peer.name)) {
            let ForeignKind::Wireguard { public_key, endpoint, preshared_key_file, persistent_keepalive } = &peer.kind
            else {
                continue;
            };
            let running = self.peer_table.find_peer(&TunnelPeerKind::ForeignWireguard(public_key.0));
            read_only_peers.push(ReadOnlyPeer {
                name: peer.name.clone(),
                public_key: public_key.0,
                endpoint: current_endpoint(running.as_deref()),
                configured_endpoint: *endpoint,
                keepalive: persistent_keepalive.unwrap_or(0),
                preshared_key_file: preshared_key_file.clone(),
                subnets: peer.allowed_ips.clone(),
                instead: FILE_INSTEAD,
            });
        }
        let names = config.members.iter().map(|member| &member.name).chain(config.peers.iter().map(|peer| &peer.name));
        InterfaceState {
            public_key: self.host_info.keys.public(),
            listen_port: config.overlay.listen_port,
            fwmark: config.plumbing.mark_socket,
            has_key_file: config.overlay.private_key_file.is_some(),
            read_only_peers,
            names: names.chain([&config.node.name]).cloned().collect(),
            directory: config.paths.state_dir.join(SECRETS),
        }
    }

    /// Applies a `set=1` request atomically, and returns its errno, or zero on success.
    pub(super) async fn uapi_set(&self, set: &SetOperation) -> i32 {
        let mut refused: Option<UapiRefusal> = None;
        let mut written = Vec::new();
        let outcome = self
            .layer_editor
            .change_layer(|layer, config| {
                let present = self.present(config, layer);
                let plan =
                    plan(set, &present, &layer.peers, &read, UnwrapErr(SysRng).next_u32()).map_err(|refusal| {
                        let error = ApiError::new(Code::Invalid, "refused", &refusal.what, &refusal.next);
                        refused = Some(refusal);
                        error
                    })?;
                let SetPlan { peers, secrets } = plan;
                if peers == layer.peers {
                    return Ok(false);
                }
                for (path, key) in secrets {
                    written.push(path.clone());
                    write_secret(&path, &key)?;
                }
                layer.peers = peers;
                Ok(true)
            })
            .await;
        let number = match &outcome {
            Ok(false) => 0,
            Ok(true) => {
                self.events.info("peers-changed", None, "the wg tools changed the foreign peers");
                0
            }
            Err(error) => {
                tracing::warn!(why = %error.why, next = %error.next, "a change by the wg tools is refused");
                refused.map_or_else(|| errno_of(error), |refusal| refusal.errno)
            }
        };
        if outcome.is_err() {
            for path in written {
                let _ = fs::remove_file(path);
            }
        } else if outcome == Ok(true) {
            self.forget_secrets().await;
        }
        number
    }

    /// Removes unused preshared keys. Holds the layer lock, because a new key is written before its peer is saved.
    async fn forget_secrets(&self) {
        let _no_change = self.settings.layer_lock.lock().await;
        let config = self.settings.config.load();
        let used = |path: &Path| {
            config.peers.iter().any(|peer| {
                matches!(&peer.kind, ForeignKind::Wireguard { preshared_key_file: Some(file), .. } if file == path)
            })
        };
        let Ok(entries) = fs::read_dir(config.paths.state_dir.join(SECRETS)) else { return };
        for path in entries.flatten().map(|entry| entry.path()) {
            if path.extension().is_some_and(|extension| extension == "psk") && !used(&path) {
                let _ = fs::remove_file(path);
            }
        }
    }
}

fn write_secret(path: &Path, key: &Zeroizing<[u8; 32]>) -> Result<(), ApiError> {
    let failed = |error: String| {
        ApiError::new(
            Code::Io,
            format!("{} cannot be written", path.display()),
            error,
            "free disk space, or make the state directory writable; nothing was changed",
        )
    };
    if let Some(directory) = path.parent() {
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(directory)
            .map_err(|error| failed(error.to_string()))?;
    }
    secret::write_key(path, key).map_err(|error| failed(error.to_string()))
}

fn errno_of(error: &ApiError) -> i32 {
    let is = |code: Code| error.code == code.name();
    if is(Code::Io) || is(Code::Internal) {
        libc::EIO
    } else if is(Code::RestartNeeded) {
        libc::EPERM
    } else {
        libc::EINVAL
    }
}

/// The wall clock's time of a past moment.
fn wall_clock(at: Instant) -> Option<Duration> {
    let age = Instant::now().saturating_duration_since(at);
    SystemTime::now().checked_sub(age)?.duration_since(UNIX_EPOCH).ok()
}
