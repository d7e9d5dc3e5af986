//! Rulesets that somebody saves with `nft list ruleset` and loads at the next boot, before our devices exist.
//!
//! `nft` loads a file whole or not at all, so one line of ours that it refuses leaves the host without its firewall.

use std::path::Path;
use std::sync::OnceLock;

use overlay_control::api::Problem;

use super::{nft, problem};

/// The files that `nftables.service` loads on Debian and Arch, and on Red Hat.
const FILES: [&str; 2] = ["/etc/nftables.conf", "/etc/sysconfig/nftables.conf"];
/// The targets that want that service when it is enabled.
const TARGETS: [&str; 2] = ["sysinit", "multi-user"];

/// The kernel's handling of a `netdev` chain on a device that does not exist.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AbsentDevices {
    /// It waits for the device, as Linux 6.18 does and 6.1 does not.
    Accepted,
    Refused,
}

/// Says whether a `netdev` table of ours would break this host's firewall if somebody saved it.
#[must_use]
pub(crate) fn forbids_netdev() -> bool {
    let wants =
        |target: &&str| Path::new(&format!("/etc/systemd/system/{target}.target.wants/nftables.service")).is_symlink();
    TARGETS.iter().any(wants) && absent_devices() == AbsentDevices::Refused
}

/// Finds saved rulesets that will not load because of a table of ours.
#[must_use]
pub(crate) fn find_problems(ours: &str) -> Vec<Problem> {
    let judged = |file: &&str| judge(file, &std::fs::read_to_string(file).ok()?, ours, absent_devices);
    FILES.iter().filter_map(judged).collect()
}

fn judge(file: &str, text: &str, ours: &str, kernel: impl Fn() -> AbsentDevices) -> Option<Problem> {
    let mut inside = false;
    let is_refused = |line: &str| {
        if let ["table", _, name, ..] = line.split_whitespace().collect::<Vec<_>>().as_slice() {
            inside =
                matches!(name.strip_prefix(ours), Some("" | "-host" | "-nat" | "-services" | "-edge" | "-shortcut"));
        }
        // Our tables no longer have the first two, but a file keeps what was saved into it.
        inside
            && (line.contains("[invalid type]")
                || line.contains(": iface_index")
                || line.contains(" hook ingress ") && kernel() == AbsentDevices::Refused)
    };
    text.lines().any(is_refused).then(|| {
        problem(
            "SAVED_RULESET",
            format!("{file} holds tables of overlayd that will not load at the next boot"),
            "nft refuses the whole file then, and the host starts without its own firewall",
            format!("sed -i -E '/^table [a-z]+ {ours}(-host|-nat|-services|-edge|-shortcut)? /,/^}}/d' {file}"),
        )
    })
}

/// Asks the kernel once; nothing is installed.
fn absent_devices() -> AbsentDevices {
    static ANSWER: OnceLock<AbsentDevices> = OnceLock::new();
    let script =
        "table netdev overlayd-probe { chain c { type filter hook ingress device \"ov-absent\" priority 0; }; }\n";
    *ANSWER.get_or_init(|| match nft::run(&["-c", "-f", "-"], script) {
        Ok(output) if output.status.success() => AbsentDevices::Accepted,
        _ => AbsentDevices::Refused,
    })
}

#[cfg(test)]
mod tests {
    use super::AbsentDevices::{Accepted, Refused};
    use super::*;

    #[test]
    fn file_that_will_not_load_is_named_with_a_command_that_leaves_other_tables() {
        let hook = "\tchain c {\n\t\ttype filter hook ingress device \"x\" priority filter;\n\t}\n}\n";
        let (theirs, ours) =
            (format!("table netdev mine {{\n{hook}"), format!("table netdev overlay-shortcut {{\n{hook}"));
        let old = "table inet overlay-host {\n\tct original proto-dst { 0x35 [invalid type] }\n}\n";
        let file = tempfile::NamedTempFile::new().unwrap();
        let judged = |text: &str, kernel| judge(file.path().to_str().unwrap(), text, "overlay", || kernel);
        assert!(judged(&theirs, Refused).is_none() && judged(&ours, Accepted).is_none());
        assert!(judged(old, Accepted).is_some());
        std::fs::write(&file, [old, &theirs, &ours].concat()).unwrap();
        let command = judged(&ours, Refused).unwrap().next;
        assert!(std::process::Command::new("sh").args(["-c", &command]).status().unwrap().success());
        assert_eq!(std::fs::read_to_string(&file).unwrap(), theirs);
    }
}
