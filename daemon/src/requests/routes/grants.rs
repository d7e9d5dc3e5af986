//! Grants, in a cluster with an authority. A grant permits a member to announce a network behind it.
//!
//! The store remembers grants, and certificates enforce them. A command changes the certificate first and then the store, both under
//! the write lock, so an issuer's refusal leaves nothing behind.

mod area;

use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::{CertificateInfo, Done, Problem, Response};
use overlay_control::{ApiError, Code};
use overlay_director::definitions::ProposalReview;
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::MemberView;
use overlay_routing::membership::{GrantRefusal, GrantTable, TakenRanges, grants_after};
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::{ClaimRefusal, RouteClaim};
use overlay_wire::ShellWord;
use overlay_wire::membership::{Certificate, GrantAction, MemberRights, RegrantRequest};
use overlay_wire::{HostId, Prefix};
use tokio::sync::oneshot;
use tokio::time::Instant;

pub(crate) use self::area::GrantArea;
use crate::changes::director_handle::{DirectorRequest, MembershipChange};
use crate::membership::IssuerRequest;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::requests::membership::MembershipRequests;
use crate::requests::writing::WriteTransaction;
use crate::requests::{done, not_found};

/// The number of requests to an issuer, and the timeout of each.
const ATTEMPTS: (usize, Duration) = (6, Duration::from_secs(2));
/// The poll interval for the member's new certificate.
const POLL: Duration = Duration::from_millis(20);

impl MembershipRequests {
    /// Gives or ends a grant, and returns once the new certificate is active here.
    pub(crate) async fn regrant(&self, prefix: Prefix, name: &str, action: GrantAction) -> Result<Response, ApiError> {
        self.may_grant()?;
        let unknown = || not_found("member", name, "overlayctl cert list");
        let member = CertificateInfo::find(&self.certificates(), name)?.ok_or_else(unknown)?.id;

        let transaction = self.writer.begin().await?;
        let earlier = self.certificate_of(member).map_err(|_| unknown())?;
        let is_reissued = self.change_certificate(member, prefix, action).await?;
        let stored = self.store_grant(transaction, member, prefix, &earlier).await?;

        let notes = [self.outcome(member, &earlier.name, prefix, action), stored.notes].concat();
        Ok(done(is_reissued || stored.changed, notes))
    }

    /// Stores a change that was made to the `earlier` certificate. If that fails, the change is rolled back.
    pub(crate) async fn store_grant(
        &self,
        transaction: WriteTransaction,
        member: HostId,
        prefix: Prefix,
        earlier: &Certificate,
    ) -> Result<Done, ApiError> {
        let edits = self.grant_table(&transaction.current, unix_ms()).record(member, prefix, &earlier.grants);
        let mut error =
            match self.writer.commit(transaction, &[], ProposalReview { edits, ..ProposalReview::default() }).await {
                Ok(report) => return report.into_done(),
                Err(error) => error,
            };

        if self.undo_regrant(member, prefix, earlier).await.is_err() {
            error.what = format!("the certificate of {} was changed, but the change is not stored", earlier.name);
        }
        Err(error)
    }

    async fn undo_regrant(&self, member: HostId, prefix: Prefix, earlier: &Certificate) -> Result<(), ApiError> {
        if !earlier.grants.iter().any(|grant| grant.permits(&prefix)) {
            self.change_certificate(member, prefix, GrantAction::End).await?;
        }
        for grant in earlier.grants.iter().filter(|grant| prefix.covers(&grant.prefix())) {
            self.change_certificate(member, grant.prefix(), GrantAction::Give).await?;
        }
        Ok(())
    }

    pub(crate) fn grant_table(&self, definitions: &Definitions, now_ms: u64) -> GrantTable {
        GrantTable::new(definitions, self.active_certificates(), &self.settings.config.load().overlay.pool, now_ms)
    }

    pub(crate) fn active_certificates(&self) -> Vec<(HostId, Certificate)> {
        let view = self.gossip_view.view.load();
        let members = view
            .members
            .iter()
            .filter_map(|member| Some((member.host, member.authority.certificate()?.certificate.clone())));
        let own = self.member_state.certificate().map(|own| (self.host_info.id, own.certificate));
        members.chain(own).collect()
    }

    pub(crate) fn certificate_of(&self, member: HostId) -> Result<Certificate, ApiError> {
        let held = self.member_state.certificate_of(member, &self.gossip_view).map(|signed| signed.certificate);
        held.ok_or_else(|| not_found("member", &member.to_string(), "overlayctl cert list"))
    }

