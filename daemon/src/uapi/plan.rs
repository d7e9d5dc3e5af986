//! Turns a `set=1` request into the new foreign peers of the CLI layer, or a refusal. It does no I/O: files are read through a function
//! and written by the caller.
//!
//! Only foreign WireGuard peers of the CLI layer change. Members, peers of the configuration file and the interface itself
//! are fixed: the same value is accepted, any other is refused. A request that describes the interface whole
//! (`wg setconf`, `wg syncconf`) keeps what is fixed without being asked.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_config::{ForeignKind, ForeignPeer, PublicKey};
use overlay_wire::Prefix;

use super::request::{AllowedIpChange, PeerChange, SecretBytes, SetOperation};
use overlay_forwarder::wireguard::{PublicKeyBytes, WireguardKeyPair, is_low_order};

/// A peer that the interface shows and does not change.
#[derive(Debug, Clone, Default)]
pub(super) struct ReadOnlyPeer {
    pub(super) name: String,
    pub(super) public_key: PublicKeyBytes,
    /// Its current endpoint.
    pub(super) endpoint: Option<SocketAddr>,
    /// The endpoint it was given, which it may have moved away from.
    pub(super) configured_endpoint: Option<SocketAddr>,
    /// Seconds between keepalives; zero for none.
    pub(super) keepalive: u16,
    pub(super) preshared_key_file: Option<PathBuf>,
    /// The prefixes routed to it.
    pub(super) subnets: Vec<Prefix>,
    /// Advice on the proper way to change it.
    pub(super) instead: &'static str,
}

/// The current state of the interface.
pub(super) struct InterfaceState {
    pub(super) public_key: PublicKeyBytes,
    pub(super) listen_port: u16,
    /// The mark of our datagrams.
    pub(super) fwmark: u32,
    /// Whether our key is persistent, which foreign peers need.
    pub(super) has_key_file: bool,
    /// Members and peers of the file.
    pub(super) read_only_peers: Vec<ReadOnlyPeer>,
    /// Names of members and peers of every kind.
    pub(super) names: BTreeSet<String>,
    /// The directory for preshared key files.
    pub(super) directory: PathBuf,
}

/// The changes that a request needs.
#[derive(Default)]
pub(super) struct SetPlan {
    /// The foreign peers of the CLI layer, all kinds.
    pub(super) peers: Vec<ForeignPeer>,
    /// Preshared keys to write before the peers are saved.
    pub(super) secrets: Vec<(PathBuf, SecretBytes)>,
}

/// A refused request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct UapiRefusal {
    pub(super) errno: i32,
    /// The refused change and the reason.
    pub(super) what: String,
    /// The suggested next step.
    pub(super) next: String,
}

fn not_permitted(what: impl Into<String>, next: impl Into<String>) -> UapiRefusal {
    UapiRefusal { errno: libc::EPERM, what: what.into(), next: next.into() }
}

/// Works out what the layer's peers become. `read` reads a preshared key file.
///
/// # Errors
/// When any part of the request is refused: nothing is to be done then.
pub(super) fn plan(
    set: &SetOperation,
    present: &InterfaceState,
    layer: &[ForeignPeer],
    read: &dyn Fn(&Path) -> Option<SecretBytes>,
    token: u32,
) -> Result<SetPlan, UapiRefusal> {
    interface(set, present)?;
    let mut planner = SetPlanner { set, present, old: layer, read, token, plan: SetPlan::default() };
    let keep = |peer: &&ForeignPeer| !set.replace_peers || key_of(peer).is_none();
    planner.plan.peers = layer.iter().filter(keep).cloned().collect();
    for change in &set.peers {
        planner.peer(change)?;
    }
    Ok(planner.plan)
}

