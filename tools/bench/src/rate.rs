//! Small datagrams between two containers: how many arrive in a second, and how long an answer takes.
//!
//! While a rate is offered, the receiver answers ten times a second, with every contender. Our fast path carries only flows that
//! get answers.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns;
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::os::fd::AsRawFd as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use super::placement::{FAR, NEAR, pin};

/// Bytes in a datagram.
const PAYLOAD: usize = 64;
/// The first rate, datagrams a second, and how much higher each next one is.
const FIRST: f64 = 20_000.0;
const STEP: f64 = 1.5;
/// Halvings between the last rate that passed and the first that did not.
const HALVINGS: u32 = 4;
/// Fractions of the rate found, which are tried until one holds. The search is laxer, and the machine's speed drifts by a third.
const PARTS: [f64; 9] = [1.0, 0.95, 0.85, 0.75, 0.65, 0.55, 0.4, 0.25, 0.1];
/// The part of an offer that fills the queues on the way, and does not count.
const WARM_UP: f64 = 0.2;
/// Datagrams of one call.
const BATCH: usize = 32;
/// Idle time after which nothing more is expected.
const IDLE_TIMEOUT: Duration = Duration::from_millis(60);
/// How often the receiver of an offer answers. The fast path gives a flow up after 2 s without an answer.
const ANSWER_EVERY: Duration = Duration::from_millis(100);
const RECEIVE_BUFFER: libc::c_int = 32 << 20;
pub(super) const ANSWER_TIMEOUT: Duration = Duration::from_millis(200);

/// How a rate is tried.
struct Trial {
    time: Duration,
    /// The part that must arrive.
    least: f64,
    /// How often it may be tried.
    tries: u32,
}

/// The trial during the search. It tolerates one disturbance, and a moment's delay is not a loss.
const SEARCH: Trial = Trial { time: Duration::from_millis(250), least: 0.97, tries: 2 };
/// The stricter trial that a rate must pass before it is reported.
const CONFIRM: Trial = Trial { time: Duration::from_millis(750), least: 0.99, tries: 2 };

/// Datagrams with a mark at a rate.
struct Offer {
    rate: f64,
    mark: u32,
    start: Instant,
    time: Duration,
}

impl Offer {
    /// Whether datagrams count at this moment. Those still queued when the offer ends were not carried at this rate.
    fn counts(&self) -> bool {
        let elapsed = self.start.elapsed();
        elapsed >= self.time.mul_f64(WARM_UP) && elapsed < self.time
    }
}

/// Two sockets that know each other.
struct Pair {
    near: UdpSocket,
    far: UdpSocket,
}

impl Pair {
    fn new(from: (&str, IpAddr), to: (&str, IpAddr)) -> Result<Pair> {
        let bind = |(namespace, address): (&str, IpAddr)| {
            netns::within(namespace, || UdpSocket::bind((address, 0)).with_context(|| format!("binding {address}")))
        };
        let (near, far) = (bind(from)?, bind(to)?);
        near.connect(far.local_addr()?)?;
        far.connect(near.local_addr()?)?;
        let room = RECEIVE_BUFFER;
        // SAFETY: the option takes an int, which lives through the call.
        unsafe {
            let value = (&raw const room).cast();
            libc::setsockopt(far.as_raw_fd(), libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, value, 4);
        }
        Ok(Pair { near, far })
    }

    /// Sends at a rate; how many were sent and how many arrived in the same time, after the warm-up.
    fn offer(&self, rate: f64, mark: u32, time: Duration) -> Result<(u64, u64)> {
        let is_sent = AtomicBool::new(false);
        let offer = Offer { rate, mark, start: Instant::now(), time };
        self.far.set_read_timeout(Some(IDLE_TIMEOUT))?;
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| count(&self.far, &offer, &is_sent));
            let sent = scope.spawn(|| send(&self.near, &offer)).join();
            is_sent.store(true, Relaxed);
            let arrived = receiver.join();
            let panicked = |_| anyhow::anyhow!("the load generator panicked");
            Ok((sent.map_err(panicked)??, arrived.map_err(panicked)??))
        })
    }

    /// Whether a rate passes.
    fn passes(&self, rate: f64, mark: &mut u32, trial: &Trial) -> Result<bool> {
        for _ in 0..trial.tries {
            *mark += 1;
            let (sent, arrived) = self.offer(rate, *mark, trial.time)?;
            let planned = rate * trial.time.as_secs_f64() * (1.0 - WARM_UP);
            if sent as f64 >= planned * trial.least && arrived as f64 >= sent as f64 * trial.least {
                return Ok(true);
            }
        }
        Ok(false)
    }
}

