//! `overlayctl selftest`: real packets from scratch containers. `trace` explains those that do not arrive.

mod engines;
mod scratch;

use std::io;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use overlay_control::ProblemCode;
use overlay_control::api::{
    EndpointServices, EngineKind, Finding, FindingStatus, PeerKind, Problem, Status, TraceOutcome, TraceRequest,
    TraceStep, call,
};
use overlay_wire::ShellWord;
use overlay_wire::packet::protocol;
use overlay_wire::service::Registration;

use self::engines::{ContainerEngine, ScratchServer};
pub(super) use self::engines::{connected_engines, run_in_container};
use self::scratch::ScratchContainer;
pub(super) use self::scratch::{ATTEMPT_TIMEOUT, echo, exchange, repeat};
use super::{Context, doctor};
use crate::output::{CliError, CliResult};

/// The name of the check that calls the other members.
pub(super) const PEERS: &str = "peers";
/// The port of the scratch service.
const PORT: u16 = 7007;
const PING_ROUNDS: usize = 3;
/// The silent members whose cause is looked for. Each takes a few seconds.
const MAX_EXPLAINED: usize = 10;

pub(super) fn run(context: &mut Context<'_>) -> CliResult {
    let problems = context.call(call::Status)?.problems;
    let engines = connected_engines(context);
    let mut findings = findings(context, &engines)?;
    findings.extend(problems.into_iter().filter_map(docker_finding));
    findings.extend(doctor::engine_findings(context));
    doctor::print(context.output, "selftest", &findings, "`overlayctl doctor` checks the host around the daemon")
}

/// Runs the checks that send packets.
pub(super) fn findings(context: &mut Context<'_>, engines: &[ContainerEngine]) -> Result<Vec<Finding>, CliError> {
    let status = context.call(call::Status)?;
    // Names count in the whole cluster.
    let name = format!("selftest-{:.8}-{}", status.host.id.to_string(), std::process::id());
    let server = ScratchContainer::attach(context, name.clone())?;
    let client = ScratchContainer::attach(context, format!("{name}-client"))?;
    let mut test = HostSelftest { context, status, client, findings: Vec::new() };
    test.note(
        "container",
        FindingStatus::Ok,
        format!("two are attached, at {} and {}", test.client.address, server.address),
    );
    let names = test.names(&server)?;
    let connection = test.service(&server)?;
    test.fast_path(connection)?;
    test.peers()?;
    test.policy()?;
    if let Some((dns_server, name)) = names.filter(|_| !engines.is_empty()) {
        let port = test.client.connect((server.address, PORT).into()).is_ok().then_some(PORT);
        let target =
            ScratchServer { container: format!("overlay-selftest-{}", std::process::id()), dns_server, name, port };
        test.findings.extend(engines.iter().map(|engine| engine.test(&target)));
    }
    let HostSelftest { findings, client, .. } = test;
    drop((client, server));
    Ok(findings)
}

/// Reports a problem of Docker's side, which the test's own containers do not meet.
fn docker_finding(problem: Problem) -> Option<Finding> {
    use ProblemCode::{DockerDetached, DockerDns, DockerNetworkStale, DockerRestart, LabelsIgnored};
    let code = ProblemCode::from_name(&problem.code)?;
    matches!(code, DockerDetached | DockerDns | DockerNetworkStale | DockerRestart | LabelsIgnored).then(|| Finding {
        check: "docker".to_owned(),
        status: FindingStatus::Bad,
        why: format!("{}: {}", problem.what, problem.why),
        fix: Some(problem.next),
        undo: None,
    })
}

struct HostSelftest<'a, 'b> {
    context: &'a mut Context<'b>,
    status: Box<Status>,
    client: ScratchContainer,
    findings: Vec<Finding>,
}

/// A packet of the client: its destination, protocol and size. Zero is the usual size.
type ClientPacket = (SocketAddr, u8, u16);

impl HostSelftest<'_, '_> {
    fn note(&mut self, check: &str, status: FindingStatus, why: String) {
        self.findings.push(Finding { check: check.to_owned(), status, why, fix: None, undo: None });
    }

    /// The step at which the daemons would stop a packet.
    fn blocking_step(&mut self, (to, protocol, size): ClientPacket) -> Result<Option<TraceStep>, CliError> {
        let (from, port, to) = (self.client.address.to_string(), to.port(), to.ip().to_string());
        let (protocol, source_port) = (Some(protocol), 49_152);
        let request = TraceRequest { from, to, protocol, source_port, port, size, may_fragment: false, send: false };
        Ok(self.context.call(call::Trace(request))?.steps.into_iter().find(|step| step.outcome != TraceOutcome::Pass))
    }

