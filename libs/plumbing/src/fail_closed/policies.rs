//! XFRM policies that block the overlay's packets unless they have a [mark](super::marks) (ip-xfrm(8), `linux/xfrm.h`).
//!
//! The kernel checks the direction `fwd` after routing, and `in` after the input hook. No policy has the direction `out`, so the host
//! does not count as one with IPsec. Ours have a priority of their own, behind any real tunnel's.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_netlink::{NetlinkClient, NetlinkRequest, attribute, number};
use overlay_wire::Prefix;

use super::marks;
use crate::PlumbingConfig;
use crate::desired::IpFamily;

const XFRM_MSG_NEWPOLICY: u16 = 0x13;
const XFRM_MSG_DELPOLICY: u16 = 0x14;
const XFRM_MSG_GETPOLICY: u16 = 0x15;
const XFRMA_MARK: u16 = 21;
const XFRM_POLICY_IN: u8 = 0;
const XFRM_POLICY_FWD: u8 = 2;
const XFRM_POLICY_BLOCK: u8 = 1;

/// The layout of `xfrm_userpolicy_info`, which begins with an `xfrm_selector`.
const SELECTOR_BYTES: usize = 56;
const PRIORITY_AT: usize = 152;
const DIRECTION_AT: usize = 160;
const ACTION_AT: usize = 161;
const POLICY_BYTES: usize = 168;

/// A policy that blocks packets whose mark is 0 under a mask.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct BlockingPolicy {
    selector: Vec<u8>,
    direction: u8,
    mark_mask: u32,
}

/// The policies of a host. `overlay_only_families` are those that it forwards for nobody else.
pub(crate) fn desired(config: &PlumbingConfig, overlay_only_families: &[IpFamily]) -> BTreeSet<BlockingPolicy> {
    let forwarded = |from, to| BlockingPolicy::new(from, to, XFRM_POLICY_FWD, u32::MAX);
    let received = |from, to| BlockingPolicy::new(from, to, XFRM_POLICY_IN, !marks::seen(config));

    let mut policies = BTreeSet::new();
    for range in overlay_ranges(config) {
        let any = everything(IpFamily::of(range.addr()));
        policies.extend([forwarded(range, any), forwarded(any, range), received(range, any), received(any, range)]);
    }
    policies.extend(overlay_only_families.iter().map(|family| forwarded(everything(*family), everything(*family))));
    policies
}

/// The pool, and this host's prefixes outside it.
pub(super) fn overlay_ranges(config: &PlumbingConfig) -> impl Iterator<Item = Prefix> {
    let outside = config.own_prefixes.iter().filter(|own| !config.pool.iter().any(|pool| pool.covers(own)));
    config.pool.iter().chain(outside).copied()
}

/// Removes our policies that are not `kept`, and returns the others. `group` is the interface group of our links.
pub(crate) fn retain(group: u32, kept: &BTreeSet<BlockingPolicy>) -> io::Result<BTreeSet<BlockingPolicy>> {
    let client = NetlinkClient::open(libc::NETLINK_XFRM)?;
    let listed = client.ask(&NetlinkRequest::new(XFRM_MSG_GETPOLICY, libc::NLM_F_DUMP, &[]))?;
    let ours = listed.iter().filter_map(|message| BlockingPolicy::parse(&message.body, priority(group)));
    let (present, stale): (BTreeSet<_>, BTreeSet<_>) = ours.partition(|policy| kept.contains(policy));

    for policy in stale {
        // `xfrm_userpolicy_id`: the selector, no index, and the direction.
        let id = [&policy.selector[..], &[0; 4], &[policy.direction, 0, 0, 0]].concat();
        client.ask(&policy.with_mark(NetlinkRequest::new(XFRM_MSG_DELPOLICY, 0, &id)))?;
    }
    Ok(present)
}

/// Adds a policy.
pub(crate) fn add(group: u32, policy: &BlockingPolicy) -> io::Result<()> {
    let mut info = policy.selector.clone();
    // No limits on bytes and packets, and none on time.
    info.extend([0xff; 32]);
    info.resize(POLICY_BYTES, 0);
    info[PRIORITY_AT..PRIORITY_AT + 4].copy_from_slice(&priority(group).to_ne_bytes());
    (info[DIRECTION_AT], info[ACTION_AT]) = (policy.direction, XFRM_POLICY_BLOCK);

    let request = policy.with_mark(NetlinkRequest::new(XFRM_MSG_NEWPOLICY, 0, &info));
    match NetlinkClient::open(libc::NETLINK_XFRM)?.ask(&request) {
        // An earlier configuration has left it under another priority. It is added again once that is gone.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other.map(drop),
    }
}

/// Removes all of our policies. A kernel without XFRM has none.
pub(crate) fn remove_all(group: u32) -> io::Result<()> {
    match retain(group, &BTreeSet::new()) {
        Err(error) if error.raw_os_error() != Some(libc::EPROTONOSUPPORT) => Err(error),
        _ => Ok(()),
    }
}

fn priority(group: u32) -> u32 {
    0xffff_0000 | group
}

fn everything(family: IpFamily) -> Prefix {
    let unspecified = if family == IpFamily::V4 { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    Prefix::truncating(unspecified, 0).expect("length 0 fits every family")
}

impl BlockingPolicy {
    fn new(from: Prefix, to: Prefix, direction: u8, mark_mask: u32) -> Self {
        let mut selector = Vec::with_capacity(SELECTOR_BYTES);
        for end in [to, from] {
            match end.addr() {
                IpAddr::V4(address) => selector.extend(address.octets().into_iter().chain([0; 12])),
                IpAddr::V6(address) => selector.extend(address.octets()),
            }
        }
        // Any ports.
        selector.extend([0; 8]);
        selector.extend(((if to.is_ipv4() { libc::AF_INET } else { libc::AF_INET6 }) as u16).to_ne_bytes());
        selector.extend([to.len(), from.len()]);
        selector.resize(SELECTOR_BYTES, 0);
        Self { selector, direction, mark_mask }
    }

    /// Reads a listed policy, if it is ours.
    fn parse(body: &[u8], priority: u32) -> Option<Self> {
        let (info, attributes) = body.split_at_checked(POLICY_BYTES)?;
        if number(&info[PRIORITY_AT..])? != priority || info[ACTION_AT] != XFRM_POLICY_BLOCK {
            return None;
        }
        let mark_mask = number(attribute(attributes, XFRMA_MARK)?.get(4..)?)?;
        Some(Self { selector: info[..SELECTOR_BYTES].to_vec(), direction: info[DIRECTION_AT], mark_mask })
    }

    fn with_mark(&self, request: NetlinkRequest) -> NetlinkRequest {
        request.put(XFRMA_MARK, &[0, self.mark_mask].map(u32::to_ne_bytes).concat())
    }
}