/// The interface's own values may be repeated, not changed.
fn interface(set: &SetOperation, present: &InterfaceState) -> Result<(), UapiRefusal> {
    let whole = set.is_full_config();
    if let Some(key) = &set.private_key {
        let unnamed = whole && **key == [0; 32];
        if !unnamed && WireguardKeyPair::from_secret(**key).public() != present.public_key {
            return Err(not_permitted(
                "the private key differs from the one in use",
                "write it to overlay.private_key_file and restart overlayd",
            ));
        }
    }
    if let Some(port) = set.listen_port.filter(|port| *port != present.listen_port && !(whole && *port == 0)) {
        return Err(not_permitted(
            format!("listen port {port} differs from {}", present.listen_port),
            "set overlay.listen_port on every host and restart overlayd",
        ));
    }
    if let Some(mark) = set.fwmark.filter(|mark| *mark != present.fwmark && !(whole && *mark == 0)) {
        return Err(not_permitted(
            format!("mark {mark:#x} differs from {:#x}", present.fwmark),
            "set plumbing.mark_socket and restart overlayd",
        ));
    }
    Ok(())
}

fn key_of(peer: &ForeignPeer) -> Option<PublicKeyBytes> {
    match &peer.kind {
        ForeignKind::Wireguard { public_key, .. } => Some(public_key.0),
        ForeignKind::Gre { .. } | ForeignKind::Ipip { .. } => None,
    }
}

struct SetPlanner<'a> {
    set: &'a SetOperation,
    present: &'a InterfaceState,
    old: &'a [ForeignPeer],
    read: &'a dyn Fn(&Path) -> Option<SecretBytes>,
    token: u32,
    plan: SetPlan,
}

