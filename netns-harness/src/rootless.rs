//! Labs without root, in a user namespace that has its own network and its own `/run` (user_namespaces(7)).
//!
//! All of a user's commands share one such namespace, so `exec` and `clean` find what `up` or a killed run has left. A *holder*
//! process keeps it while it has a lab or a command in it. Commands find the holder at an abstract socket, which cannot go stale.

use anyhow::{Context as _, Result, ensure};
use std::fs::{self, File};
use std::io::{self, Read as _, Write as _};
use std::os::fd::AsRawFd as _;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixListener, UnixStream};
use std::time::{Duration, Instant};

use crate::netns::{check, ip};
use crate::timing::MAX_WAIT;
use crate::{state, wait_for};

/// How often the holder looks whether it is still needed.
const POLL_MS: libc::c_int = 500;
/// How long a new holder waits for its first command.
const FIRST_COMMAND_WITHIN: Duration = Duration::from_secs(5);

/// A connection to this user's holder, which stays for as long as the connection does.
#[derive(Debug)]
pub struct Holder {
    connection: UnixStream,
    pid: u32,
}

impl Holder {
    /// Connects to the holder, if one runs.
    pub fn find() -> Result<Option<Holder>> {
        let Ok(mut connection) = UnixStream::connect_addr(&address()?) else { return Ok(None) };
        ensure!(is_own(&connection), "another user has taken the socket @{}; `ss -xlp` shows who", socket_name());

        // A holder that is just ending sends nothing.
        let mut pid = [0; 4];
        connection.set_read_timeout(Some(MAX_WAIT))?;
        Ok(connection.read_exact(&mut pid).ok().map(|()| Holder { connection, pid: u32::from_ne_bytes(pid) }))
    }

    /// Moves this process into the holder's namespaces for good. The process must have no other thread.
    pub fn enter(self) -> Result<()> {
        // The kernel still counts a thread for a moment after it was joined.
        wait_for("other threads to end", MAX_WAIT, || {
            (fs::read_dir("/proc/self/task").ok()?.count() == 1).then_some(())
        })?;

        let directory = std::env::current_dir()?;
        for kind in ["user", "net", "mnt"] {
            let path = format!("/proc/{}/ns/{kind}", self.pid);
            let namespace = File::open(&path).with_context(|| format!("opening {path}"))?;
            // SAFETY: setns takes an open descriptor and no pointers.
            check(unsafe { libc::setns(namespace.as_raw_fd(), 0) }).with_context(|| format!("entering {path}"))?;
        }
        std::mem::forget(self.connection);
        std::env::set_current_dir(&directory).with_context(|| format!("the lab cannot see {}", directory.display()))
    }
}

/// Makes this process the holder, unless there is one. It moves to the background once it is ready.
pub fn hold() -> Result<()> {
    let listener = match UnixListener::bind_addr(&address()?) {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => return Ok(()),
        bound => bound?,
    };
    listener.set_nonblocking(true)?;
    isolate()?;
    ip("link set lo up")?;
    // SAFETY: the process has a single thread, or it could not have made a user namespace.
    check(unsafe { libc::daemon(0, 0) })?;

    let start = Instant::now();
    let mut commands: Vec<UnixStream> = Vec::new();
    while !commands.is_empty() || !state::labs().is_empty() || start.elapsed() < FIRST_COMMAND_WITHIN {
        let mut waiting = libc::pollfd { fd: listener.as_raw_fd(), events: libc::POLLIN, revents: 0 };
        // SAFETY: the pointer is to one live value.
        unsafe { libc::poll(&mut waiting, 1, POLL_MS) };
        if let Ok((mut command, _)) = listener.accept()
            && is_own(&command)
            && command.write_all(&std::process::id().to_ne_bytes()).is_ok()
        {
            command.set_nonblocking(true)?;
            commands.push(command);
        }
        commands
            .retain_mut(|command| command.read(&mut [0]).is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock));
    }
    Ok(())
}

/// Makes this process root of a new user namespace, with an empty network and an empty `/run`.
pub fn isolate() -> Result<()> {
    let user = own_user();
    // SAFETY: getegid has no preconditions.
    let group = unsafe { libc::getegid() };
    // SAFETY: unshare takes no pointers.
    check(unsafe { libc::unshare(libc::CLONE_NEWUSER) }).context("making a user namespace")?;
    for (file, text) in
        [("setgroups", "deny".to_owned()), ("uid_map", format!("0 {user} 1")), ("gid_map", format!("0 {group} 1"))]
    {
        fs::write(format!("/proc/self/{file}"), text).with_context(|| format!("writing {file} of a user namespace"))?;
    }

    unshare_network_and_mounts()?;
    let tmpfs = c"tmpfs".as_ptr();
    // SAFETY: all strings end with a zero and outlive the call.
    check(unsafe { libc::mount(tmpfs, c"/run".as_ptr(), tmpfs, 0, c"mode=755".as_ptr().cast()) })
        .context("mounting /run")
}

/// Moves this process to an empty network, and keeps its later mounts from the rest of the machine.
pub fn unshare_network_and_mounts() -> Result<()> {
    // SAFETY: unshare takes no pointers.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET | libc::CLONE_NEWNS) }).context("making a network namespace")?;
    let none = std::ptr::null();
    // SAFETY: a change of propagation reads only the path, which ends with a zero.
    check(unsafe { libc::mount(none, c"/".as_ptr(), none, libc::MS_SLAVE | libc::MS_REC, none.cast()) })
        .context("changing mounts")
}

/// Whether this process is in a user namespace, where root has no rights over the machine.
pub fn is_inside() -> bool {
    mapped_users() < u64::from(u32::MAX)
}

/// Whether root is the only user, as in the holder's namespace. No package can be installed there.
pub fn has_only_root() -> bool {
    mapped_users() == 1
}

fn mapped_users() -> u64 {
    let Ok(map) = fs::read_to_string("/proc/self/uid_map") else { return u32::MAX.into() };
    map.lines().filter_map(|line| line.split_whitespace().nth(2)?.parse::<u64>().ok()).sum()
}

fn own_user() -> libc::uid_t {
    // SAFETY: geteuid has no preconditions.
    unsafe { libc::geteuid() }
}

fn socket_name() -> String {
    format!("overlay-lab-{}", own_user())
}

fn address() -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(socket_name())
}

/// Whether the other end belongs to this user. Anybody can bind or call an abstract socket.
fn is_own(connection: &UnixStream) -> bool {
    peer_credentials(connection).is_some_and(|peer| peer.uid == own_user())
}

/// The process, user and group at the other end of a connection.
pub(crate) fn peer_credentials(connection: &UnixStream) -> Option<libc::ucred> {
    let mut peer = libc::ucred { pid: 0, uid: 0, gid: 0 };
    let mut length = size_of::<libc::ucred>() as libc::socklen_t;
    // SAFETY: both pointers are to live values, and the length is that of the first.
    let result = unsafe {
        libc::getsockopt(
            connection.as_raw_fd(),
            libc::SOL_SOCKET,
            libc::SO_PEERCRED,
            (&raw mut peer).cast(),
            &mut length,
        )
    };
    (result == 0).then_some(peer)
}
