//! `overlayctl upgrade` when there is no take-over: a restart, or the successor's refusal.

use std::process::Command;

use overlay_control::api::{ApiError, Request, Response, UpgradeStatus};
use overlay_control::codes::Code;

use crate::answers;
use crate::support::{Daemon, code, stderr, stdout};

#[test]
fn daemon_whose_unit_has_changed_is_restarted_only_if_it_is_the_service() {
    let daemon = Daemon::current(|request| match request {
        Request::Upgrade => Err(ApiError::new(Code::RestartNeeded, "no successor was started", "", "")),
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
    assert!(stdout(&output).contains("because its unit has changed"), "{output:?}");
}

#[test]
fn refusal_of_the_successor_reaches_the_user() {
    let refusal =
        ApiError::new(Code::Conflict, "it cannot take over", "the daemon is too old", "stop, install, reboot");
    let Some(Response::Version(old)) = answers::answer(&Request::Version).expect("an answer").pop() else { panic!() };
    let status = UpgradeStatus { pid: old.pid, failure: Some(refusal), ..UpgradeStatus::default() };
    let daemon = Daemon::current(move |request| match request {
        Request::Upgrade | Request::UpgradeStatus => Ok(vec![Response::Upgrade(status.clone())]),
        other => answers::answer(other),
    });

    let output = daemon.ctl(&["upgrade"]);
    assert_ne!(code(&output), 0);
    assert!(
        ["the daemon is too old", "stop, install, reboot"].iter().all(|part| stderr(&output).contains(part)),
        "{output:?}"
    );
}
