//! Sending many datagrams with one system call (`sendmmsg`), runs of equal size joined by `UDP_SEGMENT`.
//!
//! Sockets normally have DF set. It is cleared only around the call for datagrams that may be fragmented, which keeps
//! their order and costs other traffic nothing. A second socket would have to share the port, and would receive some of
//! its datagrams.

#![allow(unsafe_code)]

use std::io;
use std::mem;
use std::net::{IpAddr, SocketAddr};
use std::os::fd::RawFd;
use std::time::{Duration, Instant};

use super::address::{CONTROL_LEN, ControlBuffer, ControlWriter, write_address};
use super::socket::{OuterFragments, TTL, set_outer_fragments};

/// Most datagrams in one run (`UDP_MAX_SEGMENTS` of the oldest kernels with `UDP_SEGMENT`).
const MAX_SEGMENTS: usize = 64;
/// Most bytes in one run: the largest UDP payload over IPv4.
const MAX_RUN_BYTES: usize = 65_507;
/// The most destinations without segmentation, before it is switched off for all.
const MAX_SINGLES: usize = 16;
/// When runs are tried again after one was refused: routes and devices change.
const SINGLES_FOR: Duration = Duration::from_secs(300);
/// Messages handed over with one call.
const MESSAGES: usize = 64;
/// Retries of a datagram after another thread has set DF on its socket again.
const SET_BACK: u32 = 3;

/// Where a datagram goes and from which of our addresses.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct OuterDestination {
    /// The peer's address.
    pub to: SocketAddr,
    /// Our address it learned last, kept as long as it works.
    pub source: Option<IpAddr>,
    /// DSCP and ECN of the outer header.
    pub tos: u8,
}

/// The result of a flush.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct FlushOutcome {
    /// Datagrams the kernel refused for good.
    pub refused: u64,
    /// Datagrams larger than the path's MTU.
    pub too_big: u64,
    /// The sticky source address has vanished for at least one destination; its datagrams went without.
    pub source_lost: Option<IpAddr>,
    /// The socket's buffer is full; the rest waits for the next flush.
    pub blocked: bool,
    /// The kernel refused segmentation towards a destination, for the first time: it gets datagrams one by one for some minutes.
    pub segmentation_lost: bool,
}

#[derive(Clone, Copy)]
struct DatagramRun {
    start: usize,
    len: usize,
    segment: usize,
    count: usize,
    destination: OuterDestination,
    lane: Option<u8>,
    fragments: OuterFragments,
    /// The previous datagram was part of this run, and was sent alone because the kernel refused the whole run.
    is_rest: bool,
}

/// Datagrams waiting for one socket.
pub struct SendBatch {
    arena: Vec<u8>,
    used: usize,
    runs: Vec<DatagramRun>,
    segmentation: bool,
    /// The time to live of IPv4 datagrams; 0 for that of the socket.
    ttl: u8,
    /// The lane of the datagrams that are added next.
    lane: Option<u8>,
    /// Destinations towards which the kernel refused it: there is IPsec, or a device without checksum offload.
    singles: Vec<SocketAddr>,
    /// When it refused last.
    refused: Option<Instant>,
    names: Vec<libc::sockaddr_storage>,
    controls: Vec<ControlBuffer>,
    vectors: Vec<libc::iovec>,
    headers: Vec<libc::mmsghdr>,
}

// SAFETY: as in `ReceiveBatch`: raw pointers point into the other fields and are written anew before every call.
unsafe impl Send for SendBatch {}

