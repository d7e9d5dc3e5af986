//! The steps that the mesh adds to the path of a packet, and the rules for the requests of its connection.
//!
//! Only the destination's host knows all those rules, and they may not fit one answer. They are fetched as JSON, page by page. The
//! query for a page is a trace of the same packet whose size is the page's number. No packet is that small, and only a host that
//! has shown the step `requests` is asked.

use std::ops::RangeInclusive;

use overlay_control::api::{MESH_STEP, REQUESTS_STEP, TraceOutcome, TraceStep};
use overlay_dataplane::policy::RequestInspection;
use overlay_dataplane::service::{FrontendClients, MeshTable};
use overlay_dataplane::{DropReason, FlowTuple, PacketTables};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::gossip::trace::{MAX_STEP_TEXT, MAX_STEPS};
use overlay_wire::gossip::{self, TracedPacket};
use overlay_wire::packet::protocol;
use overlay_wire::policy::RequestCheck;

use super::PacketTracer;

/// The numbers of pages. An IPv4 header has 20 bytes.
pub(super) const PAGE_NUMBERS: RangeInclusive<u16> = 1..=19;
/// The name of a page's steps.
const PAGE_STEP: &str = "checks";

impl PacketTracer {
    /// The first step of a connection to a service in the mesh; `None` for any other packet.
    pub(super) fn mesh_step(&self, packet: &TracedPacket) -> Option<TraceStep> {
        let (table, vip) = (self.packet_path.shared.services.load(), (packet.dst, packet.dst_port).into());
        let mesh = table.mesh().filter(|mesh| packet.protocol == protocol::TCP && mesh.takes(packet.src, vip))?;
        let frontend =
            table.find_for(packet.src, vip, packet.protocol).filter(|it| it.clients == FrontendClients::Inside)?;
        let start = format!("{} is in the mesh", frontend.service);
        Some(match (self.owner(packet.src), mesh.proxy_for(packet.src)) {
            (None, _)
                if self.packet_path.shared.snapshot.load().tables.is_outside(packet.src)
                    && table.gateway_address(packet.src).is_some() =>
            {
                return None;
            }
            (Some(PrefixOwner::Member(host)), _) => {
                let host = self.gossip_view.name_of(host, &self.peer_table);
                let text =
                    format!("{start}: the connection passes the proxy of {host}, whose state a trace there shows");
                self.own_step(MESH_STEP, TraceOutcome::Pass, text)
            }
            (_, Some(proxy)) => {
                let text =
                    format!("{start}: the connection passes the proxy at {}, which routes each request", proxy.ip());
                self.own_step(MESH_STEP, TraceOutcome::Pass, text)
            }
            (_, None) => self.proxy_down_step(MESH_STEP, &start, Some(mesh)),
        })
    }

    /// The step of a connection to a container of this host whose requests have to be checked.
    pub(super) fn requests_step(&self, tuple: &FlowTuple, tables: &PacketTables) -> Option<TraceStep> {
        let inspection = tables.inspection(tuple);
        if inspection == RequestInspection::None || !tables.is_own_container(tuple.dst) {
            return None;
        }
        let table = self.packet_path.shared.services.load();
        let (mesh, start) = (table.mesh(), "rules are about its requests");
        // The texts must fit in 112 characters, in case another host asked.
        let text = match (mesh.and_then(|mesh| mesh.proxy_for(tuple.src)), inspection) {
            (Some(_), _) => format!("{start}: the connection passes this host's proxy, which checks each"),
            (None, RequestInspection::Enforced) => return Some(self.proxy_down_step(REQUESTS_STEP, start, mesh)),
            (None, _) => {
                "rules on audit are about its requests; the proxy does not run, so they pass unchecked".to_owned()
            }
        };
        Some(self.own_step(REQUESTS_STEP, TraceOutcome::Pass, text))
    }

    /// Ends the path of a connection between neighbours on a bridge, if its requests would have to be checked.
    pub(super) fn stop_same_bridge_path(&self, packet: &TracedPacket, steps: &mut Vec<TraceStep>) {
        let shared = &self.packet_path.shared;
        let (table, snapshot) = (shared.services.load(), shared.snapshot.load());
        let mut blocks = table.mesh().into_iter().flat_map(|mesh| &mesh.bridged);
        let Some(at) = steps.iter().position(|step| step.step == REQUESTS_STEP) else { return };
        if blocks.any(|block| block.contains(packet.src) && block.contains(packet.dst))
            && snapshot.tables.is_own_container(packet.src)
            && snapshot.tables.inspection(&tuple_of(packet)) == RequestInspection::Enforced
        {
            let text =
                "rules are about its requests, and a neighbour on its bridge would not pass the proxy".to_owned();
            let permit = Some("a call to the service's address, not the instance's".to_owned());
            steps.truncate(at);
            steps.push(TraceStep { permit, ..self.own_step(REQUESTS_STEP, TraceOutcome::Denied, text) });
        }
    }

