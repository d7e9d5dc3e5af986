//! One real daemon among a hundred hosts with ten thousand instances. The others are real gossip machines on sockets of their
//! own, without daemons around them.

use anyhow::{Context as _, Result, bail, ensure};
use overlay_config::secret::read_key;
use overlay_netns_harness::{Cluster, HostSpec, Identity, Lab, Topology, ip, netns};
use overlay_routing::gossip::{Gossip, GossipConfig, OwnHost, StaticMember, cluster_id};
use overlay_routing::identity::{IdentityKey, IdentityPublic};
use overlay_wire::service::{Health, Instance, Registration};
use overlay_wire::{Encapsulation, Mtu};
use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use super::{Bound, Figure, Run};
use crate::containers::percentile;
use crate::{lab_name, resident_kib};

const PORT: u16 = 51_821;

/// One host without a daemon.
struct HostReport {
    gossip: Gossip,
    socket: UdpSocket,
}

fn underlay(number: usize) -> Ipv4Addr {
    Ipv4Addr::new(198, 18, 0, number as u8)
}

/// The instances of a host: a hundred of a thousand services.
fn instances(host: usize, count: usize) -> BTreeMap<String, Instance> {
    let one = |n: usize| {
        let address = IpAddr::from([10, 42, host as u8, (n % 250) as u8 + 4]);
        let service = format!("service-{}", (host * count + n) % (count * 10));
        let registration =
            Registration { id: format!("i{n}"), ..Registration::new(&service, address, 8000 + n as u16) };
        (format!("i{n}"), registration.instance(|_| Health::Passing))
    };
    (0..count).map(one).collect()
}

impl HostReport {
    fn new(
        lab: &Lab,
        number: usize,
        identity: &IdentityKey,
        members: &[StaticMember],
        now: Instant,
    ) -> Result<HostReport> {
        let address = SocketAddr::new(underlay(number).into(), PORT);
        let namespace = lab.host("h2")?.view().namespace().to_owned();
        let socket = netns::within(&namespace, || UdpSocket::bind(address).with_context(|| format!("{address}")))?;
        socket.set_nonblocking(true)?;
        let mut wireguard_key = [0; 32];
        wireguard_key[..2].copy_from_slice(&[9, number as u8]);
        let own = OwnHost {
            name: format!("v{number}"),
            endpoints: vec![address],
            wireguard_key,
            encapsulation: Encapsulation::Wireguard,
            mtu: Mtu::ETHERNET,
            features: 0,
            software: "voice".to_owned(),
            prefixes: vec![format!("10.42.{number}.0/24").parse()?],
        };
        let config = GossipConfig {
            identity: IdentityKey::from_bytes(&identity.to_bytes()),
            cluster: cluster_id("lab"),
            own,
            members: members.to_vec(),
            foreign: Vec::new(),
        };
        let epoch = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis() as u64;
        Ok(HostReport { gossip: Gossip::new(config, [number as u8; 32], now, epoch)?, socket })
    }

    /// Handles timers and datagrams, and returns whether any arrived.
    fn turn(&mut self) -> bool {
        let (now, mut heard) = (Instant::now(), false);
        if self.gossip.poll_timeout().is_some_and(|due| due <= now) {
            self.gossip.handle_timeout(now);
        }
        let mut buffer = [0; 2048];
        while let Ok((length, from)) = self.socket.recv_from(&mut buffer) {
            self.gossip.handle_datagram(from, &buffer[..length], now);
            heard = true;
        }
        while self.gossip.poll_event().is_some() {}
        while let Some(transmit) = self.gossip.poll_transmit() {
            // A failed send counts as a lost datagram.
            let _ = self.socket.send_to(&transmit.bytes, transmit.to);
        }
        heard
    }

    fn knows_all(&self) -> bool {
        self.gossip.members().iter().all(|member| member.state.is_reachable())
    }
}

