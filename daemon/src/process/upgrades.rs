//! Starts a successor on request, and remembers how the last take-over went.

use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{Problem, TakeOver, UpgradeStatus};
use overlay_control::{ApiError, Code, ProblemCode};
use parking_lot::Mutex;

use super::errors::on_one_line;
use super::unit::{self, SystemdUnit};

/// The environment variable by which a successor knows that its predecessor has started it.
pub(crate) const SUCCESSOR_ENV: &str = "OVERLAY_SUCCESSOR";
/// How long a child may take to ask for the hand-over.
const HAND_OVER_REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// A daemon's next step once its successor has taken over for good.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AfterHandOver {
    /// It exits.
    Exit,
    /// It waits until it is stopped, and takes the host back if no daemon is left.
    Linger,
}

/// The take-overs of this process, in either role.
#[derive(Debug)]
pub(crate) struct Upgrades {
    /// The path of this program at the start, which an upgrade gives a new file.
    program: Option<PathBuf>,
    config_path: PathBuf,
    after_hand_over: AfterHandOver,
    unit: Option<SystemdUnit>,
    state: Mutex<UpgradeState>,
}

#[derive(Debug, Default)]
struct UpgradeState {
    /// The successor that this daemon has started, until it has ended.
    child: Option<Child>,
    /// Whether that child has yet to ask for the hand-over.
    awaits_child: bool,
    /// Whether this daemon has a successor or a predecessor.
    has_partner: bool,
    took_over: Option<TakeOver>,
    failure: Option<ApiError>,
    /// The last pod whose daemon has failed its probation, and why.
    barred_pod: Option<(String, ApiError)>,
}

impl Upgrades {
    pub(crate) fn new(config_path: &Path, after_hand_over: AfterHandOver) -> Self {
        let (program, config_path) = (std::env::current_exe().ok(), config_path.to_owned());
        Self { program, config_path, after_hand_over, unit: SystemdUnit::own(), state: Mutex::default() }
    }

    pub(crate) fn status(&self) -> UpgradeStatus {
        let state = self.state.lock();
        UpgradeStatus {
            pid: std::process::id(),
            software: super::release::software(),
            is_under_way: state.awaits_child || state.has_partner,
            took_over: state.took_over.clone(),
            failure: state.failure.clone(),
        }
    }

    /// The fallback of a daemon whose successor has failed.
    pub(crate) fn problem(&self) -> Option<Problem> {
        self.state.lock().failure.as_ref().map(|error| Problem {
            code: ProblemCode::TakeOverFailed.into(),
            what: format!("a new overlayd did not take over, so {} carries on", super::release::software()),
            why: format!("{}: {}", error.what, error.why),
            next: error.next.clone(),
        })
    }

    /// Starts the installed program as a successor, for the user with this id.
    ///
    /// # Errors
    /// When the user may not ask, a take-over is under way or would not work here, or the program cannot be run.
    pub(crate) fn start_successor(self: &Arc<Self>, caller: u32) -> Result<UpgradeStatus, ApiError> {
        self.check(caller)?;
        let mut state = self.state.lock();
        if state.awaits_child || state.has_partner || state.child.is_some() {
            let (why, next) = ("another take-over is under way", "wait ten seconds, and try again");
            return Err(ApiError::new(Code::Busy, "no successor was started", why, next));
        }
        let program = self.program.clone().unwrap_or_default();
        let mut command = Command::new(&program);
        command.env(SUCCESSOR_ENV, "1");
        let child = command.arg("--config").arg(&self.config_path).arg("--take-over").stdin(Stdio::null()).spawn();
        let child = child.map_err(|error| {
            let what = format!("{} cannot be run", program.display());
            state
                .failure
                .insert(ApiError::new(Code::TakeOver, what, error.to_string(), "install overlayd again"))
                .clone()
        })?;
        (state.child, state.awaits_child, state.failure) = (Some(child), true, None);
        drop(state);
        tokio::spawn(Arc::clone(self).watch_child());
        Ok(self.status())
    }

    fn check(&self, caller: u32) -> Result<(), ApiError> {
        let refusal = |code, why: &str, next: &str| Err(ApiError::new(code, "no successor was started", why, next));
        if !may_take_over(caller) {
            return refusal(Code::Permission, "only root and the daemon's user may replace it", "use sudo");
        }
        if self.after_hand_over == AfterHandOver::Linger || std::process::id() == 1 {
            let next =
                "start a second container with `overlayd --take-over --linger`; in Kubernetes, roll the DaemonSet out";
            return refusal(Code::Unsupported, "a successor in this container would end with it", next);
        }
        match self.unit.as_ref().filter(|unit| unit.has_changed()) {
            Some(SystemdUnit { name, .. }) => {
                let why = format!("{name} has changed, and only a restart applies that");
                refusal(Code::RestartNeeded, &why, &format!("systemctl restart {name}"))
            }
            None => Ok(()),
        }
    }

