//! The checks: pure functions from [`CheckContext`] to a verdict with its reason, fix and undo.

use overlay_control::api::Problem;
use overlay_formats::ruleset::tables;
use overlay_plumbing::PlumbingConfig;
use overlay_plumbing::desired::{IpFamily, uses};
use overlay_plumbing::firewall::forward::{BlockingChain, ForwardingHost, blocking_chains};
use overlay_plumbing::interfaces::conflicting_tunnels;
use overlay_plumbing::sysctl::FOR_OVERLAY;
use overlay_wire::ShellWord;

use super::context::{CheckContext, DaemonInputs, MachineRecord, NeighbourTable};
use super::outcome::DoctorCheck;
use super::peer_findings;
use super::remedy::FixAction;
use crate::process::clock::EARLIEST_UNIX;

/// Clocks further apart than this make certificates and logs hard to judge, in seconds.
const CLOCK_TOLERANCE: i64 = 60;

/// The smallest MTU that IPv6 may be carried over, in bytes.
const IPV6_MIN_MTU: u32 = 1280;

/// Every check, in the order they are shown.
#[must_use]
pub(crate) fn all(config: &PlumbingConfig, context: &CheckContext) -> Vec<DoctorCheck> {
    let mut checks = vec![forwarding_v4(config, context), forwarding_v6(config, context), rp_filter(config, context)];
    checks.extend(forward_chains(config, context));
    checks.extend(input_chains(context));
    checks.extend(routing_rules(context));
    checks.extend(
        context
            .neighbour_tables
            .iter()
            .max_by_key(|table| table.entries * 100 / table.limit.max(1))
            .map(neighbour_table),
    );
    checks.extend(context.networkd.as_ref().map(|networkd| networkd.check(&config.interface)));
    match &context.inputs.asked {
        Some(peer) => checks.extend(peer_findings::checks(peer)),
        None => checks.push(reach(config, context)),
    }
    checks.extend(peer_findings::paths(&context.inputs.paths));
    checks.extend([kernel_tunnel(context), clock(context), mtu(config, context), machine(config, context)]);
    checks
}

fn forwarding_v4(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "forwarding-ipv4";
    match context.ip_forward.as_deref() {
        _ if !uses(config, IpFamily::V4) => DoctorCheck::skipped(name, "the overlay has no IPv4 prefix"),
        Some("1") => DoctorCheck::ok(name, "packets between interfaces are forwarded"),
        Some(FOR_OVERLAY) => DoctorCheck::ok(name, "the overlay's packets are forwarded, and no others"),
        Some(old) => {
            let why = "net.ipv4.ip_forward is off: containers reach neither the overlay nor the outside";
            DoctorCheck::fixable(
                name,
                why,
                vec![FixAction::sysctl("net.ipv4.conf.all.forwarding", forwarding_value(config), old)],
            )
        }
        None => DoctorCheck::skipped(name, "/proc/sys is not readable"),
    }
}

fn forwarding_v6(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "forwarding-ipv6";
    match context.ipv6_forwarding.as_deref() {
        _ if !uses(config, IpFamily::V6) => DoctorCheck::skipped(name, "the overlay has no IPv6 prefix"),
        Some("1") => DoctorCheck::ok(name, "packets between interfaces are forwarded"),
        Some(FOR_OVERLAY) => DoctorCheck::ok(name, "the overlay's packets are forwarded, and no others"),
        Some(old) => {
            let why = "net.ipv6.conf.all.forwarding is off: containers reach nothing over IPv6";
            DoctorCheck::fixable(
                name,
                why,
                vec![FixAction::sysctl("net.ipv6.conf.all.forwarding", forwarding_value(config), old)],
            )
        }
        None => DoctorCheck::advised(
            name,
            "this kernel has IPv6 off, but the overlay has an IPv6 prefix",
            "boot without ipv6.disable=1, or remove the IPv6 prefixes from the configuration",
        ),
    }
}

