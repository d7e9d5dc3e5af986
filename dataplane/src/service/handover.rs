//! Translated flows that the kernel's fast path carries. The backend is chosen here, and the kernel only repeats the translation.

use std::net::SocketAddr;
use std::time::Instant;

use super::flows::{NatKey, Phase, SlotReader};
use super::translator::{Translator, has_valid_backend};
use super::{Scene, opening};
use crate::policy::Tuple;
use crate::slots::Slots;
use crate::tables::Route;

/// The translation of a tracked flow's packets.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Translation {
    /// The flow is not translated.
    None,
    /// One end is a client of this host, and sees other addresses than the filter does.
    Client {
        /// Which end: 0 for the flow's source, 1 for its destination.
        end: usize,
        /// The client's own address.
        client: SocketAddr,
        /// The address that it talks to.
        vip: SocketAddr,
    },
}

impl Translator {
    /// Says how a tracked flow is translated, or `None` if the translator has to see its packets. A translated flow is tied to
    /// `slot` from now on, and takes its counters from there.
    pub fn hand_over(
        &self,
        scene: Scene<'_>,
        tuple: &Tuple,
        slots: &Slots,
        slot: u32,
        now: Instant,
    ) -> Option<Translation> {
        let (services, now_ms) = (scene.services, self.now_ms(now));
        if services.is_empty() {
            return Some(Translation::None);
        }
        if services.is_virtual(tuple.src) || services.is_virtual(tuple.dst) {
            return None;
        }
        let mut found = Translation::None;
        for (end, key) in answers(tuple).iter().enumerate() {
            let mut shard = self.flows.shard(key.dst);
            let Some((_, flow)) = shard.find(key, now_ms).filter(|(_, flow)| flow.backend == key.src) else {
                // The next datagram to a service's external address would be translated.
                if services.is_external(key.src.ip()) {
                    return None;
                }
                continue;
            };
            let (client, vip) = (flow.client, flow.vip);
            let frontend = services.find_for(client.ip(), vip, flow.protocol);
            let is_known = flow.is_detour() || services.is_virtual(vip.ip()) || services.is_external(vip.ip());
            let is_here = scene.tables.owners.lookup(client.ip()) == Some(&Route::Local);
            let is_steady = matches!(flow.phase, Phase::Open | Phase::Resting) && flow.fins == 0;
            let is_eligible = found == Translation::None
                && is_known
                && (is_here || scene.is_outside_client(client.ip()))
                && is_steady
                && flow.unacknowledged.is_none()
                && flow.volume == 0
                && frontend.is_none_or(|frontend| frontend.limits.bytes_per_sec == 0)
                && has_valid_backend(services, flow, now_ms)
                && opening::recheck(scene, flow).is_none();
            if flow.read_slot() {
                flow.touch(now_ms);
            }
            if !is_eligible {
                return None;
            }
            if flow.slot.as_ref().is_none_or(|reader| reader.number != slot) {
                flow.slot = slots.get(slot).map(|_| Box::new(SlotReader::new(slots, slot, end)));
            }
            found = Translation::Client { end, client, vip };
        }
        Some(found)
    }

    /// Separates a flow from its slot, so that the slot can serve another.
    pub fn take_back(&self, tuple: &Tuple, slot: u32, now: Instant) {
        for key in answers(tuple) {
            let mut shard = self.flows.shard(key.dst);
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
fn answers(tuple: &Tuple) -> [NatKey; 2] {
    let (src, dst) = (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
    [NatKey { protocol: tuple.protocol, src: dst, dst: src }, NatKey { protocol: tuple.protocol, src, dst }]
}
