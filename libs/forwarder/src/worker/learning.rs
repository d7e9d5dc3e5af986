//! Shows the answers of the cluster's DNS to the table of learned names.
//!
//! Every packet for the device passes here right after its verdict: before its source is translated, and before it is deferred or
//! written. So the addresses in an answer are active on all workers by the time the pod reads it.

use overlay_dataplane::learned::DeliveredPacket;
use overlay_wire::offload::GsoKind;

use super::Worker;
use super::context::BatchContext;
use super::packet::SuperPacket;

impl Worker {
    /// Learns from an accepted and finished packet if it is a DNS answer and the policy may depend on it.
    #[inline]
    pub(super) fn learn_names(&mut self, context: &BatchContext<'_>, packet: &SuperPacket<'_>) {
        if context.snapshot.tables.policy.depends_on_answers() && self.shared.learned.may_be_answer(packet.headers) {
            self.learn_from_answer(context, packet);
        }
    }

    #[cold]
    fn learn_from_answer(&mut self, context: &BatchContext<'_>, packet: &SuperPacket<'_>) {
        let bytes = if packet.is_contiguous() {
            packet.head()
        } else {
            self.gathered.clear();
            packet.parts().for_each(|part| self.gathered.extend_from_slice(part));
            &self.gathered
        };
        let vnet = &packet.segmentation.vnet;
        let segment_bytes = (vnet.gso != GsoKind::None).then_some(vnet.gso_size.into());
        let delivery = DeliveredPacket { headers: packet.headers, packet: bytes, segment_bytes };
        self.shared.learned.handle_delivery(&delivery, self.engine.conntrack(), context.now);
    }
}

#[cfg(test)]
mod tests;