    /// Reaps the child, and reports one that ends or hangs before it has asked.
    async fn watch_child(self: Arc<Self>) {
        let deadline = Instant::now() + HAND_OVER_REQUEST_TIMEOUT;
        loop {
            tokio::time::sleep(POLL_INTERVAL).await;
            let state = &mut *self.state.lock();
            let Some(child) = &mut state.child else { return };
            let why = match child.try_wait() {
                Ok(None) if !state.awaits_child || Instant::now() < deadline => continue,
                Ok(None) => {
                    let _ = child.kill();
                    format!(
                        "it did not ask for the hand-over within {} s, and was killed",
                        HAND_OVER_REQUEST_TIMEOUT.as_secs()
                    )
                }
                ended => {
                    state.child = None;
                    ended.ok().flatten().map_or("it ended".to_owned(), |status| format!("it ended with {status}"))
                }
            };
            if std::mem::take(&mut state.awaits_child) {
                tracing::warn!(why, "the successor did not start");
                state.failure = Some(failure("the successor did not start", why));
            }
        }
    }

    /// Notes that a successor with this process id has asked for the hand-over. Returns whether it is this daemon's child.
    pub(crate) fn begin_hand_over(&self, pid: Option<i32>) -> bool {
        let mut state = self.state.lock();
        let is_child = state.child.as_ref().is_some_and(|child| Some(child.id().cast_signed()) == pid);
        state.awaits_child &= !is_child;
        (state.has_partner, state.failure) = (true, None);
        is_child
    }

    /// Notes that the successor has failed.
    pub(crate) fn fail(&self, error: &ApiError) {
        let mut state = self.state.lock();
        (state.has_partner, state.failure) = (false, Some(on_one_line(error)));
    }

    /// Gives a pod no second probation. The kubelet would restart its daemon for ever, and each failure interrupts traffic.
    pub(crate) fn bar_pod(&self, pod: &str, error: &ApiError) {
        self.state.lock().barred_pod = Some((pod.to_owned(), error.clone()));
    }

    /// Checks that the daemon of this pod may take over.
    ///
    /// # Errors
    /// When it has failed its probation before.
    pub(crate) fn check_pod(&self, pod: Option<&str>) -> Result<(), ApiError> {
        let state = self.state.lock();
        let Some((_, cause)) = state.barred_pod.as_ref().filter(|(barred, _)| Some(barred.as_str()) == pod) else {
            return Ok(());
        };
        let why = format!("its first attempt interrupted traffic: {}: {}", cause.what, cause.why);
        Err(ApiError::new(
            Code::TakeOver,
            "the new pod was refused",
            why,
            "correct the cause, and delete that pod or roll out again",
        ))
    }

    /// Notes that this daemon has taken the host over, and that its predecessor still watches.
    pub(crate) fn begin_probation(&self, took_over: TakeOver) {
        let mut state = self.state.lock();
        (state.has_partner, state.took_over) = (true, Some(took_over));
    }

    /// Notes that the take-over is final.
    pub(crate) fn commit(&self) {
        self.state.lock().has_partner = false;
    }

    /// The service that would end with this daemon, if a successor with these control groups is not part of it.
    pub(crate) fn unit_not_containing(&self, cgroups: &str) -> Option<&str> {
        self.unit.as_ref().map(|unit| unit.name.as_str()).filter(|name| unit::name_in(cgroups) != Some(name))
    }
}

/// The control groups of this process, for [`Upgrades::unit_not_containing`].
pub(crate) fn own_cgroups() -> String {
    unit::own_cgroup()
}

/// Whether the user with this id may be the other end of a hand-over, which includes all keys.
pub(crate) fn may_take_over(uid: u32) -> bool {
    uid == 0 || uid == overlay_forwarder::device::own_uid()
}

/// The error of a take-over that went wrong for a reason that only the log can tell.
pub(crate) fn failure(what: &str, why: impl std::fmt::Display) -> ApiError {
    let next = "read both daemons' logs (`journalctl -u overlayd`, or `kubectl logs`), and try again";
    ApiError::new(Code::TakeOver, what, why.to_string(), next)
}

/// The id of the Kubernetes pod that this process runs in.
pub(crate) fn own_pod() -> Option<String> {
    std::env::var("OVERLAY_POD").ok()
}
