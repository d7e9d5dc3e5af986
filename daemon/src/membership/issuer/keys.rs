//! Exports, imports and rotates the key of the cluster's certificate authority (CA).
//!
//! An issuer is a host that holds this key. Its ledger records the certificates, tokens and revocations that it has
//! issued. During a rotation members trust both the old key and the new one; finishing it retires the old key.
//! A recovery replaces a lost or stolen CA key by means of a separate recovery key.

use std::collections::BTreeSet;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_control::api::{AuthorityExport, MembershipResponse, Response, SecretText};
use overlay_control::{ApiError, Code, first_names};
use overlay_routing::gossip::MemberAuthority;
use overlay_routing::membership::{CaKey, Issuer, KdfCost};
use overlay_wire::HostId;
use overlay_wire::membership::MemberRights;
use rand_core::{Rng, UnwrapErr};
use tokio::sync::mpsc;

use super::{IssuerTask, UnrenewedPolicy, done, not_committed};
use crate::changes::director_handle::{DirectorRequest, MembershipChange};
use crate::changes::member_probes::{MemberAnswer, MemberProbe};
use crate::membership::backup::open_export;
use crate::membership::refusals::{
    already_imported_error, export_refused, issuer_silent, new_key_missing, not_issuer, not_renewed, refused,
};
use crate::membership::token_ends::{ended_issuer_note, ended_tokens_note};
use crate::process::clock::unix_now;

/// Attempts to reach another issuer, and the timeout of each.
const REACH_ATTEMPTS: u32 = 3;
const REACH_TIMEOUT: Duration = Duration::from_secs(1);

impl IssuerTask {
    pub(super) async fn export(&mut self, passphrase: SecretText) -> Result<Response, ApiError> {
        let mut random = [0; 40];
        UnwrapErr(SysRng).fill_bytes(&mut random);
        // A member may just have imported the last backup.
        self.refresh_cluster_state().await;
        let issuer = self.issuer.take().ok_or_else(not_issuer)?;
        // Stretching the passphrase takes a while and 64 MiB: not on the thread of the control plane.
        let stretched = tokio::task::spawn_blocking(move || {
            let exported = issuer.export(passphrase.reveal().as_bytes(), KdfCost::RECOMMENDED, &random);
            (issuer, exported)
        });
        let Ok((issuer, exported)) = stretched.await else {
            return Err(ApiError::new(
                Code::Internal,
                "the authority was not exported",
                "the thread that encrypts it ended",
                "restart overlayd: the issuer comes back from its file",
            ));
        };
        self.issuer = Some(issuer);
        let pending = exported.map_err(|error| export_refused(&error))?;
        let file = self.commit(pending).await?;
        self.events.info("authority-exported", None, "its key and the reserve of its backups went into a file");
        // `room` is the number of hosts that this issuer can still admit.
        let (file, room) = (SecretText::new(STANDARD.encode(file)), self.issuer()?.remaining_capacity());
        Ok(Response::Membership(MembershipResponse::Export(AuthorityExport { file, room })))
    }

    pub(super) async fn import(&mut self, file: Vec<u8>, passphrase: SecretText) -> Result<Response, ApiError> {
        // An issuer with the old key may import the new one, and gets another slice.
        if self.issuer_with_newest_key().is_ok() {
            return Err(ApiError::new(
                Code::Conflict,
                "this host is an issuer already",
                "it has a slice of the pool of its own",
                "import the authority on another member",
            ));
        }
        let earlier_tokens = self.usable_tokens();
        self.become_issuer(open_export(file, passphrase).await?).await?;

        let mut notes = vec!["this host is an issuer now; `overlayctl invite` works here".to_owned()];
        notes.extend(ended_tokens_note(&earlier_tokens));
        Ok(Response::Done { changed: true, notes })
    }

    /// Makes this host an issuer, if the state has the newest key of this cluster's authority.
    pub(super) async fn become_issuer(&mut self, mut issuer: Issuer) -> Result<(), ApiError> {
        let own = self.member_state.certificate().ok_or_else(not_issuer)?;
        let trusted = issuer.trusted();
        if issuer.cluster() != self.settings.cluster() || !trusted.iter().any(|key| self.member_state.trusts(key)) {
            return Err(ApiError::new(
                Code::Conflict,
                "this is the authority of another cluster",
                format!("this host is a member of {}", self.settings.config.load().overlay.cluster),
                "import it on a member of that cluster",
            ));
        }
        // Refuse a key that another issuer has already replaced with a newer one.
        if issuer.is_followed(&self.ca_keys_in_use()) {
            return Err(new_key_missing());
        }
        // Give the issuer the records that the members hold now, which name the earlier importers.
        issuer.hear(self.cluster_state().await);
        // An importer that is silent may be lost for good, and then this file is all that is left.
        let importers: BTreeSet<HostId> = issuer.importers().into_iter().collect();
        if let Some(host) = importers.difference(&self.silent_among(importers.clone()).await).next() {
            return Err(already_imported_error(&self.gossip_view.name_of(*host, &self.peer_table)));
        }
        if let Some(old) = self.issuer.as_ref().filter(|old| issuer.continues(old)) {
            // The new issuer has the old one's key or a rotation of it, so the revocations carry over. After a recovery
            // the keys are unrelated, and they do not. The next change saves them.
            let pending = issuer.revoke_all(old.revoked()).map_err(|error| refused(&error))?;
            issuer.commit(pending).map_err(not_committed)?;
        }
        let rights = MemberRights::ISSUER | MemberRights::POLICY;
        let pending = issuer.renew_with(&own, rights, unix_now()).map_err(|error| refused(&error))?;
        self.write(pending.state_bytes()).await?;
        let certificate = issuer.commit(pending).map_err(not_committed)?;
        self.issuer = Some(issuer);
        self.send_to_director(MembershipChange::OwnCertificate(Box::new(certificate))).await;
        self.send_to_director(MembershipChange::BecomeIssuer).await;
        self.sync_ledger().await;
        self.events.info("issuer", None, "this host holds the authority's key now");
        Ok(())
    }

