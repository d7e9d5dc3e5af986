//! The result of a translation for one set of proxies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::key::ObjectKey;
use crate::gateway::{PlannedListener, SiteRules};

/// Everything that one set of proxies serves, except for the instances.
#[derive(Debug, Default)]
pub struct GatewayPlan {
    /// The listeners.
    pub listeners: Vec<PlannedListener>,
    /// The sites, by listener and host name.
    pub sites: BTreeMap<String, BTreeMap<String, Arc<SiteRules>>>,
    /// The pools that the sites use.
    pub pools: PlannedPools,
}

impl GatewayPlan {
    /// Adds a site to a listener.
    pub fn insert_site(&mut self, listener: &str, host: &str, site: Arc<SiteRules>) {
        self.sites.entry(listener.to_owned()).or_default().insert(host.to_owned(), site);
    }
}

/// The pools that some rules use.
pub type PlannedPools = BTreeSet<Arc<PlannedPool>>;

/// The instances behind a backend.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PlannedPool {
    /// Its name in rules, which people see too.
    pub key: String,
    /// The source of its instances.
    pub source: InstanceSource,
}

/// A source of instances.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum InstanceSource {
    /// A Service, and the name of its port.
    Service(ObjectKey, String),
    /// A name in DNS, and a port.
    Name(String, u16),
}
