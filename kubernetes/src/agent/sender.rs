//! Sends the tables and the problems to overlayd.
//!
//! One request is under way at a time. A change is sent at once, and those that arrive meanwhile go together in the next
//! request. Whenever the daemon's position is in doubt, the tables are sent whole.

use std::convert::Infallible;
use std::time::Duration;

use getrandom::SysRng;
use overlay_control::api::{KubeProxyMode, KubernetesStatus, Problem, call};
use overlay_control::{ApiError, Code, ProblemCode};
use overlay_wire::kubernetes::policy::PolicyChanges;
use overlay_wire::kubernetes::{SyncPosition, TableChanges};
use rand_core::{Rng as _, UnwrapErr};
use tokio::time::{Instant, timeout_at};

use super::state::AgentState;
use crate::daemon::DaemonClient;
use crate::policies::{PolicyBatch, PolicyStore};
use crate::tables::chunks;

/// How often the daemon is asked for its position, which is how a restart is noticed.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How often a daemon is asked that is not running, not a member yet, or another pod's.
const WAIT_INTERVAL: Duration = Duration::from_millis(200);
/// How often unchanged problems are reported. The daemon complains after 30 s of silence.
const REPORT_INTERVAL: Duration = Duration::from_secs(5);
/// The longest pause before tables that were refused are sent again.
const MAX_PAUSE: Duration = Duration::from_secs(10);
/// The problem of an unreachable daemon. It ends before it could be reported to the daemon.
const NO_ANSWER: &str = "overlayd does not answer on this node";
/// The source of that problem.
const DAEMON_SOURCE: &str = "daemon";

struct TableSender<'a> {
    daemon: DaemonClient,
    state: &'a AgentState,
    /// The last message that the daemon accepted; `None` if it needs the whole tables.
    position: Option<SyncPosition>,
    /// The last report to the daemon about problems and kube-proxy, and its time.
    reported: Option<(Vec<Problem>, Option<KubeProxyMode>, Instant)>,
    next_check: Instant,
    /// The earliest time to resend the whole tables.
    next_attempt: Instant,
    /// The pause after the next failure.
    pause: Duration,
}

/// Keeps the daemon's tables and problems up to date.
pub(super) async fn run(daemon: DaemonClient, state: &AgentState) -> Infallible {
    let now = Instant::now();
    let mut sender = TableSender {
        daemon,
        state,
        position: None,
        reported: None,
        next_check: now,
        next_attempt: now,
        pause: Duration::ZERO,
    };
    loop {
        if Instant::now() >= sender.next_check {
            sender.check().await;
        }
        if let Err(error) = sender.send_changes().await {
            sender.note_failure(error);
        }
        let _ = timeout_at(sender.next_check, state.changed.notified()).await;
    }
}

