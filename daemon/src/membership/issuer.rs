//! The issuer's task: redeems tokens, renews and revokes certificates, and exports the authority's key. An issuer is a member
//! that has the key of the cluster's certificate authority, and its *ledger* records the tokens and certificates that it has issued.
//!
//! Every change is saved to both copies of its file before it is answered. Changes are made one at a time, and the channel bounds the
//! queue. The task runs on every member, and refuses work unless the host is an issuer. On a Kubernetes node the state is lent, and is
//! saved by the lender, which is the issuer's pod.

mod ephemeral;
mod keys;
mod lent;
mod reasons;
mod recovery;
mod rights;
mod sync_ledger;

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use getrandom::SysRng;
use overlay_control::api::{
    Invitation, InviteRequest, MembershipResponse, NodeMembershipRequest, Response, SecretText, TokenInfo,
};
use overlay_control::{ApiError, Code, Timestamp, first_names};
use overlay_director::PeerTable;
use overlay_director::revocation::RevocationReason;
use overlay_routing::gossip::{JoinOrigin, MemberAuthority};
use overlay_routing::identity::{IdentityKey, IdentityPublic};
use overlay_routing::membership::{
    Issuer, IssuerError, JoinContext, JoinDecision, PendingChange, StaleError, TokenRequest, TokenView, ca_id,
};
use overlay_wire::HostId;
use overlay_wire::gossip::Record;
use overlay_wire::gossip::reach::MAX_TOKENS;
use overlay_wire::membership::join::MAX_ISSUER_ENDPOINTS;
use overlay_wire::membership::{GrantAction, MemberRights, RegrantRequest, SignedCertificate, TokenId};
use rand_core::{Rng, UnwrapErr};
use tokio::sync::{mpsc, watch};

use super::issuer_state;
use super::messages::{IssuerRequest, IssuerView, IssuerWork, RightsWork, UnrenewedPolicy};
use super::refusals::{clock_suspect, new_key_missing, not_issuer, private_only, refused, retired, subnets_left_to};
use super::store::MembershipStore;
use super::{token_ends, token_names};
use crate::changes::director_handle::{DirectorHandle, DirectorRequest, MembershipChange};
use crate::health::events::EventLog;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::membership::{MembershipState, NamedHosts};
use crate::process::clock::{unix_ms, unix_now};
use crate::state::definitions::DefinitionState;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;
pub(crate) use ephemeral::EphemeralWatch;
use lent::LentIssuerState;
use overlay_wire::ShellWord;
use rights::AuthorityTransfers;

/// Interval at which an idle issuer checks gossip for updates to its ledger.
const SYNC_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) struct IssuerTask {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) events: EventLog,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) named_hosts: NamedHosts,
    pub(crate) peer_table: Arc<PeerTable>,
    pub(crate) problem_table: Arc<ProblemTable>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) store: MembershipStore,
    /// The issuer, where this host is one.
    pub(crate) issuer: Option<Issuer>,
    pub(crate) identity: IdentityKey,
    pub(crate) work: mpsc::Receiver<IssuerWork>,
    /// Whether the ledger turned out to be an old copy, until the next token is made.
    pub(crate) was_restored: bool,
    /// Whether the ledger failed to follow the members, and has to try again.
    pub(crate) needs_sync: bool,
    /// Whether the ledger has a revocation that the disk has not taken yet.
    pub(crate) is_unsaved: bool,
    /// The loan of the state, on a Kubernetes node.
    pub(crate) lent_state: LentIssuerState,
    pub(crate) transfers: AuthorityTransfers,
    pub(crate) ephemeral: EphemeralWatch,
}

/// One change is made at a time, so this is a bug.
fn not_committed(error: StaleError) -> ApiError {
    ApiError::new(Code::Internal, "the change did not happen", error.to_string(), "try again")
}

fn done(note: impl Into<String>) -> Response {
    Response::Done { changed: true, notes: vec![note.into()] }
}

