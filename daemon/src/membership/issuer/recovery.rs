//! Makes this host the issuer of a recovered authority. Any earlier ledger is discarded, because whoever stole the
//! authority's key may have influenced it.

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

impl IssuerTask {
    pub(super) async fn recover(&mut self, order: RecoveryOrder) -> Result<Response, ApiError> {
        let RecoveryOrder { authority, statement, plan, revoked } = order;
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
        let last_generation = self.cluster_state().await.own.map_or(0, |(version, _)| version);
        let issuer = Issuer::recovered(authority, config, &plan, &revoked, last_generation, unix_now())
            .map_err(|error| refused(&error))?;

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

        // The key is on disk before any member hears of it.
        self.write(issuer.state_bytes()).await?;
        self.issuer = Some(issuer);
        self.transfers = AuthorityTransfers::default();
        self.was_restored = false;
        let saved = self.member_state.change_recovery(&self.director, change).await;
        self.publish_tokens().await;
        self.sync_ledger().await;
        saved.map(|()| Response::Done {
            changed: true,
            notes: vec!["all tokens of the old authority admit no more hosts".to_owned()],
        })
    }
}