impl TableSender<'_> {
    /// Asks the daemon for its position, and reports the problems with that if they are due.
    async fn check(&mut self) {
        let answer = self.query_status().await;
        let rollout = &self.state.rollout;
        rollout.handle_status(&answer);
        if rollout.is_on_probation()
            && answer.is_ok()
            && self.daemon.call(call::UpgradeStatus).await.is_ok_and(|it| !it.is_under_way)
        {
            rollout.end_probation();
        }
        match &answer {
            _ if !rollout.should_report() => (self.position, self.reported) = (None, None),
            Ok(status) if self.position.is_some() && status.position != self.position => {
                tracing::info!("overlayd has restarted or lost its tables");
                (self.position, self.reported) = (None, None);
            }
            // The session has been stable, so reset the backoff.
            Ok(_) if self.position.is_some() && self.next_attempt.elapsed() > MAX_PAUSE => self.pause = Duration::ZERO,
            Ok(_) => {}
            Err(_) => self.reported = None,
        }
        if let Ok(status) = &answer {
            self.state.store.lock().set_pool(&status.pool);
        }
        // The join task reports why the node is not a member.
        let failure = answer.as_ref().err().filter(|error| error.code != Code::NotMember.name());
        let problem = failure.map(|error| problem(NO_ANSWER, error));
        self.state.problems.set(DAEMON_SOURCE, Vec::from_iter(problem));
        self.next_check =
            Instant::now() + if answer.is_ok() && rollout.should_report() { CHECK_INTERVAL } else { WAIT_INTERVAL };
        self.state.daemon.send_replace(Some(answer));
    }

    async fn query_status(&mut self) -> Result<KubernetesStatus, ApiError> {
        let problems = self.state.problems.all_except(DAEMON_SOURCE);
        let kube_proxy = *self.state.kube_proxy.lock();
        match &self.reported {
            _ if !self.state.rollout.should_report() => self.daemon.call(call::kubernetes::Status).await,
            Some((reported, mode, at))
                if *reported == problems && *mode == kube_proxy && at.elapsed() < REPORT_INTERVAL =>
            {
                self.daemon.call(call::kubernetes::Status).await
            }
            _ => {
                self.reported = Some((problems.clone(), kube_proxy, Instant::now()));
                self.daemon.call(call::kubernetes::Report { problems, kube_proxy }).await
            }
        }
    }

    async fn send_changes(&mut self) -> Result<(), ApiError> {
        let edge = self.state.take_policies(PolicyStore::take_edge);
        let has_edge_changed = edge.is_some();
        if let Some(edge) = edge {
            self.state.store.lock().set_edge(edge);
        }
        if let Some(position) = self.position {
            let mut changes = self.state.store.lock().take_difference().unwrap_or_default();
            // A new pod must not arrive before the EgressAddress that selects it.
            let cluster = changes.cluster.take_if(|_| has_edge_changed);
            let first = cluster.map(|cluster| TableChanges { cluster: Some(cluster), ..TableChanges::default() });
            let services =
                Some(changes).filter(|it| *it != TableChanges::default()).into_iter().flat_map(chunks::split);
            let policies = policy_chunks(self.state.take_policies(PolicyStore::take_difference));
            return self.send_difference(position, first.into_iter().chain(policies).chain(services)).await;
        }
        // Changes would pile up while the daemon is down, and the whole tables include them.
        self.state.store.lock().forget_changes();
        self.state.take_policies(PolicyStore::forget_changes);
        let is_there = matches!(*self.state.daemon.borrow(), Some(Ok(_))) && self.state.rollout.should_report();
        if !is_there || Instant::now() < self.next_attempt {
            return Ok(());
        }
        // Tables without the policies would end their enforcement, so the daemon had better keep those that it has.
        if !self.state.policies.borrow().is_complete() {
            return Ok(());
        }
        let whole = self.state.store.lock().take_whole();
        let Some(tables) = whole else { return Ok(()) };
        self.send_whole(tables, self.state.take_policies(PolicyStore::take_whole)).await
    }

    async fn send_difference(
        &mut self,
        mut position: SyncPosition,
        chunks: impl Iterator<Item = TableChanges>,
    ) -> Result<(), ApiError> {
        for changes in chunks {
            tracing::debug!(services = changes.services.len(), slices = changes.slices.len(), "sending a difference");
            position.number += 1;
            self.daemon.call(call::kubernetes::Difference { position, changes }).await?;
        }
        if self.position.replace(position) != Some(position) {
            self.pause = Duration::ZERO;
        }
        Ok(())
    }

    async fn send_whole(&mut self, tables: TableChanges, policies: PolicyBatch) -> Result<(), ApiError> {
        let (services, slices) = (tables.services.len(), tables.slices.len());
        let session = UnwrapErr(SysRng).next_u64();
        // An empty part for policies tells the daemon to enforce them, even if the cluster has nothing to put into it.
        let enforcing = |chunk| TableChanges { policy: Some(PolicyChanges::default()), ..chunk };
        let chunks = chunks::split(tables).into_iter().map(enforcing).chain(policy_chunks(policies));
        let mut chunks = (0..).zip(chunks).peekable();
        while let Some((number, changes)) = chunks.next() {
            let (position, is_last) = (SyncPosition { session, number }, chunks.peek().is_none());
            self.daemon.call(call::kubernetes::Piece { position, changes, is_last }).await?;
            self.position = Some(position);
        }
        tracing::info!(services, slices, "overlayd has the full tables");
        self.state.problems.set("tables", Vec::new());
        // The node's readiness waits for this answer.
        self.next_check = Instant::now();
        Ok(())
    }

    fn note_failure(&mut self, error: ApiError) {
        let is_restart = matches!(Code::from_name(&error.code), Some(Code::NotRunning | Code::NotMember));
        let is_first_conflict = error.code == Code::Conflict.name() && self.pause.is_zero();
        if !is_restart && !is_first_conflict {
            self.state
                .problems
                .set("tables", vec![problem("overlayd does not accept the cluster's Services and policies", &error)]);
        }
        let now = Instant::now();
        (self.position, self.reported, self.next_check) = (None, None, now);
        if is_restart {
            // The tables were not refused, and the node waits for them as soon as the daemon is a member.
            self.next_attempt = now + WAIT_INTERVAL;
            return;
        }
        self.next_attempt = now + self.pause;
        self.pause = (self.pause * 2).clamp(WAIT_INTERVAL, MAX_PAUSE);
    }
}

fn policy_chunks(batch: PolicyBatch) -> impl Iterator<Item = TableChanges> {
    batch.into_chunks().map(|chunk| TableChanges { policy: Some(chunk), ..TableChanges::default() })
}

fn problem(what: &str, error: &ApiError) -> Problem {
    let why = format!("{}: {}", error.what, error.why);
    Problem { code: ProblemCode::KubernetesSilent.into(), what: what.to_owned(), why, next: error.next.clone() }
}
