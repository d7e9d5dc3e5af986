//! `overlayctl status`: this host, the control and data state of each peer, and every problem with its cause and next
//! step.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::{MembershipMode, PublicKey};
use overlay_control::ProblemCode;
use overlay_control::Timestamp;
use overlay_control::api::{
    CertificateValidity, DataState, FlowTableUsage, HostInfo, OverallHealth, Problem, Response, SiteList, Status,
    VersionInfo,
};
use overlay_control::frame::PROTOCOL_VERSION;
use overlay_control::problem_codes::ProblemScope;
use overlay_dataplane::EngineCounters;
use overlay_definitions::trial;
use overlay_director::PeerTable;
use overlay_forwarder::device::OffloadMode;
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::probe;
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::firewall::input::INPUT_DROPPED;
use overlay_wire::Mtu;

use crate::discovery::names::NameState;
use crate::edge::EdgeState;
use crate::health::problem_table::ProblemTable;
use crate::kubernetes::{KubernetesState, allow_all_problem, pod_problems};
use crate::membership::MembershipState;
use crate::mesh::MeshState;
use crate::requests::endpoints::networks;
use crate::requests::health::firewalls::{ClosedPort, FirewallReader};
use crate::requests::health::{fallbacks, slow_disk, trust};
use crate::requests::peers::{cipher, indirect_paths, no_path};

use crate::process::clock::{EARLIEST_UNIX, unix_ms};
use crate::process::upgrades::Upgrades;
use crate::requests::membership::MembershipRequests;
use crate::requests::peers::PeerReport;
use crate::requests::policy::cluster_policy::ClusterPolicyRequests;
use crate::requests::policy::policy_notes::with_faults;
use crate::sites::SiteState;
use crate::state::coordinator::SharedCoordinator;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::{DaemonSettings, domains_without_dns, service_addresses_in};

/// How long the daemon waits for members that do not answer before it calls itself ready.
const READY_WITHOUT_MEMBERS: Duration = Duration::from_secs(3);

/// Reports the status of this host.
#[derive(Debug)]
pub(crate) struct StatusReport {
    pub(crate) engines: Arc<crate::requests::endpoints::engines::EngineRequests>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) firewalls: Arc<FirewallReader>,
    pub(crate) sites: Arc<SiteState>,
    pub(crate) mesh: Arc<MeshState>,
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) kubernetes: Arc<KubernetesState>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) upgrades: Arc<Upgrades>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) cluster_requests: Arc<ClusterPolicyRequests>,
    pub(crate) member_requests: Arc<MembershipRequests>,
    pub(crate) peer_report: Arc<PeerReport>,
    /// Whether start-up has ever completed.
    pub(crate) was_ready: std::sync::atomic::AtomicBool,
}

impl StatusReport {
    /// The problems of the plumbing and of other firewalls. A closed UDP port counts only while a member does not answer, or
    /// the host has devices.
    pub(crate) fn plumbing_problems(&self) -> Vec<Problem> {
        let mut problems = self.plumbing.problems();
        let blocked = self.firewalls.latest.load();
        problems.extend(blocked.underlay.iter().chain(&blocked.names).filter_map(ClosedPort::unreported_problem));
        problems.extend_from_slice(&blocked.web);
        if self.gossip_view.view.load().members.iter().all(|member| member.state.is_reachable()) {
            problems.retain(|problem| problem.code != INPUT_DROPPED);
            let has_devices = !self.plumbing.host_boundary().borrow().devices.is_empty();
            problems.extend(blocked.underlay.iter().filter(|_| has_devices).map(|closure| closure.problem.clone()));
        }
        problems
    }

