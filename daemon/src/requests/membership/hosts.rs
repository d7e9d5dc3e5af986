//! The hosts in the cluster's file, and the invitations that give a host what the file has for its name.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_control::api::{InviteRequest, MembershipResponse, Response};
use overlay_control::{ApiError, Code, first_names};
use overlay_definitions::definition::HostDefinition;
use overlay_definitions::hosts::{self, HostDefinitions};
use overlay_definitions::proposal::{Proposal, ProposalReview};
use overlay_definitions::{Definition, DefinitionId, DefinitionKind};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::membership::MemberRights;

use super::MembershipRequests;
use crate::membership::IssuerRequest;
use crate::process::clock::unix_ms;
use crate::requests::writing::{AreaFuture, DefinitionArea};

#[derive(Debug)]
pub(crate) struct HostArea {
    pub(crate) member_requests: Arc<MembershipRequests>,
}

impl DefinitionArea for HostArea {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &[DefinitionKind::HOST]
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async {
            let active = self.member_requests.active_certificates();
            let certificates: Vec<_> = active.iter().map(|(_, certificate)| certificate).collect();
            let pool = &self.member_requests.settings.config.load_full().overlay.pool;

            let mut review = hosts::review(proposal, &self.member_requests.hosts());
            review.notes.extend(hosts::subnet_warnings(proposal, &certificates, pool));
            Ok(review)
        })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        let name = &entry.key().name;
        let is_member = self.member_requests.settings.config.load().node.name == *name
            || self.member_requests.gossip_view.view.load().members.iter().any(|member| {
                member.name == *name
                    && member.authority.certificate().is_some_and(|it| !it.certificate.is_name_withheld())
            });
        entry.text_at(now_ms).filter(|_| !is_member).map(str::to_owned)
    }

    fn export(&self, current: &Definitions, now_ms: u64) -> BTreeMap<DefinitionId, String> {
        let members = self.member_requests.hosts();
        let mut all = hosts::awaited(current, &members, now_ms);
        all.extend(members);
        all.into_iter()
            .map(|(name, host)| (DefinitionId::new(DefinitionKind::HOST, name), Definition::Host(host).to_text()))
            .collect()
    }
}

impl MembershipRequests {
    /// Makes a token. A host that the cluster awaits gets its subnets and labels, unless the request has others.
    pub(super) async fn invite(&self, mut request: InviteRequest) -> Result<Response, ApiError> {
        let mut awaited = hosts::awaited(&self.writer.current(), &self.hosts(), unix_ms());
        let recorded = request.name.as_ref().and_then(|name| awaited.remove(name)).unwrap_or_default();
        if request.labels.is_empty() {
            request.labels = recorded.labels;
        }

        let mut note = None;
        if request.subnets.is_empty() && !recorded.subnets.is_empty() {
            let subnets = first_names(recorded.subnets.iter().map(ToString::to_string));
            let as_recorded = InviteRequest { subnets: recorded.subnets.into_iter().collect(), ..request.clone() };
            match self.ask_issuer(IssuerRequest::Invite(as_recorded)).await {
                Err(error) if error.code == Code::Conflict.name() => {}
                answer => {
                    return answer.map(|it| with_note(it, format!("it gets {subnets}, as in the cluster's file")));
                }
            }
            note = Some(format!(
                "this issuer cannot give out {subnets}, so the host gets other subnets than in the cluster's file"
            ));
        } else if request.name.is_none() {
            let asked = |host: &HostDefinition| {
                host.subnets.iter().any(|kept| request.subnets.iter().any(|it| it.overlaps(kept)))
            };
            let owner = awaited.iter().find(|(_, host)| asked(host)).map(|(name, _)| name);
            note = owner.map(|name| format!("the cluster's file reserves the subnet, so the host must join as {name}"));
        }

        let answer = self.ask_issuer(IssuerRequest::Invite(request)).await?;
        Ok(note.into_iter().fold(answer, with_note))
    }

    /// Returns the rights that each member has. The cluster's file cannot grant them.
    pub(crate) fn rights(&self) -> BTreeMap<String, Vec<String>> {
        let mut all = BTreeMap::new();
        for (_, certificate) in self.active_certificates() {
            let rights = MemberRights(certificate.rights.0 & (MemberRights::ISSUER | MemberRights::POLICY).0);
            if rights != MemberRights::NONE {
                all.insert(certificate.name, rights.names().map(str::to_owned).collect());
            }
        }
        all
    }

    fn hosts(&self) -> HostDefinitions {
        let certificates = self.active_certificates();
        hosts::members(
            certificates.iter().map(|(_, certificate)| certificate),
            &self.settings.config.load().overlay.pool,
        )
    }
}

fn with_note(mut answer: Response, note: String) -> Response {
    if let Response::Membership(MembershipResponse::Invitation(invitation)) = &mut answer {
        invitation.notes.push(note);
    }
    answer
}
