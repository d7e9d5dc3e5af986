//! A node's side of admission: joins the overlay, and joins again when its membership is no longer that of its Node.
//!
//! A change that the node sees in the API only makes it ask the issuer. It gives up a membership only with an invitation in hand,
//! so neither a stale watch nor an outage can take it off the network.

use std::convert::Infallible;
use std::time::Duration;

use getrandom::SysRng;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use overlay_control::api::{
    CertifiedNode, NodeMembership, NodeMembershipRequest, NodeMembershipResponse, NodeMembershipStatus, SecretText,
    call,
};
use overlay_control::{ApiError, Code};
use overlay_wire::{HostId, Prefix};
use rand_core::{Rng as _, UnwrapErr};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::admission::node::NodeSummary;
use crate::admission::{self, CONFIG_MAP, IssuerConfigMap, NodeJoinRequest, NodeJoinResponse, call_daemon, tls};
use crate::daemon::DaemonClient;
use crate::events::{self, EventRecorder};
use crate::problems::ProblemRegistry;
use crate::settings::EnvSettings;
use crate::watch::{ApiWatcher, ResourceCollection};

/// The pod's projected token for the issuer.
const TOKEN_FILE: &str = "/var/run/secrets/overlay/token";
/// The warning about running pods when the node's subnets change.
const PODS_CUT_OFF: &str = "The node has other podCIDRs than before. Pods that still have an old address have lost their \
                            network; delete them";
/// The interval between checks of a healthy membership.
const CHECK_EVERY: Duration = Duration::from_secs(2);
/// The first and the longest pause after a failure.
const PAUSE: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(10));
/// The longest pause after an invitation that did not make this node a member. Each costs up to two writes to the Secret.
const MAX_BACKOFF: Duration = Duration::from_secs(90);
/// How long a failure other than a refusal lasts before it is reported. After an installation the issuer is still starting.
const GRACE: Duration = Duration::from_secs(10);
/// How long gossip may be without the issuer before the node asks it, the first time and later.
const ISSUER_SILENCE: (Duration, Duration) = (Duration::from_secs(5), Duration::from_secs(20));
/// How long the daemon may take to reach standby.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(20);

/// The latest state from the API server.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct ObservedState {
    issuer: Option<IssuerConfigMap>,
    node: OwnNode,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
enum OwnNode {
    #[default]
    Unknown,
    Deleted,
    Exists(CertifiedNode),
}

/// Keeps this node a member, for ever.
pub(crate) async fn run(settings: EnvSettings, watcher: ApiWatcher, daemon: DaemonClient) -> Infallible {
    let (seen, changes) = watch::channel(ObservedState::default());
    let update = |next: ObservedState| seen.send_if_modified(|seen| std::mem::replace(seen, next.clone()) != next);
    let present = || seen.borrow().clone();
    let events = EventRecorder::start(watcher.client.clone(), "overlayd", &settings.node_name);
    let joiner = NodeJoiner { daemon, events, node_name: settings.node_name.clone(), ask_at: None, backoff: None };
    let config_map = ResourceCollection::of::<ConfigMap>().in_namespace(&settings.namespace).named(CONFIG_MAP);
    let issuer = watcher.follow_one(config_map, "watch the ConfigMap overlay-issuer", |object| {
        update(ObservedState { issuer: object.as_ref().and_then(IssuerConfigMap::parse), ..present() });
    });
    let node =
        watcher.follow_one(ResourceCollection::of::<Node>().named(&settings.node_name), "watch Nodes", |object| {
            let node = object
                .as_ref()
                .map_or(OwnNode::Deleted, |node| OwnNode::Exists(NodeSummary::of(node).certificate_info));
            update(ObservedState { node, ..present() });
        });
    tokio::join!(issuer, node, joiner.run(changes, &watcher.problems)).2
}

struct NodeJoiner {
    daemon: DaemonClient,
    events: EventRecorder,
    node_name: String,
    /// The next time to ask the issuer while gossip cannot reach it.
    ask_at: Option<Instant>,
    backoff: Option<JoinBackoff>,
}