    /// Problems with the membership and its files.
    pub(crate) fn state_problems(&self) -> Vec<Problem> {
        let mut problems = Vec::new();
        if self.member_state.issuer.load().as_ref().is_some_and(|issuer| issuer.lacks_backup())
            && !self.member_requests.other_issuer()
        {
            problems.push(Problem {
                code: ProblemCode::NoBackup.into(),
                what: "the authority's key is on this host alone".to_owned(),
                why: "without it no host can be admitted, renewed or revoked".to_owned(),
                next:
                    "`overlayctl ca export FILE`, and keep the file elsewhere; `overlayctl ca import FILE` on another \
                       member makes a second issuer"
                        .to_owned(),
            });
        }
        for damage in self.member_state.store.damage() {
            problems.push(Problem {
                code: ProblemCode::StateDamaged.into(),
                what: "a copy of a state file was damaged and is being rewritten from the other".to_owned(),
                why: damage.clone(),
                next: "look at the disk; the message goes away with a restart".to_owned(),
            });
        }
        problems.extend(self.member_state.issuer.load().iter().flat_map(|issuer| issuer.problems.clone()));
        problems.extend(trust::problems(
            &self.member_state,
            &self.gossip_view.view.load().members,
            &self.settings.config.load(),
        ));
        problems.extend(self.member_requests.grant_problems());
        problems.extend(self.cluster_requests.policy_problems());
        problems.extend(networks::problems(&self.gossip_view, &self.name_state, &self.settings));
        problems.extend(pod_problems(&self.kubernetes.pod_stats.lock(), Instant::now()));
        let snapshot = self.packet_path.shared.snapshot.load();
        if snapshot.tables.policy.pod_policy().is_some_and(|pod_policy| !pod_policy.policies().is_empty()) {
            problems.extend(allow_all_problem(snapshot.tables.policy.rules(), &snapshot.tables.local.pool));
        }
        if self.member_state.is_removed.load(Relaxed) {
            problems.push(Problem {
                code: ProblemCode::Revoked.into(),
                what: "this short-lived host was removed from the cluster".to_owned(),
                why: "it joined with a token of `invite --ephemeral`, and stayed silent for too long or was retired; its subnets may be another host's now".to_owned(),
                next: "run `overlayctl setup --join TOKEN`, which joins again".to_owned(),
            });
        } else if self.member_state.revoked.load().contains(&self.host_info.id) {
            problems.push(Problem {
                code: ProblemCode::Revoked.into(),
                what: "this host is revoked".to_owned(),
                why: "an authority cut it off for good: no member talks to it".to_owned(),
                next: "`overlayctl leave`, then `overlayctl join` with a new token".to_owned(),
            });
        } else if self.settings.config.load().role == MembershipMode::Certified {
            let view = self.gossip_view.view.load();
            let has_lasting_members = view.members.iter().any(|member| member.ephemeral_timeout().is_none());
            let alone = no_path::isolation_problem(&view.members, Instant::now()).filter(|_| has_lasting_members);
            problems.extend(alone.map(|problem| no_path::for_kind(problem, view.kind)));
        }
        if self.member_state.is_clock_suspect.load(Relaxed) {
            problems.push(Problem {
                code: ProblemCode::Clock.into(),
                what: "this host's clock must be wrong, or all certificates have expired".to_owned(),
                why: "most certificates are outside their validity period; all are accepted for now".to_owned(),
                next: "set the clock: `timedatectl set-ntp true`; where it is right, as after a month switched off, renew the \
                       certificate of an issuer with `overlayctl cert renew` there, and the others follow"
                    .to_owned(),
            });
        }
        if self.problem_table.duplicate_identity().is_some() {
            problems.push(Problem {
                code: ProblemCode::IdentityCloned.into(),
                what: "a copy of this host is running".to_owned(),
                why: "another machine has used this host's identity key within the last minute".to_owned(),
                next: "switch the copy off, or run `overlayctl leave` there and join it with a new token".to_owned(),
            });
        }
        let own = self.member_requests.certificates().into_iter().find(|certificate| certificate.own);
        problems.extend(own.as_ref().and_then(|own| expiring(own.from, own.expires, unix_ms())));
        if own.is_some_and(|own| own.validity() == Some(CertificateValidity::Expired)) {
            problems.push(Problem {
                code: ProblemCode::CertificateExpired.into(),
                what: "this host's certificate has expired".to_owned(),
                why: "no issuer renewed it; packets flow, and nothing new can be announced".to_owned(),
                next: "bring an issuer up, or `overlayctl ca import FILE` on a member, then `overlayctl cert renew`"
                    .to_owned(),
            });
        }
        problems
    }

