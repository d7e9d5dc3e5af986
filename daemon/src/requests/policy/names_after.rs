//! The names that rules can use once some changes of definitions have been made.

use std::collections::BTreeMap;

use overlay_dataplane::policy::HostResolver;
use overlay_director::ClusterView;
use overlay_services::Catalogue;
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};

pub(super) struct NamesAfter<'a, R> {
    /// The names in effect.
    pub(super) names: R,
    pub(super) changes: &'a BTreeMap<DefinitionId, Option<String>>,
    pub(super) view: &'a ClusterView,
    pub(super) services: &'a Catalogue,
}

impl<R> NamesAfter<'_, R> {
    /// A new name has no addresses yet. A removed one stays only while it `is_in_use`.
    fn resolve(&self, key: &DefinitionId, present: Option<Vec<Prefix>>, is_in_use: bool) -> Option<Vec<Prefix>> {
        match self.changes.get(key) {
            Some(Some(_)) => Some(present.unwrap_or_default()),
            Some(None) => present.filter(|_| is_in_use),
            None => present,
        }
    }
}

impl<R: HostResolver> HostResolver for NamesAfter<'_, R> {
    fn prefixes(&self, name: &str) -> Option<Vec<Prefix>> {
        self.resolve(&DefinitionId::new(DefinitionKind::HOST, name), self.names.prefixes(name), true)
    }

    fn is_withheld(&self, name: &str) -> bool {
        self.names.is_withheld(name)
    }

    fn network(&self, name: &str) -> Option<Vec<Prefix>> {
        let has_blocks = self.view.networks.get(name).is_some_and(|network| network.blocks().next().is_some());
        self.resolve(&DefinitionId::new(DefinitionKind::NETWORK, name), self.names.network(name), has_blocks)
    }

    fn service(&self, name: &str) -> Option<Vec<Prefix>> {
        let has_instances = self.services.services.get(name).is_some_and(|service| !service.members.is_empty());
        self.resolve(&DefinitionId::new(DefinitionKind::SERVICE, name), self.names.service(name), has_instances)
    }

    fn device(&self, name: &str) -> Option<Vec<Prefix>> {
        self.resolve(&DefinitionId::new(DefinitionKind::DEVICE, name), self.names.device(name), false)
    }
}
