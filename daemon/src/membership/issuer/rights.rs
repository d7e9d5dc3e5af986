//! The issuer's steps in promoting and demoting a member, on both of the hosts.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::SecretText;
use overlay_control::{ApiError, Code};
use overlay_routing::membership::{ClusterState, Issuer, IssuerError, ca_id};
use overlay_wire::ShellWord;
use overlay_wire::membership::{CaId, MemberRights, SignedCertificate};
use overlay_wire::{HostId, Prefix};
use zeroize::Zeroizing;

use super::{IssuerTask, not_committed};
use crate::changes::director_handle::MembershipChange;
use crate::membership::issuer_state;
use crate::membership::messages::{AuthorityChunk, RightsWork};
use crate::membership::refusals::refused;
use crate::process::clock::unix_now;
use crate::process::errors::ended;

/// The bytes of a chunk. In base64 and JSON they fit a query of 1 KiB.
const CHUNK_BYTES: usize = 600;

/// The states of new issuers that are on their way.
#[derive(Default)]
pub(crate) struct AuthorityTransfers {
    /// The state that was split off for a member, under a key. A second attempt reuses it, because each takes half of the slice.
    outgoing: BTreeMap<(HostId, CaId), Vec<AuthorityChunk>>,
    /// The chunks that each issuer has sent so far, in order.
    incoming: BTreeMap<HostId, Vec<SecretText>>,
    /// The free blocks that this host has given to an issuer, in case its answer is lost.
    returned_blocks: BTreeMap<HostId, Vec<Prefix>>,
}

impl AuthorityTransfers {
    /// Forgets the states that have arrived. Sending one again later would hand out its blocks twice.
    pub(super) fn forget_delivered(&mut self, heard: &ClusterState) {
        for (issuer, body) in &heard.issuers {
            self.outgoing.remove(&(*issuer, body.ca));
        }
    }

    fn forget(&mut self, host: HostId) {
        self.outgoing.retain(|(receiver, _), _| *receiver != host);
    }
}

impl IssuerTask {
    pub(super) async fn change_rights(&mut self, work: RightsWork) {
        // The caller may be gone; the change stays.
        match work {
            RightsWork::Check(reply) => {
                _ = reply.send(self.issuer_with_newest_key().and_then(|_| self.check_clock_trusted()))
            }
            RightsWork::Split(host, reply) => _ = reply.send(self.split_off_issuer(host).await),
            RightsWork::Add(host, rights, reply) => _ = reply.send(self.add_rights(host, rights).await),
            RightsWork::Withdraw(host, blocks, reply) => _ = reply.send(self.withdraw_rights(host, &blocks).await),
            RightsWork::Accept(sender, chunk, reply) => _ = reply.send(self.accept_chunk(sender, chunk).await),
            RightsWork::Resign(requester, reply) => _ = reply.send(self.resign(requester).await),
        }
    }

    async fn split_off_issuer(&mut self, host: HostId) -> Result<Vec<AuthorityChunk>, ApiError> {
        let transfer = (host, self.issuer_with_newest_key()?.ca());
        if let Some(authority_chunks) = self.transfers.outgoing.get(&transfer) {
            return Ok(authority_chunks.clone());
        }

        let name = self.certificate_of(host)?.certificate.name;
        let what = format!("{name} was not made an issuer");
        if !self.silent_among([host].into()).await.is_empty() {
            return Err(ApiError::new(
                Code::NotReady,
                what,
                "it does not answer",
                "start it, or promote another member",
            ));
        }

        let pending = self.issuer_with_newest_key()?.split().map_err(|error| {
            let next =
                format!("import a backup there, or run `overlayctl node promote {} --policy-only`", ShellWord(&name));
            ApiError::new(Code::Conflict, what, error.to_string(), next)
        })?;
        let state = self.commit(pending).await?;

        let chunks = state.chunks(CHUNK_BYTES);
        let count = u8::try_from(chunks.len()).map_err(|_| refused(&IssuerError::Full("free blocks")))?;
        let chunk = |(index, bytes)| AuthorityChunk { index, count, data: SecretText::new(STANDARD.encode(bytes)) };
        let authority_chunks: Vec<AuthorityChunk> = (0..count).zip(chunks).map(chunk).collect();
        self.transfers.outgoing.insert(transfer, authority_chunks.clone());
        Ok(authority_chunks)
    }

    async fn add_rights(&mut self, host: HostId, rights: MemberRights) -> Result<(), ApiError> {
        if rights.contains(MemberRights::ISSUER) {
            self.transfers.forget(host);
        }

        let held = self.certificate_of(host)?;
        let pending =
            self.issuer_with_newest_key()?.renew_with(&held, rights, unix_now()).map_err(|error| refused(&error))?;
        self.reissue(pending).await?;
        self.events.info("member-promoted", Some(&held.certificate.name), format!("it has the permissions {rights:?}"));
        Ok(())
    }

