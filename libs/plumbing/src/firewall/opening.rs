//! Opens iptables' `FORWARD` chain for the overlay: on a Kubernetes node, where Docker or an image's defaults often leave it closed,
//! and on a host where Docker has closed it after the overlay had begun to forward.
//!
//! These are the only rules that the daemon adds to another program's table by itself. Their comment tells them from all others.

use overlay_formats::ruleset::NftTable;

use super::forward::closed_chains;
use super::{FirewallManager, ForeignChain};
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

pub(super) fn apply(script: &str) -> Result<(), PlumbingError> {
    if script.is_empty() {
        return Ok(());
    }
    let output = nft::run(&["-f", "-"], script)?;
    if output.status.success() { Ok(()) } else { Err(nft::refusal_error("change the FORWARD chain", &output)) }
}
