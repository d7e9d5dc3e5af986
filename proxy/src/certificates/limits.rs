//! The limits on orders that all hosts of a proxy obey: waits that the authority has asked for, certificates that a
//! host is about to collect, and the weekly quotas of delegations (permissions for containers' labels to claim site names).
//!
//! Hosts tell each other of a new limit, and ask before each order. Limits are saved, and no edit of a definition
//! ends one.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::{ErrorKind, MAX_CAUSE_CHARS, OrderError, WaitScope};
use super::public_pki::registered_domain;
use crate::clock::unix_ms;
use crate::storage::StateDirectory;

const FILE: &str = "limits";
pub(super) const WEEK_MS: u64 = 7 * 86_400_000;
/// The most limits. The one that ends first gives way to a new one.
const MAX_LIMITS: usize = 8192;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct OrderLimit {
    pub(super) directory: String,
    pub(super) scope: LimitScope,
    /// A Unix time.
    pub(super) until_ms: u64,
    /// The refusal that came with a wait.
    pub(super) kind: ErrorKind,
    pub(super) why: String,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum LimitScope {
    All,
    NewNames,
    NewNamesInDomain(String),
    Name(String),
    /// Another host has asked for this name's certificate, and will collect it even after a crash.
    Reserved(String),
    /// A name's first certificate counts against the quota of a delegation.
    Spent {
        delegation: String,
        domain: String,
        name: String,
    },
}

/// The first certificates that the claims under one delegation get in a week, in each registered domain.
#[derive(Debug, Clone)]
pub(super) struct DelegationQuota {
    pub(super) delegation: String,
    /// `None` if they are not limited.
    pub(super) per_week: Option<usize>,
}

/// The reason for an order, the most urgent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum OrderPurpose {
    /// The authority may have issued the certificate already.
    Collection,
    Renewal,
    FirstCertificate,
}

/// An order, as far as limits concern it.
#[derive(Debug, Clone)]
pub(super) struct OrderSubject {
    pub(super) directory: String,
    pub(super) name: String,
    pub(super) purpose: OrderPurpose,
    /// Present if only labels ask for the name.
    pub(super) quota: Option<DelegationQuota>,
}

impl OrderSubject {
    /// The quota that the order draws on. Renewals draw on none.
    pub(super) fn charged_quota(&self) -> Option<&DelegationQuota> {
        self.quota.as_ref().filter(|_| self.purpose == OrderPurpose::FirstCertificate)
    }

    pub(super) fn reservation(&self, duration_ms: u64) -> OrderLimit {
        self.limit(LimitScope::Reserved(self.name.clone()), unix_ms() + duration_ms)
    }

    /// The note that the authority's resolvers may remember the values of a record.
    pub(super) fn dns_cache_limit(&self, record: &str, duration_ms: u64) -> OrderLimit {
        self.limit(LimitScope::Name(record_scope(record)), unix_ms() + duration_ms)
    }

    /// The entry that counts the certificate against its quota.
    pub(super) fn charge(&self) -> Option<OrderLimit> {
        let quota = self.charged_quota().filter(|quota| quota.per_week.is_some())?;
        Some(self.limit(self.spent_scope(quota, &self.name), unix_ms() + WEEK_MS))
    }

    fn spent_scope(&self, quota: &DelegationQuota, name: &str) -> LimitScope {
        let domain = registered_domain(&self.name).to_owned();
        LimitScope::Spent { delegation: quota.delegation.clone(), domain, name: name.to_owned() }
    }

    fn limit(&self, scope: LimitScope, until_ms: u64) -> OrderLimit {
        OrderLimit { directory: self.directory.clone(), scope, until_ms, kind: ErrorKind::Other, why: String::new() }
    }
}

impl OrderLimit {
    /// The limits that follow from the refusal of a request about a name.
    pub(super) fn from_refusal(error: &OrderError, directory: &str, name: &str) -> Vec<Self> {
        let Some(wait) = error.wait else { return Vec::new() };

        let own = LimitScope::Name(name.to_owned());
        let scopes = match wait.scope {
            WaitScope::Name => vec![own],
            WaitScope::NewNamesInDomain => vec![own, LimitScope::NewNamesInDomain(registered_domain(name).to_owned())],
            WaitScope::NewNames => vec![own, LimitScope::NewNames],
            WaitScope::All => vec![LimitScope::All],
        };

        let limit = |scope| Self {
            directory: directory.to_owned(),
            scope,
            until_ms: wait.until_ms,
            kind: error.kind,
            why: error.why.clone(),
        };
        scopes.into_iter().map(limit).collect()
    }
}

/// No site has such a name. A scope of its own would be unreadable to peers that run 0.6.0.
fn record_scope(record: &str) -> String {
    format!("TXT {record}")
}

#[derive(Debug, Default)]
pub(super) struct OrderLimits {
    storage: Option<StateDirectory>,
    by_directory: BTreeMap<String, BTreeMap<LimitScope, OrderLimit>>,
}

