//! Following and reporting to a daemon that is replaced, goes away and comes back.

use std::net::{Ipv4Addr, Shutdown};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::mpsc::{self, Receiver, Sender};
use std::{fs, thread};

use overlay_control::api::{
    MeshTables, MeshUpdate, PROXY_NEEDED_FILE, ProxyReport, ProxyRequest, ProxyTables, SiteText, call,
};
use overlay_control::frame::{
    self, ControlReply, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PROTOCOL_VERSION, ReplyFrame, RequestFrame,
};
use overlay_control::{ApiError, Call as _, Code, Request, Response};
use overlay_wire::mesh::MeshSide;
use tempfile::TempDir;
use tokio::sync::watch;

use super::follower::{DaemonFollower, NextPoll, TablesOrigin};
use super::mesh::{MeshSubscriber, WhenUnneeded};
use super::reporter::DaemonReporter;
use super::sites::SitesSubscriber;
use crate::observe::{ProxyEvent, RequestObservers};
use crate::shared::{ProcessStage, SharedState};
use crate::storage::StateDirectory;
use crate::tickets::tests::answer_lookups;
use crate::upstream::HttpFetcher;

const SITE: &str = "shop.test";

/// A daemon that sends the replies that a test has queued. Without one, it closes the connection.
struct FakeDaemon {
    directory: TempDir,
    socket: PathBuf,
    replies: Sender<ControlReply>,
    requests: Receiver<Request>,
}

impl FakeDaemon {
    fn start() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("control");
        let listener = UnixListener::bind(&socket).unwrap();

        let (replies, queued) = mpsc::channel();
        let (received, requests) = mpsc::channel();
        thread::spawn(move || {
            for stream in listener.incoming() {
                serve(stream.unwrap(), &queued, &received);
            }
        });

        Self { directory, socket, replies, requests }
    }

    fn queue(&self, response: Response) {
        self.replies.send(ControlReply::Ok(Box::new(response))).unwrap();
    }

    fn queue_sites(&self, tables: ProxyTables) {
        self.queue(Response::ProxyTables(Some(Box::new(tables))));
    }

    fn queue_refusal(&self) {
        self.replies.send(ControlReply::Error(ApiError::new(Code::Invalid, "refused", "", ""))).unwrap();
    }

    fn queue_acknowledgements(&self, count: usize) {
        for _ in 0..count {
            self.queue(Response::Done { changed: false, notes: Vec::new() });
        }
    }

    fn take_reports(&self) -> Vec<ProxyReport> {
        let to_report = |request| match request {
            Request::Proxy(ProxyRequest::Report(report)) => *report,
            other => panic!("{other:?} is not a report"),
        };
        self.requests.try_iter().map(to_report).collect()
    }
}

fn serve(mut stream: UnixStream, replies: &Receiver<ControlReply>, requests: &Sender<Request>) {
    while let Ok(Some(body)) = frame::read(&mut stream, MAX_REQUEST_BYTES) {
        requests.send(frame::decode::<RequestFrame>(&body).unwrap().request).unwrap();

        let Ok(reply) = replies.try_recv() else { break };
        frame::write(&mut stream, &ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES).unwrap();
    }
    let _ = stream.shutdown(Shutdown::Both);
}

struct Proxy<S> {
    shared: &'static SharedState,
    follower: DaemonFollower<S>,
    origin: watch::Receiver<TablesOrigin>,
}

fn shared() -> &'static SharedState {
    let (observers, _) = RequestObservers::start().unwrap();
    Box::leak(Box::new(SharedState::new(observers, HttpFetcher(None)).unwrap()))
}

fn sites_proxy(daemon: &FakeDaemon) -> Proxy<SitesSubscriber> {
    let shared = shared();
    let (sender, origin) = watch::channel(TablesOrigin::Nothing);
    let subscriber = SitesSubscriber::new(shared, StateDirectory::new(daemon.directory.path().join("state")), sender);
    Proxy { shared, follower: DaemonFollower::new(shared, &daemon.socket, subscriber), origin }
}

