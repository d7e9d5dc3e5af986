//! The nft rules that keep connections from getting around the policy's rules about HTTP requests.
//! A port that such a rule covers is called *guarded*.
//!
//! Two paths lead to a container without passing the daemon. The host's own packets are routed into the TUN instead, and those of a
//! neighbour on a bridge are dropped.
//!
//! A connection cannot change its path. So one that the daemon has answered is marked in conntrack, and stays with the daemon
//! whatever becomes of the rule. An older one stays direct under a rule in audit mode, and otherwise can only finish its response.

mod refused;

use std::ops::RangeInclusive;

use overlay_control::api::RELAY_MARK;
use overlay_dataplane::AddressSet;
use overlay_dataplane::policy::{GuardedPorts, HostPolicy};
use overlay_wire::Prefix;

use crate::PlumbingConfig;
use crate::desired::{PacketMark, may_be_host};
use crate::nft::line;

/// The lengths of a TCP header, in words of four bytes.
const TCP_HEADER_WORDS: RangeInclusive<u8> = 5..=15;
const IPV4_HEADER_BYTES: u8 = 20;

/// The ports at which the host's own calls must pass the daemon. A rule about requests covers those calls, or it covers other
/// clients and the policy refuses the host. A Kubernetes node always reaches its pods.
pub(crate) fn ports_guarded_for_host(config: &PlumbingConfig, policy: &HostPolicy) -> Vec<GuardedPorts> {
    if policy.is_node() {
        return Vec::new();
    }

    let mut guarded =
        policy.guarded_for_host(|sources| may_be_host(config, sources) || may_be_gateway(config, sources));
    guarded.extend(refused::ports(config, policy));
    guarded
}

/// Whether a range lies in this host's prefix. The host has the gateway's address of each engine's network there.
fn may_be_gateway(config: &PlumbingConfig, sources: &AddressSet) -> bool {
    let AddressSet::Prefixes(prefixes) = sources else { return true };
    let mut ranges = prefixes.iter().filter(|prefix| **prefix != Prefix::host(prefix.addr()));
    ranges.any(|range| config.own_prefixes.iter().any(|own| own.covers(range)))
}

/// The matches for packets to guarded ports. Lists are written out, because they are short and anonymous sets are slow to load.
fn matches<'a>(guarded: impl Iterator<Item = &'a GuardedPorts>) -> Vec<String> {
    let of_rule = |it: &'a GuardedPorts| {
        it.to.iter().flat_map(|to| {
            let family = if to.is_ipv4() { "ip" } else { "ip6" };
            it.ports.iter().map(move |ports| format!("{family} daddr {to} tcp dport {ports}"))
        })
    };
    let mut all: Vec<String> = guarded.flat_map(of_rule).collect();
    all.sort_unstable();
    all.dedup();
    all
}

/// Writes the chains that mark the host's packets. They come after the translation of published ports.
///
/// Health checks carry the daemon's mark, and go straight to the instance.
pub(super) fn host_chains(text: &mut String, config: &PlumbingConfig, guarded: &[GuardedPorts]) {
    let PacketMark { value, mask } = PacketMark::of_guarded(config);
    let divert = format!("meta mark set meta mark & 0x{:x} | 0x{value:x} accept", !mask);
    enforced_chain(text, config, &divert);

    line(text, 1, format_args!("chain guarded {{"));
    line(text, 2, format_args!("type route hook output priority -90; policy accept;"));
    line(text, 2, format_args!("meta mark 0x{:x} accept", config.mark_socket));
    // Without its mark, a relayed call would pass for the host's own.
    line(text, 2, format_args!("meta mark {RELAY_MARK:#x} accept"));
    line(text, 2, format_args!("ct direction reply accept"));
    line(text, 2, format_args!("ct mark & 0x{mask:x} == 0x{value:x} {divert}"));
    for to in matches(guarded.iter().filter(|rule| !rule.is_audited)) {
        line(text, 2, format_args!("{to} goto guarded_enforced"));
    }
    for to in matches(guarded.iter().filter(|rule| rule.is_audited)) {
        line(text, 2, format_args!("{to} tcp flags & syn == syn {divert}"));
    }
    line(text, 1, format_args!("}}"));

    replies_chain(text, config);
}

/// Writes the chain that marks a connection when the daemon answers it in the name of a container of this host.
fn replies_chain(text: &mut String, config: &PlumbingConfig) {
    let PacketMark { value, mask } = PacketMark::of_guarded(config);

    line(text, 1, format_args!("chain guarded_replies {{"));
    line(text, 2, format_args!("type filter hook input priority filter; policy accept;"));
    line(text, 2, format_args!("iifname != \"{}\" accept", config.interface));
    let remember = format!("ct mark set ct mark & 0x{:x} | 0x{value:x}", !mask);
    for own in &config.own_prefixes {
        let family = if own.is_ipv4() { "ip" } else { "ip6" };
        line(text, 2, format_args!("{family} saddr {own} meta l4proto 6 ct direction reply {remember}"));
    }
    line(text, 1, format_args!("}}"));
}

/// Writes the chain for new and older connections under an enforced rule. Segments without data get the daemon's mark, which
/// exempts them from the routing rules for guarded ports.
fn enforced_chain(text: &mut String, config: &PlumbingConfig, divert: &str) {
    let exempt = format!("meta mark set 0x{:x} accept", config.mark_socket);

    line(text, 1, format_args!("chain guarded_enforced {{"));
    line(text, 2, format_args!("tcp flags & syn == syn {divert}"));
    for words in TCP_HEADER_WORDS {
        let header_bytes = 4 * words;
        line(text, 2, format_args!("ip length {} tcp doff {words} {exempt}", IPV4_HEADER_BYTES + header_bytes));
        line(text, 2, format_args!("ip6 length {header_bytes} tcp doff {words} {exempt}"));
    }
    line(text, 2, format_args!("{divert}"));
    line(text, 1, format_args!("}}"));
}

/// Writes the chain that drops a neighbour's packets on a bridge, if it needs one.
pub(super) fn bridge_chain(text: &mut String, config: &PlumbingConfig, guarded: &[GuardedPorts]) {
    let enforced = matches(guarded.iter().filter(|rule| !rule.is_audited));
    if enforced.is_empty() {
        return;
    }
    line(text, 1, format_args!("chain guarded {{"));
    line(text, 2, format_args!("type filter hook forward priority filter; policy accept;"));
    line(text, 2, format_args!("iifgroup != {} accept", config.group));
    for to in enforced {
        line(text, 2, format_args!("{to} counter drop comment \"rule about requests\""));
    }
    line(text, 1, format_args!("}}"));
}