fn forwarding_value(config: &PlumbingConfig) -> &'static str {
    if config.is_node { "1" } else { FOR_OVERLAY }
}

fn rp_filter(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "rp-filter";
    if !context.rp_filter_strict {
        return DoctorCheck::ok(name, "reverse path filtering lets replies in over the overlay interface");
    }
    let key = format!("net.ipv4.conf.{}.rp_filter", config.interface);
    let why = format!("{key} is strict: containers' packets to the outside are dropped behind the filter");
    DoctorCheck::fixable(name, why, vec![FixAction::sysctl(&key, "2", context.rp_filter.as_deref().unwrap_or("1"))])
}

fn forward_chains(config: &PlumbingConfig, context: &CheckContext) -> Vec<DoctorCheck> {
    let name = "forward-chain";
    let ruleset = match &context.ruleset {
        Some(Ok(ruleset)) => ruleset,
        Some(Err(why)) => return vec![DoctorCheck::skipped(name, why.clone())],
        None => return vec![DoctorCheck::skipped(name, "the ruleset was not read")],
    };
    let dropping = blocking_chains(&tables(ruleset), ForwardingHost::of(config));
    if dropping.is_empty() {
        return vec![DoctorCheck::ok(name, "no other firewall drops forwarded overlay packets")];
    }
    let check = |BlockingChain { chain, remedy }: &BlockingChain| {
        let why = format!("{chain} drops by default: packets between containers and the overlay are dropped there");
        DoctorCheck::fixable(name, why, FixAction::admit(remedy))
    };
    dropping.iter().map(check).collect()
}

fn routing_rules(context: &CheckContext) -> Vec<DoctorCheck> {
    let name = "routing-rules";
    let bad = |Problem { what, why, next, .. }: &Problem| DoctorCheck::advised(name, format!("{what}: {why}"), next);
    match &context.rule_conflicts {
        Some(Ok(found)) if found.is_empty() => {
            vec![DoctorCheck::ok(name, "no routing rule of another program takes the overlay's packets")]
        }
        Some(Ok(found)) => found.iter().map(bad).collect(),
        Some(Err(why)) => vec![DoctorCheck::skipped(name, why.clone())],
        None => Vec::new(),
    }
}

fn neighbour_table(&NeighbourTable { family, entries, limit }: &NeighbourTable) -> DoctorCheck {
    let name = "neighbour-table";
    let usage = format!("the kernel's table for {family} has {entries} of {limit} entries");
    if entries < limit / 4 * 3 {
        return DoctorCheck::ok(name, usage);
    }

    let raised = limit.saturating_mul(8);
    let setting = format!("net.{family}.neigh.default.gc_thresh");
    let advice = format!("sysctl -w {setting}2={} {setting}3={raised}, and put both into /etc/sysctl.d", raised / 2);
    DoctorCheck::advised(
        name,
        format!("{usage}; each container takes two or three, and a full table loses packets"),
        advice,
    )
}

/// Opening a port is the administrator's decision, so `--fix` leaves it alone.
fn input_chains(context: &CheckContext) -> impl Iterator<Item = DoctorCheck> {
    let name = "input-chain";
    let all_answer = context.inputs.reach.iter().all(|reach| reach.arrived || !reach.is_udp());
    context.closed_input.iter().map(move |Problem { what, why, next, .. }| {
        if all_answer {
            DoctorCheck::ok(
                name,
                format!("no member is cut off, but {what}; before another host joins here, run `{next}`"),
            )
        } else {
            DoctorCheck::advised(name, format!("{what}: {why}"), next)
        }
    })
}

