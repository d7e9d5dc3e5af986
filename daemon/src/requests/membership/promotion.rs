//! `node promote` and `node demote`, and the warning about a cluster that only one host can change.

use std::time::Duration;

use overlay_control::api::{CertificateInfo, Problem, PromotionKind, Response};
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_wire::HostId;
use overlay_wire::ShellWord;
use overlay_wire::membership::{Certificate, MemberRights};
use serde::de::DeserializeOwned;
use tokio::time::{Instant, sleep};

use super::{MembershipRequests, POLL};
use crate::changes::director_handle::{DirectorRequest, MembershipChange};
use crate::membership::{RightsWork, issuer_state};
use crate::requests::traffic::queries::MemberQuery;
use crate::requests::{done, not_found};

/// The time that a member has to answer. One that has just started catches up first.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(12);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The time that a member has to show its new certificate.
const ADOPTION_TIMEOUT: Duration = Duration::from_secs(3);

impl MembershipRequests {
    pub(super) async fn promote(&self, name: &str, promotion: PromotionKind) -> Result<Response, ApiError> {
        let _guard = self.member_state.rights_change.lock().await;
        let (host, held) = self.member_to_change(name).await?;
        if held.is_name_withheld() {
            let why = "it has picked a name that has permissions, and nobody has confirmed that it is that host";
            let next = format!("if it is, run `overlayctl node grant {}` first", ShellWord(&name));
            return Err(ApiError::new(Code::Conflict, format!("{name} was not promoted"), why, next));
        }

        let name = &held.name;
        let (rights, outcome) = match promotion {
            PromotionKind::Issuer => {
                (MemberRights::ISSUER | MemberRights::POLICY, "is an issuer, and can change the cluster")
            }
            PromotionKind::PolicyOnly => (MemberRights::POLICY, "has the `policy` permission"),
        };
        let mut notes = vec![format!("{name} {outcome}")];
        if held.rights.contains(rights) && (promotion == PromotionKind::PolicyOnly || !self.has_other_key(host).await?)
        {
            return Ok(done(false, notes));
        }

        if promotion == PromotionKind::Issuer {
            self.send_authority(host, name).await?;
            let capacity = self.member_state.issuer.load().as_ref().map_or(0, |issuer| issuer.capacity);
            notes.push(format!("it got up to half of the free subnets; this host can admit {capacity} more hosts"));
        }
        self.member_state.change_rights(|reply| RightsWork::Add(host, rights, reply)).await?;

        notes.extend(self.await_adoption(host, name).await?);
        Ok(done(true, notes))
    }

    pub(super) async fn demote(&self, name: &str) -> Result<Response, ApiError> {
        let _guard = self.member_state.rights_change.lock().await;
        let (host, held) = self.member_to_change(name).await?;
        let name = &held.name;
        if host == self.host_info.id {
            let why = "the cluster could be left without an issuer";
            let next = format!("run `overlayctl node demote {}` on another issuer", ShellWord(&name));
            return Err(ApiError::new(Code::Invalid, "this host cannot demote itself", why, next));
        }

        let mut notes = vec![format!("{name} cannot change the cluster")];
        let mut blocks = Vec::new();
        if held.rights.contains(MemberRights::ISSUER) {
            let next = format!("start it; if it is gone, run `overlayctl node rm {}`", ShellWord(&name));
            blocks = self.ask_member(host, name, &MemberQuery::ResignAuthority, &next).await?;
            notes
                .push("it has deleted the authority's key; if a copy may exist, run `overlayctl ca rotate`".to_owned());
            notes.push(crate::membership::ended_issuer_note(name));
        } else if !held.rights.contains(MemberRights::POLICY) {
            return Ok(done(false, notes));
        }
        self.member_state.change_rights(|reply| RightsWork::Withdraw(host, blocks, reply)).await?;

        notes.extend(self.await_adoption(host, name).await?);
        Ok(done(true, notes))
    }

