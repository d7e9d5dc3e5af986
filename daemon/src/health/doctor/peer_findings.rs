//! The answers of one peer to on-demand probes, and the checks that are pure functions of them.

use std::net::SocketAddr;
use std::time::Duration;

use overlay_wire::Encapsulation;
use overlay_wire::ShellWord;

use super::outcome::DoctorCheck;

/// The results of probing one peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PeerFindings {
    /// Its name.
    pub peer: String,
    /// Its underlay address.
    pub endpoint: Option<SocketAddr>,
    /// The relay or stream that reaches it, as in `via h1`.
    pub bypass: Option<String>,
    /// Why it has no direct path, if it has none.
    pub no_path: Option<NoPath>,
    /// The UDP port; absent for a foreign peer, which answers no probes of ours.
    pub udp: Option<UdpProbeResult>,
    /// The data path, one entry for each protocol that carries packets.
    pub data: Vec<EchoResult>,
    /// A plain encapsulation that is configured and not in use.
    pub plain_unused: Option<Encapsulation>,
    /// Sizes; absent when nothing came back.
    pub sizes: Option<PathSizes>,
    /// Why its clock is not known, if so.
    pub no_clock: Option<String>,
}

/// Why a member is not reachable.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct NoPath {
    /// The explanation.
    pub why: String,
    /// The suggested next step.
    pub next: String,
    /// The kind of cause.
    pub cause: NoPathCause,
}

/// The known cause of a member being unreachable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NoPathCause {
    /// TCP passes and UDP does not.
    NoUdp,
    /// Both ends are behind NAT, so a refusal may come from the peer's router.
    Nats,
    /// It was never heard from, and has only private addresses in networks that this host is not connected to.
    Elsewhere,
    /// The two hosts have no address family in common.
    Families,
    /// Other members reach it, so it runs and its port is open to them.
    Path,
    /// Nothing answers.
    Silence,
    /// This host refuses its release.
    TooOld,
}

/// The result of probing the peer's UDP port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UdpProbeResult {
    /// It answered.
    Answered {
        /// The round-trip time.
        round_trip: Duration,
    },
    /// Its host answered that nobody listens there.
    Refused,
    /// Nothing came back.
    Silent {
        /// Whether datagrams that the peer sends on its own arrive here.
        heard: bool,
    },
}

/// The protocol that carries packets to a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CarrierProtocol {
    /// WireGuard in the UDP port.
    Wireguard,
    /// GRE, protocol 47.
    Gre,
    /// IPv4 in IP, protocol 4.
    Ipv4,
    /// IPv6 in IP, protocol 41.
    Ipv6,
}

impl CarrierProtocol {
    /// Its name in findings.
    #[must_use]
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Wireguard => "WireGuard",
            Self::Gre => "GRE (protocol 47)",
            Self::Ipv4 => "IPv4 in IP (protocol 4)",
            Self::Ipv6 => "IPv6 in IP (protocol 41)",
        }
    }

    fn protocol(self) -> Option<u8> {
        match self {
            Self::Wireguard => None,
            Self::Gre => Some(47),
            Self::Ipv4 => Some(4),
            Self::Ipv6 => Some(41),
        }
    }
}

/// The result of echo requests over one protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EchoResult {
    /// The protocol.
    pub carrier: CarrierProtocol,
    /// Echoes sent.
    pub sent: u32,
    /// Echoes that came back.
    pub answered: u32,
    /// Whether packets that the peer sends on its own arrive here.
    pub heard: bool,
}

/// The expected and measured packet sizes on a path.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PathSizes {
    /// The inner MTU advertised to senders, in bytes.
    pub advertised: u16,
    /// The largest inner packet that came back.
    pub largest: u16,
    /// Bytes that the encapsulation in use adds.
    pub overhead: u16,
    /// The route to the peer in `ip route` syntax, if one was found.
    pub route: Option<String>,
}

