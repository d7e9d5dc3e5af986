//! Keeps our accept rules behind the owner's in other firewalls' forward chains, so that they hide no ban.
//!
//! The daemon, `doctor --fix` and `setup` have added them, each with a comment. A rule is added before its misplaced copy is deleted, so
//! that no packet is lost.

use std::ffi::OsStr;
use std::process::Stdio;

use overlay_formats::ruleset::NftTable;

use super::{COMMENT, FirewallManager, ForeignChain, chains_at, may_act, opening};
use crate::{PlumbingError, nft};

/// Moves the rules that stand before one of the owner's which may act on a packet. Returns whether there were any.
///
/// # Errors
/// When `nft` cannot be run or refuses.
pub(crate) fn keep_last(tables: &[NftTable<'_>], ours: &str, tun: &str) -> Result<bool, PlumbingError> {
    let mut has_moved = false;
    for found in chains_at("forward", tables, ours).filter(|found| !found.is_legacy()) {
        let rules = &found.chain.rules[..found.end().unwrap_or(found.chain.rules.len())];
        let last_of_owner = rules.iter().rposition(|rule| may_act(rule)).unwrap_or(0);
        let admits_overlay =
            |at: &usize| rules[*at].contains(&"accept") && rules[*at].iter().any(|word| [tun, "ob*"].contains(word));
        let early: Vec<usize> = (0..last_of_owner).filter(admits_overlay).collect();
        if early.is_empty() {
            continue;
        }

        // The Docker plugin moves its own rules.
        let has_plugin = found.manager() == FirewallManager::Docker;
        has_moved |= (!has_plugin && found.is_of_iptables() && move_by_iptables(&found, &early))
            || move_by_nft(&found, &early, has_plugin)?;
    }
    Ok(has_moved)
}

/// Moves those of the rules at `positions` whose comment is ours.
fn move_by_nft(found: &ForeignChain<'_>, positions: &[usize], has_plugin: bool) -> Result<bool, PlumbingError> {
    let is_ours =
        |rule: &str| opening::is_in(rule) || !has_plugin && rule.ends_with(&format!("accept comment \"{COMMENT}\""));
    let path = found.chain_path();
    let listing = nft::run(&["-a", "-s", "list", "chain", &path], "")?.stdout;
    let listing = String::from_utf8_lossy(&listing);
    let with_handles = listing.lines().filter_map(|line| line.trim().rsplit_once(" # handle "));
    let rules: Vec<(&str, &str)> =
        with_handles.filter(|(rule, _)| !rule.starts_with("chain ") && !rule.starts_with("table ")).collect();
    // The chain has changed since it was read, which causes another check.
    if rules.len() != found.chain.rules.len() {
        return Ok(false);
    }

    let add = match found.end() {
        Some(end) => format!("insert rule {path} handle {}", rules[end].1),
        None => format!("add rule {path}"),
    };
    let mut script = String::new();
    for (rule, handle) in positions.iter().map(|at| rules[*at]).filter(|(rule, _)| is_ours(rule)) {
        script += &format!("{add} {rule}\ndelete rule {path} handle {handle}\n");
    }
    opening::apply(&script).map(|()| !script.is_empty())
}

/// The same in a chain of iptables, whose comments `nft` may not show.
fn move_by_iptables(found: &ForeignChain<'_>, positions: &[usize]) -> bool {
    let Some(listing) = iptables(found, ["-S", found.name]) else { return false };
    let rules: Vec<&str> = listing.lines().filter_map(|line| line.strip_prefix("-A FORWARD ")).collect();
    if rules.len() != found.chain.rules.len() {
        return false;
    }

    // Each move leaves the number of rules as it was.
    let place = (found.end().unwrap_or(rules.len()) + 1).to_string();
    let suffix = format!("--comment {COMMENT} -j ACCEPT");
    let mut has_moved = false;
    for rule in positions.iter().map(|at| rules[*at]).filter(|rule| rule.ends_with(&suffix)) {
        let run = |start: &[&str]| iptables(found, start.iter().copied().chain(rule.split(' '))).is_some();
        has_moved |= run(&["-I", found.name, &place]) && run(&["-D", found.name]);
    }
    has_moved
}

/// The output of the chain's iptables, if it succeeds.
fn iptables(found: &ForeignChain<'_>, args: impl IntoIterator<Item: AsRef<OsStr>>) -> Option<String> {
    let output = nft::command(&found.iptables()).args(args).stdin(Stdio::null()).output().ok()?;
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}