    /// Notes a packet that got no answer, with its cause. If the policy forbids it, nothing is wrong. DNS queries are not traced,
    /// because the policy does not apply to them.
    fn fail(&mut self, check: &str, what: &str, packet: Option<ClientPacket>) -> Result<(), CliError> {
        let blocking_step = packet.map_or(Ok(None), |packet| self.blocking_step(packet))?;
        let problems = self.context.call(call::Status)?.problems;
        let (status, cause, fix) = match (blocking_step, likely_cause(problems)) {
            (Some(step), _) => {
                let status =
                    if step.outcome == TraceOutcome::Denied { FindingStatus::Skipped } else { FindingStatus::Bad };
                (status, format!("on {}, {}", step.host, step.text), step.permit)
            }
            (None, Some((cause, fix))) => (FindingStatus::Bad, cause, Some(fix)),
            (None, None) => {
                let cause = "the daemons would let it pass, so a firewall or the underlay loses it".to_owned();
                (FindingStatus::Bad, cause, Some("overlayctl doctor, with --peer NAME for another host".to_owned()))
            }
        };
        self.findings.push(Finding {
            check: check.to_owned(),
            status,
            why: format!("{what}; {cause}"),
            fix,
            undo: None,
        });
        Ok(())
    }

    fn is_of_its_family(&self, address: &IpAddr) -> bool {
        address.is_ipv4() == self.client.address.is_ipv4()
    }

    /// Returns the DNS server and the name, if that resolves.
    fn names(&mut self, server: &ScratchContainer) -> Result<Option<(IpAddr, String)>, CliError> {
        let dns = self.context.call(call::dns::Status)?;
        let Some(at) = dns.servers.into_iter().find(|it| dns.enabled && self.is_of_its_family(it)) else {
            self.note("names", FindingStatus::Skipped, "this host's DNS server is turned off".to_owned());
            return Ok(None);
        };
        let name = format!("{}.ctr.{}", server.name, dns.domain);
        match repeat(|| self.client.resolves(at, &name, server.address)) {
            Ok(()) => {
                self.note("names", FindingStatus::Ok, format!("{at} resolves the name of a container"));
                Ok(Some((at, name)))
            }
            Err(error) => self.fail("names", &format!("{at} does not resolve {name}: {error}"), None).map(|()| None),
        }
    }

    fn service(&mut self, server: &ScratchContainer) -> Result<Option<TcpStream>, CliError> {
        // Registered like this, the instance ends with its container.
        let instances = vec![Registration::new(&server.name, server.address, PORT)];
        let services =
            EndpointServices { endpoint: server.name.clone(), engine: EngineKind::Cni, instances, refused: Vec::new() };
        if let Some(why) = self.context.call(call::service::Attach(Box::new(services)))?.notes.pop() {
            self.note("service", FindingStatus::Bad, format!("its instance was refused: {why}"));
            return Ok(None);
        }
        let is_ipv4 = server.address.is_ipv4();
        let mut vip = || {
            let service = self.context.call(call::service::Show { name: server.name.clone() }).ok()?.pop()?;
            service.vips.into_iter().find(|vip| vip.is_ipv4() == is_ipv4)
        };
        // Without a range for virtual addresses, the two containers talk directly.
        let vip = repeat(|| vip().ok_or(io::ErrorKind::NotFound.into())).ok();
        let to = SocketAddr::new(vip.unwrap_or(server.address), PORT);
        let connected = server.serve(PORT).and_then(|()| repeat(|| self.client.connect(to)));
        match (&connected, vip) {
            (Ok(_), Some(_)) => self.note("service", FindingStatus::Ok, format!("{to} leads to its instance")),
            (Ok(_), None) => {
                self.note("service", FindingStatus::Skipped, "the service got no virtual address".to_owned())
            }
            (Err(error), _) => {
                self.fail("service", &format!("{to} cannot be reached: {error}"), Some((to, protocol::TCP, 0)))?
            }
        }
        Ok(connected.ok())
    }

    fn fast_path(&mut self, connection: Option<TcpStream>) -> Result<(), CliError> {
        let fast_path = self.status.fast_path.clone().filter(|it| it.enabled || it.reason.is_some());
        let (status, why) = match (fast_path.map(|it| it.reason), connection) {
            (None, _) => (FindingStatus::Skipped, "it is turned off".to_owned()),
            (Some(Some(reason)), _) => (FindingStatus::Skipped, reason),
            (Some(None), None) => (FindingStatus::Skipped, "there is no connection to try it with".to_owned()),
            (Some(None), Some(mut connection)) => {
                let carried = |context: &mut Context<'_>| Some(context.call(call::Status).ok()?.fast_path?.packets);
                let before = carried(self.context);
                let used = repeat(|| {
                    (0..50).try_for_each(|_| exchange(&mut connection))?;
                    if carried(self.context) > before {
                        Ok(())
                    } else {
                        Err(io::Error::other("the kernel takes no flow"))
                    }
                });
                match used {
                    Ok(()) => (FindingStatus::Ok, "the kernel carries a connection".to_owned()),
                    Err(error) => (FindingStatus::Bad, format!("{error}; try `overlay.fast_path = false`")),
                }
            }
        };
        self.note("fast-path", status, why);
        Ok(())
    }

