//! Captures of inner packets: bounded rings that the worker writes to while anybody captures, and the readers behind them.
//!
//! With no capture running and no history kept, a packet costs one relaxed load. A full ring drops and counts new
//! packets, except the history for `--since`, which drops its oldest.

use std::collections::VecDeque;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use arc_swap::ArcSwap;
use overlay_dataplane::capture::CaptureFilter;
use overlay_dataplane::{PacketOrigin, TraceNotes, Verdict};
use overlay_wire::PeerIndex;
use overlay_wire::packet::Headers;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The most concurrent captures, not counting the history.
pub const MAX_CAPTURES: usize = 4;
/// Memory of one ring, for packets and their metadata.
const RING_BYTES: usize = 16 << 20;
/// Memory per packet besides its bytes.
const OVERHEAD: usize = size_of::<CaptureRecord>() + 16;
/// Bytes kept of each packet for `--since`.
const HISTORY_SNAPLEN: usize = 256;

/// A captured packet with its verdict.
#[derive(Debug, Clone)]
pub struct CaptureRecord {
    /// The time of capture.
    pub at: SystemTime,
    /// Where it came from.
    pub origin: PacketOrigin,
    /// Its verdict.
    pub verdict: Verdict,
    /// The details of the decision.
    pub notes: TraceNotes,
    /// The revision of the tables it was decided with.
    pub revision: u64,
    /// The id of their list of rules.
    pub rule_list: u64,
    /// Its length, of which `bytes` may be a part.
    pub length: u32,
    /// Its headers; `None`: it is not a valid IP packet.
    pub headers: Option<Headers>,
    /// Its first bytes.
    pub bytes: Box<[u8]>,
}

/// A packet as a worker passes it to the captures.
#[derive(Debug, Clone, Copy)]
pub struct ObservedPacket<'a> {
    /// Where the packet came from.
    pub origin: PacketOrigin,
    /// The verdict.
    pub verdict: Verdict,
    /// How it was decided.
    pub notes: &'a TraceNotes,
    /// The revision of the active policy.
    pub revision: u64,
    /// The id of its list of rules.
    pub rule_list: u64,
    /// Absent where they could not be parsed.
    pub headers: Option<&'a Headers>,
    /// The packet's parts in order.
    pub parts: &'a [&'a [u8]],
}

/// Which packets go into a ring.
#[derive(Debug, Clone, Default)]
pub struct CaptureSelector {
    /// The filter on their headers.
    pub filter: CaptureFilter,
    /// Only those from or to this peer.
    pub peer: Option<PeerIndex>,
    /// Only those from or to one of these.
    pub addresses: Option<Vec<IpAddr>>,
    /// Selects either dropped or accepted packets.
    pub dropped: Option<bool>,
}

impl CaptureSelector {
    /// Whether a packet is one of them.
    pub fn takes(&self, headers: Option<&Headers>, origin: PacketOrigin, verdict: Verdict, notes: &TraceNotes) -> bool {
        if self.dropped.is_some_and(|dropped| dropped != verdict.drop_reason().is_some()) {
            return false;
        }
        if self.peer.is_some() && ![peer_of(origin, notes), notes.spoke].contains(&self.peer) {
            return false;
        }
        let Some(headers) = headers else {
            return self.filter.is_everything() && self.addresses.is_none();
        };
        let own = |ip: IpAddr| self.addresses.as_ref().is_none_or(|own| own.contains(&ip));
        (own(headers.src) || own(headers.dst)) && self.filter.matches(headers)
    }
}

/// The peer that a packet came from, or would go to.
pub fn peer_of(origin: PacketOrigin, notes: &TraceNotes) -> Option<PeerIndex> {
    match (origin, notes.target.flatten()) {
        (PacketOrigin::Peer(peer), _) | (_, Some(overlay_dataplane::OwnerLocation::Peer(peer))) => Some(peer),
        _ => notes.spoke,
    }
}

/// The overflow policy of a ring.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WhenFull {
    /// It is lost and counted.
    DropNewest,
    /// The oldest packets are evicted, as are any older than this.
    DropOldest(Duration),
}

#[derive(Debug, Default)]
struct PacketRing {
    packets: VecDeque<CaptureRecord>,
    bytes: usize,
    lost: u64,
}

/// One ring and its selection of packets.
#[derive(Debug)]
pub struct CaptureTap {
    selector: CaptureSelector,
    snaplen: usize,
    when_full: WhenFull,
    ring: Mutex<PacketRing>,
    arrived: Notify,
}

impl CaptureTap {
    fn new(selector: CaptureSelector, snaplen: usize, when_full: WhenFull) -> Self {
        Self { selector, snaplen, when_full, ring: Mutex::default(), arrived: Notify::new() }
    }

