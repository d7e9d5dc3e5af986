//! Runs `kubectl` against the chosen cluster.

use std::ffi::OsString;
use std::io::{ErrorKind, Write as _};
use std::process::{Command, Stdio};

use overlay_control::api::ApiError;
use overlay_control::codes::Code;
use serde_json::Value;

use crate::args::ClusterAccess;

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
    pub(super) fn run(&self, words: &[&str]) -> Result<String, ApiError> {
        self.feed(words, "")
    }

    /// Runs a command with this standard input, and returns what it printed.
    pub(super) fn feed(&self, words: &[&str], input: &str) -> Result<String, ApiError> {
        let not_run = |error: std::io::Error| {
            let code = if error.kind() == ErrorKind::NotFound { Code::NotFound } else { Code::Io };
            let next = "install kubectl, or run this command where you usually run kubectl";
            ApiError::new(code, "kubectl cannot be run", error.to_string(), next)
        };
        let mut command = Command::new("kubectl");
        command.args(&self.0).args(words).stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(not_run)?;
        let pipe = child.stdin.take();
        let output = std::thread::scope(|scope| {
            // If it ends without reading everything, its own message says why.
            scope.spawn(|| pipe.map(|mut pipe| pipe.write_all(input.as_bytes())));
            child.wait_with_output().map_err(not_run)
        })?;
        if output.status.success() {
            return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
        }
        let said = String::from_utf8_lossy(&output.stderr);
        // Lines of its log come before the message.
        let why = said.lines().rfind(|line| !line.trim().is_empty()).map_or(output.status.to_string(), str::to_owned);
        let (code, next) = if why.contains("Forbidden") || why.contains("Unauthorized") {
            (Code::Permission, "use an administrator's kubeconfig, with --kubeconfig FILE or --context NAME")
        } else {
            (Code::Io, "check that `kubectl get nodes` works; --kubeconfig and --context choose the cluster")
        };
        let shown: Vec<&str> = words.iter().copied().take_while(|word| !word.starts_with("--")).collect();
        Err(ApiError::new(code, format!("`kubectl {}` failed", shown.join(" ")), why, next))
    }
}
