//! `overlayctl report`: the output of commands that only look, in one archive.
//!
//! It reads no file, because the configuration and the state directory hold secrets. Definitions of sites and checks are left out
//! for the same reason.

use std::fs::OpenOptions;
use std::io::{self, Read as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{SystemTime, UNIX_EPOCH};

use flate2::Compression;
use flate2::write::GzEncoder;
use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use super::Context;
use crate::output::CliResult;

/// The commands of this program. Each becomes a file of that name.
const OWN_COMMANDS: [&str; 21] = [
    "version",
    "status",
    "status --json",
    "doctor",
    "events",
    "config show",
    "peer list",
    "node list",
    "cert list",
    "route list",
    "policy show",
    "policy status",
    "endpoint list",
    "network list",
    "service list",
    "instance list",
    "nat list",
    "edge list",
    "dns status",
    "site list",
    "mesh status",
];
/// The commands of the host, with the names of their files.
const HOST_COMMANDS: [(&str, &str); 8] = [
    ("kernel", "uname -a"),
    ("links", "ip -details -statistics address"),
    ("routes-4", "ip -4 route show table all"),
    ("routes-6", "ip -6 route show table all"),
    ("rules-4", "ip -4 rule"),
    ("rules-6", "ip -6 rule"),
    ("nftables", "nft list ruleset"),
    ("journal", "journalctl --no-pager --lines 5000 --unit overlayd"),
];
/// The most bytes of one command.
const MAX_BYTES: u64 = 16 << 20;
/// The start of an invitation, and what stands in for any secret.
const TOKEN: &str = "OVL1-";
const HIDDEN: &str = "***";

pub(super) fn run(context: &mut Context<'_>, file: &Path) -> CliResult {
    let failed = |error: io::Error| {
        let what = format!("cannot write {}", file.display());
        ApiError::new(Code::Io, what, error.to_string(), "name a new file in a directory that you may write to")
    };
    let archive = OpenOptions::new().write(true).create_new(true).mode(0o600).open(file).map_err(failed)?;
    let own = OWN_COMMANDS.map(|words| {
        let mut command = Command::new("/proc/self/exe");
        command.arg("--socket").arg(&context.socket).args(words.split(' '));
        (words.replace(" --", "-").replace(' ', "-"), command)
    });
    let of_host = HOST_COMMANDS.map(|(name, words)| {
        let (program, arguments) = words.split_once(' ').unwrap_or((words, ""));
        let mut command = Command::new(program);
        command.args(arguments.split(' '));
        (format!("host-{name}"), command)
    });
    let (mut tar, mut lacking) = (tar::Builder::new(GzEncoder::new(archive, Compression::default())), Vec::new());
    let written = own.into_iter().chain(of_host).try_for_each(|(name, command)| {
        let text = output_of(command).unwrap_or_else(|error| {
            lacking.push(name.clone());
            format!("the command could not be run: {error}\n")
        });
        append(&mut tar, &name, &without_secrets(&text))
    });
    if let Err(error) = written.and_then(|()| tar.into_inner()?.finish()) {
        let _ = std::fs::remove_file(file);
        return Err(failed(error).into());
    }
    if context.output.json {
        context.output.object("report", &serde_json::json!({ "file": file.to_string_lossy(), "lacking": lacking }))?;
    }
    if !lacking.is_empty() {
        context.output.remark(&format!("it lacks {}, whose programs could not be run", lacking.join(", ")));
    }
    if !rustix::process::geteuid().is_root() {
        context.output.remark("without root, it lacks the firewall's rules and perhaps the journal");
    }
    context
        .output
        .note(&format!("wrote {}; it shows names, addresses, labels and rules, so read it first", file.display()))?;
    Ok(exit::OK)
}

/// Both outputs of a command. Its complaints belong in the report too.
fn output_of(mut command: Command) -> io::Result<String> {
    let (reader, writer) = io::pipe()?;
    let mut child = command.stdin(Stdio::null()).stdout(writer.try_clone()?).stderr(writer).spawn()?;
    // The command holds the pipe's writing end.
    drop(command);
    let mut bytes = Vec::new();
    let read = reader.take(MAX_BYTES).read_to_end(&mut bytes);
    let status = child.wait()?;
    let ending = match read? as u64 {
        MAX_BYTES => "\n[cut off]\n".to_owned(),
        _ if status.success() => String::new(),
        _ => format!("[{status}]\n"),
    };
    Ok(String::from_utf8_lossy(&bytes).into_owned() + &ending)
}

fn append(tar: &mut tar::Builder<impl io::Write>, name: &str, text: &str) -> io::Result<()> {
    let mut header = tar::Header::new_ustar();
    header.set_size(text.len() as u64);
    header.set_mode(0o600);
    header.set_mtime(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs());
    tar.append_data(&mut header, format!("overlay-report/{name}.txt"), text.as_bytes())
}

/// Hides invitations, and the credentials and queries of URLs. The daemon shows none of its own, but users' texts may hold them.
fn without_secrets(text: &str) -> String {
    let hide = |word: &str| {
        if let Some((before, _)) = word.split_once(TOKEN) {
            return format!("{before}{TOKEN}{HIDDEN}");
        }
        let Some((scheme, rest)) = word.split_once("://") else { return word.to_owned() };
        let (rest, query) =
            rest.split_once('?').map_or((rest, String::new()), |(rest, _)| (rest, format!("?{HIDDEN}")));
        match rest.rsplit_once('@') {
            Some((_, place)) => format!("{scheme}://{HIDDEN}@{place}{query}"),
            None => format!("{scheme}://{rest}{query}"),
        }
    };
    let ends_word = |c: char| c.is_whitespace() || c == '"';
    let words = text.split_inclusive(ends_word).map(|chunk| chunk.split_at(chunk.trim_end_matches(ends_word).len()));
    words.map(|(word, end)| hide(word) + end).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_own_command_exists() {
        for words in OWN_COMMANDS {
            let line: Vec<_> = ["overlayctl"].into_iter().chain(words.split(' ')).map(Into::into).collect();
            assert!(crate::args::parse(&line).is_ok(), "{words}");
        }
    }

    #[test]
    fn tokens_credentials_and_queries_are_hidden_and_the_rest_stays() {
        let text = "note=OVL1-abc ü \"http://ann:p@ss@db/x?key=1\"\nhttps://db/x a@b?\n";
        assert_eq!(without_secrets(text), "note=OVL1-*** ü \"http://***@db/x?***\"\nhttps://db/x a@b?\n");
    }
}