/// The checks of a peer that was asked.
#[must_use]
pub(crate) fn checks(peer_findings: &PeerFindings) -> Vec<DoctorCheck> {
    let mut checks = vec![udp(peer_findings)];
    checks.extend(peer_findings.data.iter().map(|data| check_data_path(peer_findings, data)));
    if peer_findings.data.is_empty() {
        checks.push(DoctorCheck::skipped("peer-data", no_data(peer_findings)));
    }
    if let Some(kind) = peer_findings.plain_unused {
        let why = format!(
            "{kind} is configured and WireGuard in use, so it was not probed; `overlayctl peer show {}` says why",
            ShellWord(&peer_findings.peer)
        );
        checks.push(DoctorCheck::skipped("peer-data", why));
    }
    checks.push(match peer_findings.udp {
        Some(_) => sizes(&peer_findings.peer, peer_findings.sizes.as_ref()),
        None => DoctorCheck::skipped(
            "peer-mtu",
            format!(
                "{} is a foreign peer, so its path cannot be measured; if large packets vanish, give its address a route with \
                 a smaller MTU: `ip route replace ADDRESS via GATEWAY mtu 1400`",
                peer_findings.peer
            ),
        ),
    });
    checks
}

fn name_and_endpoint(peer_findings: &PeerFindings) -> String {
    peer_findings
        .endpoint
        .map_or_else(|| peer_findings.peer.clone(), |endpoint| format!("{} ({endpoint})", peer_findings.peer))
}

fn udp(peer_findings: &PeerFindings) -> DoctorCheck {
    let name = "peer-udp";
    let peer = &peer_findings.peer;
    let port = peer_findings.endpoint.map_or(0, |endpoint| endpoint.port());
    // A refusal proves that the address is reachable.
    let says_all = |no: &&NoPath| match no.cause {
        NoPathCause::NoUdp | NoPathCause::Nats | NoPathCause::Families | NoPathCause::TooOld => true,
        NoPathCause::Elsewhere => peer_findings.udp != Some(UdpProbeResult::Refused),
        NoPathCause::Path => peer_findings.udp == Some(UdpProbeResult::Silent { heard: false }),
        NoPathCause::Silence => false,
    };
    let known = peer_findings.no_path.as_ref().filter(says_all);
    let tried = peer_findings.no_path.as_ref().map_or_else(String::new, |no| format!(" ({})", no.why));
    match peer_findings.udp {
        None => DoctorCheck::skipped(name, format!("{peer} is a foreign peer and answers no probes of overlayd")),
        Some(UdpProbeResult::Answered { round_trip }) if peer_findings.bypass.is_some() => {
            let (path, ms) = (peer_findings.bypass.as_deref().unwrap_or_default(), round_trip.as_secs_f64() * 1000.0);
            let (why, next) = peer_findings.no_path.as_ref().map_or(("", ""), |no| (&no.why, &no.next));
            DoctorCheck::ok(
                name,
                format!(
                    "{peer} answers ({path}) within {ms:.1} ms, but not directly: {why}; for a direct path, {next}"
                ),
            )
        }
        _ if peer_findings.endpoint.is_none() => DoctorCheck::advised(
            name,
            format!("no address of {peer} is known here and it has not called"),
            format!("give it an endpoint on this host, or start overlayd on {peer}"),
        ),
        Some(UdpProbeResult::Answered { round_trip }) => {
            let ms = round_trip.as_secs_f64() * 1000.0;
            DoctorCheck::ok(
                name,
                format!("{} answers on UDP port {port} within {ms:.1} ms", name_and_endpoint(peer_findings)),
            )
        }
        Some(UdpProbeResult::Refused | UdpProbeResult::Silent { .. }) if known.is_some() => {
            let (why, next) = known.map_or(("", ""), |no| (&no.why, &no.next));
            DoctorCheck::advised(name, format!("{peer} does not answer: {why}"), next)
        }
        Some(UdpProbeResult::Refused) => DoctorCheck::advised(
            name,
            format!(
                "{} says that nobody listens on UDP port {port}: overlayd is not running there",
                name_and_endpoint(peer_findings)
            ),
            format!("on {peer}: `systemctl start overlayd`, and compare overlay.listen_port with the endpoint here"),
        ),
        Some(UdpProbeResult::Silent { heard: true }) => DoctorCheck::advised(
            name,
            format!(
                "{} does not answer on UDP port {port}, but its own datagrams arrive: the port is closed in its firewall \
                 or on the way there",
                name_and_endpoint(peer_findings)
            ),
            open_port(peer, port),
        ),
        Some(UdpProbeResult::Silent { heard: false }) => DoctorCheck::advised(
            name,
            format!(
                "{} does not answer on UDP port {port} and nothing comes from it{tried}: the port is closed on the way, its \
                 host is down, or one of the two does not list the other's identity",
                name_and_endpoint(peer_findings)
            ),
            format!("{}; on {peer}: `overlayctl status`", open_port(peer, port)),
        ),
    }
}

