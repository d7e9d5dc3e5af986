//! Hosts behind routers that become a cluster as users make one, and the paths that their bytes take.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, Nat, Pings, Topology, ip, wait_for};
use std::time::Duration;

use crate::{Certified, lab_name};

/// The setting by which a host accepts streams.
pub const LISTEN: &str = "listen = \"[::]:443\"";
/// The bytes that must pass each way.
const MEGABYTE: u64 = 1_000_000;

/// Replaces a host's configuration file by these lines under `[relay]`.
pub fn configure(lab: &Lab, host: &str, lines: &str) -> Result<()> {
    Ok(std::fs::write(lab.host(host)?.path(CONFIG_PATH), format!("[relay]\n{lines}\n"))?)
}

/// The way that bytes take between h2 and h3.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Way {
    /// Not through the switch.
    Private,
    Direct,
    /// Through another host.
    Relayed,
}

/// A cluster in which each host has one container.
#[derive(Debug)]
pub struct Sites {
    /// The hosts.
    pub cluster: Certified,
}

impl Sites {
    /// Hosts h1, h2 and so on, each behind this kind of router or none.
    pub fn behind(routers: &[Option<Nat>]) -> Vec<HostSpec> {
        let hosts = HostSpec::numbered(routers.len()).into_iter().zip(routers);
        hosts.map(|(host, nat)| HostSpec { nat: *nat, ..host }).collect()
    }

    /// Starts the daemons in standby, once `prepare` has changed the lab.
    pub fn standby(
        subject: &str,
        binaries: Binaries,
        hosts: &[HostSpec],
        prepare: impl FnOnce(&Lab) -> Result<()>,
    ) -> Result<Sites> {
        let lab = Lab::create(&lab_name(subject), Topology::Routed, hosts, binaries)?;
        lab.expect_problems(&["RELAYED", "OVER_TCP"]);
        prepare(&lab)?;
        lab.start_daemons()?;
        Ok(Sites { cluster: Certified { lab } })
    }

    /// Lets h1 create the cluster, and the others join.
    pub fn gather(self) -> Result<Sites> {
        self.cluster.init("h1")?;
        self.lab().add_container("h1", "c1")?;
        self.lab().hosts()[1..].iter().try_for_each(|host| self.join(host.name(), "h1"))?;
        Ok(self)
    }

    /// Lets a host join with what its user would have to know: its proxy, and the public address of a first host that does not know it.
    pub(super) fn join(&self, host: &str, issuer: &str) -> Result<()> {
        let (lab, token) = (self.lab(), self.cluster.invite(issuer, &[])?);
        let mut words = format!("join {token} --name {host} --timeout 30s");
        if lab.host(issuer)?.nat().is_some() && lab.status(issuer)?.peers.is_empty() {
            words += &format!(" --at {}", lab.host(issuer)?.underlay_v4());
        }
        words.extend(lab.host(host)?.proxy().map(|proxy| format!(" --proxy {proxy}")));
        lab.ctl_ok(host, &words.split(' ').collect::<Vec<_>>())?;
        lab.add_container(host, "c1").map(drop)
    }

    /// The hosts.
    pub fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    /// The relay through which one host reaches another.
    pub fn relay(&self, at: &str, of: &str) -> Option<String> {
        self.cluster.peer(at, of)?.relay
    }

    /// Waits until the containers of h2 and h3 reach each other, and returns how long that took.
    pub fn await_traffic(&self) -> Result<Duration> {
        let both = || (self.cluster.reaches("h2c1", "h3c1") && self.cluster.reaches("h3c1", "h2c1")).then_some(());
        Ok(wait_for("h2 and h3 to reach each other", MAX_WAIT, both)?.1)
    }

    /// Waits until h2 and h3 both say that their path is direct.
    pub(super) fn await_direct(&self, limit: Duration) -> Result<Duration> {
        let is_direct = |at, of| self.cluster.peer(at, of).is_some_and(|it| it.no_direct_path.is_none());
        Ok(wait_for("a direct path", limit, || (is_direct("h2", "h3") && is_direct("h3", "h2")).then_some(()))?.1)
    }

    /// Starts pings from the container of h2 to that of h3.
    pub(super) fn ping(&self, interval: Duration) -> Result<Pings> {
        let words = format!("-i {} -W 3", interval.as_secs_f64());
        let mut pings = Pings::start(&self.lab().view("h2c1")?, &words, &self.cluster.address("h3c1")?.to_string())?;
        pings.wait_for_more(3)?;
        Ok(pings)
    }

    /// Sends a stream from the container of one host to that of another, and returns its bits per second.
    pub fn stream(&self, [from, to]: [&str; 2], amount: Amount, content: Content) -> Result<f64> {
        let (from, to) = (self.lab().container(&format!("{from}c1"))?, self.lab().container(&format!("{to}c1"))?);
        let server = Server::start(to.view.namespace(), (to.v4, 0).into())?;
        Ok(load::send(from.view.namespace(), server.address(), amount, content)?.bits_per_second())
    }

    /// Sends a megabyte each way between h2 and h3, and judges their way by the bytes on the switch's ports.
    pub(super) fn way(&self) -> Result<Way> {
        let before = self.switched()?;
        for ends in [["h2", "h3"], ["h3", "h2"]] {
            self.stream(ends, Amount::Bytes(MEGABYTE), Content::Verified)?;
        }
        let after = self.switched()?;
        let (pair, others) = (after.0 - before.0, after.1 - before.1);
        ensure!(!(MEGABYTE / 2..=MEGABYTE * 2).contains(&others), "only {others} bytes were relayed");
        Ok(match (pair > MEGABYTE, others > MEGABYTE) {
            (_, true) => Way::Relayed,
            (true, false) => Way::Direct,
            (false, false) => Way::Private,
        })
    }

    /// The bytes that the switch has sent to h2 and h3, and to the other hosts.
    fn switched(&self) -> Result<(u64, u64)> {
        let links = ip(&format!("-n {} -j -s link show", self.lab().switch().namespace()))?;
        let (mut pair, mut others) = (0, 0);
        for link in serde_json::from_str::<Vec<serde_json::Value>>(&links)? {
            let sum = if link["ifname"] == "h2" || link["ifname"] == "h3" { &mut pair } else { &mut others };
            *sum += link["stats64"]["tx"]["bytes"].as_u64().context("a link without counters")?;
        }
        Ok((pair, others))
    }
}
