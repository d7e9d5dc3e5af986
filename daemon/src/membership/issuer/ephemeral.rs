//! Removes the short-lived hosts that have stayed silent.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode, first_names};
use overlay_routing::gossip::{AbsenceTracker, MemberView, OverdueMembers};
use overlay_wire::HostId;
use tokio::sync::oneshot;

use super::IssuerTask;
use crate::changes::director_handle::MembershipChange;
use crate::membership::refusals::refused;
use crate::storage::StateDir;

/// The file with the ids of the members that are gone, one on each line.
const FILE: &str = "absent-hosts";
const MAX_FILE_BYTES: u64 = 1 << 20;

/// The issuer's watch over short-lived hosts.
#[derive(Debug, Default)]
pub(crate) struct EphemeralWatch {
    absences: AbsenceTracker,
    /// The contents of the file.
    saved: BTreeSet<HostId>,
    /// The reason why overdue hosts are still members.
    pub(super) problem: Option<Problem>,
}

impl EphemeralWatch {
    /// Continues the last run's watch. Without a readable file, the members have to show again that those hosts are gone.
    pub(crate) fn load(directory: &StateDir) -> Self {
        let bytes = directory.read(FILE, MAX_FILE_BYTES).ok().flatten().unwrap_or_default();
        let saved: BTreeSet<HostId> = String::from_utf8_lossy(&bytes).lines().flat_map(str::parse).collect();
        Self { absences: AbsenceTracker::restore(saved.clone()), saved, problem: None }
    }

    /// Writes the file if it is outdated. After a failure, the next call tries again.
    async fn save(&mut self, members: &[MemberView], directory: Arc<StateDir>) {
        let gone = self.absences.gone(members);
        if gone == self.saved {
            return;
        }

        let text = gone.iter().fold(String::new(), |text, host| text + &host.to_string() + "\n");
        let written = tokio::task::spawn_blocking(move || directory.replace(FILE, text.as_bytes())).await;
        if matches!(written, Ok(Ok(()))) {
            self.saved = gone;
        }
    }
}

impl IssuerTask {
    /// Removes those that are due, and reports those that have to stay.
    pub(super) async fn watch_ephemeral_hosts(&mut self) {
        let view = self.gossip_view.view.load_full();
        let mut overdue = OverdueMembers::default();
        let is_silent = |member: &MemberView| member.ephemeral_timeout().is_some() && !member.state.is_reachable();
        // A host that has answered again must leave the file.
        if view.members.iter().any(is_silent) || !self.ephemeral.saved.is_empty() {
            let (answer, answered) = oneshot::channel();
            self.send_to_director(MembershipChange::Members(answer)).await;
            // Without an answer the daemon is stopping, and the file has to stay as it is.
            let Ok(members) = answered.await else { return };
            overdue = self.ephemeral.absences.observe(&members, Instant::now());
            self.ephemeral.save(&members, Arc::clone(self.store.directory())).await;
        }

        let kept = |hosts: &[HostId], why: String, next: String| {
            let members = view.members.iter().filter(|member| hosts.contains(&member.host));
            let what = format!(
                "these short-lived hosts are silent and were not removed: {}",
                first_names(members.map(|member| &member.name))
            );
            Problem { code: ProblemCode::EphemeralKept.into(), what, why, next }
        };

        let mut problem = (!overdue.doubtful.is_empty()).then(|| {
            let why = "no majority of the members has answered since they fell silent, and no host has joined, so this issuer may be the one that is cut off";
            kept(&overdue.doubtful, why.to_owned(), "if they are gone, run `overlayctl node rm NAME --retired` for each".to_owned())
        });
        // An issuer with an outdated key leaves it to the one that has the newest.
        if !overdue.gone.is_empty()
            && self.issuer_with_newest_key().is_ok()
            && let Err(error) = self.remove_ephemeral(&overdue.gone).await
        {
            problem = Some(kept(&overdue.gone, error.why, error.next));
        }

        if problem != self.ephemeral.problem {
            self.ephemeral.problem = problem;
            self.publish();
        }
    }

    /// Whether a member may be removed without a revocation.
    pub(super) fn is_removable(&self, host: HostId) -> bool {
        let is_ephemeral = self.gossip_view.view.load().member(host).and_then(MemberView::ephemeral_timeout).is_some();
        is_ephemeral && self.check_removal().is_ok()
    }

    pub(super) async fn remove_ephemeral(&mut self, hosts: &[HostId]) -> Result<(), ApiError> {
        self.check_removal()?;
        self.refresh_cluster_state().await;
        let records = self.issuer()?.removal_records(hosts).map_err(|error| refused(&error))?;
        self.send_to_director(MembershipChange::PublishAuthority(records)).await;
        self.sync_ledger().await;
        Ok(())
    }

    fn check_removal(&self) -> Result<(), ApiError> {
        if let Some(twin) = self.issuer_with_newest_key()?.twin() {
            let name = self.gossip_view.name_of(twin, &self.peer_table);
            return Err(ApiError::new(
                Code::Conflict,
                "no host was removed",
                format!("{name} gives out the same serial numbers as this issuer"),
                "remove one of the two issuers",
            ));
        }

        Ok(())
    }
}
