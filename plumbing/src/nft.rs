//! The nft tables `inet NAME` and `arp NAME`, and the installation and comparison of all our tables.
//!
//! Both are replaced whole in one transaction, so that there is never a moment without the guard. What they do:
//! containers are bound to their addresses, packets for overlay addresses are accepted from the TUN, containers and this
//! host only, containers' packets are marked so that routing sends all of them through the TUN, and what leaves the overlay is
//! masqueraded. What passes between containers and this host is up to [`super::host_policy`].

use std::collections::{BTreeSet, VecDeque};
use std::fmt::Write as _;
use std::io::Write as _;
use std::net::IpAddr;
use std::process::{Command, Output, Stdio};

use overlay_wire::Prefix;
use parking_lot::Mutex;

use super::desired::{Attachment, Mark};
use super::ports::table::NAMES_PORT;
use super::{LearnedRoutes, Masquerade, PlumbingConfig, PlumbingError, UnderlayTracking, nft_elements, ports};

/// What arrived from a container of another engine on this host, as from those on Docker's own networks.
pub(super) const FROM_OTHERS: &str = "meta iifkind @heard iifname != @unheard";

/// Where the programs of firewalls are, whatever the environment says.
pub(super) const PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";

/// The whole script that installs both tables. `virtuals` are all ranges of virtual addresses, also those that gave way to a network of
/// the host. From the bridges in `unheard` nobody is told names.
#[must_use]
pub fn script(
    config: &PlumbingConfig,
    learned: &LearnedRoutes,
    virtuals: &[Prefix],
    attachments: &[Attachment],
    unheard: &BTreeSet<String>,
) -> String {
    let name = &config.nft_table;
    let mut text = String::with_capacity(4096);
    for family in ["inet", "arp"] {
        // Adding first makes the deletion succeed on a host that has no such table.
        line(&mut text, 0, format_args!("table {family} {name}"));
        line(&mut text, 0, format_args!("delete table {family} {name}"));
    }
    line(&mut text, 0, format_args!("table inet {name} {{"));
    sets(&mut text, config, learned, attachments);
    unheard_set(&mut text, unheard);
    let gave_way: Vec<Prefix> = virtuals.iter().filter(|range| !learned.virtuals.contains(range)).copied().collect();
    raw_chains(&mut text, config, &gave_way);
    forward_chain(&mut text, config, attachments);
    nat_chain(&mut text, config);
    line(&mut text, 0, format_args!("}}"));
    arp_table(&mut text, config, attachments);
    text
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

/// The sets that [`FROM_OTHERS`] looks into. They hold names, because a saved ruleset with the index of an absent bridge does not load.
/// Where a bridge cannot be named, none is heard.
pub(super) fn unheard_set(text: &mut String, unheard: &BTreeSet<String>) {
    let elements: Vec<String> =
        unheard.iter().filter(|name| is_quotable(name)).map(|name| format!("\"{name}\"")).collect();
    let kinds = if elements.len() == unheard.len() { vec!["\"bridge\"".to_owned()] } else { Vec::new() };
    line(text, 1, format_args!("set heard {{ type ifname;{} }}", list_of(&kinds)));
    line(text, 1, format_args!("set unheard {{ type ifname;{} }}", list_of(&elements)));
}

/// The addresses that a container may send from by this link.
pub(super) fn sources(attachment: &Attachment) -> impl Iterator<Item = IpAddr> {
    attachment.addresses.iter().chain(&attachment.siblings).copied()
}

pub(super) fn bindings(attachments: &[Attachment], wanted: impl Fn(&IpAddr) -> bool) -> Vec<String> {
    let pairs = attachments.iter().flat_map(|a| sources(a).map(move |addr| (a.interface(), addr)));
    pairs.filter(|(_, addr)| wanted(addr)).map(|(ifname, addr)| format!("\"{ifname}\" . {addr}")).collect()
}

fn sets(text: &mut String, config: &PlumbingConfig, learned: &LearnedRoutes, attachments: &[Attachment]) {
    prefix_set(text, "overlay", config.pool.iter().chain(&config.own_prefixes).chain(&learned.virtuals).copied());
    prefix_set(text, "own", config.own_prefixes.iter().copied());
    prefix_set(text, "behind", learned.announced.iter().copied());
    let v4 = list_of(&bindings(attachments, IpAddr::is_ipv4));
    let v6 = list_of(&bindings(attachments, IpAddr::is_ipv6));
    line(text, 1, format_args!("set bound4 {{ typeof iifname . ip saddr;{v4} }}"));
    line(text, 1, format_args!("set bound6 {{ typeof iifname . ip6 saddr;{v6} }}"));
    let internal =
        attachments.iter().filter(|a| a.internal).map(|a| format!("\"{}\"", a.host_ifname)).collect::<Vec<_>>();
    line(text, 1, format_args!("set internal {{ type ifname;{} }}", list_of(&internal)));
}

/// Answers to the host itself are tracked, because some of them were translated on their way out.
fn tracked_answers(config: &PlumbingConfig) -> Vec<String> {
    let own: Vec<IpAddr> = config.host_addresses.iter().copied().chain(ports::service_addresses(config)).collect();
    let rule = |(ipv4, family)| {
        let own: Vec<String> = own.iter().filter(|ip| ip.is_ipv4() == ipv4).map(ToString::to_string).collect();
        let tun = &config.interface;
        (!own.is_empty()).then(|| format!("  iifname \"{tun}\" {family} daddr {{ {} }} accept", own.join(", ")))
    };
    [(true, "ip"), (false, "ip6")].into_iter().filter_map(rule).collect()
}

/// Questions about names that containers of other engines ask this host: dockerd has one server for all of its containers.
fn questions_of_others(config: &PlumbingConfig) -> Vec<String> {
    let question = |own: &IpAddr| {
        let family = if own.is_ipv4() { "ip" } else { "ip6" };
        format!(
            "  {FROM_OTHERS} {family} daddr {own} meta l4proto {{ 6, 17 }} th dport {NAMES_PORT} fib saddr . iif oif != 0 accept"
        )
    };
    config.host_addresses.iter().map(question).collect()
}

/// Keeps containers of internal networks inside the overlay. Services have their addresses also in ranges that gave way to a network of
/// the host; what the host itself has there is outside.
fn internal_only(gave_way: &[Prefix]) -> Vec<String> {
    let drop = "counter drop comment \"outside of an internal network\"";
    let mut rules = Vec::new();
    for (ipv4, family, overlay) in [(true, "ip", "@overlay4"), (false, "ip6", "@overlay6")] {
        let mut outside = format!("  iifname @internal {family} daddr != {overlay}");
        for range in gave_way.iter().filter(|range| range.is_ipv4() == ipv4) {
            rules.push(format!("{outside} fib daddr type local {drop}"));
            outside = format!("{outside} {family} daddr != {range}");
        }
        rules.push(format!("{outside} {drop}"));
    }
    rules
}

fn raw_chains(text: &mut String, config: &PlumbingConfig, gave_way: &[Prefix]) {
    let (tun, group, port) = (&config.interface, config.group, config.listen_port);
    let mut first = vec![
        "chain raw {".to_owned(),
        "  type filter hook prerouting priority raw; policy accept;".to_owned(),
        format!("  iifgroup {group} jump from_container"),
    ];
    // Most packets that get here are ours from other hosts, so they are looked at first.
    let from_outside = format!("iifname != {{ \"{tun}\", \"lo\" }}");
    first.extend(untracked(config, "dport").flat_map(|ours| {
        ["ip daddr != @overlay4", "ip6 daddr != @overlay6"]
            .map(|to| format!("  {ours} {from_outside} {to} fib daddr type local notrack accept"))
    }));
    for content in first.into_iter().chain(tracked_answers(config)) {
        line(text, 1, format_args!("{content}"));
    }
    let lines = [
        format!("  iifname \"{tun}\" ip daddr @own4 notrack accept"),
        format!("  iifname \"{tun}\" ip6 daddr @own6 notrack accept"),
        format!("  iifname {{ \"{tun}\", \"lo\" }} accept"),
        "  ip saddr @behind4 ip daddr @overlay4 fib saddr . iif oif != 0 accept".to_owned(),
        "  ip6 saddr @behind6 ip6 daddr @overlay6 fib saddr . iif oif != 0 accept".to_owned(),
        // Rules of this host, and whoever counts by source, would take them for a container's.
        "  ip saddr @own4 counter drop comment \"own address from outside\"".to_owned(),
        "  ip6 saddr @own6 counter drop comment \"own address from outside\"".to_owned(),
    ];
    let last = [
        "  ip daddr @overlay4 counter drop comment \"overlay address from outside\"".to_owned(),
        "  ip6 daddr @overlay6 counter drop comment \"overlay address from outside\"".to_owned(),
    ];
    for content in lines.into_iter().chain(questions_of_others(config)).chain(last) {
        line(text, 1, format_args!("{content}"));
    }
    let Mark { value, mask } = Mark::of_containers(config);
    let first = [
        "}".to_owned(),
        "chain from_container {".to_owned(),
        "  ip6 saddr fe80::/10 icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } notrack accept".to_owned(),
        "  icmpv6 type { nd-router-solicit, nd-router-advert, nd-redirect } counter drop comment \"router messages of a container\"".to_owned(),
        "  meta nfproto ipv4 iifname . ip saddr != @bound4 counter drop comment \"source not bound to this interface\"".to_owned(),
        "  meta nfproto ipv6 iifname . ip6 saddr != @bound6 counter drop comment \"source not bound to this interface\""
            .to_owned(),
        "  icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } notrack accept".to_owned(),
    ];
    let last = [
        "  meta l4proto { 4, 41, 47 } counter drop comment \"encapsulation by a container\"".to_owned(),
        format!("  udp dport {port} counter drop comment \"encapsulation by a container\""),
        "  fib daddr type local accept".to_owned(),
        "  fib daddr type { broadcast, multicast, anycast } drop".to_owned(),
        format!("  meta mark set meta mark & 0x{:x} | 0x{value:x} notrack accept", !mask),
        "}".to_owned(),
    ];
    for content in first.into_iter().chain(internal_only(gave_way)).chain(last) {
        line(text, 1, format_args!("{content}"));
    }
    line(text, 1, format_args!("chain rawout {{"));
    line(text, 2, format_args!("type filter hook output priority raw; policy accept;"));
    // Other programs may use the same mark, and their firewall and NAT need the tracking.
    for ours in untracked(config, "sport") {
        line(text, 2, format_args!("meta mark 0x{:x} {ours} notrack", config.mark_socket));
    }
    line(text, 1, format_args!("}}"));
}

/// Matches for the underlay packets that the kernel does not track; `end` is the port that is ours, `sport` or `dport`.
fn untracked(config: &PlumbingConfig, end: &str) -> impl Iterator<Item = String> {
    let udp = (config.underlay_tracking == UnderlayTracking::Skip).then(|| format!("udp {end} {}", config.listen_port));
    udp.into_iter().chain(["meta l4proto { 4, 41, 47 }".to_owned()])
}

fn forward_chain(text: &mut String, config: &PlumbingConfig, attachments: &[Attachment]) {
    let (tun, group) = (&config.interface, config.group);
    let bridges: BTreeSet<&String> = attachments.iter().filter_map(|attachment| attachment.bridge.as_ref()).collect();
    line(text, 1, format_args!("chain forward {{"));
    line(text, 2, format_args!("type filter hook forward priority filter; policy accept;"));
    for bridge in bridges {
        // Neighbours on it, where the kernel shows bridged packets to this table (br_netfilter).
        line(text, 2, format_args!("iifname \"{bridge}\" oifname \"{bridge}\" accept"));
    }
    let lines = [
        format!("  iifname \"{tun}\" oifname \"{tun}\" counter drop comment \"overlay packet with no way out\""),
        format!("  iifgroup {group} oifname != \"{tun}\" counter drop comment \"container packet around the filter\""),
        format!("  oifgroup {group} iifname != \"{tun}\" counter drop comment \"container packet around the filter\""),
        "}".to_owned(),
    ];
    for content in lines {
        line(text, 1, format_args!("{content}"));
    }
}

fn nat_chain(text: &mut String, config: &PlumbingConfig) {
    let sources = match config.masquerade {
        // Machines in a network that this host announces know no way back to other hosts' containers either.
        Masquerade::On => "overlay",
        Masquerade::OwnOnly => "own",
        Masquerade::Off => return,
    };
    let lines = [
        "chain nat {".to_owned(),
        "  type nat hook postrouting priority srcnat; policy accept;".to_owned(),
        format!("  oifname {{ \"{}\", \"lo\" }} accept", config.interface),
        format!("  oifgroup {} accept", config.group),
        format!("  ip saddr @{sources}4 masquerade"),
        format!("  ip6 saddr @{sources}6 masquerade"),
        "}".to_owned(),
    ];
    for content in lines {
        line(text, 1, format_args!("{content}"));
    }
}

fn arp_table(text: &mut String, config: &PlumbingConfig, attachments: &[Attachment]) {
    let bound = list_of(&bindings(attachments, IpAddr::is_ipv4));
    line(text, 0, format_args!("table arp {} {{", config.nft_table));
    line(text, 1, format_args!("set bound {{ typeof iifname . arp saddr ip;{bound} }}"));
    line(text, 1, format_args!("chain input {{"));
    line(text, 2, format_args!("type filter hook input priority filter; policy accept;"));
    line(text, 2, format_args!("iifgroup {} iifname . arp saddr ip != @bound counter drop", config.group));
    line(text, 1, format_args!("}}"));
    line(text, 0, format_args!("}}"));
}

/// Tables that are installed together and compared together.
#[derive(Debug)]
pub struct Installation {
    /// What they are for, in words.
    pub what: &'static str,
    /// Family and name of each.
    pub tables: Vec<(&'static str, String)>,
    installed: Option<Installed>,
    /// Whether the latest script could not be put in force: then the one before still is.
    is_behind: bool,
}

/// What was last put in force.
#[derive(Debug)]
struct Installed {
    script: String,
    /// The tables as the kernel listed them then; `None` until [`Installation::remember`].
    listing: Option<String>,
}

/// What a script and the listing of its tables have in common, however rules are written: chains, and comments of rules.
fn marks(text: &str) -> (usize, usize) {
    let chains = text.lines().filter(|line| line.trim_start().starts_with("chain ")).count();
    (chains, text.matches(" comment \"").count())
}

impl Installation {
    /// Nothing is installed yet, as far as is known.
    #[must_use]
    pub fn new(what: &'static str, tables: Vec<(&'static str, String)>) -> Self {
        Self { what, tables, installed: None, is_behind: false }
    }

    /// Whether this process has installed the tables.
    #[must_use]
    pub fn is_installed(&self) -> bool {
        self.installed.is_some()
    }

    /// Whether what was asked for last is in force, as far as is known.
    #[must_use]
    pub fn is_up_to_date(&self) -> bool {
        self.is_installed() && !self.is_behind
    }

    /// Whether what was installed has not been listed.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.installed.as_ref().is_some_and(|installed| installed.listing.is_none())
    }

    /// Makes the kernel's tables those of `script`, unless they are already; whether anything was changed. They are looked
    /// at only when `look` says so or the script is another one. A call to [`Installation::remember`] should follow.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses the script; then nothing has changed.
    pub fn ensure(&mut self, script: &str, look: Look) -> Result<bool, PlumbingError> {
        let outcome = self.install(script, look);
        self.is_behind = outcome.is_err();
        outcome
    }

    fn install(&mut self, script: &str, look: Look) -> Result<bool, PlumbingError> {
        let known = self.installed.as_ref().filter(|known| known.script == script);
        let is_unsure = match (known, look) {
            (Some(_), Look::Known) => return Ok(false),
            (Some(Installed { listing: Some(listing), .. }), Look::Compare) => {
                if self.list()?.as_ref() == Some(listing) {
                    return Ok(false);
                }
                false
            }
            // Nobody has looked since they were installed: what is there now may be somebody else's.
            (Some(Installed { listing: None, .. }), Look::Compare) => true,
            (None, _) => false,
        };
        if !self.change_elements(script, look)? {
            let output = run(&["-f", "-"], script)?;
            if !output.status.success() {
                return Err(refused(self.what, &output));
            }
        }
        self.installed = Some(Installed { script: script.to_owned(), listing: None });
        Ok(!is_unsure)
    }

    /// Puts another script in force by changing elements of sets, where the tables are taken to be as installed and nothing
    /// else differs; whether that was possible.
    fn change_elements(&self, script: &str, look: Look) -> Result<bool, PlumbingError> {
        let before = self.installed.as_ref().filter(|_| look == Look::Known);
        let Some(changes) = before.and_then(|before| nft_elements::difference(&before.script, script)) else {
            return Ok(false);
        };
        // Refused where somebody changed the tables: then they are replaced.
        Ok(run(&["-f", "-"], &changes)?.status.success())
    }

    /// Lists what was installed, to compare with later, unless that has been done. It takes as long as installing, and
    /// nobody needs to wait for it.
    ///
    /// # Errors
    /// When `nft` cannot be run.
    pub fn remember(&mut self) -> Result<(), PlumbingError> {
        let Some(Installed { script, listing: None }) = &self.installed else { return Ok(()) };
        // Somebody may have emptied or deleted them meanwhile: that is no listing to compare with. Then, and where nobody can tell, they are
        // installed again at the next look.
        let listed = self.list().map(|listing| listing.filter(|listing| marks(listing) == marks(script)));
        let (listing, outcome) = match listed {
            Ok(listing) => (listing, Ok(())),
            Err(error) => (None, Err(error)),
        };
        self.installed =
            self.installed.take().filter(|_| listing.is_some()).map(|installed| Installed { listing, ..installed });
        outcome
    }

    /// The tables as the kernel has them, without counters and what packets put into sets; `None` where one is missing.
    ///
    /// # Errors
    /// When `nft` cannot be run.
    pub fn list(&self) -> Result<Option<String>, PlumbingError> {
        let mut text = String::new();
        // One process for each: `nft` lists nothing in a batch.
        for (family, name) in &self.tables {
            let output = run(&["-s", "list", "table", family, name], "")?;
            if !output.status.success() {
                return Ok(None);
            }
            text.push_str(&without_memory(&String::from_utf8_lossy(&output.stdout)));
        }
        Ok(Some(text))
    }

    /// Removes the tables; those that are gone already are fine.
    ///
    /// # Errors
    /// When `nft` cannot be run or refuses.
    pub fn remove(&mut self) -> Result<(), PlumbingError> {
        self.installed = None;
        let mut script = String::new();
        for (family, name) in &self.tables {
            line(&mut script, 0, format_args!("table {family} {name}"));
            line(&mut script, 0, format_args!("delete table {family} {name}"));
        }
        let output = run(&["-f", "-"], &script)?;
        if output.status.success() { Ok(()) } else { Err(refused("remove its tables", &output)) }
    }
}