impl IssuerTask {
    /// Runs until `stop` changes.
    pub(crate) async fn run(&mut self, mut stop: watch::Receiver<bool>) {
        self.publish();
        self.publish_tokens().await;
        let mut updates = self.member_state.issuer_updates.subscribe();
        updates.mark_changed();
        let mut follow_timer = crate::process::clock::ticker(SYNC_INTERVAL);
        let mut is_first = true;
        loop {
            let work = tokio::select! {
                _ = stop.changed() => return,
                () = async {}, if std::mem::take(&mut is_first) && self.issuer.is_some() => None,
                _ = follow_timer.tick(), if self.issuer.is_some() => None,
                Some(work) = self.work.recv() => Some(work),
            };
            if self.lent_state.loan.as_ref().is_some_and(|loan| loan.has_lapsed()) {
                self.end_loan("the issuer's pod is gone").await;
            }
            // Kubernetes assigns the subnets of nodes, so even an old copy of the ledger may admit them at once.
            let is_for_nodes = match &work {
                None | Some(IssuerWork::Ask(IssuerRequest::IssuerState(_), _)) => true,
                // A join with an unknown token gets no answer, and must not hold up the nodes.
                Some(IssuerWork::Join { datagram, .. }) => {
                    !self.issuer.as_ref().is_some_and(|issuer| issuer.may_allocate(datagram))
                }
                Some(_) => false,
            };
            if matches!(work, Some(IssuerWork::Ask(IssuerRequest::IssuerState(NodeMembershipRequest::Lend(_)), _))) {
                // The pod does not poll while it lends, so nothing could be saved.
            } else if self.lent_state.loan.is_some() && is_for_nodes {
                let has_updates = updates.has_changed().unwrap_or(false);
                updates.mark_unchanged();
                if has_updates || self.needs_sync {
                    self.sync_ledger().await;
                }
            } else if self.issuer.is_some()
                || matches!(
                    work,
                    Some(IssuerWork::Ask(IssuerRequest::Import(..), _) | IssuerWork::Rights(RightsWork::Accept(..)))
                )
            {
                let has_updates = updates.has_changed().unwrap_or(false) || !*updates.borrow();
                // The ledger may be an old copy, so sign nothing until gossip has caught up.
                tokio::select! {
                    _ = stop.changed() => return,
                    _ = updates.wait_for(|has_caught_up| *has_caught_up) => {}
                }
                if has_updates || (self.needs_sync && work.is_none()) {
                    self.sync_ledger().await;
                }
            }
            if let Some(issuer) = self.issuer.as_ref().filter(|_| self.is_unsaved) {
                self.is_unsaved = self.write(issuer.state_bytes()).await.is_err();
            }
            let has_caught_up = *updates.borrow();
            match work {
                Some(work) => self.take(work).await,
                None if self.issuer.is_some() && has_caught_up => self.watch_ephemeral_hosts().await,
                None => {}
            }
        }
    }

    async fn take(&mut self, work: IssuerWork) {
        match work {
            IssuerWork::Join { from, datagram } => self.join(from, &datagram).await,
            IssuerWork::Renew { host, nonce, held } => {
                if let Err(error) = self.renew(host, nonce, &held).await {
                    self.events.warn("certificate-refused", Some(&held.certificate.name), error.why);
                }
            }
            IssuerWork::Rights(work) => self.change_rights(work).await,
            IssuerWork::Regrant(requester, request) => {
                if let Err(error) = self.regrant(requester, request).await {
                    self.events.warn("grant-refused", Some(&request.prefix.to_string()), error.why);
                }
            }
            // The issuer's pod has given up, and asks again if it still needs to.
            IssuerWork::Ask(IssuerRequest::IssuerState(_), done) if done.is_closed() => {}
            IssuerWork::Ask(request, done) => {
                // The caller may be gone; the change stays.
                let _ = done.send(self.handle_request(request).await);
            }
        }
    }

    /// Publishes a new [`IssuerView`].
    fn publish(&self) {
        let view = self.issuer.as_ref().map(|issuer| IssuerView {
            exports: issuer.exports(),
            capacity: issuer.remaining_capacity(),
            issued: issuer.issued().cloned().collect(),
            tokens: issuer.tokens(),
            tokens_in_use: issuer.tokens_in_use(),
            problems: self.problems(issuer),
            loan: self.lent_state.loan.clone(),
        });
        self.member_state.issuer.store(view.map(Arc::new));
    }

    async fn send_to_director(&self, change: MembershipChange) {
        // The director ends only with the daemon.
        let _ = self.director.changes.send(DirectorRequest::Membership(change)).await;
    }

