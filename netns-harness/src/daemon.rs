//! Starts, stops and queries the daemons of a lab.

use anyhow::{Context as _, Result, anyhow, bail};
use overlay_control::api::{Request, Response, Status, TakeOver, UpgradeStatus, call};
use overlay_control::codes::Code;
use overlay_control::{ControlClient, ControlError, ProblemCode};
use std::fs;
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::process::{Child, ExitStatus, Output, Stdio};
use std::sync::PoisonError;
use std::time::Duration;

use crate::lab::{Host, Lab, tail};
use crate::rootless::peer_credentials;
use crate::switches::with_switches;
use crate::timing::MAX_WAIT;
use crate::{netns, wait_for};

/// Where a host keeps the configuration of its daemon.
pub const CONFIG_PATH: &str = "/run/overlay/overlayd.toml";
/// The control socket of a host's daemon.
pub const SOCKET_PATH: &str = "/run/overlay/overlayd.sock";

impl Lab {
    /// Starts the daemon of a host; its output is appended to the host's log.
    pub fn spawn_daemon(&self, host: &str) -> Result<()> {
        self.spawn_daemon_under(host, &[])
    }

    /// Starts the daemon of a host through a wrapper that execs it, such as `faketime`.
    pub fn spawn_daemon_under(&self, host: &str, program: &[&str]) -> Result<()> {
        let host = self.host(host)?;
        let mut daemon = host.daemon.lock().unwrap_or_else(PoisonError::into_inner);
        if daemon.is_some() {
            bail!("the daemon of {} runs already", host.name());
        }
        // A member by certificate has no file, unless a switch needs one.
        let (file, switches) = (host.path(CONFIG_PATH), with_switches(""));
        if !switches.is_empty() && !file.exists() {
            fs::write(file, switches)?;
        }
        *daemon = Some(self.spawn_overlayd(host, program, &["--config", CONFIG_PATH])?);
        Ok(())
    }

    fn spawn_overlayd(&self, host: &Host, wrapper: &[&str], arguments: &[&str]) -> Result<Child> {
        let log = fs::OpenOptions::new().create(true).append(true).open(host.log_path())?;
        let overlayd = self.program(host, "overlayd");
        let mut command = netns::command(host.view(), &[wrapper, &[overlayd.as_str()], arguments].concat())?;
        command.env("RUST_BACKTRACE", "1").stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        let child = command.spawn().context("overlayd could not be started")?;
        self.record(&child, &format!("overlayd of {}", host.name()))?;
        Ok(child)
    }

    /// Starts `overlayd --take-over` with further arguments beside the daemon of a host, and gives it to the caller.
    pub fn spawn_successor(&self, host: &str, more: &[&str]) -> Result<Child> {
        self.spawn_overlayd(self.host(host)?, &[], &[&["--config", CONFIG_PATH, "--take-over"], more].concat())
    }

    /// What the daemon at a host's control socket says about take-overs.
    pub fn upgrade_status(&self, host: &str) -> Result<UpgradeStatus> {
        Ok(self.control(host)?.call(call::UpgradeStatus)?)
    }

    /// Waits until a successor answers at the control socket of a host.
    pub fn await_successor(&self, host: &str, successor: &mut Child) -> Result<TakeOver> {
        let answers = || match successor.try_wait() {
            Ok(None) => self.upgrade_status(host).ok().filter(|it| it.pid == successor.id())?.took_over.map(Ok),
            ended => Some(Err(anyhow!("the successor has ended: {ended:?}"))),
        };
        let outcome = wait_for(&format!("the successor on {host}"), MAX_WAIT, answers);
        outcome.map_err(Into::into).and_then(|(it, _)| it).with_context(|| format!("on {host}"))
    }

    /// Stops the daemon of a host, which ends its successor's trial early, and makes the successor the host's daemon.
    pub fn adopt_successor(&self, host: &str, successor: Child) -> Result<()> {
        let status = self.stop_daemon(host);
        *self.host(host)?.daemon.lock().unwrap_or_else(PoisonError::into_inner) = Some(successor);
        status.and_then(|status| if status.success() { Ok(()) } else { bail!("the predecessor ended with {status}") })
    }

    /// Has a new daemon take a host over.
    pub fn take_over(&self, host: &str) -> Result<TakeOver> {
        let mut successor = self.spawn_successor(host, &[])?;
        let took_over = self.await_successor(host, &mut successor);
        let took_over =
            took_over.with_context(|| self.host(host).map(|host| self.log_tail(host)).unwrap_or_default())?;
        self.adopt_successor(host, successor).map(|()| took_over)
    }