    async fn withdraw_rights(&mut self, host: HostId, blocks: &[Prefix]) -> Result<(), ApiError> {
        if !blocks.is_empty() {
            self.transfers.forget(host);
            let pending = self.issuer()?.reclaim(blocks);
            self.commit(pending).await?;
        }

        // The certificates that it has reissued count only while it is an issuer, so this host publishes them too.
        for (member, _) in self.cluster_state().await.outdated {
            if let Ok(held) = self.certificate_of(member) {
                self.send_to_director(MembershipChange::Reissued(Box::new(held))).await;
            }
        }

        let held = self.certificate_of(host)?;
        let rights = MemberRights::ISSUER | MemberRights::POLICY;
        let pending =
            self.issuer_with_newest_key()?.renew_without(&held, rights, unix_now()).map_err(|error| refused(&error))?;
        self.reissue(pending).await?;
        self.events.info("member-demoted", Some(&held.certificate.name), "it can no longer change the cluster");
        Ok(())
    }

    async fn accept_chunk(&mut self, sender: HostId, chunk: AuthorityChunk) -> Result<(), ApiError> {
        self.refuse_on_node()?;
        // The sender repeats a chunk whose answer was lost.
        if self.issuer_with_newest_key().is_ok() {
            return Ok(());
        }

        let received = self.transfers.incoming.entry(sender).or_default();
        received.truncate(chunk.index.into());
        if received.len() != usize::from(chunk.index) {
            return Err(unusable("a piece of it is missing"));
        }
        received.push(chunk.data);
        if received.len() < chunk.count.into() {
            return Ok(());
        }

        let mut state = Zeroizing::new(Vec::with_capacity(received.len() * CHUNK_BYTES));
        for data in self.transfers.incoming.remove(&sender).unwrap_or_default() {
            STANDARD.decode_vec(data.reveal(), &mut state).map_err(|_| unusable("it is not base64"))?;
        }
        let mut issuer = Issuer::restore(&state).map_err(|error| unusable(&error.to_string()))?;

        // Its own backups have to list the revoked hosts.
        let pending = issuer.revoke_all(&self.revoked()).map_err(|error| refused(&error))?;
        issuer.commit(pending).map_err(not_committed)?;
        self.become_issuer(issuer).await
    }

    async fn resign(&mut self, requester: HostId) -> Result<Vec<Prefix>, ApiError> {
        self.refuse_on_node()?;
        if let Some(issuer) = self.give_up_key("another issuer has demoted this host").await? {
            self.transfers.returned_blocks.insert(requester, issuer.slice().free().collect());
        }
        Ok(self.transfers.returned_blocks.get(&requester).cloned().unwrap_or_default())
    }

    /// Whether a recovery has replaced this host's key, and has kept the host as an ordinary member.
    pub(super) fn is_left_over_from_recovery(&self) -> bool {
        let own = self.member_state.certificate().map(|own| own.certificate);
        let trusted = self.member_state.trusted.load();
        let is_plain_member = own.is_some_and(|own| {
            !own.rights.contains(MemberRights::ISSUER) && trusted.iter().any(|key| ca_id(key) == own.ca)
        });
        is_plain_member && self.lent_state.loan.is_none() && self.issuer.is_some() && self.trusted_issuer().is_err()
    }

    /// Deletes the authority's key, and returns the issuer that had it.
    pub(super) async fn give_up_key(&mut self, cause: &str) -> Result<Option<Issuer>, ApiError> {
        let store = self.store.clone();
        let erased = tokio::task::spawn_blocking(move || store.erase_issuer()).await.map_err(|_| ended("issuer"))?;
        erased.map_err(|error| error.to_api())?;

        let Some(issuer) = self.issuer.take() else { return Ok(None) };
        self.transfers = AuthorityTransfers::default();
        self.was_restored = false;
        self.publish();
        self.send_to_director(MembershipChange::StopIssuing).await;
        self.send_to_director(MembershipChange::Tokens(Vec::new())).await;
        self.events.info("issuer-ended", None, cause);
        Ok(Some(issuer))
    }

    fn refuse_on_node(&self) -> Result<(), ApiError> {
        if issuer_state::is_node(&self.certificate_of(self.host_info.id)?) {
            Err(issuer_state::kept_in_secret())
        } else {
            Ok(())
        }
    }

    fn certificate_of(&self, host: HostId) -> Result<SignedCertificate, ApiError> {
        self.member_state.certificate_of(host, &self.gossip_view).ok_or_else(|| refused(&IssuerError::Unknown))
    }
}

fn unusable(why: &str) -> ApiError {
    ApiError::new(Code::Invalid, "the authority's state cannot be used", why, "run the command again")
}
