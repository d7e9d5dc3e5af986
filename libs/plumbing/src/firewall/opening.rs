//! Opens iptables' `FORWARD` chain for the overlay: on a Kubernetes node, where Docker or an image's defaults often leave it closed,
//! and on a host where Docker has closed it after the overlay had begun to forward.
//!
//! These are the only rules that the daemon adds to another program's table by itself. Their comment tells them from all others.
//! It keeps them, and those that `doctor --fix` and `setup` have added, behind the owner's rules.

use overlay_formats::ruleset::NftTable;

use super::forward::closed_chains;
use super::{FirewallManager, ForeignChain, chains_at, may_act};
use crate::{PlumbingError, nft};

const COMMENT: &str = "comment \"overlayd node\"";
/// Matches packets between neighbours on our bridges, which the chain sees once Docker has loaded `br_netfilter`.
const ON_BRIDGES: &str = "iifname \"ob*\" oifname \"ob*\"";

/// Accepts the packets of the TUN in each such chain that drops them. Returns whether there was one.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub fn open(tables: &[NftTable<'_>], ours: &str, tun: &str) -> Result<bool, PlumbingError> {
    let directions = [format!("iifname \"{tun}\""), format!("oifname \"{tun}\"")];
    accept(closed_chains(tables, ours, tun), &directions)
}

/// The same for Docker's chain alone.
pub(crate) fn open_dockers(tables: &[NftTable<'_>], ours: &str, tun: &str) -> Result<bool, PlumbingError> {
    let directions = [format!("iifname \"{tun}\""), format!("oifname \"{tun}\""), ON_BRIDGES.to_owned()];
    accept(closed_chains(tables, ours, tun).filter(|found| found.manager() == FirewallManager::Docker), &directions)
}

fn accept<'a>(chains: impl Iterator<Item = ForeignChain<'a>>, directions: &[String]) -> Result<bool, PlumbingError> {
    let mut script = String::new();
    for found in chains.filter(|found| (found.table.name, found.name) == ("filter", "FORWARD")) {
        script.extend(
            directions.iter().map(|direction| format!("{} {direction} counter accept {COMMENT}\n", found.add_rule())),
        );
    }
    apply(&script).map(|()| !script.is_empty())
}

/// Moves our accept rules behind the owner's, in each forward chain where they would hide one. Returns whether any has moved.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub(crate) fn keep_last(tables: &[NftTable<'_>], ours: &str) -> Result<bool, PlumbingError> {
    let mut script = String::new();
    for found in chains_at("forward", tables, ours).filter(|found| !found.is_legacy()) {
        let misplaced = misplaced_rules(&found);
        if misplaced.is_empty() {
            continue;
        }

        let listing = nft::run(&["-a", "-s", "list", "chain", &found.chain_path()], "")?.stdout;
        let listing = String::from_utf8_lossy(&listing);
        // The table and the chain have handles too.
        let rules = listing.lines().filter_map(|rule| rule.trim().rsplit_once(" # handle "));
        let rules: Vec<(&str, &str)> =
            rules.filter(|(rule, _)| !rule.starts_with("chain ") && !rule.starts_with("table ")).collect();
        // The chain has changed since it was read, which causes another check.
        if rules.len() != found.chain.rules.len() || misplaced.iter().any(|at| !rules[*at].0.contains(super::COMMENT)) {
            continue;
        }

        let path = found.chain_path();
        let add = match found.end() {
            Some(end) => format!("insert rule {path} handle {}", rules[end].1),
            None => format!("add rule {path}"),
        };
        for (rule, handle) in misplaced.into_iter().map(|at| rules[at]) {
            script += &format!("{add} {rule}\ndelete rule {path} handle {handle}\n");
        }
    }
    apply(&script).map(|()| !script.is_empty())
}

/// The positions of our rules that stand before one of the owner's which may refuse a packet.
fn misplaced_rules(found: &ForeignChain<'_>) -> Vec<usize> {
    let rules = &found.chain.rules[..found.end().unwrap_or(found.chain.rules.len())];
    let last_of_owner = rules.iter().rposition(|rule| may_act(rule)).unwrap_or(0);
    let is_ours = |rule: &[&str]| {
        let has_comment = |comment| rule.windows(2).any(|pair| pair == ["comment", comment]);
        // The Docker plugin moves its own rules.
        let is_fix = has_comment(super::COMMENT) && found.manager() != FirewallManager::Docker;
        // Rules for replies hide no ban of new connections, and iptables could not list them once `nft` had written them.
        let is_movable = !(found.is_of_iptables() && rule.contains(&"ct")) && !rule.contains(&"xt");
        (is_fix || has_comment("overlayd node")) && rule.contains(&"accept") && is_movable
    };
    (0..last_of_owner).filter(|at| is_ours(&rules[*at])).collect()
}

/// Says whether a listing has rules that [`open`] has added.
#[must_use]
pub fn is_in(listing: &str) -> bool {
    listing.contains(COMMENT)
}

/// Removes the rules that [`open`] has added for a TUN.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub fn close(tun: &str) -> Result<(), PlumbingError> {
    let (mut script, name) = (String::new(), format!("\"{tun}\""));
    for chain in ["ip filter FORWARD", "ip6 filter FORWARD"] {
        // A missing chain lists nothing.
        let listing = nft::run(&["-a", "list", "chain", chain], "")?.stdout;
        let is_ours = |rule: &&str| is_in(rule) && (rule.contains(&name) || rule.contains(ON_BRIDGES));
        for rule in String::from_utf8_lossy(&listing).lines().filter(is_ours) {
            script.extend(rule.rsplit_once("# ").map(|(_, handle)| format!("delete rule {chain} {handle}\n")));
        }
    }
    apply(&script)
}

fn apply(script: &str) -> Result<(), PlumbingError> {
    if script.is_empty() {
        return Ok(());
    }
    let output = nft::run(&["-f", "-"], script)?;
    if output.status.success() { Ok(()) } else { Err(nft::refusal_error("change the FORWARD chain", &output)) }
}