/// An invitation that did not make this node a member.
struct JoinBackoff {
    error: ApiError,
    /// The backoff, which doubles with each consecutive failure.
    pause: Duration,
    /// The earliest time to request another invitation.
    until: Instant,
}

impl JoinBackoff {
    fn after(earlier: Option<&Self>, error: ApiError, now: Instant) -> Self {
        let pause = earlier.map_or(PAUSE.0, |earlier| (earlier.pause * 2).min(MAX_BACKOFF));
        Self { error, pause, until: now + jittered(pause) }
    }

    fn check(&self, now: Instant) -> Result<(), ApiError> {
        if now < self.until { Err(self.error.clone()) } else { Ok(()) }
    }
}

impl NodeJoiner {
    async fn run(mut self, mut changes: watch::Receiver<ObservedState>, problems: &ProblemRegistry) -> Infallible {
        let (mut pause, mut fine_at) = (PAUSE.0, Instant::now());
        loop {
            let seen = changes.borrow_and_update().clone();
            let wait = match self.node_status(&seen).await {
                // An unreachable daemon is not a membership problem.
                Err(_) => PAUSE.0,
                Ok(node_status) => match self.step(node_status, &seen).await {
                    Ok(()) => {
                        problems.set("join", Vec::new());
                        (pause, fine_at) = (PAUSE.0, Instant::now());
                        CHECK_EVERY
                    }
                    Err(error) => {
                        if fine_at.elapsed() > GRACE || error.code == Code::JoinRefused.name() {
                            problems.set("join", vec![admission::problem(error)]);
                        }
                        pause = (pause * 3 / 2).min(PAUSE.1);
                        jittered(pause)
                    }
                },
            };
            if timeout(wait, changes.changed()).await.is_ok() {
                (pause, self.backoff) = (PAUSE.0, None);
            }
        }
    }

    async fn node_status(&self, seen: &ObservedState) -> Result<NodeMembershipStatus, ApiError> {
        let issuer = seen.issuer.as_ref().and_then(|issuer| issuer.host);
        match call_daemon(&self.daemon, NodeMembershipRequest::Standing { issuer }).await? {
            NodeMembershipResponse::Standing(node_status) => Ok(node_status),
            _ => Err(admission::unexpected()),
        }
    }

    async fn step(&mut self, node_status: NodeMembershipStatus, seen: &ObservedState) -> Result<(), ApiError> {
        let member = match node_status {
            NodeMembershipStatus::Foreign(cluster) => return Err(foreign(&cluster)),
            _ if seen.node == OwnNode::Deleted => return Err(deleted()),
            NodeMembershipStatus::Standby => {
                self.backoff.as_ref().map_or(Ok(()), |backoff| backoff.check(Instant::now()))?;
                return self.request_admission(seen, None).await;
            }
            NodeMembershipStatus::Node(member) => member,
        };
        self.backoff = None;
        if let Some(cause) = outdated(&member, seen) {
            let explain = |error: ApiError| ApiError {
                what: format!("this node has to join again, because {cause}"),
                why: format!("{}: {}", error.what, error.why),
                ..error
            };
            return self.request_admission(seen, Some(&member)).await.map_err(explain);
        }
        if let Some(failure) = member.failure {
            // A reload makes the daemon try again.
            let _ = self.daemon.call(call::ConfigReload).await;
            return Err(failure);
        }
        if member.reaches_issuer {
            self.ask_at = None;
        } else if *self.ask_at.get_or_insert_with(|| Instant::now() + ISSUER_SILENCE.0) <= Instant::now() {
            // Nobody tells a host that it was revoked, or where its peers have gone. If only the issuer is away, nothing
            // is wrong with this node.
            self.ask_at = Some(Instant::now() + jittered(ISSUER_SILENCE.1));
            return self.request_admission(seen, Some(&member)).await.or_else(|error| {
                if error.code == Code::JoinRefused.name() {
                    self.ask_at = Some(Instant::now());
                    return Err(error);
                }
                Ok(())
            });
        }
        Ok(())
    }

