//! Keeps a copy of this host, such as a cloned virtual machine, from taking the place of the running original (ADR 34).
//!
//! Members follow the newest run of an identity. So the first start after a boot asks whether the identity is running elsewhere, and a
//! member that nobody answers asks whether a newer run has displaced it.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use getrandom::SysRng;
use overlay_config::{Config, secret};
use overlay_control::{ApiError, Code};
use overlay_plumbing::lease::write_durably;
use overlay_routing::gossip::{PresenceCheck, PresenceReport, PresenceTarget, StaticMember, cluster_id};
use overlay_routing::identity::{IdentityKey, IdentityPublic};
use overlay_wire::HostId;
use overlay_wire::membership::SignedCertificate;
use rand_core::{Rng as _, UnwrapErr};
use serde::{Deserialize, Serialize};
use tokio::net::UdpSocket;
use tokio::time::{Instant, sleep_until};

use super::store::MembershipStore;

const FILE: &str = "last-start.json";
/// The most members that are asked.
const MAX_TARGETS: usize = 8;
/// The interval at which queries are repeated.
const QUERY_INTERVAL: Duration = Duration::from_millis(300);
/// The rounds of a check, and those of a machine that has not changed when no member takes it to be up.
const ROUNDS: u32 = 10;
const FEW_ROUNDS: u32 = 2;
/// The interval between two checks of a host that waits, or that nobody answers.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The machine and the boot in which an identity has started.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StartRecord {
    identity: HostId,
    /// The content of `/etc/machine-id`.
    machine_id: String,
    /// The kernel's boot id, and the network namespace.
    boot: String,
    endpoints: Vec<SocketAddr>,
}

/// The queries of one start.
#[derive(Debug)]
pub(crate) struct CopyCheck {
    identity: IdentityKey,
    cluster: [u8; 32],
    /// The mark that keeps packets out of the overlay.
    mark: u32,
    configured: Vec<StaticMember>,
    store: MembershipStore,
    path: PathBuf,
    last: Option<StartRecord>,
    now: StartRecord,
}

impl CopyCheck {
    /// Returns `None` if the identity cannot be read, which stops the start later.
    pub(crate) fn new(
        config: &Config,
        store: MembershipStore,
        configured: Vec<StaticMember>,
        endpoints: Vec<SocketAddr>,
    ) -> Option<Self> {
        let identity = IdentityKey::from_bytes(&*secret::read_key(&config.node.identity_file).ok()?);
        let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default().trim().to_owned();
        let namespace = std::fs::metadata("/proc/self/ns/net").map_or(0, |file| file.ino());
        let now = StartRecord {
            identity: identity.host_id(),
            machine_id: read("/etc/machine-id".as_ref()),
            boot: format!("{} {namespace}", read("/proc/sys/kernel/random/boot_id".as_ref())),
            endpoints,
        };
        let path = config.paths.state_dir.join(FILE);
        let last = serde_json::from_str(&read(&path)).ok();
        let cluster = cluster_id(&config.overlay.cluster);
        Some(Self { identity, cluster, mark: config.plumbing.mark_socket, configured, store, path, last, now })
    }

    /// Whether this identity has last run on another machine, or at other addresses.
    pub(crate) fn has_moved(&self) -> bool {
        let Some(last) = self.last.as_ref().filter(|last| last.identity == self.now.identity) else { return false };
        let keeps_address = last.endpoints.first().is_none_or(|first| self.now.endpoints.contains(first));
        last.machine_id != self.now.machine_id || !keeps_address
    }

    /// Whether this is more than a restart of the daemon.
    pub(crate) fn is_new_boot(&self) -> bool {
        let is_other = |last: &StartRecord| last.boot != self.now.boot || last.machine_id != self.now.machine_id;
        self.last.as_ref().is_some_and(|last| last.identity == self.now.identity && is_other(last))
    }

    /// Notes that the identity runs here.
    pub(crate) fn save(&self) {
        if self.last.as_ref() != Some(&self.now) {
            self.write(&self.now);
        }
    }

    /// Takes that back, so that the next start asks again.
    pub(crate) fn undo_save(&self) {
        self.write(&StartRecord { boot: String::new(), ..self.last.clone().unwrap_or_else(|| self.now.clone()) });
    }

