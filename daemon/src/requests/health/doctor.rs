//! `overlayctl doctor`: gathers what the daemon knows and runs the checks.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::MembershipMode;
use overlay_control::ProblemCode;
use overlay_control::api::{
    ControlState, DataState, DoctorMode, Finding, FindingStatus, PeerStatus, Problem, Response,
};
use overlay_control::{ApiError, Code};
use overlay_director::{PeerTable, foreign_address};
use overlay_forwarder::sizes;
use overlay_plumbing::firewall::input::INPUT_DROPPED;
use overlay_plumbing::foreign_rules::RULE_CONFLICT;
use overlay_wire::Encapsulation;

use crate::health::doctor::{self, ReachResult, UnderlayTransport};
use crate::health::problem_table::ProblemTable;
use crate::requests::health::fallbacks;
use crate::requests::health::status::StatusReport;
use crate::requests::not_found;
use crate::requests::peers::PRESHARED_KEY;
use crate::requests::peers::PeerReport;
use crate::requests::peers::ask;
use crate::requests::peers::ask::{ClockSample, PeerProber};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::{StaticHostInfo, plumbing_config};
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// Problems in `status` that `doctor` has checks of its own for, or that are intended.
const SKIPPED_PROBLEMS: [&str; 11] = [
    ProblemCode::Alone.name(),
    ProblemCode::BridgeUnfiltered.name(),
    ProblemCode::Clock.name(),
    ProblemCode::ForwardDropped.name(),
    INPUT_DROPPED,
    RULE_CONFLICT,
    ProblemCode::Sysctl.name(),
    ProblemCode::MtuIpv6.name(),
    ProblemCode::NoBackup.name(),
    ProblemCode::SourcesUnsure.name(),
    ProblemCode::NoOffload.name(),
];

/// Runs `doctor`.
#[derive(Debug)]
pub(crate) struct DoctorRunner {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) peer_report: Arc<PeerReport>,
    pub(crate) prober: Arc<PeerProber>,
    pub(crate) status_report: Arc<StatusReport>,
}

impl DoctorRunner {
    fn all_reachability(&self) -> Vec<ReachResult> {
        let port = self.settings.config.load().overlay.listen_port;
        self.peer_report.peers().iter().flat_map(|peer| reached(peer, port)).collect()
    }

    pub(crate) async fn doctor(&self, mode: DoctorMode, peer: Option<String>) -> Result<Response, ApiError> {
        let named = match &peer {
            Some(name) => {
                let found = self.peer_report.peers().into_iter().find(|known| &known.name == name);
                Some(found.ok_or_else(|| not_found("peer", name, "overlayctl peer list"))?)
            }
            None => None,
        };
        let config = self.settings.config.load_full();
        let plain = |kind: Encapsulation| !kind.is_encrypted();
        let mut inputs = doctor::DaemonInputs {
            endpoints: {
                let view = self.gossip_view.view.load();
                let certified = view.members.iter().filter_map(|member| member.endpoint);
                let mut all: Vec<IpAddr> = config
                    .members
                    .iter()
                    .filter_map(|member| member.endpoint)
                    .chain(certified)
                    .chain(config.peers.iter().filter_map(|peer| foreign_address(&self.peer_table, peer)))
                    .map(|to| to.ip())
                    .collect();
                all.sort_unstable();
                all.dedup();
                all
            },
            plain_in_use: plain(config.overlay.encapsulation)
                || config.members.iter().any(|member| member.encapsulation.is_some_and(plain))
                || config.peers.iter().any(|peer| plain(peer.kind.encapsulation())),
            overhead: self.largest_overhead(),
            reach: self.all_reachability(),
            duplicate_identity: self.problem_table.duplicate_identity(),
            identity: Some(self.host_info.id),
            identity_file: (config.role == MembershipMode::Static).then(|| config.node.identity_file.clone()),
            ..doctor::DaemonInputs::default()
        };
        if mode != DoctorMode::Undo {
            self.ask(named.as_ref(), &mut inputs).await?;
        }
        let plumbing = plumbing_config(&config, self.host_info.mtu);
        let mut findings = doctor::run(mode, &plumbing, inputs).await;
        if mode != DoctorMode::Undo {
            findings.extend(fallbacks::findings(&self.packet_path));
            self.status_report.firewalls.refresh().await;
            findings.extend(self.known_problems());
        }
        Ok(Response::Findings(findings))
    }

