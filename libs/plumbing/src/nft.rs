//! Runs `nft`: installs our tables, compares them with the kernel's, and has the script fragments that several tables share.

pub(crate) mod elements;
pub(crate) mod parts;
mod program;
pub mod script;
mod version;

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::IpAddr;
use std::os::unix::process::{CommandExt as _, ExitStatusExt as _};
use std::process::{Command, Output, Stdio};

use overlay_wire::Prefix;
use parking_lot::Mutex;

use crate::PlumbingError;
use crate::desired::VethAttachment;
use crate::netfilter::{attributes, connect, request};
use crate::nft::script::NftScript;

/// Matches packets from another engine's containers on this host, such as those on Docker's own networks.
pub(super) const FROM_OTHER_ENGINES: &str = "meta iifkind @heard iifname != @unheard";

/// Matches packets to such a container.
pub(super) const TO_OTHER_ENGINES: &str = "meta oifkind @heard oifname != @unheard";
/// The search path for firewall programs, regardless of the environment.
const PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";

/// `NFT_MSG_GETGEN` of the subsystem nftables (10), and `NFTA_GEN_ID` (`linux/netfilter/nf_tables.h`).
const GET_GENERATION: u16 = 10 << 8 | 16;
const GENERATION_ID: u16 = 1;

/// A command for a firewall's program.
///
/// It has the program's whole path, because the standard library would otherwise `fork`. That copies the daemon's page tables, and
/// makes the workers fault on every page that they write next.
pub(super) fn command(program: &str) -> Command {
    let found = std::env::split_paths(PATH).map(|directory| directory.join(program)).find(|path| path.exists());
    let mut command = Command::new(found.unwrap_or_else(|| program.into()));
    command.arg0(program).env("PATH", PATH);
    command
}

/// The kernel's count of changes to the rules of this network namespace. Packets do not change it.
pub(crate) fn generation() -> Option<u32> {
    let answer = connect().ok()?.ask(&request(GET_GENERATION, 0, 0, &[])).ok()?.pop()?;
    overlay_netlink::attribute(attributes(&answer.body), GENERATION_ID)?.first_chunk().copied().map(u32::from_be_bytes)
}

pub(super) fn line(text: &mut String, depth: usize, content: std::fmt::Arguments<'_>) {
    writeln!(text, "{:width$}{content}", "", width = depth * 2).expect("writing to a String cannot fail");
}

pub(super) fn prefix_set(text: &mut String, name: &str, prefixes: impl Iterator<Item = Prefix>) {
    let (v4, v6): (Vec<Prefix>, Vec<Prefix>) = prefixes.partition(Prefix::is_ipv4);
    for (suffix, kind, list) in [("4", "ipv4_addr", v4), ("6", "ipv6_addr", v6)] {
        let elements: Vec<String> = list.iter().map(ToString::to_string).collect();
        line(
            text,
            1,
            format_args!("set {name}{suffix} {{ type {kind}; flags interval; auto-merge;{} }}", list_of(&elements)),
        );
    }
}

pub(super) fn list_of(elements: &[String]) -> String {
    if elements.is_empty() { String::new() } else { format!(" elements = {{ {} }}", elements.join(", ")) }
}

/// Whether `nft` reads an interface name in quotes as that name. The kernel allows names that it cannot.
pub(super) fn is_quotable(name: &str) -> bool {
    name.len() < libc::IFNAMSIZ && !name.contains(['"', '*', '\\', char::REPLACEMENT_CHARACTER])
}

/// The sets that [`FROM_OTHER_ENGINES`] looks into. They hold names, because a saved ruleset with the index of an absent bridge does not load.
/// If a blocked bridge cannot be named, all bridges are blocked.
pub(super) fn dns_bridge_sets(text: &mut String, dns_blocked: &BTreeSet<String>) {
    let elements: Vec<String> =
        dns_blocked.iter().filter(|name| is_quotable(name)).map(|name| format!("\"{name}\"")).collect();
    let kinds = if elements.len() == dns_blocked.len() { vec!["\"bridge\"".to_owned()] } else { Vec::new() };
    line(text, 1, format_args!("set heard {{ type ifname;{} }}", list_of(&kinds)));
    line(text, 1, format_args!("set unheard {{ type ifname;{} }}", list_of(&elements)));
}