fn send(socket: &UdpSocket, offer: &Offer) -> Result<u64> {
    pin(NEAR);
    let mut payload = [0u8; PAYLOAD];
    payload[..4].copy_from_slice(&offer.mark.to_be_bytes());
    let mut part = libc::iovec { iov_base: payload.as_mut_ptr().cast(), iov_len: PAYLOAD };
    // SAFETY: a message header of zeros is valid: no address and no parts.
    let mut messages: [libc::mmsghdr; BATCH] = unsafe { std::mem::zeroed() };
    for message in &mut messages {
        (message.msg_hdr.msg_iov, message.msg_hdr.msg_iovlen) = (&raw mut part, 1);
    }
    let (mut sent, mut counted) = (0u64, 0);
    loop {
        let elapsed = offer.start.elapsed();
        if elapsed >= offer.time {
            return Ok(counted);
        }
        let due = (elapsed.as_secs_f64() * offer.rate) as u64;
        if due <= sent {
            std::thread::sleep(Duration::from_micros(50));
            continue;
        }
        let count = (due - sent).min(BATCH as u64) as u32;
        // SAFETY: the first `count` headers describe one part that lives as long.
        let done = unsafe { libc::sendmmsg(socket.as_raw_fd(), messages.as_mut_ptr(), count, 0) };
        let done = match u64::try_from(done) {
            Ok(done) => done,
            Err(_) => {
                let error = io::Error::last_os_error();
                // Datagrams that a full queue refuses count as sent and lost.
                ensure!(matches!(error.raw_os_error(), Some(libc::ENOBUFS | libc::ECONNREFUSED)), "sending: {error}");
                u64::from(count)
            }
        };
        sent += done;
        counted += if offer.counts() { done } else { 0 };
    }
}

/// Counts the datagrams that arrive in time. Late ones are read too, so that the next offer finds the queues empty.
fn count(socket: &UdpSocket, offer: &Offer, is_sent: &AtomicBool) -> Result<u64> {
    pin(FAR);
    let mut room = [[0u8; PAYLOAD]; BATCH];
    let mut parts = room.each_mut().map(|slot| libc::iovec { iov_base: slot.as_mut_ptr().cast(), iov_len: PAYLOAD });
    // SAFETY: as above.
    let mut messages: [libc::mmsghdr; BATCH] = unsafe { std::mem::zeroed() };
    for (message, part) in messages.iter_mut().zip(&mut parts) {
        (message.msg_hdr.msg_iov, message.msg_hdr.msg_iovlen) = (part, 1);
    }
    let (mut arrived, mut answer_at) = (0, offer.start);
    loop {
        // SAFETY: every header describes one part with room of its own, which lives as long.
        let got = unsafe {
            let headers = messages.as_mut_ptr();
            libc::recvmmsg(socket.as_raw_fd(), headers, BATCH as u32, libc::MSG_WAITFORONE, std::ptr::null_mut())
        };
        if got > 0 {
            let now = Instant::now();
            if now >= answer_at {
                // Nobody reads the answers, so one that is lost does no harm.
                let _ = socket.send(&[0]);
                answer_at = now + ANSWER_EVERY;
            }
            if offer.counts() {
                // Datagrams of the previous offer may arrive late.
                let is_of_it = |bytes: &&[u8; PAYLOAD]| bytes[..4] == offer.mark.to_be_bytes();
                arrived += room[..got as usize].iter().filter(is_of_it).count() as u64;
            }
            continue;
        }
        let error = io::Error::last_os_error();
        let is_silent = matches!(error.kind(), io::ErrorKind::WouldBlock | io::ErrorKind::TimedOut);
        ensure!(is_silent || error.kind() == io::ErrorKind::Interrupted, "receiving: {error}");
        if is_silent && is_sent.load(Relaxed) {
            return Ok(arrived);
        }
    }
}