    /// Starts the daemon of a host and waits until it answers on its control socket.
    pub fn start_daemon(&self, host: &str) -> Result<Duration> {
        self.start_daemon_under(host, &[])
    }

    /// Starts the daemon of a host through a wrapper that execs it, and waits until it answers.
    pub fn start_daemon_under(&self, host: &str, program: &[&str]) -> Result<Duration> {
        let socket = self.host(host)?.path(SOCKET_PATH);
        // A child of a killed daemon holds the old socket until it execs, and that socket accepts connections.
        let predecessor = listening_process(&socket);
        self.spawn_daemon_under(host, program)?;

        let host = self.host(host)?;
        let (ended, took) = wait_for(&format!("the control socket of {}", host.name()), MAX_WAIT, || {
            let ended = self.daemon_ended(host);
            let listens = listening_process(&socket).is_some_and(|pid| Some(pid) != predecessor);
            (ended.is_some() || listens).then_some(ended)
        })
        .with_context(|| self.log_tail(host))?;
        match ended {
            Some(status) => bail!("overlayd of {} ended with {status}\n{}", host.name(), self.log_tail(host)),
            None => Ok(took),
        }
    }

    /// Starts the daemons of all hosts.
    pub fn start_daemons(&self) -> Result<()> {
        self.hosts().iter().try_for_each(|host| self.start_daemon(host.name()).map(drop))
    }

    /// Asks the daemon of a host to stop and waits for it to exit.
    pub fn stop_daemon(&self, host: &str) -> Result<ExitStatus> {
        self.end_daemon(host, libc::SIGTERM)
    }

    /// Kills the daemon of a host without a chance to clean up.
    pub fn kill_daemon(&self, host: &str) -> Result<ExitStatus> {
        self.end_daemon(host, libc::SIGKILL)
    }

    fn end_daemon(&self, host: &str, signal: libc::c_int) -> Result<ExitStatus> {
        let host = self.host(host)?;
        let pid = self.daemon_pid(host.name())?;
        // SAFETY: the child has not been waited for, so the number is still its own.
        unsafe { libc::kill(pid, signal) };
        let (status, _) =
            wait_for(&format!("overlayd of {} to end", host.name()), MAX_WAIT, || self.daemon_ended(host))
                .with_context(|| self.log_tail(host))?;
        host.daemon.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(status)
    }

    /// Waits until the daemon of a host ends by itself, and takes its status.
    pub fn wait_daemon_end(&self, host: &str, limit: Duration) -> Result<ExitStatus> {
        let host = self.host(host)?;
        let (status, _) = wait_for(&format!("overlayd of {} to end", host.name()), limit, || self.daemon_ended(host))?;
        host.daemon.lock().unwrap_or_else(PoisonError::into_inner).take();
        Ok(status)
    }

    /// The process id of a host's daemon.
    pub fn daemon_pid(&self, host: &str) -> Result<i32> {
        let daemon = self.host(host)?.daemon.lock().unwrap_or_else(PoisonError::into_inner);
        daemon.as_ref().map(|child| child.id().cast_signed()).ok_or_else(|| anyhow!("no daemon runs on {host}"))
    }

    fn daemon_ended(&self, host: &Host) -> Option<ExitStatus> {
        host.daemon.lock().unwrap_or_else(PoisonError::into_inner).as_mut()?.try_wait().ok().flatten()
    }

    /// Runs `overlayctl` on a host.
    pub fn ctl(&self, host: &str, arguments: &[&str]) -> Result<Output> {
        let host = self.host(host)?;
        let program = self.program(host, "overlayctl");
        let mut argv = vec![program.as_str(), "--socket", SOCKET_PATH];
        argv.extend(arguments);
        netns::command(host.view(), &argv)?.stdin(Stdio::null()).output().context("overlayctl could not be started")
    }

    /// Runs `overlayctl` on a host and returns what it printed; a failure is an error with its message.
    pub fn ctl_ok(&self, host: &str, arguments: &[&str]) -> Result<String> {
        let output = self.ctl(host, arguments)?;
        let text = String::from_utf8_lossy(&output.stdout).into_owned();
        if !output.status.success() {
            let errors = String::from_utf8_lossy(&output.stderr);
            bail!("on {host}: overlayctl {} ended with {}\n{text}{errors}", arguments.join(" "), output.status);
        }
        Ok(text)
    }

