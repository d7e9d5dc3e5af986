//! The kinds and names of definitions.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::gossip::sites::SitesEntryKind;

/// The kind of a definition. Hosts keep and pass on kinds that they do not know.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct DefinitionKind(pub u8);

impl DefinitionKind {
    /// The time before which signatures no longer count, so that old removals can be forgotten.
    pub const HORIZON: Self = Self(0);
    /// The cluster's policy. Its name is empty.
    pub const POLICY: Self = Self(1);
    /// A network's options.
    pub const NETWORK: Self = Self(2);
    /// A service's ports and settings.
    pub const SERVICE: Self = Self(3);
    /// The public addresses of a service.
    pub const PUBLIC_ADDRESS: Self = Self(4);
    /// An egress rule.
    pub const EGRESS: Self = Self(5);
    /// The permission for a member to announce a network.
    pub const GRANT: Self = Self(6);
    /// A proxy.
    pub const PROXY: Self = Self(7);
    /// A site.
    pub const SITE: Self = Self(8);
    /// The permission for labels to claim names.
    pub const DELEGATION: Self = Self(9);
    /// The rules for requests to a service.
    pub const SERVICE_RULES: Self = Self(10);
    /// The settings of the mesh's proxies.
    pub const MESH: Self = Self(11);
    /// A laptop or phone.
    pub const DEVICE: Self = Self(12);
    /// A named set of keys that sites share.
    pub const SETTINGS: Self = Self(13);
    /// The subnets and labels that a host gets when it is invited under a name.
    pub const HOST: Self = Self(14);
    /// The guards (access restrictions) that labels have left on a name.
    /// It has only removals, and each makes the hosts forget those guards.
    pub const KEPT_GUARDS: Self = Self(15);
    /// A policy that runs beside the active one, and refuses nothing. Its name is empty, and `base` has the rules that were
    /// active when it began.
    pub const SHADOW_POLICY: Self = Self(16);
    /// A WireGuard key that no device may have again, in hexadecimal. Any version counts, even a removal.
    pub const DEVICE_BAN: Self = Self(17);

    /// The kinds of sites and the mesh.
    pub const HTTP: [Self; 6] =
        [Self::PROXY, Self::SITE, Self::DELEGATION, Self::SERVICE_RULES, Self::MESH, Self::SETTINGS];

    /// The kinds that take effect in a running cluster.
    pub const ALL: [Self; 13] = [
        Self::POLICY,
        Self::NETWORK,
        Self::SERVICE,
        Self::PUBLIC_ADDRESS,
        Self::EGRESS,
        Self::GRANT,
        Self::PROXY,
        Self::SITE,
        Self::DELEGATION,
        Self::SERVICE_RULES,
        Self::MESH,
        Self::DEVICE,
        Self::SETTINGS,
    ];

    /// Returns its name in commands and JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::POLICY => "policy",
            Self::NETWORK => "network",
            Self::SERVICE => "service",
            Self::PUBLIC_ADDRESS => "public",
            Self::EGRESS => "egress",
            Self::GRANT => "grant",
            Self::PROXY => "proxy",
            Self::SITE => "site",
            Self::DELEGATION => "delegation",
            Self::SERVICE_RULES => "rules",
            Self::MESH => "mesh",
            Self::DEVICE => "device",
            Self::SETTINGS => "settings",
            Self::HOST => "host",
            Self::KEPT_GUARDS => "guards",
            Self::SHADOW_POLICY => "shadow",
            Self::DEVICE_BAN => "ban",
            _ => "definition",
        }
    }

    /// Returns the word that stands before a name in messages about sites and the mesh.
    #[must_use]
    pub fn noun(self) -> &'static str {
        match self {
            Self::SERVICE_RULES => "service",
            Self::SETTINGS => "set of settings",
            kind => kind.name(),
        }
    }

    /// Whether it is one of [`Self::HTTP`].
    #[must_use]
    pub fn is_http(self) -> bool {
        Self::HTTP.contains(&self)
    }

    /// Returns the subject under which the SITES document and the requests about sites know this kind.
    #[must_use]
    pub fn subject(self) -> Option<SitesEntryKind> {
        match self {
            Self::PROXY => Some(SitesEntryKind::Proxy),
            Self::SITE => Some(SitesEntryKind::Site),
            Self::DELEGATION => Some(SitesEntryKind::Delegation),
            Self::SERVICE_RULES => Some(SitesEntryKind::Service),
            Self::MESH => Some(SitesEntryKind::Mesh),
            Self::SETTINGS => Some(SitesEntryKind::Settings),
            _ => None,
        }
    }

    /// Returns the kind of a subject. A proxy's state has none, because it is not a definition.
    #[must_use]
    pub fn of_subject(subject: SitesEntryKind) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.subject() == Some(subject))
    }
}

/// A definition's kind and name. It is displayed as a noun phrase, such as `the site shop.example.com`.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Serialize, Deserialize)]
pub struct DefinitionId {
    /// The kind.
    pub kind: DefinitionKind,
    /// The name.
    pub name: String,
}

impl DefinitionId {
    /// Creates a key.
    pub fn new(kind: DefinitionKind, name: impl Into<String>) -> Self {
        Self { kind, name: name.into() }
    }
}

impl fmt::Display for DefinitionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = &self.name;
        match self.kind {
            DefinitionKind::POLICY => write!(f, "the policy"),
            DefinitionKind::SHADOW_POLICY => write!(f, "the shadow policy"),
            DefinitionKind::DEVICE_BAN => write!(f, "the ban of a device's key"),
            DefinitionKind::MESH => write!(f, "the mesh's configuration"),
            DefinitionKind::PUBLIC_ADDRESS => write!(f, "the public address of {name}"),
            DefinitionKind::EGRESS => write!(f, "the egress rule {name}"),
            DefinitionKind::GRANT => write!(f, "the route grant {name}"),
            DefinitionKind::SERVICE_RULES => write!(f, "the rule set of {name}"),
            DefinitionKind::SETTINGS => write!(f, "the set of settings {name}"),
            kind => write!(f, "the {} {name}", kind.name()),
        }
    }
}