/// The highest rate, in datagrams of 64 bytes a second, at which at least 99% arrive as fast as they are sent; 0 if no
/// rate passes.
pub(super) fn delivered(from: (&str, IpAddr), to: (&str, IpAddr)) -> Result<f64> {
    let pair = Pair::new(from, to)?;
    let mut mark = 0;
    find_rate(|rate, trial| pair.passes(rate, &mut mark, trial))
}

/// Searches for the highest rate that passes, and confirms how much of it can be sustained. Only a lost path gives 0.
fn find_rate(mut passes: impl FnMut(f64, &Trial) -> Result<bool>) -> Result<f64> {
    let (mut good, mut bad) = (0.0, FIRST);
    // A stall can fail one rate far below the limit, so the search ends only when the next fails too.
    loop {
        if passes(bad, &SEARCH)? {
            (good, bad) = (bad, bad * STEP);
        } else if passes(bad * STEP, &SEARCH)? {
            (good, bad) = (bad * STEP, bad * STEP * STEP);
        } else {
            break;
        }
    }
    for _ in 0..HALVINGS {
        let middle = f64::midpoint(good, bad);
        if passes(middle, &SEARCH)? {
            good = middle;
        } else {
            bad = middle;
        }
    }
    for rate in PARTS.map(|part| good * part).into_iter().filter(|rate| *rate > 0.0) {
        if passes(rate, &CONFIRM)? {
            return Ok(rate);
        }
    }
    Ok(0.0)
}

/// The round trip of each of a series of small datagrams, in microseconds. One that is not answered within
/// [`ANSWER_TIMEOUT`] counts as taking that long.
pub(super) fn round_trips(from: (&str, IpAddr), to: (&str, IpAddr), time: Duration) -> Result<Vec<f64>> {
    let pair = Pair::new(from, to)?;
    let is_over = AtomicBool::new(false);
    for socket in [&pair.near, &pair.far] {
        socket.set_read_timeout(Some(ANSWER_TIMEOUT))?;
    }
    std::thread::scope(|scope| {
        scope.spawn(|| {
            pin(FAR);
            let mut buffer = [0; PAYLOAD];
            while !is_over.load(Relaxed) {
                if let Ok(length) = pair.far.recv(&mut buffer) {
                    // The client asks again after a loss.
                    let _ = pair.far.send(&buffer[..length]);
                }
            }
        });
        // Use a separate thread, because programs that this thread starts later would inherit its pinning.
        let asking = scope.spawn(|| {
            pin(NEAR);
            ask(&pair.near, time)
        });
        let times = asking.join();
        is_over.store(true, Relaxed);
        let times = times.map_err(|_| anyhow::anyhow!("the load generator panicked"))?;
        ensure!(times.iter().any(|time| *time < ANSWER_TIMEOUT), "no answer came back");
        Ok(times.iter().map(|time| time.as_secs_f64() * 1e6).collect())
    })
}

