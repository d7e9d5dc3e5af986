//! Faults of the kernel, the network card or the path that the daemon works around, for `status` and `doctor`.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_control::api::{Finding, FindingStatus, Problem};
use overlay_control::{ProblemCode, first_names as list};
use overlay_dataplane::probing::RunDelivery;
use overlay_forwarder::kernel::KernelRelease;
use overlay_forwarder::snapshot::{PathPeer, SendMode, Snapshot};
use overlay_wire::Encapsulation;

use crate::state::packet_path::PacketPath;

const PATH_MTU: &str = ProblemCode::PathMtu.name();

/// The fallback reported when `status` lacks the workers' counters.
pub(crate) fn late_workers_problem() -> Problem {
    Problem {
        code: ProblemCode::WorkersLate.into(),
        what: "this status lacks the filter's drop counters".to_owned(),
        why: "a packet-forwarding thread did not respond within a second".to_owned(),
        next: "try again; if it persists, check the host's load and the daemon's CPU limit".to_owned(),
    }
}

/// Every fault that is worked around right now.
pub(crate) fn all(packet_path: &PacketPath) -> Vec<Problem> {
    let snapshot = packet_path.shared.snapshot.load();
    let (mut narrow, mut spoiled) = (BTreeMap::<u16, Vec<&str>>::new(), Vec::new());
    for (path, name) in named(&snapshot) {
        let Some(probed) = path.probed else { continue };
        let findings = path.peer.probes.lock().path.findings();
        if let Some(mtu) = findings.path_mtu.filter(|mtu| mtu.saturating_sub(probed.overhead) < probed.ceiling) {
            narrow.entry(mtu).or_default().push(name);
        }
        if probed.has_runs && findings.runs == RunDelivery::Spoiled {
            spoiled.push(name);
        }
    }
    let mut all: Vec<Problem> = narrow.into_iter().map(|(mtu, names)| path_mtu(mtu, names)).collect();
    all.extend((!spoiled.is_empty()).then(|| segmentation_off_problem(spoiled)));
    let faults = &packet_path.shared.offload_faults;
    if faults.refused.is_recent(packet_path.shared.millis(Instant::now())) {
        all.push(Problem {
            code: ProblemCode::JoiningRefused.into(),
            what: "packets are delivered to containers one by one, which is slower".to_owned(),
            why: "the kernel rejects coalesced packets at the TUN device, as some releases of mid-2024 do".to_owned(),
            next: "update the kernel".to_owned(),
        });
    }
    if faults.tunnels_lose_joined_udp {
        all.push(Problem {
            code: ProblemCode::UdpJoiningOff.into(),
            what: "UDP datagrams are delivered to containers one by one, which is slower".to_owned(),
            why: "this kernel drops coalesced datagrams that are meant for a tunnel device, such as VXLAN".to_owned(),
            next: "update the kernel to Linux 6.8.5 or later".to_owned(),
        });
    }
    all
}

/// The one such fault that loses packets.
pub(crate) fn problem(packet_path: &PacketPath) -> Option<Problem> {
    packet_path.shared.offload_faults.inseparable.is_recent(packet_path.shared.millis(Instant::now())).then(|| Problem {
        code: ProblemCode::UdpJoined.into(),
        what: "bursts of UDP that arrive in GRE or IPIP are dropped".to_owned(),
        why: "their checksums are wrong, as when a network interface has coalesced them, and without eBPF they cannot be \
              separated again"
            .to_owned(),
        next: "run `ethtool -K INTERFACE rx-udp-gro-forwarding off rx-gro-list off` for the underlay's interface, or give \
               overlayd CAP_BPF on Linux 5.8 or later"
            .to_owned(),
    })
}

/// The fallbacks as findings of `doctor`. A fault that is worked around does not count as bad.
pub(crate) fn findings(packet_path: &PacketPath) -> Vec<Finding> {
    let finding = |fallback: Problem| Finding {
        check: if fallback.code == PATH_MTU { "peer-mtu" } else { "offload" }.to_owned(),
        status: FindingStatus::Ok,
        why: format!("{}: {}", fallback.what, fallback.why),
        fix: None,
        undo: None,
    };
    let mut findings: Vec<Finding> = all(packet_path).into_iter().map(finding).collect();
    findings.extend(
        KernelRelease::running().and_then(|release| untested_runs(release, &packet_path.shared.snapshot.load())),
    );
    findings
}

