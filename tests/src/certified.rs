//! Hosts that become members by `init` and `join`, and joiners that run only the exchange's state machine.

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_control::api::{PeerStatus, Status};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, ip, ip_batch, netns, ping, wait_for};
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{JoinEvent, Joiner, Token};
use overlay_wire::gossip::Record;
use overlay_wire::gossip::codec::Reader;
use rand_core::{Rng, UnwrapErr};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Output;
use std::time::{Duration, Instant};

use crate::refusal::{counted, has_arrived};
use crate::traffic::udp_socket;

/// The pool of every cluster here.
pub const POOL: &str = "10.42.0.0/16,fd42::/48";

/// A lab whose hosts have daemons without any configuration file.
#[derive(Debug)]
pub struct Certified {
    /// The hosts.
    pub lab: Lab,
}

impl Certified {
    /// Starts the daemons of this many hosts, all in standby.
    pub fn standby(name: &str, binaries: Binaries, hosts: usize) -> Result<Certified> {
        Certified::standby_on(name, binaries, &HostSpec::numbered(hosts))
    }

    /// Like [`Self::standby`], on the given hosts.
    pub fn standby_on(name: &str, binaries: Binaries, hosts: &[HostSpec]) -> Result<Certified> {
        let lab = Lab::create(name, Topology::Routed, hosts, binaries)?;
        lab.start_daemons()?;
        Ok(Certified { lab })
    }

    /// As [`Self::standby`]; then the first host creates a cluster and the others join it, each with a container.
    pub fn cluster(name: &str, binaries: Binaries, hosts: usize) -> Result<Certified> {
        let certified = Certified::standby(name, binaries, hosts)?;
        certified.init("h1")?;
        for number in 2..=hosts {
            certified.join(&format!("h{number}"), "h1")?;
        }
        for number in 1..=hosts {
            certified.lab.add_container(&format!("h{number}"), "c1")?;
        }
        certified.lab.wait_ready(MAX_WAIT)?;
        Ok(certified)
    }

    /// Creates a cluster.
    pub fn init(&self, host: &str) -> Result<String> {
        self.lab.ctl_ok(host, &["init", "lab", "--pool", POOL, "--name", host])
    }

    /// A token; `more` are further words of `invite`.
    pub fn invite(&self, issuer: &str, more: &[&str]) -> Result<String> {
        let words = [&["invite"], more].concat();
        Ok(self.lab.ctl_ok(issuer, &words)?.trim().to_owned())
    }

    /// Makes a host a member with a fresh token of an issuer.
    pub fn join(&self, host: &str, issuer: &str) -> Result<String> {
        let token = self.invite(issuer, &[])?;
        // In the crowd, a tenth daemon has taken more than 20 seconds for its first packet.
        self.lab.ctl_ok(host, &["join", &token, "--name", host, "--timeout", "120s"])
    }

    /// Runs `overlayctl` on a host, which must fail, and gives exit code and message.
    pub fn refused(&self, host: &str, words: &[&str]) -> Result<(i32, String)> {
        let output = self.lab.ctl(host, words)?;
        let code = output.status.code().ok_or_else(|| anyhow!("killed"))?;
        if code == 0 {
            bail!("on {host}: overlayctl {} went well", words.join(" "));
        }
        Ok((code, String::from_utf8_lossy(&output.stderr).into_owned()))
    }

    /// The status of a host.
    pub fn status(&self, host: &str) -> Result<Status> {
        self.lab.status(host)
    }

    /// A peer's status on a host, if the host knows it.
    pub fn peer(&self, host: &str, name: &str) -> Option<PeerStatus> {
        self.status(host).ok()?.peers.into_iter().find(|peer| peer.name == name)
    }

    /// The address of a host's container.
    pub fn address(&self, container: &str) -> Result<IpAddr> {
        Ok(self.lab.container(container)?.v4.into())
    }

    /// Whether one echo request from a container to another is answered at once. This is for polling: a miss does not show
    /// a refusal, which [`Self::is_cut_off`] does.
    pub fn reaches(&self, from: &str, to: &str) -> bool {
        self.echoes(from, to, "-c 1 -W 0.3")
    }

    /// Whether one echo request from a container to another is answered within a long timeout. This is for traffic that must pass
    /// at the first try.
    pub fn passes(&self, from: &str, to: &str) -> bool {
        self.echoes(from, to, &format!("-c 1 -W {}", MAX_WAIT.as_secs()))
    }

    /// Whether neither a datagram nor an echo request gets from the container of one host to that of another. One of the two
    /// daemons must count a drop.
    pub fn is_cut_off(&self, from: &str, to: &str) -> Result<bool> {
        let (near, far) = (self.lab.container(&format!("{from}c1"))?, self.lab.container(&format!("{to}c1"))?);
        let sender = udp_socket(near.view.namespace(), (near.v4, 0).into())?;
        let receiver = udp_socket(far.view.namespace(), (far.v4, 0).into())?;
        let drops = || [from, to].iter().map(|host| Ok(self.status(host)?.drops.values().sum::<u64>())).sum();
        counted(drops, || Ok(sender.send_to(b"cut off", receiver.local_addr()?)?))?;
        // The drop may have been a probe's. A daemon asks every worker for its status, so each has a whole turn between two calls.
        for host in [from, from, to, to] {
            self.status(host)?;
        }
        Ok(!self.reaches(&format!("{from}c1"), &format!("{to}c1")) && !has_arrived(&receiver))
    }

