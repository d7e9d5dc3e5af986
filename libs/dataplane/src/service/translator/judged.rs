//! The calls that the translator has the filter judge, although no packet shows them. A policy must allow those too, so a recording
//! needs them.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::NatTranslator;
use crate::policy::FlowTuple;
use crate::service::flows::{NatFlow, NatPhase, is_connection};
use crate::service::table::{FrontendClients, ServiceTable};
use crate::service::tickets::MeshLeg;
use crate::tables::PacketTables;

impl NatTranslator {
    /// Those calls, without their source ports, among the flows that were used within `max_idle`.
    #[must_use]
    pub fn hidden_calls(
        &self,
        tables: &PacketTables,
        services: &ServiceTable,
        max_idle: Duration,
        now: Instant,
    ) -> HashSet<FlowTuple> {
        let (now_ms, mut calls) = (self.now_ms(now), HashSet::new());
        for shard in (0..).map_while(|part| self.flows.nth_shard(part)) {
            for flow in shard.iter().filter(|flow| Duration::from_millis(flow.idle_ms(now_ms)) <= max_idle) {
                if flow.phase == NatPhase::Opening && is_connection(flow.protocol) {
                    continue;
                }
                let client = SocketAddr::new(flow.owner(), 0);
                let destination = judged_destination(tables, services, flow);
                calls.extend(destination.map(|to| FlowTuple::between(flow.protocol, client, to)));
            }
        }
        calls
    }
}

/// The destination with which a flow's real client is judged, if the flow's packets have another source or destination.
fn judged_destination(tables: &PacketTables, services: &ServiceTable, flow: &NatFlow) -> Option<SocketAddr> {
    let frontend = services.find(flow.vip, flow.protocol);
    if frontend.is_some_and(|frontend| frontend.clients == FrontendClients::InsideAtProxy) {
        return Some(flow.vip);
    }

    let is_hidden = flow.mask.is_some_and(|mask| mask.ip() != flow.owner()) && tables.may_be_container(flow.owner());
    let is_on_host = tables.local.host.contains(&flow.backend.ip()) || tables.policy.is_served_here(flow.backend);
    let is_from_proxy = flow.is_inward() && matches!(flow.leg, MeshLeg::FromProxy(_));
    (is_hidden && (is_on_host || is_from_proxy)).then_some(flow.backend)
}
