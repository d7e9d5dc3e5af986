//! Opens iptables' `FORWARD` chain for the overlay on a Kubernetes node, where Docker or an image's defaults often leave it closed.
//!
//! These are the only rules that the daemon adds to another program's table by itself. Their comment tells them from all others.

use overlay_formats::ruleset::Table;

use super::forward::closed_chains;
use crate::{PlumbingError, nft};

const COMMENT: &str = "comment \"overlayd node\"";

/// Accepts the packets of the TUN in each such chain that drops them. Returns whether there was one.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub fn open(tables: &[Table<'_>], ours: &str, tun: &str) -> Result<bool, PlumbingError> {
    let closed =
        closed_chains(tables, ours, tun).filter(|found| (found.table.name, found.name) == ("filter", "FORWARD"));
    let rules = closed.flat_map(|found| {
        ["iifname", "oifname"]
            .map(|side| format!("insert rule {} {side} \"{tun}\" counter accept {COMMENT}\n", found.chain_path()))
    });
    let script: String = rules.collect();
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
        for rule in String::from_utf8_lossy(&listing).lines().filter(|rule| is_in(rule) && rule.contains(&name)) {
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
    if output.status.success() { Ok(()) } else { Err(nft::refused("change the FORWARD chain", &output)) }
}
