//! The descriptors that pass from a daemon to its successor, by name.
//!
//! Whatever is opened through [`DescriptorStore`] is taken from a predecessor if that had one of the same name. A name therefore holds
//! every setting that went into the descriptor, and neighbouring releases must agree on it.

use std::collections::BTreeMap;
use std::io;
use std::net::{Shutdown, SocketAddr, TcpListener};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::Mutex;
use socket2::SockRef;

/// How the names of socket files begin. The path follows.
const FILE: &str = "file:";
/// The length of a listener's queue, in connections. They wait there during a take-over.
const BACKLOG: i32 = 1024;

/// How long a descriptor is needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DescriptorLifetime {
    /// As long as any daemon runs, also in standby.
    Daemon,
    /// While the host runs as a member.
    Member,
}

/// A copy of each lasting descriptor. Socket files are removed with their descriptors.
#[derive(Debug, Default)]
pub(crate) struct DescriptorStore {
    entries: Mutex<BTreeMap<String, StoredDescriptor>>,
    /// Whether another daemon may need the socket files.
    are_files_shared: AtomicBool,
}

#[derive(Debug)]
struct StoredDescriptor {
    fd: OwnedFd,
    /// `None` for a predecessor's that nothing has asked for.
    lifetime: Option<DescriptorLifetime>,
}

impl DescriptorStore {
    /// Takes a predecessor's descriptors.
    pub(crate) fn inherit(&self, descriptors: impl IntoIterator<Item = (String, OwnedFd)>) {
        self.entries
            .lock()
            .extend(descriptors.into_iter().map(|(name, fd)| (name, StoredDescriptor { fd, lifetime: None })));
    }

    /// A copy of the descriptor with this name, if there is one.
    pub(crate) fn get(&self, name: &str, lifetime: DescriptorLifetime) -> Option<OwnedFd> {
        let mut entries = self.entries.lock();
        let entry = entries.get_mut(name)?;
        entry.lifetime = Some(lifetime);
        entry.fd.try_clone().ok()
    }

    /// Keeps a descriptor open.
    pub(crate) fn keep(&self, name: String, lifetime: DescriptorLifetime, fd: OwnedFd) {
        self.entries.lock().insert(name, StoredDescriptor { fd, lifetime: Some(lifetime) });
    }

    /// Keeps a copy of a descriptor for a successor.
    pub(crate) fn insert(&self, name: &str, lifetime: DescriptorLifetime, fd: BorrowedFd<'_>) {
        match fd.try_clone_to_owned() {
            Ok(fd) => self.keep(name.to_owned(), lifetime, fd),
            Err(error) => tracing::warn!(name, cause = %error, "a successor cannot be given this descriptor"),
        }
    }

    /// The descriptor with this name, or else the one that `open` returns.
    ///
    /// # Errors
    /// Those of `open`.
    pub(crate) fn open<T: From<OwnedFd> + AsFd, E>(
        &self,
        name: &str,
        lifetime: DescriptorLifetime,
        open: impl FnOnce() -> Result<T, E>,
    ) -> Result<T, E> {
        match self.get(name, lifetime) {
            Some(fd) => Ok(fd.into()),
            None => open().inspect(|opened| self.insert(name, lifetime, opened.as_fd())),
        }
    }

    /// Like [`Self::open`], for a socket that listens at a path.
    ///
    /// # Errors
    /// Those of `bind`.
    pub(crate) fn listen_at<E>(
        &self,
        path: &Path,
        lifetime: DescriptorLifetime,
        bind: impl FnOnce() -> Result<UnixListener, E>,
    ) -> Result<UnixListener, E> {
        let name = format!("{FILE}{}", path.display());
        // The predecessor's file may be in the file system of another container.
        if !path.exists() {
            self.entries.lock().remove(&name);
        }
        self.open(&name, lifetime, bind)
    }

    /// The non-blocking TCP listener of a server. One that the server had at another address stops listening, also in the predecessor,
    /// because it may hold the same port.
    ///
    /// # Errors
    /// When the address cannot be bound.
    pub(crate) fn listen(&self, server: &str, address: SocketAddr) -> io::Result<TcpListener> {
        let (family, name) = (format!("tcp/{server}/"), format!("tcp/{server}/{address}"));
        let listener = self.open(&name, DescriptorLifetime::Member, || {
            for (_, former) in self.entries.lock().iter().filter(|(name, _)| name.starts_with(&family)) {
                // It fails only for a socket that does not listen.
                let _ = SockRef::from(&former.fd).shutdown(Shutdown::Both);
            }
            TcpListener::bind(address)
        })?;
        // A successor that failed may have shut it down.
        SockRef::from(&listener).listen(BACKLOG)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }

