//! Commands that change definitions: their bases, their retries, and the choice of lost versions.

use std::cell::Cell;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc::{self, Receiver};

use overlay_control::api::{
    ApiError, BaseVersion, ChangeReport, ChangeSet, DefinitionFault, DefinitionInfo, DefinitionList, DefinitionRequest,
    Request, Response,
};
use overlay_control::codes::Code;
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionId};

use crate::answers;
use crate::support::{Answer, Daemon, code, no_capacity, stderr, stdout};

const UNREACHED: &str = "could not reach h3";

fn refusal(code: Code) -> ApiError {
    ApiError::new(code, "nothing was changed", "it is refused", "try another")
}

fn base(version: u8) -> BaseVersion {
    BaseVersion::Version(VersionId([version; 16]))
}

/// A definition whose text shows its version: version 1 has the number 71.
fn definition(key: &DefinitionId, version: u8) -> DefinitionInfo {
    let text = match key.kind {
        DefinitionKind::SERVICE => format!(r#"{{"panic_threshold":7{version}}}"#),
        DefinitionKind::PUBLIC_ADDRESS => {
            format!(r#"{{"addresses":["192.0.2.7{version}"],"hosts":[],"traffic":"cluster"}}"#)
        }
        _ => format!(r#"{{"timeout":"7{version}s"}}"#),
    };
    DefinitionInfo { key: key.clone(), text, base: base(version) }
}

/// A daemon that has every definition but those named `new`. Its first writes get `first_answers`, and later ones succeed.
/// All definitions get a new version with each write.
fn daemon(first_answers: Vec<Answer>) -> (Daemon, Receiver<ChangeSet>) {
    let (sender, writes) = mpsc::channel();
    let version = Cell::new(0);

    let daemon = Daemon::current(move |request| match request {
        Request::Definition(DefinitionRequest::Read { only }) => {
            let known = only.iter().flatten().filter(|key| key.name != "new");
            let definitions = known.map(|key| definition(key, version.get())).collect();
            Ok(vec![Response::Definitions(DefinitionList { definitions, ..DefinitionList::default() })])
        }
        Request::Definition(DefinitionRequest::Write(request)) => {
            sender.send(request.clone()).expect("the test listens");
            let attempt = version.replace(version.get() + 1);
            first_answers.get(usize::from(attempt)).cloned().unwrap_or_else(|| success(request))
        }
        Request::Definition(DefinitionRequest::Check(_)) => {
            Ok(vec![Response::DefinitionChanges(ChangeReport::default())])
        }
        Request::Site(_) | Request::Service(_) => Err(refusal(Code::NotFound)),
        _ => answers::answer(request),
    });
    (daemon, writes)
}

fn success(request: &ChangeSet) -> Answer {
    let effective = request.changes.iter().filter(|change| change.text.is_some() || change.base != BaseVersion::Absent);
    let changed = effective.map(|change| change.key.clone()).collect();
    Ok(vec![Response::DefinitionChanges(ChangeReport {
        changed,
        faults: Vec::new(),
        notes: vec![UNREACHED.into()],
        trial: None,
    })])
}

fn run(daemon: &Daemon, command: &str) -> Output {
    daemon.ctl(&command.split(' ').collect::<Vec<_>>())
}

fn run_with_input(daemon: &Daemon, command: &str, input: &str) -> Output {
    let mut overlayctl = Command::new(env!("CARGO_BIN_EXE_overlayctl"));
    overlayctl.env("OVERLAY_SOCKET", &daemon.socket).args(command.split(' '));
    let mut child = overlayctl.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("overlayctl runs");

    child.stdin.take().expect("a pipe").write_all(input.as_bytes()).expect("it reads");
    child.wait_with_output().expect("it ends")
}

#[test]
fn stale_change_is_made_again_from_the_newer_version() {
    for (command, count) in [
        ("site set a.test --set compress=true", 1),
        ("site allow a.test --hosts h1", 1),
        ("proxy set edge --acme", 1),
        ("mesh set --set access_log=true", 1),
        ("service set web --port 81 --public-hosts h1 --set fault.status=503", 3),
    ] {
        let (daemon, writes) = daemon(vec![Err(refusal(Code::Stale)); 2]);
        let output = run(&daemon, command);
        assert_eq!(code(&output), 0, "{command}: {output:?}");

        let last = writes.try_iter().nth(2).expect("a third attempt");
        assert_eq!(last.changes.len(), count, "{command}");
        for change in last.changes {
            assert_eq!(change.base, base(2), "{command}");
            assert!(change.text.is_some_and(|text| text.contains("72")), "{command}");
        }
    }
}

#[test]
fn second_attempt_has_the_same_input_and_warns_once() {
    for (command, input, warnings) in [
        ("site set a.test --set timeout=@-", "9s", 0),
        ("site apply -", "[site.'a.test']\nto = 'web'\ntimeout = '9s'", 0),
        ("service set web --rules - --affinity 1m", "timeout = '9s'", 1),
    ] {
        let (daemon, writes) = daemon(vec![Err(refusal(Code::Stale))]);
        let output = run_with_input(&daemon, command, input);

        let second = writes.try_iter().nth(1).expect("a second attempt");
        assert!(second.changes[0].text.as_ref().is_some_and(|text| text.contains("9s")), "{second:?}");
        assert_eq!(stdout(&output).matches("warning").count(), warnings, "{output:?}");
    }
}

#[test]
fn unreached_host_is_named_after_the_line_of_success() {
    for (command, done) in [
        ("site add a.test --to web", "the site a.test is active"),
        ("proxy rm edge", "the proxy edge is removed"),
        ("service add new", "service new is defined"),
        ("service set web --no-public", "service web no longer has a public address"),
        ("service set web --http", "the rules of service web are active"),
        ("service rm web", "service web is removed"),
        ("egress rm mail", "the egress rule mail is removed"),
    ] {
        let (daemon, writes) = daemon(Vec::new());
        let text = stdout(&run(&daemon, command));

        assert!(text.starts_with(done) && text.trim_end().ends_with(UNREACHED), "{command}: {text}");
        assert_eq!(writes.try_iter().count(), 1, "{command}");
    }
}

#[test]
fn write_is_repeated_only_if_it_was_not_handled() {
    let fault = DefinitionFault {
        key: DefinitionId::new(DefinitionKind::SITE, "a.test"),
        field: None,
        error: refusal(Code::Conflict),
    };
    let faulty = Response::DefinitionChanges(ChangeReport { faults: vec![fault], ..ChangeReport::default() });

    for (answer, attempts, exit, expected_text) in [
        (Err(no_capacity()), 2, 0, ""),
        (Err(refusal(Code::Busy)), 1, 1, "it is refused"),
        (Ok(vec![faulty]), 1, 5, "it is refused"),
        (Ok(Vec::new()), 1, 3, "the request may have been carried out"),
    ] {
        let (daemon, writes) = daemon(vec![answer]);
        let output = run(&daemon, "site set a.test --set compress=true");

        assert_eq!(writes.try_iter().count(), attempts, "{output:?}");
        assert!(code(&output) == exit && stderr(&output).contains(expected_text), "{output:?}");
    }
}

#[test]
fn unknown_name_is_not_found() {
    let (daemon, _writes) = daemon(Vec::new());
    for command in ["service rm new", "service set new --port 81", "egress rm new", "proxy set new --acme"] {
        assert_eq!(code(&run(&daemon, command)), 4, "{command}");
    }
}

#[test]
fn host_without_the_right_may_only_repeat_a_public_address() {
    for (address, exit) in [("192.0.2.70", 0), ("192.0.2.9", 6)] {
        let (daemon, _writes) = daemon(vec![Err(refusal(Code::Permission))]);
        assert_eq!(code(&daemon.ctl(&["service", "set", "web", "--public", address])), exit);
    }
}

#[test]
fn trial_of_a_new_service_covers_only_its_rules() {
    let (daemon, writes) = daemon(Vec::new());
    run(&daemon, "service add new --http --confirm 1m");

    let mut trials = Vec::new();
    for write in writes.try_iter() {
        trials.extend(write.changes.iter().map(|change| (change.key.kind, write.trial_ms)));
    }
    assert_eq!(trials, [(DefinitionKind::SERVICE_RULES, Some(60_000)), (DefinitionKind::SERVICE, None)]);
}

#[test]
fn file_above_one_mebibyte_is_sent_at_once() {
    let value = "x".repeat(2000);
    let site = |number| format!("[site.'s{number}.test']\nto = 'web'\nrequest_headers.set.x-a = '{value}'\n");
    let (daemon, writes) = daemon(Vec::new());
    run_with_input(&daemon, "site apply -", &(0..1000).map(site).collect::<String>());

    assert_eq!(writes.try_iter().map(|write| write.changes.len()).collect::<Vec<_>>(), [1000]);
}

#[test]
fn lost_version_is_chosen_only_without_doubt() {
    let (sender, requests) = mpsc::channel();
    let daemon = Daemon::current(move |request| {
        if request.is_change() {
            sender.send(request.clone()).expect("the test listens");
        }
        answers::answer(request)
    });

    for (command, exit, expected_text) in [
        ("changes accept", 2, "444444444444 (the policy, from h1)"),
        ("changes accept A.test", 2, "111111111111 (the site a.test, from h1), 222222222222"),
        ("changes restore 111111 222222", 2, "only one version of the site a.test"),
        ("changes restore web", 5, "only this host has"),
        ("changes accept policy 11", 4, "no lost version `11`"),
        ("changes accept ", 4, "no lost version ``"),
    ] {
        let output = run(&daemon, command);
        assert!(code(&output) == exit && stderr(&output).contains(expected_text), "{command}: {output:?}");
        assert!(requests.try_recv().is_err(), "{command}");
    }

    let ids = |bytes: &[u8]| bytes.iter().map(|byte| VersionId([*byte; 16])).collect();
    for (command, expected) in [
        ("changes accept --all", DefinitionRequest::Accept { versions: ids(&[0x11, 0x22, 0x44, 0x66]) }),
        (
            "changes restore policy 444444",
            DefinitionRequest::Restore { versions: ids(&[0x44]), replaces: ids(&[0x55]) },
        ),
        ("changes confirm", DefinitionRequest::Confirm),
        ("changes rollback", DefinitionRequest::Rollback),
    ] {
        run(&daemon, command);
        assert_eq!(requests.try_recv(), Ok(expected.into()), "{command}");
    }
}