    fn peers(&mut self) -> Result<(), CliError> {
        let mut silent = Vec::new();
        let routes = self.context.call(call::RouteList)?;
        for peer in self.status.peers.iter().filter(|peer| peer.kind == PeerKind::Member) {
            // The others are networks behind it.
            let own = routes.iter().filter(|route| route.owner == peer.name && route.is_subnet_in_use());
            let address = own.map(|route| route.prefix.host_address()).find(|it| self.is_of_its_family(it));
            silent.push((peer.name.clone(), address, peer.mtu.unwrap_or(self.status.host.mtu)));
        }
        let members = silent.len();
        for _ in 0..PING_ROUNDS {
            let targets: Vec<_> = silent.iter().filter_map(|(_, address, mtu)| Some(((*address)?, *mtu))).collect();
            match self.client.ping(&targets) {
                Ok(answered) => silent.retain(|(_, address, _)| address.is_none_or(|it| !answered.contains(&it))),
                Err(error) => {
                    self.note(PEERS, FindingStatus::Bad, format!("cannot send an echo request: {error}"));
                    return Ok(());
                }
            }
        }
        match members - silent.len() {
            0 if members == 0 => self.note(PEERS, FindingStatus::Skipped, "there is no other member".to_owned()),
            0 => {}
            count => {
                self.note(PEERS, FindingStatus::Ok, format!("{count} of {members} members answer at their full MTU"))
            }
        }
        let icmp = if self.client.address.is_ipv4() { protocol::ICMP } else { protocol::ICMPV6 };
        for (number, (name, address, mtu)) in silent.into_iter().enumerate() {
            let what = format!("{name} does not answer packets of {mtu} bytes");
            match address {
                Some(address) if number < MAX_EXPLAINED => {
                    self.fail(PEERS, &what, Some(((address, 0).into(), icmp, mtu)))?
                }
                Some(_) => self.note(PEERS, FindingStatus::Bad, what),
                None => self.note(
                    PEERS,
                    FindingStatus::Bad,
                    format!("no subnet of {name} is known; see `overlayctl peer show {}`", ShellWord(&name)),
                ),
            }
        }
        Ok(())
    }

    /// Listens on the host's own address, which the default policy closes to containers.
    fn policy(&mut self) -> Result<(), CliError> {
        let own = self.status.host.addresses.iter().find(|it| self.is_of_its_family(it));
        let listener = own.ok_or(io::ErrorKind::AddrNotAvailable.into()).and_then(|own| TcpListener::bind((*own, 0)));
        let (status, why) = match listener.and_then(|it| Ok((it.local_addr()?, echo(it)))) {
            Err(error) => (FindingStatus::Bad, format!("cannot listen on this host's overlay address: {error}")),
            Ok((to, ())) => {
                match self.blocking_step((to, protocol::TCP, 0))?.filter(|it| it.outcome == TraceOutcome::Denied) {
                    None => {
                        (FindingStatus::Skipped, "it opens this host's ports, so there is no refusal to try".to_owned())
                    }
                    Some(step) if self.client.connect(to).is_err() => {
                        (FindingStatus::Ok, format!("{to} is refused: {}", step.text))
                    }
                    Some(step) => {
                        (FindingStatus::Bad, format!("{to} can be reached, and should not be: {}", step.text))
                    }
                }
            }
        };
        self.note("policy", status, why);
        Ok(())
    }
}

/// The first of a host's problems that may be why a packet is lost, and its fix.
pub(super) fn likely_cause(problems: Vec<Problem>) -> Option<(String, String)> {
    let fits = |problem: &Problem| ProblemCode::from_name(&problem.code).is_none_or(ProblemCode::may_stop_traffic);
    let problem = problems.into_iter().find(fits)?;
    Some((format!("the host reports that {}: {}", problem.what, problem.why), problem.next))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problem_that_leaves_traffic_alone_is_not_blamed() {
        let problem = |code: &&str| Problem {
            code: (*code).to_owned(),
            what: String::new(),
            why: String::new(),
            next: (*code).to_owned(),
        };
        let blamed = |codes: &[&str]| likely_cause(codes.iter().map(problem).collect()).map(|(_, next)| next);
        assert_eq!(blamed(&["METRICS_LISTEN", "NO_BACKUP", "PROXY_DOWN"]), None);
        for cause in ["DNS", "SYSCTL", "OF_A_NEWER_DAEMON"] {
            assert_eq!(blamed(&["CLOCK", cause]).as_deref(), Some(cause));
        }
    }
}
