//! The ways to try the product on one machine, and the output that the README shows.

use anyhow::{Result, ensure};
use overlay_netns_harness::{Binaries, workspace};
use overlay_tests::page::{Block, Step};
use overlay_tests::{can_use, lab_name};
use std::process::Command;

/// A shell whose `cargo lab` is the built program, with a lab name that leaves the user's own lab alone.
struct Shell {
    binaries: Binaries,
    lab: String,
}

impl Shell {
    fn run(&self, line: &str) -> Result<String> {
        let cargo = r#"cargo() {
            [ "$1" = lab ]; verb=$2; shift 2
            [ $verb = demo ] || set -- --name "$LAB" "$@"
            "$OVERLAY_BIN_DIR/overlay-lab" $verb "$@"
        }"#;
        let mut command = Command::new("sh");
        command.args(["-ec", &format!("{cargo}\n{line}")]).current_dir(workspace());
        let output = command.env("OVERLAY_BIN_DIR", self.binaries.path("")).env("LAB", &self.lab).output()?;
        let said = String::from_utf8_lossy(&output.stdout).into_owned();
        ensure!(
            output.status.success(),
            "{line}: {}\n{said}{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        );
        Ok(said)
    }
}

impl Drop for Shell {
    fn drop(&mut self) {
        let _ = self.run("cargo lab down");
    }
}

/// The lines of a trace without the names of the lab and the link, which differ each time.
fn steady(lines: impl Iterator<Item = impl AsRef<str>>) -> Vec<String> {
    lines.map(|line| line.as_ref().split(" ovl-").next().unwrap_or_default().to_owned()).collect()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn lab_works_as_written_and_traces_as_shown() -> Result<()> {
    if !can_use("guides", &[("command -v curl", "curl")]) {
        return Ok(());
    }
    let shell = Shell { binaries: Binaries::for_tests()?, lab: lab_name("gl") };
    let shown = Block::find("README.md", "overlayctl trace")?.lines;
    let mut traced = String::new();
    let mut page = String::new();
    let mut steps = Block::find("README.md", "cargo lab demo")?.steps()?;
    for start in ["cargo lab up", "cargo lab serve"] {
        steps.extend(Block::find("docs/guide/lab.md", start)?.steps()?);
    }
    for step in steps {
        let Step::Run { command, .. } = step else { continue };
        // That is the command which runs this test.
        if command.starts_with("cargo lab test") {
            continue;
        }
        let said = shell.run(&command)?;
        if command.ends_with(shown[0].trim_start_matches("$ ")) {
            traced = said;
        } else if command.contains("curl") {
            page = said;
        } else if command.starts_with("cargo lab demo") {
            let fits = said.lines().count() < 24 && said.lines().all(|line| line.chars().count() <= 80);
            assert!(fits && said.contains("unoptimised") && said.ends_with("cargo lab up --page\n"), "{said}");
            assert!(said.contains("on h1 answered from h3: \"Hello, 192.0.2.2\""), "{said}");
        }
    }
    assert_eq!(page, "Hello, 192.0.2.2\n");
    assert_eq!(steady(traced.lines()), steady(shown[1..].iter()));
    Ok(())
}