impl SendBatch {
    /// Makes room for `capacity` bytes of datagrams; `segmentation` says whether the socket takes `UDP_SEGMENT`.
    #[must_use]
    pub fn new(capacity: usize, segmentation: bool) -> Self {
        // SAFETY: all-zero bytes are valid for these plain C structures.
        let (name, vector, header) = unsafe { (mem::zeroed(), mem::zeroed::<libc::iovec>(), mem::zeroed()) };
        Self {
            arena: vec![0; capacity],
            used: 0,
            runs: Vec::with_capacity(1024),
            segmentation,
            ttl: 0,
            lane: None,
            singles: Vec::new(),
            refused: None,
            names: vec![name; MESSAGES],
            controls: vec![ControlBuffer([0; CONTROL_LEN]); MESSAGES],
            vectors: vec![vector; MESSAGES],
            headers: vec![header; MESSAGES],
        }
    }

    /// Gives all IPv4 datagrams of the next flushes this time to live; 0 leaves it to the socket.
    pub fn set_ttl(&mut self, ttl: u8) {
        self.ttl = ttl;
    }

    /// Sets the lane of the datagrams that are added from now on.
    ///
    /// The receiver's kernel steers joined datagrams by the first of them. So a run has only one lane, and each lane has its own time to
    /// live, which keeps receive offload from joining two.
    #[inline]
    pub(crate) fn set_lane(&mut self, lane: Option<u8>) {
        self.lane = lane;
    }

