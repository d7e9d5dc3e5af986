//! Packets to virtual addresses and their answers, before and after the filter.

use std::io::IoSlice;
use std::time::Instant;

use overlay_dataplane::service::{Back, Scene, Way};
use overlay_dataplane::{DropReason, Notes, Origin, Verdict};
use overlay_wire::icmp;
use overlay_wire::offload::{GsoKind, VnetHeader};
use overlay_wire::packet::{Headers, Transport};
use overlay_wire::rewrite::Sums;

use super::{Worker, release};
use crate::capture::Observation;
use crate::snapshot::Snapshot;

/// How a device header's packet has its checksum.
fn sums(vnet: &VnetHeader) -> Sums {
    if vnet.gso == GsoKind::None { Sums::Complete } else { Sums::Pseudo }
}

impl Worker {
    /// Takes the services as they are now, and begins to end the connections that lost their instance. Once a turn.
    pub(super) fn refresh_services(&mut self, now: Instant) {
        let latest = self.shared.services.load();
        if !std::sync::Arc::ptr_eq(&latest, &self.services) {
            self.services = std::sync::Arc::clone(&latest);
            self.settling = Some(0).filter(|_| self.is_first());
        }
        if self.is_first()
            && self.settling.is_none()
            && now.saturating_duration_since(self.settled_at) >= super::SETTLE_EVERY
        {
            self.settling = Some(0).filter(|_| !self.shared.translator.is_empty());
            self.settled_at = now;
        }
    }

    /// Ends connections that lost their instance, in one part of the table.
    #[cold]
    pub(super) fn settle_services(&mut self, snapshot: &Snapshot, part: usize, now: Instant) {
        let shared = self.shared.clone();
        let Some(endings) = shared.translator.settle(&self.services, part, now) else {
            self.settling = None;
            return;
        };
        self.settling = Some(part + 1);
        for mut ending in endings {
            self.write_device(&VnetHeader::default(), &[IoSlice::new(&ending.to_client)]);
            self.inject(snapshot, &mut ending.to_backend, now);
        }
    }

    /// Leads a packet to a virtual address on to an instance, and keeps others apart from those; its headers then. `None`: it goes
    /// no further.
    pub(super) fn translate_outbound(
        &mut self,
        snapshot: &Snapshot,
        headers: Headers,
        packet: &mut [u8],
        vnet: &VnetHeader,
        segments: u32,
        now: Instant,
    ) -> Option<Headers> {
        let scene = Scene { tables: &snapshot.tables, services: &self.services, conntrack: self.engine.conntrack() };
        let translator = &self.shared.translator;
        let way = if self.services.is_virtual(headers.dst) {
            translator.forward(scene, &headers, packet, sums(vnet), now)
        } else {
            translator.direct(scene, &headers, packet, sums(vnet), now)
        };
        let reason = match way {
            Way::Direct => return Some(headers),
            Way::Translated => return Headers::parse(packet).ok(),
            Way::Dropped(reason) => {
                self.engine.count_drop(reason, segments);
                reason
            }
            Way::Refused(reason) => {
                if reason == DropReason::NoService && self.answer_echo(&headers, packet) {
                    return None;
                }
                let tables = &snapshot.tables;
                let verdict = self.engine.refuse(tables, &headers, packet, segments, reason, now, &mut self.reply);
                if let Verdict::DropWithReply(_) = verdict {
                    self.write_reply();
                }
                reason
            }
        };
        if self.shared.captures.is_active() {
            self.shared.captures.record(&Observation {
                origin: Origin::Tun,
                verdict: Verdict::Drop(reason),
                notes: &Notes::default(),
                revision: snapshot.tables.revision,
                headers: Some(&headers),
                parts: &[packet],
            });
        }
        None
    }

    /// Answers a ping to an address that a service has.
    fn answer_echo(&mut self, headers: &Headers, packet: &[u8]) -> bool {
        if !matches!(headers.transport, Transport::Icmp(_)) || !self.services.has_address(headers.dst) {
            return false;
        }
        let mut buffer = std::mem::take(&mut self.fragment_buffer);
        let len = icmp::build_echo_reply(packet, headers, &mut buffer);
        if len > 0 {
            self.write_device(&VnetHeader::default(), &[IoSlice::new(&buffer[..len])]);
        }
        self.fragment_buffer = buffer;
        len > 0
    }

    fn write_reply(&mut self) {
        let reply = std::mem::take(&mut self.reply);
        self.write_device(&VnetHeader::default(), &[IoSlice::new(reply.packet())]);
        self.reply = reply;
    }

    /// Makes what is about to be written to the device come from the virtual address that its flow was opened to; whether it
    /// is to be written.
    #[inline]
    pub(super) fn translate_reply(
        &mut self,
        snapshot: &Snapshot,
        headers: &Headers,
        packet: &mut [u8],
        vnet: &VnetHeader,
        now: Instant,
    ) -> bool {
        if self.services.is_empty() {
            return true;
        }
        let scene = Scene { tables: &snapshot.tables, services: &self.services, conntrack: self.engine.conntrack() };
        match self.shared.translator.backward(scene, headers, packet, sums(vnet), false, now) {
            Back::Direct | Back::Translated => true,
            Back::Dropped(reason) => {
                self.engine.count_drop(reason, vnet.segments(headers.total_len.into()) as u32);
                false
            }
            Back::Retry(syn) => {
                self.connects.push(syn);
                false
            }
        }
    }

    /// The same for what this host itself answers to a packet that was led on.
    pub(super) fn translate_own_reply(&mut self, snapshot: &Snapshot, now: Instant) {
        if self.services.is_empty() {
            return;
        }
        let scene = Scene { tables: &snapshot.tables, services: &self.services, conntrack: self.engine.conntrack() };
        let packet = self.reply.packet_mut();
        if let Ok(headers) = Headers::parse(packet) {
            self.shared.translator.backward(scene, &headers, packet, Sums::Complete, true, now);
        }
    }

    /// Sends the connects again whose instance refused them: another one has them now.
    pub(super) fn retry_connects(&mut self, snapshot: &Snapshot, now: Instant) {
        while let Some(mut syn) = self.connects.pop() {
            let mut held = None;
            self.outbound(snapshot, &mut held, &mut syn, VnetHeader::default(), now);
            release(&mut held);
        }
    }
}