    pub(super) async fn rotate(&mut self) -> Result<Response, ApiError> {
        self.issuer_with_newest_key()?;
        self.all_issuers_answer().await?;
        let next = CaKey::generate(&mut UnwrapErr(SysRng));
        let pending =
            self.issuer_with_newest_key()?.begin_rotation(&next, &self.revoked()).map_err(|error| refused(&error))?;
        let records = self.commit(pending).await?;
        self.send_to_director(MembershipChange::PublishAuthority(records)).await;
        self.refresh_cluster_state().await;
        self.renew_own().await?;
        // In Kubernetes the state is on loan from the issuer's pod, so the advice leaves out export and import.
        if self.lent_state.loan.is_some() {
            return Ok(done(
                "the authority has a new key; run `overlayctl cert renew` on every member, then `overlayctl ca rotate --finish`",
            ));
        }
        let notes = [
            "the authority has a new key; the old one is trusted until `overlayctl ca rotate --finish`",
            "next: `overlayctl ca export FILE`, then `overlayctl cert renew` on every member",
            "each other issuer needs an export of its own: run `overlayctl ca import FILE` there before you make the next",
        ];
        let mut notes = notes.map(str::to_owned).to_vec();
        let usable = first_names(self.usable_tokens().iter().map(ToString::to_string));
        notes.extend(
            (!usable.is_empty()).then(|| format!("`--finish` ends these tokens, so replace them first: {usable}")),
        );
        let view = self.gossip_view.view.load();
        let others = view.members.iter().filter(|member| member.authority.has(MemberRights::ISSUER));
        notes.extend(others.map(|member| ended_issuer_note(&member.name)));
        Ok(Response::Done { changed: true, notes })
    }

    pub(super) async fn finish_rotation(&mut self, unrenewed: UnrenewedPolicy) -> Result<Response, ApiError> {
        if unrenewed == UnrenewedPolicy::Refuse {
            self.all_renewed()?;
            self.all_issuers_answer().await?;
        }
        let mut ended = self.usable_tokens();
        let pending = self.trusted_issuer()?.finish_rotation(&self.revoked()).map_err(|error| refused(&error))?;
        let records = self.commit(pending).await?;
        self.send_to_director(MembershipChange::PublishAuthority(records)).await;
        let mut notes = vec!["the old key is retired".to_owned()];
        let still_usable = self.usable_tokens();
        ended.retain(|id| !still_usable.contains(id));
        notes.extend(ended_tokens_note(&ended));
        // A thief who has announced a recovery key outlasts the rotation.
        let recovery_key = self.member_state.authority.load().recovery_key;
        notes.extend(recovery_key.map(|key| format!("the recovery key {key} can still replace the authority")));
        Ok(Response::Done { changed: true, notes })
    }

    /// Fails while any host has a certificate of the old key only.
    fn all_renewed(&self) -> Result<(), ApiError> {
        let view = self.gossip_view.view.load();
        let members = view.members.iter().filter_map(|member| match &member.authority {
            MemberAuthority::Certificate(held) => Some((member.host, &held.certificate)),
            MemberAuthority::Static => None,
        });
        let revoked = self.member_state.revoked.load();
        let names = self.issuer()?.not_renewed(members, &revoked);
        if names.is_empty() { Ok(()) } else { Err(not_renewed(&names)) }
    }

    /// Refuses while another issuer could be signing things that this one does not hear of.
    async fn all_issuers_answer(&self) -> Result<(), ApiError> {
        let view = self.gossip_view.view.load_full();
        let issuers = view.members.iter().filter(|member| member.authority.has(MemberRights::ISSUER));
        let silent = self.silent_among(issuers.map(|member| member.host).collect()).await;
        silent.first().map_or(Ok(()), |host| Err(issuer_silent(&self.gossip_view.name_of(*host, &self.peer_table))))
    }

    /// Asks these members now, and returns those that do not answer: gossip takes seconds to notice that one is gone.
    pub(super) async fn silent_among(&self, mut hosts: BTreeSet<HostId>) -> BTreeSet<HostId> {
        for _ in 0..REACH_ATTEMPTS {
            if hosts.is_empty() {
                break;
            }
            let (listener, mut answers) = mpsc::channel(2 * hosts.len() + 16);
            // The director ends only with the daemon.
            let _ = self
                .director
                .changes
                .send(DirectorRequest::Ask(hosts.iter().copied().collect(), MemberProbe::Reach, listener))
                .await;
            let deadline = tokio::time::Instant::now() + REACH_TIMEOUT;
            while !hosts.is_empty()
                && let Ok(Some(answer)) = tokio::time::timeout_at(deadline, answers.recv()).await
            {
                if let MemberAnswer::Reached { host, .. } = answer {
                    hosts.remove(&host);
                }
            }
        }
        hosts
    }
}
