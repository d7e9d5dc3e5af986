//! The ports and paths that the host's other firewalls close, for `status` and `trace`.
//!
//! The plumbing reports the chains that drop by default. This also finds a rule that closes one port, and knows the proxy's ports.
//! The rules are read only when somebody asks.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use overlay_control::ProblemCode;
use overlay_control::api::{PROXY_NAME, PortProtocol, Problem};
use overlay_formats::ruleset::{self, ConntrackState, NftTable, PacketDestination, PacketInterface, PacketPattern};
use overlay_plumbing::firewall::{self, COMMENT, forward, legacy};
use overlay_plumbing::{PlumbingError, PlumbingHandle};
use overlay_wire::Prefix;
use overlay_wire::service::visitor::VisitorEntry;

use crate::requests::endpoints::engines::is_of_docker;
use crate::sites::SiteState;
use crate::state::settings::DaemonSettings;

/// How long a reading stays in use. Any local user can ask for a status.
const MAX_AGE: Duration = Duration::from_secs(1);
/// How long a request waits for a reading before it goes on with the last one. A member waits 700 ms for its trace.
const READ_TIMEOUT: Duration = Duration::from_millis(300);
/// The ports that visitors call, in the order of a proxy's `ports`.
const WEB_PORTS: [u16; 2] = [80, 443];
/// The source of the certificate of a site that speaks plain HTTP.
const NO_CERTIFICATE: &str = "none";
/// Stands for the link of any container.
const CONTAINER: PacketInterface<'static> = PacketInterface::Named("ov0000000000");

/// Reads the other firewalls on request.
#[derive(Debug)]
pub(crate) struct FirewallReader {
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) sites: Arc<SiteState>,
    /// The end of the last reading. It is locked during a reading.
    pub(crate) read_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    pub(crate) latest: ArcSwap<BlockedTraffic>,
}

/// The traffic that other firewalls drop.
#[derive(Debug, Default)]
pub(crate) struct BlockedTraffic {
    /// The proxy's ports, as visitors call them.
    pub(crate) web_ports: Vec<u16>,
    /// The problems for those among them that a site needs.
    pub(crate) web: Vec<Problem>,
    /// The underlay's UDP port.
    pub(crate) underlay: Option<ClosedPort>,
    /// The queries of containers to this host's DNS server.
    pub(crate) names: Option<ClosedPort>,
    /// The packets between containers and the TUN.
    pub(crate) forwarded_v4: Option<Problem>,
    pub(crate) forwarded_v6: Option<Problem>,
    /// The rules that were read.
    pub(crate) listing: String,
}

/// A closed port of the daemon.
#[derive(Debug)]
pub(crate) struct ClosedPort {
    pub(crate) problem: Problem,
    /// Whether the chain drops by default, so that the plumbing reports it.
    is_by_default: bool,
}

/// The ports that must be open.
#[derive(Debug, Default)]
struct NeededPorts {
    /// The name of the daemon's own tables.
    table: String,
    tun: String,
    own_prefixes: Vec<Prefix>,
    is_node: bool,
    /// The host's addresses outside the overlay, of one family.
    addresses: Vec<IpAddr>,
    underlay_port: u16,
    dns_server: Option<SocketAddr>,
    web_ports: Vec<WebPort>,
}

#[derive(Debug, Clone, Copy)]
struct WebPort {
    /// The port that visitors call, and the one at which the proxy listens.
    public_port: u16,
    own: u16,
    /// Whether a site is served at no other.
    is_needed: bool,
}

/// An input chain of another firewall.
struct InputChain<'a> {
    table: &'a NftTable<'a>,
    name: &'a str,
    drops_by_default: bool,
}

