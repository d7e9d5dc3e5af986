//! Checks whether the host's own firewall blocks DNS queries from containers to this host. If it does, dockerd must not
//! be pointed at our server, or all of its containers would lose name resolution.
//!
//! The rules are evaluated as `nft` lists them, against a UDP query as they would see it, after the daemon has
//! redirected it from port 53 to a free port. A condition that we do not understand may be either true or false.

use std::fs;
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::process::{Command, Stdio};

use overlay_control::{ApiError, Code};
use overlay_formats::ruleset::{ConntrackState, PacketDestination, PacketInterface, PacketPattern, network, tables};
use overlay_wire::Prefix;

/// The kernel's default range of ephemeral ports.
const EPHEMERAL_PORTS: RangeInclusive<u16> = 32_768..=60_999;
/// The default ranges of Docker's first networks.
const DOCKER_POOLS: [&str; 2] = ["172.16.0.0/12", "fd00::/8"];
/// The prefixes of the names of Docker's bridges.
const DOCKER_BRIDGES: [&str; 2] = ["docker", "br-"];

/// A DNS query as the input chains see it.
#[derive(Debug)]
struct DnsQuery {
    server: IpAddr,
    /// The possible destination ports. The daemon uses a different one after each start.
    ports: RangeInclusive<u16>,
    /// The possible source prefixes.
    clients: Vec<Prefix>,
}

/// The clients whose queries a chain drops.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BlockedClients {
    /// Some clients; a rule may admit others.
    ToSome,
    /// All clients.
    ToAll,
}

/// Refuses a server if an input chain drops all queries to it. If the chain may let only some through, returns advice
/// for the user.
///
/// # Errors
/// Names the chain and the rule that it lacks.
pub fn check(server: IpAddr) -> Result<Option<String>, ApiError> {
    let free = fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").unwrap_or_default();
    let query = DnsQuery {
        server,
        ports: port_range(&free).unwrap_or(EPHEMERAL_PORTS),
        clients: clients(&output_of("ip", &["-brief", "address", "show", "scope", "global"])),
    };
    let ruleset = output_of("nft", &["-s", "list", "ruleset"]);
    let Some((closed, chain)) = closed_chain(&ruleset, &query) else { return Ok(None) };
    let remedy = format!("`ufw allow to {server}`, or an equivalent rule in whatever manages the chain");
    if closed == BlockedClients::ToSome {
        let warning = format!(
            "next: if a container cannot resolve names, chain {chain} of the host's firewall drops its queries: {remedy}"
        );
        return Ok(Some(warning));
    }
    let why = format!("the host's firewall drops them: chain {chain} has no rule that accepts packets to {server}");
    let next = format!("{remedy}; or leave names out: --no-dns");
    Err(ApiError::new(Code::Conflict, "containers could not send DNS queries to this host", why, next))
}

