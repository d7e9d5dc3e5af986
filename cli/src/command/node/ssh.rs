//! Starts the system's `ssh` as the person who typed the command, even under `sudo`.
//!
//! It sets no option about authentication or host keys.

use std::collections::BTreeMap;
use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt as _;
use std::process::{Child, Command, Stdio};
use std::{env, fs, io, thread};

use rustix::process::{Gid, Uid, geteuid};
use rustix::thread::{set_thread_groups, set_thread_res_gid, set_thread_res_uid};

use crate::args::NodeAddArgs;

/// These turn off what a configuration may have for interactive logins, and notice a dead connection within 40 s.
const OPTIONS: [&str; 4] =
    ["RemoteCommand=none", "ClearAllForwardings=yes", "ServerAliveInterval=10", "ServerAliveCountMax=3"];
/// The most processes between this one and `sudo`.
const MAX_ANCESTORS: usize = 32;

/// Starts `ssh` with a command for the other host. All three streams are pipes.
pub(super) fn start(args: &NodeAddArgs, remote_command: &str) -> io::Result<Child> {
    let mut command = Command::new("ssh");
    if let Some(key) = &args.ssh_key {
        command.arg("-i").arg(key);
    }
    // The first value of an option counts.
    for option in args.ssh_options.iter().map(String::as_str).chain(OPTIONS) {
        command.args(["-o", option]);
    }
    command.args(["-T", "--", &for_ssh(&args.destination), remote_command]);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());

    match SudoUser::find() {
        Some(user) => user.spawn(command),
        None => command.spawn(),
    }
}

/// The first label of the host's name in a destination. An IPv6 address has none.
pub(super) fn short_host(destination: &str) -> &str {
    let host = destination.trim_start_matches("ssh://").rsplit('@').next().unwrap_or_default();
    if host.matches(':').count() > 1 {
        return "";
    }
    host.split(['.', ':', '/']).next().unwrap_or_default()
}

/// `ssh` takes a port, or an address in brackets, only in a URI.
fn for_ssh(destination: &str) -> String {
    let host = destination.rsplit('@').next().unwrap_or_default();
    let has_port = host.split_once(':').is_some_and(|(_, port)| port.parse::<u16>().is_ok());
    if (has_port || host.starts_with('[')) && !destination.starts_with("ssh://") {
        format!("ssh://{destination}")
    } else {
        destination.to_owned()
    }
}

/// The user who became root with `sudo`.
struct SudoUser {
    name: OsString,
    uid: Uid,
    gid: Gid,
}

impl SudoUser {
    fn find() -> Option<Self> {
        let number = |variable| parse_id(&env::var(variable).ok()?);
        let user = Self {
            name: env::var_os("SUDO_USER")?,
            uid: Uid::from_raw(number("SUDO_UID")?),
            gid: Gid::from_raw(number("SUDO_GID")?),
        };
        geteuid().is_root().then_some(user)
    }

    /// Starts a program with the user's rights and environment. Commands in their configuration must not run as root.
    fn spawn(self, mut command: Command) -> io::Result<Child> {
        match environment_of_sudo() {
            Some(environment) => command.env_clear().envs(environment),
            // `ssh` finds the home directory in the user database.
            None => command.env_remove("HOME").env("USER", &self.name).env("LOGNAME", &self.name),
        };
        if let Some(agent) = env::var_os("SSH_AUTH_SOCK") {
            command.env("SSH_AUTH_SOCK", agent);
        }

        let listed = Command::new("id").args(["-G", "--"]).arg(&self.name).output()?.stdout;
        let groups: Vec<Gid> =
            String::from_utf8_lossy(&listed).split_whitespace().filter_map(parse_id).map(Gid::from_raw).collect();

        // `Command` cannot set further groups. On Linux each thread has its own credentials, which a child inherits.
        let starter = thread::spawn(move || {
            set_thread_groups(&groups)?;
            set_thread_res_gid(self.gid, self.gid, self.gid)?;
            set_thread_res_uid(self.uid, self.uid, self.uid)?;
            command.spawn()
        });
        starter.join().expect("system calls do not panic")
    }
}

/// Parses the number of a user or group. To the kernel, the largest one means "unchanged".
fn parse_id(text: &str) -> Option<u32> {
    text.parse().ok().filter(|id| *id != u32::MAX)
}

/// The environment in which `sudo` was called. It has the agent's socket, which `sudo` does not pass on.
fn environment_of_sudo() -> Option<BTreeMap<OsString, OsString>> {
    let mut process = std::os::unix::process::parent_id().to_string();
    for _ in 0..MAX_ANCESTORS {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let field = |name| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);

        if matches!(field("Name:")?, "sudo" | "sudo-rs") {
            let entries = fs::read(format!("/proc/{process}/environ")).ok()?;
            return Some(entries.split(|byte| *byte == 0).filter_map(parse_variable).collect());
        }
        process = field("PPid:")?.to_owned();
    }
    None
}

fn parse_variable(entry: &[u8]) -> Option<(OsString, OsString)> {
    let mut parts = entry.splitn(2, |byte| *byte == b'=').map(|part| OsStr::from_bytes(part).to_owned());
    parts.next().zip(parts.next())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_port_or_brackets_make_a_uri() {
        for kept in ["h2", "a@h2", "a@2001:db8::2", "::1", "ssh://a@h2:22", "ssh://h2:22", "a@corp@h2"] {
            assert_eq!(for_ssh(kept), kept);
        }
        for changed in ["h2:2222", "a@h2:2222", "a@[2001:db8::2]:22", "[::1]"] {
            assert_eq!(for_ssh(changed), format!("ssh://{changed}"));
        }
    }

    #[test]
    fn short_host_has_no_user_port_or_domain() {
        assert_eq!(["h2", "a.b@h2.example", "ssh://h2:22", "ssh://a@h2/"].map(short_host), ["h2"; 4]);
        assert_eq!(short_host("a@fd00::2"), "");
    }
}
