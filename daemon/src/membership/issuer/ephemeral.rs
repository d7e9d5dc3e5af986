//! Removes the short-lived hosts that have stayed silent.

use std::time::Instant;

use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode, first_names};
use overlay_definitions::older;
use overlay_routing::gossip::{Absences, MemberView, Overdue};
use overlay_wire::HostId;
use tokio::sync::oneshot;

use super::IssuerTask;
use crate::changes::director_handle::MembershipChange;
use crate::membership::refusals::refused;

/// The issuer's watch over short-lived hosts.
#[derive(Debug, Default)]
pub(crate) struct EphemeralWatch {
    absences: Absences,
    /// The reason why overdue hosts are still members.
    pub(super) problem: Option<Problem>,
}

impl IssuerTask {
    /// Removes those that are due, and reports those that have to stay.
    pub(super) async fn watch_ephemeral_hosts(&mut self) {
        let view = self.gossip_view.view.load_full();
        let mut overdue = Overdue::default();
        if view.members.iter().any(|member| member.ephemeral_timeout().is_some() && !member.state.is_reachable()) {
            let (answer, answered) = oneshot::channel();
            self.send_to_director(MembershipChange::Members(answer)).await;
            overdue = self.ephemeral.absences.observe(&answered.await.unwrap_or_default(), Instant::now());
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
            let why = "no majority of the members has answered since they fell silent, so this issuer may be the one that is cut off";
            kept(&overdue.doubtful, why.to_owned(), "if they are gone, run `overlayctl node rm NAME --retired` for each".to_owned())
        });
        // An issuer with an outdated key leaves it to the one that has the newest.
        if !overdue.gone.is_empty()
            && self.signer().is_ok()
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
        self.listen().await;
        let records = self.issuer()?.removal_records(hosts).map_err(|error| refused(&error))?;
        self.send_to_director(MembershipChange::PublishAuthority(records)).await;
        self.follow().await;
        Ok(())
    }

    fn check_removal(&self) -> Result<(), ApiError> {
        let refusal = |why: String, next: &str| Err(ApiError::new(Code::Conflict, "no host was removed", why, next));
        if let Some(twin) = self.signer()?.twin() {
            let name = self.gossip_view.name_of(twin, &self.peer_table);
            return refusal(
                format!("{name} gives out the same serial numbers as this issuer"),
                "remove one of the two issuers",
            );
        }

        let view = self.gossip_view.view.load();
        let older =
            first_names(view.members.iter().filter(|member| older::is_before_0_5(member)).map(|member| &member.name));
        if older.is_empty() {
            Ok(())
        } else {
            refusal(format!("the release of {older} would keep them as members"), "upgrade those hosts")
        }
    }
}