    /// Makes a state durable.
    async fn write(&self, state: zeroize::Zeroizing<Vec<u8>>) -> Result<(), ApiError> {
        let store = self.store.clone();
        let written = tokio::task::spawn_blocking(move || store.save_issuer(&state)).await;
        match written {
            Ok(Ok(())) => {
                self.problem_table.set_unsaved(ProblemSource::Issuer, None);
                Ok(())
            }
            Ok(Err(error)) => {
                let error = error.to_api();
                self.problem_table.set_unsaved(ProblemSource::Issuer, Some(&error));
                Err(error)
            }
            Err(_) => Err(ApiError::new(Code::Internal, "the state was not written", "its thread ended", "try again")),
        }
    }

    /// Saves a change durably, applies it, and returns its result.
    async fn commit<T>(&mut self, pending: PendingChange<T>) -> Result<T, ApiError> {
        match self.lent_state.loan.clone() {
            None => self.write(pending.state_bytes()).await?,
            Some(loan) => {
                let state = issuer_state::to_save(loan.next_number(), &pending.state_bytes())?;
                if let Err(error) = loan.save(state).await {
                    self.end_loan(&error.why).await;
                    return Err(error);
                }
            }
        }
        self.apply(pending).await
    }

    /// The same for a revocation, which may be needed to stop an attack, and so does not wait for a failing disk.
    ///
    /// An issuer that restarts without it learns it from the members, and withdraws its tokens.
    async fn commit_revocation<T>(&mut self, pending: PendingChange<T>) -> Result<T, ApiError> {
        if self.lent_state.loan.is_some() {
            return self.commit(pending).await;
        }
        self.is_unsaved = self.write(pending.state_bytes()).await.is_err();
        self.apply(pending).await
    }

    fn unsaved_note(&self) -> Option<String> {
        self.is_unsaved.then(|| "this host could not save the change yet; see `overlayctl status`".to_owned())
    }

    async fn apply<T>(&mut self, pending: PendingChange<T>) -> Result<T, ApiError> {
        let issuer = self.issuer.as_mut().ok_or_else(not_issuer)?;
        let value = issuer.commit(pending).map_err(not_committed)?;
        self.publish();
        self.publish_ledger().await?;
        Ok(value)
    }

    fn issuer(&self) -> Result<&Issuer, ApiError> {
        let is_node = || self.member_state.certificate().as_ref().is_some_and(issuer_state::is_node);
        self.issuer.as_ref().ok_or_else(|| if is_node() { issuer_state::not_lent() } else { not_issuer() })
    }

    /// The issuer, if members still trust its key.
    fn trusted_issuer(&self) -> Result<&Issuer, ApiError> {
        let issuer = self.issuer()?;
        let is_trusted = self.member_state.trusted.load().iter().any(|key| ca_id(key) == issuer.ca());
        if is_trusted { Ok(issuer) } else { Err(retired()) }
    }

    /// The issuer, if it has the authority's newest key, so that its signatures outlast a rotation.
    fn issuer_with_newest_key(&self) -> Result<&Issuer, ApiError> {
        let issuer = self.trusted_issuer()?;
        if issuer.is_followed(&self.ca_keys_in_use()) { Err(new_key_missing()) } else { Ok(issuer) }
    }

    /// The trusted keys that some member issues with. A new key that was lost with its host drops out once that host is forgotten.
    fn ca_keys_in_use(&self) -> Vec<IdentityPublic> {
        let view = self.gossip_view.view.load();
        let is_held = |key: &IdentityPublic| {
            view.members.iter().any(|member| match &member.authority {
                MemberAuthority::Certificate(held) => {
                    held.certificate.rights.contains(MemberRights::ISSUER) && held.certificate.ca == ca_id(key)
                }
                MemberAuthority::Static => false,
            })
        };
        self.member_state.trusted.load().iter().filter(|key| is_held(key)).copied().collect()
    }

    /// Every host known to be revoked, by whatever issuer.
    fn revoked(&self) -> Vec<HostId> {
        self.member_state.revoked.load().iter().copied().collect()
    }