    fn record(&self, observation: &ObservedPacket<'_>) {
        if !self.selector.takes(observation.headers, observation.origin, observation.verdict, observation.notes) {
            return;
        }
        let length: usize = observation.parts.iter().map(|part| part.len()).sum();
        let mut bytes = Vec::with_capacity(length.min(self.snaplen));
        for part in observation.parts {
            let space_left = self.snaplen - bytes.len();
            bytes.extend_from_slice(&part[..part.len().min(space_left)]);
        }
        let packet = CaptureRecord {
            at: SystemTime::now(),
            origin: observation.origin,
            verdict: observation.verdict,
            notes: *observation.notes,
            revision: observation.revision,
            rule_list: observation.rule_list,
            length: length as u32,
            headers: observation.headers.copied(),
            bytes: bytes.into_boxed_slice(),
        };
        self.push(packet);
    }

    fn push(&self, packet: CaptureRecord) {
        let cost = OVERHEAD + packet.bytes.len();
        let mut ring = self.ring.lock();
        match self.when_full {
            WhenFull::DropNewest if ring.bytes + cost > RING_BYTES => {
                ring.lost += 1;
                return;
            }
            WhenFull::DropNewest => {}
            WhenFull::DropOldest(age) => {
                let oldest = packet.at.checked_sub(age);
                while let Some(first) = ring.packets.front()
                    && (ring.bytes + cost > RING_BYTES || oldest.is_some_and(|oldest| first.at < oldest))
                {
                    ring.bytes -= OVERHEAD + first.bytes.len();
                    ring.packets.pop_front();
                }
            }
        }
        ring.bytes += cost;
        let was_empty = ring.packets.is_empty();
        ring.packets.push_back(packet);
        drop(ring);
        if was_empty && self.when_full == WhenFull::DropNewest {
            self.arrived.notify_one();
        }
    }

    /// Waits until there are packets, or some have been lost.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Takes packets up to this many bytes, and returns them with the number lost so far.
    pub fn take(&self, most: usize) -> (Vec<CaptureRecord>, u64) {
        let mut ring = self.ring.lock();
        let (mut taken, mut bytes) = (Vec::new(), 0);
        while bytes < most
            && let Some(packet) = ring.packets.pop_front()
        {
            bytes += OVERHEAD + packet.bytes.len();
            taken.push(packet);
        }
        ring.bytes -= bytes;
        if !ring.packets.is_empty() {
            self.arrived.notify_one();
        }
        (taken, ring.lost)
    }
}

/// Every ring.
#[derive(Debug, Default)]
pub struct CaptureSet {
    /// Whether any packet has to be looked at.
    active: AtomicBool,
    taps: ArcSwap<Vec<Arc<CaptureTap>>>,
    history: Option<Arc<CaptureTap>>,
    /// Captures begin and end one at a time.
    changing: Mutex<()>,
}

impl CaptureSet {
    /// Keeps a history of this length, unless it is zero.
    #[must_use]
    pub fn new(back: Duration) -> Self {
        let selector = CaptureSelector::default();
        let history =
            (!back.is_zero()).then(|| Arc::new(CaptureTap::new(selector, HISTORY_SNAPLEN, WhenFull::DropOldest(back))));
        let taps: Vec<Arc<CaptureTap>> = history.iter().cloned().collect();
        Self {
            active: AtomicBool::new(!taps.is_empty()),
            taps: ArcSwap::from_pointee(taps),
            history,
            changing: Mutex::default(),
        }
    }

    /// Whether packets have to be handed over.
    #[inline]
    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed)
    }

    /// Takes a packet.
    #[cold]
    pub fn record(&self, observation: &ObservedPacket<'_>) {
        for tap in self.taps.load().iter() {
            tap.record(observation);
        }
    }

    /// Whether packets are kept for `--since`.
    pub fn keeps(&self) -> bool {
        self.history.is_some()
    }

    /// Starts a capture, preceded by the last `back` of the history; `None` if the limit on captures is reached.
    pub fn begin(
        self: &Arc<Self>,
        selector: CaptureSelector,
        snaplen: usize,
        back: Option<Duration>,
    ) -> Option<CaptureHandle> {
        let _changing = self.changing.lock();
        let taps = self.taps.load();
        if taps.len() - usize::from(self.keeps()) >= MAX_CAPTURES {
            return None;
        }
        let tap = Arc::new(CaptureTap::new(selector, snaplen, WhenFull::DropNewest));
        let since = back.and_then(|back| SystemTime::now().checked_sub(back));
        if let (Some(history), Some(since)) = (&self.history, since) {
            // The worker waits while they are copied, 16 MiB at most.
            let earlier: Vec<CaptureRecord> =
                history.ring.lock().packets.iter().filter(|packet| packet.at >= since).cloned().collect();
            for mut packet in earlier {
                if tap.selector.takes(packet.headers.as_ref(), packet.origin, packet.verdict, &packet.notes) {
                    let keep = packet.bytes.len().min(snaplen);
                    packet.bytes = packet.bytes[..keep].into();
                    tap.push(packet);
                }
            }
        }
        let mut next: Vec<Arc<CaptureTap>> = taps.iter().cloned().collect();
        next.push(Arc::clone(&tap));
        self.taps.store(Arc::new(next));
        self.active.store(true, Ordering::Relaxed);
        Some(CaptureHandle { captures: Arc::clone(self), tap })
    }
}

