//! A lab with daemons and containers, ready to be used.

use anyhow::{Context as _, Result, anyhow, bail};
use overlay_control::api::{PeerStatus, Request, Response, RouteEntry, Status};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Cluster, Container, HostSpec, Lab, Topology, ping, wait_for};
use std::net::IpAddr;

/// Daemons on all hosts, containers behind them, everything ready.
#[derive(Debug)]
pub struct Overlay {
    /// The daemons' configuration.
    pub cluster: Cluster,
    /// The containers, in the order of hosts.
    pub containers: Vec<Container>,
    /// The hosts.
    pub lab: Lab,
}

impl Overlay {
    /// Brings hosts and containers up; `edit` changes the configuration before it is written.
    pub fn start(
        name: &str,
        binaries: Binaries,
        hosts: &[HostSpec],
        containers_per_host: usize,
        encapsulation: &str,
        edit: impl FnOnce(&mut Cluster),
    ) -> Result<Overlay> {
        let lab = Lab::create(name, Topology::Routed, hosts, binaries)?;
        let mut cluster = Cluster::new(hosts.len(), encapsulation);
        // Captures and MTUs depend on the family.
        cluster.finds_addresses = false;
        edit(&mut cluster);
        cluster.write(&lab)?;
        lab.start_daemons()?;
        let mut containers = Vec::new();
        for host in lab.hosts() {
            for number in 1..=containers_per_host {
                containers.push(lab.add_container(host.name(), &format!("c{number}"))?);
            }
        }
        lab.wait_ready(MAX_WAIT)?;
        Ok(Overlay { cluster, containers, lab })
    }

    /// A container by its name.
    pub fn container(&self, name: &str) -> &Container {
        self.containers.iter().find(|container| container.name == name).expect("the test made this container")
    }

    /// Asks the daemon of a host.
    pub fn ask(&self, host: &str, request: Request) -> Result<Response> {
        let shown = format!("{request:?}");
        let mut daemon = self.lab.control(host)?;
        if request.is_change() {
            daemon.set_timeout(MAX_WAIT)?;
        }
        daemon.call(request).with_context(|| format!("asking {host} for {shown}"))
    }

    /// Repeats a request that changes the policy until the kernel has the rules too, and returns the notes of the last answer.
    pub fn change(&self, host: &str, request: &Request) -> Result<Vec<String>> {
        let loaded = || match self.ask(host, request.clone()) {
            Ok(Response::Done { notes, .. }) if notes.iter().any(|note| note.contains("still loading")) => None,
            Ok(Response::Done { notes, .. }) => Some(Ok(notes)),
            Ok(other) => Some(Err(anyhow!("an answer of the wrong kind: {}", other.name()))),
            Err(error) => Some(Err(error)),
        };
        wait_for("the kernel to load the rules", MAX_WAIT * 2, loaded)?.0
    }

    /// The status of a host.
    pub fn status(&self, host: &str) -> Result<Status> {
        self.lab.status(host)
    }

    /// A peer's status on a host.
    pub fn peer(&self, host: &str, name: &str) -> Result<PeerStatus> {
        let peers = self.status(host)?.peers;
        peers.into_iter().find(|peer| peer.name == name).ok_or_else(|| anyhow!("{host} knows no peer {name}"))
    }

    /// The prefixes a host knows.
    pub fn routes(&self, host: &str) -> Result<Vec<RouteEntry>> {
        match self.ask(host, Request::RouteList)? {
            Response::Routes(routes) => Ok(routes),
            other => bail!("an answer of the wrong kind: {}", other.name()),
        }
    }

    /// The owner that a host's best route to a prefix names.
    pub fn owner(&self, host: &str, prefix: &str) -> Option<String> {
        let routes = self.routes(host).ok()?;
        routes.into_iter().find(|route| route.best && route.prefix.to_string() == prefix).map(|route| route.owner)
    }

    /// How often a host dropped a packet for a reason.
    pub fn drops(&self, host: &str, reason: &str) -> u64 {
        self.status(host).ok().and_then(|status| status.drops.get(reason).copied()).unwrap_or(0)
    }

    /// Whether one echo request from a container is answered at once. This is for polling: a miss does not show a
    /// refusal, which [`Denial`](crate::refusal::Denial) does.
    pub fn reaches(&self, from: &str, to: IpAddr) -> bool {
        self.echoes(from, to, "-c 1 -W 0.3")
    }

    /// Whether one echo request from a container is answered within a long timeout. This is for traffic that must pass at the first
    /// try.
    pub fn passes(&self, from: &str, to: IpAddr) -> bool {
        self.echoes(from, to, &format!("-c 1 -W {}", MAX_WAIT.as_secs()))
    }

    fn echoes(&self, from: &str, to: IpAddr, words: &str) -> bool {
        ping(&self.container(from).view, words, &to.to_string()).is_ok_and(|report| report.is_lossless())
    }
}