    /// The rules for the requests of a connection with these steps, or the reason why they are not known.
    pub(super) async fn checks(&self, packet: &TracedPacket, steps: &[TraceStep]) -> Result<Vec<RequestCheck>, String> {
        let found = steps.iter().find(|step| step.step == REQUESTS_STEP && step.outcome == TraceOutcome::Pass);
        let Some(TraceStep { host: name, .. }) = found else { return Ok(Vec::new()) };
        let Some(PrefixOwner::Member(host)) = self.owner(packet.dst) else { return Ok(self.own_checks(packet)) };
        let mut text = String::new();
        for size in PAGE_NUMBERS {
            let (page, _) = self.ask_part(host, &TracedPacket { size, ..*packet }).await;
            let Some(page) = page.first().filter(|step| step.step == PAGE_STEP) else { break };
            text.push_str(&page.text);
            if let Ok(checks) = serde_json::from_str(&text) {
                return Ok(checks);
            }
        }
        Err(format!("the rules about requests on {name}, which did not all arrive; run `overlayctl trace` there"))
    }

    pub(super) fn own_checks(&self, packet: &TracedPacket) -> Vec<RequestCheck> {
        let tables = &self.packet_path.shared.snapshot.load().tables;
        if tables.is_own_container(packet.dst) { tables.request_checks(&tuple_of(packet)) } else { Vec::new() }
    }

    fn proxy_down_step(&self, step: &str, start: &str, mesh: Option<&MeshTable>) -> TraceStep {
        let state = if mesh.is_none_or(|mesh| mesh.is_starting) { "is still starting" } else { "does not run" };
        let text = format!("{start}, and this host's proxy {state} ({})", DropReason::MeshDown);
        let permit = Some("a running mesh proxy; `overlayctl status` says what to do".to_owned());
        TraceStep { permit, ..self.own_step(step, TraceOutcome::PathDown, text) }
    }

    pub(super) fn own_step(&self, step: &str, outcome: TraceOutcome, text: String) -> TraceStep {
        TraceStep {
            host: self.settings.config.load().node.name.clone(),
            step: step.to_owned(),
            outcome,
            text,
            permit: None,
        }
    }
}

pub(super) fn tuple_of(&TracedPacket { src, dst, protocol, src_port, dst_port, .. }: &TracedPacket) -> FlowTuple {
    FlowTuple { src, dst, protocol, src_port, dst_port }
}

/// One page of checks. It has no steps beyond their end.
pub(super) fn page(checks: &[RequestCheck], number: u16) -> gossip::TraceAnswer {
    let text: Vec<char> = serde_json::to_string(checks).unwrap_or_default().chars().collect();
    let chunks = text.chunks(MAX_STEP_TEXT).skip(usize::from(number.saturating_sub(1)) * MAX_STEPS).take(MAX_STEPS);
    let step =
        |chunk| gossip::TraceStep::new(PAGE_STEP, gossip::TraceOutcome::Pass, &String::from_iter::<&[char]>(chunk));
    gossip::TraceAnswer { steps: chunks.map(step).collect() }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::trace::smallest;
    use overlay_wire::policy::FilterAction;

    use super::super::answer;
    use super::*;

    #[test]
    fn checks_arrive_whole_over_several_pages() {
        let check = |number| RequestCheck {
            by: format!("rule {number}"),
            action: FilterAction::Allow,
            requests: Some(format!("GET,HEAD /items/{number},/users/*/name").parse().unwrap()),
            is_audited: number % 2 == 0,
        };
        let checks: Vec<RequestCheck> = (0..40).map(check).collect();
        let pages: Vec<TraceStep> = PAGE_NUMBERS.flat_map(|number| answer::parse("b", page(&checks, number))).collect();
        assert!((3..10).contains(&pages.len()), "{} pages", pages.len());
        let text: String = pages.into_iter().map(|page| page.text).collect();
        assert_eq!(serde_json::from_str::<Vec<RequestCheck>>(&text).unwrap(), checks);
    }

    #[test]
    fn no_traced_packet_has_the_size_of_a_page() {
        let address = [10, 42, 0, 4].into();
        let bare = FlowTuple { src: address, dst: address, protocol: 47, src_port: 0, dst_port: 0 };
        assert!(smallest(&bare) > *PAGE_NUMBERS.end());
    }
}
