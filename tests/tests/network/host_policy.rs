//! The policy between a host and its own containers, which the kernel applies on the way over the veth.

use overlay_control::api::{PolicyTest, PolicyTestResult, PolicyTestVerdict, Request, Response};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{HostSpec, ping, run_in, wait_for};
use overlay_tests::refusal::{Answer, Attempt, Denial, Fate};
use overlay_tests::{Conversation, Echo, Overlay, SharedLab, udp_socket};
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// The table that holds the rules between the host and its containers.
const TABLE: &str = "inet overlay-host";
/// How long the daemon's answer waits for the kernel's rules: its `PLUMBING_WAIT`.
const LOADED_WITHIN: Duration = Duration::from_secs(3);

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "hostpolicy",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 1, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

/// One side of the veth, with an address.
#[derive(Clone, Copy, Debug)]
struct End<'a> {
    view: &'a View,
    address: IpAddr,
}

/// The container and the host it is on, by every address of the host that the container can name: of the overlay and of
/// the network card, IPv4 and IPv6.
fn pairs(overlay: &Overlay) -> [[End<'_>; 2]; 4] {
    let host = overlay.lab.host("h1").unwrap();
    let container = overlay.container("h1c1");
    let addresses = [
        (container.v4.into(), host.overlay_v4().into()),
        (container.v6.into(), host.overlay_v6().into()),
        (container.v4.into(), host.underlay_v4().into()),
        (container.v6.into(), host.underlay_v6().into()),
    ];
    addresses.map(|(inner, outer)| {
        [End { view: &container.view, address: inner }, End { view: host.view(), address: outer }]
    })
}

/// Applies rules on the host; they are in the kernel when this returns.
fn apply(overlay: &Overlay, default: &str, rules: &[String]) {
    let policy = serde_json::from_value(serde_json::json!({ "default": default, "rules": rules })).unwrap();
    let began = Instant::now();
    let notes = overlay.change("h1", &Request::PolicyApply { policy: Some(policy) }).unwrap();
    timing::within("loading the rules", LOADED_WITHIN, began.elapsed());
    assert!(notes.iter().all(|note| note.starts_with("this removes protection")), "{notes:?}");
}

fn rules(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|&text| text.to_owned()).collect()
}

fn reset(overlay: &Overlay) {
    overlay.change("h1", &Request::PolicyApply { policy: None }).unwrap();
}

/// Applies the file, after a [`reset`]; its rules are in the kernel when this returns.
fn reload(overlay: &Overlay) {
    let began = Instant::now();
    overlay.ask("h1", Request::ConfigReload).unwrap();
    if !timing::in_time("reloading the rules", LOADED_WITHIN, began.elapsed()) {
        // This changes nothing, but waits for the kernel.
        reset(overlay);
    }
}

/// The rules that drop or reject.
fn refusals(overlay: &Overlay) -> Denial<'_> {
    Denial::in_kernel(overlay.lab.host("h1").unwrap().view(), TABLE, &[" drop", "goto refuse"])
}

/// Opens a connection that must be answered, from one end to a server on the other.
fn connect(from: End<'_>, to: End<'_>, port: u16) -> Fate {
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.address, port)).unwrap();
    let attempt = Attempt::start(from.view.namespace(), Some(from.address), echo.address()).unwrap();
    match wait_for(&format!("an answer from {to:?} to {from:?}"), MAX_WAIT, || attempt.answer().unwrap()).unwrap().0 {
        Answer::Open => Fate::Open,
        Answer::Failed(io::ErrorKind::ConnectionRefused) => Fate::Refused,
        Answer::Failed(kind) => panic!("{from:?} to {to:?}: {kind}"),
    }
}

/// Opens a connection that a rule is expected to drop.
fn connect_in_vain(overlay: &Overlay, from: End<'_>, to: End<'_>, port: u16) -> Fate {
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.address, port)).unwrap();
    let drops = Denial::in_kernel(overlay.lab.host("h1").unwrap().view(), TABLE, &[" drop"]);
    drops.fate(|| Attempt::start(from.view.namespace(), Some(from.address), echo.address())).unwrap()
}

fn pings(from: End<'_>, to: End<'_>) -> bool {
    ping(from.view, "-c 1 -W 30", &to.address.to_string()).is_ok_and(|report| report.is_lossless())
}

