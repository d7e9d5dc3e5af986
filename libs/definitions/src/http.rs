//! The typed form of the definitions of sites and the mesh.
//!
//! Their [`Definition`](crate::Definition) has the keys as they were written, because an absent key is inherited and a file must show
//! that. Whatever decides by their values reads them from here.

use std::collections::BTreeSet;

use std::collections::BTreeMap;

use overlay_control::api::SiteDefinition;
use overlay_routes::compose::{BaseDefinition, SettingSet};
use overlay_routes::mesh::{self, ServiceRules};
use overlay_routes::site::{self, SiteSettings};
use overlay_routes::{ProxyDefinition, Site, ValidationError};
use overlay_routing::definitions::Definitions;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::sites::{EntryKey, SitesEntryKind};

/// A valid definition of sites or the mesh.
#[derive(Debug)]
pub enum HttpDefinition {
    /// A proxy.
    Proxy(ProxyDefinition),
    /// A site.
    Site(ParsedSite),
    /// The permission for labels to claim names.
    Delegation(ParsedSite),
    /// The rules for requests to a service.
    ServiceRules(ServiceRules),
    /// The settings of the mesh's proxies.
    Mesh(ProxyDefinition),
    /// A set of keys that sites share, as a site that has only these.
    Settings(Site),
}

/// A site, or a site as a delegation lets labels claim it.
#[derive(Debug)]
pub struct ParsedSite {
    /// The keys that only daemons know.
    pub base: BaseDefinition,
    /// Those for proxies.
    pub site: Site,
}

impl ParsedSite {
    /// Parses the text of a site.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(name: &str, text: &str) -> Result<Self, ValidationError> {
        let base = BaseDefinition::of_site(text)?;
        Ok(Self { site: Site::parse(name, &base.text)?, base })
    }

    /// Parses the text of a delegation.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse_delegation(text: &str) -> Result<Self, ValidationError> {
        let base = BaseDefinition::of_delegation(text)?;
        // A claimed name is never a wildcard.
        Ok(Self { site: Site::parse("claimed", &site::claimed(&base.text, "claimant", None)?)?, base })
    }
}

impl HttpDefinition {
    /// Parses a text, and checks the values that do not depend on the cluster.
    ///
    /// # Errors
    /// The first fault, with its key.
    pub fn parse(key: &DefinitionId, text: &str) -> Result<Self, ValidationError> {
        let name = &key.name;
        match key.kind {
            DefinitionKind::PROXY => ProxyDefinition::parse(text).map(Self::Proxy),
            DefinitionKind::SITE => ParsedSite::parse(name, text).map(Self::Site),
            DefinitionKind::DELEGATION => ParsedSite::parse_delegation(text).map(Self::Delegation),
            DefinitionKind::SERVICE_RULES => ServiceRules::parse(name, text).map(Self::ServiceRules),
            DefinitionKind::MESH => mesh::settings(text).map(Self::Mesh),
            DefinitionKind::SETTINGS => SettingSet::parse(name, text).map(|set| Self::Settings(set.into_site())),
            _ => Err(ValidationError::new("", "this release does not know its kind")),
        }
    }

    /// Returns the hosts that it names: those that run a proxy, or whose instances may serve it.
    #[must_use]
    pub fn hosts(&self) -> &[String] {
        match self {
            Self::Proxy(proxy) => &proxy.hosts,
            other => other.settings().map_or(&[], |settings| &settings.hosts),
        }
    }

    /// Returns the sets of settings that it names.
    #[must_use]
    pub fn sets(&self) -> BTreeSet<&String> {
        match self {
            Self::Proxy(proxy) => proxy.settings.iter().collect(),
            Self::Site(definition) | Self::Delegation(definition) => definition.base.settings.iter().collect(),
            _ => BTreeSet::new(),
        }
    }

    /// Returns its settings for whole connections, unless it is of a proxy.
    #[must_use]
    pub fn settings(&self) -> Option<&SiteSettings> {
        match self {
            Self::Site(definition) | Self::Delegation(definition) => Some(&definition.site.settings),
            Self::ServiceRules(rules) => Some(&rules.site.settings),
            Self::Settings(site) => Some(&site.settings),
            Self::Proxy(_) | Self::Mesh(_) => None,
        }
    }
}

/// Converts the kind and name of a [`SiteDefinition`] to a key, without validating the name.
///
/// Returns `None` for the entry in which a proxy reports its state, because that is not a definition.
#[must_use]
pub fn key_of(subject: SitesEntryKind, name: &str) -> Option<DefinitionId> {
    Some(DefinitionId::new(DefinitionKind::of_subject(subject)?, name))
}

/// The reverse of [`key_of`]. Returns `None` for a kind that is not about HTTP.
#[must_use]
pub fn entry_key(key: &DefinitionId) -> Option<EntryKey> {
    Some((key.kind.subject()?, key.name.clone()))
}

/// Lists the definitions of sites and the mesh that are active at `now_ms`: all of them, or just the one that `only` names.
#[must_use]
pub fn active_definitions(store: &Definitions, only: Option<&EntryKey>, now_ms: u64) -> Vec<SiteDefinition> {
    let mut definitions = Vec::new();
    for entry in crate::http_entries(store) {
        if let Some((subject, name)) = entry_key(entry.key()).filter(|key| only.is_none_or(|only| only == key))
            && let Some(text) = crate::imported::text_at(store, entry, now_ms)
        {
            definitions.push(SiteDefinition { subject, name, text: Some(text.into()) });
        }
    }
    definitions
}

/// Returns the texts of such a list by key.
#[must_use]
pub fn texts(definitions: Vec<SiteDefinition>) -> BTreeMap<DefinitionId, String> {
    definitions.into_iter().filter_map(|found| Some((key_of(found.subject, &found.name)?, found.text?))).collect()
}
