//! The decision on a container's DNS query for an outside name. The server, `trace`, `policy test` and `policy try` all ask here.
//!
//! A query can carry data out, so a container that may reach only some domains, or nothing at all, gets no other answers. One that rules
//! allow some addresses keeps its answers, because it may know those addresses by name.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, RuleProtocol, Selector};

use super::CompiledPolicy;
use super::bits::RuleBits;
use super::matcher::EndRules;

/// A placeholder for any domain name that no rule mentions.
pub const UNNAMED: &str = "";
/// The label of a proxy, whose sites are called by outside names.
const PROXY_LABEL_KEY: &str = "proxy";

/// A query for a name that is not the overlay's.
#[derive(Clone, Copy, Debug)]
pub struct NameQuery<'a> {
    /// All addresses of the container that asks; none for any other client.
    pub addresses: &'a [IpAddr],
    /// The name, in lower case and without a final dot.
    pub name: &'a str,
    /// The name that the container was told to be an alias of this one. Recursive resolvers ask for the target again.
    pub alias: Option<&'a str>,
    /// Whether the name is of a Kubernetes cluster, whose DNS is not a stranger.
    pub is_of_cluster: bool,
    /// Whether Docker's resolver stands behind the query, with the container's own servers.
    pub has_engine: bool,
}

/// The verdict on a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QueryVerdict {
    /// This host asks its own servers.
    Forward,
    /// Docker's resolver asks the container's.
    LeaveToEngine,
    /// It gets no answer, because of the rule at this position, or else because of the default.
    Refuse(Option<u32>),
    /// The container's labels are not known yet.
    Undecided,
}

/// The policy's verdict on a name. Among a container's addresses, the greatest verdict counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LookupVerdict {
    /// No rule about a domain concerns the container.
    Unconcerned,
    /// It gets no answer, because of the rule at this position, or else because of the default.
    Refused(Option<u32>),
    /// It may reach the outside, and no rule has this name.
    Open,
    /// A rule has this name, so the answer must be one that this host has got itself.
    Watched,
    /// Its labels are not known yet.
    Undecided,
}

impl LookupVerdict {
    /// The final verdict on the query that this is about.
    #[must_use]
    pub fn verdict(self, query: &NameQuery<'_>) -> QueryVerdict {
        match self {
            Self::Undecided => QueryVerdict::Undecided,
            _ if query.is_of_cluster => QueryVerdict::Forward,
            Self::Refused(position) => QueryVerdict::Refuse(position),
            Self::Unconcerned | Self::Open if query.has_engine => QueryVerdict::LeaveToEngine,
            Self::Unconcerned | Self::Open | Self::Watched => QueryVerdict::Forward,
        }
    }
}

/// Those of the rules at these positions that bear on every query; `None` if no rule can refuse one.
pub(super) fn query_rules(positions: impl Iterator<Item = u32>, rules: &[FilterRule]) -> Option<Arc<RuleBits>> {
    let (mut applicable, mut may_refuse) = (Vec::new(), false);
    for (position, rule) in positions.filter_map(|position| Some((position, rules.get(position as usize)?))) {
        let closes = refuses_all(rule) && covers_outside(&rule.to);
        may_refuse |= closes || matches!(rule.to, Selector::Domain(_));
        if closes || rule.action == FilterAction::Allow && may_have_outside_name(&rule.to) {
            applicable.push(position);
        }
    }
    may_refuse.then(|| Arc::new(RuleBits::from_sorted(&applicable)))
}

/// The verdict of the rules on one of a container's addresses.
#[derive(Clone, Copy)]
struct AddressVerdict {
    lookup: LookupVerdict,
    /// The rule that closes the whole outside to it.
    closed_by: Option<u32>,
    /// Whether a rule before that one allows something which may have an outside name.
    may_need_names: bool,
}

impl CompiledPolicy {
    /// Whether any rule can refuse a query.
    #[must_use]
    pub fn judges_queries(&self) -> bool {
        self.matcher.queries.is_some()
    }

    /// Whether the rules may refuse a query of the container with this address, or need to see its answer.
    #[must_use]
    pub fn judges_queries_of(&self, address: IpAddr) -> bool {
        self.has_domain_rules()
            || !matches!(self.judge_lookup(&[address], UNNAMED), LookupVerdict::Unconcerned | LookupVerdict::Open)
    }

    /// Decides a query.
    #[must_use]
    pub fn judge_query(&self, query: &NameQuery<'_>) -> QueryVerdict {
        let sources = Vec::from_iter(query.addresses.iter().map(|address| (*address, self.matcher.source(*address))));
        let by_itself = self.judge_names(&sources, &[query.name]);
        let lookup = match query.alias {
            Some(alias) if self.judge_names(&sources, &[alias]) == LookupVerdict::Watched => {
                self.judge_names(&sources, &[query.name, alias]).max(by_itself)
            }
            _ => by_itself,
        };
        lookup.verdict(query)
    }

