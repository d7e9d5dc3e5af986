//! The plugin for netavark, the network backend of podman 5 (plugin API 1.0.0).
//!
//! Each call receives its verb as an argument and the network and container as JSON on standard input, and writes the
//! result or `{"error": …}` to standard output. podman itself calls `create`; netavark calls `setup` and `teardown`,
//! once for each of a container's networks. Neither tells the plugin when a network is removed.

mod caller;
mod container;
mod ignored_labels;
mod install;
mod label_task;
mod late_labels;
mod membership;
mod message;
mod network;
mod pod;
mod resolv_conf;
mod settings;
mod setup;

use std::io::{self, Read};
use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};

use serde::Serialize;
use serde_json::json;

pub use ignored_labels::check_labels;
pub use install::{PROGRAM, PodmanInstall};
pub use membership::leave_unused;

use crate::PluginOutput;
use crate::link::{LinkError, LinkErrorKind};
use message::NetavarkCall;

/// The name of the driver, and of the plugin's file where netavark looks for it.
const DRIVER: &str = "overlayd";
/// The longest input read, in bytes.
const MAX_INPUT_BYTES: u64 = 4 << 20;
/// The maximum length of an error, in characters, so that input is never quoted in full.
const MAX_ERROR_CHARS: usize = 1000;

/// Carries out one call; `args` are the program's arguments.
pub fn answer(args: &[&str], input: &mut dyn Read) -> PluginOutput {
    match run(args, input) {
        Ok(text) => PluginOutput { text, failed: false },
        Err(error) => PluginOutput { text: json!({ "error": error_text(&error) }).to_string(), failed: true },
    }
}

/// Parses bytes as each kind of input from podman, for tests that feed in arbitrary data. Has no side effects.
///
/// # Errors
/// The error that podman would receive if they were the input of `setup`.
pub fn check_input(bytes: &[u8]) -> Result<(), String> {
    let _ = message::parse(bytes).and_then(|network| network::DriverOptions::of(&network));
    container::check_parsing(bytes);
    resolv_conf::check_parsing(bytes);
    let spec = message::parse(bytes).and_then(|call: NetavarkCall| setup::check_parsing(&call));
    spec.map_err(|error| error_text(&error))
}

fn run(args: &[&str], input: &mut dyn Read) -> Result<String, LinkError> {
    let nothing = |()| String::new();
    match args {
        ["info"] => Ok(json!({ "version": env!("CARGO_PKG_VERSION"), "api_version": "1.0.0" }).to_string()),
        ["create"] => read(input).and_then(|bytes| check_root().and_then(|()| network::create(&bytes))),
        ["setup", netns] => read(input).and_then(|bytes| check_root().and_then(|()| setup::setup(netns, &bytes))),
        ["teardown", netns] => {
            let call = message::parse(&read(input)?)?;
            // Nothing can have been set up without root.
            check_root().map_or(Ok(()), |()| setup::teardown(netns, &call)).map(nothing)
        }
        [label_task::VERB, task] => late_labels::supply(task, &message::parse(&read(input)?)?).map(nothing),
        [resolv_conf::VERB, task] => resolv_conf::watch(task).map(nothing),
        _ => {
            let why = "podman calls it with create, setup NETNS, teardown NETNS or info; see `overlayctl plugin podman install`";
            Err(LinkError::new(LinkErrorKind::Request, format!("{PROGRAM} is a plugin of podman"), why))
        }
    }
}

fn read(input: &mut dyn Read) -> Result<Vec<u8>, LinkError> {
    let mut bytes = Vec::new();
    let read = input.take(MAX_INPUT_BYTES + 1).read_to_end(&mut bytes);
    read.map_err(|error| LinkError::new(LinkErrorKind::Io, "standard input could not be read", error.to_string()))?;
    if bytes.len() as u64 > MAX_INPUT_BYTES {
        return Err(LinkError::new(
            LinkErrorKind::Request,
            "the input is too long",
            format!("it has over {MAX_INPUT_BYTES} bytes"),
        ));
    }
    Ok(bytes)
}

/// Rootless podman calls its plugins as root of a user namespace, and says so in their environment.
fn check_root() -> Result<(), LinkError> {
    let is_rootless = std::env::var("_CONTAINERS_ROOTLESS_UID").is_ok_and(|user| !matches!(user.as_str(), "" | "0"));
    if rustix::process::geteuid().is_root() && !is_rootless {
        return Ok(());
    }
    let why = "an overlay network needs a link between the container and the host's own network, and only root may make one; \
               run podman as root, with `--userns=auto` if the container itself must not be root";
    Err(LinkError::new(LinkErrorKind::Refused, "rootless podman is not supported", why))
}

/// Runs this program again, for a task that outlasts the call. It gets no output stream, because netavark and podman
/// wait until the plugin's output is closed.
fn background_command(verb: &str, task: &impl Serialize) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    // Use a separate process group, so that a Ctrl-C meant for podman does not kill it.
    command.arg(verb).arg(serde_json::to_string(task)?).stdout(Stdio::null()).stderr(Stdio::null()).process_group(0);
    Ok(command)
}

fn error_text(error: &LinkError) -> String {
    error.to_string().chars().take(MAX_ERROR_CHARS).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn every_failure_is_one_short_error_in_podmans_format() {
        let long = format!(r#"{{"container_id":["{}"]}}"#, "x".repeat(100_000));
        let endless = "x".repeat(5 << 20);
        let inputs = ["", "[]", "{}", "\u{feff}{}", r#"{"name":7}"#, &long, &endless];
        for args in [&["create"][..], &["setup", "/none"], &["teardown", "/none"], &["setup"], &[]] {
            for input in inputs {
                let answer = answer(args, &mut input.as_bytes());
                let error: Value = serde_json::from_str(&answer.text).unwrap();
                assert!(answer.failed && answer.text.len() < 2 * MAX_ERROR_CHARS, "{args:?}: {}", answer.text);
                // podman refuses an error with any other field.
                assert!(error["error"].is_string() && error.as_object().unwrap().len() == 1, "{error}");
            }
        }
    }

    #[test]
    fn info_names_the_version_of_the_api() {
        let answer = answer(&["info"], &mut std::io::empty());
        assert_eq!(serde_json::from_str::<Value>(&answer.text).unwrap()["api_version"], "1.0.0");
    }
}
