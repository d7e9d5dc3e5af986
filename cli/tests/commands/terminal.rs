//! What `status` and tables look like on a terminal and in a pipe. `script`, of util-linux, provides the terminal.

use std::process::{Command, Stdio};

use overlay_control::api::Response;

use crate::answers;
use crate::support::{Answer, Daemon, stdout};

const ESCAPE: char = '\u{1b}';

fn long_cause() -> String {
    "the cause is long ".repeat(20).trim_end().to_owned()
}

/// A daemon whose status has a long name, a long address and a long cause.
fn wordy_daemon() -> Daemon {
    Daemon::current(|request| -> Answer {
        let mut answer = answers::answer(request)?;
        if let Some(Response::Status(status)) = answer.first_mut() {
            status.peers[0].name = "ip-10-128-200-117-eu-west".into();
            status.peers[0].endpoint = Some("[2001:db8:1:2::17]:51821".into());
            status.problems[0].why = long_cause();
        }
        Ok(answer)
    })
}

fn on_terminal(daemon: &Daemon, arguments: &str, no_color: &str) -> String {
    let output = Command::new("script")
        .args(["-qec", &format!("\"$CTL\" {arguments}"), "/dev/null"])
        .envs([("CTL", env!("CARGO_BIN_EXE_overlayctl")), ("SHELL", "/bin/sh")])
        .envs([("TERM", "xterm"), ("NO_COLOR", no_color)])
        .env("OVERLAY_SOCKET", &daemon.socket)
        .stdin(Stdio::null())
        .output()
        .expect("script runs");
    assert!(output.status.success(), "{output:?}");
    stdout(&output).replace('\r', "")
}

#[test]
fn status_on_a_terminal_fits_100_columns_and_loses_no_word() {
    let text = on_terminal(&wordy_daemon(), "status", "1");
    assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    let words = text.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(words.contains(&long_cause()) && words.contains("[2001:db8:1:2::17]:51821 up up"), "{text}");
}

#[test]
fn status_has_colour_on_a_terminal_unless_it_is_declined_or_json() {
    let daemon = wordy_daemon();
    let text = on_terminal(&daemon, "status", "");
    for coloured in ["[33mdegraded", "[32mup", "[31mdown", "[31mproblem[CLOCK]"] {
        assert!(text.contains(&format!("{ESCAPE}{coloured}")), "{text}");
    }
    assert!(text.contains("the clock is ?[31m wrong"), "text from the daemon steers the terminal: {text}");
    assert!(!on_terminal(&daemon, "status", "1").contains(ESCAPE));
    assert_eq!(on_terminal(&daemon, "-j status", ""), stdout(&daemon.ctl(&["-j", "status"])));
}

#[test]
fn status_in_a_pipe_keeps_a_cause_on_one_line() {
    assert!(stdout(&wordy_daemon().ctl(&["status"])).contains(&format!("  why: {}\n", long_cause())));
}

#[test]
fn every_list_fits_100_columns() {
    let daemon = wordy_daemon();
    for noun in
        "node peer cert token route flow endpoint network service instance check edge egress nat limit ipam".split(' ')
    {
        let text = on_terminal(&daemon, &format!("{noun} list"), "1");
        assert!(text.lines().all(|line| line.chars().count() <= 100), "{text}");
    }
}

#[test]
fn hidden_column_is_named_and_a_pipe_gets_it() {
    let daemon = wordy_daemon();
    assert!(on_terminal(&daemon, "peer list", "1").contains("note: not enough space for HANDSHAKE"));
    assert_eq!(on_terminal(&daemon, "peer list | cat", "1"), include_str!("../golden/peer-list.txt"));
}