    /// Judges the query of a container with these addresses. The name is in lower case, without a final dot.
    #[must_use]
    pub fn judge_lookup(&self, addresses: &[IpAddr], name: &str) -> LookupVerdict {
        let sources = Vec::from_iter(addresses.iter().map(|address| (*address, self.matcher.source(*address))));
        self.judge_names(&sources, &[name])
    }

    /// Judges a query by the first rule that has any of its names. `sources` are the container's addresses, each with its rules.
    pub(super) fn judge_names(&self, sources: &[(IpAddr, EndRules<'_>)], names: &[&str]) -> LookupVerdict {
        let Some(applicable) = self.matcher.queries.as_deref() else { return LookupVerdict::Unconcerned };
        let domains = self.matcher.domains.iter();
        let covering = domains.flat_map(|index| names.iter().flat_map(|name| index.covering(name)));
        let covering = RuleBits::from_unsorted(covering.collect());

        let verdicts = Vec::from_iter(
            sources.iter().map(|(address, rules)| self.address_verdict(*address, *rules, [&covering, applicable])),
        );
        let lookup =
            verdicts.iter().map(|address_verdict| address_verdict.lookup).max().unwrap_or(LookupVerdict::Unconcerned);
        match verdicts.iter().find_map(|address_verdict| address_verdict.closed_by) {
            Some(position)
                if lookup == LookupVerdict::Unconcerned
                    && !verdicts.iter().any(|address_verdict| address_verdict.may_need_names) =>
            {
                LookupVerdict::Refused(Some(position))
            }
            _ => lookup,
        }
    }

    /// Goes through those of an address's rules that are in either set.
    fn address_verdict(&self, address: IpAddr, source: EndRules<'_>, relevant: [&RuleBits; 2]) -> AddressVerdict {
        let mut address_verdict =
            AddressVerdict { lookup: LookupVerdict::Undecided, closed_by: None, may_need_names: false };
        let allowing = self.matcher.domains.as_ref().map(|index| &index.allowing);
        let allowed_domains = || allowing.into_iter().flat_map(|rules| source.also_in([rules; 2]));
        if source.also_in(relevant).chain(allowed_domains()).any(|position| source.is_uncertain(position)) {
            return address_verdict;
        }

        let has_allowed_domains = allowed_domains().next().is_some();
        let (mut is_open, mut is_named) = (false, false);
        for (position, rule) in source.also_in(relevant).filter_map(|it| Some((it, self.set.rules.get(it as usize)?))) {
            let closes = !is_open && refuses_all(rule);
            // A refused default route closes lookups only for containers that need no names.
            let closes_outside = match &rule.to {
                Selector::Prefix(route) => {
                    closes && route.is_ipv4() == address.is_ipv4() && !address_verdict.may_need_names
                }
                _ => closes,
            };
            match &rule.to {
                Selector::Domain(_) if closes => {
                    return AddressVerdict { lookup: LookupVerdict::Refused(Some(position)), ..address_verdict };
                }
                _ if address_verdict.closed_by.is_some() => {}
                Selector::Domain(_) if rule.action == FilterAction::Allow => {
                    return AddressVerdict { lookup: LookupVerdict::Watched, ..address_verdict };
                }
                Selector::Domain(pattern) => is_named |= pattern != "*",
                _ if closes_outside && has_allowed_domains => {
                    return AddressVerdict { lookup: LookupVerdict::Refused(Some(position)), ..address_verdict };
                }
                _ if closes_outside => address_verdict.closed_by = Some(position),
                to if rule.action == FilterAction::Allow => {
                    address_verdict.may_need_names = true;
                    is_open |= covers_outside(to) && rule.options.http.is_none();
                }
                _ => {}
            }
        }

        let reaches_outside = is_open || address_verdict.closed_by.is_none() && self.set.default != DefaultPolicy::Deny;
        address_verdict.lookup = match reaches_outside {
            true if is_named => LookupVerdict::Watched,
            true => LookupVerdict::Open,
            false if has_allowed_domains => LookupVerdict::Refused(None),
            false => LookupVerdict::Unconcerned,
        };
        address_verdict
    }
}

pub(super) fn refuses_all(rule: &FilterRule) -> bool {
    rule.action != FilterAction::Allow && rule.protocol == RuleProtocol::Any
}

/// Whether a selector has the whole outside, of one family at least.
pub(super) fn covers_outside(end: &Selector) -> bool {
    matches!(end, Selector::Any) || matches!(end, Selector::Prefix(prefix) if prefix.is_default_route())
}

/// Whether a client may know a destination by a name of the outside. Containers, services and devices have the overlay's.
fn may_have_outside_name(end: &Selector) -> bool {
    match end {
        Selector::Any | Selector::Prefix(_) | Selector::Host(_) => true,
        Selector::Label { key, .. } => key == PROXY_LABEL_KEY,
        Selector::Network(_)
        | Selector::Service(_)
        | Selector::Device(_)
        | Selector::Domain(_)
        | Selector::Published => false,
    }
}

#[cfg(test)]
mod tests;
