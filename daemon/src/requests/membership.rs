//! Membership on a host that is a member: tokens, certificates, revocation, the authority's key, leaving.

pub(super) mod hosts;
mod promotion;
mod recovery;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use overlay_config::{MembershipMode, PublicKey};
use overlay_control::api::{CertificateInfo, CertificateValidity, MembershipRequest, MembershipResponse, Response};
use overlay_control::{ApiError, Code, Timestamp};
use overlay_director::PeerTable;
use overlay_director::revocation::RevocationReason;
use overlay_routing::gossip::{CertificateStatus, MemberAuthority};
use overlay_routing::membership::ca_id;
use overlay_wire::HostId;
use overlay_wire::membership::{CaId, GrantAction, MemberRights, SignedCertificate, TokenId};
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest, MembershipChange};
use crate::membership::NamedHosts;
use crate::membership::{
    IssuerRequest, IssuerWork, MembershipState, UnrenewedPolicy, decode_export, ended_tokens_note, issuer_state,
};
use crate::process::clock::unix_now;
use crate::process::errors::ended;
use crate::requests::traffic::queries::MemberQueries;
use crate::requests::writing::DefinitionWriter;
use crate::requests::{done, not_found};
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::settings::DaemonSettings;

/// The timeout for a manual certificate renewal.
const RENEW_WITHIN: Duration = Duration::from_secs(10);
/// The poll interval for the renewed certificate.
const POLL: Duration = Duration::from_millis(50);

