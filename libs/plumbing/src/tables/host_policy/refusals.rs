//! Notes the calls that the default policy refuses in the kernel, and reads them back for `flow watch`.
//!
//! Each family has a set of the last few minutes' calls, which the kernel fills and empties by itself.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use overlay_netlink::{attribute, each_attribute};
use overlay_wire::policy::FilterAction;

use super::table_after;
use crate::netfilter;
use crate::nft::line;

const CHAIN: &str = "note_refusal";
/// The sets, each with the length of its addresses.
const SETS: [(&str, usize); 2] = [("refused4", 4), ("refused6", 16)];
/// How long a call is kept: as far as `flow watch --once` looks back.
const KEPT_FOR: Duration = Duration::from_secs(300);
const MAX_CALLS: u32 = 1024;

/// `NFT_MSG_GETSETELEM` of the subsystem nftables (10), and the attributes of its list (`linux/netfilter/nf_tables.h`).
const GET_ELEMENTS: u16 = 10 << 8 | 13;
const LIST_TABLE: u16 = 1;
const LIST_SET: u16 = 2;
const LIST_ELEMENTS: u16 = 3;
/// `NFTA_SET_ELEM_KEY`, the `NFTA_DATA_VALUE` in it, and `NFTA_SET_ELEM_EXPIRATION`.
const ELEMENT_KEY: u16 = 1;
const KEY_VALUE: u16 = 1;
const ELEMENT_EXPIRATION: u16 = 5;

/// A TCP or UDP call that no rule matched and the default refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RefusedCall {
    /// The real sender.
    pub from: IpAddr,
    /// The destination; for a published port, its target.
    pub to: SocketAddr,
    /// The protocol's number.
    pub protocol: u8,
    /// The time since its last attempt.
    pub age: Duration,
}

/// Writes the sets, and the chain that fills them.
pub(super) fn write(text: &mut String) {
    let seconds = KEPT_FOR.as_secs();
    let families = SETS.into_iter().zip([("ip", "ipv4_addr"), ("ip6", "ipv6_addr")]);
    for ((set, _), (_, kind)) in families.clone() {
        let options = format!("size {MAX_CALLS}; flags dynamic,timeout; timeout {seconds}s;");
        line(text, 1, format_args!("set {set} {{ type {kind} . {kind} . inet_proto . inet_service; {options} }}"));
    }

    line(text, 1, format_args!("chain {CHAIN} {{"));
    for ((set, _), (ip, _)) in families {
        let call = format!("{ip} saddr . {ip} daddr . meta l4proto . th dport");
        line(text, 2, format_args!("ct state new meta l4proto {{ 6, 17 }} update @{set} {{ {call} }}"));
    }
    line(text, 1, format_args!("}}"));
}

/// Writes the line that goes before a default with this action.
pub(super) fn note(text: &mut String, by_default: FilterAction) {
    if by_default != FilterAction::Allow {
        line(text, 2, format_args!("jump {CHAIN}"));
    }
}

/// Lists the calls of the last five minutes. `name` is the configured name of our tables.
///
/// # Errors
/// When the kernel cannot be asked.
pub fn refused_calls(name: &str) -> io::Result<Vec<RefusedCall>> {
    let client = netfilter::connect()?;
    let mut calls = Vec::new();
    for (set, address_bytes) in SETS {
        let request = netfilter::request(GET_ELEMENTS, libc::NLM_F_DUMP, libc::NFPROTO_INET as u8, &[]);
        let request = request.text(LIST_TABLE, &table_after(name)).text(LIST_SET, set);
        let listed = client.visit(&request, &mut |message| {
            let elements = attribute(netfilter::attributes(message.body), LIST_ELEMENTS).unwrap_or_default();
            calls.extend(each_attribute(elements).filter_map(|(_, element)| parse(element, address_bytes)));
        });
        match listed {
            // The table is being replaced, or has not been installed yet.
            Err(error) if error.raw_os_error() == Some(libc::ENOENT) => {}
            other => _ = other?,
        }
    }
    Ok(calls)
}

/// Reads an element. Each part of its key is padded to four bytes.
fn parse(element: &[u8], address_bytes: usize) -> Option<RefusedCall> {
    let key = attribute(attribute(element, ELEMENT_KEY)?, KEY_VALUE)?;
    let (from, rest) = key.split_at_checked(address_bytes)?;
    let (to, rest) = rest.split_at_checked(address_bytes)?;
    let &[protocol, _, _, _, port_high, port_low, ..] = rest else { return None };
    let address = |bytes: &[u8]| match <[u8; 4]>::try_from(bytes) {
        Ok(octets) => Some(IpAddr::from(octets)),
        Err(_) => <[u8; 16]>::try_from(bytes).ok().map(IpAddr::from),
    };

    let left_ms = u64::from_be_bytes(*attribute(element, ELEMENT_EXPIRATION)?.first_chunk()?);
    Some(RefusedCall {
        from: address(from)?,
        to: SocketAddr::new(address(to)?, u16::from_be_bytes([port_high, port_low])),
        protocol,
        age: KEPT_FOR.saturating_sub(Duration::from_millis(left_ms)),
    })
}
