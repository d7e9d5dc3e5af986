//! Keeps certificates and the stored grants in agreement.
//!
//! The task works on every host with the `policy` permission. It acts under the write
//! lock: it then has the newest versions, and no two hosts act at once.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ApiError, ProblemCode};
use overlay_routing::membership::{CertificateSigner, ClusterState, GrantDifference, GrantName, GrantRemedy};
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::changes::director_handle::{DirectorRequest, MembershipChange};
use crate::health::problem_table::{ProblemSource, ProblemTable};
use crate::process::clock::unix_ms;
use crate::requests::MembershipRequests;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The pause after a failure, unless the differences change.
const RETRY_PAUSE: Duration = Duration::from_secs(30);
/// The time after which a round asks for no more certificates, so that commands get the write lock.
const ROUND_TIMEOUT: Duration = Duration::from_secs(5);
/// The age at which `status` shows a difference.
const REPORT_AFTER: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(crate) struct GrantReconciler {
    pub(crate) member_requests: Arc<MembershipRequests>,
    pub(crate) problem_table: Arc<ProblemTable>,
}

/// The differences at the last check.
struct GrantBacklog {
    differences: Vec<GrantDifference>,
    since: Instant,
    retry_at: Instant,
    failure: Option<ApiError>,
}

impl GrantBacklog {
    fn new(differences: Vec<GrantDifference>) -> Self {
        let now = Instant::now();
        Self { differences, since: now, retry_at: now, failure: None }
    }
}

impl GrantReconciler {
    /// Runs until `stop` changes.
    pub(crate) async fn run(self: Arc<Self>, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            _ = stop.changed() => {}
            () = self.watch_certificates() => {}
        }
    }

    async fn watch_certificates(&self) {
        let requests = &self.member_requests;
        let mut backlog = GrantBacklog::new(Vec::new());
        let mut latest = requests.writer.definitions.latest.subscribe();

        loop {
            if requests.writer.current().of_kind(DefinitionKind::GRANT).next().is_none() {
                self.problem_table.set(ProblemSource::Grants, None);
                // The sender lives as long as the writer.
                let _ = latest.changed().await;
                continue;
            }

            sleep(CHECK_INTERVAL).await;
            let current = requests.writer.current();
            let has_caught_up = *requests.member_state.issuer_updates.borrow();
            if !has_caught_up || !requests.writer.has_right() {
                self.problem_table.set(ProblemSource::Grants, None);
                continue;
            }

            let table = requests.grant_table(&current, unix_ms());
            let differences = table.differences();
            if differences != backlog.differences {
                // The other half of the change is usually on its way.
                backlog = GrantBacklog::new(differences);
            } else if !differences.is_empty()
                && Instant::now() >= backlog.retry_at
                && let Err(error) = self.reconcile(&differences).await
            {
                backlog.failure = Some(error);
                backlog.retry_at = Instant::now() + RETRY_PAUSE;
            }
            self.report(&backlog, table.unreadable());
        }
    }

    async fn reconcile(&self, seen: &[GrantDifference]) -> Result<(), ApiError> {
        let requests = &self.member_requests;
        let heard = requests.director.call(|reply| DirectorRequest::Membership(MembershipChange::Hear(reply))).await?;
        let remedy = |difference: &GrantDifference| match difference.remedy(self.signer(difference, &heard)) {
            GrantRemedy::Reissue if !requests.reaches_issuer() => GrantRemedy::Wait,
            remedy => remedy,
        };

        // A new certificate would hide who signed the present one, so all differences of a member wait together.
        let waiting = seen.iter().filter(|difference| remedy(difference) == GrantRemedy::Wait);
        let waiting: BTreeSet<HostId> = waiting.map(|difference| difference.request.member).collect();
        let due: Vec<_> = seen.iter().filter(|difference| !waiting.contains(&difference.request.member)).collect();
        if due.is_empty() {
            return Ok(());
        }

        let transaction = requests.writer.begin().await?;
        let table = requests.grant_table(&transaction.current, unix_ms());
        if table.differences() != seen {
            return Ok(());
        }

        let deadline = Instant::now() + ROUND_TIMEOUT;
        let mut outcome = Ok(());
        for GrantDifference { request, .. } in due {
            if Instant::now() < deadline {
                let changed = requests.change_certificate(request.member, request.prefix, request.action).await;
                outcome = outcome.and(changed.map(drop));
            }
        }
        outcome
    }

    fn signer(&self, difference: &GrantDifference, heard: &ClusterState) -> CertificateSigner {
        let slot = difference.request.serial.slot();
        if heard.own.as_ref().is_some_and(|(_, own)| u16::from(own.slot) == slot) {
            return CertificateSigner::Consulted;
        }

        let view = self.member_requests.gossip_view.view.load();
        let issuer = heard.issuers.iter().find(|(_, issuer)| u16::from(issuer.slot) == slot);
        match issuer.and_then(|(host, _)| view.member(*host)) {
            Some(member) if !member.state.is_reachable() => CertificateSigner::Unreachable,
            _ => CertificateSigner::Consulted,
        }
    }

    fn report(&self, backlog: &GrantBacklog, unreadable: &[DefinitionId]) {
        let mut problems: Vec<Problem> =
            unreadable.iter().map(|key| pending(key, "this release cannot read it")).collect();

        if backlog.since.elapsed() >= REPORT_AFTER {
            let why = match &backlog.failure {
                Some(error) => format!("{}: {}", error.what, error.why),
                None => "the issuer that signed the certificate does not answer".to_owned(),
            };
            problems.extend(backlog.differences.iter().map(|difference| pending(difference.version.key(), &why)));
        }
        self.problem_table.set(ProblemSource::Grants, problems);
    }
}

fn pending(key: &DefinitionId, why: &str) -> Problem {
    let next = match GrantName::parse(key) {
        Some(GrantName { prefix, member }) => {
            let arguments = format!("{prefix} {member}");
            format!("on an issuer, run `overlayctl route grant {arguments}` or `overlayctl route revoke {arguments}`")
        }
        None => "upgrade this host".to_owned(),
    };
    let what = format!("the last change of {key} is not active");
    Problem { code: ProblemCode::GrantPending.into(), what, why: why.to_owned(), next }
}