/// Answers requests about membership and grants.
#[derive(Debug)]
pub(crate) struct MembershipRequests {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(super) named_hosts: Arc<NamedHosts>,
    pub(super) peer_table: Arc<PeerTable>,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) member_queries: Arc<MemberQueries>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl MembershipRequests {
    pub(super) async fn membership(&self, request: MembershipRequest) -> Result<Response, ApiError> {
        match request {
            MembershipRequest::Init(_)
            | MembershipRequest::Restore(_)
            | MembershipRequest::RestoreLabelled { .. }
            | MembershipRequest::Join { .. } => Err(self.already_member()),
            MembershipRequest::Leave { keep_identity } => self.leave(keep_identity),
            MembershipRequest::Invite(request) => self.invite(request).await,
            MembershipRequest::TokenList => self.ask_issuer(IssuerRequest::Tokens).await,
            MembershipRequest::TokenRevoke { id } => {
                let id: TokenId = id.parse().map_err(|_| not_found("token", &id, "overlayctl token list"))?;
                self.ask_issuer(IssuerRequest::RevokeToken(id)).await
            }
            MembershipRequest::CertList => {
                Ok(Response::Membership(MembershipResponse::Certificates(self.certificates())))
            }
            MembershipRequest::CertRenew => self.renew().await,
            MembershipRequest::CertRevoke { member } => {
                let host = self.host_to_cut_off(&member)?;
                self.ask_issuer(IssuerRequest::Revoke(host)).await
            }
            MembershipRequest::NodeGrant { member } => {
                let unknown = || not_found("member", &member, "overlayctl node list");
                let host = CertificateInfo::find(&self.certificates(), &member)?.ok_or_else(unknown)?.id;
                self.ask_issuer(IssuerRequest::GrantName(host)).await
            }
            MembershipRequest::NodePromote { member, promotion } => self.promote(&member, promotion).await,
            MembershipRequest::NodeDemote { member } => self.demote(&member).await,
            MembershipRequest::NodeForget { member } => {
                let host = self.host_to_cut_off(&member)?;
                self.ask_issuer(IssuerRequest::Forget(host, RevocationReason::Compromised)).await
            }
            MembershipRequest::NodeRetire { member } => {
                let host = self.host_to_cut_off(&member)?;
                self.ask_issuer(IssuerRequest::Forget(host, RevocationReason::Retired)).await
            }
            MembershipRequest::RouteGrant { prefix, member } => self.regrant(prefix, &member, GrantAction::Give).await,
            MembershipRequest::RouteRevoke { prefix, member } => self.regrant(prefix, &member, GrantAction::End).await,
            MembershipRequest::Custody(request) => self.issuer_state(request).await,
            MembershipRequest::CaExport { .. } | MembershipRequest::CaImport { .. } if self.is_node() => {
                Err(issuer_state::kept_in_secret())
            }
            MembershipRequest::CaExport { passphrase } => self.ask_issuer(IssuerRequest::Export(passphrase)).await,
            MembershipRequest::CaImport { export, passphrase } => {
                self.ask_issuer(IssuerRequest::Import(decode_export(&export)?, passphrase)).await
            }
            MembershipRequest::RecoveryKeyShow => self.recovery_key(),
            MembershipRequest::RecoveryKeyPin { key } => self.pin_recovery_key(key).await,
            MembershipRequest::RecoveryKeyAnnounce { statement, replacement } => {
                self.announce_recovery_key(&statement, replacement.as_deref()).await
            }
            MembershipRequest::CaRecover(request) => self.recover(request).await,
            MembershipRequest::CaRotate { finish: false, .. } => {
                self.check_members_would_follow().await?;
                self.ask_issuer(IssuerRequest::Rotate).await
            }
            MembershipRequest::CaRotate { finish: true, force } => {
                let unrenewed = if force { UnrenewedPolicy::CutOff } else { UnrenewedPolicy::Refuse };
                self.ask_issuer(IssuerRequest::FinishRotation(unrenewed)).await
            }
        }
    }

    pub(crate) async fn ask_issuer(&self, request: IssuerRequest) -> Result<Response, ApiError> {
        self.need_certificate()?;
        let (answer, answered) = oneshot::channel();
        self.member_state.work.send(IssuerWork::Ask(request, answer)).await.map_err(|_| ended("issuer"))?;
        answered.await.unwrap_or_else(|_| Err(ended("issuer")))
    }

    fn need_certificate(&self) -> Result<(), ApiError> {
        if self.settings.config.load().role == MembershipMode::Certified {
            return Ok(());
        }
        Err(ApiError::new(
            Code::NotIssuer,
            "this cluster is defined by configuration files",
            "the file of every host names all members; there are no certificates",
            "add [[member]] entries, or create a cluster with `overlayctl init` on hosts without [node] in their files",
        ))
    }

    pub(super) fn already_member(&self) -> ApiError {
        let config = self.settings.config.load();
        let next = match config.role {
            MembershipMode::Certified => "`overlayctl leave` ends the membership",
            MembershipMode::Static | MembershipMode::Standby => {
                "take [node], overlay.pool and [[member]] out of the file and restart overlayd"
            }
        };
        let why = format!("it is {} in the cluster {}", config.node.name, config.overlay.cluster);
        ApiError::new(Code::AlreadyMember, "this host is a member already", why, next)
    }

    fn leave(&self, keep_identity: bool) -> Result<Response, ApiError> {
        let config = self.settings.config.load_full();
        if config.role != MembershipMode::Certified {
            return Err(ApiError::new(
                Code::ReadOnly,
                "this host is a member through its configuration file",
                "the command line can only undo what `init` or `join` did",
                "take [node], overlay.pool and [[member]] out of the file and restart overlayd",
            ));
        }
        let last_copy = self.member_state.issuer.load().as_ref().is_some_and(|issuer| issuer.lacks_backup());
        if last_copy && !self.gossip_view.view.load().members.is_empty() && !self.other_issuer() {
            return Err(ApiError::new(
                Code::Conflict,
                "this host holds the only copy of the authority's key",
                "without it hosts can no longer be admitted, renewed or revoked",
                "make a backup with `overlayctl ca export FILE`, or a second issuer with `overlayctl ca import`, and leave then",
            ));
        }
        let outcome = crate::membership::leave(&self.member_state.store, &config, keep_identity);
        // Leave once the membership is gone, even if removing the identity failed.
        if self.member_state.store.saved_membership().is_none() {
            self.member_state.leave.send_replace(true);
        }
        outcome?;
        let mut notes = vec![format!("{} has left {}", config.node.name, config.overlay.cluster)];
        notes.extend(
            self.member_state
                .issuer
                .load()
                .as_ref()
                .and_then(|issuer| ended_tokens_note(&issuer.usable_tokens(unix_now()))),
        );
        Ok(done(true, notes))
    }

    /// Whether another member holds the authority's key.
    pub(super) fn other_issuer(&self) -> bool {
        self.gossip_view.view.load().members.iter().any(|member| member.authority.has(MemberRights::ISSUER))
    }

    async fn renew(&self) -> Result<Response, ApiError> {
        self.need_certificate()?;
        if self.member_state.issuer.load().is_some() {
            match self.ask_issuer(IssuerRequest::RenewOwn).await {
                // An issuer without the newest key asks the others, like any member.
                Err(error) if error.code == Code::Conflict.name() && self.other_issuer() => {}
                outcome => return outcome,
            }
        }
        let serial = |signed: Option<SignedCertificate>| signed.map(|signed| signed.certificate.serial);
        let before = serial(self.member_state.certificate());
        self.director
            .changes
            .send(DirectorRequest::Membership(MembershipChange::RenewNow))
            .await
            .map_err(|_| ended("director"))?;
        let deadline = tokio::time::Instant::now() + RENEW_WITHIN;
        while serial(self.member_state.certificate()) == before {
            if tokio::time::Instant::now() >= deadline {
                return Err(ApiError::new(
                    Code::Timeout,
                    "no issuer renewed the certificate",
                    "no issuer answers, it could not store the new certificate, or its clock differs from this host's",
                    "`overlayctl cert list` shows which hosts are issuers; it is retried automatically",
                ));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(done(true, vec!["the certificate is renewed".to_owned()]))
    }

    fn host_to_cut_off(&self, member: &str) -> Result<HostId, ApiError> {
        self.need_certificate()?;
        let known = self.certificates();
        let host = match CertificateInfo::find(&known, member)? {
            Some(found) => found.id,
            // A host that nobody has seen for long may be known by its id alone.
            None => member.parse().map_err(|_| not_found("member", member, "overlayctl cert list"))?,
        };
        if host == self.host_info.id {
            return Err(ApiError::new(
                Code::Invalid,
                "this host cannot cut itself off",
                "it would lose the authority's key",
                "run it on another issuer, or `overlayctl leave` here",
            ));
        }
        Ok(host)
    }

    /// All known certificates: this host's first, then by name.
    pub(super) fn certificates(&self) -> Vec<CertificateInfo> {
        let now = unix_now();
        let revoked = self.member_state.revoked.load();
        let authorities: Vec<CaId> = self.member_state.trusted.load().iter().map(ca_id).collect();
        let mut known: BTreeMap<HostId, (SignedCertificate, Option<CertificateStatus>)> = BTreeMap::new();
        if let Some(issuer) = &*self.member_state.issuer.load() {
            for signed in &issuer.issued {
                if let Some(host) = issuer_state::subject(signed) {
                    known.insert(host, (signed.clone(), None));
                }
            }
        }
        for member in &self.gossip_view.view.load().members {
            if let MemberAuthority::Certificate(signed) = &member.authority {
                known.insert(member.host, ((**signed).clone(), Some(member.standing)));
            }
        }
        if let Some(own) = self.member_state.certificate() {
            known.insert(self.host_info.id, (own, None));
        }
        let mut shown: Vec<CertificateInfo> = known
            .into_iter()
            .map(|(host, (signed, status))| {
                let mut info = certificate_info(host, &signed, status, now);
                info.own = host == self.host_info.id;
                // A certificate from a retired authority counts as revoked.
                if revoked.contains(&host) || !authorities.contains(&signed.certificate.ca) {
                    info.state = CertificateValidity::Revoked.name().to_owned();
                }
                info
            })
            .collect();
        shown.sort_by(|a, b| b.own.cmp(&a.own).then_with(|| a.name.cmp(&b.name)).then_with(|| a.id.cmp(&b.id)));
        shown
    }
}

fn certificate_info(
    host: HostId,
    signed: &SignedCertificate,
    status: Option<CertificateStatus>,
    now: u64,
) -> CertificateInfo {
    let certificate = &signed.certificate;
    let state = match status {
        Some(CertificateStatus::Expired) => CertificateValidity::Expired,
        Some(CertificateStatus::NotYet) => CertificateValidity::Early,
        // While the clock is suspect, all count as valid whatever their dates.
        _ if certificate.is_valid_at(now) => CertificateValidity::Valid,
        _ if now < certificate.not_before => CertificateValidity::Early,
        _ => CertificateValidity::Expired,
    };
    let time = |seconds: u64| Timestamp::from_unix_ms(seconds.saturating_mul(1000));
    CertificateInfo {
        name: certificate.name.clone(),
        id: host,
        identity: PublicKey(certificate.identity),
        serial: certificate.serial.to_string(),
        grants: certificate.grants.iter().map(ToString::to_string).collect(),
        labels: certificate.labels.clone(),
        rights: certificate.rights.names().map(str::to_owned).collect(),
        ca: certificate.ca.to_string(),
        from: time(certificate.not_before),
        expires: time(certificate.not_after),
        state: state.name().to_owned(),
        own: false,
    }
}
