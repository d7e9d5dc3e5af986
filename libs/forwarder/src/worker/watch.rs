//! Waits for a worker's descriptors. The kernel keeps the set (`epoll`), so the cost of a sleep depends on how many are
//! ready and not on how many are watched.

use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};
use std::time::{Duration, Instant};

use super::inbound::ReadySockets;
use super::polling::BusyPoller;

/// Descriptors that may wait to become writable at once: the UDP and raw sockets of both families, the lane's own, and the packet socket.
const MAX_OUTPUTS: usize = 11;
/// Descriptors watched at most: the wake-up, the device, UDP and raw sockets.
const MAX_EVENTS: usize = 10;
/// The tokens of epoll events.
const WAKE: u64 = 0;
const DEVICE: u64 = 1;
const FIRST_SOCKET: u64 = 2;

/// The descriptors that were ready at the end of a sleep.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct WakeEvents {
    /// A command waits.
    pub(super) by_command: bool,
    /// The device has packets, or has vanished.
    pub(super) by_device: bool,
    /// The receiving sockets that are readable.
    pub(super) sockets: ReadySockets,
}

/// The descriptors of one worker.
#[derive(Debug)]
pub(super) struct EpollWatch {
    epoll: OwnedFd,
    /// The device's queue, while it wakes.
    device: Option<RawFd>,
    pub(super) polling: BusyPoller,
}

impl EpollWatch {
    /// Watches the wake-up descriptor and the receiving sockets, which are identified by their index in `sockets`.
    ///
    /// # Errors
    /// When no descriptor is left.
    pub(super) fn new(wake: RawFd, sockets: impl Iterator<Item = RawFd>) -> io::Result<Self> {
        // SAFETY: takes its argument by value; the new descriptor is owned by nothing else.
        let epoll = unsafe {
            let fd = libc::epoll_create1(libc::EPOLL_CLOEXEC);
            if fd < 0 {
                return Err(io::Error::last_os_error());
            }
            OwnedFd::from_raw_fd(fd)
        };
        let watch = Self { epoll, device: None, polling: BusyPoller::default() };
        watch.control(libc::EPOLL_CTL_ADD, wake, WAKE, libc::EPOLLIN)?;
        for (fd, name) in sockets.zip(FIRST_SOCKET..) {
            watch.control(libc::EPOLL_CTL_ADD, fd, name, libc::EPOLLIN)?;
        }
        Ok(watch)
    }

    fn control(&self, operation: libc::c_int, fd: RawFd, name: u64, events: libc::c_int) -> io::Result<()> {
        let mut event = libc::epoll_event { events: events as u32, u64: name };
        // SAFETY: the event lives through the call.
        let result = unsafe { libc::epoll_ctl(self.epoll.as_raw_fd(), operation, fd, &mut event) };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Watches this queue of the device and no other.
    fn watch_device(&mut self, device: Option<RawFd>) {
        if self.device == device {
            return;
        }
        if let Some(fd) = self.device.take() {
            let _ = self.control(libc::EPOLL_CTL_DEL, fd, DEVICE, 0);
        }
        // One that could not be added is tried again at the next sleep.
        self.device = device.filter(|fd| self.control(libc::EPOLL_CTL_ADD, *fd, DEVICE, libc::EPOLLIN).is_ok());
    }

    /// Forgets the device's queue before it is closed, because its descriptor number may be reused.
    pub(super) fn forget_device(&mut self) {
        self.device = None;
    }

    /// Sleeps until a descriptor is readable, one of `outputs` is writable, or the timeout expires. `fine` timeouts are
    /// accurate to the microsecond, others to the millisecond.
    pub(super) fn sleep(
        &mut self,
        device: Option<RawFd>,
        outputs: impl Iterator<Item = RawFd>,
        longest: Duration,
        is_fine: bool,
    ) -> WakeEvents {
        let mut polled =
            [libc::pollfd { fd: self.epoll.as_raw_fd(), events: libc::POLLIN, revents: 0 }; MAX_OUTPUTS + 1];
        let mut count = 1;
        for (slot, fd) in polled[1..].iter_mut().zip(outputs) {
            *slot = libc::pollfd { fd, events: libc::POLLOUT, revents: 0 };
            count += 1;
        }
        let is_blocked = count > 1;
        self.watch_device(device);
        let mut milliseconds = libc::c_int::try_from(longest.as_millis()).unwrap_or(libc::c_int::MAX);
        if is_blocked || is_fine {
            let longest =
                libc::timespec { tv_sec: longest.as_secs() as libc::time_t, tv_nsec: longest.subsec_nanos().into() };
            // SAFETY: `polled` holds `count` entries, it and the time live through the call, and no mask is given.
            unsafe { libc::ppoll(polled.as_mut_ptr(), count, &longest, std::ptr::null()) };
            milliseconds = 0;
        }
        let mut events = [libc::epoll_event { events: 0, u64: 0 }; MAX_EVENTS];
        let (began, mut count) = (Instant::now(), 0);
        if milliseconds > 0 && self.polling.is_worthwhile(began) {
            count = self.wait(&mut events, 0);
            while count == 0 && began.elapsed() < self.polling.limit {
                std::thread::yield_now();
                count = self.wait(&mut events, 0);
            }
            self.polling.handle_poll(began.elapsed(), began);
        }
        if count == 0 {
            count = self.wait(&mut events, milliseconds);
        }
        self.polling.handle_wait(began.elapsed());
        let mut woken = WakeEvents { by_command: false, by_device: false, sockets: ReadySockets::NONE };
        for event in &events[..count] {
            match event.u64 {
                WAKE => woken.by_command = true,
                DEVICE => woken.by_device = true,
                socket => woken.sockets.set((socket - FIRST_SOCKET) as usize),
            }
        }
        woken
    }

    /// Waits for events, and returns their number.
    fn wait(&self, events: &mut [libc::epoll_event; MAX_EVENTS], milliseconds: libc::c_int) -> usize {
        // SAFETY: the events live through the call, and their number is given.
        let count = unsafe {
            libc::epoll_wait(self.epoll.as_raw_fd(), events.as_mut_ptr(), MAX_EVENTS as libc::c_int, milliseconds)
        };
        usize::try_from(count).unwrap_or(0)
    }
}