fn ask(socket: &UdpSocket, time: Duration) -> Vec<Duration> {
    let (start, mut times) = (Instant::now(), Vec::new());
    while start.elapsed() < time {
        let asked = Instant::now();
        let number = (times.len() as u64).to_be_bytes();
        let mut buffer = [0; PAYLOAD];
        buffer[..8].copy_from_slice(&number);
        let _ = socket.send(&buffer);
        times.push(loop {
            match socket.recv(&mut buffer) {
                Ok(_) if buffer[..8] == number => break asked.elapsed(),
                // An answer to an earlier one.
                Ok(_) => {}
                Err(_) => break asked.elapsed().max(ANSWER_TIMEOUT),
            }
        });
    }
    times
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_netns_harness::timing::{MAX_WAIT, late};

    const TIME: Duration = Duration::from_millis(400);

    fn bind() -> UdpSocket {
        UdpSocket::bind((IpAddr::from([127, 0, 0, 1]), 0)).expect("a free port")
    }

    #[test]
    fn datagrams_over_loopback_are_counted() {
        let pair = Pair { near: bind(), far: bind() };
        pair.near.connect(pair.far.local_addr().expect("bound")).expect("a way");
        // A receiver that stalls as an offer ends misses its tail, but that does not happen every time.
        let mut offers = Vec::new();
        let is_counted = (1..=5).any(|mark| {
            let (sent, arrived) = pair.offer(10_000.0, mark, TIME).expect("an offer");
            offers.push((sent, arrived));
            sent > 2500 && arrived * 10 > sent * 9
        });
        if !is_counted {
            late(format_args!("no offer was carried in time; sent and arrived: {offers:?}"));
        }
    }

    #[test]
    fn receiver_counts_the_datagrams_of_its_offer_and_answers() {
        let pair = Pair { near: bind(), far: bind() };
        pair.near.connect(pair.far.local_addr().expect("bound")).expect("a way");
        pair.far.connect(pair.near.local_addr().expect("bound")).expect("a way");
        for mark in [1_u32, 2, 2].repeat(BATCH) {
            pair.near.send(&mark.to_be_bytes()).expect("room");
        }
        // The warm-up is over, and the offer outlasts the test.
        let time = 2 * MAX_WAIT;
        let start = Instant::now().checked_sub(time.mul_f64(WARM_UP)).expect("an earlier instant");
        pair.far.set_read_timeout(Some(IDLE_TIMEOUT)).expect("a socket");
        let arrived = count(&pair.far, &Offer { rate: 0.0, mark: 2, start, time }, &AtomicBool::new(true));
        assert_eq!(arrived.expect("a count"), 2 * BATCH as u64);
        pair.near.set_read_timeout(Some(MAX_WAIT)).expect("a socket");
        assert!(pair.near.recv(&mut [0; PAYLOAD]).is_ok());
    }

    #[test]
    fn rate_is_found_despite_a_stall_and_a_slower_machine_and_only_a_lost_way_has_none() {
        let found = |searched: f64, sustained: f64| {
            let limit = |trial: &Trial| if trial.time == SEARCH.time { searched } else { sustained };
            find_rate(|rate, trial| Ok(rate != FIRST * STEP && rate <= limit(trial))).expect("a rate")
        };
        assert!((95_000.0..=100_000.0).contains(&found(100_000.0, 100_000.0)));
        assert!((50_000.0..=60_000.0).contains(&found(100_000.0, 60_000.0)));
        assert_eq!([found(100_000.0, 0.0), found(0.0, 0.0)], [0.0; 2]);
    }

    #[test]
    fn answer_that_does_not_come_counts_as_a_long_one() {
        let (near, far) = (bind(), bind());
        near.connect(far.local_addr().expect("bound")).expect("a way");
        near.set_read_timeout(Some(ANSWER_TIMEOUT)).expect("a socket");
        far.set_read_timeout(Some(Duration::from_secs(1))).expect("a socket");
        let times = std::thread::scope(|scope| {
            scope.spawn(|| {
                let mut buffer = [0; PAYLOAD];
                for number in 0.. {
                    let Ok((length, from)) = far.recv_from(&mut buffer) else { break };
                    if number != 1 {
                        let _ = far.send_to(&buffer[..length], from);
                    }
                }
            });
            // Long enough for more than two, also where others than the missing one come late.
            ask(&near, Duration::from_secs(2))
        });
        if times.len() <= 2 {
            return late(format_args!("too few questions were asked: {times:?}"));
        }
        assert!(times[1] >= ANSWER_TIMEOUT, "{:?}", &times[..3]);
    }

    #[test]
    fn what_waits_in_a_queue_when_the_offer_ends_does_not_count() {
        let (pair, middle) = (Pair { near: bind(), far: bind() }, bind());
        let end = pair.far.local_addr().expect("bound");
        pair.near.connect(middle.local_addr().expect("bound")).expect("a way");
        middle.set_read_timeout(Some(Duration::from_secs(1))).expect("a socket");
        std::thread::scope(|scope| {
            // This relay loses nothing, but forwards only half of the datagrams in time.
            scope.spawn(|| {
                let mut buffer = [0; PAYLOAD];
                while let Ok(length) = middle.recv(&mut buffer) {
                    std::thread::sleep(Duration::from_millis(2));
                    let _ = middle.send_to(&buffer[..length], end);
                }
            });
            let (sent, arrived) = pair.offer(1000.0, 7, TIME).expect("an offer");
            // Of the 320 that count, at most 200 can pass in time.
            if arrived == 0 || sent <= 250 {
                return late(format_args!("the offer was held up: {arrived} of {sent}"));
            }
            assert!(arrived * 10 < sent * 8, "{arrived} of {sent}");
        });
    }
}
