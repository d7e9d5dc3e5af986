//! The orders that this host has placed, each with its URL and key, so that it can resume them after any failure.
//!
//! An order is saved before the authority is asked to issue. It stays until its certificate is saved and its
//! authorizations are deactivated, in that sequence, because deactivation makes the order invalid.

use std::collections::BTreeMap;
use std::{fmt, io};

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::storage::StateDirectory;
use crate::tls::certificate::{PemBundle, TlsCertificate};

const DIRECTORY: &str = "orders";

/// Times are Unix times.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct SavedOrder {
    pub(super) name: String,
    pub(super) directory: String,
    pub(super) account: String,
    pub(super) url: String,
    /// The certificate's key, in PEM; empty once the order is closed.
    pub(super) key: Zeroizing<String>,
    /// The fingerprint of the certificate that the name had from this directory.
    pub(super) replaces: Option<String>,
    pub(super) placed_ms: u64,
    pub(super) stage: OrderStage,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum OrderStage {
    Placed,
    /// The authority may have issued the certificate. A long wait that it asks for moves the time to its end.
    Finalizing {
        since_ms: u64,
    },
    /// Only the authorizations are left.
    Closed {
        deactivate_at_ms: u64,
    },
}

impl fmt::Debug for SavedOrder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("SavedOrder").field("url", &self.url).finish_non_exhaustive()
    }
}

impl SavedOrder {
    pub(super) fn is_open(&self) -> bool {
        !matches!(self.stage, OrderStage::Closed { .. })
    }

    /// Whether the name has got a certificate from this directory since, by this order or from a peer.
    pub(super) fn is_fulfilled_by(&self, current: Option<&TlsCertificate>) -> bool {
        current.is_some_and(|certificate| Some(&certificate.fingerprint) != self.replaces.as_ref())
    }
}

#[derive(Debug, Default)]
pub(super) struct OrderJournal {
    storage: Option<StateDirectory>,
    /// By name and URL.
    orders: BTreeMap<String, BTreeMap<String, SavedOrder>>,
}

impl OrderJournal {
    /// Replaces the orders with the saved ones, and saves all further ones.
    pub(super) fn load(&mut self, storage: &StateDirectory) {
        let storage = storage.subdirectory(DIRECTORY);

        self.orders.clear();
        for order in storage.load_all() {
            self.insert_unsaved(order);
        }
        self.storage = Some(storage);
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &SavedOrder> {
        self.orders.values().flat_map(BTreeMap::values)
    }

    pub(super) fn open_orders(&self, name: &str) -> impl Iterator<Item = &SavedOrder> {
        self.orders.get(name).into_iter().flat_map(BTreeMap::values).filter(|order| order.is_open())
    }

    /// The order to resume, given the name's certificate from that directory.
    pub(super) fn unfinished(
        &self,
        name: &str,
        directory: &str,
        current: Option<&TlsCertificate>,
    ) -> Option<SavedOrder> {
        self.open_orders(name).find(|order| order.directory == directory && !order.is_fulfilled_by(current)).cloned()
    }

    /// Adds or updates an order, unless it cannot be saved.
    pub(super) fn try_insert(&mut self, order: &SavedOrder) -> io::Result<()> {
        if let Some(storage) = &self.storage {
            storage.save(&PemBundle::file_name(&order.url), order)?;
        }

        self.insert_unsaved(order.clone());
        Ok(())
    }

    /// Adds or updates an order, if need be only in memory.
    pub(super) fn insert(&mut self, order: SavedOrder) {
        if let Err(error) = self.try_insert(&order) {
            tracing::warn!(name = order.name, %error, "an order is not saved");
            self.insert_unsaved(order);
        }
    }

    /// Notes that the certificate of a finalized order cannot be collected before a time.
    pub(super) fn postpone_collection(&mut self, name: &str, until_ms: u64) {
        let finalized = self.open_orders(name).find(|order| order.stage != OrderStage::Placed).cloned();
        if let Some(order) = finalized {
            self.insert(SavedOrder { stage: OrderStage::Finalizing { since_ms: until_ms }, ..order });
        }
    }

    /// Forgets an order's key, and has its authorizations deactivated.
    pub(super) fn close(&mut self, order: SavedOrder) {
        self.insert(SavedOrder {
            key: Zeroizing::default(),
            stage: OrderStage::Closed { deactivate_at_ms: 0 },
            ..order
        });
    }

    pub(super) fn remove(&mut self, order: &SavedOrder) {
        if let Some(storage) = &self.storage {
            storage.remove(&PemBundle::file_name(&order.url));
        }

        if let Some(orders) = self.orders.get_mut(&order.name) {
            orders.remove(&order.url);
        }
        self.orders.retain(|_, orders| !orders.is_empty());
    }

    fn insert_unsaved(&mut self, order: SavedOrder) {
        self.orders.entry(order.name.clone()).or_default().insert(order.url.clone(), order);
    }
}