/// Runs all hosts until the condition gives a value. It is polled only at an interval, because it may cost more than they do.
fn speak<T>(
    voices: &mut [HostReport],
    what: &str,
    limit: Duration,
    every: Duration,
    mut condition: impl FnMut(&[HostReport]) -> Option<T>,
) -> Result<T> {
    let start = Instant::now();
    let mut next = start;
    while start.elapsed() < limit {
        let heard = voices.iter_mut().fold(false, |heard, voice| voice.turn() | heard);
        if Instant::now() >= next {
            if let Some(value) = condition(voices) {
                return Ok(value);
            }
            next = Instant::now() + every;
        }
        if !heard {
            std::thread::park_timeout(Duration::from_millis(1));
        }
    }
    bail!("waited {limit:?} for {what}")
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let (hosts, each) = (run.count(100, 12) as usize, run.count(100, 40) as usize);
    let lab = Lab::create(&lab_name("svcmany"), Topology::Routed, &HostSpec::numbered(2), run.binaries.clone())?;
    let (switch, far) = (lab.switch(), lab.host("h2")?.view().clone());
    ip(&format!(
        "-n {} route add 198.18.0.0/24 via {} dev h2 onlink",
        switch.namespace(),
        lab.host("h2")?.underlay_v4()
    ))?;
    let mut identities = Vec::new();
    let directory = lab.host("h2")?.path("/run");
    for number in 2..=hosts {
        ip(&format!("-n {} addr add {}/32 dev lo", far.namespace(), underlay(number)))?;
        let (identity, file) = (Identity::generate(), directory.join(format!("v{number}.key")));
        identity.write(&file)?;
        identities.push((number, identity.public(), IdentityKey::from_bytes(&*read_key(&file)?)));
    }
    // The real daemon, with all others as configured members.
    let cluster = Cluster::new(2, "wireguard");
    let host = lab.host("h1")?;
    cluster.identity(host.index()).write(&host.path("/var/lib/overlay/identity.key"))?;
    let (head, rest) = cluster
        .text(&lab, host)
        .split_once("[[member]]")
        .map(|(a, b)| (a.to_owned(), b.to_owned()))
        .context("members")?;
    let own = rest.split("[[member]]").next().unwrap_or_default();
    let mut text = format!("{head}[[member]]{own}");
    for (number, public, _) in &identities {
        let endpoint = underlay(*number);
        write!(
            text,
            "[[member]]\nname = \"v{number}\"\nidentity = \"{public}\"\nendpoint = \"{endpoint}:{PORT}\"\nallow = [\"10.42.{number}.0/24\"]\n\n"
        )?;
    }
    std::fs::write(host.path("/run/overlay/overlayd.toml"), text)?;
    let member = |name: String, key: IdentityPublic, at: Ipv4Addr, prefix: &str| -> Result<StaticMember> {
        Ok(StaticMember {
            name,
            identity: key,
            endpoints: vec![SocketAddr::new(at.into(), PORT)],
            allow: vec![prefix.parse()?],
        })
    };
    let real = IdentityKey::from_bytes(&*read_key(&host.path("/var/lib/overlay/identity.key"))?);
    let mut members = vec![member("h1".into(), real.public(), host.underlay_v4(), "10.42.1.0/24")?];
    for (number, _, key) in &identities {
        members.push(member(format!("v{number}"), key.public(), underlay(*number), &format!("10.42.{number}.0/24"))?);
    }
    lab.start_daemon("h1")?;
    let now = Instant::now();
    let voices = identities.iter().map(|(number, _, key)| HostReport::new(&lab, *number, key, &members, now));
    let mut voices = voices.collect::<Result<Vec<_>>>()?;
    let second = Duration::from_secs(1);
    speak(&mut voices, "every host to know every other", 240 * second, second, |voices| {
        voices.iter().all(HostReport::knows_all).then_some(())
    })?;
    let pid = lab.daemon_pid("h1")?;
    let before = resident_kib(pid).context("the daemon is gone")?;
    let began = Instant::now();
    for (voice, (number, ..)) in voices.iter_mut().zip(&identities) {
        let left_out = voice.gossip.publish_services(&instances(*number, each), Instant::now());
        ensure!(left_out == 0, "{left_out} instances have no room");
    }
    let total = identities.len() * each;
    speak(&mut voices, "the daemon to know every instance", 300 * second, second, |_| {
        let list = lab.ctl_json("h1", &["instance", "list"]).ok()?;
        (list["instances"].as_array()?.len() == total).then_some(())
    })?;
    let loaded = began.elapsed().as_secs_f64();
    let mut changes = Vec::new();
    for turn in 0..run.count(50, 5) as usize {
        let at = (turn * 37) % voices.len();
        let mut own = instances(identities[at].0, each);
        let (id, changed) = own.iter_mut().nth(turn % each).context("an instance")?;
        changed.weight = 2;
        let (id, service) = (id.clone(), changed.service.clone());
        let since = Instant::now();
        voices[at].gossip.publish_services(&own, since);
        let name = format!("v{}", identities[at].0);
        speak(&mut voices, "the daemon to know of a change", 60 * second, second / 50, |_| {
            let shown = super::service(&lab, "h1", &service).ok()?;
            let mut all = shown["instances"].as_array()?.iter();
            all.any(|it| it["id"] == *id && it["host"] == *name && it["weight"] == 2).then_some(())
        })?;
        changes.push(since.elapsed().as_secs_f64());
    }
    let resident = resident_kib(pid).context("the daemon is gone")?;
    Ok(vec![
        Figure::new(format!("{total} instances of {hosts} hosts known to the daemon after"), loaded, "s", Bound::None),
        Figure::time("a change known to it, 99th percentile", percentile(&mut changes, 0.99), "s", Bound::AtMost(5.0)),
        Figure::new("its memory", resident as f64 / 1024.0, "MiB", Bound::AtMost(150.0)),
        Figure::new("before them", before as f64 / 1024.0, "MiB", Bound::None),
    ])
}