fn reach(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "reachable";
    let reach = &context.inputs.reach;
    if reach.is_empty() {
        return DoctorCheck::skipped(name, "no peer was asked; `doctor --peer NAME` asks one");
    }
    let lost: Vec<String> =
        reach.iter().filter(|r| !r.arrived).map(|r| format!("{} from {}", r.what, r.peer)).collect();
    if lost.is_empty() {
        let asked: Vec<String> = reach.iter().map(|r| format!("{} from {}", r.what, r.peer)).collect();
        return DoctorCheck::ok(name, format!("arrived: {}", asked.join(", ")));
    }
    // WireGuard uses the UDP port too, so it helps only where a plain protocol alone is dropped.
    let advice = match reach.iter().find(|r| !r.arrived && r.is_udp()) {
        Some(silent) => format!(
            "open UDP port {} in the firewall of both hosts and of the network between; `overlayctl doctor --peer {}` says more",
            config.listen_port,
            ShellWord(&silent.peer)
        ),
        None => {
            "open it in the firewall of both hosts and of the network between, or use encapsulation = \"wireguard\""
                .to_owned()
        }
    };
    DoctorCheck::advised(
        name,
        format!("did not arrive: {}; a firewall or provider on the way drops it", lost.join(", ")),
        advice,
    )
}

fn kernel_tunnel(context: &CheckContext) -> DoctorCheck {
    let name = "kernel-tunnel";
    let tunnels = conflicting_tunnels(&context.interfaces);
    if tunnels.is_empty() {
        return DoctorCheck::ok(name, "no kernel tunnel takes packets meant for overlayd");
    }
    let names: Vec<&str> = tunnels.iter().map(|tunnel| tunnel.name.as_str()).collect();
    let why = format!("{} would decapsulate IPIP or GRE packets without the checks of overlayd", names.join(", "));
    if !context.inputs.plain_in_use {
        return DoctorCheck::ok(name, format!("{why}; no peer uses them, so nothing is lost"));
    }
    let set = |name: &&str, state: &str| ["ip", "link", "set", name, state].map(str::to_owned).to_vec();
    let actions = names.iter().map(|name| FixAction::Run { apply: set(name, "down"), undo: set(name, "up") }).collect();
    DoctorCheck::fixable(name, why, actions)
}

fn clock(context: &CheckContext) -> DoctorCheck {
    let name = "clock";
    let advice = "turn on time synchronisation: timedatectl set-ntp true";
    if context.now_unix < EARLIEST_UNIX {
        return DoctorCheck::advised(name, "the clock is years behind; logs and validity times are wrong", advice);
    }
    let offsets = &context.inputs.clock_offsets;
    let far: Vec<String> = offsets
        .iter()
        .filter(|(_, offset)| offset.abs() > CLOCK_TOLERANCE)
        .map(|(peer, offset)| format!("{peer} is {} s {}", offset.abs(), if *offset > 0 { "ahead" } else { "behind" }))
        .collect();
    match (offsets.len(), far.len()) {
        // One differing peer may be wrong itself. If half of them differ, suspect this clock.
        (peers, wrong) if wrong > 0 && wrong * 2 >= peers => DoctorCheck::advised(
            name,
            format!(
                "this clock differs from the peers' clocks: {}; logs do not line up, and validity checks are wrong",
                far.join(", ")
            ),
            if peers == 1 { format!("{advice}, on both hosts") } else { advice.to_owned() },
        ),
        _ if context.clock_synchronised == Some(false) => {
            DoctorCheck::advised(name, "the system says that its clock is not synchronised", advice)
        }
        (0, _) => match context.inputs.asked.as_ref().and_then(|asked| asked.no_clock.clone()) {
            Some(why) => DoctorCheck::skipped(name, why),
            None => DoctorCheck::ok(name, "no sign of clock skew; no peer reported its time"),
        },
        (peers, wrong) => {
            let others = if wrong == 0 { String::new() } else { format!("; {}", far.join(", ")) };
            let agree = peers - wrong;
            DoctorCheck::ok(name, format!("within a minute of the clocks of {agree} of {peers} peers asked{others}"))
        }
    }
}

