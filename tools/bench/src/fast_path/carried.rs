//! How much of a load the kernel has carried: the daemons' `status` against the containers' own counters.
//!
//! Both count segments, not super-packets, and both count the two directions.

use anyhow::{Context as _, Result};
use overlay_netns_harness::{Container, Lab, netns};

use crate::contenders::Rig;

/// Packets so far, or between two moments.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Carried {
    /// Packets that the kernel carried, on the host of each container.
    in_kernel: [u64; 2],
    /// TCP segments and UDP datagrams that both containers have sent.
    sent: u64,
}

impl Carried {
    /// Does something on one of our rigs, and adds its packets. No daemon may restart meanwhile.
    pub(super) fn add<T>(&mut self, rig: &Rig, work: impl FnOnce() -> Result<T>) -> Result<T> {
        let before = Self::so_far(rig)?;
        let result = work()?;
        let after = Self::so_far(rig)?;
        for (host, total) in self.in_kernel.iter_mut().enumerate() {
            *total += after.in_kernel[host].saturating_sub(before.in_kernel[host]);
        }
        self.sent += after.sent.saturating_sub(before.sent);
        Ok(result)
    }

    /// The kernel's part of the packets, on the host where it is smaller. Retransmissions can lift it a little above 1.
    pub(super) fn share(&self) -> f64 {
        self.in_kernel[0].min(self.in_kernel[1]) as f64 / self.sent.max(1) as f64
    }

    fn so_far(rig: &Rig) -> Result<Self> {
        let attached = rig.lab.containers();
        let in_kernel = |container: &Container| {
            let (host, _) = attached.iter().find(|(_, name)| *name == container.name).context("no such container")?;
            count(&rig.lab, host, "packets")
        };
        Ok(Self { in_kernel: [in_kernel(&rig.from)?, in_kernel(&rig.to)?], sent: sent(&rig.from)? + sent(&rig.to)? })
    }
}

/// The fast path's part of a host's `status`.
pub(super) fn status(lab: &Lab, host: &str) -> Result<serde_json::Value> {
    Ok(lab.ctl_json(host, &["status"])?["fast_path"].take())
}

/// A counter of the fast path's status.
pub(super) fn count(lab: &Lab, host: &str, field: &str) -> Result<u64> {
    status(lab, host)?[field].as_u64().with_context(|| format!("the status of {host} has no fast_path.{field}"))
}

fn sent(container: &Container) -> Result<u64> {
    let read = || Ok(std::fs::read_to_string("/proc/thread-self/net/snmp")?);
    let text = netns::within(container.view.namespace(), read)?;
    let both = counter(&text, "Tcp:", "OutSegs").zip(counter(&text, "Udp:", "OutDatagrams"));
    both.map(|(segments, datagrams)| segments + datagrams).context("the kernel does not count what was sent")
}

/// A counter of `/proc/net/snmp`, where each protocol has a line of names and a line of values.
fn counter(text: &str, protocol: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().filter(|line| line.starts_with(protocol)).map(str::split_whitespace);
    let (names, values) = (lines.next()?, lines.next()?);
    names.zip(values).find(|(found, _)| *found == name)?.1.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counter_is_found_under_its_name() {
        let text = "Tcp: MaxConn OutSegs\nTcp: -1 7\nUdp: OutDatagrams\nUdp: 9\nUdpLite: OutDatagrams\nUdpLite: 0\n";
        assert_eq!(counter(text, "Tcp:", "OutSegs"), Some(7));
        assert_eq!(counter(text, "Udp:", "OutDatagrams"), Some(9));
        assert_eq!(counter(text, "Udp:", "OutSegs"), None);
    }

    #[test]
    fn host_that_left_more_to_its_daemon_decides_the_share() {
        assert_eq!(Carried { in_kernel: [100, 25], sent: 100 }.share(), 0.25);
        assert_eq!(Carried::default().share(), 0.0);
    }
}
