//! The server over real sockets in a temporary directory.

use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream as StdStream;
use std::sync::Arc;

use overlay_control::api::{ApiError, CaptureRequest, DefinitionRequest, Event, Request, Response, Severity};
use overlay_control::frame::MAX_REQUEST_BYTES;
use overlay_control::{Code, ControlClient, ControlError, Timestamp};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use tokio::sync::{broadcast, watch};

use super::access::AccessLevel;
use super::server::REQUEST_DEADLINE;
use super::socket_file::BindError;
use super::{AccessControl, ControlServer, NoCapture, PeerCredentials, RequestHandler};
use crate::process::descriptors::DescriptorStore;
use crate::process::shutdown::ShutdownMode;

struct Echo {
    events: broadcast::Sender<Event>,
}

impl RequestHandler for Echo {
    type Batches = NoCapture;

    async fn handle(&self, _caller: PeerCredentials, request: Request) -> Result<Response, ApiError> {
        if matches!(&request, Request::PeerRemove { name } if name == "slow") {
            tokio::time::sleep(REQUEST_DEADLINE.mul_f32(1.1)).await;
        }
        Ok(Response::Done { changed: request.is_change(), notes: vec![format!("{request:?}")] })
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    async fn capture(&self, _request: &CaptureRequest) -> Result<NoCapture, ApiError> {
        Err(ApiError::new(Code::Unsupported, "no captures", "this is a test", "use a daemon"))
    }
}

fn event(number: usize) -> Event {
    let cause = format!("{number} {}", "x".repeat(4096));
    Event { time: Timestamp::from_unix_ms(0), severity: Severity::Info, kind: "test".into(), subject: None, cause }
}

/// Runs a server for `check`, which runs on a blocking thread with the socket's path.
fn with_server(
    access: AccessControl,
    check: impl FnOnce(&std::path::Path, &broadcast::Sender<Event>) + Send + 'static,
) {
    let directory = tempfile::tempdir().expect("a directory");
    let path = directory.path().join("overlayd.sock");
    let runtime =
        tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let descriptors = DescriptorStore::default();
        let server = ControlServer::bind(&path, access, &descriptors).expect("the socket is free");
        let (stop, stopped) = watch::channel(ShutdownMode::NotRequested);
        let (events, _) = broadcast::channel(4);
        let running = tokio::spawn(Arc::new(server).run(Arc::new(Echo { events: events.clone() }), stopped));
        let socket = path.clone();
        tokio::task::spawn_blocking(move || check(&socket, &events)).await.expect("the check holds");
        stop.send(ShutdownMode::Immediate).expect("the server still runs");
        running.await.expect("the server ends");
    });
    assert!(!path.exists(), "the socket file is removed");
}

fn own() -> AccessControl {
    AccessControl::new(nix_uid())
}

/// The user id of this process, from the owner of its own proc entry.
fn nix_uid() -> u32 {
    use std::os::unix::fs::MetadataExt;
    std::fs::metadata("/proc/self").expect("proc is mounted").uid()
}

fn code(result: Result<Response, ControlError>) -> String {
    result.expect_err("refused").to_api().code
}

#[test]
fn several_requests_on_one_connection_are_answered() {
    with_server(own(), |path, _| {
        assert_eq!(std::fs::metadata(path).expect("metadata").permissions().mode() & 0o777, 0o660);
        let mut client = ControlClient::connect(path).expect("connects");
        for request in [Request::Status, Request::PeerRemove { name: "h2".into() }] {
            let changed = request.is_change();
            let notes = vec![format!("{request:?}")];
            assert_eq!(client.call(request).expect("answered"), Response::Done { changed, notes });
        }
    });
}

#[test]
fn second_daemon_is_refused_and_left_over_socket_replaced() {
    with_server(own(), |path, _| {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        let _guard = runtime.enter();
        assert!(matches!(ControlServer::bind(path, own(), &DescriptorStore::default()), Err(BindError::InUse(_))));
        let left = path.with_file_name("left.sock");
        drop(std::os::unix::net::UnixListener::bind(&left).expect("binds"));
        assert!(left.exists(), "a dropped listener leaves its file");
        drop(ControlServer::bind(&left, own(), &DescriptorStore::default()).expect("replaced"));
        let file = path.with_file_name("file");
        std::fs::write(&file, "precious").expect("written");
        assert!(matches!(
            ControlServer::bind(&file, own(), &DescriptorStore::default()),
            Err(BindError::NotASocket(_))
        ));
    });
}

#[test]
fn surplus_connection_is_told_so() {
    with_server(own(), |path, _| {
        let mut held: Vec<ControlClient> =
            (0..super::limits::MAX_CONNECTIONS).map(|_| ControlClient::connect(path).expect("connects")).collect();
        for client in &mut held {
            client.call(Request::Version).expect("answered");
        }
        let mut surplus = ControlClient::connect(path).expect("connects");
        assert_eq!(code(surplus.call(Request::Version)), "BUSY");
    });
}