    /// Whether nothing waits.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.runs.is_empty()
    }

    /// Whether the queued datagrams are IPv6; `None` if there are none.
    #[must_use]
    pub fn family(&self) -> Option<bool> {
        self.runs.first().map(|run| run.destination.to.is_ipv6())
    }

    /// Discards the queued datagrams.
    pub fn clear(&mut self) {
        self.runs.clear();
        self.used = 0;
    }

    /// Returns the memory to the kernel that holds no datagram.
    pub(crate) fn release_buffer(&mut self) {
        crate::pages::release(&mut self.arena[self.used..]);
    }

    /// Room for one datagram of at most `len` bytes; `None` when the batch is full and must be flushed first.
    #[inline]
    pub fn reserve(&mut self, len: usize) -> Option<&mut [u8]> {
        if self.runs.len() == self.runs.capacity() {
            return None;
        }
        self.arena.get_mut(self.used..self.used + len)
    }

    /// Takes the first `len` bytes of the space last reserved as a datagram.
    #[inline]
    pub fn commit(&mut self, len: usize, destination: &OuterDestination) {
        let start = self.used;
        self.used += len;
        if self.segmentation
            && let Some(run) = self.runs.last_mut()
            && run.count < MAX_SEGMENTS
            && len <= run.segment
            && run.len == run.count * run.segment
            && run.len + len <= MAX_RUN_BYTES
            && run.destination == *destination
            && run.lane == self.lane
            && run.fragments == OuterFragments::Never
            && (self.singles.is_empty() || !self.singles.contains(&destination.to))
        {
            run.len += len;
            run.count += 1;
            return;
        }
        self.start_run(start, len, destination, OuterFragments::Never);
    }

    /// As [`Self::commit`], for a datagram that is not to be joined with those before it. One that may be fragmented has to come
    /// this way: the kernel does not cut and fragment at once.
    #[cold]
    pub(crate) fn commit_alone(&mut self, len: usize, destination: &OuterDestination, fragments: OuterFragments) {
        let start = self.used;
        self.used += len;
        self.start_run(start, len, destination, fragments);
    }

    #[inline]
    fn start_run(&mut self, start: usize, len: usize, destination: &OuterDestination, fragments: OuterFragments) {
        let destination = *destination;
        self.runs.push(DatagramRun {
            start,
            len,
            segment: len,
            count: 1,
            destination,
            lane: self.lane,
            fragments,
            is_rest: false,
        });
    }

    /// Adds a copied datagram; false when the batch is full.
    pub fn push(&mut self, bytes: &[u8], destination: &OuterDestination, fragments: OuterFragments) -> bool {
        let Some(space) = self.reserve(bytes.len()) else { return false };
        space.copy_from_slice(bytes);
        match fragments {
            OuterFragments::Never => self.commit(bytes.len(), destination),
            OuterFragments::Allowed => self.commit_alone(bytes.len(), destination, fragments),
        }
        true
    }

    /// Hands everything to the kernel, as far as it takes it.
    pub fn flush(&mut self, fd: RawFd) -> FlushOutcome {
        if !self.singles.is_empty() {
            self.forget_singles(Instant::now());
        }
        let mut flushed = FlushOutcome::default();
        let mut done = 0;
        let mut socket_is = OuterFragments::Never;
        let mut set_back = 0;
        while done < self.runs.len() {
            let first = self.runs[done];
            if first.fragments != socket_is {
                socket_is = first.fragments;
                set_outer_fragments(fd, first.destination.to.is_ipv4(), socket_is);
            }
            let count = self.fill(done);
            // SAFETY: `fill` pointed `count` headers to live memory of this batch.
            let sent = unsafe {
                libc::sendmmsg(fd, self.headers.as_mut_ptr(), count as libc::c_uint, libc::MSG_DONTWAIT as _)
            };
            if sent > 0 {
                done += sent as usize;
                set_back = 0;
                continue;
            }
            // The error is that of the first message not sent.
            let error = io::Error::last_os_error();
            if error.kind() == io::ErrorKind::Interrupted {
                continue;
            }
            if error.kind() == io::ErrorKind::WouldBlock || error.raw_os_error() == Some(libc::ENOBUFS) {
                flushed.blocked = true;
                break;
            }
            let run = self.runs[done];
            if self.recover(done, &error, &mut flushed) {
                continue;
            }
            if error.raw_os_error() == Some(libc::EMSGSIZE) {
                // Threads share the socket: another one may have put DF back on in between.
                if run.fragments == OuterFragments::Allowed && set_back < SET_BACK {
                    set_back += 1;
                    socket_is = OuterFragments::Never;
                    continue;
                }
                flushed.too_big += run.count as u64;
                // The others of its run are as long.
                if let Some(rest) = self.runs.get(done + 1).filter(|next| next.is_rest && next.count > 1) {
                    flushed.too_big += rest.count as u64;
                    done += 1;
                }
            } else {
                flushed.refused += run.count as u64;
            }
            done += 1;
        }
        if socket_is == OuterFragments::Allowed
            && let Some(last) = self.runs.get(done.saturating_sub(1))
        {
            set_outer_fragments(fd, last.destination.to.is_ipv4(), OuterFragments::Never);
        }
        self.runs.drain(..done);
        if self.runs.is_empty() {
            self.used = 0;
        }
        flushed
    }

    /// Enables runs to all destinations again, some minutes after one was refused.
    #[cold]
    fn forget_singles(&mut self, now: Instant) {
        if self.refused.is_some_and(|refused| now.saturating_duration_since(refused) >= SINGLES_FOR) {
            self.singles.clear();
            self.segmentation = true;
        }
    }

    /// Changes the run so that it may pass after all; false when there is nothing left to try.
    fn recover(&mut self, at: usize, error: &io::Error, flushed: &mut FlushOutcome) -> bool {
        let run = self.runs[at];
        // Kernels before 2025 also return this when a run's datagrams exceed the device's MTU. A single datagram gets
        // the real error.
        if run.count > 1 && !run.is_rest && error.raw_os_error() == Some(libc::EINVAL) {
            let (start, len) = (run.start + run.segment, run.len - run.segment);
            self.runs[at] = DatagramRun { len: run.segment, count: 1, ..run };
            self.runs.insert(at + 1, DatagramRun { start, len, count: run.count - 1, is_rest: true, ..run });
            return true;
        }
        // A source address that has vanished: ENETUNREACH on recent kernels, EINVAL on older ones.
        if let (Some(source), Some(libc::ENETUNREACH | libc::EINVAL | libc::EADDRNOTAVAIL)) =
            (run.destination.source, error.raw_os_error())
        {
            flushed.source_lost = Some(source);
            for later in &mut self.runs[at..] {
                if later.destination.source == Some(source) {
                    later.destination.source = None;
                }
            }
            return true;
        }
        // A device without checksum offload refuses segmentation with EIO, an old kernel with EINVAL.
        if run.count > 1 && matches!(error.raw_os_error(), Some(libc::EIO | libc::EINVAL | libc::EOPNOTSUPP)) {
            flushed.segmentation_lost |= self.refused.is_none();
            self.refused = Some(Instant::now());
            let to = run.destination.to;
            self.singles.push(to);
            // Refused everywhere, as it seems.
            self.segmentation = self.singles.len() < MAX_SINGLES;
            let singles: Vec<DatagramRun> = self
                .runs
                .drain(at..)
                .flat_map(|run| {
                    let whole = run.destination.to != to;
                    (0..if whole { 1 } else { run.count }).map(move |i| {
                        if whole {
                            return run;
                        }
                        let offset = i * run.segment;
                        let len = run.segment.min(run.len - offset);
                        DatagramRun { start: run.start + offset, len, segment: len, count: 1, ..run }
                    })
                })
                .collect();
            self.runs.extend(singles);
            return true;
        }
        false
    }

    /// Points the headers to the runs from `from` on that need the same socket settings. Returns their number.
    fn fill(&mut self, from: usize) -> usize {
        let most = (self.runs.len() - from).min(MESSAGES);
        let fragments = self.runs[from].fragments;
        let mut count = 0;
        for i in 0..most {
            let run = self.runs[from + i];
            if run.fragments != fragments {
                break;
            }
            count += 1;
            let name_len = write_address(run.destination.to, &mut self.names[i]);
            let mut control = ControlWriter::new(&mut self.controls[i]);
            if run.count > 1 {
                control.segment(run.segment as u16);
            }
            if let Some(source) = run.destination.source {
                control.source(source);
            }
            if run.destination.tos != 0 {
                control.traffic_class(run.destination.to.is_ipv4(), run.destination.tos);
            }
            match (run.lane, run.destination.to) {
                (Some(lane), SocketAddr::V4(_)) => control.ttl(TTL + 1 + lane),
                (Some(lane), SocketAddr::V6(_)) => control.hop_limit(TTL + 1 + lane),
                (None, SocketAddr::V4(_)) if self.ttl != 0 => control.ttl(self.ttl),
                (None, _) => {}
            }
            let control_len = control.len();
            self.vectors[i] = libc::iovec { iov_base: self.arena[run.start..].as_mut_ptr().cast(), iov_len: run.len };
            let header = &mut self.headers[i].msg_hdr;
            header.msg_name = std::ptr::from_mut(&mut self.names[i]).cast();
            header.msg_namelen = name_len;
            header.msg_iov = std::ptr::from_mut(&mut self.vectors[i]);
            header.msg_iovlen = 1;
            header.msg_control =
                if control_len == 0 { std::ptr::null_mut() } else { self.controls[i].0.as_mut_ptr().cast() };
            header.msg_controllen = control_len as _;
            header.msg_flags = 0;
        }
        count
    }
}

