//! How one peer's datagrams spread over the receiver's processors.
//!
//! Receive packet steering (RPS) picks a processor by addresses and ports, as a network card picks a queue.

use anyhow::{Context as _, Result};
use overlay_netns_harness::{nft, run_in};
use serde_json::Value;

use crate::contenders::{OVERLAY_PORT, Rig};
use crate::stream::{Ends, Load};

/// With so many source ports, the hash seldom leaves one of two processors out.
pub(super) const WORKERS: u32 = 8;
/// The first word of an RPS mask has this many processors.
const MAX_PROCESSORS: usize = 32;

/// Runs 16 streams over a veth with a queue for each processor. Returns the largest share of their bytes that one processor received.
pub(super) fn busiest_processor_share(rig: &Rig) -> Result<f64> {
    let processors = std::thread::available_parallelism()?.get().min(MAX_PROCESSORS);
    let queues = processors.to_string();
    for host in rig.lab.hosts() {
        run_in(host.view(), &["ethtool", "--set-channels", "eth0", "rx", &queues, "tx", &queues])?;
    }
    let receiver = rig.lab.host("h2")?.view();
    let mask = (1u64 << processors) - 1;
    run_in(receiver, &["sh", "-c", &format!("echo {mask:x} | tee /sys/class/net/eth0/queues/rx-*/rps_cpus")])?;

    let rules: String =
        (0..processors).map(|cpu| format!("udp dport {OVERLAY_PORT} meta cpu {cpu} counter\n")).collect();
    let table = format!("table ip bench {{ chain count {{ type filter hook prerouting priority raw\n{rules}}}\n}}");
    nft(receiver.namespace(), &table)?;
    Ends::between(&rig.from, &rig.to).iperf(Load::Sixteen, 4)?;

    let listed: Value = serde_json::from_str(&run_in(receiver, &["nft", "--json", "list", "table", "ip", "bench"])?)?;
    let objects = listed["nftables"].as_array().context("nft listed no rules")?;
    let bytes =
        objects.iter().filter_map(|object| object["rule"]["expr"].as_array()?.last()?["counter"]["bytes"].as_f64());
    Ok(bytes.clone().fold(0.0, f64::max) / bytes.sum::<f64>())
}
