//! Resolves names for other commands, so that a name means the same to them as to `trace`.

use overlay_control::ApiError;
use overlay_control::api::{ResolvedAddress, ResolvedName};

use super::{PacketEnd, PacketTracer};
use crate::requests::lookup::label_lookup;

impl PacketTracer {
    pub(crate) async fn resolve(&self, name: &str) -> Result<ResolvedName, ApiError> {
        if let Some(labels) = self.directory().labels_of_unknown_pod(name) {
            label_lookup::search(&self.director, &self.gossip_view, labels).await;
        }

        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        let as_source = self.candidates(name, PacketEnd::Source, &leases).await;
        let as_destination = self.candidates(name, PacketEnd::Destination, &leases).await;
        let own = as_source.or_else(|_| as_destination.clone())?;
        let mut others = as_destination.unwrap_or_default();
        others.retain(|address| !own.contains(address));

        let zone = self.containers.name_state.zone.load();
        let with_network = |address| ResolvedAddress { address, network: zone.network_of(address).to_owned() };
        Ok(ResolvedName { addresses: own.into_iter().map(with_network).collect(), others })
    }
}
