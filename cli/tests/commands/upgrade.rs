//! Upgrades from releases that cannot hand over: `overlayctl upgrade` restarts them, and `dist/install` knows which to kill.

use std::process::Command;

use overlay_control::api::{ApiError, Request, Response};
use overlay_control::codes::Code;

use crate::answers;
use crate::support::{Daemon, code, stderr, stdout};

#[test]
fn daemon_that_cannot_hand_over_is_restarted_only_if_it_is_the_service() {
    let daemon = Daemon::current(|request| match request {
        Request::Upgrade => Err(ApiError::new(Code::BadFrame, "the request is unknown", "", "")),
        other => answers::answer(other),
    });
    let Some(Response::Version(old)) = answers::answer(&Request::Version).expect("an answer").pop() else { panic!() };
    let directory = tempfile::tempdir().expect("a directory");
    // A shell under this name runs its first argument as a script.
    std::os::unix::fs::symlink("/bin/sh", directory.path().join("systemctl")).expect("a link");
    for (verb, script) in [("show", "echo $MAIN"), ("daemon-reload", ""), ("restart", "echo $1 >restarted")] {
        std::fs::write(directory.path().join(verb), script).expect("written");
    }
    let upgrade = |main: u32| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_overlayctl"));
        command.arg("upgrade").current_dir(directory.path()).env("PATH", directory.path());
        let output = command.env("OVERLAY_SOCKET", &daemon.socket).env("MAIN", main.to_string()).output();
        (output.expect("it runs"), std::fs::read_to_string(directory.path().join("restarted")).ok())
    };
    let (output, restarted) = upgrade(old.pid + 1);
    assert!(code(&output) != 0 && restarted.is_none() && stderr(&output).contains("does not run as"), "{output:?}");
    let (output, restarted) = upgrade(old.pid);
    assert_eq!((code(&output), restarted.as_deref()), (0, Some("overlayd.service\n")), "{output:?}");
    assert!(stdout(&output).contains("because its release cannot hand over"), "{output:?}");
}

#[test]
fn only_a_first_release_without_a_fast_path_counts_as_old() {
    let root = tempfile::tempdir().expect("a directory");
    let programs = root.path().join("usr/local/bin");
    std::fs::create_dir_all(&programs).expect("a directory");
    std::os::unix::fs::symlink(env!("CARGO_BIN_EXE_overlayctl"), programs.join("overlayctl")).expect("a link");
    for (release, has_fast_path, is_old) in [("0.1.0", false, true), ("0.1.0", true, false), ("0.3.0", false, false)] {
        let daemon = Daemon::current(move |request| {
            let mut responses = answers::answer(request)?;
            match responses.first_mut() {
                Some(Response::Version(version)) => release.clone_into(&mut version.version),
                Some(Response::Status(status)) if !has_fast_path => status.fast_path = None,
                _ => {}
            }
            Ok(responses)
        });
        let status = Command::new("sh")
            .args([concat!(env!("CARGO_MANIFEST_DIR"), "/../dist/install"), "--runs-old", "--root"])
            .arg(root.path())
            .env("OVERLAY_SOCKET", &daemon.socket)
            .status()
            .expect("the script runs");
        assert_eq!(status.success(), is_old, "{release} {has_fast_path}");
    }
}
