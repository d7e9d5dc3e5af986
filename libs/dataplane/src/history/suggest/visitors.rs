//! The sources of rules for those who call in from outside the cluster.
//!
//! A few callers of a port are listed by their addresses. Where there were more, others will come, so the rule names their
//! [range](crate::history::describe_caller).

use std::collections::{BTreeMap, BTreeSet};

use overlay_routing::gossip::is_private;
use overlay_wire::Prefix;
use overlay_wire::policy::recorded::{EndAttribute, RecordedEnd, RecordedEndKind, RecordedFlow};
use overlay_wire::policy::{DefaultPolicy, RuleProtocol, Selector};

use crate::history::callers::subnet_of;
use crate::history::naming::HostRecording;

/// The most callers of one port that are listed.
const MAX_LISTED: usize = 3;

/// The callers of one row of a recording.
#[derive(Clone, Copy, Debug)]
pub(super) struct OutsideCallers {
    /// Their address, or a prefix around many.
    span: Prefix,
    /// The prefix for many like them; `None` for everybody.
    range: Option<Prefix>,
    /// Whether a site or a public address admits them, and so is meant for all of the range.
    are_invited: bool,
}

impl OutsideCallers {
    /// Returns `None` if the flow's source is in the cluster, or has no range.
    pub(super) fn of(recording: &HostRecording, flow: &RecordedFlow, ends: [&RecordedEnd; 2]) -> Option<Self> {
        let ([span, _], [from, _]) = (recording.spans(flow, ends), ends);
        let range = match from.role {
            RecordedEndKind::Anyone if lacks_range(from) => {
                Some(subnet_of(span.addr())).filter(|subnet| subnet.covers(&span) && is_private(span.addr()))
            }
            RecordedEndKind::Anyone | RecordedEndKind::Machine | RecordedEndKind::Server => {
                Some(from.network.parse::<Prefix>().ok()?).filter(|range| range.len() > 0)
            }
            _ => return None,
        };
        let are_invited = from.circumstance == Some(EndAttribute::Visitor) && flow.passes_under(DefaultPolicy::Deny);
        Some(Self { span, range, are_invited })
    }

    /// The same with a range that a rule's source covers.
    pub(super) fn within(self, source: &Selector) -> Self {
        let range = match source {
            Selector::Any => self.range,
            Selector::Prefix(prefix) => Some(self.range.filter(|range| prefix.covers(range)).unwrap_or(*prefix)),
            _ => Some(self.span),
        };
        Self { range, ..self }
    }

    /// Whether the row stands for the callers that came after the first of its kind.
    pub(super) fn are_many(self) -> bool {
        !self.span.is_host()
    }

    /// The prefix that names one caller. In IPv6 that is its subnet, because its address changes daily (RFC 8981).
    fn as_one(self) -> Prefix {
        let subnet = subnet_of(self.span.addr());
        let is_within_range = self.range.is_none_or(|range| range.covers(&subnet));
        if !self.span.is_ipv4() && is_within_range && subnet.covers(&self.span) { subnet } else { self.span }
    }
}

/// Whether an end stands for visitors that release 0.6.0 has recorded. It does not say whom their port was open to.
pub(super) fn lacks_range(end: &RecordedEnd) -> bool {
    end.role == RecordedEndKind::Anyone && end.network.is_empty()
}

/// The text of a destination's selector, with a protocol and a port.
pub(super) type CalledPort = (String, RuleProtocol, u16);

/// By port and range, the callers that are listed; `None` once there are too many.
#[derive(Clone, Default)]
pub(super) struct CallersByPort(BTreeMap<CalledPort, BTreeMap<Option<Prefix>, Option<BTreeSet<Prefix>>>>);

impl CallersByPort {
    pub(super) fn insert(&mut self, port: CalledPort, callers: OutsideCallers) {
        let listed = self.0.entry(port).or_default().entry(callers.range).or_insert_with(|| Some(BTreeSet::new()));
        if let Some(known) = listed {
            known.insert(callers.as_one());
        }
        listed.take_if(|known| known.len() > MAX_LISTED || callers.are_many() || callers.are_invited);
    }

    /// The sources that each port needs a rule for; `None` stands for everybody. `warn` gets the choices that may be wrong.
    pub(super) fn sources(&self, mut warn: impl FnMut(String)) -> Vec<(Option<Prefix>, &CalledPort)> {
        let mut sources = Vec::new();
        for (port @ (destination, ..), by_range) in &self.0 {
            match by_range.get(&None) {
                Some(None) => {
                    warn(format!(
                        "Anybody outside the cluster may call {destination}. Narrow that rule unless it is public."
                    ));
                    sources.push((None, port));
                    continue;
                }
                Some(Some(_)) => warn(format!(
                    "{destination} had few callers from the internet, and only those may call it. If it is public, record for longer."
                )),
                None => {}
            }

            for (range, listed) in by_range {
                match listed {
                    Some(listed) => sources.extend(listed.iter().map(|caller| (Some(*caller), port))),
                    None => sources.push((*range, port)),
                }
            }
        }
        sources
    }
}