    pub(crate) fn version(&self) -> VersionInfo {
        VersionInfo {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: crate::process::release::commit(),
            protocol: PROTOCOL_VERSION,
            pid: std::process::id(),
            started: self.host_info.started.into(),
        }
    }

    fn warnings(&self) -> Vec<Problem> {
        let store = self.member_requests.writer.current();
        let now_ms = crate::process::clock::unix_ms();
        let plan = self.sites.plan.load();
        let of_definitions = [trial::warning(&store, now_ms)];
        self.member_requests
            .sole_administrator_warning()
            .into_iter()
            .chain(of_definitions.into_iter().flatten())
            .chain(self.member_state.issuer.load().iter().flat_map(|issuer| issuer.token_warnings(now_ms / 1000)))
            .chain(plan.warnings.iter().cloned())
            .collect()
    }

    pub(crate) fn ready(&self) -> Response {
        let missing = self.missing();
        Response::Ready { ready: missing.is_empty(), missing }
    }

    /// The conditions that start-up still waits for; empty once it has completed.
    pub(crate) fn missing(&self) -> Vec<String> {
        let missing = self.missing_now();
        if self.was_ready.load(Relaxed) {
            return Vec::new();
        }
        if missing.is_empty() {
            self.was_ready.store(true, Relaxed);
        }
        missing
    }

    fn missing_now(&self) -> Vec<String> {
        let now = Instant::now();
        let view = self.gossip_view.view.load();
        let mut missing = Vec::new();
        let tried = now.saturating_duration_since(self.packet_path.shared.start) >= READY_WITHOUT_MEMBERS;
        for member in &view.members {
            let peer = self.peer_table.find_peer(&TunnelPeerKind::Member(member.host));
            let up = peer.is_some_and(|peer| peer.probes.lock().state() == probe::DataPathState::Up);
            if !up && (!tried || member.state.is_reachable()) {
                missing.push(format!("no packet has come back from {} yet", member.name));
            }
        }
        missing
    }