    /// The problems from `status` that `doctor` does not check itself.
    fn known_problems(&self) -> Vec<Finding> {
        let is_unreported = |problem: &Problem| !SKIPPED_PROBLEMS.contains(&problem.code.as_str());
        let of_peers = self.peer_report.peers().into_iter().flat_map(|peer| peer.problems);
        let keys = of_peers.filter(|problem| problem.code == PRESHARED_KEY);
        let (problems, mut worked_around) = self.status_report.problems_and_fallbacks();
        let of_packet_path = fallbacks::all(&self.packet_path);
        worked_around.retain(|fallback| of_packet_path.iter().all(|shown| shown.code != fallback.code));
        let problems = problems.into_iter().filter(is_unreported).chain(keys);
        let finding = |problem: Problem| Finding {
            check: "status".to_owned(),
            status: FindingStatus::Bad,
            why: format!("{}: {}", problem.what, problem.why),
            fix: Some(problem.next),
            undo: None,
        };
        let note = |mut fallback: Problem| {
            if [ProblemCode::Relayed, ProblemCode::OverTcp].iter().any(|code| code.name() == fallback.code) {
                fallback.why = format!("{}; for a direct path, {}", fallback.why, fallback.next);
            }
            Finding { status: FindingStatus::Ok, fix: None, ..finding(fallback) }
        };
        problems.map(finding).chain(worked_around.into_iter().map(note)).collect()
    }

    /// The largest encapsulation overhead among the peers whose addresses are known.
    fn largest_overhead(&self) -> u32 {
        let snapshot = self.packet_path.shared.snapshot.load();
        let added = snapshot.peers.iter().filter_map(sizes::outer).map(|(_, overhead)| u32::from(overhead));
        added.max().unwrap_or(doctor::OVERHEAD_BYTES)
    }

    /// Asks the peer named, or members for their clocks and packet sizes.
    async fn ask(&self, named: Option<&PeerStatus>, inputs: &mut doctor::DaemonInputs) -> Result<(), ApiError> {
        match named {
            Some(peer) => {
                let answers =
                    tokio::time::timeout(ask::TOTAL_TIMEOUT, self.prober.ask_peer(peer)).await.map_err(|_| {
                        ApiError::new(
                            Code::Timeout,
                            format!("{} could not be asked within {} s", peer.name, ask::TOTAL_TIMEOUT.as_secs()),
                            "this host is too busy to meet its own deadlines",
                            "try again when it is less busy; `overlayctl doctor` without --peer asks less",
                        )
                    })?;
                inputs.clock_offsets = answers.clock.map(|ahead| (peer.name.clone(), ahead)).into_iter().collect();
                inputs.asked = Some(answers.asked);
            }
            None => {
                (inputs.clock_offsets, inputs.paths) =
                    tokio::join!(self.prober.ask_clocks(ClockSample::Few), self.prober.ask_sizes())
            }
        }
        Ok(())
    }
}

/// The reachability of a member's ports and protocols. An answered gossip probe shows that UDP passes both ways, and an
/// answered data-path probe shows the same for the encapsulation in use.
fn reached(peer: &PeerStatus, port: u16) -> Vec<ReachResult> {
    let reach = |transport, what: String, arrived| ReachResult { peer: peer.name.clone(), what, transport, arrived };
    let mut found = Vec::new();
    match peer.control {
        ControlState::Up => found.push(reach(UnderlayTransport::Udp, format!("UDP port {port}"), true)),
        ControlState::Down | ControlState::Unknown => {
            found.push(reach(UnderlayTransport::Udp, format!("UDP port {port}"), false))
        }
        ControlState::Suspect | ControlState::None => {}
    }
    let protocol = match peer.encapsulation {
        Encapsulation::Gre => Some("protocol 47"),
        Encapsulation::Ipip => Some("protocols 4 and 41"),
        Encapsulation::Wireguard => None,
    };
    match (protocol, peer.data) {
        (Some(protocol), DataState::Up) => found.push(reach(UnderlayTransport::Plain, protocol.to_owned(), true)),
        (Some(protocol), DataState::Down) => found.push(reach(UnderlayTransport::Plain, protocol.to_owned(), false)),
        _ => {}
    }
    found
}
