//! Routing rules of other programs that take packets which the overlay needs (ip-rule(8)).
//!
//! Two kinds do harm. A rule for a mark that the daemon's own packets match sends them elsewhere. A rule ahead of ours that applies to
//! containers' packets routes them around the filter, where our forward chain drops them. Nothing is changed from here.

use overlay_control::api::Problem;
use overlay_wire::Prefix;
use rtnetlink::packet_route::route::RouteHeader;
use rtnetlink::packet_route::rule::{RuleAction, RuleAttribute, RuleFlags};

use crate::desired::{IpFamily, PacketMark, uses};
use crate::error::problem;
use crate::netlink::{KernelRule, LOCAL_TABLE, RouteNetlink};
use crate::{PlumbingConfig, PlumbingError};

/// The code of the problems.
pub const RULE_CONFLICT: &str = "RULE_CONFLICT";

/// The match conditions of a rule.
#[derive(Debug, Default)]
struct RuleConditions {
    priority: u32,
    mark: Option<PacketMark>,
    is_inverted: bool,
    source: Option<Prefix>,
    destination: Option<Prefix>,
    /// Routes with a prefix of at most this length are passed over.
    suppress_prefix_length: Option<u32>,
}

impl RuleConditions {
    /// `None` for a rule that also asks for an interface, a user, a port or the like: it was meant for particular packets.
    fn of(rule: &KernelRule) -> Option<Self> {
        let header = &rule.message.header;
        let mut found = Self { is_inverted: header.flags.contains(RuleFlags::Invert), ..Self::default() };
        let (mut value, mut mask) = (0, None);
        for attribute in &rule.message.attributes {
            match attribute {
                RuleAttribute::Priority(priority) => found.priority = *priority,
                RuleAttribute::FwMark(bits) => value = *bits,
                RuleAttribute::FwMask(bits) => mask = Some(*bits),
                RuleAttribute::Source(ip) => found.source = Prefix::truncating(*ip, header.src_len).ok(),
                RuleAttribute::Destination(ip) => found.destination = Prefix::truncating(*ip, header.dst_len).ok(),
                RuleAttribute::SuppressPrefixLen(length) => {
                    found.suppress_prefix_length = Some(*length).filter(|n| *n != u32::MAX)
                }
                RuleAttribute::Table(_) | RuleAttribute::Protocol(_) => {}
                _ => return None,
            }
        }
        found.mark = mask.map(|mask| PacketMark { value, mask });
        (header.tos == 0).then_some(found)
    }

    fn matches_mark(&self, mark: u32) -> bool {
        self.mark.is_none_or(|asked| (mark ^ asked.value) & asked.mask == 0)
    }

    /// Whether the rule takes the daemon's own packets because of their mark.
    fn matches_daemon_packets(&self, config: &PlumbingConfig) -> bool {
        !self.is_inverted && self.matches_mark(config.mark_socket) && !self.matches_mark(0)
    }

    fn matches_container_packets(&self, config: &PlumbingConfig) -> bool {
        let is_from_here = self.source.is_none_or(|from| config.own_prefixes.iter().any(|own| own.overlaps(&from)));
        let is_to_overlay = self.destination.is_none_or(|to| config.pool.iter().any(|pool| pool.overlaps(&to)));
        (self.matches_mark(PacketMark::of_containers(config).value) && is_from_here && is_to_overlay)
            != self.is_inverted
    }
}

/// Finds such rules in this thread's network namespace; must run inside a tokio runtime.
///
/// # Errors
/// When the kernel cannot be asked.
pub async fn conflicts(config: &PlumbingConfig) -> Result<Vec<Problem>, PlumbingError> {
    find(&RouteNetlink::open()?, config).await
}