/// The addresses that a container may send from by this link.
pub(super) fn sources(attachment: &VethAttachment) -> impl Iterator<Item = IpAddr> {
    attachment.addresses.iter().chain(&attachment.siblings).copied()
}

pub(super) fn bindings(attachments: &[VethAttachment], is_selected: impl Fn(&IpAddr) -> bool) -> Vec<String> {
    let pairs = attachments.iter().flat_map(|a| sources(a).map(move |addr| (a.interface(), addr)));
    pairs.filter(|(_, addr)| is_selected(addr)).map(|(ifname, addr)| format!("\"{ifname}\" . {addr}")).collect()
}

/// Tables that are installed together and compared together.
#[derive(Debug)]
pub(crate) struct NftTableSet {
    /// Their purpose, for messages.
    pub what: &'static str,
    /// Family and name of each.
    pub tables: Vec<(&'static str, String)>,
    installed: Option<InstalledScript>,
    /// Whether chains and sets may be changed one by one, and not only elements.
    changes_parts: bool,
    /// Whether the latest script failed, which leaves the previous one in effect.
    is_outdated: bool,
}

/// The script that was applied last.
#[derive(Debug)]
struct InstalledScript {
    script: NftScript,
    /// The tables as the kernel listed them then; `None` until [`NftTableSet::cache_listing`].
    listing: Option<String>,
    /// The latest [`generation`] at which the kernel's tables were known to equal `listing`.
    generation: Option<u32>,
    /// Whether only a difference was applied. Listing would cost much more, so it waits for the next comparison.
    is_patched: bool,
}

/// Counts chains and rule comments. A script and its listing agree in these, however `nft` rewrites the rules.
fn count_chains_and_comments(text: &str) -> (usize, usize) {
    let chains = text.lines().filter(|line| line.trim_start().starts_with("chain ")).count();
    (chains, text.matches(" comment \"").count())
}

impl NftTableSet {
    /// Starts with the tables assumed absent.
    #[must_use]
    pub(crate) fn new(what: &'static str, tables: Vec<(&'static str, String)>) -> Self {
        Self { what, tables, installed: None, changes_parts: false, is_outdated: false }
    }

    /// Lets a new script replace only the chains and sets that differ. For a single table.
    #[must_use]
    pub(crate) fn changing_parts(self) -> Self {
        Self { changes_parts: true, ..self }
    }

    /// Whether this process has installed the tables.
    #[must_use]
    pub(crate) fn is_installed(&self) -> bool {
        self.installed.is_some()
    }

    /// Whether the latest script is active, as far as is known.
    #[must_use]
    pub(crate) fn is_up_to_date(&self) -> bool {
        self.is_installed() && !self.is_outdated
    }

    /// Whether tables were installed whole and have not been listed.
    #[must_use]
    pub(crate) fn needs_listing(&self) -> bool {
        self.installed.as_ref().is_some_and(|installed| installed.listing.is_none() && !installed.is_patched)
    }

    /// Whether a comparison would have to install the tables again, without knowing whether they had changed.
    pub(crate) fn cannot_compare(&self) -> bool {
        self.installed.as_ref().is_some_and(|installed| installed.listing.is_none())
    }

    /// Makes the kernel's tables those of `script`, if they differ. Returns whether anything changed. Unless
    /// `verification` asks for a comparison, an unchanged script is assumed to be active. A call to [`NftTableSet::cache_listing`] should follow.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses the script; then nothing has changed.
    pub(crate) fn ensure(
        &mut self,
        script: impl Into<NftScript>,
        verification: TableVerification,
    ) -> Result<bool, PlumbingError> {
        let outcome = self.install(script.into(), verification);
        self.is_outdated = outcome.is_err();
        outcome
    }

