//! Translated flows that the kernel's fast path carries. The backend is chosen here, and the kernel only repeats the translation.

use std::net::SocketAddr;
use std::time::Instant;

use overlay_wire::mesh::is_ticket;

use super::flows::{NatKey, NatPhase, SlotReader};
use super::translator::{NatTranslator, has_valid_backend};
use super::{NatContext, opening};
use crate::policy::FlowTuple;
use crate::slots::SharedSlots;
use crate::tables::OwnerLocation;

/// The translation of a tracked flow's packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FlowTranslation {
    /// The flow is not translated.
    None,
    /// One end is on this host, and sees other addresses than the filter does. Except in the mesh it is a client.
    Client {
        /// Which end: 0 for the flow's source, 1 for its destination.
        end: usize,
        /// The client's own address.
        client: SocketAddr,
        /// The address that it talks to.
        vip: SocketAddr,
    },
}

impl NatTranslator {
    /// Says how a tracked flow is translated, or `None` if the translator has to see its packets. A translated flow is tied to
    /// `slot` from now on, and takes its counters from there.
    pub fn hand_over(
        &self,
        context: NatContext<'_>,
        tuple: &FlowTuple,
        slots: &SharedSlots,
        slot: u32,
        now: Instant,
    ) -> Option<FlowTranslation> {
        let (services, now_ms) = (context.services, self.now_ms(now));
        let is_virtual = |address| services.is_virtual(address) && !is_ticket(address);
        if is_virtual(tuple.src) || is_virtual(tuple.dst) {
            return None;
        }
        let mut found = self.hand_over_inward(context, tuple, (slots, slot), now_ms)?;
        if !services.may_translate() {
            return Some(found);
        }
        for (end, key) in answers(tuple).iter().enumerate() {
            let mut shard = self.flows.shard(key.dst);
            let Some((_, flow)) =
                shard.find(key, now_ms).filter(|(_, flow)| flow.backend == key.src && !flow.is_inward())
            else {
                // The next datagram to a service's external address would be translated.
                if services.is_external(key.src.ip()) {
                    return None;
                }
                continue;
            };
            let (client, vip) = (flow.client, flow.vip);
            let frontend = services.find_for(client.ip(), vip, flow.protocol);
            let is_known = flow.is_detour() || services.is_virtual(vip.ip()) || services.is_external(vip.ip());
            let is_here = context.tables.owners.lookup(client.ip()) == Some(&OwnerLocation::Local);
            let is_steady = matches!(flow.phase, NatPhase::Open | NatPhase::Idle) && flow.fins == 0;
            let is_eligible = found == FlowTranslation::None
                && is_known
                && (is_here || context.is_outside_client(client.ip()))
                && is_steady
                && flow.unacknowledged.is_none()
                && flow.bytes_per_sec == 0
                && frontend.is_none_or(|frontend| frontend.limits.bytes_per_sec == 0)
                && has_valid_backend(services, flow, now_ms)
                && opening::recheck(context, flow).is_none();
            if flow.read_slot() {
                flow.touch(now_ms);
            }
            if !is_eligible {
                return None;
            }
            if flow.slot.as_ref().is_none_or(|reader| reader.number != slot) {
                flow.slot = slots.get(slot).map(|_| Box::new(SlotReader::new(slots, slot, end)));
            }
            found = FlowTranslation::Client { end, client, vip };
        }
        // A ticket is not a place to deliver to.
        (found != FlowTranslation::None || !is_ticket(tuple.src) && !is_ticket(tuple.dst)).then_some(found)
    }

    /// The same for a flow that passes the mesh's proxy after the filter, or would have to.
    fn hand_over_inward(
        &self,
        context: NatContext<'_>,
        tuple: &FlowTuple,
        (slots, slot): (&SharedSlots, u32),
        now_ms: u64,
    ) -> Option<FlowTranslation> {
        let [_, key] = answers(tuple);
        let mut shard = self.flows.shard(key.src);
        let Some((_, flow)) = shard.find(&key, now_ms).filter(|(_, flow)| flow.is_inward() && flow.client == key.src)
        else {
            drop(shard);
            return (!self.must_be_checked(context, &key, now_ms)).then_some(FlowTranslation::None);
        };
        if flow.read_slot() {
            flow.touch(now_ms);
        }
        opening::recheck_inward(context, flow).ok()?;
        let proxy = if is_ticket(tuple.dst) { flow.client } else { flow.backend };
        let has_proxy = context.services.mesh().is_some_and(|mesh| mesh.proxies.contains(&proxy.ip()));
        let vip = flow
            .mask
            .filter(|_| has_proxy && flow.phase == NatPhase::Open && flow.fins == 0 && flow.unacknowledged.is_none())?;
        if flow.slot.as_ref().is_none_or(|reader| reader.number != slot) {
            flow.slot = slots.get(slot).map(|_| Box::new(SlotReader::new(slots, slot, 0)));
        }
        Some(FlowTranslation::Client { end: 1, client: flow.backend, vip })
    }

    /// Separates a flow from its slot, so that the slot can serve another.
    pub fn take_back(&self, tuple: &FlowTuple, slot: u32, now: Instant) {
        let [reply, original] = answers(tuple);
        // The last is the key of an inward flow.
        for (key, near) in [(reply, reply.dst), (original, original.dst), (original, original.src)] {
            let mut shard = self.flows.shard(near);
            if let Some((_, flow)) = shard.find(&key, self.now_ms(now))
                && flow.slot.as_ref().is_some_and(|reader| reader.number == slot)
            {
                flow.read_slot();
                flow.slot = None;
            }
        }
    }
}

/// The two possible keys of the backend's packets: with the flow's source as client, and with its destination.
fn answers(tuple: &FlowTuple) -> [NatKey; 2] {
    let (src, dst) = (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
    [NatKey { protocol: tuple.protocol, src: dst, dst: src }, NatKey { protocol: tuple.protocol, src, dst }]
}
