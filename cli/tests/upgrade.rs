//! `dist/install` recognises the daemon that must be killed on an upgrade.

#[path = "support/answers.rs"]
mod answers;
mod support;

use std::process::Command;

use overlay_control::api::Response;
use support::Daemon;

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