/// Foreign peers answer no probes. Unless a member shows that runs arrive, a kernel that is known to spoil them is worth a warning.
fn untested_runs(release: KernelRelease, snapshot: &Snapshot) -> Option<Finding> {
    let is_at_risk = |path: &PathPeer| {
        path.probed.is_none() && path.encapsulation == Encapsulation::Wireguard && path.sending == SendMode::InRuns
    };
    let at_risk: Vec<&str> = named(snapshot).filter(|(path, _)| is_at_risk(path)).map(|(_, name)| name).collect();
    let is_proven =
        named(snapshot).any(|(path, _)| path.peer.probes.lock().path.findings().runs == RunDelivery::Intact);
    (release.spoils_runs() && !at_risk.is_empty() && !is_proven).then(|| Finding {
        check: "offload".to_owned(),
        status: FindingStatus::Bad,
        why: format!(
            "Linux {release} corrupts batches of UDP datagrams on some network cards, and the path to {} cannot be probed",
            list(at_risk)
        ),
        fix: Some(
            "set udp_segmentation = false under [overlay] and reload, or update the kernel to 7.1.5 or later"
                .to_owned(),
        ),
        undo: None,
    })
}

/// The peers that exist now, with their names.
fn named(snapshot: &Snapshot) -> impl Iterator<Item = (&PathPeer, &str)> {
    let present = snapshot.peers.iter().filter(|path| snapshot.by_receiver.contains_key(&path.peer.receiver));
    present.filter_map(|path| Some((path, snapshot.tables.peer(path.peer.index)?.name.as_str())))
}

fn path_mtu(mtu: u16, names: Vec<&str>) -> Problem {
    Problem {
        code: PATH_MTU.to_owned(),
        what: format!("packets to {} are kept within {mtu} bytes on the underlay", list(names)),
        why: "larger ones are lost: a link on the path has this MTU, and no ICMP message says so".to_owned(),
        next: "to remove the cause, let ICMP type 3 and ICMPv6 type 2 through along the path".to_owned(),
    }
}

fn segmentation_off_problem(names: Vec<&str>) -> Problem {
    Problem {
        code: ProblemCode::SegmentationOff.into(),
        what: format!("datagrams to {} are sent one by one, which is slower", list(names)),
        why: "they are lost when the kernel or the network card cuts them from one buffer (UDP segmentation offload)"
            .to_owned(),
        next: "update the kernel or the card's driver; Linux 7.0 to 7.1.4 are known for this".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::PeerInfo;
    use overlay_wire::{Mtu, PeerIndex};

    use super::*;
    use overlay_forwarder::peers::{TunnelPeer, TunnelPeerKind};

    #[test]
    fn kernel_that_spoils_runs_is_named_where_no_probe_can_tell() {
        let peer = TunnelPeer::new(PeerIndex(0), TunnelPeerKind::ForeignWireguard([1; 32]), "laptop".to_owned(), 7);
        let mut snapshot = Snapshot { peers: vec![PathPeer::of(peer)], ..Snapshot::default() };
        snapshot.by_receiver.insert(7, PeerIndex(0));
        let (name, mtu) = ("laptop".to_owned(), Mtu::ETHERNET);
        snapshot.tables.peers.push(PeerInfo { name, inner_mtu: mtu, tcp_mtu: mtu, authenticated: true, member: false });
        let [faulty, sound] = ["7.0.0-14-generic", "7.1.5"].map(|text| KernelRelease::parse(text).expect("a release"));
        let finding = untested_runs(faulty, &snapshot).expect("a finding");
        assert!(finding.why.contains("Linux 7.0.0") && finding.why.contains("laptop"), "{finding:?}");
        assert_eq!(untested_runs(sound, &snapshot), None);
        snapshot.peers[0].sending = SendMode::OneByOne;
        assert_eq!(untested_runs(faulty, &snapshot), None);
    }

    #[test]
    fn long_list_of_peers_is_cut() {
        assert_eq!(list(vec!["b", "a"]), "a, b");
        assert_eq!(list(vec!["e", "d", "c", "b", "a"]), "a, b, c and 2 more");
    }
}