    /// Whether this host is an issuer or reaches one.
    pub(crate) fn reaches_issuer(&self) -> bool {
        let is_running_issuer =
            |member: &MemberView| member.authority.has(MemberRights::ISSUER) && member.state.is_reachable();
        self.member_state.issuer.load().is_some() || self.gossip_view.view.load().members.iter().any(is_running_issuer)
    }

    /// Has an issuer change a certificate, and waits until it is active here. Returns whether it had to be changed.
    pub(crate) async fn change_certificate(
        &self,
        member: HostId,
        prefix: Prefix,
        action: GrantAction,
    ) -> Result<bool, ApiError> {
        let name = self.certificate_of(member)?.name;
        for attempt in 0..=ATTEMPTS.0 {
            let held = self.certificate_of(member)?;
            if !self.would_change(&held, prefix, action).map_err(|why| refused(prefix, &name, action, &why))? {
                return Ok(attempt > 0);
            }

            if attempt < ATTEMPTS.0 {
                self.request(RegrantRequest { member, serial: held.serial, prefix, action }, attempt).await?;
            }
        }
        Err(ApiError::new(
            Code::Timeout,
            format!("no new certificate of {name} became active"),
            "the issuer refused, or its clock is ahead of this host's",
            "run the same command on an issuer to see why; `overlayctl cert list` names them",
        ))
    }

    /// The command that lets this host announce a prefix; `None` where it needs none.
    ///
    /// # Errors
    /// When the prefix could never be granted to anybody.
    pub(crate) fn missing_grant(&self, prefix: Prefix) -> Result<Option<String>, GrantRefusal> {
        let Some(own) = self.member_state.certificate().map(|signed| signed.certificate) else { return Ok(None) };
        if own.grants.iter().any(|grant| grant.permits(&prefix)) {
            return Ok(None);
        }
        match self.would_change(&own, prefix, GrantAction::Give) {
            Ok(_) | Err(GrantRefusal::Held { .. } | GrantRefusal::Full) => Ok(Some(grant_command(prefix, &own.name))),
            Err(why) => Err(why),
        }
    }

    /// Announcements and names that lack a grant, and entries in the file that hide a certificate.
    pub(crate) fn grant_problems(&self) -> Vec<Problem> {
        let (config, view) = (self.settings.config.load(), self.gossip_view.view.load());
        let ungranted = config.node.announce.iter().filter_map(|prefix| {
            let withdraw = format!("withdraw it with `overlayctl route rm {prefix}`");
            let (why, next) = match self.missing_grant(*prefix) {
                Ok(command) => (
                    "this host's certificate does not cover it".to_owned(),
                    format!("run `{}` on a host with the `policy` permission, or {withdraw}", command?),
                ),
                // It may be meant for foreign peers or configured members, which need no grant.
                Err(_) if !config.peers.is_empty() || !config.members.is_empty() => return None,
                Err(why) => (why.to_string(), withdraw),
            };
            let what = format!("this host announces {prefix} without a grant, so members ignore it");
            Some(Problem { code: ProblemCode::RouteNotGranted.into(), what, why, next })
        });
        let shadowed = view.shadowed.iter().map(|host| Problem {
            code: ProblemCode::CertificateHidden.into(),
            what: format!("the [[member]] entry of {} hides its certificate", self.gossip_view.name_of(*host, &self.peer_table)),
            why: "this host goes by the entry alone: it ignores the member's grants and permissions, and cannot renew it".to_owned(),
            next: "remove the entry and reload; use `overlayctl route grant` for networks and `overlayctl peer set` for an address"
                .to_owned(),
        });
        ungranted.chain(shadowed).chain(self.named_hosts.problems(&view)).collect()
    }

    /// The members other than `member` that hold a grant of this very prefix.
    fn other_gateways(&self, member: HostId, prefix: Prefix) -> Vec<(HostId, String)> {
        let mut owners = self.active_certificates();
        owners.retain(|(host, held)| *host != member && held.grants.iter().any(|grant| grant.prefix() == prefix));
        owners.into_iter().map(|(host, held)| (host, held.name)).collect()
    }

    fn may_grant(&self) -> Result<(), ApiError> {
        match self.member_state.certificate() {
            Some(own) if own.certificate.rights.contains(MemberRights::POLICY) => Ok(()),
            Some(_) => Err(ApiError::new(
                Code::Permission,
                "this host may not change grants",
                "its certificate lacks the `policy` permission",
                "run the command on a host that has it; `overlayctl cert list` shows the permissions",
            )),
            None => Err(no_authority()),
        }
    }