impl SetPlanner<'_> {
    fn peer(&mut self, change: &PeerChange) -> Result<(), UapiRefusal> {
        if change.public_key == self.present.public_key {
            // As the kernel does: a file shared by all hosts may name this one too.
            return Ok(());
        }
        if let Some(read_only_peers) =
            self.present.read_only_peers.iter().find(|read_only_peers| read_only_peers.public_key == change.public_key)
        {
            return self.read_only_peers(change, read_only_peers);
        }
        let index = self.plan.peers.iter().position(|peer| key_of(peer) == Some(change.public_key));
        if change.remove {
            index.map(|index| self.plan.peers.remove(index));
            return Ok(());
        }
        let index = match index {
            Some(index) => index,
            None if change.update_only => return Ok(()),
            None => self.add(change.public_key)?,
        };
        self.change(index, change)
    }

    /// Refuses any actual change to a member or a peer of the configuration file.
    fn read_only_peers(&self, change: &PeerChange, read_only_peers: &ReadOnlyPeer) -> Result<(), UapiRefusal> {
        if change.remove && self.set.is_full_config() {
            return Ok(());
        }
        let preshared = || read_only_peers.preshared_key_file.as_deref().and_then(self.read);
        let differs = if change.remove {
            Some("removed")
        } else if change
            .endpoint
            .is_some_and(|to| ![read_only_peers.endpoint, read_only_peers.configured_endpoint].contains(&Some(to)))
        {
            Some("moved to another endpoint")
        } else if change.keepalive.is_some_and(|seconds| seconds != read_only_peers.keepalive) {
            Some("given another keepalive interval")
        } else if change.preshared_key.as_ref().is_some_and(|key| **key != *preshared().unwrap_or_default()) {
            Some("given another preshared key")
        } else {
            let mut subnets = if change.replace_allowed_ips { Vec::new() } else { read_only_peers.subnets.clone() };
            apply(&mut subnets, &change.allowed_ips);
            let (requested, have): (BTreeSet<&Prefix>, BTreeSet<&Prefix>) =
                (subnets.iter().collect(), read_only_peers.subnets.iter().collect());
            // A peer that is named without any detail is not meant to lose its prefixes.
            (requested != have && !change.allowed_ips.is_empty()).then_some("given other prefixes")
        };
        match differs {
            None => Ok(()),
            Some(how) => {
                Err(not_permitted(format!("{} cannot be {how} here", read_only_peers.name), read_only_peers.instead))
            }
        }
    }

    fn add(&mut self, public_key: PublicKeyBytes) -> Result<usize, UapiRefusal> {
        let key = PublicKey(public_key);
        if !self.present.has_key_file {
            return Err(not_permitted(
                format!("peer {key} needs a key of this host that stays the same, and there is none"),
                "set overlay.private_key_file (`wg genkey`, mode 0600) and restart overlayd",
            ));
        }
        if is_low_order(&public_key) {
            return Err(UapiRefusal {
                errno: libc::EINVAL,
                what: format!("{key} is not a usable public key"),
                next: "take the key that `wg pubkey` prints for the peer".to_owned(),
            });
        }
        let before = self.old.iter().find(|peer| key_of(peer) == Some(public_key));
        let name = before.map_or_else(|| self.name(&public_key), |peer| peer.name.clone());
        let kind = ForeignKind::Wireguard {
            public_key: key,
            endpoint: None,
            preshared_key_file: None,
            persistent_keepalive: None,
        };
        self.plan.peers.push(ForeignPeer { name, allowed_ips: Vec::new(), kind });
        Ok(self.plan.peers.len() - 1)
    }

    /// `wg-` and the start of the key, extended until the name is unique.
    fn name(&self, public_key: &PublicKeyBytes) -> String {
        let text = name_text(public_key);
        let taken =
            |name: &String| self.present.names.contains(name) || self.plan.peers.iter().any(|peer| peer.name == *name);
        (8..=text.len())
            .filter_map(|length| text.get(..length))
            .map(|start| format!("wg-{start}"))
            .find(|name| !taken(name))
            .unwrap_or_else(|| format!("wg-{text}"))
    }

    fn change(&mut self, index: usize, change: &PeerChange) -> Result<(), UapiRefusal> {
        for allowed in &change.allowed_ips {
            let AllowedIpChange::Add(prefix) = allowed else { continue };
            if let Some(owner) =
                self.present.read_only_peers.iter().find(|read_only_peers| read_only_peers.subnets.contains(prefix))
            {
                let what = format!("{prefix} belongs to {}", owner.name);
                return Err(not_permitted(what, "choose another prefix, or remove it there first"));
            }
            // A prefix has one peer: the last one that asks for it.
            for (other, peer) in self.plan.peers.iter_mut().enumerate() {
                if other != index && key_of(peer).is_some() {
                    peer.allowed_ips.retain(|have| have != prefix);
                }
            }
        }
        let before = self.old.iter().find(|peer| key_of(peer) == Some(change.public_key));
        let before = before.and_then(|peer| match &peer.kind {
            ForeignKind::Wireguard { preshared_key_file, .. } => preshared_key_file.clone(),
            _ => None,
        });
        let Some(peer) = self.plan.peers.get_mut(index) else { return Ok(()) };
        if change.replace_allowed_ips {
            peer.allowed_ips.clear();
        }
        apply(&mut peer.allowed_ips, &change.allowed_ips);
        let ForeignKind::Wireguard { endpoint, preshared_key_file, persistent_keepalive, .. } = &mut peer.kind else {
            return Ok(());
        };
        *endpoint = change.endpoint.or(*endpoint);
        if let Some(seconds) = change.keepalive {
            *persistent_keepalive = (seconds > 0).then_some(seconds);
        }
        if let Some(key) = &change.preshared_key {
            let same = |path: &PathBuf| (self.read)(path).is_some_and(|have| *have == **key);
            *preshared_key_file = if **key == [0; 32] {
                None
            } else if let Some(path) = before.filter(same) {
                Some(path)
            } else {
                // A new file each time: a change that fails leaves the old key where it was.
                let number = self.plan.secrets.len();
                let path = self.present.directory.join(format!("{}.{:08x}.{number}.psk", peer.name, self.token));
                self.plan.secrets.push((path.clone(), key.clone()));
                Some(path)
            };
        }
        Ok(())
    }
}

/// The key in base64, made fit for a name: lower case, with `x` for symbols.
fn name_text(public_key: &PublicKeyBytes) -> String {
    let text = STANDARD.encode(public_key);
    let allowed = |c: char| if c.is_ascii_alphanumeric() { c.to_ascii_lowercase() } else { 'x' };
    text.trim_end_matches('=').chars().map(allowed).collect()
}

fn apply(prefixes: &mut Vec<Prefix>, changes: &[AllowedIpChange]) {
    let mut set: BTreeSet<Prefix> = prefixes.drain(..).collect();
    for change in changes {
        match change {
            AllowedIpChange::Add(prefix) => set.insert(*prefix),
            AllowedIpChange::Remove(prefix) => set.remove(prefix),
        };
    }
    prefixes.extend(set);
}