    fn write(&self, start: &StartRecord) {
        if let Err(error) = write_durably(&self.path, &serde_json::to_vec(start).unwrap_or_default()) {
            tracing::warn!(cause = %error, "a copy of this host may not be recognised at its start");
        }
    }

    /// Asks members, and the machine of the last start. `boot_epoch` is that of this run, or 0 before it.
    pub(crate) async fn query_presence(&self, boot_epoch: u64) -> PresenceReport {
        let mut seed = [0; 32];
        UnwrapErr(SysRng).fill_bytes(&mut seed);
        let mut check = PresenceCheck::new(&self.identity, self.cluster, boot_epoch, &self.targets(), seed);
        let sockets =
            [self.socket(Ipv4Addr::UNSPECIFIED.into()).await, self.socket(Ipv6Addr::UNSPECIFIED.into()).await];
        for round in 0..ROUNDS {
            let is_doubtful = check.presence().is_believed_up || self.has_moved();
            if check.datagrams().is_empty() || round >= FEW_ROUNDS && !is_doubtful {
                break;
            }
            for (to, datagram) in check.datagrams() {
                if let Some(socket) = &sockets[usize::from(to.is_ipv6())] {
                    let _ = socket.send_to(datagram, to).await;
                }
            }
            let end = Instant::now() + QUERY_INTERVAL;
            loop {
                let (from, datagram) = tokio::select! {
                    () = sleep_until(end) => break,
                    Some(received) = receive(sockets[0].as_ref()) => received,
                    Some(received) = receive(sockets[1].as_ref()) => received,
                };
                check.handle_datagram(from, &datagram);
                if check.presence().running_at.is_some() {
                    return check.presence();
                }
            }
        }
        check.presence()
    }

    /// The error of a daemon that leaves the identity to another machine.
    pub(crate) fn refusal(&self, other: IpAddr) -> ApiError {
        let why = if self.has_moved() {
            "this machine has a copy of its state, and starting here would cut that one off"
        } else {
            "it has started with a copy of this machine's state; this one carries on by itself when that one has stopped"
        };
        let cure = match self.store.saved_membership() {
            Some(_) => "run `overlayctl leave` on the copy, and join it with a new token",
            None => "give the copy its own name, prefixes and key (`overlayctl key generate`)",
        };
        let next = format!("{cure}; to move the host instead, stop overlayd on the old machine");
        ApiError::new(
            Code::IdentityInUse,
            format!("the machine at {other} is running with this host's identity"),
            why,
            next,
        )
    }

    fn targets(&self) -> Vec<PresenceTarget> {
        let own = self.identity.public();
        let saved = self.store.saved_membership();
        let certified = saved.iter().flat_map(|saved| &saved.peers).filter_map(|peer| {
            let certificate = SignedCertificate::decode(&peer.certificate.0).ok()?.certificate;
            Some(PresenceTarget {
                identity: IdentityPublic::from_bytes(&certificate.identity).ok()?,
                endpoints: peer.endpoints.clone(),
            })
        });
        let configured = self
            .configured
            .iter()
            .map(|member| PresenceTarget { identity: member.identity, endpoints: member.endpoints.clone() });

        let mut targets: Vec<PresenceTarget> = certified
            .chain(configured)
            .filter(|member| member.identity != own && !member.endpoints.is_empty())
            .collect();
        targets.sort_by_cached_key(|_| UnwrapErr(SysRng).next_u32());
        targets.truncate(MAX_TARGETS);
        let former =
            self.last.iter().flat_map(|last| &last.endpoints).filter(|endpoint| !self.now.endpoints.contains(endpoint));
        targets.push(PresenceTarget { identity: own, endpoints: former.copied().collect() });
        targets
    }

    async fn socket(&self, any: IpAddr) -> Option<UdpSocket> {
        let socket = UdpSocket::bind((any, 0)).await.ok()?;
        socket2::SockRef::from(&socket).set_mark(self.mark).ok()?;
        Some(socket)
    }
}

async fn receive(socket: Option<&UdpSocket>) -> Option<(SocketAddr, Vec<u8>)> {
    let mut datagram = Vec::with_capacity(2048);
    let (_, from) = socket?.recv_buf_from(&mut datagram).await.ok()?;
    Some((from, datagram))
}