    /// Asks the issuer and does what it says.
    async fn request_admission(
        &mut self,
        seen: &ObservedState,
        member: Option<&NodeMembership>,
    ) -> Result<(), ApiError> {
        let host = member.filter(|member| !has_lost_identity(member)).map(|member| member.host);
        match ask_issuer(seen, host).await? {
            NodeJoinResponse::Refused(error) => Err(error),
            NodeJoinResponse::Member(contact) => {
                call_daemon(&self.daemon, NodeMembershipRequest::Introduce(contact)).await.map(drop)
            }
            NodeJoinResponse::Invitation { token, subnets } => {
                if let Some(member) = member {
                    tracing::info!(host = %member.host, "giving up a membership that the issuer no longer accepts");
                    let is_moving = subnets != member.node.subnets;
                    self.leave(member.host, subnets, seen).await?;
                    if is_moving {
                        self.events.warning(&events::node(&self.node_name), "OverlayPodCidrChanged", PODS_CUT_OFF);
                    }
                }
                match call_daemon(&self.daemon, NodeMembershipRequest::Join { token }).await {
                    Ok(_) => {
                        tracing::info!("joined the overlay");
                        Ok(())
                    }
                    Err(error) => {
                        let error = not_joined(error);
                        self.backoff = Some(JoinBackoff::after(self.backoff.as_ref(), error.clone(), Instant::now()));
                        Err(error)
                    }
                }
            }
        }
    }

    async fn leave(&self, host: HostId, subnets: Vec<Prefix>, seen: &ObservedState) -> Result<(), ApiError> {
        call_daemon(&self.daemon, NodeMembershipRequest::Leave { host, subnets }).await?;
        let left = async {
            loop {
                match self.node_status(seen).await {
                    Ok(NodeMembershipStatus::Node(member)) if member.host == host => {}
                    Err(_) => {}
                    Ok(_) => return,
                }
                sleep(PAUSE.0 / 4).await;
            }
        };
        // If the daemon is not there yet, it refuses the join and says why.
        let _ = timeout(LEAVE_TIMEOUT, left).await;
        Ok(())
    }
}

/// Why a membership seems not to be that of this Node in this cluster.
fn outdated(member: &NodeMembership, seen: &ObservedState) -> Option<&'static str> {
    let authorities = seen.issuer.as_ref().map_or(&[][..], |issuer| &issuer.authorities);
    match &seen.node {
        OwnNode::Exists(node) if node.label != member.node.label => Some("its certificate is that of an earlier Node"),
        OwnNode::Exists(node) if *node != member.node => Some("its certificate has other podCIDRs"),
        _ if !authorities.is_empty() && !authorities.iter().any(|id| member.authorities.contains(id)) => {
            Some("the cluster has another authority")
        }
        _ if has_lost_identity(member) => Some("its identity is revoked or lost"),
        _ => None,
    }
}

fn has_lost_identity(member: &NodeMembership) -> bool {
    member.is_revoked || member.failure.as_ref().is_some_and(|failure| failure.code == Code::Identity.name())
}

async fn ask_issuer(seen: &ObservedState, host: Option<HostId>) -> Result<NodeJoinResponse, ApiError> {
    let see_issuer = "see `kubectl -n overlay-system describe pod -l app=overlay-issuer` and that pod's log";
    let issuer = seen.issuer.as_ref().ok_or_else(|| {
        let next = format!("{see_issuer}; it needs a node with the label node-role.kubernetes.io/control-plane");
        ApiError::new(
            Code::NotReady,
            "the issuer has not started",
            "the ConfigMap overlay-issuer does not name one",
            next,
        )
    })?;
    let token = std::fs::read_to_string(TOKEN_FILE).map_err(|error| {
        let next = "apply overlayd.yaml again, which mounts it";
        ApiError::new(Code::Io, "the token for the issuer cannot be read", format!("{TOKEN_FILE}: {error}"), next)
    })?;
    tls::ask(issuer, &NodeJoinRequest { token: SecretText::new(token.trim().to_owned()), host }).await.map_err(
        |error| {
            let next = format!("allow TCP to {} from every node, and {see_issuer}", issuer.address);
            ApiError::new(
                Code::JoinTimeout,
                "the issuer does not answer",
                format!("TCP {}: {error}", issuer.address),
                next,
            )
        },
    )
}

