//! The decision on a container's DNS query for an outside name. The server, `trace`, `policy test` and `policy try` all ask here.
//!
//! A query can carry data out. So where the default or a rule closes the outside to a container, a name resolves only if a rule allows
//! it that domain, or the whole outside. A rule for an address, a host or a proxy allows no name.

use std::net::IpAddr;
use std::sync::Arc;

use overlay_wire::policy::{DefaultPolicy, FilterAction, FilterRule, RuleProtocol, Selector};

use super::CompiledPolicy;
use super::bits::RuleBits;
use super::matcher::EndRules;

/// A placeholder for any domain name that no rule mentions.
pub const UNNAMED: &str = "";

/// A query for a name that is not the overlay's.
#[derive(Clone, Copy, Debug)]
pub struct NameQuery<'a> {
    /// All addresses of the container that asks. Other clients, such as hosts and devices, have none and get every answer.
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
            Self::Open if query.has_engine => QueryVerdict::LeaveToEngine,
            Self::Open | Self::Watched => QueryVerdict::Forward,
        }
    }
}

/// Those of the rules at these positions that open or close the whole outside; `None` if no rule bears on a query.
pub(super) fn query_rules(positions: impl Iterator<Item = u32>, rules: &[FilterRule]) -> Option<Arc<RuleBits>> {
    let (mut of_outside, mut has_domains) = (Vec::new(), false);
    for (position, rule) in positions.filter_map(|position| Some((position, rules.get(position as usize)?))) {
        has_domains |= matches!(rule.to, Selector::Domain(_));
        if covers_outside(&rule.to) && (refuses_all(rule) || allows_connections(rule)) {
            of_outside.push(position);
        }
    }
    (has_domains || !of_outside.is_empty()).then(|| Arc::new(RuleBits::from_sorted(&of_outside)))
}

impl CompiledPolicy {
    /// Whether the default or a rule can refuse a query, or a rule needs to see answers.
    #[must_use]
    pub fn judges_queries(&self) -> bool {
        let mut of_outside = self.matcher.queries.iter().flat_map(|rules| rules.iter());
        self.set.default == DefaultPolicy::Deny
            || self.has_domain_rules()
            || of_outside.any(|position| self.action(position) != FilterAction::Allow)
    }

    /// Whether the policy may refuse a query of the container with this address, or needs to see its answer.
    #[must_use]
    pub fn judges_queries_of(&self, address: IpAddr) -> bool {
        self.has_domain_rules() || self.judge_lookup(&[address], UNNAMED) != LookupVerdict::Open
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
        if !self.judges_queries() {
            return LookupVerdict::Open;
        }

        let relevant = self.rules_about(names);
        let verdicts = sources.iter().map(|(address, rules)| self.address_verdict(*address, *rules, &relevant));
        verdicts.max().unwrap_or(LookupVerdict::Open)
    }

    /// The rules that bear on a query for any of these names.
    pub(super) fn rules_about(&self, names: &[&str]) -> RuleBits {
        let domains = self.matcher.domains.iter();
        let covering = domains.flat_map(|index| names.iter().flat_map(|name| index.covering(name)));
        let of_outside = self.matcher.queries.iter().flat_map(|rules| rules.iter());
        RuleBits::from_unsorted(covering.chain(of_outside).collect())
    }

    /// The verdict of the relevant rules on one of a container's addresses.
    fn address_verdict(&self, address: IpAddr, source: EndRules<'_>, relevant: &RuleBits) -> LookupVerdict {
        let (mut is_open, mut is_named) = (false, false);
        for position in source.also_in([relevant; 2]) {
            let Some(rule) = self.set.rules.get(position as usize) else { continue };
            match &rule.to {
                Selector::Prefix(route) if route.is_ipv4() != address.is_ipv4() => {}
                _ if source.is_uncertain(position) => return LookupVerdict::Undecided,
                _ if refuses_all(rule) && !is_open => return LookupVerdict::Refused(Some(position)),
                Selector::Domain(_) if rule.action == FilterAction::Allow => return LookupVerdict::Watched,
                Selector::Domain(pattern) => is_named |= pattern != "*",
                _ => is_open |= rule.action == FilterAction::Allow,
            }
        }

        if !is_open && self.set.default == DefaultPolicy::Deny {
            LookupVerdict::Refused(None)
        } else if is_named {
            LookupVerdict::Watched
        } else {
            LookupVerdict::Open
        }
    }
}

fn allows_connections(rule: &FilterRule) -> bool {
    rule.action == FilterAction::Allow && rule.options.http.is_none()
}

pub(super) fn refuses_all(rule: &FilterRule) -> bool {
    rule.action != FilterAction::Allow && rule.protocol == RuleProtocol::Any
}

/// Whether a selector has the whole outside, of one family at least.
fn covers_outside(end: &Selector) -> bool {
    matches!(end, Selector::Any) || matches!(end, Selector::Prefix(prefix) if prefix.is_default_route())
}

#[cfg(test)]
mod tests;