/// A capture under way; it ends when this is dropped.
#[derive(Debug)]
pub struct CaptureHandle {
    captures: Arc<CaptureSet>,
    /// Where its packets arrive.
    pub tap: Arc<CaptureTap>,
}

impl Drop for CaptureHandle {
    fn drop(&mut self) {
        let _changing = self.captures.changing.lock();
        let left: Vec<Arc<CaptureTap>> =
            self.captures.taps.load().iter().filter(|tap| !Arc::ptr_eq(tap, &self.tap)).cloned().collect();
        self.captures.active.store(!left.is_empty(), Ordering::Relaxed);
        self.captures.taps.store(Arc::new(left));
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::DropReason;

    use super::*;

    fn udp(port: u16, payload: usize) -> Vec<u8> {
        let mut packet = Vec::new();
        let builder = etherparse::PacketBuilder::ipv4([10, 42, 1, 4], [10, 42, 2, 4], 64).udp(1000, port);
        builder.write(&mut packet, &vec![7; payload]).expect("memory");
        packet
    }

    fn show(captures: &CaptureSet, packet: &[u8], verdict: Verdict) {
        let headers = Headers::parse(packet).expect("a packet");
        if captures.is_active() {
            captures.record(&ObservedPacket {
                origin: PacketOrigin::Tun,
                verdict,
                notes: &TraceNotes::default(),
                revision: 1,
                rule_list: 1,
                headers: Some(&headers),
                parts: &[&packet[..20], &packet[20..]],
            });
        }
    }

    fn selector(filter: &str, dropped: Option<bool>) -> CaptureSelector {
        CaptureSelector { filter: filter.parse().expect("a filter"), dropped, ..CaptureSelector::default() }
    }

    #[test]
    fn packets_are_looked_at_only_while_someone_captures() {
        let captures = Arc::new(CaptureSet::new(Duration::ZERO));
        assert!(!captures.is_active());
        let capture = captures.begin(selector("udp/53", Some(true)), 40, None).expect("room");
        assert!(captures.is_active());
        show(&captures, &udp(53, 100), Verdict::Drop(DropReason::PolicyDeny));
        show(&captures, &udp(53, 100), Verdict::Deliver);
        show(&captures, &udp(80, 100), Verdict::Drop(DropReason::PolicyDeny));
        let (packets, lost) = capture.tap.take(usize::MAX);
        assert_eq!((packets.len(), lost), (1, 0));
        assert_eq!((packets[0].length, packets[0].bytes.len()), (128, 40), "cut, with the length it had");
        assert_eq!(packets[0].bytes[..], udp(53, 100)[..40]);
        drop(capture);
        assert!(!captures.is_active());
    }

    #[test]
    fn full_ring_drops_and_counts_and_captures_are_few() {
        let captures = Arc::new(CaptureSet::new(Duration::ZERO));
        let capture = captures.begin(CaptureSelector::default(), 65_535, None).expect("room");
        let more: Vec<CaptureHandle> =
            (1..MAX_CAPTURES).filter_map(|_| captures.begin(selector("tcp", None), 64, None)).collect();
        assert_eq!(1 + more.len(), 4);
        assert!(captures.begin(CaptureSelector::default(), 64, None).is_none());
        let packet = udp(53, 60_000);
        let fit = (16 << 20) / (packet.len() + OVERHEAD);
        for _ in 0..fit + 10 {
            show(&captures, &packet, Verdict::Deliver);
        }
        let (packets, lost) = capture.tap.take(usize::MAX);
        assert_eq!((packets.len(), lost), (fit, 10));
        show(&captures, &packet, Verdict::Deliver);
        assert_eq!(capture.tap.take(usize::MAX).0.len(), 1, "there is room again");
    }

    #[test]
    fn what_was_kept_comes_first_and_no_more_than_was_asked_for() {
        let captures = Arc::new(CaptureSet::new(Duration::from_secs(30)));
        assert!(captures.is_active() && captures.keeps());
        show(&captures, &udp(53, 1000), Verdict::Deliver);
        show(&captures, &udp(80, 1000), Verdict::Deliver);
        let capture = captures.begin(selector("udp/53", None), 65_535, Some(Duration::from_secs(20))).expect("room");
        show(&captures, &udp(53, 10), Verdict::Deliver);
        let (packets, _) = capture.tap.take(usize::MAX);
        let lengths: Vec<(u32, usize)> = packets.iter().map(|packet| (packet.length, packet.bytes.len())).collect();
        assert_eq!(lengths, [(1028, HISTORY_SNAPLEN), (38, 38)]);
        let fresh = captures.begin(CaptureSelector::default(), 64, Some(Duration::ZERO)).expect("room");
        assert!(fresh.tap.take(usize::MAX).0.is_empty());
    }
}
