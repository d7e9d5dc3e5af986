//! Labels of this host's containers.

use std::collections::BTreeMap;

use overlay_control::api::LabelChange;
use overlay_wire::gossip::identities::check_labels;

use super::{Lease, Plumber, PlumbingError};
use crate::lease::OwnLabels;
use crate::resident::Resident;

impl Plumber {
    /// Changes the labels of an endpoint, durably; whether that changes anything.
    ///
    /// # Errors
    /// When there is no such endpoint, the labels are not acceptable, or the journal cannot be written.
    pub fn change_labels(&mut self, change: &LabelChange) -> Result<bool, PlumbingError> {
        let unknown = || PlumbingError::EndpointUnknown(change.endpoint.clone());
        let lease = self.journal.live(&change.endpoint).ok_or_else(unknown)?;
        let mut labels = lease.labels.clone();
        labels.retain(|key, _| !change.remove.contains(key));
        labels.extend(change.set.clone());
        check_labels(&labels)?;
        if labels == lease.labels && !lease.labels_awaited {
            return Ok(false);
        }
        let lease = Lease { labels, labels_awaited: false, ..lease.clone() };
        self.journal.put(lease)?;
        Ok(true)
    }

    /// The labels of this host's containers.
    #[must_use]
    pub fn identities(&self) -> OwnLabels {
        self.journal.identities()
    }

    /// The containers that there are.
    #[must_use]
    pub fn residents(&self) -> BTreeMap<String, Resident> {
        let resident = |lease: &Lease| Resident {
            lease: lease.id,
            addresses: lease.addresses.clone(),
            network: lease.network_name().to_owned(),
            netns: lease.netns.clone(),
            names: std::iter::once(&lease.name).chain(self.names.of(lease.id)).cloned().collect(),
        };
        self.journal.lives().map(|lease| (lease.name.clone(), resident(lease))).collect()
    }
}