/// A proxy for sites that has got its first tables.
fn serving_proxy(daemon: &FakeDaemon) -> Proxy<SitesSubscriber> {
    let mut proxy = sites_proxy(daemon);
    daemon.queue_sites(tables("edge"));

    assert_eq!(proxy.follower.poll(), NextPoll::Now);
    assert_eq!(*proxy.origin.borrow(), TablesOrigin::Daemon);
    proxy
}

fn mesh_proxy(daemon: &FakeDaemon, unneeded: WhenUnneeded) -> Proxy<MeshSubscriber> {
    let shared = shared();
    let (sender, origin) = watch::channel(TablesOrigin::Nothing);
    let subscriber = MeshSubscriber::new(shared, unneeded, sender);
    Proxy { shared, follower: DaemonFollower::new(shared, &daemon.socket, subscriber), origin }
}

fn tables(proxy: &str) -> ProxyTables {
    let site = SiteText { name: SITE.into(), text: r#"{"to":"shop"}"#.into(), scope: String::new() };
    ProxyTables {
        revision: 7,
        sites_revision: 3,
        proxy: Some((proxy.into(), r#"{"hosts":"a"}"#.into())),
        sites: Some(vec![site]),
        ..ProxyTables::default()
    }
}

#[test]
fn take_over_reconnects_at_once_with_the_known_revisions() {
    let daemon = FakeDaemon::start();
    let mut proxy = serving_proxy(&daemon);

    for _ in 0..2 {
        assert_eq!(proxy.follower.poll(), NextPoll::Now);
        assert!(!proxy.shared.is_daemon_away.load(Relaxed));

        daemon.queue(Response::ProxyTables(None));
        assert_eq!(proxy.follower.poll(), NextPoll::Now);
    }

    let expected = call::proxy::Watch { revision: 7, sites_revision: 3 }.into_request();
    assert_eq!(daemon.requests.try_iter().last(), Some(expected));
}

#[test]
fn outage_keeps_the_tables_until_the_daemon_is_back() {
    let daemon = FakeDaemon::start();
    let mut proxy = serving_proxy(&daemon);
    let before = proxy.shared.tables.load_full();

    proxy.follower.poll();
    assert_eq!(proxy.follower.poll(), NextPoll::AfterPause);
    assert!(proxy.shared.is_daemon_away.load(Relaxed));
    assert!(Arc::ptr_eq(&before, &proxy.shared.tables.load()));

    daemon.queue_sites(ProxyTables { sites: Some(Vec::new()), ..tables("edge") });
    assert_eq!(proxy.follower.poll(), NextPoll::Now);
    assert!(!proxy.shared.is_daemon_away.load(Relaxed));
    assert!(proxy.shared.tables.load().sites.get(SITE).is_none());
}

#[test]
fn start_without_a_daemon_uses_the_saved_sites_and_settings() {
    let daemon = FakeDaemon::start();
    let mut first = serving_proxy(&daemon);
    let proxy = Some(("edge".into(), r#"{"hosts":"a","https_port":8443}"#.into()));
    daemon.queue_sites(ProxyTables { proxy, ..ProxyTables::default() });
    first.follower.poll();
    fs::remove_file(&daemon.socket).unwrap();

    let mut second = sites_proxy(&daemon);
    assert_eq!(second.follower.poll(), NextPoll::AfterPause);

    assert_eq!(*second.origin.borrow(), TablesOrigin::Disk);
    assert!(second.shared.tables.load().sites.get(SITE).is_some());
    assert_eq!(second.shared.tables.load().settings.https_port, 8443);
}

#[test]
fn tables_of_another_proxy_dismiss_this_one_and_remove_its_file() {
    let daemon = FakeDaemon::start();
    let mut proxy = serving_proxy(&daemon);
    let file = daemon.directory.path().join("state/tables.json");
    assert!(file.exists());

    daemon.queue_sites(tables("other"));
    assert_eq!(proxy.follower.poll(), NextPoll::Never);
    assert!(!file.exists());
}

#[test]
fn refusal_dismisses_only_a_proxy_that_is_not_wanted() {
    let daemon = FakeDaemon::start();
    let mut proxy = serving_proxy(&daemon);
    let needed_file = daemon.socket.with_file_name(PROXY_NEEDED_FILE);

    fs::write(&needed_file, "").unwrap();
    daemon.queue_refusal();
    assert_eq!(proxy.follower.poll(), NextPoll::AfterPause);

    fs::remove_file(&needed_file).unwrap();
    daemon.queue_refusal();
    assert_eq!(proxy.follower.poll(), NextPoll::Never);
    assert_eq!(*proxy.origin.borrow(), TablesOrigin::Unneeded);
}

#[test]
fn unneeded_mesh_proxy_ends_unless_it_runs_in_a_pod() {
    for (unneeded, origin) in [(WhenUnneeded::End, TablesOrigin::Unneeded), (WhenUnneeded::Wait, TablesOrigin::Daemon)]
    {
        let daemon = FakeDaemon::start();
        let mut proxy = mesh_proxy(&daemon, unneeded);
        let tables = MeshTables { is_wanted: false, ..MeshTables::default() };
        daemon.queue(Response::MeshNews(MeshUpdate { filter: 1, tables: Some(Box::new(tables)) }));

        assert_eq!(proxy.follower.poll(), NextPoll::Now);
        assert_eq!(*proxy.origin.borrow(), origin);
    }
}

#[tokio::test]
async fn new_filter_or_reconnect_outdates_the_checks_of_tickets() {
    let daemon = FakeDaemon::start();
    let mut proxy = mesh_proxy(&daemon, WhenUnneeded::End);
    let queue_filter = |filter| daemon.queue(Response::MeshNews(MeshUpdate { filter, tables: None }));

    let tickets = &proxy.shared.tickets;
    answer_lookups(tickets, &["10.0.0.1", "10.0.0.1"]);
    let ticket = tickets.get(MeshSide::Server.ticket(Ipv4Addr::UNSPECIFIED.into(), 1), 0).unwrap();
    tickets.resolve(&ticket).await.unwrap();

    queue_filter(1);
    proxy.follower.poll();
    assert!(tickets.cached(&ticket).is_none());

    tickets.resolve(&ticket).await.unwrap();
    queue_filter(1);
    proxy.follower.poll();
    assert!(tickets.cached(&ticket).is_some());

    // The daemon closes the connection, and its successor has the same revision.
    proxy.follower.poll();
    queue_filter(1);
    proxy.follower.poll();
    assert!(tickets.cached(&ticket).is_none());
}

#[test]
fn state_is_sent_again_only_if_the_daemon_lacks_it() {
    let daemon = FakeDaemon::start();
    let shared = shared();
    let mut reporter = DaemonReporter::new(shared, &daemon.socket, call::proxy::Report);
    shared.status.change_state(|state| state.is_serving = true);
    reporter.report().unwrap_err();

    daemon.queue_acknowledgements(1);
    daemon.queue(Response::Done { changed: true, notes: Vec::new() });
    daemon.queue_acknowledgements(2);
    for _ in 0..4 {
        reporter.report().unwrap();
    }

    let has_state: Vec<bool> = daemon.take_reports().iter().map(|report| report.state.is_some()).collect();
    assert_eq!(has_state, [true, true, false, true, false]);
}

#[test]
fn replaced_proxy_reports_neither_state_nor_connections() {
    let daemon = FakeDaemon::start();
    let shared = shared();
    shared.status.change_state(|state| state.is_serving = true);
    shared.enter_stage(ProcessStage::Replaced);

    daemon.queue_acknowledgements(1);
    DaemonReporter::new(shared, &daemon.socket, call::proxy::Report).report().unwrap();
    assert_eq!(daemon.take_reports(), [ProxyReport::default()]);
}

#[test]
fn interrupted_report_repeats_only_the_unacknowledged_metrics() {
    let daemon = FakeDaemon::start();
    let shared = shared();
    let mut reporter = DaemonReporter::new(shared, &daemon.socket, call::proxy::Report);
    for number in 0..300 {
        shared.observers.metrics.series(SITE, &number.to_string()).count(ProxyEvent::Retry);
    }

    for _ in 0..2 {
        daemon.queue_acknowledgements(2);
        reporter.collect_metrics();
        let _ = reporter.report();
    }

    let sizes: Vec<usize> = daemon.take_reports().iter().map(|report| report.figures.len()).collect();
    assert_eq!(sizes, [0, 256, 44, 0, 44]);
}