    fn install(&mut self, script: NftScript, verification: TableVerification) -> Result<bool, PlumbingError> {
        let known = self.installed.as_ref().filter(|known| known.script == script);
        let is_unsure = match (known, verification) {
            (Some(_), TableVerification::Skip) => return Ok(false),
            (Some(InstalledScript { listing: Some(_), .. }), TableVerification::Compare) => {
                if self.matches_cached_listing()? {
                    return Ok(false);
                }
                false
            }
            // They were never listed, so a change by another program would go unnoticed.
            (Some(InstalledScript { listing: None, .. }), TableVerification::Compare) => true,
            (None, _) => false,
        };
        let is_patched = self.patch(&script, verification)?;
        if !is_patched {
            let output = run(&["-f", "-"], &script.text())?;
            if !output.status.success() {
                return Err(refusal_error(self.what, &output));
            }
        }
        self.installed = Some(InstalledScript { script, listing: None, generation: None, is_patched });
        Ok(!is_unsure)
    }

    /// Whether the kernel's tables equal the cached listing. `nft` runs only if any rule has changed since they last did.
    fn matches_cached_listing(&mut self) -> Result<bool, PlumbingError> {
        // Read first, so that a change during the listing is noticed next time.
        let now = generation();
        if now.is_some() && self.installed.as_ref().is_some_and(|installed| installed.generation == now) {
            return Ok(true);
        }
        let listing = self.list()?;
        let unchanged = self.installed.as_mut().filter(|installed| listing.is_some() && installed.listing == listing);
        Ok(unchanged.map(|installed| installed.generation = now).is_some())
    }

    /// Applies only the difference to a new script, if the tables are assumed unchanged. Returns whether that was possible.
    fn patch(&self, script: &NftScript, verification: TableVerification) -> Result<bool, PlumbingError> {
        let before = self.installed.as_ref().filter(|_| verification == TableVerification::Skip);
        let difference = if self.changes_parts { parts::difference } else { elements::difference };
        let excerpts = before.map(|before| before.script.excerpts(script));
        let Some(changes) = excerpts.and_then(|[old, new]| difference(&old, &new)) else {
            return Ok(false);
        };
        // This fails if another program changed the tables, which are then replaced.
        Ok(run(&["-f", "-"], &changes)?.status.success())
    }

