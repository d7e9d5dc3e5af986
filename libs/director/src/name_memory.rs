//! The hosts and prefixes that the names in rules last resolved to. They are saved, so that neither a restart nor an absent host
//! turns a rule off.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::policy::Selector;
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};

/// The key for all internal networks. No selector has this text.
pub(crate) const INTERNAL_NETWORKS: &str = "internal networks";

/// The prefixes of one service or network, by the other host that has them.
pub(crate) type PrefixesByHost = BTreeMap<HostId, BTreeSet<Prefix>>;

/// The meaning of the names in the policy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NameMemory {
    /// The identity for which each host name in an `allow` rule stands.
    pub(crate) hosts: BTreeMap<String, HostId>,
    /// By the text of the selector.
    pub(crate) selectors: BTreeMap<String, PrefixesByHost>,
    /// The underlay addresses that each member has proven.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) underlay: BTreeMap<HostId, BTreeSet<IpAddr>>,
}

impl NameMemory {
    /// The prefixes on other hosts that a selector stands for, if any.
    pub(crate) fn prefixes(&self, selector: &Selector) -> impl Iterator<Item = Prefix> + use<'_> {
        self.prefixes_by_key(&selector.to_string())
    }

    /// The blocks of internal networks on other hosts. Only the host of a proxy keeps them.
    pub(crate) fn internal_blocks(&self) -> impl Iterator<Item = Prefix> + use<'_> {
        self.prefixes_by_key(INTERNAL_NETWORKS)
    }

    fn prefixes_by_key(&self, key: &str) -> impl Iterator<Item = Prefix> + use<'_> {
        self.selectors.get(key).into_iter().flat_map(BTreeMap::values).flatten().copied()
    }
}