impl std::fmt::Debug for SendBatch {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("SendBatch").field("runs", &self.runs.len()).field("bytes", &self.used).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;
    use std::os::fd::AsRawFd;

    use super::*;
    use crate::underlay::receive::ReceiveBatch;

    fn pair() -> (UdpSocket, UdpSocket, OuterDestination) {
        let a = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let b = UdpSocket::bind("127.0.0.1:0").expect("a socket");
        let to = b.local_addr().expect("bound");
        (a, b, OuterDestination { to, source: None, tos: 0 })
    }

    fn receive_all(socket: &UdpSocket, datagrams: usize) -> Vec<Vec<u8>> {
        let mut batch = ReceiveBatch::new(16, 65_535);
        let mut all = Vec::new();
        while all.len() < datagrams {
            let (count, _) = batch.receive(socket.as_raw_fd()).expect("datagrams wait");
            for i in 0..count {
                let message = batch.message(i).expect("an IP sender");
                all.extend(message.bytes.chunks(message.segment).map(<[u8]>::to_vec));
            }
        }
        all
    }

    #[test]
    fn runs_of_equal_size_arrive_as_sent() {
        let (a, b, to) = pair();
        let mut batch = SendBatch::new(1 << 20, true);
        let sent: Vec<Vec<u8>> =
            [100, 100, 100, 40, 100, 100, 7].iter().enumerate().map(|(i, len)| vec![i as u8; *len]).collect();
        for datagram in &sent {
            assert!(batch.push(datagram, &to, OuterFragments::Never));
        }
        assert_eq!(batch.runs.len(), 2, "a shorter datagram ends a run");
        assert_eq!(batch.flush(a.as_raw_fd()), FlushOutcome::default());
        assert!(batch.is_empty());
        assert_eq!(receive_all(&b, sent.len()), sent);
    }