fn mtu(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "mtu";
    let mut underlay: Vec<_> = context.interfaces.iter().filter(|i| context.underlay.contains(&i.name)).collect();
    underlay.sort_by_key(|interface| interface.mtu);
    let Some(narrow) = underlay.first() else {
        return DoctorCheck::skipped(name, "no peer's address is known, so the path to peers is unknown");
    };
    let available = narrow.mtu.saturating_sub(context.inputs.overhead);
    if uses(config, IpFamily::V6) && config.mtu < IPV6_MIN_MTU {
        let why = format!("the overlay MTU {} is below {IPV6_MIN_MTU}: the kernel has IPv6 off on it", config.mtu);
        let advice = format!("set mtu = {IPV6_MIN_MTU} or more under [overlay] and restart, or leave it out");
        return DoctorCheck::advised(name, why, advice);
    }
    if uses(config, IpFamily::V6) && available < IPV6_MIN_MTU {
        let why = format!(
            "{} has MTU {}: {available} bytes remain inside, so IPv6 packets of {} to {IPV6_MIN_MTU} bytes go in two fragments",
            narrow.name,
            narrow.mtu,
            available + 1
        );
        let enough = IPV6_MIN_MTU + context.inputs.overhead;
        let advice =
            format!("ip link set {} mtu {enough}, or more, if the network carries it", ShellWord(&narrow.name));
        return DoctorCheck::advised(name, why, advice);
    }
    if config.mtu > available {
        let why = format!(
            "the overlay MTU {} is more than the {available} bytes that {} leaves: large packets are refused one by one",
            config.mtu, narrow.name
        );
        return DoctorCheck::advised(
            name,
            why,
            format!("set mtu = {available} under [overlay] and restart, or leave it out"),
        );
    }
    DoctorCheck::ok(name, format!("the overlay MTU {} fits {} (MTU {})", config.mtu, narrow.name, narrow.mtu))
}

fn machine(config: &PlumbingConfig, context: &CheckContext) -> DoctorCheck {
    let name = "machine-id";
    let own_identity = own_identity(&context.inputs);
    let is_set = |id: &str| !id.is_empty() && id != "uninitialized";
    if let Some(place) = &context.inputs.duplicate_identity {
        let why = format!("another host at {place} has the identity of this one: a cloned machine");
        return DoctorCheck::advised(name, why, own_identity);
    }
    if !is_set(&context.machine.id) {
        let advice = "rm /etc/machine-id && systemd-machine-id-setup, then restart";
        return DoctorCheck::advised(
            name,
            "/etc/machine-id is empty: clones of this machine cannot be told apart",
            advice,
        );
    }
    let Some(first) = &context.first_machine else {
        return DoctorCheck::skipped(name, "this state directory remembers no machine yet");
    };
    let record = MachineRecord::path(&config.state_dir);
    let advice =
        format!("on a clone: {own_identity}; on the same machine as before: rm {}", ShellWord(record.display()));
    if is_set(&first.id) && first.id != context.machine.id {
        let why = "/etc/machine-id has changed since this identity was first seen: a clone, or a new machine-id";
        return DoctorCheck::advised(name, why, advice);
    }
    let known = !first.hardware.is_empty() && !context.machine.hardware.is_empty();
    if known && first.hardware.is_disjoint(&context.machine.hardware) {
        let why = "all network interfaces have changed since this identity was first seen: a clone, or new hardware";
        return DoctorCheck::advised(name, why, advice);
    }
    DoctorCheck::ok(name, "the state belongs to this machine")
}

/// How this host gets an identity that no other machine has.
fn own_identity(inputs: &DaemonInputs) -> String {
    match &inputs.identity_file {
        Some(path) => format!(
            "move {0} away, make a new key with `overlayctl key generate --out {0}`, owned by the daemon's user, write \
             what it prints into the other hosts' files, and restart overlayd",
            ShellWord(path.display())
        ),
        None => "run `overlayctl leave`, then `overlayctl join` with a new token".to_owned(),
    }
}