/// Replaces advice that is meant for somebody who has typed `overlayctl join`.
fn not_joined(error: ApiError) -> ApiError {
    let next = match Code::from_name(&error.code) {
        Some(Code::JoinTimeout) => "allow the overlay's UDP port between all nodes; this node keeps trying",
        Some(Code::JoinRefused | Code::AlreadyMember) => "this node asks for a new invitation by itself",
        _ => return error,
    };
    ApiError::new(
        Code::NotReady,
        "this node was invited but could not join",
        format!("{}: {}", error.what, error.why),
        next,
    )
}

fn foreign(cluster: &str) -> ApiError {
    ApiError::new(
        Code::JoinRefused,
        format!("this host is a member of the overlay cluster {cluster}"),
        "it did not join as a Kubernetes node, so its membership is left alone",
        "run `overlayctl leave` in its overlayd pod, or take [node] and [[member]] out of overlayd.toml",
    )
}

fn deleted() -> ApiError {
    let next = "restart the kubelet, which creates the Node again";
    ApiError::new(Code::JoinRefused, "this node is cut off from the overlay", "its Node was deleted", next)
}

/// Jitters a pause to between half and all of it, so that nodes do not retry together.
fn jittered(pause: Duration) -> Duration {
    pause * (500 + UnwrapErr(SysRng).next_u32() % 500) / 1000
}

#[cfg(test)]
mod tests {
    use super::*;

    fn info(uid: &str, subnet: &str) -> CertifiedNode {
        CertifiedNode { name: "n1".to_owned(), ..NodeSummary::example(uid, 0, &[subnet]).certificate_info }
    }

    fn member() -> NodeMembership {
        NodeMembership {
            host: HostId([1; 16]),
            node: info("uid", "10.42.1.0/24"),
            authorities: vec!["a".to_owned()],
            is_revoked: false,
            reaches_issuer: false,
            failure: None,
        }
    }

    fn with_authorities(ids: &[&str]) -> ObservedState {
        let (address, authorities) = ("192.0.2.1:51821".parse().unwrap(), ids.iter().map(|id| (*id).into()).collect());
        ObservedState {
            issuer: Some(IssuerConfigMap { address, certificate: Vec::new(), host: None, authorities }),
            ..ObservedState::default()
        }
    }

    #[test]
    fn membership_is_in_order_without_evidence_against_it() {
        let same = ObservedState { node: OwnNode::Exists(member().node), ..with_authorities(&["a"]) };
        for seen in [ObservedState::default(), with_authorities(&[]), with_authorities(&["b", "a"]), same] {
            assert_eq!(outdated(&member(), &seen), None, "{seen:?}");
        }
        let failure = Some(ApiError::new(Code::PortInUse, "", "", ""));
        assert_eq!(outdated(&NodeMembership { failure, ..member() }, &ObservedState::default()), None);
    }

    #[test]
    fn other_node_subnet_or_authority_outdates_a_membership() {
        let with_node = |node| ObservedState { node: OwnNode::Exists(node), ..ObservedState::default() };
        for (seen, expected) in [
            (with_node(info("new", "10.42.1.0/24")), "earlier Node"),
            (with_node(info("uid", "10.42.2.0/24")), "podCIDRs"),
            (with_authorities(&["b"]), "authority"),
        ] {
            assert!(outdated(&member(), &seen).is_some_and(|cause| cause.contains(expected)), "{expected}");
        }
        assert!(outdated(&NodeMembership { is_revoked: true, ..member() }, &ObservedState::default()).is_some());
    }

    #[test]
    fn node_that_cannot_use_its_invitations_asks_at_once_at_first_and_then_seldom() {
        let (now, error) = (Instant::now(), ApiError::new(Code::HostNetwork, "cni0 is in the way", "", ""));
        let mut backoff = JoinBackoff::after(None, error.clone(), now);
        assert_eq!(backoff.check(now + PAUSE.0), Ok(()));
        for _ in 0..100 {
            backoff = JoinBackoff::after(Some(&backoff), error.clone(), now);
        }
        assert_eq!(backoff.check(now + Duration::from_secs(40)), Err(error));
        assert_eq!(backoff.check(now + MAX_BACKOFF), Ok(()));
    }
}