impl FirewallReader {
    /// Reads the rules again, unless that has just been done.
    pub(crate) async fn refresh(self: &Arc<Self>) {
        // A node has very many rules, and its proxies are pods.
        if self.settings.config.load().node.is_kubernetes_node {
            return;
        }

        let reader = Arc::clone(self);
        let reading = async move {
            let mut read_at = Arc::clone(&reader.read_at).lock_owned().await;
            if read_at.is_some_and(|at| at.elapsed() < MAX_AGE) {
                return;
            }

            let needs = reader.needs().await;
            let work = move || {
                // The plumbing reports an `nft` that fails.
                let listing = reader.listing(&needs.table).unwrap_or_default();
                let blocked = BlockedTraffic::find(&ruleset::tables(&listing), &needs);
                reader.latest.store(Arc::new(BlockedTraffic { listing, ..blocked }));
                *read_at = Some(Instant::now());
            };
            let _ = tokio::task::spawn_blocking(work).await;
        };
        let _ = tokio::time::timeout(READ_TIMEOUT, reading).await;
    }

    /// All rules, or none if no other firewall can be in the way.
    fn listing(&self, ours: &str) -> Result<String, PlumbingError> {
        let chains = firewall::chains()?;
        let tables = ruleset::tables(&chains);
        let mut foreign = tables.iter().filter(|table| !is_named_after(table, ours));
        let filters =
            |table: &NftTable<'_>| table.chains_at("input").chain(table.chains_at("forward")).next().is_some();
        if foreign.any(filters) || legacy::may_have_filter() { firewall::ruleset() } else { Ok(String::new()) }
    }

    async fn needs(&self) -> NeededPorts {
        let servers = self.plumbing.read(|plumber| plumber.servers().to_vec()).await.unwrap_or_default();
        let asks_directly = |endpoint: &String| endpoint != PROXY_NAME && !is_of_docker(endpoint);
        let has_containers = self.plumbing.local_attachments().borrow().keys().any(asks_directly);
        let dns_server = servers.iter().find(|server| has_containers && server.protocol == PortProtocol::Udp);

        let mut addresses = self.plumbing.host_boundary().borrow().addresses.clone();
        addresses.retain(|address| !address.is_loopback());
        if addresses.iter().any(IpAddr::is_ipv4) {
            addresses.retain(IpAddr::is_ipv4);
        }

        let host = self.plumbing.read(|plumber| (plumber.config().own_prefixes.clone(), plumber.config().is_node));
        let (own_prefixes, is_node) = host.await.unwrap_or_default();
        let config = self.settings.config.load();
        NeededPorts {
            own_prefixes,
            is_node,
            table: config.plumbing.nft_table.clone(),
            tun: config.overlay.interface.clone(),
            addresses,
            underlay_port: config.overlay.listen_port,
            dns_server: dns_server.map(|server| server.address),
            web_ports: self.web_ports(&config.node.name),
        }
    }

    /// The ports of this host's proxy, if it listens on all addresses. Port 80 may be closed on purpose if it only redirects.
    fn web_ports(&self, host: &str) -> Vec<WebPort> {
        let plan = self.sites.plan.load();
        let Some(listener) = plan.facts.listeners.iter().find(|it| it.host == host && it.is_running) else {
            return Vec::new();
        };

        let inner_domain = format!(".{}", self.sites.tables.borrow().domain);
        let served = plan.list.sites.iter().filter(|site| !site.is_waiting && site.proxies.contains(&listener.proxy));
        let served = served.filter(|site| {
            let is_range = |visitor: &String| matches!(visitor.parse(), Ok(VisitorEntry::Range(_)));
            !site.is_private && (site.visitors.is_empty() || site.visitors.iter().any(is_range))
        });
        let mut needed = [false; 2];
        for site in served.filter(|site| !site.name.ends_with(&inner_domain)) {
            let has_tls = site.certificate != NO_CERTIFICATE;
            needed[usize::from(has_tls)] = true;
        }
        (0..2)
            .map(|at| WebPort { public_port: WEB_PORTS[at], own: listener.ports[at], is_needed: needed[at] })
            .collect()
    }
}

