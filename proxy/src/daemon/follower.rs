//! The loop that long-polls the daemon for new tables. While the daemon is away, the tables stay as they are.

use std::path::{Path, PathBuf};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use std::{io, thread};

use overlay_control::{Call, ControlError};

use super::connection::ControlConnection;
use crate::shared::SharedState;

const RETRY_AFTER: Duration = Duration::from_millis(100);

/// The source of the active tables.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TablesOrigin {
    Nothing,
    Disk,
    Daemon,
    /// The daemon has said that this host no longer runs this proxy.
    Unneeded,
}

/// The part of following the daemon that differs between sites and the mesh.
pub(super) trait TablesSubscriber: Send + 'static {
    type Watch: Call;

    /// The file beside the control socket that exists while the host should run this proxy.
    const NEEDED_FILE: &str;

    /// The request for anything newer than the active tables.
    fn watch(&self) -> Self::Watch;

    fn handle_update(&mut self, update: <Self::Watch as Call>::Answer);

    /// Called before the first update after a failure. That update may come from another daemon.
    fn handle_reconnect(&mut self) {}

    /// Called after each failed attempt while the daemon is away.
    fn handle_outage(&mut self) {}

    /// Called when the host no longer wants this proxy.
    fn handle_unneeded(&mut self);

    /// Does the periodic work, after every attempt.
    fn sweep(&mut self);

    /// Whether it wants no more updates.
    fn is_finished(&self) -> bool {
        false
    }
}

/// The time of the next request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum NextPoll {
    Now,
    AfterPause,
    Never,
}

pub(super) struct DaemonFollower<S> {
    shared: &'static SharedState,
    connection: ControlConnection,
    needed_file: PathBuf,
    subscriber: S,
    /// Whether the last request has failed.
    has_failed: bool,
}

impl<S: TablesSubscriber> DaemonFollower<S> {
    pub(super) fn new(shared: &'static SharedState, socket: &Path, subscriber: S) -> Self {
        let needed_file = socket.with_file_name(S::NEEDED_FILE);
        Self { shared, connection: ControlConnection::new(socket), needed_file, subscriber, has_failed: false }
    }

    pub(super) fn spawn(self) -> io::Result<()> {
        thread::Builder::new().name("tables".into()).spawn(move || self.run())?;
        Ok(())
    }

    fn run(mut self) {
        loop {
            match self.poll() {
                NextPoll::Now => {}
                NextPoll::AfterPause => thread::sleep(RETRY_AFTER),
                NextPoll::Never => return,
            }
        }
    }

    /// Makes one request, which the daemon holds for a few seconds if it has no update.
    pub(super) fn poll(&mut self) -> NextPoll {
        let next = match self.connection.call(self.subscriber.watch()) {
            Ok(update) => self.handle_update(update),
            Err(error) => self.handle_error(&error),
        };

        self.subscriber.sweep();
        next
    }

    fn handle_update(&mut self, update: <S::Watch as Call>::Answer) -> NextPoll {
        if self.has_failed {
            self.has_failed = false;
            self.subscriber.handle_reconnect();
        }
        if self.shared.is_daemon_away.swap(false, Relaxed) {
            tracing::info!("overlayd answers again");
        }

        self.subscriber.handle_update(update);
        if self.subscriber.is_finished() { NextPoll::Never } else { NextPoll::Now }
    }

    fn handle_error(&mut self, error: &ControlError) -> NextPoll {
        let is_first_failure = !self.has_failed;
        self.has_failed = true;

        match error {
            // A take-over closes the connection once.
            ControlError::Closed if is_first_failure => return NextPoll::Now,
            // The host has left its cluster.
            ControlError::Api(_) if !self.needed_file.exists() => self.subscriber.handle_unneeded(),
            _ => {}
        }
        if self.subscriber.is_finished() {
            return NextPoll::Never;
        }

        if !self.shared.is_daemon_away.swap(true, Relaxed) {
            tracing::warn!(%error, why = error.to_api().why, "overlayd does not answer; the tables stay as they are");
        }
        self.subscriber.handle_outage();
        NextPoll::AfterPause
    }
}
