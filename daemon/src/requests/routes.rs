//! Requests about routes, claims and best paths.

pub(super) mod grants;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{RefusedRoute, RefusingMember, Response, RouteAdded, RouteDetail, RouteEntry, RouteRole};
use overlay_control::{ApiError, Code};
use overlay_director::ClusterView;
use overlay_routing::gossip::MemberAuthority;
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::{ClaimSource, RouteClaim};
use overlay_wire::Prefix;
use overlay_wire::gossip::RouteVerdict;

use crate::changes::layer_editor::LayerEditor;
use crate::requests::done;
use crate::requests::membership::MembershipRequests;
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

/// How long `route add` waits for members to accept or refuse the announcement.
const VERDICTS_WITHIN: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(crate) struct RouteRequests {
    pub(super) gossip_view: Arc<GossipView>,
    pub(super) settings: Arc<DaemonSettings>,
    pub(super) layer_editor: Arc<LayerEditor>,
    pub(super) member_requests: Arc<MembershipRequests>,
}

/// The routes to the Service ranges of Kubernetes, on a member outside the cluster.
fn gateway_entries(view: &ClusterView) -> impl Iterator<Item = RouteEntry> {
    view.gateways.routes(&view.rib).map(|(prefix, gateway)| RouteEntry {
        prefix,
        owner: gateway.name.clone(),
        kind: "member".to_owned(),
        metric: 0,
        best: true,
        reason: format!("Kubernetes Services, through one of the gateways {}", view.gateways.names.join(", ")),
        role: Some(RouteRole::Services),
    })
}

impl RouteRequests {
    pub(super) fn routes(&self) -> Vec<RouteEntry> {
        let view = self.gossip_view.view.load();
        view.rib.claims().iter().map(|claim| self.entry(claim)).chain(gateway_entries(&view)).collect()
    }

    fn entry(&self, claim: &RouteClaim) -> RouteEntry {
        let (owner, kind) = match claim.owner {
            PrefixOwner::Local => (self.settings.config.load().node.name.clone(), "local"),
            PrefixOwner::Member(_) => (claim.name.clone(), "member"),
            PrefixOwner::Foreign(_) => (claim.name.clone(), "foreign"),
        };
        let role = match claim.source {
            ClaimSource::OwnPrefix | ClaimSource::HostRecord { .. } => RouteRole::Subnet,
            ClaimSource::OwnAnnouncement | ClaimSource::Configuration | ClaimSource::RoutesRecord { .. } => {
                RouteRole::Network
            }
        };
        RouteEntry {
            prefix: claim.prefix,
            owner,
            kind: kind.to_owned(),
            metric: claim.metric,
            best: claim.refusal.is_none(),
            reason: claim.refusal_reason().unwrap_or_else(|| claim.reason()),
            role: Some(role),
        }
    }

    pub(super) fn route_get(&self, address: IpAddr) -> Result<Response, ApiError> {
        let view = self.gossip_view.view.load();
        let claimed = view.rib.why_ip(address).best.map(|claim| self.entry(&claim));
        let covering = claimed.into_iter().chain(gateway_entries(&view)).filter(|entry| entry.prefix.contains(address));
        covering.max_by_key(|entry| entry.prefix.len()).map(Response::Route).ok_or_else(|| {
            ApiError::new(
                Code::NoRoute,
                format!("nobody owns {address}"),
                "no prefix in use covers it",
                format!("see `overlayctl route why {address}` for claims that are refused"),
            )
        })
    }

    pub(super) fn route_why(&self, prefix: Prefix) -> Response {
        let why = self.gossip_view.view.load().rib.why(prefix);
        let refused = why
            .refused
            .iter()
            .map(|claim| RefusedRoute {
                prefix: claim.prefix,
                owner: claim.name.clone(),
                why: claim.refusal_reason().unwrap_or_default(),
                missing_line: missing_line(claim),
            })
            .collect();
        let candidates = why.best.iter().chain(&why.covering).map(|claim| self.entry(claim)).collect();
        Response::RouteWhy(RouteDetail { query: prefix, candidates, refused })
    }

    pub(super) async fn route_add(&self, prefix: Prefix) -> Result<Response, ApiError> {
        // It is announced in any case: foreign peers and configured members need no grant.
        let (grant_command, grant_refusal) = match self.member_requests.missing_grant(prefix) {
            Ok(command) => (command, None),
            Err(why) => (None, Some(why.to_string())),
        };
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                if config.node.announce.contains(&prefix) {
                    return Ok(false);
                }
                layer.announce.push(prefix);
                Ok(true)
            })
            .await?;
        let deadline = tokio::time::Instant::now() + VERDICTS_WITHIN;
        loop {
            let outcome = self.announcement(prefix, changed);
            if outcome.unanswered.is_empty() || tokio::time::Instant::now() >= deadline {
                return Ok(Response::RouteAdded(RouteAdded { grant_command, grant_refusal, ..outcome }));
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    fn announcement(&self, prefix: Prefix, changed: bool) -> RouteAdded {
        let view = self.gossip_view.view.load();
        let own = self.settings.config.load().node.name.clone();
        let mut outcome = RouteAdded {
            prefix,
            changed,
            accepted_by: Vec::new(),
            refused_by: Vec::new(),
            unanswered: Vec::new(),
            grant_command: None,
            grant_refusal: None,
        };
        for member in &view.members {
            let verdicts = view.verdicts.get(&member.host);
            let verdict = verdicts.and_then(|all| all.iter().find(|(announced, _)| *announced == prefix));
            match verdict.map(|(_, verdict)| *verdict) {
                Some(RouteVerdict::Accepted) => outcome.accepted_by.push(member.name.clone()),
                Some(verdict) => outcome.refused_by.push(RefusingMember {
                    member: member.name.clone(),
                    why: verdict.name().to_owned(),
                    // An entry in the file of a certified member would hide this host's certificate there.
                    missing_line: (member.authority == MemberAuthority::Static
                        && matches!(verdict, RouteVerdict::OutsideAllow | RouteVerdict::TooLong))
                    .then(|| format!("allow = [\"{prefix}\"] for [[member]] name = \"{own}\"")),
                }),
                None => outcome.unanswered.push(member.name.clone()),
            }
        }
        outcome
    }

    pub(super) async fn route_remove(&self, prefix: Prefix) -> Result<Response, ApiError> {
        let changed = self
            .layer_editor
            .change_layer(|layer, config| {
                if let Some(place) = layer.announce.iter().position(|own| *own == prefix) {
                    layer.announce.remove(place);
                    return Ok(true);
                }
                if config.node.announce.contains(&prefix) {
                    return Err(ApiError::new(
                        Code::ReadOnly,
                        format!("{prefix} is announced by the file"),
                        "the command line changes only what it set",
                        "remove it from node.announce and run `overlayctl config reload`",
                    ));
                }
                Err(crate::requests::not_found("announced route", &prefix.to_string(), "overlayctl route list"))
            })
            .await?;
        let mut notes = vec![format!("{prefix} is withdrawn")];
        notes.extend(self.layer_editor.unsaved_note());
        Ok(done(changed, notes))
    }
}

fn missing_line(claim: &RouteClaim) -> Option<String> {
    use overlay_routing::rib::ClaimRefusal;
    if claim.is_certified() {
        return crate::requests::routes::grants::grant_for(claim);
    }
    matches!(claim.refusal, Some(ClaimRefusal::OutsideAllow | ClaimRefusal::TooLong { .. }))
        .then(|| format!("allow = [\"{}\"] for [[member]] name = \"{}\"", claim.prefix, claim.name))
}