/// A program's output, or nothing if it cannot run, in which case no obstacle is known.
fn output_of(program: &str, args: &[&str]) -> String {
    let mut command = Command::new(program);
    command.args(args).stdin(Stdio::null()).stderr(Stdio::null());
    command.env("PATH", "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
    command.output().map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default()
}

/// The prefixes that Docker's containers may be in, given one line per host interface with its addresses.
fn clients(interfaces: &str) -> Vec<Prefix> {
    let bridges = interfaces.lines().filter(|line| DOCKER_BRIDGES.iter().any(|start| line.starts_with(start)));
    DOCKER_POOLS.into_iter().chain(bridges.flat_map(str::split_whitespace)).filter_map(network).collect()
}

fn port_range(setting: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = setting.trim().split_once('\t')?;
    Some(first.parse().ok()?..=last.parse().ok()?)
}

/// The input chain that drops the most queries. firewalld is skipped, because it has a zone for Docker's interfaces.
fn closed_chain(ruleset: &str, query: &DnsQuery) -> Option<(BlockedClients, String)> {
    let packet = PacketPattern {
        input: PacketInterface::StartingWith(&DOCKER_BRIDGES),
        output: PacketInterface::Other,
        sources: &query.clients,
        destination: PacketDestination::Local(query.server),
        ports: query.ports.clone(),
        tracking: ConntrackState::Translated,
    };
    let mut found: Option<(BlockedClients, String)> = None;
    for table in tables(ruleset).iter().filter(|table| table.name != "firewalld") {
        for (chain, _) in table.chains_at("input") {
            let verdicts = table.udp_verdicts(chain, &packet);
            if !verdicts.accepted || verdicts.dropped {
                let closed = if verdicts.accepted { BlockedClients::ToSome } else { BlockedClients::ToAll };
                found = found.max(Some((closed, format!("{} {} {chain}", table.family, table.name))));
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    /// As ufw writes it, shortened.
    const UFW: &str = r#"table ip filter {
	chain INPUT {
		type filter hook input priority filter; policy drop;
		counter jump ufw-before-input
		counter jump ufw-reject-input
	}

	chain ufw-before-input {
		iifname "lo" counter accept
		ct state related,established counter accept
		ct state invalid counter drop
		meta l4proto icmp icmp type echo-request counter accept
		udp sport 67 udp dport 68 counter accept
		counter jump ufw-not-local
		ip daddr 224.0.0.251 udp dport 5353 counter accept
		counter jump ufw-user-input
	}

	chain ufw-not-local {
		fib daddr type local counter return
		limit rate 3/minute burst 10 packets counter log prefix "[UFW BLOCK] "
		counter drop
	}

	chain ufw-user-input {
		tcp dport 22 counter jump ufw-user-limit-accept
		RULE
	}

	chain ufw-user-limit-accept {
		counter accept
	}
}
"#;

    /// As iptables-services writes it.
    const REJECTING: &str = r#"table ip filter {
	chain INPUT {
		type filter hook input priority filter; policy accept;
		ct state related,established counter accept
		meta l4proto icmp counter accept
		iifname "lo" counter accept
		udp sport 123 counter accept
		meta l4proto tcp ct state new tcp dport 22 counter accept
		counter reject with icmp type host-prohibited
	}
}
"#;

    fn query(server: &str) -> DnsQuery {
        let interfaces = "eth0 UP 192.0.2.2/24 \nbr-9f2c DOWN 10.99.0.1/24 \n";
        DnsQuery { server: server.parse().unwrap(), ports: EPHEMERAL_PORTS, clients: clients(interfaces) }
    }

    fn closed(ruleset: &str) -> Option<BlockedClients> {
        closed_chain(ruleset, &query("10.42.1.1")).map(|(closed, _)| closed)
    }

    #[test]
    fn chain_is_closed_until_a_rule_lets_questions_in() {
        for (rule, expected) in [
            ("tcp dport 53 counter accept", Some(BlockedClients::ToAll)),
            ("ip daddr 10.42.1.2 counter accept", Some(BlockedClients::ToAll)),
            ("ip daddr != { 10.42.1.1, 10.42.1.2 } accept", Some(BlockedClients::ToAll)),
            ("ct state vmap { invalid : drop, established : accept }", Some(BlockedClients::ToAll)),
            ("iifname \"docker0\" counter accept", Some(BlockedClients::ToSome)),
            ("iifname { \"lo\", \"docker0\" } accept", Some(BlockedClients::ToSome)),
            ("ip saddr @known accept", Some(BlockedClients::ToSome)),
            ("meta protocol . meta l4proto vmap { ip . udp : jump a }", Some(BlockedClients::ToSome)),
            ("ip daddr 10.42.1.1 counter accept", None),
            ("ip daddr { 10.42.0.0/16, 10.43.0.1 } accept", None),
            ("meta l4proto { tcp, udp } th dport 1024-65535 accept comment \"no drop\"", None),
            // The rules see another port than 53.
            ("udp dport 53 counter accept", Some(BlockedClients::ToAll)),
            ("udp dport 41233 counter accept", Some(BlockedClients::ToSome)),
            ("udp dport { 67, 1024-65535} counter accept", None),
            ("ct status dnat counter accept", None),
            // Docker's containers come from elsewhere.
            ("iifname \"tailscale0\" accept", Some(BlockedClients::ToAll)),
            ("iifname \"br-*\" accept", Some(BlockedClients::ToSome)),
            ("iifname != \"eth0\" accept", None),
            ("ip saddr { 192.0.2.0/24, 10.98.0.7 } accept", Some(BlockedClients::ToAll)),
            ("ip saddr 172.17.0.0/16 accept", Some(BlockedClients::ToSome)),
            ("ip saddr 10.99.0.0/16 accept", Some(BlockedClients::ToSome)),
        ] {
            assert_eq!(closed(&UFW.replace("RULE", rule)), expected, "{rule}");
        }
    }

    #[test]
    fn chain_that_rejects_the_rest_is_named() {
        assert_eq!(
            closed_chain(REJECTING, &query("10.42.1.1")),
            Some((BlockedClients::ToAll, "ip filter INPUT".to_owned()))
        );
        assert_eq!(closed_chain(REJECTING, &query("fd42:0:0:1::1")), None, "it is asked about IPv4 alone");
        for header in ["inet firewalld {", "inet firewalld { # progname firewalld"] {
            let other = "table ip other {\n}\n".to_owned();
            assert_eq!(closed(&(other + &REJECTING.replace("ip filter {", header))), None, "{header}");
        }
        assert_eq!(closed(&REJECTING.replace("counter reject", "ip saddr 192.0.2.1 counter reject")), None);
        // One table's rule opens no other.
        let open = UFW.replace("RULE", "ip daddr 10.42.1.1 accept");
        assert_eq!(closed(&(open + REJECTING)), Some(BlockedClients::ToAll));
    }
}
