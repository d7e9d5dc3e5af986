//! Fixes and their undo log. Each fix is logged before it is applied, and they are undone in reverse order.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use serde::{Deserialize, Serialize};

use overlay_plumbing::firewall::forward::FirewallRemedy;

/// The search path for system programs, independent of the environment.
pub(super) const PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// Version of the undo log.
const VERSION: u32 = 1;

/// The arguments that name a chain: family, table and name.
const CHAIN_ARGS: usize = 3;

/// One change that can be undone.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum FixAction {
    /// A kernel setting by its dotted name.
    Sysctl {
        /// Its name.
        key: String,
        /// The value it gets.
        value: String,
        /// The value it had.
        old: String,
    },
    /// A command and its inverse.
    Run {
        /// The program and its arguments.
        apply: Vec<String>,
        /// The command that undoes it.
        undo: Vec<String>,
    },
    /// An accept rule behind the other rules of a chain.
    Accept {
        /// Family, table and chain, and `index N` if it goes before a rule that drops everything.
        chain: Vec<String>,
        /// The rule's match expressions.
        matches: Vec<String>,
        /// The rule's handle, known once it is there.
        handle: Option<u64>,
    },
}

impl FixAction {
    /// A kernel setting.
    #[must_use]
    pub(crate) fn sysctl(key: &str, value: &str, old: &str) -> Self {
        Self::Sysctl { key: key.to_owned(), value: value.to_owned(), old: old.to_owned() }
    }

    /// The actions that admit the TUN's packets in a chain that drops by default.
    #[must_use]
    pub(crate) fn admit(remedy: &FirewallRemedy) -> Vec<Self> {
        let args = |command: &String| command.split_whitespace().map(str::to_owned).collect();
        match remedy {
            FirewallRemedy::Commands(pairs) => {
                pairs.iter().map(|(apply, undo)| Self::Run { apply: args(apply), undo: args(undo) }).collect()
            }
            FirewallRemedy::Rules { place, matches } => {
                matches.iter().map(|on| Self::Accept { chain: args(place), matches: args(on), handle: None }).collect()
            }
        }
    }

    /// The command a person would type.
    #[must_use]
    pub(crate) fn command(&self) -> String {
        self.apply_args().join(" ")
    }

    /// The command that undoes it.
    #[must_use]
    pub(crate) fn undo_command(&self) -> String {
        self.undo_args().join(" ")
    }

    fn apply_args(&self) -> Vec<String> {
        match self {
            Self::Sysctl { key, value, .. } => ["sysctl", "-w", &format!("{key}={value}")].map(str::to_owned).to_vec(),
            Self::Run { apply, .. } => apply.clone(),
            Self::Accept { chain, matches, .. } => {
                let verb = if chain.len() > CHAIN_ARGS { "insert" } else { "add" };
                let start = ["nft", verb, "rule"].map(str::to_owned);
                let end = ["accept", "comment", "\"overlayd\""].map(str::to_owned);
                [&start[..], chain, matches, &end[..]].concat()
            }
        }
    }

    fn undo_args(&self) -> Vec<String> {
        match self {
            Self::Sysctl { key, old, .. } => ["sysctl", "-w", &format!("{key}={old}")].map(str::to_owned).to_vec(),
            Self::Run { undo, .. } => undo.clone(),
            Self::Accept { chain, handle, .. } => {
                let start = ["nft", "delete", "rule"].map(str::to_owned);
                let handle = handle.map_or_else(|| "HANDLE".to_owned(), |handle| handle.to_string());
                [&start[..], &chain[..chain.len().min(CHAIN_ARGS)], &["handle".to_owned(), handle]].concat()
            }
        }
    }

    fn apply(&mut self) -> Result<(), String> {
        if let Self::Sysctl { key, value, .. } = self {
            return write_sysctl(key, value);
        }
        let mut args = self.apply_args();
        if matches!(self, Self::Accept { .. }) {
            // Echo the rule with its handle, so that exactly this rule can be taken back.
            args.splice(1..1, ["-e", "-a"].map(str::to_owned));
        }
        let output = run(&args)?;
        if let Self::Accept { handle, .. } = self {
            let number =
                output.split_once("# handle ").and_then(|(_, rest)| rest.split_whitespace().next()?.parse().ok());
            *handle = Some(number.ok_or("nft did not report which rule it created")?);
        }
        Ok(())
    }

