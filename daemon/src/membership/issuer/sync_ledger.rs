//! Keeps the issuer's ledger in step with the certificates that members hold, and reports where the two disagree.

use overlay_control::ApiError;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_routing::membership::{ClusterState, Issuer, ca_id};
use overlay_wire::ShellWord;
use overlay_wire::membership::CaId;
use tokio::sync::oneshot;

use super::IssuerTask;
use crate::changes::director_handle::MembershipChange;
use crate::membership::refusals::{refused, retired};

impl IssuerTask {
    /// The cluster's state according to gossip, after the director has applied all earlier changes.
    pub(super) async fn cluster_state(&self) -> ClusterState {
        let (answer, answered) = oneshot::channel();
        self.send_to_director(MembershipChange::Hear(answer)).await;
        answered.await.unwrap_or_default()
    }

    /// Passes the cluster's current state to the issuer.
    pub(super) async fn refresh_cluster_state(&mut self) {
        let cluster_state = self.cluster_state().await;
        self.transfers.forget_delivered(&cluster_state);
        if let Some(issuer) = &mut self.issuer {
            issuer.hear(cluster_state);
        }
    }

    /// Updates the ledger from the members' state, and publishes the records that they lack.
    pub(super) async fn sync_ledger(&mut self) {
        if self.is_left_over_from_recovery()
            && let Err(error) = self.give_up_key("a recovery has replaced the authority").await
        {
            tracing::debug!(cause = error.why, "the old authority's key could not be deleted");
        }
        if self.issuer.is_none() {
            return;
        }
        self.refresh_cluster_state().await;
        self.yield_to_successor().await;
        let outcome = self.catch_up().await;
        self.publish_certificates().await;
        self.needs_sync = outcome.is_err();
        if let Err(error) = outcome {
            tracing::debug!(cause = error.why, "the ledger could not follow the members");
        }
        self.publish();
    }

    async fn catch_up(&mut self) -> Result<(), ApiError> {
        // First, because this needs no disk.
        let mut records = self.issuer()?.authority_records().map_err(|error| refused(&error))?;
        if let Ok(signer) = self.issuer_with_newest_key() {
            records.extend(signer.removal_records(&[]).map_err(|error| refused(&error))?);
        }
        if !records.is_empty() {
            self.send_to_director(MembershipChange::PublishAuthority(records)).await;
            self.refresh_cluster_state().await;
        }
        let Some(pending) = self.issuer()?.catch_up() else { return self.publish_ledger().await };
        let noticed = self.commit(pending).await?;
        if noticed.is_behind {
            self.was_restored = true;
            let cause = format!("members know a later state of this issuer; tokens withdrawn: {}", noticed.withdrawn);
            self.events.warn("issuer-restored", None, cause);
        }
        Ok(())
    }

    /// Publishes the version of the saved ledger.
    pub(super) async fn publish_ledger(&self) -> Result<(), ApiError> {
        let (version, body) = self.issuer()?.said();
        self.send_to_director(MembershipChange::PublishIssuer(version, body)).await;
        Ok(())
    }

    /// The issuer's problems, for `status`.
    pub(super) fn problems(&self, issuer: &Issuer) -> Vec<Problem> {
        let mut problems = Vec::from_iter(self.ephemeral.problem.clone());
        if self.was_restored {
            problems.push(Problem {
                code: ProblemCode::IssuerRestored.into(),
                what: "this issuer was restored to an earlier state, so all its tokens are withdrawn".to_owned(),
                why: "it has learned subnets and revocations from the members, but they cannot tell which tokens were used"
                    .to_owned(),
                next: "make a new token with `overlayctl invite`; that also clears this message".to_owned(),
            });
        }
        // A node that was the issuer before looks like a twin until it has heard that it lost its rights.
        if let Some(twin) = issuer.twin().filter(|_| self.lent_state.loan.is_none()) {
            let name = self.gossip_view.name_of(twin, &self.peer_table);
            problems.push(Problem {
                code: ProblemCode::IssuerTwice.into(),
                what: format!("this host and {name} have imported the same backup"),
                why: "they could give out the same subnet while they cannot reach each other".to_owned(),
                next: format!(
                    "run `overlayctl node rm {}` if it is gone; otherwise invite on only one of the two",
                    ShellWord(&name)
                ),
            });
        }
        if self.trusted_issuer().is_err() {
            let ApiError { what, mut why, next, .. } = retired();
            let trusted: Vec<CaId> = self.member_state.trusted.load().iter().map(ca_id).collect();
            let lost = issuer.lost_revocations(&trusted);
            if let Some(host) = lost.first() {
                why +=
                    &format!("; revocations made here that need the new key: {}, such as that of {host}", lost.len());
            }
            problems.push(Problem { code: ProblemCode::IssuerRetired.into(), what, why, next });
        }
        problems
    }
}
