//! Finds the podman process that called the plugin through `/proc`, and runs queries with that same podman.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The longest answer read, in bytes.
const MAX_ANSWER_BYTES: u64 = 16 << 20;
/// The maximum number of sockets reported to the daemon: two for each port that a host can publish.
const MAX_SOCKETS: usize = 8192;
/// podman's global options that take no value.
const SWITCHES: [&str; 8] = ["--debug", "-D", "--noout", "--remote", "-r", "--syslog", "--trace", "--transient-store"];
/// The options that decide which containers it sees, or that it compares with its database.
const STORAGE_OPTIONS: [&str; 15] = [
    "--cgroup-manager",
    "--conmon",
    "--db-backend",
    "--events-backend",
    "--imagestore",
    "--module",
    "--network-backend",
    "--network-config-dir",
    "--root",
    "--runroot",
    "--runtime",
    "--storage-driver",
    "--storage-opt",
    "--tmpdir",
    "--transient-store",
];

/// The calling podman.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct PodmanProcess {
    /// Its process id; absent if the caller is another program, such as buildah.
    pub(super) process: Option<u32>,
    /// Its program, unless an upgrade has replaced that.
    program: Option<PathBuf>,
    /// Its options of [`STORAGE_OPTIONS`], each as `--name=value`.
    options: Vec<String>,
}

impl PodmanProcess {
    /// Checks this process's parent or, if that is netavark, its grandparent.
    pub(super) fn find() -> Self {
        let ancestors = std::iter::successors(Some(std::os::unix::process::parent_id()), |process| parent(*process));
        let is_podman = |process: &u32| {
            let program = fs::read_link(file(*process, "exe")).unwrap_or_default();
            program.file_name().is_some_and(|name| name.to_string_lossy().contains("podman"))
        };
        let process = ancestors.take(2).find(is_podman);
        let program = process.and_then(|process| fs::canonicalize(file(process, "exe")).ok());
        Self {
            process,
            program,
            options: process.map(|process| storage_options(&arguments(process))).unwrap_or_default(),
        }
    }

    /// Its command line.
    pub(super) fn arguments(&self) -> Vec<String> {
        self.process.map(arguments).unwrap_or_default()
    }

    /// The value of one of its global options.
    pub(super) fn option(&self, name: &str) -> Option<&str> {
        self.options.iter().rev().find_map(|option| option.strip_prefix(name)?.strip_prefix('='))
    }

    /// Runs a command with the same podman and returns its output. During a start the caller holds the locks of the
    /// container and of all networks, so only a command that takes neither answers immediately.
    pub(super) fn ask(&self, args: &[&str], timeout: Duration) -> io::Result<Vec<u8>> {
        let mut command = Command::new(self.program.as_deref().unwrap_or(Path::new("podman")));
        command.arg("--remote=false").args(&self.options).args(args);
        let mut child = command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn()?;
        let (answer, complaint) =
            (child.stdout.take().map(read_in_background), child.stderr.take().map(read_in_background));
        let Some(answer) = answer.and_then(|answer| answer.recv_timeout(timeout).ok()) else {
            let _ = child.kill().and_then(|()| child.wait());
            return Err(io::Error::new(io::ErrorKind::TimedOut, format!("no answer within {} s", timeout.as_secs())));
        };
        if child.wait()?.success() {
            return Ok(answer);
        }
        let complaint = complaint.and_then(|complaint| complaint.recv_timeout(timeout).ok()).unwrap_or_default();
        Err(io::Error::other(String::from_utf8_lossy(&complaint).lines().last().unwrap_or("it failed").to_owned()))
    }

    /// The inodes of the sockets that podman uses to reserve a container's ports. It opens them before it calls the
    /// plugin, and passes them to the container's conmon afterwards.
    pub(super) fn sockets(&self, container: &str) -> Vec<u64> {
        let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
        let processes = processes.filter_map(|entry| entry.file_name().to_str()?.parse::<u32>().ok());
        let is_its_conmon = |process: &u32| {
            fs::read_to_string(file(*process, "comm")).is_ok_and(|name| name.starts_with("conmon"))
                && arguments(*process).iter().any(|arg| arg == container)
        };
        let owners = processes.filter(is_its_conmon).chain(self.process);
        let open = owners.flat_map(|process| fs::read_dir(file(process, "fd")).into_iter().flatten().flatten());
        let inode = |entry: fs::DirEntry| {
            fs::read_link(entry.path()).ok()?.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
        };
        open.filter_map(inode).take(MAX_SOCKETS).collect()
    }
}

/// The path of a process's file in `/proc`.
pub(super) fn file(process: u32, name: &str) -> PathBuf {
    format!("/proc/{process}/{name}").into()
}

fn parent(process: u32) -> Option<u32> {
    let status = fs::read_to_string(file(process, "status")).ok()?;
    status.lines().find_map(|line| line.strip_prefix("PPid:"))?.trim().parse().ok()
}

/// The arguments of a process, without its name.
fn arguments(process: u32) -> Vec<String> {
    let line = fs::read(file(process, "cmdline")).unwrap_or_default();
    line.split(|byte| *byte == 0).skip(1).map(|arg| String::from_utf8_lossy(arg).into_owned()).collect()
}

/// Considers only the arguments before podman's command. After it, `--root` may be meant for the container's own
/// program.
fn storage_options(arguments: &[String]) -> Vec<String> {
    let (mut args, mut options) = (arguments.iter(), Vec::new());
    while let Some(arg) = args.next().filter(|arg| arg.starts_with('-')) {
        let (name, value) = match arg.split_once('=') {
            Some(pair) => pair,
            None if SWITCHES.contains(&arg.as_str()) => (arg.as_str(), "true"),
            None => (arg.as_str(), args.next().map_or("", String::as_str)),
        };
        if STORAGE_OPTIONS.contains(&name) {
            options.push(format!("{name}={value}"));
        }
    }
    options
}

/// Reads a pipe to its end on a thread of its own.
fn read_in_background(pipe: impl Read + Send + 'static) -> mpsc::Receiver<Vec<u8>> {
    let (sender, receiver) = mpsc::channel();
    // Without the thread the sender is dropped, which reads as no answer.
    let _ = std::thread::Builder::new().spawn(move || {
        let mut bytes = Vec::new();
        let _ = pipe.take(MAX_ANSWER_BYTES).read_to_end(&mut bytes);
        let _ = sender.send(bytes);
    });
    receiver
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_options_of_storage_before_the_command_are_taken_over() {
        let of = |line: &str| storage_options(&line.split(' ').map(str::to_owned).collect::<Vec<_>>());
        let line = "--log-level debug --root /a --syslog --out=/b --transient-store --runroot=/c run box app --root /d";
        let options = of(line);
        assert_eq!(options, ["--root=/a", "--transient-store=true", "--runroot=/c"]);
        let caller = PodmanProcess { options, ..PodmanProcess::default() };
        assert_eq!([caller.option("--runroot"), caller.option("--run")], [Some("/c"), None]);
        assert!(of("run --root /a").is_empty());
    }
}