    /// Runs `overlayctl --json` on a host and reads the answer.
    pub fn ctl_json(&self, host: &str, arguments: &[&str]) -> Result<serde_json::Value> {
        let mut words = vec!["--json"];
        words.extend(arguments);
        let text = self.ctl_ok(host, &words)?;
        serde_json::from_str(&text).with_context(|| format!("overlayctl {} printed no JSON:\n{text}", words.join(" ")))
    }

    /// A connection to the control socket of a host's daemon.
    pub fn control(&self, host: &str) -> Result<ControlClient> {
        let path = self.host(host)?.path(SOCKET_PATH);
        ControlClient::connect(&path).with_context(|| format!("connecting to the daemon of {host}"))
    }

    /// The status of a host. A daemon that is busy, or lacks its workers' counters, is asked again.
    pub fn status(&self, host: &str) -> Result<Status> {
        let (answer, _) = wait_for(&format!("the whole status of {host}"), MAX_WAIT, || {
            let answer = self.control(host).and_then(|mut daemon| Ok(daemon.call(Request::Status)?));
            let is_late = match answer.as_ref().map_err(anyhow::Error::downcast_ref) {
                Ok(Response::Status(status)) => {
                    status.fallbacks.iter().any(|it| it.code == ProblemCode::WorkersLate.name())
                }
                Err(Some(ControlError::Api(error))) => error.code == Code::Timeout.name(),
                _ => false,
            };
            (!is_late).then_some(answer)
        })?;
        match answer? {
            Response::Status(status) => Ok(*status),
            other => bail!("an answer of the wrong kind: {}", other.name()),
        }
    }

    /// Runs the daemon of a host through wrappers until it exits, and returns its output. This is for starts that
    /// should fail: a daemon still running at the limit is killed, and that is an error.
    pub fn run_daemon_under(&self, host: &str, program: &[&str], config: &str, limit: Duration) -> Result<Output> {
        let host = self.host(host)?;
        fs::write(host.path("/run/other.toml"), config)?;
        let overlayd = self.program(host, "overlayd");
        let words = [program, &[overlayd.as_str(), "--config", "/run/other.toml"]].concat();
        let mut command = netns::command(host.view(), &words)?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("overlayd could not be started")?;
        self.record(&child, &format!("another overlayd of {}", host.name()))?;
        let ended = wait_for("overlayd to end", limit, || child.try_wait().transpose());
        if ended.is_err() {
            let _ = child.kill();
        }
        let output = child.wait_with_output()?;
        ended.with_context(|| String::from_utf8_lossy(&output.stderr).into_owned())?.0?;
        Ok(output)
    }

    /// Starts one more daemon on a host with a configuration of its own and gives it to the caller.
    pub fn spawn_other_daemon(&self, host: &str, config: &str) -> Result<Child> {
        let host = self.host(host)?;
        fs::write(host.path("/run/other.toml"), config)?;
        self.spawn_overlayd(host, &[], &["--config", "/run/other.toml"])
    }

    /// Attaches a namespace to the overlay through the daemon of a host.
    pub(crate) fn attach(&self, host: &Host, namespace: &str) -> Result<()> {
        self.ctl_ok(host.name(), &["endpoint", "add", "--netns", namespace]).map(drop)
    }

    /// Waits until the daemon of each host says that it and all its members are ready.
    pub fn wait_ready(&self, limit: Duration) -> Result<()> {
        for host in self.hosts() {
            let mut last = String::new();
            wait_for(&format!("{} to be ready", host.name()), limit, || {
                match self.ctl_ok(host.name(), &["wait", "ready", "--timeout", "2s"]) {
                    Ok(_) => Some(()),
                    Err(error) => {
                        last = format!("{error:#}");
                        None
                    }
                }
            })
            .with_context(|| format!("{last}\n{}", self.log_tail(host)))?;
        }
        Ok(())
    }

    /// The log of a host's daemon so far.
    pub fn log(&self, host: &str) -> Result<String> {
        let bytes = fs::read(self.host(host)?.log_path()).unwrap_or_default();
        Ok(String::from_utf8_lossy(&bytes).into_owned())
    }

    fn log_tail(&self, host: &Host) -> String {
        format!("the last lines of the log of {}:\n{}", host.name(), tail(&host.log_path(), 30))
    }

    /// Prints the end of each daemon's log to standard error.
    pub fn print_logs(&self) {
        for host in self.hosts() {
            eprintln!("{}", self.log_tail(host));
        }
    }
}

/// The id of the process that made a unix socket listen, if the socket accepts connections.
fn listening_process(socket: &Path) -> Option<libc::pid_t> {
    Some(peer_credentials(&UnixStream::connect(socket).ok()?)?.pid)
}
