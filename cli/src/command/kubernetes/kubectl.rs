//! Runs `kubectl` against the chosen cluster.

use std::ffi::OsString;
use std::io::{ErrorKind, Read, Write as _};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use serde_json::Value;

use crate::args::ClusterAccess;
use crate::command::deferred::DeferredCommand;
use crate::output::printable_lines;

/// The most that [`Kubectl::attempt`] reads from one stream.
const MAX_PRINTED_BYTES: u64 = 64 << 20;

/// `kubectl` with the options that choose the cluster.
#[derive(Debug)]
pub(super) struct Kubectl(Vec<OsString>);

impl Kubectl {
    pub(super) fn new(access: &ClusterAccess) -> Self {
        // Without a limit it waits for a silent server forever.
        let mut options: Vec<OsString> = vec!["--request-timeout=30s".into()];
        options.extend(access.kubeconfig.iter().flat_map(|file| ["--kubeconfig".into(), file.into()]));
        options.extend(access.context.iter().map(|name| format!("--context={name}").into()));
        Self(options)
    }

    /// Names the context that is current now, so that a later `kubectl config use-context` cannot change the cluster.
    pub(super) fn pin(access: &ClusterAccess) -> Result<ClusterAccess, ApiError> {
        let context = match &access.context {
            Some(name) => name.clone(),
            None => Self::new(access).run(&["config", "current-context"])?.trim_end_matches('\n').to_owned(),
        };
        Ok(ClusterAccess { kubeconfig: access.kubeconfig.clone(), context: Some(context) })
    }

    /// Gets an object or a list. A missing object is `null`.
    pub(super) fn get(&self, what: &[&str]) -> Result<Value, ApiError> {
        let printed = self.run(&[&["get"], what, &["--ignore-not-found", "--output=json"]].concat())?;
        if printed.trim().is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_str(&printed).map_err(|error| {
            let what = format!("`kubectl get {}` printed no JSON", what.join(" "));
            ApiError::new(Code::Io, what, error.to_string(), "check which program `kubectl` is on the PATH")
        })
    }

    /// Runs a command and returns what it printed.
    pub(super) fn run(&self, args: &[&str]) -> Result<String, ApiError> {
        self.run_with_input(args, "")
    }

    /// Runs a command with this standard input, and returns what it printed.
    pub(super) fn run_with_input(&self, args: &[&str], input: &str) -> Result<String, ApiError> {
        let mut child = self.spawn(args)?;
        let pipe = child.stdin.take();
        let output = std::thread::scope(|scope| {
            // If it ends without reading everything, its own message says why.
            scope.spawn(|| pipe.map(|mut pipe| pipe.write_all(input.as_bytes())));
            child.wait_with_output().map_err(not_run)
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let stderr = String::from_utf8_lossy(&output.stderr);
        // kubectl prints its log lines before the error message.
        let why = stderr.lines().rfind(|line| !line.trim().is_empty()).map_or(output.status.to_string(), str::to_owned);
        let (code, next) = if why.contains("Forbidden") || why.contains("Unauthorized") {
            (Code::Permission, "use an administrator's kubeconfig, with --kubeconfig FILE or --context NAME")
        } else {
            (Code::Io, "check that `kubectl get nodes` works; --kubeconfig and --context choose the cluster")
        };
        let shown: Vec<&str> = args.iter().copied().take_while(|word| !word.starts_with("--")).collect();
        Err(ApiError::new(code, format!("`kubectl {}` failed", shown.join(" ")), why, next))
    }

    /// Runs a command for at most `limit`, which `--request-timeout` does not ensure for `exec`. Returns its output, or its
    /// error output if it failed.
    pub(super) fn attempt(
        &self,
        args: &[&str],
        input: &Arc<[u8]>,
        limit: Duration,
    ) -> Result<Result<Vec<u8>, String>, ApiError> {
        let (printed, failure) = self.output_within(args, input, limit)?;
        Ok(failure.map_or(Ok(printed), Err))
    }

    /// Like [`Self::attempt`], but also returns the output of a command that failed.
    pub(super) fn output_within(
        &self,
        args: &[&str],
        input: &Arc<[u8]>,
        limit: Duration,
    ) -> Result<(Vec<u8>, Option<String>), ApiError> {
        let (mut child, deadline) = (self.spawn(args)?, Instant::now() + limit);
        let (pipe, input) = (child.stdin.take(), Arc::clone(input));
        std::thread::spawn(move || pipe.map(|mut pipe| pipe.write_all(&input)));
        let streams = [read_all(child.stdout.take()), read_all(child.stderr.take())];
        let read = streams.map(|stream| stream.recv_timeout(deadline.saturating_duration_since(Instant::now())));
        let [Ok(printed), Ok(stderr)] = read else {
            // It may have ended this very moment.
            let _ = (child.kill(), child.wait());
            return Ok((Vec::new(), Some(format!("there was no answer within {} s", limit.as_secs()))));
        };
        let status = child.wait().map_err(not_run)?;
        let stderr = String::from_utf8_lossy(&stderr).trim().to_owned();
        let failure = || if stderr.is_empty() { format!("kubectl ended with {status}") } else { stderr };
        Ok((printed, (!status.success()).then(failure)))
    }

    /// Runs a command when the returned value is dropped, or when this process dies.
    pub(super) fn defer(&self, args: &[&str]) -> Result<DeferredCommand, ApiError> {
        DeferredCommand::start(Command::new("sh").args(DeferredCommand::SCRIPT).arg("kubectl").args(&self.0).args(args))
            .map_err(not_run)
    }

    /// Runs `kubectl exec` with this program's standard output, and returns the exit code of the command.
    pub(super) fn pass_through(&self, args: &[&str]) -> Result<u8, ApiError> {
        let mut command = Command::new("kubectl");
        command.args(&self.0).args(args).stdin(Stdio::null()).stdout(Stdio::inherit());
        let output = command.stderr(Stdio::piped()).output().map_err(not_run)?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        for line in stderr.lines().filter(|line| !line.starts_with("command terminated with exit code")) {
            // If standard error is closed, there is nowhere left to report to.
            let _ = writeln!(std::io::stderr(), "{}", printable_lines(line));
        }
        Ok(output.status.code().and_then(|code| u8::try_from(code).ok()).unwrap_or(exit::FAILED))
    }

    fn spawn(&self, args: &[&str]) -> Result<Child, ApiError> {
        let mut command = Command::new("kubectl");
        command.args(&self.0).args(args).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().map_err(not_run)
    }
}

/// Reads a stream on a thread that nobody joins, because a login helper of kubectl may keep the stream open.
fn read_all(stream: Option<impl Read + Send + 'static>) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        // After a failed read, what has arrived is cut short and does not parse.
        let _ = stream.map(|stream| stream.take(MAX_PRINTED_BYTES).read_to_end(&mut bytes));
        sender.send(bytes)
    });
    receiver
}

fn not_run(error: std::io::Error) -> ApiError {
    let code = if error.kind() == ErrorKind::NotFound { Code::NotFound } else { Code::Io };
    let next = "install kubectl, or run this command where you usually run kubectl";
    ApiError::new(code, "kubectl cannot be run", error.to_string(), next)
}
