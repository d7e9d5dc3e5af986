//! The form of a network in the store: its [`NetworkOptions`] as JSON.

use std::collections::BTreeMap;

use overlay_control::api::NetworkDefinition;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions};
use overlay_routing::networks::DefinedNetwork;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::gossip::{NetworkEntry, NetworkOptions, NetworksBody};

/// The most defined networks. Every rebuild of the routes goes through all of them.
pub const MAX_DEFINED_NETWORKS: usize = 4096;
/// The text of a network that is no longer defined, but that its hosts keep. After a removal they leave it.
const RELEASED: &str = r#"{"released":true}"#;

/// The state of a network's name in the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StoredNetwork {
    /// It has no definition, and lasts as long as hosts take part.
    Undefined,
    /// It is defined.
    Defined(DefinedNetwork),
    /// It was removed, or its trial has lapsed.
    Removed {
        /// The time of that, in Unix seconds.
        at_unix: u64,
    },
    /// This release cannot use its definition.
    Unreadable,
}

/// The step that brings a host's part in a network in line with the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NetworkCorrection {
    /// Take these options.
    Follow(NetworkOptions),
    /// Leave the network as soon as nothing on the host uses it.
    Leave,
}

impl StoredNetwork {
    /// Reads the state of a name at a time.
    #[must_use]
    pub fn read(current: &Definitions, name: &str, now_ms: u64) -> Self {
        let Some(register) = current.register(&DefinitionId::new(DefinitionKind::NETWORK, name)) else {
            return Self::Undefined;
        };
        let entry = register.current();
        let version = entry.version();

        let Some(mut options) = options_of(entry, now_ms) else {
            return match (entry.text_at(now_ms), &version.content.trial) {
                (Some(RELEASED), _) => Self::Undefined,
                (Some(_), _) => Self::Unreadable,
                (None, Some(trial)) if entry.has_lapsed(now_ms) => Self::Removed { at_unix: trial.until_ms / 1000 },
                (None, _) => Self::Removed { at_unix: version.at_ms / 1000 },
            };
        };

        // An overwritten version keeps the network closed until somebody accepts the loss.
        options.internal |= register.lost(now_ms).filter_map(|lost| options_of(lost, now_ms)).any(|lost| lost.internal);
        let is_revised = entry.has_lapsed(now_ms) || !entry.is_first();
        Self::Defined(DefinedNetwork { options, is_revised, author: version.author.host })
    }

    /// Returns the step that a host with these options has to take.
    #[must_use]
    pub fn correction(self, own: &NetworkOptions) -> Option<NetworkCorrection> {
        match self {
            Self::Defined(network) if network.options != *own && network.governs(own) => {
                Some(NetworkCorrection::Follow(network.options))
            }
            Self::Removed { at_unix } if own.created_unix <= at_unix => Some(NetworkCorrection::Leave),
            _ => None,
        }
    }

    /// Returns the edit that defines a network.
    #[must_use]
    pub fn define(current: &Definitions, name: &str, options: &NetworkOptions) -> DefinitionEdit {
        write(current, name, Some(stored_text(options)))
    }

    /// Returns the edit that ends a definition, and leaves the network to the hosts that take part.
    #[must_use]
    pub fn release(current: &Definitions, name: &str) -> DefinitionEdit {
        write(current, name, Some(RELEASED.to_owned()))
    }

    /// Returns the edit that removes a network.
    #[must_use]
    pub fn remove(current: &Definitions, name: &str) -> DefinitionEdit {
        write(current, name, None)
    }
}

/// Returns the networks that are defined at a time.
#[must_use]
pub fn defined_networks(current: &Definitions, now_ms: u64) -> BTreeMap<String, DefinedNetwork> {
    let mut defined = BTreeMap::new();
    for name in current.of_kind(DefinitionKind::NETWORK).map(|entry| &entry.key().name) {
        if let StoredNetwork::Defined(network) = StoredNetwork::read(current, name, now_ms) {
            defined.insert(name.clone(), network);
        }
    }
    defined
}

/// Returns a version's [`NetworkDefinition`] as JSON, if it defines a network.
#[must_use]
pub fn plain_text(entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
    let NetworkOptions { mode, internal, pool, .. } = options_of(entry, now_ms)?;
    Some(serde_json::to_string(&NetworkDefinition { mode, internal, pool }).expect("options serialise"))
}

pub(super) fn stored_text(options: &NetworkOptions) -> String {
    serde_json::to_string(options).expect("options serialise")
}

/// Returns a version's options, if a host could announce a network with them and with its name.
pub(super) fn options_of(entry: &DefinitionEntry, now_ms: u64) -> Option<NetworkOptions> {
    let options: NetworkOptions = serde_json::from_str(entry.text_at(now_ms)?).ok()?;
    let announced = NetworkEntry { options: options.clone(), blocks: Vec::new() };
    NetworksBody::pack(&[(entry.key().name.clone(), announced)].into()).ok()?;
    Some(options)
}

fn write(current: &Definitions, name: &str, text: Option<String>) -> DefinitionEdit {
    let key = DefinitionId::new(DefinitionKind::NETWORK, name);
    DefinitionEdit::Write {
        base: current.current(&key).map(|entry| entry.id()),
        key,
        content: Content { text, trial: None },
    }
}
