//! Names of hosts and containers, asked for with `dig` from everywhere; other names passed on; clients told by their engine.

mod all_hosts;
mod outside;
mod restarts;
mod short_names;

use overlay_control::api::{DnsRequest, DnsStatus, Request, Response};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{HostSpec, Lab, ip, netns, run_in, wait_for};
use overlay_tests::refusal::{Denial, POLICY_DROPS, has_arrived};
use overlay_tests::{Capture, Overlay, SharedLab, hold_much, udp_socket};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// How long the daemon waits for a server of the outside before it asks again: `RESEND_AFTER`.
const UPSTREAM_WITHIN: Duration = Duration::from_millis(1200);
/// How long a daemon that has started holds back denials at least, unless it has heard from all: its `LISTENING_TIME`.
const DENIAL_DELAY: Duration = Duration::from_secs(5);
/// The response code for a failure (RFC 1035).
const SERVFAIL: u8 = 2;

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    overlay_tests::can_use("names", &[("command -v dig", "bind9-dnsutils")]).then_some(())?;
    LAB.lease(
        "names",
        |name, binaries| {
            Overlay::start(name, binaries, &HostSpec::numbered(2), 2, "wireguard", |cluster| {
                // The switch plays a server of the outside; the first that is named has its port closed.
                for host in ["h1", "h2"] {
                    let dns = "[dns]\nforward = [\"127.0.0.2\", \"192.0.2.254\"]\n".to_owned();
                    cluster.extra.insert(host.to_owned(), dns);
                }
            })
        },
        |overlay| &overlay.lab,
    )
}

/// What `dig` prints to these words.
fn dig(view: &View, words: &str) -> String {
    let all: Vec<&str> = ["dig", "+tries=3", "+time=10"].into_iter().chain(words.split(' ')).collect();
    run_in(view, &all).unwrap()
}

/// The answers alone, sorted.
fn short(view: &View, words: &str) -> Vec<String> {
    let text = dig(view, &format!("+short {words}"));
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    lines.sort();
    lines
}

/// Reports a failure that the daemon sent because a server of the outside did not answer in time.
fn upstream_was_late() {
    timing::late(format_args!("a server of the outside must be heard within {UPSTREAM_WITHIN:?}"));
}

/// The answers to a question that is passed on. It is asked again if a busy machine makes it fail.
fn forwarded(view: &View, words: &str) -> Vec<String> {
    let answered = || {
        let answers = short(view, words);
        if answers.is_empty() {
            upstream_was_late();
        }
        Some(answers).filter(|answers| !answers.is_empty())
    };
    wait_for(&format!("an answer to {words}"), MAX_WAIT, answered).unwrap().0
}

fn status(overlay: &Overlay, host: &str) -> DnsStatus {
    match overlay.ask(host, Request::Dns(DnsRequest::Status)).unwrap() {
        Response::Dns(status) => status,
        other => panic!("{}", other.name()),
    }
}

fn name(overlay: &Overlay, host: &str, container: &str, names: &[&str]) {
    let endpoints = match overlay.ask(host, Request::EndpointList).unwrap() {
        Response::Endpoints(endpoints) => endpoints,
        other => panic!("{}", other.name()),
    };
    let ip = IpAddr::V4(overlay.container(container).v4);
    let endpoint = endpoints.into_iter().find(|one| one.addresses.contains(&ip)).unwrap().name;
    let words = [&["dns", "name", endpoint.as_str()], names].concat();
    overlay.lab.ctl_ok(host, &words).unwrap();
}