    pub(crate) async fn status(&self) -> Status {
        let config = self.settings.config.load();
        let active = self.packet_path.shared.snapshot.load_full();
        let plumbing = slow_disk::unless_stalled(self.plumbing.read(move |plumber| {
            let leases = plumber.endpoints();
            (
                (leases.len(), plumber.shortcut_obstacle()),
                super::other_links::problem(&active, leases, &plumber.local_attachments()),
            )
        }));
        let (report, (), plumbing) =
            tokio::join!(self.packet_path.workers.report(), self.firewalls.refresh(), plumbing);
        let in_kernel = self.packet_path.offloader.refresh();
        let peers = self.peer_report.peers();
        let (mut problems, mut fallbacks) = self.problems_and_fallbacks();
        let plumbing = plumbing.map(|read| {
            read.map(|(stats, problem)| {
                problems.extend(problem);
                stats
            })
        });
        let mut warnings = self.warnings();
        if problems.iter().all(|problem| problem.code != ProblemCode::DiskSlow.name()) {
            let state_dir = &config.paths.state_dir;
            warnings.extend(if plumbing.is_none() {
                slow_disk::of_stall(state_dir)
            } else {
                slow_disk::of_recent_write(state_dir)
            });
        }
        fallbacks.extend(report.is_none().then(fallbacks::late_workers_problem));
        let counters = report.unwrap_or_default().engine;
        // Short-lived hosts are expected to go.
        let view = self.gossip_view.view.load_full();
        let has_ended = |id| {
            view.member(id).is_some_and(|member| member.ephemeral_timeout().is_some() && !member.state.is_reachable())
        };
        let expected: Vec<_> = peers.iter().filter(|peer| !peer.id.is_some_and(has_ended)).collect();
        let down = expected.iter().filter(|peer| peer.data == DataState::Down).count();
        let health = if !expected.is_empty() && down == expected.len() {
            OverallHealth::Unhealthy
        } else if down > 0
            || problems.iter().any(|problem| !problem.is_warning())
            || peers.iter().any(|peer| !peer.problems.is_empty())
        {
            OverallHealth::Degraded
        } else {
            OverallHealth::Healthy
        };
        let (endpoints, obstacle) =
            plumbing.and_then(Result::ok).unwrap_or_else(|| (self.plumbing.local_attachments().borrow().len(), None));
        let mut fast_path = crate::state::fast_path::status(&in_kernel, &self.packet_path.shared);
        if fast_path.reason.is_none() {
            fast_path.reason = obstacle.map(|why| format!("the daemon carries what containers send: {why}"));
        }
        let blocked_ports = self.firewalls.latest.load().web_ports.clone();
        Status {
            health,
            edge: self.edge.report.load().addresses.clone(),
            sites: self.sites.plan.load().summary().map(|list| SiteList { blocked_ports, ..list }),
            mesh: self.mesh.summary(&self.coordinator),
            recovery_key: self.member_state.authority.load().recovery_key,
            removed: self.member_state.is_removed.load(Relaxed),
            ready: self.missing().is_empty(),
            daemon: self.version(),
            host: HostInfo {
                name: config.node.name.clone(),
                id: self.host_info.id,
                identity: PublicKey(*self.host_info.identity.as_bytes()),
                cluster: config.overlay.cluster.clone(),
                addresses: self.host_info.addresses.clone(),
                prefixes: config.node.prefixes.clone(),
                announce: config.node.announce.clone(),
                interface: config.overlay.interface.clone(),
                mtu: self.host_info.mtu.get(),
                listen_port: config.overlay.listen_port,
                encapsulation: config.overlay.encapsulation,
                endpoints: endpoints as u32,
            },
            flows: FlowTableUsage {
                count: self.packet_path.conntrack.len() as u64,
                limit: u64::from(config.limits.conntrack_entries),
            },
            fast_path: Some(fast_path),
            drops: self.drops(&counters),
            peers,
            problems,
            fallbacks,
            warnings,
            service_traffic: *self.kubernetes.traffic.lock(),
        }
    }

    /// Everything that is reported, split into problems and the faults that the daemon works around.
    pub(crate) fn problems_and_fallbacks(&self) -> (Vec<Problem>, Vec<Problem>) {
        let plumbing = self.plumbing_problems().into_iter().map(|problem| Problem {
            code: problem.code.to_ascii_uppercase(),
            what: problem.what,
            why: problem.why,
            next: problem.next,
        });
        let all = plumbing.chain(self.host_problems()).chain(self.state_problems()).chain(self.engines.problems());
        let is_fallback =
            |it: &Problem| ProblemCode::from_name(&it.code).is_some_and(|it| it.scope() == ProblemScope::Fallback);
        let all = all.chain(indirect_paths::fallbacks(&self.gossip_view, &self.settings.config.load()));
        let all = all.chain(cipher::fallback(&self.gossip_view, &self.packet_path, &self.settings.config.load()));
        all.chain(fallbacks::all(&self.packet_path)).partition(|problem| !is_fallback(problem))
    }

    fn drops(&self, counters: &EngineCounters) -> BTreeMap<String, u64> {
        let filter = counters.drops().map(|(reason, count)| (reason.name().to_owned(), count));
        let path = self.packet_path.shared.counters.all().map(|(reason, count)| (reason.name().to_owned(), count));
        filter.chain(path).filter(|(_, count)| *count > 0).collect()
    }