    /// Returns a warning if the cluster has several members, and only one of them has the `policy` permission.
    pub(crate) fn sole_administrator_warning(&self) -> Option<Problem> {
        let own = self.member_state.certificate()?;
        let view = self.gossip_view.view.load();
        let others = view.members.iter().filter_map(|member| member.authority.certificate());
        let mut administrators =
            others.chain([&own]).filter(|signed| signed.certificate.rights.contains(MemberRights::POLICY));
        let sole = administrators.next()?;
        if administrators.next().is_some() || issuer_state::is_node(sole) {
            return None;
        }

        let promote = if *sole == own {
            let candidates = view.members.iter().filter(|member| member.authority.certificate().is_some());
            let best = candidates.min_by_key(|member| (!member.state.is_reachable(), &member.name))?;
            format!("overlayctl node promote {}", ShellWord(&best.name))
        } else {
            format!("overlayctl node promote {}", ShellWord(&own.certificate.name))
        };

        let name = &sole.certificate.name;
        Some(Problem {
            code: ProblemCode::OneAdministrator.into(),
            what: format!("only {name} can change the cluster"),
            why: "while it is down, nobody can change definitions, or admit and remove hosts".to_owned(),
            next: format!("run `{promote}` on {name}, or name another host that you trust as much"),
        })
    }

    /// Finds a member whose rights this host can change.
    async fn member_to_change(&self, name: &str) -> Result<(HostId, Certificate), ApiError> {
        self.need_certificate()?;
        self.member_state.change_rights(RightsWork::Check).await?;

        let unknown = || not_found("member", name, "overlayctl node list");
        let host = CertificateInfo::find(&self.certificates(), name)?.ok_or_else(unknown)?.id;
        let held = self.member_state.certificate_of(host, &self.gossip_view).ok_or_else(unknown)?;
        if issuer_state::is_node(&held) {
            return Err(ApiError::new(
                Code::Conflict,
                format!("{name} is a Kubernetes node"),
                "the permissions of nodes move with the pod of deployment/overlay-issuer",
                "name a member outside Kubernetes",
            ));
        }
        Ok((host, held.certificate))
    }

    /// Whether another issuer has missed a rotation of the authority's key.
    async fn has_other_key(&self, host: HostId) -> Result<bool, ApiError> {
        let heard = self.director.call(|reply| DirectorRequest::Membership(MembershipChange::Hear(reply))).await?;
        let Some((_, own)) = &heard.own else { return Ok(false) };
        Ok(heard.issuers.iter().any(|(issuer, body)| *issuer == host && body.ca != own.ca))
    }

    async fn send_authority(&self, host: HostId, name: &str) -> Result<(), ApiError> {
        if self.is_node() {
            let policy_only = format!("run `overlayctl node promote {} --policy-only`", ShellWord(&name));
            return Err(ApiError { next: policy_only, ..issuer_state::kept_in_secret() });
        }

        for chunk in self.member_state.change_rights(|reply| RightsWork::Split(host, reply)).await? {
            self.ask_member::<()>(host, name, &MemberQuery::AcceptAuthority(chunk), "run the command again").await?;
        }
        Ok(())
    }

    /// Repeats a query until the member answers. `next` is the advice if it does not.
    async fn ask_member<T: DeserializeOwned>(
        &self,
        host: HostId,
        name: &str,
        query: &MemberQuery,
        next: &str,
    ) -> Result<T, ApiError> {
        let deadline = Instant::now() + ANSWER_TIMEOUT;
        loop {
            let view = self.gossip_view.view.load_full();
            let member = view.member(host).ok_or_else(|| not_found("member", name, "overlayctl node list"))?;

            match self.member_queries.ask::<Result<T, ApiError>>(member, query).await {
                Ok(answer) => {
                    return answer.map_err(|error| ApiError { what: format!("{name}: {}", error.what), ..error });
                }
                Err(why) if Instant::now() >= deadline => {
                    return Err(ApiError::new(
                        Code::Timeout,
                        format!("{name} has not confirmed the change"),
                        why,
                        next,
                    ));
                }
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Waits until a member shows its new certificate. Returns a note if it does not.
    async fn await_adoption(&self, host: HostId, name: &str) -> Result<Option<String>, ApiError> {
        let deadline = Instant::now() + ADOPTION_TIMEOUT;
        while Instant::now() < deadline {
            let heard = self.director.call(|reply| DirectorRequest::Membership(MembershipChange::Hear(reply))).await?;
            if heard.outdated.iter().all(|(member, _)| *member != host) {
                return Ok(None);
            }
            sleep(POLL).await;
        }
        Ok(Some(format!("{name} has not taken its new certificate yet; the other members go by it already")))
    }
}
