//! The host's neighbours, and the comparison of each scan with the one from before overlayd.

use std::collections::BTreeSet;
use std::net::{IpAddr, TcpListener};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{Lab, netns};

use super::Kind;
use super::scan::{Place, Way, scan};

pub(super) const CONTAINER_PORTS: [u16; 2] = [80, 5432];
/// The ports of the host's own servers, the published ones, the daemon's and the proxy's.
const HOST_PORTS: [u16; 11] = [22, 7000, 8001, 5441, 8080, 5442, 53, 8500, 51821, 80, 443];
/// The containers from which connections are opened. The others are like one of these.
const CALLERS: [&str; 5] = ["bridge1", "internal", "overlay1", "overlay2", "hello-web-1"];
/// How long the ways that must answer may take after an event.
const SETTLING: Duration = Duration::from_secs(90);

/// The changes that the user has asked for.
#[derive(Clone, Copy)]
pub(super) struct Wishes {
    /// The ways that must answer: from, to and port.
    pub(super) promised: &'static [(&'static str, &'static str, u16)],
    /// Whether a new way may answer.
    pub(super) is_asked_for: fn(&Way) -> bool,
}

pub(super) struct Survey {
    pub(super) kind: Kind,
    /// The places outside the host.
    pub(super) others: Vec<Place>,
    before: BTreeSet<Way>,
    _servers: Vec<TcpListener>,
}

impl Survey {
    /// Gives h1 its neighbours, before it boots. The friend is h4.
    pub(super) fn connect(lab: &Lab, kind: Kind, stranger: &str) -> Result<Self> {
        let others = connect_neighbours(lab, stranger)?;
        let listen =
            |place: &Place| netns::within(place.namespace.as_deref().unwrap(), || Ok(TcpListener::bind("[::]:80")?));
        let servers = others.iter().filter(|place| !place.ports.is_empty()).map(listen).collect::<Result<Vec<_>>>()?;
        for server in &servers {
            // Nobody accepts, so the queue must hold every connection of a test.
            socket2::SockRef::from(server).listen(4096)?;
        }
        Ok(Self { kind, others, before: BTreeSet::new(), _servers: servers })
    }

    /// Notes what answers without overlayd.
    pub(super) fn record(&mut self, machine: &Machine) -> Result<()> {
        // A server may be slow to start, so the scan counts once two agree.
        let mut earlier = None;
        while earlier.as_ref() != Some(&self.before) {
            let now = scan(&self.places(machine)?)?;
            earlier = Some(std::mem::replace(&mut self.before, now)).filter(|ways| !ways.is_empty());
        }
        ensure!(
            [22, 7000].iter().any(|port| has(&self.before, "friend", "host-eth0", *port)),
            "the scan finds nothing: {:?}",
            self.before
        );
        Ok(())
    }

    pub(super) fn places(&self, machine: &Machine) -> Result<Vec<Place>> {
        let mut places = self.others.clone();
        for line in self.kind.step(machine, "places")?.lines() {
            let words: Vec<&str> = line.split(' ').collect();
            let [name, namespace, addresses @ ..] = &words[..] else { bail!("no place: {line}") };
            places.push(Place {
                name: (*name).to_owned(),
                namespace: CALLERS.contains(name).then(|| machine.path(namespace).display().to_string()),
                addresses: addresses.iter().map(|address| address.parse()).collect::<Result<_, _>>()?,
                ports: if name.starts_with("host-") { HOST_PORTS.to_vec() } else { CONTAINER_PORTS.to_vec() },
            });
        }
        Ok(places)
    }