impl BlockedTraffic {
    fn find(tables: &[NftTable<'_>], needs: &NeededPorts) -> Self {
        let chains: Vec<InputChain<'_>> = input_chains(tables, &needs.table).collect();
        let inner_links = ["lo", "docker", "ov*", needs.tun.as_str()];
        let from_outside = |address: &IpAddr, port: u16| PacketPattern {
            input: PacketInterface::NotStartingWith(&inner_links),
            output: PacketInterface::Other,
            sources: &[],
            destination: PacketDestination::Local(*address),
            ports: port..=port,
            tracking: ConntrackState::New,
        };
        let closing = |protocol: PortProtocol, port: u16| {
            let closes = |chain: &&InputChain<'_>| {
                needs.addresses.iter().all(|address| chain.drops(protocol, &from_outside(address, port)))
            };
            chains.iter().find(closes).filter(|_| !needs.addresses.is_empty())
        };

        let mut blocked = Self {
            underlay: closing(PortProtocol::Udp, needs.underlay_port).map(|it| it.underlay(needs.underlay_port)),
            names: needs.dns_server.and_then(|server| chains.iter().find_map(|chain| chain.names(server))),
            forwarded_v4: forwarding(tables, needs, |table| table.sees(true)),
            forwarded_v6: forwarding(tables, needs, |table| table.sees(false)),
            ..Self::default()
        };
        for port in &needs.web_ports {
            let Some(chain) = closing(PortProtocol::Tcp, port.own) else { continue };
            blocked.web_ports.push(port.public_port);
            blocked.web.extend(port.is_needed.then(|| chain.web(port.own)));
        }
        blocked
    }
}

impl ClosedPort {
    /// Its problem, unless the plumbing reports that.
    pub(crate) fn unreported_problem(&self) -> Option<Problem> {
        (!self.is_by_default).then(|| self.problem.clone())
    }
}

impl InputChain<'_> {
    fn drops(&self, protocol: PortProtocol, packet: &PacketPattern<'_>) -> bool {
        let verdicts = match protocol {
            PortProtocol::Tcp => self.table.tcp_verdicts(self.name, packet),
            PortProtocol::Udp => self.table.udp_verdicts(self.name, packet),
        };
        !verdicts.accepted
    }

    fn web(&self, port: u16) -> Problem {
        Problem {
            code: ProblemCode::ProxyBlocked.into(),
            what: "visitors cannot reach the proxy on this host".to_owned(),
            why: format!("{self} drops connections to TCP port {port}"),
            next: self.open_port_command("tcp", port),
        }
    }

    fn underlay(&self, port: u16) -> ClosedPort {
        let problem = Problem {
            code: ProblemCode::InputDropped.into(),
            what: format!("{self} on this host drops packets to UDP port {port}"),
            why: "other hosts and devices send to that port".to_owned(),
            next: self.open_port_command("udp", port),
        };
        ClosedPort { problem, is_by_default: self.drops_by_default }
    }

    /// The closure of the DNS server, whose port the chain sees in place of port 53.
    fn names(&self, server: SocketAddr) -> Option<ClosedPort> {
        let query = PacketPattern {
            input: CONTAINER,
            output: PacketInterface::Other,
            sources: &[],
            destination: PacketDestination::Local(server.ip()),
            ports: server.port()..=server.port(),
            tracking: ConntrackState::Translated,
        };
        let problem = Problem {
            code: ProblemCode::Firewall.into(),
            what: format!("{self} drops containers' queries to {}", server.ip()),
            why: "they get no DNS responses from this host".to_owned(),
            next: self.open_port_command("udp", server.port()),
        };
        self.drops(PortProtocol::Udp, &query).then_some(ClosedPort { problem, is_by_default: self.drops_by_default })
    }

    /// The command that opens a port.
    fn open_port_command(&self, protocol: &str, port: u16) -> String {
        let NftTable { family, name: table, chains, .. } = self.table;
        if *table == "firewalld" {
            format!("firewall-cmd --permanent --add-port={port}/{protocol} && firewall-cmd --reload")
        } else if chains.keys().any(|chain| chain.starts_with("ufw")) {
            format!("ufw prepend allow {port}/{protocol}")
        } else if self.name == "INPUT" && *family != "inet" {
            let variant = if table.starts_with("legacy-") { "-legacy" } else { "" };
            format!("{family}tables{variant} -I INPUT -p {protocol} --dport {port} -j ACCEPT")
        } else {
            format!("nft insert rule {family} {table} {} {protocol} dport {port} accept comment {COMMENT}", self.name)
        }
    }
}

impl std::fmt::Display for InputChain<'_> {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "chain {} of table {} {}", self.name, self.table.family, self.table.name)
    }
}

