//! The nft rules that keep connections from getting around the policy's rules about requests.
//!
//! Two ways lead to a container without passing the daemon. The host's own packets are routed into the TUN instead, and those of a
//! neighbour on a bridge are dropped.

use overlay_dataplane::policy::{Guarded, HostPolicy};

use crate::PlumbingConfig;
use crate::desired::Mark;
use crate::nft::line;

/// The matches for packets to guarded ports. Lists are written out, because they are short and anonymous sets are slow to load.
fn matches<'a>(guarded: impl Iterator<Item = &'a Guarded>) -> Vec<String> {
    let of_rule = |it: &'a Guarded| {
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

/// Writes the chain that marks the host's packets, if it needs one. It comes after the translation of published ports.
///
/// A Kubernetes node always reaches its pods. Health checks carry the daemon's mark, and go straight to the instance.
pub(super) fn host_chain(text: &mut String, config: &PlumbingConfig, policy: &HostPolicy) {
    if policy.guarded().is_empty() || policy.is_node() {
        return;
    }
    let (Mark { value, mask }, own) = (Mark::of_guarded(config), config.mark_socket);
    line(text, 1, format_args!("chain guarded {{"));
    line(text, 2, format_args!("type route hook output priority -90; policy accept;"));
    line(text, 2, format_args!("meta mark 0x{own:x} accept"));
    line(text, 2, format_args!("ct direction reply accept"));
    for to in matches(policy.guarded().iter()) {
        line(text, 2, format_args!("{to} meta mark set meta mark & 0x{:x} | 0x{value:x} accept", !mask));
    }
    line(text, 1, format_args!("}}"));
}

/// Writes the chain that drops a neighbour's packets on a bridge, if it needs one.
pub(super) fn bridge_chain(text: &mut String, config: &PlumbingConfig, guarded: &[Guarded]) {
    let enforced = matches(guarded.iter().filter(|it| !it.is_audited));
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
