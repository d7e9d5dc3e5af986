//! Finds kube-proxy's rules in the kernel. Nothing is changed from here.
//!
//! It may have a hundred thousand rules, so they are never listed. nf_tables is asked for single chains by name
//! (`linux/netfilter/nf_tables.h`), which also finds those of the new iptables.

use std::io::{self, BufRead, BufReader};
use std::process::Stdio;

use overlay_control::api::KubeProxyMode;

use crate::netfilter::{connect, request};
use crate::nft;

/// `NFT_MSG_GETCHAIN` of the subsystem nftables (10).
const GET_CHAIN: u16 = 10 << 8 | 4;
/// `NFTA_CHAIN_TABLE` and `NFTA_CHAIN_NAME`.
const CHAIN_TABLE: u16 = 1;
const CHAIN_NAME: u16 = 3;
/// The table of iptables that has kube-proxy's translations.
const NAT: &str = "nat";
/// The table and chain that give each mode away. IPVS mode has `KUBE-SERVICES` too, so it comes first.
const SIGNS: [(KubeProxyMode, &str, &str); 3] = [
    (KubeProxyMode::Ipvs, NAT, "KUBE-NODE-PORT"),
    (KubeProxyMode::Nftables, "kube-proxy", "services"),
    (KubeProxyMode::Iptables, NAT, "KUBE-SERVICES"),
];

/// The mode of the kube-proxy whose rules are in nf_tables, if there are any.
///
/// # Errors
/// When the kernel cannot be asked, or refuses.
pub fn rules() -> io::Result<Option<KubeProxyMode>> {
    let client = connect()?;
    for (mode, table, chain) in SIGNS {
        for family in [libc::NFPROTO_IPV4, libc::NFPROTO_IPV6] {
            let request = request(GET_CHAIN, 0, family as u8, &[]).text(CHAIN_TABLE, table).text(CHAIN_NAME, chain);
            match client.ask(&request) {
                Ok(_) => return Ok(Some(mode)),
                Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
                Err(error) => return Err(error),
            }
        }
    }
    Ok(None)
}

/// As [`rules`] for the old iptables. The kernel hands out such a table only whole, so this is to be called seldom.
#[must_use]
pub fn legacy_rules() -> Option<KubeProxyMode> {
    // Listing an absent table would create it.
    let has_nat = |family: &&str| {
        let names = std::fs::read_to_string(format!("/proc/thread-self/net/{family}_tables_names"));
        names.is_ok_and(|names| names.lines().any(|name| name == NAT))
    };
    ["ip", "ip6"].into_iter().filter(has_nat).find_map(|family| {
        let mut command = nft::command(&format!("{family}tables-legacy-save"));
        command.args(["-t", NAT]).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::null());
        let mut child = command.spawn().ok()?;
        let mode = child.stdout.take().and_then(|output| mode_of_saved(BufReader::new(output)));
        // It may have ended already.
        let _ = child.kill();
        let _ = child.wait();
        mode
    })
}

/// Reads the output of `iptables-save` up to its first rule. The names of all chains come before that.
fn mode_of_saved(saved: impl BufRead) -> Option<KubeProxyMode> {
    let head = saved.lines().map_while(Result::ok).take_while(|line| !line.starts_with("-A "));
    let sign = |line: String| {
        let (name, _) = line.strip_prefix(':')?.split_once(' ')?;
        SIGNS.iter().position(|(_, table, chain)| *table == NAT && *chain == name)
    };
    SIGNS.get(head.filter_map(sign).min()?).map(|(mode, ..)| *mode)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chains_of_the_old_iptables_tell_the_mode() {
        let mode = |chains: &[&str]| {
            let chains: Vec<_> = chains.iter().map(|name| format!(":{name} - [0:0]\n")).collect();
            mode_of_saved(format!("*nat\n{}-A OUTPUT -j X\n:KUBE-SERVICES - [0:0]\n", chains.concat()).as_bytes())
        };
        assert_eq!(mode(&["KUBE-KUBELET-CANARY", "CNI-HOSTPORT-DNAT", "services"]), None);
        assert_eq!(mode(&["KUBE-NODEPORTS", "KUBE-SERVICES"]), Some(KubeProxyMode::Iptables));
        assert_eq!(mode(&["KUBE-SERVICES", "KUBE-NODE-PORT"]), Some(KubeProxyMode::Ipvs));
    }
}
