//! `overlayctl upgrade`.

use std::process::{Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use overlay_control::Call;
use overlay_control::api::{ApiError, TakeOver, UpgradeStatus, VersionInfo, call};
use overlay_control::codes::{Code, exit};

use super::Context;
use crate::output::{CliError, CliResult};

const UNIT: &str = "overlayd.service";
const POLL: Duration = Duration::from_millis(100);
/// Longer than all of the daemon's own deadlines for a take-over together.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(120);
/// How long no daemon may answer. The old one may have to wait for the new one to fail.
const NO_DAEMON_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the old daemon may take to end after it has handed over.
const OLD_EXIT_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) fn run(context: &mut Context<'_>) -> CliResult {
    let old = context.call(call::Version)?;
    let new = match context.call(call::Upgrade) {
        Ok(_) => await_successor(context, old.pid).inspect(|new| let_systemd_adopt(new.pid, old.pid))?,
        Err(CliError::Api(error)) => match Code::from_name(&error.code) {
            Some(Code::RestartNeeded) => restart(context, &old, "its unit has changed")?,
            Some(Code::TakeOver) => return Err(take_over_failed(&software(&old), error)),
            _ => return Err(error.into()),
        },
        Err(other) => return Err(other),
    };

    let TakeOver { from, pause_us, flows, restarted_because } = new.took_over.unwrap_or_default();
    if context.output.json {
        let handed = |value| restarted_because.is_none().then_some(value);
        let value = serde_json::json!({
            "from": from, "to": new.software, "pid": new.pid,
            "restarted_because": restarted_because, "pause_us": handed(pause_us), "flows": handed(flows),
            "warnings": [],
        });
        context.output.object("upgrade", &value)?;
        return Ok(exit::OK);
    }
    context.output.note(&match restarted_because {
        Some(why) => format!("overlayd {from} was restarted as {}, because {why}", new.software),
        None => {
            let pause = pause_us as f64 / 1000.0;
            format!(
                "overlayd {} has taken over from {from}; flows kept: {flows}, packets waited {pause:.1} ms",
                new.software
            )
        }
    })?;
    Ok(exit::OK)
}

/// Waits until another process has the host for good, or the old one reports a failure.
fn await_successor(context: &mut Context<'_>, old_pid: u32) -> Result<UpgradeStatus, CliError> {
    let deadline = Instant::now() + OUTCOME_TIMEOUT;
    while Instant::now() < deadline {
        thread::sleep(POLL);
        match call_with_retries(context, || call::UpgradeStatus)? {
            UpgradeStatus { is_under_way: true, .. } => {}
            UpgradeStatus { pid, software, failure: Some(cause), .. } if pid == old_pid => {
                return Err(take_over_failed(&software, cause));
            }
            UpgradeStatus { pid, .. } if pid == old_pid => {}
            UpgradeStatus { took_over: None, .. } => {
                let why = "both daemons ended during it, and the service manager has started a new one";
                return Err(ApiError::new(
                    Code::TakeOver,
                    "the take-over did not finish",
                    why,
                    "see `journalctl -u overlayd`",
                )
                .into());
            }
            new => return Ok(new),
        }
    }
    let why = format!("it is still under way after {} s", OUTCOME_TIMEOUT.as_secs());
    Err(ApiError::new(Code::Timeout, "the take-over did not finish", why, "see `journalctl -u overlayd`").into())
}

/// Makes systemd wait for the new daemon at the next stop.
///
/// It was the old one's child when systemd heard of it. systemd does not wait for such a process, and kills it right after SIGTERM,
/// before it has saved anything. It looks at the parent again only when it reloads. Without root, that fails and nothing changes.
fn let_systemd_adopt(pid: u32, old_pid: u32) {
    if systemctl(&["show", "--property=MainPID", "--value", UNIT]).ok() != Some(pid.to_string()) {
        return;
    }
    let (deadline, old_parent) = (Instant::now() + OLD_EXIT_TIMEOUT, format!("\nPPid:\t{old_pid}\n"));
    let is_child = || std::fs::read_to_string(format!("/proc/{pid}/status")).is_ok_and(|it| it.contains(&old_parent));
    while is_child() && Instant::now() < deadline {
        thread::sleep(POLL);
    }
    let _ = systemctl(&["--no-ask-password", "daemon-reload"]);
}

fn take_over_failed(software: &str, cause: ApiError) -> CliError {
    let what = format!("the new overlayd did not take over, so {software} carries on");
    ApiError::new(Code::TakeOver, what, format!("{}: {}", cause.what, cause.why), cause.next).into()
}

/// Asks on a new connection each time, until a daemon answers.
fn call_with_retries<C: Call>(context: &mut Context<'_>, request: impl Fn() -> C) -> Result<C::Answer, CliError> {
    let deadline = Instant::now() + NO_DAEMON_TIMEOUT;
    loop {
        context.disconnect();
        let is_transient =
            |error: &ApiError| matches!(Code::from_name(&error.code), Some(Code::NotRunning | Code::Timeout));
        match context.call(request()) {
            Err(CliError::Api(error)) if is_transient(&error) && Instant::now() < deadline => thread::sleep(POLL),
            outcome => return outcome,
        }
    }
}

/// Restarts the service, if the daemon at the socket is its process.
fn restart(context: &mut Context<'_>, old: &VersionInfo, because: &str) -> Result<UpgradeStatus, CliError> {
    if systemctl(&["show", "--property=MainPID", "--value", UNIT]).ok() != Some(old.pid.to_string()) {
        let why = format!("{because}, and it does not run as {UNIT}");
        let next = "stop it and start it again, in the way that it was started";
        return Err(ApiError::new(Code::RestartNeeded, "the running daemon was not replaced", why, next).into());
    }
    systemctl(&["daemon-reload"]).and_then(|_| systemctl(&["restart", UNIT])).map_err(|why| {
        let what = format!("overlayd had to be restarted because {because}, and did not start");
        ApiError::new(Code::TakeOver, what, why, "see `overlayctl status` and `journalctl -u overlayd`")
    })?;
    let new = call_with_retries(context, || call::Version)?;
    let took_over =
        TakeOver { from: software(old), restarted_because: Some(because.to_owned()), ..TakeOver::default() };
    Ok(UpgradeStatus { pid: new.pid, software: software(&new), took_over: Some(took_over), ..UpgradeStatus::default() })
}

fn software(daemon: &VersionInfo) -> String {
    daemon.commit.as_ref().map_or_else(|| daemon.version.clone(), |commit| format!("{}+{commit}", daemon.version))
}

/// Runs `systemctl`, and returns its output or the reason why it failed.
fn systemctl(args: &[&str]) -> Result<String, String> {
    let output =
        Command::new("systemctl").args(args).stdin(Stdio::null()).output().map_err(|error| error.to_string())?;
    let text = |bytes| String::from_utf8_lossy(bytes).trim().replace('\n', " ");
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
}
