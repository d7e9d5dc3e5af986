//! Other firewalls' strict reverse path filters, which check a packet's source against the routes.
//!
//! A container's packet for a neighbour or the outside comes back out of the TUN, while the route to its source leads
//! to the container's link. Such a rule drops it. The daemon's own tables have checked that source already.

use overlay_control::api::Problem;
use overlay_formats::ruleset::{NftChain, NftTable};

use super::{COMMENT, FIREWALL, FirewallManager, chains_at, problem};

/// firewalld has had loose checks since 2.2, where the strict one was renamed from `yes` to `strict`.
const LOOSEN_FIREWALLD: &str = "sed -i -E 's/^(IPv6_rpfilter=)strict/\\1loose/; s/^(IPv6_rpfilter=)(yes|true)/\\1no/' \
                                /etc/firewalld/firewalld.conf && firewall-cmd --reload";

/// Finds the chains that drop such packets. `carries` says whether the overlay has IPv4, or else IPv6.
#[must_use]
pub fn problems(tables: &[NftTable<'_>], ours: &str, tun: &str, carries: impl Fn(bool) -> bool) -> Vec<Problem> {
    let mut all = Vec::new();
    for found in ["prerouting", "forward"].into_iter().flat_map(|hook| chains_at(hook, tables, ours)) {
        let is_exempt =
            |rule: &[&str]| matches!(rule, ["iif" | "iifname", name, ..] if *name == tun) && rule.contains(&"accept");
        let checks = |ipv4: &bool| {
            let mut rules = found.chain.rules.iter().take_while(|rule| !is_exempt(rule));
            carries(*ipv4) && found.table.sees(*ipv4) && rules.any(|rule| is_strict_check(rule, *ipv4))
        };
        let family = match [true, false].into_iter().filter(checks).collect::<Vec<_>>()[..] {
            [] => continue,
            [true] => "IPv4 ",
            [false] => "IPv6 ",
            _ => "",
        };
        all.push(problem(
            FIREWALL,
            format!("{found} drops {family}packets that containers send to each other and to the outside"),
            format!("its strict reverse path filter does not expect their addresses on {tun}"),
            match found.manager() {
                FirewallManager::Firewalld => LOOSEN_FIREWALLD.to_owned(),
                _ => format!("nft insert rule {} iifname {tun} accept comment {COMMENT}", found.chain_path()),
            },
        ));
    }
    all
}

/// Whether a chain has such a rule.
pub(super) fn is_checked_by(chain: &NftChain<'_>) -> bool {
    chain.rules.iter().any(|rule| is_strict_check(rule, true) || is_strict_check(rule, false))
}

/// Whether a rule drops all packets of a family that fail the check. `nft` 1.1.4 and later print `check` where older ones print `oif`.
fn is_strict_check(rule: &[&str], ipv4: bool) -> bool {
    let own = if ipv4 { "ipv4" } else { "ipv6" };
    let rule = match rule {
        ["meta", "nfproto", family, rest @ ..] if *family == own => rest,
        _ => rule,
    };
    match rule {
        ["fib", "saddr", ".", "iif", rest @ ..] | ["fib", "saddr", ".", "mark", ".", "iif", rest @ ..] => {
            matches!(rest, ["oif" | "check", "missing" | "0", ..]) && rest.contains(&"drop")
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn strict_check_is_found_in_old_and_new_words_until_the_device_is_exempt() {
        for (rules, has_ipv6, is_found) in [
            ("meta nfproto ipv6 fib saddr . mark . iif oif missing drop", true, true),
            ("meta nfproto ipv6 fib saddr . mark . iif check missing drop", true, true),
            ("meta nfproto ipv6 fib saddr . mark . iif check missing drop", false, false),
            ("meta nfproto ipv6 fib saddr . mark check missing drop", true, false),
            ("fib saddr . iif oif 0 counter drop", false, true),
            ("iifname \"eth0\" fib saddr . iif oif missing drop", true, false),
            ("iifname \"overlay0\" accept\nfib saddr . iif oif missing drop", true, false),
        ] {
            let text =
                format!("table inet t {{\nchain c {{\ntype filter hook prerouting priority 0;\n{rules}\n}}\n}}\n");
            let found =
                problems(&overlay_formats::ruleset::tables(&text), "overlay", "overlay0", |ipv4| ipv4 || has_ipv6);
            assert_eq!(!found.is_empty(), is_found, "{rules}");
        }
    }
}