/// A datagram from one socket to the other, or why it did not come.
fn datagram(from: &UdpSocket, to: &UdpSocket) -> io::Result<SocketAddr> {
    to.set_read_timeout(Some(MAX_WAIT))?;
    from.send_to(b"datagram", to.local_addr()?)?;
    let mut buffer = [0; 64];
    to.recv_from(&mut buffer).map(|(_, sender)| sender)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn by_default_the_host_is_closed_but_for_ping_and_reaches_its_containers() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    reset(&overlay);
    for [container, host] in pairs(&overlay) {
        assert_eq!(connect(container, host, 7101), Fate::Refused, "{host:?}");
        assert_eq!(connect(host, container, 7101), Fate::Open, "{host:?}");
        assert!(pings(container, host), "{host:?}");
        assert!(pings(host, container), "{host:?}");
        let here = udp_socket(host.view.namespace(), SocketAddr::new(host.address, 7102)).unwrap();
        let there = udp_socket(container.view.namespace(), SocketAddr::new(container.address, 7103)).unwrap();
        refusals(&overlay).of_datagram(&there, &here).unwrap();
        let other = udp_socket(host.view.namespace(), SocketAddr::new(host.address, 7104)).unwrap();
        datagram(&other, &there).unwrap();
        datagram(&there, &other).expect("an answer passes");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn connection_that_the_host_diverts_to_itself_works_if_its_own_destination_is_allowed() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    reset(&overlay);
    let [_, _, v4, v6] = pairs(&overlay);
    for ([container, host], family, called) in [(v4, "ip", "203.0.113.82"), (v6, "ip6", "2001:db8:113::82")] {
        let echo = Echo::start(host.view.namespace(), SocketAddr::new(host.address, 7105)).unwrap();
        let rule = format!("{family} daddr {called} tcp dport 82 dnat to {}", echo.address());
        let table =
            format!("table {family} divert {{ chain c {{ type nat hook prerouting priority -100; {rule}; }}; }}");
        let called = SocketAddr::new(called.parse().unwrap(), 82);

        run_in(host.view, &["nft", &table]).unwrap();
        let talk = || {
            let mut stream = TcpStream::connect_timeout(&called, MAX_WAIT)?;
            stream.set_read_timeout(Some(MAX_WAIT))?;
            stream.write_all(b"ping")?;
            Ok(stream.read_exact(&mut [0; 4])?)
        };
        let talked = netns::within(container.view.namespace(), talk);
        let direct = Attempt::start(container.view.namespace(), Some(container.address), echo.address()).unwrap();
        let (answer, _) = wait_for("an answer", MAX_WAIT, || direct.answer().unwrap()).unwrap();
        run_in(host.view, &["nft", &format!("delete table {family} divert")]).unwrap();

        talked.unwrap();
        assert!(matches!(answer, Answer::Failed(io::ErrorKind::ConnectionRefused)), "the host's own port is open");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn allow_rule_opens_what_it_names_and_nothing_else() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    for [container, host] in pairs(&overlay) {
        let rule =
            format!("allow tcp/7111,7113-7114 from {} to {} count log name ssh", container.address, host.address);
        apply(&overlay, "members", &[rule]);
        assert_eq!(connect(container, host, 7111), Fate::Open, "{host:?}");
        assert_eq!(connect(container, host, 7112), Fate::Refused, "{host:?}");
        assert_eq!(connect(container, host, 7114), Fate::Open, "{host:?}");
    }
    // The rule in effect speaks of the card's IPv6 address only.
    let [[container, host], ..] = pairs(&overlay);
    assert_eq!(connect(container, host, 7111), Fate::Refused);
    apply(&overlay, "members", &rules(&["allow udp/7115 from host:h1 to any", "allow tcp/7115 from host:h2 to any"]));
    for [container, host] in pairs(&overlay) {
        assert_eq!(connect(container, host, 7115), Fate::Refused, "{host:?}");
        let here = udp_socket(host.view.namespace(), SocketAddr::new(host.address, 7115)).unwrap();
        let there = udp_socket(container.view.namespace(), SocketAddr::new(container.address, 7116)).unwrap();
        datagram(&there, &here).unwrap();
        datagram(&here, &there).expect("an answer passes");
    }
    reset(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_keep_the_host_from_its_containers() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    for [container, host] in pairs(&overlay) {
        let to = container.address;
        apply(
            &overlay,
            "members",
            &[format!("deny tcp/7121 from any to {to}"), format!("reject tcp/7122 from any to {to}")],
        );
        assert_eq!(connect_in_vain(&overlay, host, container, 7121), Fate::Dropped, "{host:?}");
        assert_eq!(connect(host, container, 7122), Fate::Refused, "{host:?}");
        assert_eq!(connect(host, container, 7123), Fate::Open, "{host:?}");
    }
    reset(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn default_deny_closes_both_ways_and_rules_open_them() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    apply(&overlay, "deny", &rules(&["allow tcp/7131 from any to any"]));
    for [container, host] in pairs(&overlay) {
        for (from, to) in [(container, host), (host, container)] {
            assert_eq!(connect(from, to, 7131), Fate::Open, "{from:?} to {to:?}");
            assert_eq!(connect_in_vain(&overlay, from, to, 7132), Fate::Dropped, "{from:?} to {to:?}");
            refusals(&overlay).of_ping(from.view, to.address).unwrap();
        }
    }
    apply(&overlay, "deny", &rules(&["allow icmp from any to any", "allow icmpv6 from any to any"]));
    for [container, host] in pairs(&overlay) {
        assert!(pings(container, host) && pings(host, container), "{host:?}");
    }
    reset(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn changed_policy_cuts_live_connections_both_ways_and_leaves_others_alone() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let open = "allow tcp/7141 from any to any";
    for [container, host] in pairs(&overlay) {
        for (from, to) in [(container, host), (host, container)] {
            for cut in ["deny tcp/7141 from any to any", "reject any from any to any"] {
                apply(&overlay, "members", &rules(&[open]));
                let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.address, 7141)).unwrap();
                let mut kept = Conversation::open(from.view.namespace(), echo.address(), MAX_WAIT).unwrap();
                kept.exchange(MAX_WAIT).unwrap();
                apply(&overlay, "members", &rules(&["reject tcp/7142 from any to any", open]));
                kept.exchange(MAX_WAIT).expect("a change that does not concern the flow leaves it alone");
                apply(&overlay, "members", &rules(&[cut]));
                refusals(&overlay)
                    .of_exchange(&mut kept)
                    .unwrap_or_else(|error| panic!("{from:?} to {to:?}: {error:#}"));
            }
        }
    }
    reset(&overlay);
}

/// The other direction of a flow is not a loophole: what answers is cut with what asked.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn answers_end_with_the_permission_to_ask() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let open = "allow udp/7151 from any to any";
    for [container, host] in pairs(&overlay) {
        for (from, to) in [(container, host), (host, container)] {
            apply(&overlay, "members", &rules(&[open]));
            let asking = udp_socket(from.view.namespace(), SocketAddr::new(from.address, 7152)).unwrap();
            let answering = udp_socket(to.view.namespace(), SocketAddr::new(to.address, 7151)).unwrap();
            assert_eq!(datagram(&asking, &answering).unwrap(), asking.local_addr().unwrap());
            datagram(&answering, &asking).expect("an answer passes");
            apply(&overlay, "members", &rules(&["deny udp/7151 from any to any"]));
            refusals(&overlay).of_datagram(&answering, &asking).unwrap();
            apply(&overlay, "members", &rules(&[open]));
            datagram(&answering, &asking).expect("the flow is allowed again");
        }
    }
    reset(&overlay);
}

fn test(overlay: &Overlay, from: End<'_>, to: End<'_>, port: u16) -> PolicyTestResult {
    let (from, to) = (from.address, to.address);
    let request = PolicyTest { from, to, protocol: 6, port: Some(port), source_port: Some(40_000) };
    let Response::Verdict(verdict) = overlay.ask("h1", Request::PolicyTest(request)).unwrap() else { panic!() };
    verdict
}

fn listed(overlay: &Overlay) -> String {
    run_in(overlay.lab.host("h1").unwrap().view(), &["nft", "list", "table", TABLE]).unwrap()
}

/// How often the kernel applied a rule of either way.
fn counted_in(listing: &str, number: u32) -> u64 {
    let rule = format!("comment \"rule {number}\"");
    let counters = listing.lines().filter(|line| line.contains(&rule)).map(|line| {
        let packets = line.split_once("counter packets ").unwrap().1;
        packets.split(' ').next().unwrap().parse::<u64>().unwrap()
    });
    counters.sum()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn policy_test_names_the_rule_that_the_kernel_applies() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let [[container, host], _, [_, card], _] = pairs(&overlay);
    apply(
        &overlay,
        "members",
        &[
            format!("reject tcp/7160 from any to {}", card.address),
            "allow tcp/7160 from host:h1 to any".to_owned(),
            format!("deny tcp/7161 from {} to any audit", container.address),
            "allow tcp/7161-7162 from any to any".to_owned(),
            format!("reject tcp/7163 from {} to {}", host.address, container.address),
            "deny tcp/7164 from any to fd42::/48".to_owned(),
        ],
    );
    let (mut rules_seen, mut verdicts_seen) = (Vec::new(), Vec::new());
    for [container, host] in pairs(&overlay) {
        for (from, to) in [(container, host), (host, container)] {
            for port in 7160..=7165 {
                let verdict = test(&overlay, from, to, port);
                let expected = match verdict.verdict {
                    PolicyTestVerdict::Allow => Fate::Open,
                    PolicyTestVerdict::Reject => Fate::Refused,
                    PolicyTestVerdict::Deny => Fate::Dropped,
                };
                let number = verdict.rule.as_ref().map(|rule| rule.number);
                let before = number.map(|number| counted_in(&listed(&overlay), number));
                let fate = match expected {
                    Fate::Dropped => connect_in_vain(&overlay, from, to, port),
                    _ => connect(from, to, port),
                };
                assert_eq!(fate, expected, "{from:?} to {to:?} tcp/{port}: {verdict:?}");
                let after = number.map(|number| counted_in(&listed(&overlay), number));
                assert!(before.is_none() || after > before, "{from:?} to {to:?} tcp/{port}: {verdict:?}");
                rules_seen.extend(number);
                verdicts_seen.push(expected);
            }
        }
    }
    for number in 1..=6 {
        assert!(rules_seen.contains(&number), "rule {number} decided nothing here");
    }
    for fate in [Fate::Open, Fate::Refused, Fate::Dropped] {
        assert!(verdicts_seen.contains(&fate), "{fate:?} was never expected");
    }
    reset(&overlay);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_of_the_file_hold_after_a_reload_and_come_back_when_flushed() {
    let Some(mut overlay) = overlay() else { return };
    reset(&overlay);
    let write = |overlay: &Overlay| {
        let host = overlay.lab.host("h1").unwrap();
        overlay.cluster.write_config(&overlay.lab, host).unwrap();
    };
    overlay.cluster.rules = rules(&["allow tcp/7171 from any to any"]);
    write(&overlay);
    let open = |overlay: &Overlay| {
        let [[container, host], ..] = pairs(overlay);
        connect(container, host, 7171)
    };
    assert_eq!(open(&overlay), Fate::Refused, "nothing is applied before the reload");
    reload(&overlay);
    assert_eq!(open(&overlay), Fate::Open);
    let view = overlay.lab.host("h1").unwrap().view().clone();
    run_in(&view, &["nft", "flush", "table", "inet", "overlay-host"]).unwrap();
    let are_back = || listed(&overlay).contains("comment \"rule 1\"").then_some(());
    let ((), took) = wait_for("the rules to be back", MAX_WAIT, are_back).unwrap();
    // Sooner than the daemon's periodic check would bring them back.
    timing::within("restoring the rules", Duration::from_secs(10), took);
    assert_eq!(open(&overlay), Fate::Open);
    overlay.cluster.rules.clear();
    write(&overlay);
    reload(&overlay);
    assert_eq!(open(&overlay), Fate::Refused);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rules_and_connections_outlive_a_kill() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    apply(&overlay, "members", &rules(&["allow tcp/7181 from any to any"]));
    let [[container, host], ..] = pairs(&overlay);
    let echo = Echo::start(host.view.namespace(), SocketAddr::new(host.address, 7181)).unwrap();
    let mut kept = Conversation::open(container.view.namespace(), echo.address(), MAX_WAIT).unwrap();
    kept.exchange(MAX_WAIT).unwrap();
    overlay.lab.kill_daemon("h1").unwrap();
    kept.exchange(MAX_WAIT).expect("the kernel applies the rules without the daemon");
    assert_eq!(connect(container, host, 7182), Fate::Refused, "closed without the daemon");
    overlay.lab.start_daemon("h1").unwrap();
    kept.exchange(MAX_WAIT).expect("the connection outlives the restart");
    assert_eq!(connect(container, host, 7182), Fate::Refused);
    reset(&overlay);
    refusals(&overlay).of_exchange(&mut kept).expect("the new daemon has the rules in hand");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn ten_thousand_rules_load_and_the_last_decides() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let mut many: Vec<String> = (0..9_999).map(|n| format!("deny tcp/{} from any to 10.42.1.1", 10_000 + n)).collect();
    many.push("allow tcp/7191 from any to any".to_owned());
    let policy = serde_json::from_value(serde_json::json!({ "default": "members", "rules": many })).unwrap();
    overlay.change("h1", &Request::PolicyApply { policy: Some(policy) }).unwrap();
    let [[container, host], ..] = pairs(&overlay);
    for (from, to) in [(container, host), (host, container)] {
        assert_eq!(connect(from, to, 7191), Fate::Open, "{from:?} to {to:?}");
    }
    // Listing this table is slow, so the counters are read only after a later connection has been answered.
    let echo = Echo::start(host.view.namespace(), SocketAddr::new(host.address, 19_998)).unwrap();
    let denied = Attempt::start(container.view.namespace(), Some(container.address), echo.address()).unwrap();
    assert_eq!(connect(container, host, 7192), Fate::Refused);
    let are_counted = || {
        let listing = listed(&overlay);
        (counted_in(&listing, 10_000) > 0 && counted_in(&listing, 9_999) > 0).then_some(())
    };
    wait_for("the last two rules to count", MAX_WAIT, are_counted).unwrap();
    assert_eq!(denied.answer().unwrap(), None);
    reset(&overlay);
}