    fn echoes(&self, from: &str, to: &str, words: &str) -> bool {
        let (Ok(view), Ok(to)) = (self.lab.view(from), self.address(to)) else { return false };
        ping(&view, words, &to.to_string()).is_ok_and(|report| report.is_lossless())
    }

    /// The records that a host keeps on disk.
    pub fn kept_records(&self, host: &str) -> Result<Vec<Record>> {
        let bytes = std::fs::read(self.lab.host(host)?.path("/var/lib/overlay/membership.a"))?;
        // Behind the head of a state file.
        let kept: serde_json::Value = serde_json::from_slice(bytes.get(54..).unwrap_or_default())?;
        let records = kept["records"].as_array().context("no records are kept")?;
        let decode = |text: &serde_json::Value| -> Result<Record> {
            let bytes = STANDARD.decode(text.as_str().context("a record is a text")?)?;
            Record::decode(&mut Reader::new(&bytes)).map_err(|error| anyhow!("a record that is none: {error}"))
        };
        records.iter().map(decode).collect()
    }

    /// Gives a host underlay addresses that it never had: 192.0.2.LAST, and one of IPv6.
    pub fn readdress(&self, number: usize, last: u8) -> Result<()> {
        let host = self.lab.host(&format!("h{number}"))?;
        let (namespace, name) = (host.view().namespace(), host.name());
        let new = [format!("192.0.2.{last}"), format!("2001:db8::{last:x}:{number:x}")];
        ip_batch(
            namespace,
            &["addr flush dev eth0 scope global".to_owned(), format!("addr add {}/32 dev eth0", new[0])],
        )?;
        ip_batch(
            namespace,
            &[
                format!("addr add {}/128 dev eth0 nodad", new[1]),
                "route replace default via 192.0.2.254 dev eth0 onlink".to_owned(),
                "route replace ::/0 via fe80::1 dev eth0 onlink".to_owned(),
            ],
        )?;
        let switch = self.lab.switch();
        ip(&format!("-n {} route flush dev {name} scope link", switch.namespace()))?;
        let routes =
            [format!("route replace {}/32 dev {name}", new[0]), format!("route replace {}/128 dev {name}", new[1])];
        ip_batch(switch.namespace(), &routes)
    }

    /// Waits until these hosts have a revision of the cluster's policy in effect; 0: each its own.
    pub fn wait_in_force(&self, hosts: &[&str], revision: u64) -> Result<()> {
        for host in hosts {
            // A host that does not answer ends the wait.
            let in_force = || match self.lab.ctl_json(host, &["policy", "status"]) {
                Ok(status) if status["in_force"] != revision => None,
                other => Some(other),
            };
            wait_for(&format!("revision {revision} on {host}"), MAX_WAIT, in_force)?.0?;
        }
        Ok(())
    }

    /// The own certificate of a host.
    pub fn certificate(&self, host: &str) -> Result<serde_json::Value> {
        self.lab.ctl_json(host, &["cert", "show"])
    }
}

/// Whether a change of the cluster's policy was published. The command exits with 10 if a host has not answered in time, as on a
/// busy machine. [`Certified::wait_in_force`] waits for the hosts that must have the change.
pub fn is_published(output: &Output) -> bool {
    matches!(output.status.code(), Some(0 | 10))
}

/// A host that runs only the join exchange's state machine, on a socket in a host's namespace.
pub struct TestJoiner {
    /// Its identity.
    pub identity: IdentityKey,
    joiner: Joiner,
    socket: UdpSocket,
}

impl TestJoiner {
    /// Begins to ask with a token.
    pub fn new(namespace: &str, token: &str, name: &str, identity: IdentityKey) -> Result<TestJoiner> {
        let token: Token = token.parse()?;
        let mut seed = [0; 32];
        UnwrapErr(SysRng).fill_bytes(&mut seed);
        let joiner = Joiner::new(token, &identity, name, seed, Instant::now(), Duration::from_secs(60))?;
        let socket = netns::within(namespace, || UdpSocket::bind("0.0.0.0:0").context("binding a UDP socket"))?;
        socket.set_nonblocking(true)?;
        Ok(TestJoiner { identity, joiner, socket })
    }

    /// Runs joiners until all have ended, and returns their outcomes in the order in which they ended.
    pub fn run_all(mut joiners: Vec<TestJoiner>) -> Result<Vec<JoinEvent>> {
        let mut ended = Vec::new();
        wait_for("every joiner to be answered", Duration::from_secs(90), || {
            joiners.retain_mut(|joiner| match joiner.turn() {
                Some(event) => {
                    ended.push(event);
                    false
                }
                None => true,
            });
            joiners.is_empty().then_some(())
        })?;
        Ok(ended)
    }

    /// Sends and receives pending datagrams. Returns the outcome once there is one.
    pub fn turn(&mut self) -> Option<JoinEvent> {
        let now = Instant::now();
        if self.joiner.poll_timeout().is_some_and(|due| due <= now) {
            self.joiner.handle_timeout(now);
        }
        while let Some(transmit) = self.joiner.poll_transmit() {
            if let SocketAddr::V4(_) = transmit.to {
                // A failed send counts as a loss, and is retransmitted.
                let _ = self.socket.send_to(&transmit.bytes, transmit.to);
            }
        }
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = self.socket.recv_from(&mut buffer) {
            self.joiner.handle_datagram(from, &buffer[..length]);
        }
        self.joiner.poll_event()
    }
}

/// A fresh identity.
pub fn fresh_identity() -> IdentityKey {
    IdentityKey::generate(&mut UnwrapErr(SysRng))
}
