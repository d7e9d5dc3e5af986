//! Saves the membership whenever it changes, and retries until it is on disk. It does the same for a boot epoch that
//! could not be written at the start. Nothing waits for it.
//!
//! The *boot epoch* is a saved number that tells a host's runs apart in gossip.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;

use super::saved::SavedMembership;
use super::store::MembershipStore;
use crate::health::events::EventLog;
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::state::settings::DaemonSettings;
use crate::storage::{BootEpoch, save_boot_epoch};

/// How long to wait before a write that failed is tried again.
const RETRY: Duration = Duration::from_secs(2);

/// Saves the newest value of `updates` until `stop` turns true.
pub(crate) async fn keep(
    events: EventLog,
    problem_table: Arc<ProblemTable>,
    store: MembershipStore,
    mut updates: watch::Receiver<Option<SavedMembership>>,
    mut stop: watch::Receiver<bool>,
) {
    let mut is_unwritten = false;
    loop {
        tokio::select! {
            biased;
            changed = updates.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(RETRY), if is_unwritten => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let newest = updates.borrow_and_update().clone();
        let Some(newest) = newest else { continue };
        let writer = store.clone();
        let written = tokio::task::spawn_blocking(move || writer.save(newest)).await;
        let error = written.ok().and_then(Result::err).map(|error| error.to_api());
        is_unwritten = error.is_some();
        let before = problem_table.set_unsaved(ProblemSource::MembershipSaver, error.as_ref());
        if before.is_empty()
            && let Some(error) = &error
        {
            events.warn("state-not-saved", None, error.why.clone());
        }
    }
}

/// Retries saving the boot epoch until it succeeds or `stop` turns true, and reports a problem meanwhile.
pub(crate) async fn save_epoch(
    events: EventLog,
    problem_table: Arc<ProblemTable>,
    settings: Arc<DaemonSettings>,
    epoch: BootEpoch,
    mut stop: watch::Receiver<bool>,
) {
    let Some(error) = epoch.unsaved else { return };
    events.warn("state-not-saved", None, error.why.clone());
    problem_table.set_unsaved(ProblemSource::Epoch, Some(&error));
    loop {
        tokio::select! {
            biased;
            _ = stop.wait_for(|stop| *stop) => return,
            () = tokio::time::sleep(RETRY) => {}
        }
        let directory = settings.config.load().paths.state_dir.clone();
        let written = tokio::task::spawn_blocking(move || save_boot_epoch(&directory, epoch.value)).await;
        if matches!(written, Ok(Ok(()))) {
            problem_table.set_unsaved(ProblemSource::Epoch, None);
            return;
        }
    }
}