    fn would_change(&self, held: &Certificate, prefix: Prefix, action: GrantAction) -> Result<bool, GrantRefusal> {
        let (config, view, own) =
            (self.settings.config.load(), self.gossip_view.view.load(), self.member_state.certificate());
        let signed = view.members.iter().filter_map(|member| member.authority.certificate()).chain(&own);
        // The range of services is a local setting: it must not keep a grant from ending.
        let services = config.services.cidr.iter().filter(|_| action == GrantAction::Give);
        let taken = TakenRanges {
            overlay: config.overlay.pool.iter().chain(services).copied().collect(),
            certificates: signed.map(|signed| &signed.certificate).collect(),
        };
        Ok(grants_after(held, prefix, action, &taken)? != held.grants)
    }

    /// Asks one issuer, and gives it time to answer.
    async fn request(&self, request: RegrantRequest, attempt: usize) -> Result<(), ApiError> {
        if self.member_state.issuer.load().is_some() {
            return self.ask_issuer(IssuerRequest::Regrant(self.host_info.id, request)).await.map(drop);
        }
        let (sent, was_sent) = oneshot::channel();
        let change = DirectorRequest::Membership(MembershipChange::RequestRegrant { request, attempt, sent });
        self.director.changes.send(change).await.map_err(|_| ended("director"))?;
        // A host that has just started needs a moment to find the issuers.
        if was_sent.await != Ok(true) && attempt > 1 {
            return Err(ApiError::new(
                Code::NotReady,
                "no issuer can change the grant",
                "the issuers do not answer, or run a release without grants",
                "start or upgrade one of them; `overlayctl cert list` names them",
            ));
        }
        let deadline = Instant::now() + ATTEMPTS.1;
        let serial =
            || self.member_state.certificate_of(request.member, &self.gossip_view).map(|held| held.certificate.serial);
        while serial() == Some(request.serial) && Instant::now() < deadline {
            tokio::time::sleep(POLL).await;
        }
        Ok(())
    }

    fn outcome(&self, member: HostId, name: &str, prefix: Prefix, action: GrantAction) -> Vec<String> {
        let owner = if member == self.host_info.id { PrefixOwner::Local } else { PrefixOwner::Member(member) };
        let view = self.gossip_view.view.load();
        let announced = view.rib.claims().iter().find(|claim| claim.owner == owner && prefix.covers(&claim.prefix));
        let (verb, next) = match action {
            GrantAction::Give => ("may announce", announced.is_none().then(|| format!("add {prefix}"))),
            GrantAction::End => ("may no longer announce", announced.map(|claim| format!("rm {}", claim.prefix))),
        };
        let next = next.map(|args| format!("next: `overlayctl route {args}` on {name}"));
        let others = self.other_gateways(member, prefix).into_iter().filter(|_| action == GrantAction::Give);
        let shared = others.map(|(_, other)| {
            format!("{other} has this grant too, so both must be in the same network; one stands by for the other")
        });
        [format!("{name} {verb} {prefix}")].into_iter().chain(shared).chain(next).collect()
    }
}

/// The command that grants a refused claim, if it was refused for lack of a grant.
pub(crate) fn grant_for(claim: &RouteClaim) -> Option<String> {
    (claim.is_certified() && claim.refusal == Some(ClaimRefusal::OutsideAllow))
        .then(|| grant_command(claim.prefix, &claim.name))
}

fn grant_command(prefix: Prefix, member: &str) -> String {
    format!("overlayctl route grant {prefix} {}", ShellWord(&member))
}

fn refused(prefix: Prefix, name: &str, action: GrantAction, why: &GrantRefusal) -> ApiError {
    let (code, next) = match why {
        GrantRefusal::DefaultRoute | GrantRefusal::Reserved | GrantRefusal::Overlay(_) => {
            (Code::Invalid, "name a network behind the host, such as 192.168.7.0/24".to_owned())
        }
        GrantRefusal::Held { prefix, member } => (
            Code::Conflict,
            format!(
                "for a second gateway, grant {prefix} itself; otherwise end that grant first: `overlayctl route revoke {prefix} {}`",
                ShellWord(&member)
            ),
        ),
        GrantRefusal::Partly(whole) => (
            Code::Conflict,
            format!("run `overlayctl route revoke {whole} {}`, then grant what should stay", ShellWord(&name)),
        ),
        GrantRefusal::Full => (Code::Conflict, "grant one wider prefix that covers several of its networks".to_owned()),
    };
    let what = match action {
        GrantAction::Give => format!("{prefix} cannot be granted to {name}"),
        GrantAction::End => format!("{prefix} cannot be taken from {name}"),
    };
    ApiError::new(code, what, why.to_string(), next)
}

fn no_authority() -> ApiError {
    ApiError::new(
        Code::NotIssuer,
        "this cluster has no authority that could grant a network",
        "each host's file says what the members may announce",
        "change `allow` in the [[member]] entry on every host, and run `overlayctl config reload` there",
    )
}