/// The places that ask on a host: a container and the host itself, over each family.
fn askers<'a>(overlay: &'a Overlay, host: &str, container: &str) -> [(&'a View, String); 4] {
    let h = overlay.lab.host(host).unwrap();
    let (v4, v6) = (format!("@{}", h.overlay_v4()), format!("@{}", h.overlay_v6()));
    let inside = &overlay.container(container).view;
    [(inside, v4.clone()), (inside, v6.clone()), (h.view(), v4), (h.view(), v6)]
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_and_containers_are_found_from_every_host_by_both_families_and_protocols() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    name(&overlay, "h2", "h2c1", &["Shop", "web"]);
    name(&overlay, "h1", "h1c1", &["web"]);
    let (one, two) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let h1 = overlay.lab.host("h1").unwrap();
    wait_for("the names of h2 to come to h1", MAX_WAIT, || {
        let at = format!("@{}", h1.overlay_v4());
        (short(&one.view, &format!("{at} shop.ctr.overlay.internal")) == [two.v4.to_string()]).then_some(())
    })
    .unwrap();
    for (host, container) in [("h1", "h1c2"), ("h2", "h2c2")] {
        wait_for("the names of h1 to come to h2", MAX_WAIT, || {
            let at = format!("@{}", overlay.lab.host(host).unwrap().overlay_v4());
            let found = short(&overlay.container(container).view, &format!("{at} web.ctr.overlay.internal"));
            (found.len() == 2).then_some(())
        })
        .unwrap();
        for (view, at) in askers(&overlay, host, container) {
            for protocol in ["+notcp", "+tcp"] {
                let ask = |words: &str| short(view, &format!("{at} {protocol} {words}"));
                assert_eq!(ask("SHOP.ctr.Overlay.internal"), [two.v4.to_string()], "{host} {at} {protocol}");
                assert_eq!(ask("shop.ctr.overlay.internal AAAA"), [two.v6.to_string()]);
                let mut both = [one.v4.to_string(), two.v4.to_string()];
                both.sort();
                assert_eq!(ask("web.ctr.overlay.internal"), both);
                assert_eq!(ask("h1.node.overlay.internal"), [h1.overlay_v4().to_string()]);
                assert_eq!(ask("h1.node.overlay.internal AAAA"), [h1.overlay_v6().to_string()]);
                let reverse = ask(&format!("-x {}", two.v4));
                assert!(reverse.len() == 1 && reverse[0].ends_with(".ctr.overlay.internal."), "{reverse:?}");
                assert_eq!(ask(&format!("-x {}", h1.overlay_v6())), ["h1.node.overlay.internal."]);
            }
        }
    }
    // Names end with the names' record: taken back, they are gone on the other host too.
    name(&overlay, "h2", "h2c1", &[]);
    wait_for("the names to be gone", MAX_WAIT, || {
        let at = format!("@{}", h1.overlay_v4());
        short(&one.view, &format!("{at} shop.ctr.overlay.internal")).is_empty().then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn codes_flags_and_sections_are_those_of_the_standards() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    name(&overlay, "h1", "h1c1", &["codes"]);
    let at = format!("@{}", overlay.lab.host("h1").unwrap().overlay_v4());
    let view = &overlay.container("h1c2").view;
    for (words, code, parts) in [
        ("codes.ctr.overlay.internal A", "NOERROR", "ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 1"),
        ("codes.ctr.overlay.internal A +noedns", "NOERROR", "ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 0"),
        ("codes.ctr.overlay.internal MX", "NOERROR", "ANSWER: 0, AUTHORITY: 1, ADDITIONAL: 1"),
        ("ctr.overlay.internal A", "NOERROR", "ANSWER: 0, AUTHORITY: 1, ADDITIONAL: 1"),
        ("none.ctr.overlay.internal A", "NXDOMAIN", "ANSWER: 0, AUTHORITY: 1, ADDITIONAL: 1"),
        ("overlay.internal SOA", "NOERROR", "ANSWER: 1, AUTHORITY: 0, ADDITIONAL: 1"),
        ("codes.ctr.overlay.internal A +edns=1 +noednsneg", "BADVERS", "ANSWER: 0, AUTHORITY: 0, ADDITIONAL: 1"),
        ("-c CH codes.ctr.overlay.internal A", "REFUSED", "ANSWER: 0, AUTHORITY: 0, ADDITIONAL: 1"),
        ("codes.ctr.overlay.internal A +opcode=STATUS", "NOTIMP", "ANSWER: 0, AUTHORITY: 0, ADDITIONAL: 1"),
    ] {
        let text = dig(view, &format!("{at} {words}"));
        assert!(text.contains(&format!("status: {code},")) && text.contains(parts), "{words}: {text}");
    }
    let negative = dig(view, &format!("{at} none.ctr.overlay.internal"));
    let soa = negative.lines().find(|line| line.contains("SOA")).unwrap();
    assert!(soa.starts_with("overlay.internal.\t1\t") || soa.contains("\t1\tIN\tSOA"), "{soa}");
    // What is not a query gets no answer, and the server goes on.
    let socket = udp_socket(view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
    let server = SocketAddr::new(overlay.lab.host("h1").unwrap().overlay_v4().into(), 53);
    for length in 0..300usize {
        let bytes: Vec<u8> = (0..length).map(|at| (at * 31 + length * 7) as u8).collect();
        socket.send_to(&bytes, server).unwrap();
    }
    let answer = dig(view, &format!("{at} codes.ctr.overlay.internal"));
    assert!(answer.contains("status: NOERROR"), "{answer}");
    // Several queries on one connection, and an end after a length of nothing.
    let mut stream = netns::within(view.namespace(), || Ok(TcpStream::connect(server)?)).unwrap();
    stream.set_read_timeout(Some(MAX_WAIT)).unwrap();
    let query =
        b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x05codes\x03ctr\x07overlay\x08internal\x00\x00\x01\x00\x01";
    let framed = [&(query.len() as u16).to_be_bytes()[..], query].concat();
    stream.write_all(&[&framed[..], &framed].concat()).unwrap();
    for _ in 0..2 {
        let mut length = [0; 2];
        stream.read_exact(&mut length).unwrap();
        let mut reply = vec![0; u16::from_be_bytes(length).into()];
        stream.read_exact(&mut reply).unwrap();
        assert_eq!((&reply[..2], reply[7]), (&[0x12, 0x34][..], 1));
    }
    stream.write_all(&[0, 0]).unwrap();
    assert_eq!(stream.read(&mut [0; 8]).unwrap(), 0, "the connection ends");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn names_are_answered_to_the_own_host_and_its_containers_alone() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let host = overlay.lab.host("h1").unwrap();
    let ask = |view: &View| {
        let socket = udp_socket(view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(700))).unwrap();
        let query = b"\x12\x34\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x02h1\x04node\x07overlay\x08internal\x00\x00\x01\x00\x01";
        socket.send_to(query, SocketAddr::new(host.overlay_v4().into(), 53)).map(|_| socket)
    };
    let asks = |view: &View| ask(view).is_ok_and(|socket| socket.recv(&mut [0; 512]).is_ok());
    // A client asks again, too.
    let is_answered = |view: &View| wait_for("an answer", MAX_WAIT, || asks(view).then_some(())).is_ok();
    assert!(is_answered(&overlay.container("h1c1").view) && is_answered(host.view()));
    for view in [&overlay.container("h2c1").view, overlay.lab.host("h2").unwrap().view()] {
        let socket = Denial::new(&overlay.lab, &["h1", "h2"], POLICY_DROPS).of(|| Ok(ask(view)?)).unwrap();
        assert!(!has_arrived(&socket), "{} was answered", view.namespace());
    }
    // The policy between containers and the host does not close it.
    let policy = serde_json::from_value(serde_json::json!({ "default": "deny", "rules": [] })).unwrap();
    overlay.change("h1", &Request::PolicyApply { policy: Some(policy) }).unwrap();
    let answered = is_answered(&overlay.container("h1c1").view);
    overlay.change("h1", &Request::PolicyApply { policy: None }).unwrap();
    assert!(answered);
}

/// Whether a query is the daemon's probe of a server that an earlier test has left silent. It asks for the root.
fn is_probe(query: &[u8]) -> bool {
    query[12] == 0
}

/// A server of the outside: answers every question with one address that cannot be cached, and keeps the questions.
struct Outside {
    asked: Arc<Mutex<Vec<Vec<u8>>>>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Outside {
    fn start(view: &View) -> Outside {
        let socket = udp_socket(view.namespace(), "192.0.2.254:53".parse().unwrap()).unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(50))).unwrap();
        hold_much(&socket).unwrap();
        let (asked, stop) = (Arc::new(Mutex::new(Vec::new())), Arc::new(AtomicBool::new(false)));
        let (questions, stopped) = (Arc::clone(&asked), Arc::clone(&stop));
        let thread = std::thread::spawn(move || {
            let mut buffer = [0; 2048];
            while !stopped.load(Ordering::Relaxed) {
                let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
                // Only the header and the question, without what follows, then one record that points at the question.
                let end = 12 + buffer[12..length].iter().position(|byte| *byte == 0).unwrap() + 5;
                if !is_probe(&buffer) {
                    questions.lock().unwrap().push(buffer[12..end].to_ascii_lowercase());
                }
                let record = b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x00\x00\x04\xcb\x00\x71\x07";
                let mut reply = [&buffer[..end], record].concat();
                reply[2] |= 0x80;
                reply[6..12].copy_from_slice(&[0, 1, 0, 0, 0, 0]);
                // Somebody who guesses comes first: another id, then another question.
                let mut forged = reply.clone();
                forged[0] ^= 1;
                *forged.last_mut().unwrap() = 66;
                let _ = socket.send_to(&forged, from);
                forged[0] ^= 1;
                forged[13] ^= 1;
                let _ = socket.send_to(&forged, from);
                let _ = socket.send_to(&reply, from);
            }
        });
        Outside { asked, stop, thread: Some(thread) }
    }

    fn count(&self) -> usize {
        self.asked.lock().unwrap().len()
    }

    /// Has `example.org` passed on, and checks that no other name was passed on before it.
    fn assert_only_example_was_asked(&self, view: &View, at: &str) {
        assert_eq!(forwarded(view, &format!("{at} example.org")), ["203.0.113.7"], "the control");
        let asked = self.asked.lock().unwrap().clone();
        assert!(asked.iter().all(|question| question.starts_with(b"\x07example\x03org\0")), "{asked:?}");
    }
}

impl Drop for Outside {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn other_names_are_passed_on_and_names_of_ours_never_are() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let at = format!("@{}", overlay.lab.host("h1").unwrap().overlay_v4());
    let view = &overlay.container("h1c1").view;
    // Nobody answers: told in time, and as a failure.
    let failed = dig(view, &format!("{at} +tries=1 example.org"));
    assert!(failed.contains("status: SERVFAIL"), "{failed}");
    let outside = Outside::start(&overlay.lab.switch());
    for protocol in ["+notcp", "+tcp"] {
        assert_eq!(
            forwarded(view, &format!("{at} {protocol} example.org")),
            ["203.0.113.7"],
            "forged answers do not count"
        );
    }
    assert!(outside.count() >= 2);
    for ours in ["none.ctr.overlay.internal", "none.overlay.internal", "-x 10.42.200.200"] {
        assert!(dig(view, &format!("{at} {ours}")).contains("NXDOMAIN"), "{ours}");
    }
    outside.assert_only_example_was_asked(view, &at);
    let before = outside.count();
    let known = status(&overlay, "h1");
    assert!(known.forwarded >= 3 && known.hosts == 2, "{known:?}");
    // One client cannot have more passed on than its share; our own names are answered meanwhile.
    let socket = udp_socket(view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
    let server = SocketAddr::new(overlay.lab.host("h1").unwrap().overlay_v4().into(), 53);
    socket.set_read_timeout(Some(MAX_WAIT)).unwrap();
    hold_much(&socket).unwrap();
    let began = Instant::now();
    // The daemon's socket drops a part of each burst, so the flood goes on until it has an effect.
    let is_held = (0..40u16).any(|burst| {
        for number in burst * 500..(burst + 1) * 500 {
            let name = format!("\x06f{number:05}\x03org\x00");
            let head = [&number.to_be_bytes()[..], b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00"].concat();
            socket.send_to(&[&head[..], name.as_bytes(), b"\x00\x01\x00\x01"].concat(), server).unwrap();
        }
        std::thread::sleep(Duration::from_millis(30));
        status(&overlay, "h1").refused > known.refused + 100
    });
    assert!(dig(view, &format!("{at} h1.node.overlay.internal")).contains("NOERROR"));
    let took = began.elapsed();
    if !is_held {
        assert!(!timing::in_time("the flood", Duration::from_secs(3), took), "nothing was refused");
        return;
    }
    // Every question that the daemon has taken gets a reply.
    let taken = |status: &DnsStatus| status.forwarded + status.refused;
    let (mut codes, mut replies, mut reply) = (BTreeSet::new(), 0, [0; 512]);
    while let due @ 1.. = (taken(&status(&overlay, "h1")) - taken(&known)).saturating_sub(replies) {
        for _ in 0..due {
            socket.recv(&mut reply).unwrap();
            codes.insert(reply[3] & 15);
        }
        replies += due;
    }
    if codes == [SERVFAIL].into() {
        return upstream_was_late();
    }
    // At a refusal, resolvers would give up.
    assert_eq!(codes, [0, SERVFAIL].into());
    // A client's share is 1,000 questions at once, 500 that wait, and 500 more each second.
    let passed = outside.count() - before;
    assert!(passed < 3000 || !timing::in_time("the flood", Duration::from_secs(3), took), "{passed} were passed on");
}

/// As a crawler does; with both families each name is two questions.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_that_looks_up_hundreds_of_names_at_once_is_answered() {
    const COUNT: u16 = 400;
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let _outside = Outside::start(&overlay.lab.switch());
    let server = SocketAddr::new(overlay.lab.host("h1").unwrap().overlay_v4().into(), 53);
    let socket = udp_socket(overlay.container("h1c2").view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
    socket.set_read_timeout(Some(MAX_WAIT)).unwrap();
    hold_much(&socket).unwrap();
    let began = Instant::now();
    for number in 0..COUNT {
        let name = format!("\x05g{number:04}\x03org\x00");
        let head = [&number.to_be_bytes()[..], b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00"].concat();
        socket.send_to(&[&head[..], name.as_bytes(), b"\x00\x01\x00\x01"].concat(), server).unwrap();
    }
    for number in 0..COUNT {
        let mut reply = [0; 512];
        socket.recv(&mut reply).unwrap();
        if reply[3] & 15 == SERVFAIL && began.elapsed() >= UPSTREAM_WITHIN {
            return upstream_was_late();
        }
        assert_eq!(reply[3] & 15, 0, "after {number} good answers");
    }
}

/// What the slow server of the outside saw.
#[derive(Default)]
struct Seen {
    asked: usize,
    /// Questions that came while it had not answered another one.
    together: usize,
    spellings: BTreeSet<Vec<u8>>,
    /// Whether it had to answer before everybody had asked.
    was_hurried: bool,
}

/// How long an answer is held back once everybody has asked, and in all: the daemon waits 1.2 s for it.
const HELD: Duration = Duration::from_millis(200);
const MAX_HELD: Duration = Duration::from_secs(1);

/// A server that takes its time, until `all_asked` and a moment longer, while somebody who knows port and id, but not how the name
/// was spelled, answers at once. With `spelled` he knows that too.
fn slow(view: &View, spelled: bool, all_asked: Arc<AtomicBool>, stop: Arc<AtomicBool>) -> JoinHandle<Seen> {
    let socket = udp_socket(view.namespace(), "192.0.2.254:53".parse().unwrap()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    std::thread::spawn(move || {
        let (mut seen, mut buffer) = (Seen::default(), [0; 2048]);
        while !stop.load(Ordering::Relaxed) {
            let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
            if is_probe(&buffer) {
                let _ = socket.send_to(&buffer[..length], from);
                continue;
            }
            let end = 12 + buffer[12..length].iter().position(|byte| *byte == 0).unwrap() + 5;
            seen.asked += 1;
            seen.spellings.insert(buffer[12..end].to_vec());
            let answer = |question: &[u8], last: u8| {
                let record = [b"\xc0\x0c\x00\x01\x00\x01\x00\x00\x00\x00\x00\x04\xcb\x00\x71", &[last][..]].concat();
                let mut reply = [&buffer[..12], question, &record].concat();
                reply[2] |= 0x80;
                reply[6..12].copy_from_slice(&[0, 1, 0, 0, 0, 0]);
                reply
            };
            let question = buffer[12..end].to_vec();
            let guessed = if spelled { question.clone() } else { question.to_ascii_lowercase() };
            for _ in 0..50 {
                let _ = socket.send_to(&answer(&guessed, 66), from);
            }
            let rightly = answer(&question, 7);
            // Whoever else is asked now is asked beside this question.
            let began = Instant::now();
            let mut last_asked = began;
            while last_asked.elapsed() < HELD && began.elapsed() < MAX_HELD {
                if !all_asked.load(Ordering::Relaxed) {
                    last_asked = Instant::now();
                }
                seen.together += usize::from(socket.recv_from(&mut [0; 2048]).is_ok());
            }
            seen.was_hurried |= !all_asked.load(Ordering::Relaxed);
            let _ = socket.send_to(&rightly, from);
        }
        seen
    })
}

/// A server that wants to tell nothing.
fn refuse(view: &View, stop: Arc<AtomicBool>) -> JoinHandle<usize> {
    let socket = udp_socket(view.namespace(), "127.0.0.2:53".parse().unwrap()).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(20))).unwrap();
    std::thread::spawn(move || {
        let (mut refused, mut buffer) = (0, [0; 2048]);
        while !stop.load(Ordering::Relaxed) {
            let Ok((length, from)) = socket.recv_from(&mut buffer) else { continue };
            (buffer[2], buffer[3]) = (buffer[2] | 0x80, 5);
            refused += usize::from(socket.send_to(&buffer[..length], from).is_ok());
        }
        refused
    })
}

/// As for the host itself: its C library goes on to the next server, too.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn server_that_refuses_is_passed_over() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let switch = overlay.lab.switch();
    let stop = Arc::new(AtomicBool::new(false));
    let refusing = refuse(overlay.lab.host("h1").unwrap().view(), Arc::clone(&stop));
    let at = format!("@{}", overlay.lab.host("h1").unwrap().overlay_v4());
    let view = &overlay.container("h1c1").view;
    let began = Instant::now();
    let alone = dig(view, &format!("{at} +tries=1 refused.example.org"));
    let outside = Outside::start(&switch);
    let answer = short(view, &format!("{at} refused.example.org"));
    stop.store(true, Ordering::Relaxed);
    let refused = refusing.join().unwrap();
    drop(outside);
    if (alone.contains("status: SERVFAIL") || answer.is_empty()) && began.elapsed() >= UPSTREAM_WITHIN {
        return upstream_was_late();
    }
    assert!(alone.contains("status: REFUSED"), "{alone}");
    assert_eq!((answer, refused), (vec!["203.0.113.7".to_owned()], 2));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn of_one_question_one_is_under_way_and_who_cannot_spell_it_forges_nothing() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let server = SocketAddr::new(overlay.lab.host("h1").unwrap().overlay_v4().into(), 53);
    let ask = |spelled: bool| {
        let [all_asked, stop] = [(); 2].map(|()| Arc::new(AtomicBool::new(false)));
        let outside = slow(&overlay.lab.switch(), spelled, Arc::clone(&all_asked), Arc::clone(&stop));
        let before = status(&overlay, "h1").forwarded;
        // Two containers, five spellings, with and without checking disabled: what a client may have under way at once.
        let mut asked = Vec::new();
        for container in ["h1c1", "h1c2"] {
            let socket =
                udp_socket(overlay.container(container).view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
            socket.set_read_timeout(Some(MAX_WAIT)).unwrap();
            for number in 0..10u8 {
                let mut name = *b"\x15the-one-and-only-name\x07example";
                name[usize::from(number) / 2 + 1] ^= b' ' * u8::from(name[usize::from(number) / 2 + 1] != b'-');
                let flags = [1, if number % 2 == 0 { 0 } else { 0x10 }];
                let head = [&[number, number ^ 0x5a][..], &flags, b"\x00\x01\x00\x00\x00\x00\x00\x00"].concat();
                let query = [&head[..], &name, b"\x00\x00\x01\x00\x01"].concat();
                socket.send_to(&query, server).unwrap();
                asked.push((socket.try_clone().unwrap(), query));
            }
        }
        let are_taken = || (status(&overlay, "h1").forwarded >= before + asked.len() as u64).then_some(());
        wait_for("the daemon to have all questions", MAX_WAIT, are_taken).unwrap();
        all_asked.store(true, Ordering::Relaxed);
        let (mut answers, mut has_failed) = (Vec::new(), false);
        let mut buffer = [0; 512];
        let wanted: Vec<Vec<u8>> = asked.iter().map(|(_, query)| query[12..].to_vec()).collect();
        for (socket, _) in &asked {
            let length = socket.recv(&mut buffer).unwrap();
            assert!(wanted.iter().any(|question| buffer[12..length].starts_with(question)), "spelled as it was asked");
            has_failed |= buffer[3] & 15 == SERVFAIL;
            assert!([0, SERVFAIL].contains(&(buffer[3] & 15)), "answered well");
            answers.push(buffer[length - 1]);
        }
        stop.store(true, Ordering::Relaxed);
        let seen = outside.join().unwrap();
        if has_failed || seen.was_hurried {
            upstream_was_late();
            return None;
        }
        Some((answers, seen))
    };
    let Some((answers, seen)) = ask(false) else { return };
    assert!(answers.iter().all(|last| *last == 7), "forged answers were taken: {answers:?}");
    assert_eq!((seen.asked, seen.together), (2, 0), "one question in each kind, one after the other");
    assert_eq!(seen.spellings.len(), 2, "spelled by chance each time");
    // The control: the same forger with the spelling wins.
    let Some((answers, _)) = ask(true) else { return };
    assert!(answers.iter().all(|last| *last == 66), "the forger forges nothing at all: {answers:?}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_of_an_internal_network_gets_names_of_ours_alone() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let at = format!("@{}", overlay.lab.host("h1").unwrap().overlay_v4());
    overlay.lab.ctl_ok("h1", &["network", "create", "quiet", "--internal"]).unwrap();
    let view = overlay.lab.add_namespace("quiet").unwrap();
    let words = ["endpoint", "add", "quiet", "--netns", view.namespace(), "--network", "quiet"];
    overlay.lab.ctl_ok("h1", &words).unwrap();
    let outside = Outside::start(&overlay.lab.switch());
    for protocol in ["+notcp", "+tcp"] {
        let refused = dig(&view, &format!("{at} {protocol} secret.example.org"));
        assert!(refused.contains("status: REFUSED"), "{refused}");
        let ours = dig(&view, &format!("{at} {protocol} h2.node.overlay.internal"));
        assert!(ours.contains("status: NOERROR"), "{ours}");
    }
    outside.assert_only_example_was_asked(&overlay.container("h1c1").view, &at);
    overlay.lab.ctl_ok("h1", &["endpoint", "rm", "quiet"]).unwrap();
    overlay.lab.ctl_ok("h1", &["network", "rm", "quiet"]).unwrap();
}

/// As with two projects of compose, each with its `db`.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_of_one_name_are_found_by_those_in_their_own_network() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut attached = Vec::new();
    let mut attach = |host: &str, name: &str, network: &str| {
        overlay.lab.ctl_ok(host, &["network", "create", network]).unwrap();
        let view = overlay.lab.add_namespace(name).unwrap();
        let words = ["endpoint", "add", name, "--netns", view.namespace(), "--network", network];
        overlay.lab.ctl_ok(host, &words).unwrap();
        attached.push((host.to_owned(), name.to_owned()));
        overlay.lab.container(name).unwrap()
    };
    let [shop, blog] = [("shopdb", "shop"), ("blogdb", "blog")].map(|(name, network)| attach("h1", name, network));
    let (far, both) = (attach("h2", "shopweb", "shop"), attach("h1", "both", "shop"));
    for endpoint in ["shopdb", "blogdb"] {
        overlay.lab.ctl_ok("h1", &["dns", "name", endpoint, "db"]).unwrap();
    }
    // The same container in the other network, too.
    let second =
        ["endpoint", "add", "both2", "--netns", both.view.namespace(), "--network", "blog", "--interface", "eth1"];
    overlay.lab.ctl_ok("h1", &second).unwrap();
    let at = |host: &str| format!("@{}", overlay.lab.host(host).unwrap().overlay_v4());
    let all = {
        let mut all = [shop.v4.to_string(), blog.v4.to_string()];
        all.sort();
        all
    };
    wait_for("h2 to know both", MAX_WAIT, || {
        let host = overlay.lab.host("h2").unwrap().view();
        (short(host, &format!("{} db.ctr.overlay.internal", at("h2"))) == all).then_some(())
    })
    .unwrap();
    for protocol in ["+notcp", "+tcp"] {
        let ask = |view: &View, host: &str, words: &str| short(view, &format!("{} {protocol} {words}", at(host)));
        let name = "db.ctr.overlay.internal";
        assert_eq!(ask(&shop.view, "h1", name), [shop.v4.to_string()], "{protocol}");
        assert_eq!(ask(&blog.view, "h1", name), [blog.v4.to_string()], "{protocol}");
        assert_eq!(ask(&blog.view, "h1", &format!("{name} AAAA")), [blog.v6.to_string()], "{protocol}");
        assert_eq!(ask(&far.view, "h2", name), [shop.v4.to_string()], "{protocol}");
        assert_eq!(ask(&both.view, "h1", name), all, "{protocol}");
        assert_eq!(ask(&overlay.container("h1c1").view, "h1", "db.blog.net.overlay.internal"), [blog.v4.to_string()]);
    }
    overlay.lab.ctl_ok("h1", &["endpoint", "rm", "both2"]).unwrap();
    for (host, name) in &attached {
        overlay.lab.ctl_ok(host, &["endpoint", "rm", name]).unwrap();
    }
    for (host, network) in [("h1", "shop"), ("h1", "blog"), ("h2", "shop")] {
        overlay.lab.ctl_ok(host, &["network", "rm", network]).unwrap();
    }
}

/// As on Docker's own networks: dockerd hands out one server to all of its containers.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn container_on_a_bridge_of_another_engine_gets_names_of_ours_and_others() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let [h1, h2] = ["h1", "h2"].map(|name| overlay.lab.host(name).unwrap());
    let view = overlay.lab.add_namespace("other").unwrap();
    let (host, container) = (h1.view().namespace(), view.namespace());
    for line in [
        format!("-n {host} link add docker0 type bridge"),
        format!("-n {host} address add 172.17.0.1/24 dev docker0"),
        format!("-n {host} link set docker0 up"),
        format!("-n {host} link add cable type veth peer name eth0 netns {container}"),
        format!("-n {host} link set cable master docker0 up"),
        format!("-n {container} address add 172.17.0.9/24 dev eth0"),
        format!("-n {container} link set eth0 up"),
        format!("-n {container} route add default via 172.17.0.1"),
    ] {
        ip(&line).unwrap();
    }
    let _outside = Outside::start(&overlay.lab.switch());
    for protocol in ["+notcp", "+tcp"] {
        let words = |name: &str| format!("@{} {protocol} {name}", h1.overlay_v4());
        assert_eq!(short(&view, &words("h2.node.overlay.internal")), [h2.overlay_v4().to_string()], "{protocol}");
        assert_eq!(forwarded(&view, &words("example.org")), ["203.0.113.7"], "{protocol}");
    }
    ip(&format!("-n {host} link del docker0")).unwrap();
    netns::remove(container).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn names_outlive_the_daemon_and_end_with_the_container() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let container = overlay.lab.add_container("h1", "named").unwrap();
    let at = |host: &str| format!("@{}", overlay.lab.host(host).unwrap().overlay_v4());
    let endpoints = match overlay.ask("h1", Request::EndpointList).unwrap() {
        Response::Endpoints(endpoints) => endpoints,
        other => panic!("{}", other.name()),
    };
    let ip = IpAddr::V4(container.v4);
    let endpoint = endpoints.into_iter().find(|one| one.addresses.contains(&ip)).unwrap().name;
    overlay.lab.ctl_ok("h1", &["dns", "name", &endpoint, "kept"]).unwrap();
    let finds = |host: &str, view: &View| {
        let all = ["dig", "+tries=1", "+time=1", "+short", &at(host), "kept.ctr.overlay.internal"];
        run_in(view, &all).unwrap_or_default().trim() == container.v4.to_string()
    };
    let there = overlay.container("h2c1").view.clone();
    wait_for("the name on h2", MAX_WAIT, || finds("h2", &there).then_some(())).unwrap();
    overlay.lab.kill_daemon("h1").unwrap();
    overlay.lab.start_daemon("h1").unwrap();
    overlay.lab.wait_ready(MAX_WAIT).unwrap();
    wait_for("the name on h1 again", MAX_WAIT, || finds("h1", &container.view).then_some(())).unwrap();
    wait_for("the name on h2 again", MAX_WAIT, || finds("h2", &there).then_some(())).unwrap();
    netns::remove(container.view.namespace()).unwrap();
    let has_ended = || short(&there, &format!("{} kept.ctr.overlay.internal", at("h2"))).is_empty().then_some(());
    let ((), took) = wait_for("the name to end", MAX_WAIT, has_ended).unwrap();
    // Sooner than the daemon's periodic check would end it.
    timing::within("ending the name", Duration::from_secs(10), took);
}

/// Resolvers believe a denial at once, so it must not come before the daemon has heard of the other hosts.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_starts_anew_denies_no_name_of_another_host() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    name(&overlay, "h2", "h2c1", &["steady"]);
    let (h1, there) = (overlay.lab.host("h1").unwrap(), overlay.container("h2c1").v4.to_string());
    let at = format!("@{}", h1.overlay_v4());
    let ask = |protocol: &str, name: &str| {
        let text = run_in(h1.view(), &["dig", "+tries=1", "+time=15", protocol, &at, name]).ok()?;
        text.contains("status: ").then_some(text)
    };
    let known = "steady.ctr.overlay.internal";
    wait_for("the name on h1", MAX_WAIT, || ask("+notcp", known)?.contains(&there).then_some(())).unwrap();
    for (way, protocol) in [Lab::kill_daemon, Lab::stop_daemon].into_iter().zip(["+notcp", "+tcp"]) {
        way(&overlay.lab, "h1").unwrap();
        let began = Instant::now();
        overlay.lab.start_daemon("h1").unwrap();
        let (first, _) = wait_for("the first answer", MAX_WAIT, || ask(protocol, known)).unwrap();
        assert!(first.contains(&there) || !timing::in_time("hearing of h2", DENIAL_DELAY, began.elapsed()), "{first}");
        // Who asks for a name that nobody has hears so in the end.
        let denied = ask(protocol, "none.ctr.overlay.internal").unwrap();
        assert!(denied.contains("status: NXDOMAIN"), "{denied}");
    }
    overlay.lab.wait_ready(MAX_WAIT).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn endpoint_with_a_dot_is_told_how_to_get_a_name() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("dotted").unwrap();
    let said = |words: &[&str]| String::from_utf8(overlay.lab.ctl("h1", words).unwrap().stderr).unwrap();
    let added = said(&["endpoint", "add", "web.front", "--netns", view.namespace()]);
    assert!(added.contains("no DNS name") && added.contains("overlayctl dns name web.front NAME"), "{added}");
    let refused = said(&["dns", "name", "web.front", "web..front"]);
    assert!(refused.contains("such as `web-front`") && !refused.contains("`.`"), "{refused}");
    overlay.lab.ctl_ok("h1", &["dns", "name", "web.front", "web-front"]).unwrap();
    overlay.lab.ctl_ok("h1", &["endpoint", "rm", "web.front"]).unwrap();
}

/// Every question of a client that asks 64 at a time is answered; how fast is printed, for the machine may be busy.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn questions_without_pause_are_all_answered() {
    const COUNT: usize = 30_000;
    const WINDOW: usize = 64;
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let view = &overlay.container("h1c1").view;
    let socket = udp_socket(view.namespace(), "0.0.0.0:0".parse().unwrap()).unwrap();
    socket.set_read_timeout(Some(MAX_WAIT)).unwrap();
    socket.connect(SocketAddr::new(overlay.lab.host("h1").unwrap().overlay_v4().into(), 53)).unwrap();
    let query = |id: usize| {
        let id = (id as u16).to_be_bytes();
        [&id[..], b"\x01\x00\x00\x01\x00\x00\x00\x00\x00\x00\x02h1\x04node\x07overlay\x08internal\x00\x00\x01\x00\x01"]
            .concat()
    };
    let (mut sent, mut slowest, began) = (vec![None; COUNT], Vec::with_capacity(COUNT), Instant::now());
    let mut next = 0;
    let mut answered = 0;
    while answered < COUNT {
        while next < COUNT && next - answered < WINDOW {
            sent[next] = Some(Instant::now());
            socket.send(&query(next)).unwrap();
            next += 1;
        }
        let mut reply = [0; 512];
        socket.recv(&mut reply).expect("an answer to each question");
        assert_eq!((reply[3] & 15, reply[7]), (0, 1));
        let id = usize::from(u16::from_be_bytes([reply[0], reply[1]]));
        slowest.push(sent[id].take().expect("one answer to each question").elapsed());
        answered += 1;
    }
    slowest.sort();
    let rate = COUNT as f64 / began.elapsed().as_secs_f64();
    println!(
        "{rate:.0} answers/s, {WINDOW} at a time: median {:?}, p99 {:?}",
        slowest[COUNT / 2],
        slowest[COUNT * 99 / 100]
    );
}

/// The host's own resolver: without systemd-resolved the lines are shown, and nothing is written.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_is_told_what_to_add_and_nothing_is_written() {
    let Some(overlay) = overlay() else { return };
    let before = std::fs::read("/etc/resolv.conf").ok();
    let said = overlay.lab.ctl_ok("h1", &["dns", "host"]).unwrap();
    assert!(said.contains("nameserver 10.42.1.1\nsearch ctr.overlay.internal\n"), "{said}");
    assert_eq!(std::fs::read("/etc/resolv.conf").ok(), before);
    let capture =
        Capture::start(overlay.lab.switch().namespace(), Capture::containing(b"overlay\x08internal")).unwrap();
    let view = overlay.lab.host("h1").unwrap().view();
    assert!(dig(view, "@10.42.1.1 none.ctr.overlay.internal").contains("NXDOMAIN"));
    assert_eq!(capture.finish().matches, 0, "a name of ours left the host in clear");
}