    /// The ports of all TCP listeners.
    pub(crate) fn listening_ports(&self) -> Vec<u16> {
        let entries = self.entries.lock();
        let listeners = entries.iter().filter(|(name, _)| name.starts_with("tcp/"));
        listeners
            .filter_map(|(_, entry)| Some(SockRef::from(&entry.fd).local_addr().ok()?.as_socket()?.port()))
            .collect()
    }

    /// Copies of all descriptors.
    ///
    /// # Errors
    /// When no descriptor is left.
    pub(crate) fn copies(&self) -> io::Result<Vec<(String, OwnedFd)>> {
        self.entries.lock().iter().map(|(name, entry)| Ok((name.clone(), entry.fd.try_clone()?))).collect()
    }

    /// Leaves the socket files in place from now on, because another daemon may be serving them.
    pub(crate) fn share_files(&self) {
        self.are_files_shared.store(true, Relaxed);
    }

    /// Undoes [`Self::share_files`].
    pub(crate) fn own_files(&self) {
        self.are_files_shared.store(false, Relaxed);
    }

    /// Closes a predecessor's descriptors that this daemon's settings have no use for.
    pub(crate) fn close_unused(&self) {
        self.close(|lifetime| lifetime.is_none());
    }

    /// Closes all but those that a daemon in standby needs.
    pub(crate) fn close_members(&self) {
        self.close(|lifetime| lifetime != Some(DescriptorLifetime::Daemon));
    }

    fn close(&self, is_chosen: impl Fn(Option<DescriptorLifetime>) -> bool) {
        let mut entries = self.entries.lock();
        // All files go before any lock does.
        for (name, _) in entries.iter().filter(|(_, entry)| is_chosen(entry.lifetime)) {
            if let Some(path) = name.strip_prefix(FILE).filter(|_| !self.are_files_shared.load(Relaxed)) {
                // It may be gone already, with its directory.
                let _ = std::fs::remove_file(path);
            }
        }
        entries.retain(|_, entry| !is_chosen(entry.lifetime));
    }

    /// Closes all of them.
    pub(crate) fn close_all(&self) {
        self.close(|_| true);
    }
}

impl Drop for DescriptorStore {
    fn drop(&mut self) {
        self.close_all();
    }
}

#[cfg(test)]
mod tests {
    use std::net::TcpStream;

    use super::*;

    fn successor_of(predecessor: &DescriptorStore) -> DescriptorStore {
        let successor = DescriptorStore::default();
        successor.inherit(predecessor.copies().unwrap());
        successor
    }

    #[test]
    fn connection_that_waits_is_accepted_by_the_successor() {
        let (old, any) = (DescriptorStore::default(), SocketAddr::from(([127, 0, 0, 1], 0)));
        let client = TcpStream::connect(old.listen("http", any).unwrap().local_addr().unwrap()).unwrap();
        let new = successor_of(&old);
        drop(old);
        let listener = new.listen("http", any).unwrap();
        listener.set_nonblocking(false).unwrap();
        assert_eq!(listener.accept().unwrap().1, client.local_addr().unwrap());
    }

    #[test]
    fn server_moves_to_all_addresses_of_its_port_and_back() {
        let free = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let old = DescriptorStore::default();
        old.listen("metrics", free).unwrap();
        let (new, wider) = (successor_of(&old), SocketAddr::from(([0, 0, 0, 0], free.port())));
        assert!(new.listen("other", wider).is_err(), "the port is in use");
        new.listen("metrics", wider).unwrap();
        drop(new);
        old.listen("metrics", free).unwrap();
        TcpStream::connect(free).unwrap();
    }

    #[test]
    fn socket_file_goes_with_the_daemon_that_owns_it() {
        let directory = tempfile::tempdir().unwrap();
        let (old, path) = (DescriptorStore::default(), directory.path().join("socket"));
        old.listen_at(&path, DescriptorLifetime::Daemon, || UnixListener::bind(&path)).unwrap();
        let new = successor_of(&old);
        old.share_files();
        drop(old);
        new.listen_at(&path, DescriptorLifetime::Daemon, || UnixListener::bind(&path)).expect("it is not bound again");
        new.close_members();
        assert!(path.exists());
        drop(new);
        assert!(!path.exists());
    }
}
