//! Feeds systemd's watchdog (sd_notify(3)) from the threads that carry requests, so that a proxy is restarted when they hang.

use std::time::Duration;

use sd_notify::NotifyState;
use tokio::task::JoinHandle;

use super::successor::SuccessorProcess;

const FEED_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct SystemdWatchdog {
    feeder: JoinHandle<()>,
}

impl SystemdWatchdog {
    pub(super) fn start() -> Self {
        Self { feeder: tokio::spawn(feed()) }
    }

    /// Makes a successor the unit's main process, which is the only one that systemd listens to.
    pub(super) async fn hand_over(self, successor: SuccessorProcess) {
        self.feeder.abort();
        let _ = self.feeder.await;

        let _ = sd_notify::notify(&[NotifyState::Watchdog, NotifyState::MainPid(successor.pid)]);
    }
}

async fn feed() {
    // `WATCHDOG_PID` is ignored, because it names the unit's first process.
    if std::env::var_os("WATCHDOG_USEC").is_none() {
        return;
    }

    loop {
        tokio::time::sleep(FEED_INTERVAL).await;
        let _ = sd_notify::notify(&[NotifyState::Watchdog]);
    }
}