/// The input chains outside the tables that are named after `ours`.
fn input_chains<'a>(tables: &'a [NftTable<'a>], ours: &'a str) -> impl Iterator<Item = InputChain<'a>> {
    tables.iter().filter(move |table| !is_named_after(table, ours)).flat_map(|table| {
        let chains = table.chains_at("input");
        chains.map(move |(name, chain)| InputChain { table, name, drops_by_default: chain.drops_by_default() })
    })
}

fn is_named_after(table: &NftTable<'_>, ours: &str) -> bool {
    table.name.strip_prefix(ours).is_some_and(|ending| ending.is_empty() || ending.starts_with('-'))
}

/// The first forward chain among some tables that drops the overlay's packets.
fn forwarding(
    tables: &[NftTable<'_>],
    needs: &NeededPorts,
    is_selected: impl Fn(&&NftTable<'_>) -> bool,
) -> Option<Problem> {
    let NeededPorts { table, tun, own_prefixes, is_node, .. } = needs;
    let host = forward::ForwardingHost { table, tun, own_prefixes, is_node: *is_node };
    let mut selected = tables.iter().filter(is_selected);
    selected.find_map(|table| forward::problems(std::slice::from_ref(table), host).pop())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn blocked(policy: &str, rules: &[&str]) -> BlockedTraffic {
        let rules = rules.join("\n");
        let listing = format!(
            "table ip filter {{\nchain INPUT {{\ntype filter hook input priority 0; policy {policy};\n{rules}\n}}\n}}\n"
        );
        let needs = NeededPorts {
            table: "overlay".to_owned(),
            tun: "overlay0".to_owned(),
            own_prefixes: vec!["10.42.1.0/24".parse().unwrap()],
            is_node: false,
            addresses: vec![[192, 0, 2, 1].into()],
            underlay_port: 51821,
            dns_server: Some(([10, 42, 1, 1], 5353).into()),
            web_ports: WEB_PORTS.map(|port| WebPort { public_port: port, own: port, is_needed: port == 443 }).into(),
        };
        BlockedTraffic::find(&ruleset::tables(&listing), &needs)
    }

    #[test]
    fn web_port_is_blocked_only_if_no_visitor_can_get_in() {
        let usual = ["iifname \"lo\" accept", "ct state established,related accept", "tcp dport 22 accept"];
        for (policy, rules, ports) in [
            ("accept", &[][..], &[][..]),
            ("accept", &["tcp dport 443 drop"], &[443]),
            ("accept", &["udp dport 443 drop", "ip saddr 198.51.100.7 drop"], &[]),
            ("accept", &["tcp dport 443 ct state new limit rate over 9/second drop"], &[]),
            ("drop", &usual, &[80, 443]),
            ("drop", &["udp dport 443 accept", "tcp dport 80 accept"], &[443]),
            ("drop", &["iifname \"eth0\" tcp dport { 80, 443 } ct state new accept"], &[]),
            ("drop", &["ip saddr 198.51.100.0/24 tcp dport 443 accept"], &[80]),
        ] {
            let found = blocked(policy, rules);
            assert_eq!(found.web_ports, ports, "{rules:?}");
            assert_eq!(found.web.len(), usize::from(ports.contains(&443)), "{rules:?}");
        }
    }

    #[test]
    fn rule_against_the_queries_of_containers_closes_only_dns() {
        let found = blocked("accept", &["iifname \"ov*\" meta l4proto udp reject"]);
        assert!(found.names.is_some() && found.underlay.is_none());
        assert!(blocked("accept", &["iifname \"eth0\" meta l4proto udp reject"]).names.is_none());
    }

    #[test]
    fn rule_against_the_udp_port_is_reported_and_a_default_is_left_to_the_plumbing() {
        let problem = |policy, rules| blocked(policy, rules).underlay.expect("it is closed").unreported_problem();
        let by_rule = problem("accept", &["udp dport 51821 drop"][..]).expect("a problem");
        assert_eq!(by_rule.next, "iptables -I INPUT -p udp --dport 51821 -j ACCEPT");
        assert_eq!(problem("drop", &[][..]), None);
    }
}
