//! Tokens, passphrases and exports: what is read from where, and what is never overwritten.

use std::io::Write as _;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, mpsc};

use overlay_control::api::{
    ApiError, Finding, FindingStatus, MembershipRequest, MembershipResponse, RecoveryKeyInfo, Request, Response,
    RouteEntry, Status,
};
use overlay_control::codes::Code;
use overlay_wire::codec::Reader;
use overlay_wire::gossip::Record;
use overlay_wire::membership::CaId;

use crate::answers;
use crate::support::{Answer, Daemon, code, stderr, stdout};

fn not_member() -> ApiError {
    ApiError::new(Code::NotMember, "not a member: run overlayctl init or join", "why", "next")
}

fn secret(path: &Path, text: &str) -> String {
    std::fs::write(path, text).expect("written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("chmod");
    path.to_str().expect("text").to_owned()
}

/// A daemon that admits anyone who presents this token.
fn gatekeeper(token: &'static str) -> Daemon {
    Daemon::current(move |request| -> Answer {
        match request {
            Request::Membership(MembershipRequest::Join { token: have, .. }) if have.reveal() != token => {
                Err(ApiError::new(Code::Token, "this is not a token", have.reveal().to_owned(), "next"))
            }
            request => answers::answer(request),
        }
    })
}

#[test]
fn standby_is_told_with_exit_8() {
    let daemon = Daemon::current(|_| Err(not_member()));
    let output = daemon.ctl(&["status"]);
    assert_eq!(code(&output), 8);
    assert!(stderr(&output).starts_with("error[NOT_MEMBER]: not a member: run overlayctl init or join\n"));
}

#[test]
fn token_comes_from_the_command_line_a_file_or_standard_input() {
    let directory = tempfile::tempdir().expect("a directory");
    let daemon = gatekeeper("OVL1-GOOD");
    let file = directory.path().join("token");
    std::fs::write(&file, "OVL1-GOOD\n").expect("written");
    let from_file = format!("@{}", file.display());
    for token in ["OVL1-GOOD", &from_file] {
        let output = daemon.ctl(&["join", token]);
        assert_eq!((code(&output), stderr(&output).as_str()), (0, ""), "{token}");
    }
    let mut child = Command::new(env!("CARGO_BIN_EXE_overlayctl"))
        .env("OVERLAY_SOCKET", &daemon.socket)
        .args(["join", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("overlayctl runs");
    child.stdin.take().expect("a pipe").write_all(b"  OVL1-GOOD\n").expect("taken");
    let output = child.wait_with_output().expect("it ends");
    assert_eq!((code(&output), stderr(&output).as_str()), (0, ""));
    let wrong = daemon.ctl(&["join", "OVL1-BAD"]);
    assert_eq!(code(&wrong), 2, "the control: {}", stderr(&wrong));
    let missing = daemon.ctl(&["join", "@/no/such/file"]);
    assert!(stderr(&missing).starts_with("error[IO]: cannot read the token from /no/such/file"));
}

/// What `join` says when h3 is silent and these checks of `doctor --peer h3` are bad.
fn silent_join(bad: &'static [&str], change: fn(&mut Status)) -> String {
    let daemon = Daemon::current(move |request| -> Answer {
        if let Request::Doctor { peer, .. } = request {
            assert_eq!(peer.as_deref(), Some("h3"));
            let finding = |check: &&str| Finding {
                check: (*check).to_owned(),
                status: FindingStatus::Bad,
                why: format!("{check} is bad"),
                fix: Some(format!("mend {check}")),
                undo: None,
            };
            return Ok(vec![Response::Findings(bad.iter().map(finding).collect())]);
        }
        let mut answer = answers::answer(request)?;
        if let Some(Response::Status(status)) = answer.first_mut() {
            status.peers.retain(|peer| peer.name == "h3");
            change(status);
        }
        if let Some(Response::Routes(routes)) = answer.first_mut() {
            let own_subnet = routes[0].clone();
            routes.push(RouteEntry { owner: "h3".to_owned(), best: false, ..own_subnet });
        }
        Ok(answer)
    });
    let output = daemon.ctl(&["join", "OVL1-GOOD", "--timeout", "200ms"]);
    assert_eq!(code(&output), 7);
    let head = "error[NOT_READY]: this host is a member, and no packet came back within 200ms\n";
    stderr(&output).strip_prefix(head).expect("the first line").to_owned()
}

#[test]
fn join_without_packets_names_one_cause_and_its_remedy() {
    let text = silent_join(&["forward-chain", "peer-udp", "peer-data", "clock"], |_| {});
    assert!(
        text.starts_with("why: peer-udp is bad\nnext: open UDP port 51821") && text.ends_with("mend peer-udp\n"),
        "{text}"
    );
    let text = silent_join(&["peer-udp", "input-chain", "clock"], |_| {});
    assert_eq!(text, "why: input-chain is bad\nnext: mend input-chain\n");
    let text = silent_join(&["clock"], |_| {});
    assert!(text.starts_with("why: no packet came back for 12 s") && !text.contains("clock"), "{text}");
}

#[test]
fn join_to_hosts_that_are_too_old_blames_no_firewall() {
    let text = silent_join(&["peer-udp"], |status| {
        let problem = &mut status.peers[0].problems[0];
        problem.code = "MEMBER_TOO_OLD".to_owned();
        problem.next = "upgrade h3".to_owned();
    });
    assert!(text.ends_with("next: upgrade h3\n"), "{text}");
}

#[test]
fn join_with_the_subnet_of_another_member_says_so() {
    let held = |status: &mut Status| status.peers[0].subnets.clone_from(&status.host.prefixes);
    let claimed = |status: &mut Status| {
        status.problems[0].code = "CLAIM_REFUSED".to_owned();
        status.problems[0].what = "any wording".to_owned();
    };
    for change in [held, claimed] {
        let text = silent_join(&["peer-data", "clock"], change);
        assert!(text.contains("h3") && text.contains("next: run `overlayctl leave`"), "{text}");
    }
}

#[test]
fn join_waits_while_the_daemon_becomes_a_member() {
    let asked = std::sync::atomic::AtomicU32::new(0);
    let daemon = Daemon::current(move |request| -> Answer {
        let early = *request == Request::Status && asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed) < 3;
        if early { Err(not_member()) } else { answers::answer(request) }
    });
    let output = daemon.ctl(&["join", "OVL1-GOOD"]);
    assert_eq!((code(&output), stderr(&output).as_str()), (0, ""));
}

#[test]
fn notes_on_a_token_stay_out_of_what_is_piped() {
    let daemon = Daemon::current(|request| -> Answer {
        let mut answer = answers::answer(request)?;
        if let Some(Response::Membership(MembershipResponse::Invitation(invitation))) = answer.first_mut() {
            invitation.notes.push("it has private addresses only".to_owned());
        }
        Ok(answer)
    });
    let output = daemon.ctl(&["invite"]);
    assert_eq!(stdout(&output), "OVL1-AAAAAAAA-BBBBBBBB\n");
    assert!(stderr(&output).ends_with("note: it has private addresses only\n"));
}

#[test]
fn invite_says_until_when_and_warns_of_a_bare_number() {
    let daemon = Daemon::current(|request| -> Answer {
        assert!(matches!(request, Request::Membership(MembershipRequest::Invite(invite)) if invite.ttl_s == 24));
        answers::answer(request)
    });
    let until = "note: the token is valid for 24 s, until 2026-11-20T14:31:25Z\n";
    assert_eq!(stderr(&daemon.ctl(&["invite", "--ttl", "24s"])), until);
    let bare = stderr(&daemon.ctl(&["invite", "--ttl", "24"]));
    assert!(bare.starts_with(until) && bare.contains("--expires 24 means 24 seconds"), "{bare}");
}

#[test]
fn authority_is_told_while_there_are_two() {
    let daemon = Daemon::current(|request| -> Answer {
        let mut answer = answers::answer(request)?;
        if let Some(Response::Membership(MembershipResponse::Certificates(certificates))) = answer.first_mut() {
            certificates[0].ca = "0a1b2c3d".repeat(4);
        }
        Ok(answer)
    });
    let output = stdout(&daemon.ctl(&["cert", "list"]));
    let last: Vec<&str> = output.lines().filter_map(|line| line.split_whitespace().last()).collect();
    assert_eq!(last, ["AUTHORITY", "0a1b2c3d", "07070707", "07070707"]);
}

#[test]
fn export_is_written_for_its_owner_alone_and_overwrites_nothing() {
    let directory = tempfile::tempdir().expect("a directory");
    let passphrase = secret(&directory.path().join("passphrase"), "correct horse\n");
    let daemon = Daemon::current(|request| -> Answer {
        if let Request::Membership(MembershipRequest::CaExport { passphrase }) = request {
            assert_eq!(passphrase.reveal(), "correct horse");
            assert!(!format!("{request:?}").contains("horse"), "a passphrase is never shown");
        }
        answers::answer(request)
    });
    let file = directory.path().join("ca.backup");
    let path = file.to_str().expect("text");
    let output = daemon.ctl(&["ca", "export", path, "--passphrase-file", &passphrase]);
    assert_eq!((code(&output), stderr(&output).as_str()), (0, ""));
    assert_eq!(std::fs::read_to_string(&file).expect("written"), "QUJD\n");
    assert_eq!(std::fs::metadata(&file).expect("written").permissions().mode() & 0o777, 0o600);
    let again = daemon.ctl(&["ca", "export", path, "--passphrase-file", &passphrase]);
    assert_eq!(code(&again), 1);
    assert_eq!(std::fs::read_to_string(&file).expect("still there"), "QUJD\n");
    let import = daemon.ctl(&["ca", "import", path, "--passphrase-file", &passphrase]);
    assert_eq!((code(&import), stdout(&import).as_str()), (0, "this host is an issuer now\n"));
}

#[test]
fn recovery_key_stays_in_its_file_and_opens_however_that_was_carried() {
    let directory = tempfile::tempdir().expect("a directory");
    let passphrase = secret(&directory.path().join("passphrase"), "correct horse\n");
    let pinned = Mutex::new(None);
    let (sender, requests) = mpsc::channel();
    let daemon = Daemon::current(move |request| -> Answer {
        sender.send(serde_json::to_string(request).expect("JSON")).expect("the test listens");
        let mut key = pinned.lock().expect("not poisoned");
        match request {
            Request::Membership(MembershipRequest::RecoveryKeyShow) => {
                let info = RecoveryKeyInfo { cluster: "prod".to_owned(), key: *key, statement: None };
                return Ok(vec![Response::Membership(MembershipResponse::RecoveryKey(info))]);
            }
            Request::Membership(MembershipRequest::RecoveryKeyAnnounce { statement, .. }) => {
                *key = Some(CaId(Record::decode(&mut Reader::new(statement)).expect("a record").key.owner.0));
            }
            _ => {}
        }
        answers::answer(request)
    });

    let file = directory.path().join("recovery.key");
    let path = file.to_str().expect("text");
    let made = daemon.ctl(&["ca", "recovery-key", path, "--passphrase-file", &passphrase]);
    assert_eq!((code(&made), stderr(&made).as_str()), (0, ""));
    assert_eq!(std::fs::metadata(&file).expect("written").permissions().mode() & 0o777, 0o600);
    let text = std::fs::read_to_string(&file).expect("written");
    assert_eq!(code(&daemon.ctl(&["ca", "recovery-key", path, "--force", "--passphrase-file", &passphrase])), 1);
    assert_eq!(std::fs::read_to_string(&file).expect("still there"), text);

    let rehearse = |file: &str, passphrase: &str, flags: &[&str]| {
        let words = ["ca", "recover", file, "--since", "3d", "--dry-run", "--passphrase-file", passphrase];
        daemon.ctl(&[&words, flags].concat())
    };
    crate::golden::compare("ca-recover.txt", &stdout(&rehearse(path, &passphrase, &[])));
    crate::golden::compare("ca-recover.json", &stdout(&rehearse(path, &passphrase, &["--json"])));
    let forgotten = secret(&directory.path().join("forgotten"), "another horse\n");
    for failed in [rehearse("lost.key", &passphrase, &[]), rehearse(path, &forgotten, &[])] {
        assert!(code(&failed) != 0 && stdout(&failed).is_empty(), "{}", stdout(&failed));
    }

    let recover = |content: &str| {
        std::fs::write(&file, content).expect("written");
        daemon.ctl(&["ca", "recover", path, "--since", "3d", "--passphrase-file", &passphrase])
    };
    let (head, tail) = text.trim().split_at(64);
    assert_eq!(code(&recover(&format!("\u{feff}  {head}\r\n{tail}\r\n\r\n"))), 0);
    assert!(stderr(&recover("QUJD\n")).contains("it is not a recovery key"));
    assert!(stderr(&recover(&text[..100])).contains("the file is damaged"));
    assert!(requests.try_iter().all(|request| !request.contains("horse") && !request.contains(head)));
}

#[test]
fn export_that_leaves_room_for_few_hosts_is_warned_of() {
    let directory = tempfile::tempdir().expect("a directory");
    let passphrase = secret(&directory.path().join("passphrase"), "correct horse\n");
    let daemon = Daemon::current(|request| -> Answer {
        let mut answer = answers::answer(request)?;
        if let Some(Response::Membership(MembershipResponse::Export(export))) = answer.first_mut() {
            export.room = 3;
        }
        Ok(answer)
    });
    let file = directory.path().join("ca.backup");
    let output = daemon.ctl(&["ca", "export", file.to_str().expect("text"), "--passphrase-file", &passphrase]);
    assert_eq!(code(&output), 0);
    assert!(stderr(&output).starts_with("note: this host can admit 3 more hosts"), "{}", stderr(&output));
}

#[test]
fn refused_export_leaves_no_file_and_short_or_open_passphrases_are_not_sent() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("ca.backup");
    let path = file.to_str().expect("text");
    let daemon = Daemon::current(|_| Err(ApiError::new(Code::NotIssuer, "this host is not an issuer", "why", "next")));
    let good = secret(&directory.path().join("good"), "correct horse");
    let output = daemon.ctl(&["ca", "export", path, "--passphrase-file", &good]);
    assert_eq!(code(&output), 6, "{}", stderr(&output));
    assert!(!file.exists(), "an empty file stays");
    let silent = Daemon::current(|request: &Request| panic!("nothing is to be asked, got {request:?}"));
    let short = secret(&directory.path().join("short"), "short");
    let output = silent.ctl(&["ca", "export", path, "--passphrase-file", &short]);
    assert_eq!(code(&output), 2, "{}", stderr(&output));
    std::fs::set_permissions(&good, std::fs::Permissions::from_mode(0o644)).expect("chmod");
    let output = silent.ctl(&["ca", "export", path, "--passphrase-file", &good]);
    assert!(stderr(&output).contains("chmod 600"), "{}", stderr(&output));
    assert!(!file.exists());
    // There is no file yet when the passphrase is read.
    let output = silent.ctl(&["ca", "export", path, "--passphrase-file", path]);
    assert!(stderr(&output).contains("cannot read the passphrase"), "{}", stderr(&output));
}

#[test]
fn wrong_words_of_membership_are_said_with_exit_2() {
    let daemon = Daemon::current(|request: &Request| panic!("nothing is to be asked, got {request:?}"));
    for arguments in [
        ["init", "prod"].as_slice(),
        &["init", "prod", "--pool", "10.42.0.1/16"],
        &["init", "prod", "--pool", "10.42.0.0/16", "--policy", "maybe"],
        &["invite", "--uses", "0"],
        &["invite", "--ttl", "2 weeks"],
        &["invite", "--label", "role"],
        &["token", "revoke"],
        &["cert", "revoke"],
        &["ca", "rotate", "--force"],
        &["ca", "pin", "h1"],
        &["ca", "recover", "recovery.key"],
        &["ca", "recover", "recovery.key", "--since", "yesterday"],
        &["ca", "recover", "recovery.key", "--since", "3"],
        &["ca", "recover", "recovery.key", "--since", "2999-01-01T00:00:00Z"],
    ] {
        let output = daemon.ctl(arguments);
        assert_eq!(code(&output), 2, "{arguments:?}: {}", stderr(&output));
    }
}

#[test]
fn token_is_read_however_it_was_saved() {
    let directory = tempfile::tempdir().expect("a directory");
    let (daemon, file) = (gatekeeper("OVL1-GOOD"), directory.path().join("token"));
    let utf16 = "\u{feff}OVL1-GOOD\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let texts = ["\u{feff}OVL1-GOOD", "OVL1-\r\n  GOOD\n", "OVL1-GOOD\r\nnote: the token is valid for 60 min\r\n"];
    let quoted = ["\"OVL1-GOOD\"\n", "'OVL1-GOOD'", "`OVL1-GOOD`", "“OVL1-GOOD”", "„OVL1-GOOD“", "« OVL1-GOOD »"];
    for saved in texts.into_iter().chain(quoted).map(Vec::from).chain([utf16]) {
        std::fs::write(&file, &saved).expect("written");
        let output = daemon.ctl(&["join", &format!("@{}", file.display())]);
        assert_eq!(code(&output), 0, "{saved:?}: {}", stderr(&output));
    }
}

#[test]
fn unwise_choices_succeed_with_a_warning() {
    let daemon = Daemon::current(|request| -> Answer {
        let mut answers = answers::answer(request)?;
        if let [Response::Membership(MembershipResponse::Joined(joined))] = answers.as_mut_slice() {
            joined.name = "localhost".to_owned();
        }
        Ok(answers)
    });
    for (line, warning) in [
        ("init prod --pool 10.42.0.0/16", "called localhost"),
        ("join OVL1-GOOD", "called localhost"),
        ("join OVL1-GOOD --name localhost", ""),
        ("init prod --name h1 --pool 10.42.1.0/24,fd42::/48", "the pool 10.42.1.0/24 has room for this host alone"),
        ("init prod --name h1 --pool 10.42.1.0/24,10.43.0.0/24", ""),
        ("network create Shop", "Shop and shop are two networks"),
        ("network create shop", ""),
    ] {
        let output = daemon.ctl(&line.split(' ').collect::<Vec<_>>());
        let message = stderr(&output);
        assert!(
            code(&output) == 0 && message.contains(warning) && message.is_empty() == warning.is_empty(),
            "{line}: {message}"
        );
    }
}