    pub(crate) fn host_problems(&self) -> Vec<Problem> {
        let config = self.settings.config.load();
        let mut problems = self.problem_table.all();
        problems.extend(crate::uapi::exposure());
        problems.extend(self.upgrades.problem());
        problems.extend(slow_disk::of_current_write(&config.paths.state_dir));
        problems.extend(fallbacks::problem(&self.packet_path));
        problems.extend(crate::requests::health::next_start::problem(&self.settings));
        if config.overlay.offload && self.host_info.offload == OffloadMode::None {
            problems.push(Problem {
                code: ProblemCode::NoOffload.into(),
                what: "the TUN device does not support offloads".to_owned(),
                why: "the kernel refused virtio-net headers; throughput is several times lower".to_owned(),
                next: "use a kernel from Linux 4.x on with TUN offloads, or set overlay.offload = false".to_owned(),
            });
        }
        if unix_ms() < EARLIEST_UNIX * 1000 {
            problems.push(Problem {
                code: ProblemCode::Clock.into(),
                what: "the clock of this host is years behind".to_owned(),
                why: "logs are wrong, devices with an expiry stay out unless a member tells the time, and were its state lost, the next start would be refused".to_owned(),
                next: "set the clock: timedatectl set-ntp true".to_owned(),
            });
        } else {
            problems.extend(trust::clock_gone_back(&self.member_state, unix_ms()));
        }
        if self.host_info.mtu < Mtu::IPV6_MIN && config.node.prefixes.iter().any(|prefix| !prefix.is_ipv4()) {
            problems.push(Problem {
                code: ProblemCode::MtuIpv6.into(),
                what: format!("the overlay's MTU of {} is too small for IPv6", self.host_info.mtu),
                why: "the kernel turns IPv6 off on a device of less than 1280 bytes (RFC 8200, section 5)".to_owned(),
                next: "set overlay.mtu to 1280 or more, or leave it out; or use IPv4 prefixes only".to_owned(),
            });
        }
        for refused in self.gossip_view.view.load().rib.refused() {
            problems.push(Problem {
                code: ProblemCode::ClaimRefused.into(),
                what: format!("{} claims {}, which changes nothing", refused.claim.name, refused.claim.prefix),
                why: refused.claim.refusal_reason().unwrap_or_default(),
                next: match (refused.missing_line, crate::requests::routes::grants::grant_for(&refused.claim)) {
                    (Some(line), _) => format!("if it should count, add {line} on every host and reload"),
                    (_, Some(command)) => {
                        format!("if it should count, run `{command}` on a host with the `policy` permission")
                    }
                    _ => format!("see `overlayctl route why {}`; stop announcing it there", refused.claim.prefix),
                },
            });
        }
        let snapshot = self.packet_path.shared.snapshot.load_full();
        let policy = &snapshot.tables.policy;
        let of_rules = with_faults(policy.rules(), overlay_director::policy_warnings(policy));
        let of_config = [domains_without_dns(policy.rules(), &config), service_addresses_in(policy.rules(), &config)];
        for why in of_rules.into_iter().chain(of_config.into_iter().flatten()) {
            problems.push(Problem {
                code: ProblemCode::PolicyRule.into(),
                what: "a policy rule does not do what it seems to".to_owned(),
                why,
                next: "correct or remove the rule; `overlayctl policy show` lists them".to_owned(),
            });
        }
        problems
    }
}

/// The problem of a certificate in the last quarter of its validity. Its renewal has been due since the last third began.
fn expiring(from: Timestamp, expires: Timestamp, now_ms: u64) -> Option<Problem> {
    let left_ms = expires.unix_ms().checked_sub(now_ms)?;
    (left_ms < expires.unix_ms().saturating_sub(from.unix_ms()) / 4).then(|| Problem {
        code: ProblemCode::CertificateExpiring.into(),
        what: format!("this host's certificate expires at {}", expires.to_short_string()),
        why: "no issuer has renewed it; after that time the host can announce nothing new".to_owned(),
        next: "bring an issuer up, or run `overlayctl ca import FILE` on a member".to_owned(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificate_is_reported_once_its_renewal_is_overdue_and_until_it_expires() {
        const DAY_MS: u64 = 86_400_000;
        let is_reported =
            |day| expiring(Timestamp::from_unix_ms(0), Timestamp::from_unix_ms(30 * DAY_MS), day * DAY_MS).is_some();
        assert_eq!([21, 25, 31].map(is_reported), [false, true, false]);
    }
}
