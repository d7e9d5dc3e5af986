//! Makes this host the issuer of a recovered authority. An earlier ledger is discarded, apart from the subnets that it holds back, because
//! whoever stole the authority's key may have influenced it.

use std::collections::BTreeMap;

use overlay_control::ApiError;
use overlay_control::api::Response;
use overlay_routing::gossip::MemberIntroduction;
use overlay_routing::membership::{DEFAULT_VALIDITY_SECS, Issuer, IssuerConfig};
use overlay_wire::membership::ClusterSettings;

use super::{AuthorityTransfers, IssuerTask};
use crate::changes::director_handle::RecoveryChange;
use crate::membership::create::{SUBNET_V4, SUBNET_V6};
use crate::membership::messages::RecoveryOrder;
use crate::membership::refusals::{not_issuer, refused};
use crate::process::clock::unix_now;
use crate::process::errors::ended;
use crate::storage::StateFileError;

impl IssuerTask {
    pub(super) async fn recover(&mut self, order: RecoveryOrder) -> Result<Response, ApiError> {
        let RecoveryOrder { authority, statement, mut plan, history_began, revoked } = order;
        let saved = self.store.saved_membership().ok_or_else(not_issuer)?;
        let settings = ClusterSettings {
            name: saved.cluster,
            pool: saved.pool,
            encapsulation: saved.encapsulation,
            listen_port: saved.listen_port,
            policy_default: saved.policy,
            mtu: saved.mtu,
        };
        let config =
            IssuerConfig { settings, subnet_v4: SUBNET_V4, subnet_v6: SUBNET_V6, validity_secs: DEFAULT_VALIDITY_SECS };

        let heard = self.cluster_state().await;
        let own_ledger = self.issuer.as_ref();
        plan.held_back.extend(own_ledger.iter().flat_map(|ledger| ledger.held_back()));
        // Only a sole issuer knows all that is held back.
        if !heard.issuers.is_empty() {
            let of_others = heard.issuers.iter().flat_map(|(_, body)| body.free.iter().copied());
            let free: Vec<_> = of_others.chain(own_ledger.iter().flat_map(|ledger| ledger.slice().free())).collect();
            plan.hold_back_unknown(&config.settings.pool, &free, history_began);
        }

        let last_generation = heard.own.map_or(0, |(version, _)| version);
        let issuer = Issuer::recovered(authority, config, &plan, &revoked, last_generation, unix_now())
            .map_err(|error| refused(&error))?;

        let (store, state) = (self.store.clone(), issuer.state_bytes());
        let Some(statement) = statement else {
            on_disk(move || store.check_space(state.len())).await?;
            return Ok(Response::Done { changed: false, notes: Vec::new() });
        };

        let mut records = vec![statement];
        records.extend(issuer.authority_records().map_err(|error| refused(&error))?);
        let mut issued: BTreeMap<_, _> =
            issuer.issued().map(|signed| (signed.certificate.identity, signed.clone())).collect();
        let own = issued.remove(self.identity.public().as_bytes()).ok_or_else(not_issuer)?;
        let kept = plan.kept.into_iter().filter_map(|member| {
            let certificate = issued.remove(&member.certificate.certificate.identity)?;
            Some(MemberIntroduction { certificate, endpoints: member.contact.endpoints })
        });
        let change = RecoveryChange { pin: None, records, recovered: Some((own, kept.collect())) };

        // The key is on disk before any member hears of it. The old one stays until this host has stopped trusting it.
        on_disk(move || store.stage_issuer(&state)).await?;
        let state = issuer.state_bytes();
        self.issuer = Some(issuer);
        self.transfers = AuthorityTransfers::default();
        self.was_restored = false;
        let mut saved = self.member_state.change_recovery(&self.director, change).await;
        if saved.is_ok() {
            saved = self.write(state).await;
        }
        self.publish_tokens().await;
        self.sync_ledger().await;
        saved.map(|()| Response::Done {
            changed: true,
            notes: vec!["all tokens of the old authority admit no more hosts".to_owned()],
        })
    }
}

async fn on_disk(write: impl FnOnce() -> Result<(), StateFileError> + Send + 'static) -> Result<(), ApiError> {
    tokio::task::spawn_blocking(write).await.map_err(|_| ended("issuer"))?.map_err(|error| error.to_api())
}