    /// Lists newly installed tables, for later comparison. This takes as long as installing them, and no caller needs to wait for it.
    ///
    /// # Errors
    /// When `nft` cannot be run.
    pub(crate) fn cache_listing(&mut self) -> Result<(), PlumbingError> {
        let Some(InstalledScript { script, listing: None, .. }) = &self.installed else { return Ok(()) };
        let generation = generation();
        // Another program may have emptied or deleted them since. In that case, or if listing fails, the next reconcile installs
        // them again.
        let listed = self.list().map(|listing| {
            listing.filter(|listing| count_chains_and_comments(listing) == count_chains_and_comments(&script.text()))
        });
        let (listing, outcome) = match listed {
            Ok(listing) => (listing, Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.installed = self.installed.take().filter(|_| listing.is_some()).map(|installed| InstalledScript {
            listing,
            generation,
            ..installed
        });
        outcome
    }

    /// Lists the kernel's tables, without counters and dynamic set elements; `None` if one is missing.
    ///
    /// # Errors
    /// When `nft` cannot be run.
    pub(crate) fn list(&self) -> Result<Option<String>, PlumbingError> {
        let mut text = String::new();
        // One process for each: `nft` lists nothing in a batch.
        for (family, name) in &self.tables {
            let output = run(&["-s", "list", "table", family, name], "")?;
            if output.status.signal().is_some() {
                return Err(refusal_error("list a table", &output));
            }
            if !output.status.success() {
                return Ok(None);
            }
            text.push_str(&without_dynamic_elements(&String::from_utf8_lossy(&output.stdout)));
        }
        Ok(Some(text))
    }

    /// Removes the tables; those that are gone already are fine.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses.
    pub(crate) fn remove(&mut self) -> Result<(), PlumbingError> {
        self.installed = None;
        let mut script = String::new();
        for (family, name) in &self.tables {
            line(&mut script, 0, format_args!("table {family} {name}"));
            line(&mut script, 0, format_args!("delete table {family} {name}"));
        }
        let output = run(&["-f", "-"], &script)?;
        if output.status.success() { Ok(()) } else { Err(refusal_error("remove its tables", &output)) }
    }
}

/// A listing without the elements of dynamic sets, which come and go with packets, and without their number, which `nft` 1.1.4 and later
/// print behind the size.
fn without_dynamic_elements(listing: &str) -> String {
    let (mut dynamic, mut inside) = (false, false);
    let mut text = String::with_capacity(listing.len());
    for line in listing.lines() {
        let line = if line.trim_start().starts_with("size ") {
            line.split('#').next().unwrap_or(line).trim_end()
        } else {
            line
        };
        let content = line.trim();
        match content {
            "}" => dynamic = false,
            _ => dynamic |= content.starts_with("flags dynamic"),
        }
        inside |= dynamic && content.starts_with("elements = {");
        if inside {
            inside = !content.ends_with('}');
        } else {
            text.push_str(line);
            text.push('\n');
        }
    }
    text
}

/// Whether installed tables are compared with the kernel's.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TableVerification {
    /// They are assumed to be unchanged.
    Skip,
    /// They are compared.
    Compare,
}

pub(crate) fn refusal_error(what: &'static str, output: &Output) -> PlumbingError {
    if let Some(signal) = output.status.signal() {
        return PlumbingError::NftCrashed { what, signal };
    }

    let mut stderr = String::from_utf8_lossy(&output.stderr).trim().to_owned();
    if let Some(advice) = version::upgrade_advice() {
        stderr = format!("{advice}. It said: {stderr}");
    }
    PlumbingError::Nft { what, stderr }
}

/// The process ids of our latest `nft` children.
static OWN_PIDS: Mutex<VecDeque<u32>> = Mutex::new(VecDeque::new());
/// A few are enough, because the kernel reports their changes at once.
const MAX_OWN_PIDS: usize = 64;

/// Whether a process id is that of an `nft` of ours. Each notification carries it as the netlink port.
pub(super) fn is_own_pid(process: u32) -> bool {
    OWN_PIDS.lock().contains(&process)
}

pub(super) fn run(arguments: &[&str], input: &str) -> Result<Output, PlumbingError> {
    let output = run_once(arguments, input)?;
    let has_crashed = output.status.signal() == Some(libc::SIGSEGV);
    if has_crashed && program::switch_to_newer() { run_once(arguments, input) } else { Ok(output) }
}

fn run_once(arguments: &[&str], input: &str) -> Result<Output, PlumbingError> {
    let mut child = program::chosen()
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(PlumbingError::NftMissing)?;
    {
        // Record the child before it gets its input and can change anything.
        let mut own = OWN_PIDS.lock();
        own.push_back(child.id());
        while own.len() > MAX_OWN_PIDS {
            own.pop_front();
        }
    }
    // A child that ended early closes the pipe; its exit status and stderr tell why.
    if let Some(mut stdin) = child.stdin.take() {
        let _ = stdin.write_all(input.as_bytes());
    }
    child.wait_with_output().map_err(PlumbingError::NftMissing)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tables_are_behind_from_a_refused_script_to_the_next_that_is_in_force() {
        let mut tables = NftTableSet::new("test", Vec::new());
        assert!(!tables.is_up_to_date());
        tables.installed =
            Some(InstalledScript { script: "old".into(), listing: None, generation: None, is_patched: false });
        assert!(tables.ensure("old", TableVerification::Skip).is_ok() && tables.is_up_to_date());
        assert!(tables.ensure("no words of nft", TableVerification::Skip).is_err());
        assert!(tables.is_installed() && !tables.is_up_to_date());
        assert!(tables.ensure("old", TableVerification::Skip).is_ok() && tables.is_up_to_date());
    }

    #[test]
    fn crash_of_nft_is_reported_with_its_signal_and_known_cause() {
        let status = std::process::ExitStatus::from_raw(libc::SIGSEGV);
        let error =
            refusal_error("install the overlay tables", &Output { status, stdout: Vec::new(), stderr: Vec::new() });
        let problem = overlay_control::api::Problem::from(&error);
        assert!(error.to_string().contains("signal 11") && problem.next.contains("nft 1.1.2"), "{problem:?}");
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn tables_are_listed_again_only_after_a_rule_has_changed() {
        crate::tests::host::on_host(|_| async {
            let script = "table inet mine\ndelete table inet mine\ntable inet mine {\n  chain one {\n  }\n}\n";
            let mut tables = NftTableSet::new("test", vec![("inet", "mine".to_owned())]);
            assert!(tables.ensure(script, TableVerification::Compare).unwrap());
            tables.cache_listing().unwrap();
            // With a wrong name, any listing would show the tables as missing.
            let names = std::mem::replace(&mut tables.tables, vec![("inet", "absent".to_owned())]);
            assert!(!tables.ensure(script, TableVerification::Compare).unwrap());
            tables.tables = names;
            let change = |commands: &str| assert!(run(&["-f", "-"], commands).unwrap().status.success());
            change("add table inet other");
            assert!(!tables.ensure(script, TableVerification::Compare).unwrap());
            assert_eq!(tables.installed.as_ref().unwrap().generation, generation());
            change("add rule inet mine one drop");
            assert!(tables.ensure(script, TableVerification::Compare).unwrap());
            assert!(!tables.list().unwrap().unwrap().contains("drop"));
        });
    }

    #[test]
    fn listing_is_kept_but_for_what_packets_put_into_sets() {
        let stable = "table inet t {\n\tset seen {\n\t\ttype ipv4_addr\n\t\tflags dynamic,timeout\n\t}\n\n\tset list {\n\
                    \t\ttype ipv4_addr\n\t\telements = { 192.0.2.1,\n\t\t\t     192.0.2.2 }\n\t}\n}\n";
        let dynamic = "flags dynamic,timeout\n";
        for elements in ["192.0.2.7 expires 3s", "192.0.2.7,\n\t\t\t     192.0.2.8,\n\t\t\t     192.0.2.9"] {
            let filled = format!("{dynamic}\t\telements = {{ {elements} }}\n");
            assert_eq!(without_dynamic_elements(&stable.replace(dynamic, &filled)), stable);
        }
        assert_eq!(without_dynamic_elements(stable), stable);
    }

    #[test]
    fn number_of_elements_behind_the_size_of_a_set_is_no_change() {
        // As nft 1.1.7 lists it.
        let listing = |size: &str| {
            without_dynamic_elements(&format!("\tset seen {{\n\t\tsize {size}\n\t\tflags dynamic,timeout\n\t}}\n"))
        };
        assert_eq!(listing("16384\t# count 17"), listing("16384"));
        assert_ne!(listing("8\t# count 1"), listing("16384"));
    }

    #[test]
    fn bridge_with_a_quote_in_its_name_stays_out_of_the_script_and_is_not_heard() {
        let sets = |name: &str| {
            let mut text = String::new();
            dns_bridge_sets(&mut text, &BTreeSet::from([name.to_owned()]));
            text
        };
        assert!(sets("br0").contains("\"br0\"") && sets("br0").contains("\"bridge\""));
        for odd in ["a\"b", "br*"] {
            assert!(!sets(odd).contains("elements"), "{odd}");
        }
    }
}