/// A listing without the elements of dynamic sets, which come and go with packets, and without their number, which `nft` 1.1.4 and later
/// print behind the size.
fn without_memory(listing: &str) -> String {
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

/// Whether the kernel is asked for tables that are known to have been installed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Look {
    /// They are taken to be as they were installed.
    Known,
    /// They are compared.
    Compare,
}

fn refused(what: &'static str, output: &Output) -> PlumbingError {
    PlumbingError::Nft { what, stderr: String::from_utf8_lossy(&output.stderr).trim().to_owned() }
}

/// The latest processes of `nft` that were started here, each by its number.
static OWN: Mutex<VecDeque<u32>> = Mutex::new(VecDeque::new());
/// How many of them are remembered: the kernel tells of their changes within moments.
const OWN_REMEMBERED: usize = 64;

/// Whether the process of this number is one of ours. The kernel tells it with every change, as the port of the socket.
pub(super) fn is_own(process: u32) -> bool {
    OWN.lock().contains(&process)
}

pub(super) fn run(arguments: &[&str], input: &str) -> Result<Output, PlumbingError> {
    let mut child = Command::new("nft")
        .args(arguments)
        .env("PATH", PATH)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(PlumbingError::NftMissing)?;
    {
        // Before it has its input, so before it can change anything.
        let mut own = OWN.lock();
        own.push_back(child.id());
        while own.len() > OWN_REMEMBERED {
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
        let mut tables = Installation::new("test", Vec::new());
        assert!(!tables.is_up_to_date());
        tables.installed = Some(Installed { script: "old".to_owned(), listing: None });
        assert!(tables.ensure("old", Look::Known).is_ok() && tables.is_up_to_date());
        assert!(tables.ensure("no words of nft", Look::Known).is_err());
        assert!(tables.is_installed() && !tables.is_up_to_date());
        assert!(tables.ensure("old", Look::Known).is_ok() && tables.is_up_to_date());
    }

    #[test]
    fn listing_is_kept_but_for_what_packets_put_into_sets() {
        let kept = "table inet t {\n\tset seen {\n\t\ttype ipv4_addr\n\t\tflags dynamic,timeout\n\t}\n\n\tset list {\n\
                    \t\ttype ipv4_addr\n\t\telements = { 192.0.2.1,\n\t\t\t     192.0.2.2 }\n\t}\n}\n";
        let dynamic = "flags dynamic,timeout\n";
        for elements in ["192.0.2.7 expires 3s", "192.0.2.7,\n\t\t\t     192.0.2.8,\n\t\t\t     192.0.2.9"] {
            let filled = format!("{dynamic}\t\telements = {{ {elements} }}\n");
            assert_eq!(without_memory(&kept.replace(dynamic, &filled)), kept);
        }
        assert_eq!(without_memory(kept), kept);
    }

    #[test]
    fn number_of_elements_behind_the_size_of_a_set_is_no_change() {
        // As nft 1.1.7 lists it.
        let listing =
            |size: &str| without_memory(&format!("\tset seen {{\n\t\tsize {size}\n\t\tflags dynamic,timeout\n\t}}\n"));
        assert_eq!(listing("16384\t# count 17"), listing("16384"));
        assert_ne!(listing("8\t# count 1"), listing("16384"));
    }

    #[test]
    fn bridge_with_a_quote_in_its_name_stays_out_of_the_script_and_is_not_heard() {
        let sets = |name: &str| {
            let mut text = String::new();
            unheard_set(&mut text, &BTreeSet::from([name.to_owned()]));
            text
        };
        assert!(sets("br0").contains("\"br0\"") && sets("br0").contains("\"bridge\""));
        for odd in ["a\"b", "br*"] {
            assert!(!sets(odd).contains("elements"), "{odd}");
        }
    }
}