pub(super) async fn find(kernel: &RouteNetlink, config: &PlumbingConfig) -> Result<Vec<Problem>, PlumbingError> {
    let mut problems = Vec::new();
    for family in IpFamily::ALL.into_iter().filter(|family| uses(config, *family)) {
        let mut is_ahead = true;
        for rule in kernel.rules(family).await? {
            if rule.protocol == config.route_protocol {
                is_ahead &= rule.table != config.tables.egress;
                continue;
            }
            let Some(asked) = RuleConditions::of(&rule) else { continue };
            let name =
                format!("{} routing rule {}", if family == IpFamily::V4 { "IPv4" } else { "IPv6" }, asked.priority);
            if asked.matches_daemon_packets(config) && keeps_on_host(kernel, family, &rule).await? {
                problems.push(problem(
                    RULE_CONFLICT,
                    format!("{name} of another program matches packets with the mark {:#x}", config.mark_socket),
                    "the daemon's own packets have that mark, so they do not reach other hosts",
                    format!(
                        "set mark_socket = {:#x} under [plumbing] and restart overlayd",
                        free_mark_bit(config, &asked)
                    ),
                ));
            }
            let is_ahead = is_ahead && asked.priority <= config.rule_priority + 10;
            if is_ahead && asked.matches_container_packets(config) && ends_lookup(kernel, family, &rule, &asked).await?
            {
                let last = config.rule_priority + 20;
                let ours_first = asked.priority.checked_sub(22).filter(|first| *first > 0);
                let or = ours_first
                    .map(|first| format!(", or set rule_priority = {first} under [plumbing] and restart overlayd"));
                problems.push(problem(
                    RULE_CONFLICT,
                    format!("{name} of another program comes before the overlay's rules"),
                    "it routes packets of containers around the filter, and they are dropped",
                    format!(
                        "give that rule a priority above {last} (wg-quick names none and always goes first, so use \
                         `Table = off` and rules of your own there){}",
                        or.unwrap_or_default()
                    ),
                ));
            }
        }
    }
    Ok(problems)
}

fn refuses(rule: &KernelRule) -> bool {
    matches!(rule.message.header.action, RuleAction::BlackHole | RuleAction::Unreachable | RuleAction::Prohibit)
}

/// Whether packets that match a rule never leave the host, as with a transparent proxy. A rule that picks an uplink may be meant for ours.
async fn keeps_on_host(kernel: &RouteNetlink, family: IpFamily, rule: &KernelRule) -> Result<bool, PlumbingError> {
    if rule.message.header.action != RuleAction::ToTable || rule.table == u32::from(RouteHeader::RT_TABLE_MAIN) {
        return Ok(refuses(rule));
    }
    let routes = kernel.host_routes(family, rule.table).await?;
    let mut defaults = routes.iter().filter(|route| route.destination.len() == 0);
    Ok(defaults.any(|route| !matches!(route.kind, libc::RTN_UNICAST | libc::RTN_THROW)))
}

/// Whether a rule ends the search for some destination that is not this host.
async fn ends_lookup(
    kernel: &RouteNetlink,
    family: IpFamily,
    rule: &KernelRule,
    asked: &RuleConditions,
) -> Result<bool, PlumbingError> {
    if rule.message.header.action != RuleAction::ToTable || rule.table == LOCAL_TABLE {
        return Ok(refuses(rule));
    }
    Ok(kernel.host_routes(family, rule.table).await?.iter().any(|route| {
        let to = route.destination;
        let is_suppressed = asked.suppress_prefix_length.is_some_and(|length| u32::from(to.len()) <= length);
        route.kind != libc::RTN_THROW && !is_suppressed && !to.is_reserved()
    }))
}

/// A bit for the daemon's sockets that a rule does not take. Cilium, Kubernetes, Calico and Tailscale leave the lowest ones alone.
fn free_mark_bit(config: &PlumbingConfig, asked: &RuleConditions) -> u32 {
    let mut bits = [0x10, 0x20, 0x40].into_iter();
    bits.find(|bit| *bit != config.mark_container && !asked.matches_mark(*bit)).unwrap_or(0x8)
}
