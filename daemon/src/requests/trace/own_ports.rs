//! Calls to this host that its kernel redirects: to a published port, or to a server of the daemon. `trace` and `policy test` share it.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_dataplane::policy::pod_policy::TRANSLATOR_PORTS;
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{DecidedBy, FilterDecision, FlowTuple};
use overlay_director::advice::allowing_line;
use overlay_plumbing::ports::table::NAMES_PORT;

use super::PacketTracer;
use super::kernel::BY_OWN_FIREWALL;
use super::sender::SenderKind;
use crate::health::doctor::outgoing_interfaces;
use crate::requests::policy::OwnPortOutcome;

const BY_RELAY: &str = "the port is published, and the Docker plugin relays it to the container's IPv4 address, if this host's own firewall admits it";

impl PacketTracer {
    /// `None` for any other packet, and for those of the host itself and of its peers, which the kernel does not mask.
    pub(crate) async fn at_own_port(&self, called: &FlowTuple) -> Option<OwnPortOutcome> {
        let sender = self.sender(called.src);
        if matches!(sender, SenderKind::Host | SenderKind::Peer | SenderKind::Spoke) || !self.is_own(called.dst) {
            return None;
        }
        if sender == SenderKind::Container
            && let Some(outcome) = self.at_own_server(*called).await
        {
            return Some(outcome);
        }

        // The guard keeps an internal network from the host's other addresses.
        if self.plumbing.internal_addresses().contains(&called.src) && !self.host_info.addresses.contains(&called.dst) {
            return None;
        }
        let Some(target) = self.published_target(called).await else {
            let is_beside = sender != SenderKind::Container && !self.host_info.addresses.contains(&called.dst);
            let is_node = self.packet_path.shared.snapshot.load().tables.is_node;
            return (is_beside && !is_node).then_some(OwnPortOutcome::Served(BY_OWN_FIREWALL));
        };
        if target.is_ipv4() != called.dst.is_ipv4() {
            return Some(self.at_relayed_port(*called, target).await);
        }
        let is_near = self.packet_path.shared.snapshot.load().tables.is_own_container(target.ip());
        let src = match sender {
            _ if !is_near => self.own_prefix_address(1, called.dst)?,
            SenderKind::Container => self.own_prefix_address(2, called.dst)?,
            _ if self.is_on_inner_bridge(called).await => self.own_prefix_address(2, called.dst)?,
            _ => called.src,
        };
        let refusal = if src == called.src { None } else { self.sender_refusal(*called, target, is_near).await };
        // The kernel's masks have ports above those of the daemon's own.
        let src_port = if src == called.src { called.src_port } else { called.src_port.max(TRANSLATOR_PORTS.end) };
        let redirected = FlowTuple { src, src_port, dst: target.ip(), dst_port: target.port(), ..*called };
        Some(refusal.map_or(OwnPortOutcome::Redirected(redirected), OwnPortOutcome::Refused))
    }

    /// The call of an IPv6 client other than this host to a port whose target has only IPv4.
    async fn at_relayed_port(&self, called: FlowTuple, target: SocketAddr) -> OwnPortOutcome {
        let refusal =
            self.plumbing.read(move |plumber| plumber.host_policy().relayed_client_rules().refusal(&called, target));
        refusal.await.ok().flatten().map_or(OwnPortOutcome::Served(BY_RELAY), OwnPortOutcome::Refused)
    }

    /// Network policies still apply to the queries of pods.
    async fn at_own_server(&self, called: FlowTuple) -> Option<OwnPortOutcome> {
        let is_pod = self.directory().pod_at(called.src).is_some();
        let outcome = self.plumbing.read(move |plumber| {
            let asked = (called.dst, called.dst_port, called.protocol);
            plumber.servers().iter().find(|it| (it.address.ip(), it.asked, it.protocol.number()) == asked)?;
            if called.dst_port == NAMES_PORT {
                return Some(OwnPortOutcome::Served(
                    "to this host's DNS server, which its containers reach whatever the policy says",
                ));
            }
            let served =
                OwnPortOutcome::Served("to this host's service API, which its containers reach unless a rule refuses");
            Some(plumber.host_policy().api_refusal(&called).map_or(served, OwnPortOutcome::Refused))
        });
        outcome.await.ok()?.filter(|outcome| !is_pod || matches!(outcome, OwnPortOutcome::Refused(_)))
    }

    async fn sender_refusal(&self, called: FlowTuple, target: SocketAddr, is_near: bool) -> Option<FilterDecision> {
        let refusal = self.plumbing.read(move |plumber| {
            let policy = plumber.host_policy();
            if is_near { policy.local_target_rules() } else { policy.remote_target_rules() }.refusal(&called, target)
        });
        refusal.await.ok()?
    }

    async fn is_on_inner_bridge(&self, called: &FlowTuple) -> bool {
        let links = outgoing_interfaces(&[called.src], self.settings.config.load().plumbing.mark_socket);
        let is_bridge = self.plumbing.read(move |plumber| links.iter().any(|link| plumber.masks_callers_on(link)));
        is_bridge.await.unwrap_or_default()
    }

    pub(super) async fn published_target(&self, called: &FlowTuple) -> Option<SocketAddr> {
        let ports = self.plumbing.read(|plumber| plumber.published()).await.ok()?;
        let mut alike = ports
            .into_iter()
            .filter(|port| port.protocol.number() == called.protocol && port.host_port == called.dst_port);
        alike.find(|port| port.listens_at(called.dst)).map(|port| port.target)
    }

    /// The step at which the policy refuses the real sender of a call that would lead to `target`.
    pub(super) fn refusal_step(&self, called: &FlowTuple, target: SocketAddr, refusal: FilterDecision) -> TraceStep {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        let step = self.own_step("policy", TraceOutcome::Denied, describe_policy(tables, called, refusal.by));

        // The kernel knows only the labels of this host's containers.
        let view = self.gossip_view.view.load();
        let selector = |end: IpAddr| {
            if tables.is_own_container(end) { view.selector(tables, end, end) } else { end.to_string() }
        };
        let mut to = selector(target.ip());
        // A rule cannot name addresses of two families.
        if called.src.is_ipv4() != target.is_ipv4() && to == target.ip().to_string() {
            to = format!("host:{}", self.settings.config.load().node.name);
        }
        let line = allowing_line(called.protocol, target.port(), &selector(called.src), &to);
        let permit = match refusal.by {
            DecidedBy::Rule(place) => format!("the rule `{line}` in front of rule {}", place + 1),
            _ => format!("the rule `{line}`"),
        };
        TraceStep { permit: Some(format!("{permit} (`overlayctl policy apply FILE`)")), ..step }
    }
}