    /// Fails while the clock is suspect, since gossip then ignores new hosts: most certificates seem outside their validity, and this
    /// host's own is not fresh.
    fn check_clock_trusted(&self) -> Result<(), ApiError> {
        let (now, identity) = (unix_now(), *self.identity.public().as_bytes());
        let held = self.member_state.certificate();
        // A certificate signed a moment ago may not be active yet.
        let signed = self.issuer()?.issued().find(|signed| signed.certificate.identity == identity);
        let is_new = held.iter().chain(signed).any(|own| own.certificate.is_new_at(now));
        if is_new || !self.member_state.is_clock_suspect.load(Relaxed) { Ok(()) } else { Err(clock_suspect()) }
    }

    fn names(&self) -> BTreeMap<String, HostId> {
        let view = self.gossip_view.view.load();
        let mut names: BTreeMap<String, HostId> =
            view.members.iter().map(|member| (member.name.clone(), member.host)).collect();
        names.insert(self.settings.config.load().node.name.clone(), self.host_info.id);
        names
    }

    /// Tells the issuer what it must know before it makes or redeems a token.
    fn update_issuer(&mut self) {
        if let Some(issuer) = &mut self.issuer {
            issuer.set_reservations(overlay_definitions::hosts::reservations(&self.definitions.current(), unix_ms()));
            issuer.set_time_floor(self.member_state.time_floor.load(Relaxed));
        }
    }

    /// The time by which tokens expire.
    fn token_time(&self) -> u64 {
        unix_now().max(self.member_state.time_floor.load(Relaxed))
    }

    /// The tokens that still admit hosts.
    fn usable_tokens(&self) -> Vec<TokenId> {
        self.issuer
            .as_ref()
            .map(|issuer| token_ends::usable_tokens(&issuer.tokens(), self.token_time()))
            .unwrap_or_default()
    }

    async fn join(&mut self, from: JoinOrigin, datagram: &[u8]) {
        if self.issuer.as_ref().is_some_and(|issuer| issuer.may_allocate(datagram)) {
            self.update_issuer();
        }
        let Some(own) = self.member_state.certificate() else { return };
        let (names, endpoints) = (self.names(), self.endpoints());
        let (revoked, trusted) = (self.member_state.revoked.load_full(), self.ca_keys_in_use());
        let mut nonce = [0; 24];
        UnwrapErr(SysRng).fill_bytes(&mut nonce);
        let context = JoinContext {
            identity: &self.identity,
            certificate: &own,
            endpoints: &endpoints,
            names: &names,
            revoked: &revoked,
            trusted: &trusted,
            unix_now: unix_now(),
            nonce,
        };
        let Ok(issuer) = self.issuer() else { return };
        let revoked_before = issuer.revoked().len();
        // Anybody can send a JOIN, so the names are gathered only for a known token.
        let named = if issuer.may_allocate(datagram) { self.named_hosts.all() } else { BTreeMap::new() };
        match issuer.handle_join_among(datagram, &context, &named.into_keys().collect()) {
            JoinDecision::Silent(why) => tracing::debug!(%from, ?why, "a join request is ignored"),
            JoinDecision::Answer { datagram, refusal, certificate } => {
                if let Some(refusal) = refusal {
                    let cause = self.issuer_with_newest_key().map_or_else(|error| error.why, |_| refusal.to_string());
                    self.events.warn("join-refused", Some(&from.to_string()), cause);
                }
                self.send_to_director(MembershipChange::AnswerJoin(from, datagram, certificate)).await;
            }
            JoinDecision::Admit { pending, if_not_stored, certificate } => match self.commit(pending).await {
                Ok(answer) => {
                    if self.issuer().is_ok_and(|issuer| issuer.revoked().len() > revoked_before) {
                        self.note_replacement(&certificate).await;
                    }
                    let host = IdentityPublic::from_bytes(&certificate.certificate.identity).map(|key| key.host_id());
                    if host.is_ok_and(|host| self.member_state.certificate_of(host, &self.gossip_view).is_some()) {
                        // A member that joins again must not go on with what its old certificate allowed.
                        self.send_to_director(MembershipChange::Reissued(certificate.clone())).await;
                    }
                    let grants: Vec<String> = certificate.certificate.grants.iter().map(ToString::to_string).collect();
                    let cause = format!("a token was redeemed from {from}; it may announce {}", grants.join(", "));
                    self.events.info("member-admitted", Some(&certificate.certificate.name), cause);
                    self.send_to_director(MembershipChange::AnswerJoin(from, answer, Some(certificate))).await;
                }
                Err(error) => {
                    self.events.warn("join-refused", Some(&from.to_string()), error.why);
                    self.send_to_director(MembershipChange::AnswerJoin(from, if_not_stored, None)).await;
                }
            },
        }
    }