    #[test]
    fn datagrams_of_two_lanes_are_not_joined() {
        let (_, _, to) = pair();
        let mut batch = SendBatch::new(4096, true);
        for lane in [None, Some(0), Some(0), Some(1)] {
            batch.set_lane(lane);
            batch.push(&[1; 50], &to, OuterFragments::Never);
        }
        assert_eq!(batch.runs.iter().map(|run| run.count).collect::<Vec<_>>(), [1, 2, 1]);
    }

    #[test]
    fn refused_segmentation_falls_back_to_single_datagrams() {
        let (_, _, to) = pair();
        let mut batch = SendBatch::new(1 << 20, true);
        for _ in 0..3 {
            batch.push(&[1; 50], &to, OuterFragments::Never);
        }
        let mut flushed = FlushOutcome::default();
        assert!(batch.recover(0, &io::Error::from_raw_os_error(libc::EIO), &mut flushed));
        assert!(flushed.segmentation_lost);
        assert_eq!(batch.runs.iter().map(|run| (run.len, run.count)).collect::<Vec<_>>(), [(50, 1); 3]);
    }

    #[test]
    fn segmentation_refused_towards_one_destination_is_used_towards_others() {
        let ((_, _, near), (_, _, far)) = (pair(), pair());
        let mut batch = SendBatch::new(1 << 20, true);
        for to in [near, near, far, far] {
            batch.push(&[1; 50], &to, OuterFragments::Never);
        }
        assert!(batch.recover(0, &io::Error::from_raw_os_error(libc::EIO), &mut FlushOutcome::default()));
        for to in [near, near, far, far] {
            batch.push(&[1; 50], &to, OuterFragments::Never);
        }
        assert_eq!(batch.runs.iter().map(|run| run.count).collect::<Vec<_>>(), [1, 1, 2, 1, 1, 2]);
    }

    #[test]
    fn run_refused_as_invalid_sends_one_alone_before_segmentation_is_given_up_for_a_while() {
        let (_, _, to) = pair();
        let mut batch = SendBatch::new(1 << 20, true);
        let push = |batch: &mut SendBatch| (0..3).all(|_| batch.push(&[1; 50], &to, OuterFragments::Never));
        let runs = |batch: &SendBatch| batch.runs.iter().map(|run| (run.start, run.count)).collect::<Vec<_>>();
        let (invalid, mut flushed) = (io::Error::from_raw_os_error(libc::EINVAL), FlushOutcome::default());
        assert!(push(&mut batch) && batch.recover(0, &invalid, &mut flushed));
        assert_eq!((runs(&batch), flushed.segmentation_lost), (vec![(0, 1), (50, 2)], false));
        // The first one passed, so it is not their length.
        assert!(batch.recover(1, &invalid, &mut flushed));
        assert_eq!((runs(&batch), flushed.segmentation_lost), (vec![(0, 1), (50, 1), (100, 1)], true));
        for (later, count) in [(SINGLES_FOR / 2, 3), (SINGLES_FOR, 1)] {
            batch.clear();
            batch.forget_singles(Instant::now() + later);
            assert!(push(&mut batch));
            assert_eq!(batch.runs.len(), count);
        }
    }