impl OrderLimits {
    /// Adds the saved limits, and saves all further ones.
    pub(super) fn load(&mut self, storage: &StateDirectory) {
        self.extend(storage.load(FILE).unwrap_or_default());
        self.storage = Some(storage.clone());
    }

    /// Adds limits. Of two with one scope, the longer stays.
    pub(super) fn extend(&mut self, limits: Vec<OrderLimit>) {
        let mut has_changed = false;

        for mut limit in limits {
            limit.until_ms = limit.until_ms.min(unix_ms() + WEEK_MS);
            limit.why = limit.why.chars().take(MAX_CAUSE_CHARS).collect();

            if self.get(&limit.directory, &limit.scope).is_none_or(|known| known.until_ms < limit.until_ms) {
                self.by_directory.entry(limit.directory.clone()).or_default().insert(limit.scope.clone(), limit);
                has_changed = true;
            }
        }

        if has_changed {
            self.prune();
            self.save();
        }
    }

    /// Ends the reservation of a name whose certificate has arrived.
    pub(super) fn end_reservation(&mut self, directory: &str, name: &str) {
        if let Some(limits) = self.by_directory.get_mut(directory)
            && limits.remove(&LimitScope::Reserved(name.to_owned())).is_some()
        {
            self.save();
        }
    }

    /// The limit that holds an order up for longest.
    pub(super) fn blocking_limit(&self, subject: &OrderSubject) -> Option<OrderLimit> {
        let mut scopes = vec![LimitScope::All, LimitScope::Name(subject.name.clone())];
        if subject.purpose != OrderPurpose::Collection {
            scopes.push(LimitScope::Reserved(subject.name.clone()));
        }
        if subject.purpose == OrderPurpose::FirstCertificate {
            scopes.extend([
                LimitScope::NewNames,
                LimitScope::NewNamesInDomain(registered_domain(&subject.name).to_owned()),
            ]);
        }

        let waits = scopes.iter().filter_map(|scope| self.get(&subject.directory, scope));
        waits.chain(self.exhausted_quota(subject)).max_by_key(|limit| limit.until_ms).cloned()
    }

    /// If an order's quota is used up, the charge whose expiry frees a place.
    pub(super) fn exhausted_quota(&self, subject: &OrderSubject) -> Option<&OrderLimit> {
        let quota = subject.charged_quota()?;
        let per_week = quota.per_week?;
        let own = subject.spent_scope(quota, &subject.name);

        // All names sort between these two.
        let range = subject.spent_scope(quota, "")..subject.spent_scope(quota, "~");
        let charges = self.by_directory.get(&subject.directory)?.range(range).map(|(_, limit)| limit);

        let now_ms = unix_ms();
        let mut others: Vec<&OrderLimit> =
            charges.filter(|limit| now_ms < limit.until_ms && limit.scope != own).collect();
        others.sort_by_key(|limit| limit.until_ms);
        others.get(others.len().checked_sub(per_week)?).copied()
    }

    /// The Unix time until which an authority may remember earlier values of a record.
    pub(super) fn cached_until_ms(&self, directory: &str, record: &str) -> Option<u64> {
        Some(self.get(directory, &LimitScope::Name(record_scope(record)))?.until_ms)
    }

    /// Whether an authority wants no requests at all for now.
    pub(super) fn is_authority_paused(&self, directory: &str) -> bool {
        self.get(directory, &LimitScope::All).is_some()
    }

    /// The limits that a peer should know before it orders a name. A reservation may be its own, and is left out.
    pub(super) fn relevant_to(&self, name: &str) -> Vec<OrderLimit> {
        let own_domain = registered_domain(name);
        let applies = |limit: &&OrderLimit| match &limit.scope {
            LimitScope::All | LimitScope::NewNames => true,
            LimitScope::NewNamesInDomain(domain) | LimitScope::Spent { domain, .. } => domain == own_domain,
            LimitScope::Name(limited) => limited == name || limited.starts_with(&record_scope("")),
            LimitScope::Reserved(_) => false,
        };
        self.all().filter(applies).filter(|limit| unix_ms() < limit.until_ms).cloned().collect()
    }

    fn get(&self, directory: &str, scope: &LimitScope) -> Option<&OrderLimit> {
        self.by_directory.get(directory)?.get(scope).filter(|limit| unix_ms() < limit.until_ms)
    }

    fn all(&self) -> impl Iterator<Item = &OrderLimit> {
        self.by_directory.values().flat_map(BTreeMap::values)
    }

    fn prune(&mut self) {
        let mut ends_ms: Vec<u64> = self.all().map(|limit| limit.until_ms).collect();
        ends_ms.sort_unstable();
        let cutoff_ms = ends_ms.into_iter().nth_back(MAX_LIMITS).unwrap_or(0).max(unix_ms());

        self.by_directory.retain(|_, limits| {
            limits.retain(|_, limit| cutoff_ms < limit.until_ms);
            !limits.is_empty()
        });
    }

    fn save(&self) {
        if let Some(storage) = &self.storage
            && let Err(error) = storage.save(FILE, &Vec::from_iter(self.all()))
        {
            tracing::warn!(%error, "the limits on orders are not saved, and hold only until a restart");
        }
    }
}
