//! `cargo lab soak arm64`: the unit tests of the programs, built for arm64 and run by qemu-user.
//!
//! qemu-user translates instructions and passes system calls on to this machine's kernel. So this finds what depends on the
//! processor, such as the sign of `char` or the layout of a structure, but it says nothing about an arm64 kernel.

use overlay_lab::packages;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::figure::Figure;
use overlay_packaging::platform::Architecture;
use serde_json::Value;

use crate::measurement::measured;
use crate::static_build::static_cargo;

const ARCHITECTURE: Architecture = Architecture::Aarch64;
/// The crates whose tests run, by their directories.
const CRATES: [&str; 12] = [
    "wire",
    "config",
    "control",
    "formats",
    "resolver",
    "netlink",
    "forwarder",
    "plumbing",
    "director",
    "daemon",
    "plugins",
    "cli",
];
/// Tests that qemu-user 7.2 cannot run: the crate, a part of their names, and what the emulator lacks. The same tests fail
/// when it runs them for x86-64.
const BEYOND_THE_EMULATOR: &[(&str, &str, &str)] = &[
    ("forwarder", "source_puts_no_more_into_the_device", CALL),
    ("forwarder", "fast_path::tests::", CALL),
    ("forwarder", "encapsulator::batch::tests::full_batch", CALL),
    ("forwarder", "encapsulator::batch::tests::what_the_kernel_drops", CALL),
    ("forwarder", "socket_is_found_by_its_ends", NETLINK),
    ("forwarder", "closed_port_of_this_host_is_refused", OPTION),
    ("forwarder", "loopback_has_itself_as_source", OPTION),
    ("plumbing", "port_that_the_daemon_has_left", OPTION),
    ("plumbing", "tests::gates::", NETLINK),
    ("plumbing", "tests::namespaces::", NETLINK),
    ("daemon", "names::sockets::tests::", OPTION),
    ("daemon", "user_is_found_in_both_families", NETLINK),
    ("daemon", "http_api::tests::", NETLINK),
    ("daemon", "file_written_since_the_start_counts", NETLINK),
    ("daemon", "node_uses_its_certificate_only_once", NETLINK),
    ("daemon", "pool_that_overlaps_a_network_of_the_host", NETLINK),
    ("daemon", "reload_that_makes_a_member", NETLINK),
];
const CALL: &str = "lacks a system call or an ioctl that they need";
const NETLINK: &str = "passes on only some netlink messages";
const OPTION: &str = "lacks a socket option that they need";

/// Runs the tests of all crates, or of one.
pub(crate) fn run(only: Option<&str>) -> Result<Vec<Figure>> {
    ensure!(only.is_none_or(|only| CRATES.contains(&only)), "there is no such row; the rows are {}", CRATES.join(", "));
    packages::provide_for(ARCHITECTURE)?;
    let programs = build()?;
    let mut all = Vec::new();
    for name in CRATES.into_iter().filter(|name| only.is_none_or(|only| only == *name)) {
        let own = || programs.iter().filter(|(home, _)| home.ends_with(name));
        let left_out: Vec<_> = BEYOND_THE_EMULATOR.iter().filter(|(of, ..)| *of == name).collect();
        let skips: Vec<&str> = left_out.iter().flat_map(|(_, part, _)| ["--skip", *part]).collect();
        all.push(measured(format!("{name}: passed"), "tests", || {
            let passed = own().map(|(home, program)| passed(home, program, &skips)).sum::<Result<u32>>()?;
            ensure!(passed > 0, "it has no tests");
            Ok(passed.into())
        }));
        for (_, part, lack) in left_out {
            all.push(measured(format!("{name}: left out `{part}`, because qemu-user {lack}"), "tests", || {
                let count = own().map(|(_, program)| count(program, part)).sum::<Result<u32>>()?;
                ensure!(count > 0, "no test has such a name");
                Ok(count.into())
            }));
        }
    }
    Ok(all)
}

/// Builds the test programs, and returns each with the directory of its crate.
fn build() -> Result<Vec<(PathBuf, PathBuf)>> {
    let mut command = static_cargo(ARCHITECTURE, "test")?;
    command.args(["--no-run", "--lib", "--bins", "--message-format=json-render-diagnostics"]);
    command.args(CRATES.map(|name| format!("--package=overlay-{name}")));
    let output = command.stdin(Stdio::null()).stderr(Stdio::inherit()).output().context("cargo did not start")?;
    ensure!(output.status.success(), "the tests do not compile; the compiler's messages are above");
    let program = |line: &str| {
        let message: Value = serde_json::from_str(line).ok()?;
        let home = Path::new(message["manifest_path"].as_str()?).parent()?.to_owned();
        (message["profile"]["test"] == true).then_some((home, message["executable"].as_str()?.into()))
    };
    Ok(String::from_utf8_lossy(&output.stdout).lines().filter_map(program).collect())
}

/// Runs one test program as `cargo test` would, and returns how many tests passed.
fn passed(home: &Path, program: &Path, arguments: &[&str]) -> Result<u32> {
    let mut command = ARCHITECTURE.command(program);
    command.args(["--quiet", "--include-ignored"]).args(arguments).current_dir(home).env("CARGO_MANIFEST_DIR", home);
    let printed = overlay_netns_harness::run(&mut command)?;
    let [passed, ..] = printed.lines().rev().find_map(result_line).context("the tests print no result")?;
    Ok(passed)
}

fn count(program: &Path, part: &str) -> Result<u32> {
    let listed = overlay_netns_harness::run(ARCHITECTURE.command(program).args(["--list", part]))?;
    Ok(listed.lines().filter(|line| line.ends_with(": test")).count().try_into()?)
}

/// Passed, failed and ignored of a line such as `test result: ok. 3 passed; 0 failed; 1 ignored; …`.
fn result_line(line: &str) -> Option<[u32; 3]> {
    let rest = line.strip_prefix("test result: ")?;
    let number = |word: &str| {
        let part = rest.split(['.', ';']).find(|part| part.trim_end().ends_with(word))?;
        part.split_whitespace().next()?.parse().ok()
    };
    Some([number(" passed")?, number(" failed")?, number(" ignored")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_line_gives_its_counts() {
        let line = "test result: FAILED. 12 passed; 3 failed; 1 ignored; 0 measured; 0 filtered out; finished in 0.00s";
        assert_eq!(result_line(line), Some([12, 3, 1]));
        assert_eq!(result_line("running 3 tests"), None);
    }
}