    #[test]
    fn run_whose_first_datagram_is_too_big_is_too_big_as_a_whole() {
        let (a, b, to) = pair();
        let mut batch = SendBatch::new(300_000, true);
        for _ in 0..2 {
            batch.push(&vec![0; 66_000], &to, OuterFragments::Never);
        }
        // As if the kernel had refused three at once.
        (batch.runs[1].count, batch.runs[1].is_rest) = (2, true);
        batch.push(b"after", &to, OuterFragments::Never);
        assert_eq!(batch.flush(a.as_raw_fd()), FlushOutcome { too_big: 3, ..FlushOutcome::default() });
        assert_eq!(receive_all(&b, 1), [b"after".to_vec()]);
    }

    #[test]
    fn vanished_source_is_dropped_and_the_datagram_sent() {
        let (a, b, to) = pair();
        let gone = "198.51.100.77".parse().expect("an address");
        let mut batch = SendBatch::new(4096, true);
        batch.push(b"hello", &OuterDestination { source: Some(gone), ..to }, OuterFragments::Never);
        assert_eq!(batch.flush(a.as_raw_fd()).source_lost, Some(gone));
        assert_eq!(receive_all(&b, 1), [b"hello".to_vec()]);
    }

    #[test]
    fn fragmentable_datagrams_keep_their_place_and_leave_the_socket_as_it_was() {
        let (a, b, to) = pair();
        let before = 3;
        let discover = |value: Option<libc::c_int>| {
            let mut is: libc::c_int = value.unwrap_or(0);
            let pointer = std::ptr::from_mut(&mut is).cast();
            let mut len = 4;
            let (level, name) = (libc::IPPROTO_IP, libc::IP_MTU_DISCOVER);
            // SAFETY: the option is one int that lives through the call.
            let result = unsafe {
                match value {
                    Some(_) => libc::setsockopt(a.as_raw_fd(), level, name, pointer, len),
                    None => libc::getsockopt(a.as_raw_fd(), level, name, pointer, &mut len),
                }
            };
            assert_eq!(result, 0);
            is
        };
        discover(Some(before));
        let mut batch = SendBatch::new(1 << 20, true);
        let (never, allowed) = (OuterFragments::Never, OuterFragments::Allowed);
        let order = [never, never, allowed, never, allowed, allowed, never];
        let sent: Vec<Vec<u8>> = (0..order.len()).map(|i| vec![i as u8; 100]).collect();
        for (datagram, fragments) in sent.iter().zip(order) {
            assert!(batch.push(datagram, &to, fragments));
        }
        assert_eq!(batch.runs.iter().map(|run| run.count).collect::<Vec<_>>(), [2, 1, 1, 1, 1, 1]);
        assert_eq!([0, 1, 2, 3, 5].map(|from| batch.fill(from)), [1, 1, 1, 2, 1]);
        assert_eq!(batch.flush(a.as_raw_fd()), FlushOutcome::default());
        assert_eq!(receive_all(&b, sent.len()), sent);
        assert_eq!(discover(None), before);
    }

    #[test]
    fn full_batch_refuses_more() {
        let (_, _, to) = pair();
        let mut batch = SendBatch::new(100, true);
        assert!(batch.push(&[0; 60], &to, OuterFragments::Never));
        assert!(!batch.push(&[0; 60], &to, OuterFragments::Never));
    }

    #[test]
    fn oversized_datagram_is_counted_and_the_rest_goes() {
        let (a, b, to) = pair();
        let mut batch = SendBatch::new(200_000, false);
        batch.push(&vec![0; 66_000], &to, OuterFragments::Never);
        batch.push(b"after", &to, OuterFragments::Never);
        assert_eq!(batch.flush(a.as_raw_fd()).too_big, 1);
        assert_eq!(receive_all(&b, 1), [b"after".to_vec()]);
    }
}
