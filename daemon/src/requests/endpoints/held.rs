//! Addresses held for plugins (`overlay_control::api::AddressHold`).

use std::net::IpAddr;

use overlay_control::ApiError;
use overlay_control::api::{AddressHold, AddressInventory, Response};

use crate::requests::done;
use crate::requests::endpoints::EndpointRequests;
use crate::requests::endpoints::refused;

impl EndpointRequests {
    pub(crate) async fn address_hold(
        &self,
        requested: AddressHold,
        identity: Option<String>,
    ) -> Result<Response, ApiError> {
        let before = self.plumbing.own_networks();
        let held = self
            .plumbing
            .change(async move |plumber| plumber.reserve_for_container(&requested, identity.as_deref()))
            .await;
        self.announce_blocks(&before).await?;
        Ok(Response::Held(held.map_err(|error| refused(&self.with_owner(error)))?))
    }

    pub(crate) async fn address_release(
        &self,
        owner: String,
        address: IpAddr,
        identity: Option<String>,
    ) -> Result<Response, ApiError> {
        let had = self
            .plumbing
            .change(async move |plumber| plumber.release_for_container(address, &owner, identity.as_deref()))
            .await
            .map_err(|error| refused(&error))?;
        Ok(done(had, Vec::new()))
    }

    pub(crate) async fn address_list(&self) -> Result<Response, ApiError> {
        let book = self.plumbing.read(|plumber| plumber.address_book()).await.map_err(|error| refused(&error))?;
        let services = self.settings.config.load().services.cidr.clone();
        Ok(Response::Addresses(AddressInventory { services, ..book }))
    }
}