    fn undo(&self) -> Result<(), String> {
        match self {
            Self::Sysctl { key, old, .. } => write_sysctl(key, old),
            Self::Accept { handle: None, .. } => Ok(()),
            // A rule that has been moved behind the owner's has another handle.
            Self::Accept { chain, matches, .. } => run(&self.undo_args()).map(drop).or_else(|error| {
                let handle = Some(find_handle(chain, matches).ok_or(error)?);
                run(&Self::Accept { chain: chain.clone(), matches: Vec::new(), handle }.undo_args()).map(drop)
            }),
            Self::Run { .. } => run(&self.undo_args()).map(drop),
        }
    }
}

/// The present handle of an accept rule of ours.
fn find_handle(chain: &[String], matches: &[String]) -> Option<u64> {
    let list = ["nft", "-a", "list", "chain"].map(str::to_owned);
    let listing = run(&[&list[..], chain.get(..CHAIN_ARGS)?].concat()).ok()?.replace('"', "");
    let start = format!("{} accept comment overlayd # handle ", matches.join(" "));
    listing.lines().find_map(|rule| rule.trim().strip_prefix(&start)?.parse().ok())
}

fn write_sysctl(key: &str, value: &str) -> Result<(), String> {
    let path = overlay_plumbing::sysctl::root().join(key.replace('.', "/"));
    fs::write(&path, value).map_err(|error| format!("{}: {error}", path.display()))
}

fn run(args: &[String]) -> Result<String, String> {
    let (program, arguments) = args.split_first().ok_or("an empty command")?;
    let output = Command::new(program)
        .args(arguments)
        .env("PATH", PATH)
        .output()
        .map_err(|error| format!("`{program}`: {error}"))?;
    if output.status.success() {
        return Ok(String::from_utf8_lossy(&output.stdout).into_owned());
    }
    Err(format!("`{}`: {}", args.join(" "), String::from_utf8_lossy(&output.stderr).trim()))
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct UndoLog {
    version: u32,
    done: Vec<(String, FixAction)>,
}

/// The fixes in effect, on disk.
#[derive(Debug)]
pub(crate) struct AppliedFixes {
    path: PathBuf,
    log: UndoLog,
}

impl AppliedFixes {
    /// Opens the undo log of a state directory.
    ///
    /// # Errors
    /// A sentence, when it is unreadable or of a newer release.
    pub(crate) fn open(state_dir: &Path) -> Result<Self, String> {
        let path = super::undo_log_path(state_dir);
        let log = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice(&bytes).map_err(|error| format!("{}: {error}", path.display()))?,
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
                UndoLog { version: VERSION, done: Vec::new() }
            }
            Err(error) => return Err(format!("{}: {error}", path.display())),
        };
        if log.version > VERSION {
            return Err(format!("{} was written by a newer release", path.display()));
        }
        Ok(Self { path, log })
    }

    /// Applies one action of a check, saving the undo log before and after.
    ///
    /// # Errors
    /// A sentence, when it cannot be logged or applied; then it is not active.
    pub(crate) fn apply(&mut self, check: &str, action: &FixAction) -> Result<(), String> {
        self.log.done.push((check.to_owned(), action.clone()));
        self.save()?;
        let applied = match self.log.done.last_mut() {
            Some((_, logged)) => logged.apply(),
            None => Ok(()),
        };
        if applied.is_err() {
            self.log.done.pop();
        }
        self.save()?;
        applied
    }

    /// Undoes all fixes, newest first, and returns the check, command and outcome of each. Failed ones stay in the log.
    pub(crate) fn undo_all(&mut self) -> Vec<(String, String, Result<(), String>)> {
        let mut outcomes = Vec::new();
        let mut remaining = Vec::new();
        for (check, action) in std::mem::take(&mut self.log.done).into_iter().rev() {
            let result = action.undo();
            outcomes.push((check.clone(), action.undo_command(), result.clone()));
            if result.is_err() {
                remaining.push((check, action));
            }
        }
        remaining.reverse();
        self.log.done = remaining;
        if let Err(why) = self.save() {
            outcomes.push(("undo".to_owned(), String::new(), Err(why)));
        }
        outcomes
    }

    fn save(&self) -> Result<(), String> {
        let failed = |error: std::io::Error| format!("{}: {error}", self.path.display());
        if self.log.done.is_empty() {
            return match fs::remove_file(&self.path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(failed(error)),
                _ => Ok(()),
            };
        }
        let bytes = serde_json::to_vec_pretty(&self.log).map_err(|error| error.to_string())?;
        overlay_plumbing::lease::write_durably(&self.path, &bytes).map_err(|error| error.to_string())
    }
}