    /// Tells the members which requests to pass on. Tokens that are used up count too, so that their refusals get back.
    async fn publish_tokens(&self) {
        // Kubernetes nodes reach each other, and each has a token of its own.
        let Some(issuer) = self.issuer.as_ref().filter(|_| self.lent_state.loan.is_none()) else { return };
        let rank = |token: &TokenView| (token.uses_left == 0 || token.is_revoked, Reverse(token.expires));
        let mut tokens: Vec<_> = issuer.tokens().iter().map(|token| (rank(token), token.id.0)).collect();
        tokens.sort_unstable();
        let first = tokens.into_iter().take(MAX_TOKENS).map(|(_, id)| id);
        self.send_to_director(MembershipChange::Tokens(first.collect())).await;
    }

    async fn renew(&mut self, host: HostId, nonce: u64, held: &SignedCertificate) -> Result<(), ApiError> {
        let pending = self.issuer_with_newest_key()?.renew(held, unix_now()).map_err(|error| refused(&error))?;
        let certificate = self.commit(pending).await?;
        self.events.info("certificate-renewed", Some(&held.certificate.name), "the member asked for it");
        self.send_to_director(MembershipChange::AnswerCertificate { host, nonce, certificate: Box::new(certificate) })
            .await;
        Ok(())
    }

    async fn renew_own(&mut self) -> Result<(), ApiError> {
        let own = self.member_state.certificate().ok_or_else(not_issuer)?;
        let pending = self.issuer_with_newest_key()?.renew(&own, unix_now()).map_err(|error| refused(&error))?;
        let certificate = self.commit(pending).await?;
        self.send_to_director(MembershipChange::OwnCertificate(Box::new(certificate))).await;
        Ok(())
    }

    /// Saves a member's changed certificate, and applies it.
    async fn reissue(&mut self, pending: PendingChange<SignedCertificate>) -> Result<(), ApiError> {
        let certificate = self.commit(pending).await?;
        self.send_to_director(MembershipChange::Reissued(Box::new(certificate))).await;
        self.refresh_cluster_state().await;
        Ok(())
    }

    async fn regrant(&mut self, requester: HostId, request: RegrantRequest) -> Result<(), ApiError> {
        let RegrantRequest { member, serial, prefix, action } = request;
        let held = self
            .member_state
            .certificate_of(member, &self.gossip_view)
            .ok_or_else(|| refused(&IssuerError::Unknown))?;
        if held.certificate.serial != serial {
            // The requester has not seen the newest certificate, and asks again if that one is not what it wants.
            return Ok(());
        }
        self.check_clock_trusted()?;
        let pending = self
            .issuer_with_newest_key()?
            .regrant(&held, prefix, action, unix_now())
            .map_err(|error| refused(&error))?;
        self.reissue(pending).await?;
        let kind = match action {
            GrantAction::Give => "route-granted",
            GrantAction::End => "route-revoked",
        };
        let requester = if requester == self.host_info.id {
            "this host".to_owned()
        } else {
            self.gossip_view.name_of(requester, &self.peer_table)
        };
        self.events.info(kind, Some(&held.certificate.name), format!("{prefix}, at the request of {requester}"));
        Ok(())
    }

    async fn grant_name(&mut self, host: HostId) -> Result<Response, ApiError> {
        let held =
            self.member_state.certificate_of(host, &self.gossip_view).ok_or_else(|| refused(&IssuerError::Unknown))?;
        if held.certificate.is_name_granted() {
            return Ok(Response::Done { changed: false, notes: Vec::new() });
        }
        self.check_clock_trusted()?;
        let pending = self
            .issuer_with_newest_key()?
            .renew_with(&held, MemberRights::NAME_GRANTED, unix_now())
            .map_err(|error| refused(&error))?;
        self.reissue(pending).await?;

        let name = &held.certificate.name;
        self.events.info("name-granted", Some(name), format!("{host} has the permissions granted to this name"));
        Ok(done(format!("{name} ({host}) has the permissions granted to its name")))
    }