fn open_port(peer: &str, port: u16) -> String {
    format!(
        "on {peer}: `ufw allow {port}/udp`, `firewall-cmd --add-port={port}/udp`, or a rule `udp dport {port} accept` in \
         the input chain that `nft list ruleset` shows; then in the network between"
    )
}

fn check_data_path(peer_findings: &PeerFindings, data: &EchoResult) -> DoctorCheck {
    let name = "peer-data";
    let (peer, carrier) = (&peer_findings.peer, data.carrier.name());
    if data.answered > 0 {
        let why = format!("{} of {} echoes through {carrier} came back from {peer}", data.answered, data.sent);
        return DoctorCheck::ok(name, why);
    }
    let lost = format!("none of {} echoes through {carrier} came back from {peer}", data.sent);
    let direction = if data.heard {
        "its own packets arrive, so they are dropped on the way there"
    } else {
        "nothing comes from it"
    };
    let Some(protocol) = data.carrier.protocol() else {
        return match peer_findings.udp {
            Some(UdpProbeResult::Answered { .. }) => DoctorCheck::advised(
                name,
                format!("{lost}, though the UDP port answers: the handshake fails, or {peer} does not forward"),
                format!("on {peer}: `overlayctl doctor` and `overlayctl status`, which counts what it drops and why"),
            ),
            _ => DoctorCheck::skipped(name, format!("{lost}; it needs the UDP port, see above")),
        };
    };
    DoctorCheck::advised(
        name,
        format!("{lost}; {direction}: IP protocol {protocol} is dropped by a firewall or by the network between"),
        format!(
            "open IP protocol {protocol} on both hosts, as with a rule `meta l4proto {protocol} accept`; where the network \
             drops it: `overlayctl peer set {} encapsulation=wireguard`",
            ShellWord(&peer)
        ),
    )
}

fn no_data(peer_findings: &PeerFindings) -> String {
    let peer = &peer_findings.peer;
    match peer_findings.udp {
        None => {
            format!("{peer} has no address that must answer an echo; try `overlayctl ping ADDRESS` with one of its")
        }
        Some(_) => {
            format!("{peer} has announced no prefix of a family that this host has, so no echo can be sent to it")
        }
    }
}

/// The checks of the paths to several members: one for each that loses large packets, or one for all.
#[must_use]
pub(crate) fn paths(paths: &[(String, PathSizes)]) -> Vec<DoctorCheck> {
    let narrow = paths.iter().filter(|(_, sizes)| sizes.largest < sizes.advertised);
    let mut checks: Vec<DoctorCheck> = narrow.map(|(peer, found)| sizes(peer, Some(found))).collect();
    if checks.is_empty() && !paths.is_empty() {
        let names: Vec<&str> = paths.iter().map(|(peer, _)| peer.as_str()).collect();
        checks
            .push(DoctorCheck::ok("peer-mtu", format!("packets of the inner MTU come back from {}", names.join(", "))));
    }
    checks
}

fn sizes(peer: &str, found: Option<&PathSizes>) -> DoctorCheck {
    let name = "peer-mtu";
    let Some(PathSizes { advertised, largest, overhead, route }) = found else {
        return DoctorCheck::skipped(name, format!("nothing came back from {peer}, so sizes were not tried"));
    };
    if largest >= advertised {
        return DoctorCheck::ok(name, format!("packets of {advertised} bytes, the inner MTU, come back from {peer}"));
    }
    let why = format!(
        "packets of {largest} bytes come back from {peer}, larger ones vanish though up to {advertised} are allowed: a router \
         on the way has a smaller MTU and its \"too big\" messages do not arrive"
    );
    let let_through = "let ICMP type 3 (IPv4) and ICMPv6 type 2 through along the path";
    let advice = match route {
        // The daemon picks up the route's MTU from the kernel within a second.
        Some(route) => format!(
            "{let_through}; until then, here and likewise on {peer}: `ip route replace {route} mtu {}`, undone by `ip route \
             del {route}`",
            largest.saturating_add(*overhead)
        ),
        None => let_through.to_owned(),
    };
    DoctorCheck::advised(name, why, advice)
}
