//! Describes those who call in from outside the cluster.
//!
//! They come and go, so a rule for many of them names their *range*: the addresses from which the active policy would have admitted the
//! same call, and no more than the caller's own subnet if that is a private or a neighbouring one.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{EndAttribute, RecordedEnd, RecordedEndKind};
use overlay_wire::policy::{DefaultPolicy, FilterAction, Selector};

use super::recording::BaselineFilters;
use crate::policy::{DecidedBy, DefaultReason, FlowTuple};
use crate::tables::PacketTables;

/// The usual lengths of a LAN's prefix, in IPv4 and IPv6.
const SUBNET_BITS: [u8; 2] = [24, 64];
/// A route of the host that is shorter than this leads to the internet, as a VPN's does, and not to neighbours.
const MIN_NEIGHBOURHOOD_BITS: [u8; 2] = [16, 48];

impl BaselineFilters {
    /// Whether a flow is a call to a port that is published to whoever calls it.
    #[must_use]
    pub fn is_visit(&self, tables: &PacketTables, tuple: &FlowTuple, is_own: impl Fn(IpAddr) -> bool) -> bool {
        let ((from, to), labels) = tables.classes_of(tuple, is_own);
        let decision = self.under(DefaultPolicy::Members).decide_with(tuple, from, to, labels);
        let is_to_site = decision.by == DecidedBy::Default(DefaultReason::Proxy) && !tables.in_pool(tuple.src);
        is_to_site || matches!(decision.by, DecidedBy::Default(DefaultReason::Published | DefaultReason::Exposed))
    }
}

/// Completes the source of a flow, if it is outside the cluster. Visitors from the internet become one end, or they would fill the
/// recording.
pub fn describe_caller(
    tables: &PacketTables,
    tuple: &FlowTuple,
    is_own: impl Fn(IpAddr) -> bool,
    source: &mut RecordedEnd,
) {
    if !matches!(source.role, RecordedEndKind::Machine | RecordedEndKind::Server) {
        return;
    }

    let family = usize::from(tuple.src.is_ipv6());
    let route = tables.protected.lookup_entry(tuple.src);
    if route.is_some_and(|(prefix, ())| prefix.len() >= MIN_NEIGHBOURHOOD_BITS[family]) {
        source.role = RecordedEndKind::Machine;
    }
    let widest = if source.role == RecordedEndKind::Machine { subnet_of(tuple.src) } else { around(tuple.src, 0) };
    let admitted = admitted_range(tables, tuple, is_own).filter(|admitted| widest.covers(admitted));
    source.network = admitted.unwrap_or(widest).to_string();

    if source.role == RecordedEndKind::Server && source.circumstance == Some(EndAttribute::Visitor) {
        source.role = RecordedEndKind::Anyone;
    }
}

/// The subnet that an address is likely to be in.
pub(super) fn subnet_of(address: IpAddr) -> Prefix {
    around(address, SUBNET_BITS[usize::from(address.is_ipv6())])
}

pub(super) fn around(address: IpAddr, bits: u8) -> Prefix {
    Prefix::truncating(address, bits).unwrap_or(Prefix::host(address))
}

/// The sources that the rule which allows a flow is known to cover; `None` if it covers all, or no rule allows the flow.
fn admitted_range(tables: &PacketTables, tuple: &FlowTuple, is_own: impl Fn(IpAddr) -> bool) -> Option<Prefix> {
    let ((from, to), labels) = tables.classes_of(tuple, is_own);
    let DecidedBy::Rule(position) = tables.policy.decide_with(tuple, from, to, labels).by else { return None };
    let rule = tables.policy.rules().get(position as usize).filter(|rule| rule.action == FilterAction::Allow)?;
    match rule.from {
        Selector::Any => None,
        Selector::Prefix(prefix) => Some(prefix),
        _ => Some(Prefix::host(tuple.src)),
    }
}

#[cfg(test)]
mod tests {
    use overlay_routing::fib::Fib;

    use super::*;
    use crate::policy::PublishedPortTable;
    use crate::testing::{ip, prefix, tables};

    const WEB: &str = "10.42.1.5";

    /// The role and the range of a caller. Port 80 is published.
    fn described(rules: &str, caller: &str, port: u16) -> (RecordedEndKind, String) {
        let mut tables = tables(rules);
        let published = PublishedPortTable::new(vec![((6, ip(WEB), 80), true)], Vec::new(), Vec::new());
        tables.policy = tables.policy.with_published(published);
        tables.protected = Fib::build(vec![(prefix("192.0.2.0/24"), ()), (prefix("128.0.0.0/1"), ())]);

        let tuple = FlowTuple { src: ip(caller), dst: ip(WEB), protocol: 6, src_port: 0, dst_port: port };
        let role = if tables.is_public(tuple.src) { RecordedEndKind::Server } else { RecordedEndKind::Machine };
        let is_visit = BaselineFilters::of(&tables).is_visit(&tables, &tuple, |_| false);
        let circumstance = is_visit.then_some(EndAttribute::Visitor);
        let mut source = RecordedEnd { circumstance, ..RecordedEnd::at(role, tuple.src) };
        describe_caller(&tables, &tuple, |_| false, &mut source);
        (source.role, source.network)
    }

    #[test]
    fn range_is_no_wider_than_the_callers_subnet_or_the_rule_that_admits_it() {
        use RecordedEndKind::{Anyone, Machine};

        let office = "allow tcp/80 from 198.51.100.0/25 to any\ndefault deny";
        let two_machines = "allow tcp/22 from 192.168.7.8/31 to any\ndefault deny";
        for (rules, caller, port, role, range) in [
            ("default members", "198.51.100.9", 80, Anyone, "0.0.0.0/0"),
            (office, "198.51.100.9", 80, Anyone, "198.51.100.0/25"),
            ("default members", "192.168.1.9", 80, Machine, "192.168.1.0/24"),
            ("default members", "192.0.2.9", 80, Machine, "192.0.2.0/24"),
            ("allow any from 192.168.0.0/16 to any", "192.168.7.9", 22, Machine, "192.168.7.0/24"),
            (two_machines, "192.168.7.9", 22, Machine, "192.168.7.8/31"),
        ] {
            assert_eq!(described(rules, caller, port), (role, range.to_owned()), "{caller} under {rules}");
        }
    }
}