    /// Publishes a revocation, and reports success only if gossip has accepted it.
    async fn publish_revocation(&mut self, host: HostId, records: Vec<Record>) -> Result<Vec<String>, ApiError> {
        let held = self.member_state.certificate_of(host, &self.gossip_view);
        let places = held.as_ref().and_then(|held| self.named_hosts.all().remove(&held.certificate.name));
        let still_named = places.map(|places| {
            format!(
                "its name stays in {}; invite a replacement with --name to give it those permissions",
                first_names(places)
            )
        });
        let issuer = held.as_ref().filter(|held| held.certificate.rights.contains(MemberRights::ISSUER));
        let its_tokens = issuer.map(|held| token_ends::ended_issuer_note(&held.certificate.name));
        let name = match held {
            Some(held) => format!("{} ({host})", held.certificate.name),
            None => host.to_string(),
        };
        self.send_to_director(MembershipChange::PublishAuthority(records)).await;
        self.sync_ledger().await;
        if !self.member_state.revoked.load().contains(&host) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("{name} is still a member"),
                "gossip did not accept this issuer's revocation",
                "see `overlayctl status --problems`, and revoke it on another issuer",
            ));
        }
        let unheard =
            self.is_isolated().then(|| "no member answers: they will hear of it when they reach this host".to_owned());
        Ok([format!("{name} is permanently revoked")]
            .into_iter()
            .chain(still_named)
            .chain(its_tokens)
            .chain(unheard)
            .chain(self.unsaved_note())
            .collect())
    }

    /// Whether there are other members and none of them answers.
    fn is_isolated(&self) -> bool {
        let view = self.gossip_view.view.load();
        !view.members.is_empty() && !view.members.iter().any(|member| member.state.is_reachable())
    }

    async fn handle_request(&mut self, request: IssuerRequest) -> Result<Response, ApiError> {
        match request {
            IssuerRequest::Invite(request) => self.invite(request).await,
            IssuerRequest::Tokens => {
                let mut tokens = self.issuer()?.tokens();
                // An issuer without the newest key refuses them all.
                let is_outdated = self.issuer_with_newest_key().is_err();
                tokens.iter_mut().for_each(|token| token.is_revoked |= is_outdated);
                let tokens = tokens.iter().map(|token| token_info(token, self.token_time())).collect();
                Ok(Response::Membership(MembershipResponse::Tokens(tokens)))
            }
            IssuerRequest::RevokeToken(id) => {
                let pending = self.issuer()?.revoke_token(id).map_err(|error| refused(&error))?;
                self.commit_revocation(pending).await?;
                let mut notes = vec![format!("token {id} is withdrawn; hosts it admitted stay members")];
                notes.extend(self.unsaved_note());
                Ok(Response::Done { changed: true, notes })
            }
            IssuerRequest::RenewOwn => {
                self.renew_own().await?;
                Ok(done("the certificate is renewed"))
            }
            IssuerRequest::Revoke(host) => {
                self.save_reason(host, RevocationReason::Compromised).await?;
                let pending = self.trusted_issuer()?.revoke(host).map_err(|error| refused(&error))?;
                let records = self.commit_revocation(pending).await?;
                Ok(Response::Done { changed: true, notes: self.publish_revocation(host, records).await? })
            }
            IssuerRequest::Forget(host, RevocationReason::Retired) if self.is_removable(host) => {
                let name = self.gossip_view.name_of(host, &self.peer_table);
                self.remove_ephemeral(&[host]).await?;
                Ok(done(format!("the short-lived host {name} is removed, and its subnets are free")))
            }
            IssuerRequest::Forget(host, reason) => {
                self.save_reason(host, reason).await?;
                let pending = self.trusted_issuer()?.forget(host, unix_now()).map_err(|error| refused(&error))?;
                let forgotten = self.commit_revocation(pending).await?;
                let mut notes = self.publish_revocation(host, forgotten.records).await?;
                if reason == RevocationReason::Retired {
                    notes.push(format!(
                        "proxies keep their keys; `overlayctl cert revoke {}` still replaces them",
                        ShellWord(&host)
                    ));
                }
                notes.extend(forgotten.freed.iter().map(|(prefix, at)| {
                    format!(
                        "{prefix} is free from {} on, or at once for `overlayctl invite --subnet {prefix}`",
                        Timestamp::from_unix_ms(at.saturating_mul(1000)).to_short_string()
                    )
                }));
                Ok(Response::Done { changed: true, notes })
            }
            IssuerRequest::Export(passphrase) => self.export(passphrase).await,
            IssuerRequest::Import(file, passphrase) => self.import(file, passphrase).await,
            IssuerRequest::GrantName(host) => self.grant_name(host).await,
            IssuerRequest::Rotate => self.rotate().await,
            IssuerRequest::FinishRotation(unrenewed) => self.finish_rotation(unrenewed).await,
            IssuerRequest::Recover(order) => self.recover(*order).await,
            IssuerRequest::Regrant(requester, request) => {
                self.regrant(requester, request).await?;
                Ok(done("the certificate is reissued"))
            }
            IssuerRequest::IssuerState(request) => self.lent_state(request).await.map(issuer_state::answer),
        }
    }

    async fn invite(&mut self, request: InviteRequest) -> Result<Response, ApiError> {
        self.update_issuer();
        let issuer = self.issuer_with_newest_key()?;
        self.check_clock_trusted()?;
        let (mut endpoints, mut helpers) = (self.endpoints(), self.gossip_view.join_helpers());
        helpers.truncate(MAX_ISSUER_ENDPOINTS.saturating_sub(endpoints.len()).max(1));
        endpoints.truncate(MAX_ISSUER_ENDPOINTS - helpers.len());
        let mut names: Vec<_> = self.settings.config.load().own_names().cloned().collect();
        // Another member's configuration alone adds no names, unless the token depends on that member.
        if !names.is_empty() || private_only(&endpoints).is_some() {
            names.extend(self.gossip_view.names_at(&helpers));
        }
        endpoints.extend(helpers);
        if endpoints.is_empty() {
            return Err(ApiError::new(
                Code::NotReady,
                "no token was made",
                "no underlay address of this host is known that a new host could reach",
                "bring the network up, or write node.endpoints in the configuration file",
            ));
        }
        let uses = request.uses;
        let mut rights = MemberRights::NONE;
        if request.may_change_policy {
            rights = MemberRights::POLICY;
        }
        let token_request = TokenRequest {
            uses,
            ttl_secs: request.ttl_s,
            labels: request.labels,
            rights,
            name: request.name,
            subnets: request.subnets,
            allow: Vec::new(),
        };
        let mut random = [0; 24];
        UnwrapErr(SysRng).fill_bytes(&mut random);
        let (now, public) = (unix_now(), self.identity.public());
        let ttl = token_request.ttl_secs;
        let pending =
            issuer.invite(token_request, &public, &endpoints, &random, now).map_err(|error| match issuer.twin() {
                Some(twin) if error == IssuerError::NoSubnet => {
                    subnets_left_to(&self.gossip_view.name_of(twin, &self.peer_table))
                }
                _ => refused(&error),
            })?;
        self.was_restored = false;
        let token = self.commit(pending).await?;
        self.publish_tokens().await;
        let unheard = self.is_isolated().then(|| {
            "no member answers: if this host was restored from a snapshot, it may give out a subnet that is in use"
                .to_owned()
        });
        let where_to_ask = private_only(&token.endpoints).filter(|_| names.is_empty());
        self.events.info("token-made", Some(&token.id.to_string()), format!("it admits {uses} hosts"));
        Ok(Response::Membership(MembershipResponse::Invitation(Invitation {
            token: SecretText::new(format!("{}{}", *token.to_text(), token_names::suffix(&names))),
            id: token.id.to_string(),
            expires: Timestamp::from_unix_ms(now.saturating_add(ttl).saturating_mul(1000)),
            uses,
            notes: where_to_ask.into_iter().chain(unheard).collect(),
        })))
    }
}

fn token_info(token: &TokenView, now: u64) -> TokenInfo {
    let state = if token.is_revoked {
        "revoked"
    } else if token.uses_left == 0 {
        "used"
    } else if token.expires <= now {
        "expired"
    } else {
        "open"
    };
    TokenInfo {
        id: token.id.to_string(),
        uses_left: token.uses_left,
        expires: Timestamp::from_unix_ms(token.expires.saturating_mul(1000)),
        state: state.to_owned(),
        labels: token.request.labels.clone(),
        name: token.request.name.clone(),
        redeemed_by: token.redeemed.keys().copied().collect(),
    }
}