#[test]
fn oversized_unreadable_and_foreign_version_frames_are_explained() {
    with_server(own(), |path, _| {
        let frame = |body: &[u8]| [&u32::try_from(body.len()).expect("fits").to_be_bytes(), body].concat();
        for (bytes, code) in [
            ((1u32 << 25).to_be_bytes().to_vec(), "BAD_FRAME"),
            (frame(b"{}"), "BAD_FRAME"),
            (frame(b"\xff\xff"), "BAD_FRAME"),
            (frame(br#"{"version":9,"request":"new"}"#), "VERSION_SKEW"),
        ] {
            let mut stream = StdStream::connect(path).expect("connects");
            stream.write_all(&bytes).expect("written");
            let mut answer = Vec::new();
            stream.read_to_end(&mut answer).expect("answered and closed");
            let text = String::from_utf8_lossy(&answer).into_owned();
            assert!(text.contains(&format!(r#""code":"{code}""#)), "{text}");
        }
    });
}

#[test]
fn follower_gets_events_and_slow_follower_is_closed() {
    with_server(own(), |path, events| {
        let mut fast = ControlClient::connect(path).expect("connects");
        fast.call(Request::EventsFollow).expect("begun");
        events.send(event(1)).expect("somebody follows");
        assert_eq!(fast.next_event().expect("an event"), event(1));
        drop(fast);

        let mut slow = ControlClient::connect(path).expect("connects");
        slow.call(Request::EventsFollow).expect("begun");
        for number in 0..2000 {
            // Fails when the follower was closed already, which is what this test is about.
            let _ = events.send(event(number));
        }
        let end = loop {
            match slow.next_event() {
                Ok(_) => {}
                Err(error) => break error,
            }
        };
        assert_eq!(end.to_api().code, "LAGGED");
    });
}

#[test]
fn rights_follow_user_and_groups() {
    let directory = tempfile::tempdir().expect("a directory");
    let (passwd, group) = (directory.path().join("passwd"), directory.path().join("group"));
    std::fs::write(&passwd, "root:x:0:0::/:/bin/sh\nann:x:1001:1001::/:\nbob:x:1002:1002::/:\neve:x:1003:1003::/:\n")
        .expect("written");
    std::fs::write(&group, "overlay:x:800:bob\noverlay-admin:x:801:ann\nannex:x:803:eve\n").expect("written");
    let access = AccessControl::with_files(990, passwd, group);
    let right = |uid, gid| access.right(PeerCredentials { uid, gid, pid: None });
    assert_eq!(right(0, 0), AccessLevel::Change, "root");
    assert_eq!(right(990, 990), AccessLevel::Change, "the daemon's own user");
    assert_eq!(right(1001, 1001), AccessLevel::Change, "listed in overlay-admin");
    assert_eq!(right(1003, 801), AccessLevel::Change, "primary group overlay-admin");
    assert_eq!(right(1002, 1002), AccessLevel::Read, "listed in overlay");
    assert_eq!(right(1003, 800), AccessLevel::Read, "primary group overlay");
    assert_eq!(right(1003, 1003), AccessLevel::None, "in neither");
    assert_eq!(right(7777, 7777), AccessLevel::None, "unknown user");
    let of_user = [0, 1001, 1002, 1003, 7777].map(|uid| access.right_of_user(uid));
    assert_eq!(
        of_user,
        [AccessLevel::Change, AccessLevel::Change, AccessLevel::Read, AccessLevel::None, AccessLevel::None],
        "by user alone"
    );
    assert_eq!(access.socket_gid(), Some(800));
}

#[test]
fn slow_change_runs_to_its_end() {
    with_server(own(), |path, _| {
        let mut client = ControlClient::connect(path).expect("connects");
        client.set_timeout(10 * REQUEST_DEADLINE).expect("a timeout");
        let answer = client.call(Request::PeerRemove { name: "slow".into() });
        assert!(matches!(answer, Ok(Response::Done { changed: true, .. })), "{answer:?}");
    });
}

#[test]
fn each_proxy_may_ask_only_for_its_own_tables() {
    use overlay_control::api::{MeshProxyRequest, ProxyRequest};

    use super::access::AccessLevel;
    let requests = [
        Request::Proxy(ProxyRequest::Watch { revision: 0, sites_revision: 0 }),
        Request::MeshProxy(MeshProxyRequest::Ticket { address: [254, 64, 0, 1].into() }),
        Request::Status,
        Request::PeerRemove { name: "h2".into() },
    ];
    let may = |right: AccessLevel| requests.each_ref().map(|request| right.refusal(request).is_none());
    assert_eq!(may(AccessLevel::Proxy), [true, false, false, false]);
    assert_eq!(may(AccessLevel::Mesh), [false, true, false, false]);
    assert_eq!(may(AccessLevel::Read), [false, false, true, false]);
}

#[test]
fn large_requests_about_definitions_are_answered_one_after_the_other() {
    with_server(own(), |path, _| {
        let key = DefinitionId::new(DefinitionKind::SITE, "x".repeat(MAX_REQUEST_BYTES));
        let request = Request::Definition(DefinitionRequest::Read { only: Some(vec![key]) });

        let mut client = ControlClient::connect(path).expect("connects");
        client.call(request.clone()).expect("answered");
        client.call(request).expect("the slot is free again");
    });
}