    /// Scans until all that must answer does. Returns the ways that nobody has asked for, in any of those scans.
    fn holes(&self, machine: &Machine, wishes: Wishes, event: &str) -> Result<BTreeSet<Way>> {
        let began = Instant::now();
        let mut holes = BTreeSet::new();
        loop {
            // Containers come and go while an engine starts.
            let now = self.places(machine).and_then(|places| scan(&places));
            let new = now.iter().flatten().filter(|way| !self.answered_before(way));
            holes.extend(new.filter(|way| !(wishes.is_asked_for)(way)).cloned());
            let missing = now.map(|now| {
                let lost = self.before.difference(&now).map(|way| format!("{way:?}"));
                let promised = wishes.promised.iter().filter(|(from, to, port)| !has(&now, from, to, *port));
                lost.chain(promised.map(|way| format!("{way:?}"))).collect::<Vec<_>>()
            });
            if missing.as_ref().is_ok_and(Vec::is_empty) {
                return Ok(holes);
            }
            if began.elapsed() > SETTLING {
                bail!("after {event}, these do not answer: {missing:#?}\n{}", state(machine));
            }
        }
    }

    pub(super) fn check(&self, machine: &Machine, wishes: Wishes, event: &str) -> Result<()> {
        let holes = self.holes(machine, wishes, event)?;
        ensure!(holes.is_empty(), "after {event}, these are open: {holes:#?}\n{}", state(machine));
        Ok(())
    }

    fn answered_before(&self, way: &Way) -> bool {
        // Outside the overlay, the member and the device are neighbours like any other.
        let from = if is_far(&way.from) { "stranger" } else { &way.from };
        self.before.contains(&Way { from: from.to_owned(), ..way.clone() })
    }
}

/// Whether a place reaches the overlay from another machine.
pub(super) fn is_far(place: &str) -> bool {
    place == "member" || place == "device"
}

fn state(machine: &Machine) -> String {
    let script =
        "overlayctl status || true; iptables -S; ip6tables -S FORWARD; grep . /proc/sys/net/ipv?/conf/all/forwarding";
    machine.sh(script).unwrap_or_else(|error| error.to_string())
}

fn has(ways: &BTreeSet<Way>, from: &str, to: &str, port: u16) -> bool {
    ways.iter().any(|way| way.from == from && way.to == to && way.port == port && way.is_ipv4)
}

pub(super) fn caller(name: &str, namespace: &str) -> Place {
    Place { name: name.to_owned(), namespace: Some(namespace.to_owned()), addresses: Vec::new(), ports: Vec::new() }
}

/// Gives the host its second card, and routes all of its networks through it.
fn connect_neighbours(lab: &Lab, stranger: &str) -> Result<Vec<Place>> {
    let name_of = |host: &str| anyhow::Ok(lab.view(host)?.namespace().to_owned());
    let host = name_of("h1")?;
    let lan = lab.add_namespace("lan")?.namespace().to_owned();
    let switch = lab.switch().namespace().to_owned();
    netns::ip(&format!("-n {host} link add eth1 type veth peer name eth0 netns {lan}"))?;
    for (namespace, link, number) in [(&host, "eth1", 1), (&lan, "eth0", 2)] {
        netns::ip(&format!("-n {namespace} address add 198.51.100.{number}/24 dev {link}"))?;
        netns::ip(&format!("-n {namespace} address add 2001:db8:1::{number}/64 dev {link} nodad"))?;
        netns::ip(&format!("-n {namespace} link set {link} up"))?;
    }
    netns::ip(&format!("-n {lan} route add default via 198.51.100.1"))?;
    netns::ip(&format!("-n {lan} route add ::/0 via 2001:db8:1::1"))?;

    let h1 = lab.host("h1")?;
    for network in ["172.30.0.0/16", "198.51.100.0/24", "10.52.0.0/16", "fd30::/16", "2001:db8:1::/64", "fd52::/48"] {
        let gateway: IpAddr = if network.contains(':') { h1.underlay_v6().into() } else { h1.underlay_v4().into() };
        netns::ip(&format!("-n {switch} route add {network} via {gateway} dev h1 onlink"))?;
    }

    let friend = lab.host("h4")?;
    let server = |name, namespace: &str, addresses| Place { addresses, ports: vec![80], ..caller(name, namespace) };
    Ok(vec![
        caller("stranger", &name_of(stranger)?),
        server("friend", &name_of("h4")?, vec![friend.underlay_v4().into(), friend.underlay_v6().into()]),
        server("lan", &lan, vec!["198.51.100.2".parse()?, "2001:db8:1::2".parse()?]),
    ])
}
