//! One policy for all hosts: it reaches them, cuts and lets pass, goes back by itself, and outlives restarts.

use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{Binaries, netns, wait_for};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::{Certified, Conversation, Echo, Impostor, can_make_namespaces, is_published, lab_name};
use overlay_wire::definition::message::OfferAck;
use overlay_wire::membership::{PolicyDocument, RevisionOrigin};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

const ALL: [&str; 3] = ["h1", "h2", "h3"];
/// The length of one try among many: a first packet that is lost is sent again only after a second.
const MOMENT: Duration = Duration::from_millis(700);
/// All hosts that answer have a change within this time; the command waits as long.
const PROMISE: Duration = Duration::from_secs(5);

fn cluster(subject: &str, hosts: usize) -> Option<Certified> {
    if !can_make_namespaces(subject) {
        return None;
    }
    Some(Certified::cluster(&lab_name(subject), Binaries::for_tests().unwrap(), hosts).unwrap())
}

/// `overlayctl policy apply` on a host, with these rules in a file.
fn apply(lab: &Certified, host: &str, rules: &str, more: &[&str]) -> Output {
    let file = format!("/run/overlay/rules-{host}");
    std::fs::write(lab.lab.host(host).unwrap().path(&file), rules).unwrap();
    lab.lab.ctl(host, &[&["--json", "policy", "apply", &file], more].concat()).unwrap()
}

/// As [`apply`], which must publish; the revision.
fn applied(lab: &Certified, host: &str, rules: &str, more: &[&str]) -> u64 {
    let output = apply(lab, host, rules, more);
    let errors = String::from_utf8_lossy(&output.stderr);
    let text = String::from_utf8_lossy(&output.stdout);
    assert!(is_published(&output), "{} {errors} {text}", output.status);
    let change: Value = serde_json::from_str(&text).unwrap();
    change["revision"].as_u64().unwrap()
}

/// Another change by `h1`, such as `rollback`, which must publish.
fn change(lab: &Certified, words: &[&str]) {
    let output = lab.lab.ctl("h1", &[&["policy"], words].concat()).unwrap();
    assert!(is_published(&output), "{words:?}: {} {}", output.status, String::from_utf8_lossy(&output.stderr));
}

fn status(lab: &Certified, host: &str) -> Value {
    lab.lab.ctl_json(host, &["policy", "status"]).unwrap()
}

fn in_force(lab: &Certified, host: &str) -> u64 {
    status(lab, host)["in_force"].as_u64().unwrap()
}

fn wait_in_force(lab: &Certified, hosts: &[&str], revision: u64) {
    lab.wait_in_force(hosts, revision).unwrap();
}

/// What one host says of another in its status.
fn state_of(status: &Value, host: &str) -> String {
    let hosts = status["hosts"].as_array().cloned().unwrap_or_default();
    let found = hosts.into_iter().find(|entry| entry["name"] == host).unwrap_or_default();
    found["state"].as_str().unwrap_or("unknown").to_owned()
}

/// What happens to a connection from a container to a server on a port of an address in another namespace.
fn connect(lab: &Certified, from: &str, to: &str, port: u16, timeout: Duration) -> Result<(), String> {
    let to = lab.lab.container(to).unwrap();
    connect_to(lab, from, to.view.namespace(), SocketAddr::new(to.v4.into(), port), timeout)
}

/// As [`connect`], to the overlay address of a host.
fn connect_host(lab: &Certified, from: &str, host: &str, port: u16, timeout: Duration) -> Result<(), String> {
    let namespace = lab.lab.host(host).unwrap().view().namespace();
    connect_to(lab, from, namespace, SocketAddr::new(overlay_address(lab, host), port), timeout)
}

fn overlay_address(lab: &Certified, host: &str) -> IpAddr {
    let address = lab.certificate(host).unwrap()["grants"][0].as_str().map(str::to_owned);
    let subnet: overlay_wire::Prefix = address.unwrap().parse().unwrap();
    subnet.nth(1).unwrap()
}

/// Checks that the policy keeps a container from a server on a port of another container, or of a host.
fn check_closed(lab: &Certified, from: &str, to: &str, port: u16) -> anyhow::Result<()> {
    let address = if ALL.contains(&to) { overlay_address(lab, to) } else { lab.address(to)? };
    let server = Server::start(lab.lab.view(to)?.namespace(), SocketAddr::new(address, port))?;
    // A container's name begins with that of its host.
    let hosts = [&from[..2], &to[..2]];
    Denial::new(&lab.lab, &hosts, POLICY_DROPS).of_access(lab.lab.view(from)?.namespace(), server.address())
}

fn connect_to(lab: &Certified, from: &str, namespace: &str, to: SocketAddr, timeout: Duration) -> Result<(), String> {
    let server = Server::start(namespace, to).unwrap();
    let from = lab.lab.container(from).unwrap();
    let result = netns::within(from.view.namespace(), || {
        let stream = load::connect(server.address(), timeout)?;
        load::transmit(stream, Amount::Bytes(1000), Content::Verified)
    });
    result.map(drop).map_err(|error| format!("{error:#}"))
}

fn wait_open(lab: &Certified, from: &str, to: &str, port: u16) {
    wait_for(&format!("{from} to reach {to}"), MAX_WAIT, || connect(lab, from, to, port, MOMENT).ok()).unwrap();
}

/// A figure of a host's page of metrics.
fn figure(lab: &Certified, host: &str, name: &str) -> f64 {
    let namespace = lab.lab.host(host).unwrap().view().namespace().to_owned();
    let page = netns::within(&namespace, || {
        let mut stream = TcpStream::connect("127.0.0.1:9821")?;
        stream.set_read_timeout(Some(MAX_WAIT))?;
        stream.write_all(b"GET /metrics HTTP/1.1\r\nHost: 127.0.0.1:9821\r\nConnection: close\r\n\r\n")?;
        let mut page = String::new();
        stream.read_to_string(&mut page)?;
        Ok(page)
    });
    let page = page.unwrap();
    let line = page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {page}")).trim().parse().unwrap()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn applied_policy_reaches_all_in_time_and_cuts_and_opens() {
    let Some(lab) = cluster("polall", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_open(&lab, "h2c1", "h3c1", 7101);
    check_closed(&lab, "h3c1", "h3", 7102).expect("a host's ports are closed at first");
    let to = lab.lab.container("h3c1").unwrap();
    let echo = Echo::start(to.view.namespace(), SocketAddr::new(to.v4.into(), 7100)).unwrap();
    let from = lab.lab.container("h2c1").unwrap();
    let mut talk = Conversation::open(from.view.namespace(), echo.address(), MAX_WAIT).unwrap();
    talk.exchange(MAX_WAIT).unwrap();

    let rules = "reject tcp/7100 from any to any name old\nallow tcp/7102 from any to any\ndefault members\n";
    let start = Instant::now();
    let revision = applied(&lab, "h1", rules, &[]);
    assert_eq!(revision, 1);
    // The command gives up when the time is over, so a host that was late is seen by the time alone.
    if !timing::in_time("a policy on three hosts", PROMISE, start.elapsed()) {
        wait_in_force(&lab, &ALL, revision);
    }
    for host in ALL {
        assert_eq!(in_force(&lab, host), revision, "{host}");
        let shown = lab.lab.ctl_ok(host, &["policy", "show"]).unwrap();
        let is_shown = shown.contains(&format!("cluster revision {revision}")) && shown.contains("name old");
        assert!(is_shown, "{shown}");
    }
    let denial = Denial::new(&lab.lab, &["h2", "h3"], &["policy_revoked", "policy_reject"]);
    denial.of_exchange(&mut talk).expect("a live flow that is forbidden goes on");
    drop((talk, echo));
    assert!(connect(&lab, "h2c1", "h3c1", 7100, MAX_WAIT).unwrap_err().contains("refused"));
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7101, MAX_WAIT), Ok(()), "the control: other ports are open");
    assert_eq!(
        connect_host(&lab, "h3c1", "h3", 7102, MAX_WAIT),
        Ok(()),
        "the kernel's rules between host and container"
    );
    assert_eq!(connect_host(&lab, "h2c1", "h3", 7102, MAX_WAIT), Ok(()), "the same port over the overlay");
    check_closed(&lab, "h3c1", "h3", 7103).expect("the control: other ports of the host are closed");

    // What the host's own configuration says does not count now; it is kept, and said.
    let own = lab.lab.host("h3").unwrap().path("/run/overlay/own");
    std::fs::write(own, "deny any from any to any\n").unwrap();
    let told = lab.lab.ctl_ok("h3", &["policy", "apply", "/run/overlay/own", "--local"]).unwrap();
    assert!(told.contains("not active"), "{told}");
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7101, MAX_WAIT), Ok(()));
    let diff = lab.lab.ctl_ok("h3", &["policy", "diff"]).unwrap();
    assert!(diff.contains("- reject tcp/7100") && diff.contains("+ deny any from any to any"), "{diff}");
    lab.lab.ctl_ok("h3", &["policy", "apply", "--local", "--reset"]).unwrap();

    // A large policy, and a kernel table of as many rules.
    let many: String = (0..560)
        .map(|number| format!("deny tcp/{} from 10.42.0.0/16 to any name r{number}\n", 20_000 + number))
        .collect();
    let start = Instant::now();
    let revision = applied(&lab, "h1", &many, &[]);
    wait_in_force(&lab, &ALL, revision);
    eprintln!("{} bytes of rules were everywhere after {:?}", many.len(), start.elapsed());
    check_closed(&lab, "h2c1", "h3c1", 20_559).unwrap();
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7100, MAX_WAIT), Ok(()), "what it does not name is open again");
    let (code, text) = {
        let output = apply(&lab, "h1", &many.repeat(20), &[]);
        (output.status.code(), String::from_utf8_lossy(&output.stderr).into_owned())
    };
    assert!(code == Some(1) && text.contains("too large"), "{code:?} {text}");
    let output = apply(&lab, "h1", "permit everything\n", &[]);
    assert_eq!(output.status.code(), Some(2), "it is read before anything is published");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn unconfirmed_policy_goes_back_by_itself_without_its_writer() {
    let Some(lab) = cluster("poltrial", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_open(&lab, "h2c1", "h3c1", 7201);
    let first = applied(&lab, "h1", "deny tcp/7200 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, first);
    // The time starts when a host has it: before the command here answers.
    let start = Instant::now();
    assert_eq!(applied(&lab, "h1", "deny tcp/7201 from any to any\n", &["--confirm", "15s"]), 2);
    wait_in_force(&lab, &["h2", "h3"], 2);
    lab.lab.kill_daemon("h1").unwrap();
    let states = ["h2", "h3"].map(|host| status(&lab, host));
    let opened = connect(&lab, "h2c1", "h3c1", 7200, Duration::from_secs(15));
    let closed = check_closed(&lab, "h2c1", "h3c1", 7201);
    if !timing::in_time("looking at the trial", Duration::from_secs(15), start.elapsed()) {
        return;
    }
    for now in states {
        assert_eq!((&now["stage"], &now["in_force"]), (&"on_trial".into(), &2.into()), "{now}");
    }
    assert_eq!(opened, Ok(()));
    closed.unwrap();
    wait_in_force(&lab, &["h2", "h3"], 1);
    let took = start.elapsed();
    eprintln!("all went back after {took:?}");
    assert!(took >= Duration::from_secs(15), "{took:?}");
    check_closed(&lab, "h2c1", "h3c1", 7200).unwrap();
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7201, MAX_WAIT), Ok(()));
    let told = || Some(status(&lab, "h2")).filter(|now| state_of(now, "h3") == "went_back");
    let (now, _) = wait_for("h2 to hear that h3 went back", MAX_WAIT, told).unwrap();
    assert_eq!(now["stage"], "lapsed", "{now}");

    // The writer comes back too late, goes back as well, and may not confirm any more.
    lab.lab.start_daemon("h1").unwrap();
    wait_in_force(&lab, &["h1"], 1);
    let (code, text) = lab.refused("h1", &["policy", "confirm"]).unwrap();
    assert!(code == 5 && text.contains("too late"), "{code} {text}");
    let names = |now: &Value| ["h2", "h3"].map(|host| state_of(now, host));
    wait_for("h1 to hear of all", MAX_WAIT, || {
        (names(&status(&lab, "h1")) == ["went_back", "went_back"]).then_some(())
    })
    .unwrap();

    // Confirmed in time it stays, also past the time.
    let start = Instant::now();
    assert_eq!(applied(&lab, "h1", "deny tcp/7202 from any to any\n", &["--confirm", "10s"]), 3);
    // On a busy machine the trial can lapse before it is seen. The time limit below judges that.
    for host in ALL {
        let has_had_it = || (in_force(&lab, host) == 3 || start.elapsed() >= Duration::from_secs(10)).then_some(());
        wait_for(&format!("the trial on {host}"), MAX_WAIT, has_had_it).unwrap();
    }
    let all_on_trial = Instant::now();
    let confirmed = lab.lab.ctl("h1", &["policy", "confirm"]).unwrap();
    if !timing::in_time("confirming the trial", Duration::from_secs(10), start.elapsed()) {
        return;
    }
    assert!(is_published(&confirmed), "{confirmed:?}");
    wait_in_force(&lab, &ALL, 4);
    let is_over = || (all_on_trial.elapsed() > Duration::from_secs(13)).then_some(());
    wait_for("the time of the trial", MAX_WAIT, is_over).unwrap();
    for host in ALL {
        let now = status(&lab, host);
        assert_eq!((&now["stage"], &now["in_force"]), (&"settled".into(), &4.into()), "{now}");
    }
    check_closed(&lab, "h2c1", "h3c1", 7202).unwrap();
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7200, MAX_WAIT), Ok(()), "the control");
    let (code, text) = lab.refused("h1", &["policy", "confirm"]).unwrap();
    assert!(code == 5 && text.contains("nothing is waiting"), "{code} {text}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rollback_and_restart_keep_what_was_in_force() {
    let Some(lab) = cluster("polback", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_open(&lab, "h2c1", "h3c1", 7300);
    applied(&lab, "h1", "allow tcp/7302 from any to any\n", &[]);
    applied(&lab, "h1", "allow tcp/7303 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 2);
    check_closed(&lab, "h2c1", "h2", 7302).unwrap();
    assert_eq!(connect_host(&lab, "h2c1", "h2", 7303, MAX_WAIT), Ok(()));
    change(&lab, &["rollback", "1"]);
    wait_in_force(&lab, &ALL, 3);
    assert_eq!(connect_host(&lab, "h2c1", "h2", 7302, MAX_WAIT), Ok(()));
    check_closed(&lab, "h2c1", "h2", 7303).unwrap();
    let (code, text) = lab.refused("h1", &["policy", "rollback", "99"]).unwrap();
    assert!(code == 4 && text.contains("1, 2, 3"), "{code} {text}");

    // Alone, after kills of all: what was active is active before anybody is heard.
    for host in ALL {
        lab.lab.kill_daemon(host).unwrap();
    }
    lab.lab.start_daemon("h2").unwrap();
    assert_eq!(in_force(&lab, "h2"), 3);
    assert_eq!(connect_host(&lab, "h2c1", "h2", 7302, MAX_WAIT), Ok(()));
    check_closed(&lab, "h2c1", "h2", 7303).unwrap();
    let now = status(&lab, "h2");
    assert_eq!(state_of(&now, "h3"), "unreachable", "{now}");
    assert_eq!(figure(&lab, "h2", "overlay_policy_cluster_revision"), 3.0);

    // A change while hosts are away reaches them when they are back.
    lab.lab.start_daemon("h1").unwrap();
    wait_for("h1 to see h2", MAX_WAIT, || lab.reaches("h1c1", "h2c1").then_some(())).unwrap();
    assert_eq!(applied(&lab, "h1", "deny tcp/7300 from any to any\n", &[]), 4);
    lab.lab.start_daemon("h3").unwrap();
    wait_in_force(&lab, &ALL, 4);
    wait_for("h2c1 to reach h3c1", MAX_WAIT, || lab.reaches("h2c1", "h3c1").then_some(())).unwrap();
    check_closed(&lab, "h2c1", "h3c1", 7300).unwrap();

    // Without a policy of the cluster each host's own counts again.
    change(&lab, &["rollback", "0"]);
    wait_in_force(&lab, &ALL, 0);
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7300, MAX_WAIT), Ok(()));
    let shown = lab.lab.ctl_ok("h3", &["policy", "show"]).unwrap();
    assert!(shown.contains("(membership"), "{shown}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_without_the_right_is_refused_and_forged_records_change_nothing() {
    let Some(lab) = cluster("polforge", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_open(&lab, "h1c1", "h3c1", 7400);
    applied(&lab, "h1", "deny tcp/7401 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 1);
    let output = apply(&lab, "h2", "deny any from any to any\n", &[]);
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.code() == Some(6) && text.contains("`policy` permission") && text.contains("h1"), "{text}");
    for words in [["policy", "confirm", ""], ["policy", "rollback", "1"]] {
        let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
        let (code, _) = lab.refused("h2", &words).unwrap();
        assert!(code == 6 || (code == 5 && words == ["policy", "confirm"]), "{words:?}: {code}");
    }
    // With the key of h2, past its daemon: a well-formed policy of a higher revision, in the name of h1.
    let document =
        PolicyDocument { made: RevisionOrigin::Applied, rules: Some("default deny\n".to_owned()), trial: None };
    let document = document.emit().unwrap();
    let issuer = lab.status("h1").unwrap().host.id;
    lab.lab.kill_daemon("h2").unwrap();
    let mut impostor = Impostor::of(&lab.lab, "h2").unwrap();
    assert_eq!(impostor.offer_policy(issuer, 50, &document, 2).unwrap(), [OfferAck::Refused; 2]);
    for host in ["h1", "h3"] {
        assert_eq!(status(&lab, host)["revision"], 1, "{host}");
        assert_eq!(in_force(&lab, host), 1);
    }
    assert_eq!(connect(&lab, "h1c1", "h3c1", 7400, MAX_WAIT), Ok(()), "the forged policy decides");
    check_closed(&lab, "h1c1", "h3c1", 7401).unwrap();
    drop(impostor);
    // The control: the same, with a key that has the permission.
    lab.lab.kill_daemon("h1").unwrap();
    let mut writer = Impostor::of(&lab.lab, "h1").unwrap();
    assert_eq!(writer.offer_policy(issuer, 50, &document, 1).unwrap(), [OfferAck::Saved]);
    wait_for("revision 50 on h3", MAX_WAIT, || {
        writer.turn();
        (in_force(&lab, "h3") == 50).then_some(())
    })
    .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_that_cannot_read_a_policy_keeps_the_old_one_and_is_named() {
    let Some(lab) = cluster("polnewer", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_open(&lab, "h2c1", "h3c1", 7500);
    applied(&lab, "h1", "deny tcp/7501 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 1);
    // As a later release might: a word that this one does not know.
    let newer = "overlay policy 1\nmade apply\nrules 40\n\nquarantine tcp/7500 from any to any # x\n";
    lab.lab.kill_daemon("h1").unwrap();
    let mut writer = Impostor::of(&lab.lab, "h1").unwrap();
    writer.offer_policy(writer.host(), 2, newer, 2).unwrap();
    for (host, other) in [("h2", "h3"), ("h3", "h2")] {
        let named = || {
            writer.turn();
            let now = status(&lab, host);
            (state_of(&now, other) == "refused" && state_of(&now, host) == "refused").then_some(now)
        };
        let (now, _) = wait_for(&format!("{host} to name {other}"), MAX_WAIT, named).unwrap();
        assert_eq!((&now["revision"], &now["in_force"]), (&2.into(), &1.into()), "{now}");
        assert!(now["hosts"].to_string().contains("quarantine"), "the reason is there: {now}");
        assert_eq!(figure(&lab, host, "overlay_policy_changes_total{outcome=\"refused\"}"), 1.0);
        assert_eq!(figure(&lab, host, "overlay_policy_cluster_revision"), 1.0);
        let problems = lab.lab.ctl_ok(host, &["status", "--problems"]).unwrap();
        assert!(problems.contains("POLICY_REFUSED") && problems.contains("revision 1 stays"), "{problems}");
    }
    check_closed(&lab, "h2c1", "h3c1", 7501).expect("the old one stays active");
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7500, MAX_WAIT), Ok(()));
    drop(writer);
    // The next one that all can read ends it, from a host that cannot read what is there either.
    lab.lab.start_daemon("h1").unwrap();
    wait_for("h1 to know of it", MAX_WAIT, || (status(&lab, "h1")["revision"] == 2).then_some(())).unwrap();
    wait_for("h1 to reach all", MAX_WAIT, || {
        let now = status(&lab, "h1");
        (state_of(&now, "h2") == "refused" && state_of(&now, "h3") == "refused").then_some(())
    })
    .unwrap();
    let problems = lab.lab.ctl_ok("h1", &["status", "--problems"]).unwrap();
    assert!(problems.contains("POLICY_NOT_EVERYWHERE") && problems.contains("h2, h3"), "{problems}");
    assert_eq!(applied(&lab, "h1", "deny tcp/7500 from any to any\n", &[]), 3);
    wait_in_force(&lab, &ALL, 3);
    check_closed(&lab, "h2c1", "h3c1", 7500).unwrap();
    assert_eq!(connect(&lab, "h2c1", "h3c1", 7501, MAX_WAIT), Ok(()));
    for host in ALL {
        // Each hears from the others that they have it.
        wait_for(&format!("{host} to have no problem with the policy"), MAX_WAIT, || {
            let problems = lab.lab.ctl_ok(host, &["status", "--problems"]).ok()?;
            (!problems.contains("POLICY_")).then_some(())
        })
        .unwrap();
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_whose_kernel_rules_cannot_be_loaded_is_named_and_takes_them_later() {
    let Some(lab) = cluster("polnft", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    wait_for("h1 to see h3", MAX_WAIT, || {
        lab.peer("h1", "h3").filter(|peer| peer.control == overlay_control::api::ControlState::Up)
    })
    .unwrap();
    applied(&lab, "h1", "allow tcp/7801 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 1);
    assert_eq!(connect_host(&lab, "h2c1", "h3", 7801, MAX_WAIT), Ok(()));

    // For the daemon of h3 alone nft is gone, as in the middle of an upgrade of its package.
    let pid = lab.lab.daemon_pid("h3").unwrap().to_string();
    let mounts = |pid: &str| std::fs::read_link(format!("/proc/{pid}/ns/mnt")).unwrap();
    assert_ne!(mounts(&pid), mounts("self"), "mounts of the daemon are its own");
    let in_mounts = |words: &[&str]| {
        let output = Command::new("nsenter").args(["-t", &pid, "-m"]).args(words).output().unwrap();
        assert!(output.status.success(), "{words:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap().trim().to_owned()
    };
    let nft = in_mounts(&["readlink", "-f", &in_mounts(&["sh", "-c", "command -v nft"])]);
    in_mounts(&["mount", "--bind", "/dev/null", &nft]);
    let output = apply(&lab, "h1", "allow tcp/7802 from any to any\n", &[]);
    assert_eq!(output.status.code(), Some(10), "{}", String::from_utf8_lossy(&output.stderr));
    let told: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert!(["refused", "waiting"].contains(&state_of(&told, "h3").as_str()), "{told}");
    // What takes longer than the command waits is in the status.
    let is_silent = |now: &Value, host: &str| matches!(state_of(now, host).as_str(), "waiting" | "unreachable");
    let answered = || Some(status(&lab, "h1")).filter(|now| !ALL.iter().any(|host| is_silent(now, host)));
    let (now, _) = wait_for("all hosts to answer", MAX_WAIT, answered).unwrap();
    assert_eq!(ALL.map(|host| state_of(&now, host)), ["in_force", "in_force", "refused"], "{now}");
    assert!(now["hosts"].to_string().contains("nft"), "the reason is there: {now}");
    assert_eq!(in_force(&lab, "h3"), 1);
    // Whole or not at all: neither in the kernel nor in the packet path.
    check_closed(&lab, "h3c1", "h3", 7802).unwrap();
    let shown = lab.lab.ctl_ok("h3", &["policy", "show"]).unwrap();
    assert!(shown.contains("7801") && !shown.contains("7802"), "{shown}");

    in_mounts(&["umount", &nft]);
    wait_for("h3 to try again", MAX_WAIT * 3, || (in_force(&lab, "h3") == 2).then_some(())).unwrap();
    assert_eq!(connect_host(&lab, "h2c1", "h3", 7802, MAX_WAIT), Ok(()));
    check_closed(&lab, "h2c1", "h3", 7801).unwrap();
    wait_for("h1 to hear of it", MAX_WAIT, || (state_of(&status(&lab, "h1"), "h3") == "in_force").then_some(()))
        .unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn policy_outlives_its_author_also_for_hosts_that_join_later() {
    if !can_make_namespaces("polheir") {
        return;
    }
    let lab = Certified::standby(&lab_name("polheir"), Binaries::for_tests().unwrap(), 3).unwrap();
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_error("an authority revoked this host");
    lab.lab.expect_problems(&["ALONE"]);
    lab.init("h1").unwrap();
    let token = lab.invite("h1", &["--allow-policy"]).unwrap();
    lab.lab.ctl_ok("h2", &["join", &token, "--name", "h2", "--timeout", "20s"]).unwrap();
    wait_for("h2 to see h1", MAX_WAIT, || {
        lab.peer("h2", "h1").filter(|peer| peer.control == overlay_control::api::ControlState::Up)
    })
    .unwrap();
    applied(&lab, "h2", "allow tcp/7900 from any to any\ndefault members\n", &[]);
    wait_in_force(&lab, &["h1", "h2"], 1);
    assert_eq!(status(&lab, "h1")["author"], "h2");
    lab.lab.ctl_ok("h1", &["cert", "revoke", "h2"]).unwrap();
    lab.join("h3", "h1").unwrap();
    wait_in_force(&lab, &["h1", "h3"], 1);
    lab.lab.add_container("h3", "c1").unwrap();
    assert_eq!(connect_host(&lab, "h3c1", "h3", 7900, MAX_WAIT), Ok(()));
    check_closed(&lab, "h3c1", "h3", 7901).expect("the control");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_writers_at_once_end_in_one_policy() {
    let Some(lab) = with_two_writers("poltwo") else { return };
    let _logs = lab.lab.logs_on_failure();
    for round in 0..5 {
        let outcomes = std::thread::scope(|scope| {
            let writers = ["h1", "h2"].map(|host| {
                let lab = &lab;
                scope.spawn(move || apply(lab, host, &format!("deny tcp/76{round}0 from any to any # {host}\n"), &[]))
            });
            writers.map(|writer| writer.join().unwrap())
        });
        let codes = outcomes.each_ref().map(|output| output.status.code());
        // Both, one after the other; or one, and the other is told.
        let told = |output: &Output| String::from_utf8_lossy(&output.stderr).contains("superseded");
        let is_fair = outcomes.iter().any(is_published) && outcomes.iter().all(|one| is_published(one) || told(one));
        assert!(is_fair, "{codes:?} {outcomes:?}");
        let text = |host: &str| {
            let now = status(&lab, host);
            let same = (now["revision"].clone(), now["hash"].clone(), now["author"].clone());
            (now["in_force"] == now["revision"]).then_some(same)
        };
        wait_for("one policy on all hosts", MAX_WAIT, || {
            let all = ALL.map(text);
            (all[0].is_some() && all.iter().all(|one| *one == all[0])).then_some(())
        })
        .unwrap();
    }
    assert_eq!(status(&lab, "h1")["revision"], 10, "the writers took turns");
}

/// Three connected hosts, of which the first two may change the policy.
fn with_two_writers(subject: &str) -> Option<Certified> {
    if !can_make_namespaces(subject) {
        return None;
    }
    let lab = Certified::standby(&lab_name(subject), Binaries::for_tests().unwrap(), 3).unwrap();
    lab.init("h1").unwrap();
    let token = lab.invite("h1", &["--allow-policy"]).unwrap();
    lab.lab.ctl_ok("h2", &["join", &token, "--name", "h2", "--timeout", "20s"]).unwrap();
    lab.join("h3", "h1").unwrap();
    lab.lab.wait_ready(MAX_WAIT).unwrap();
    let is_connected = |host: &str, other: &str| {
        lab.peer(host, other).is_some_and(|peer| peer.control == overlay_control::api::ControlState::Up)
    };
    for (host, other) in [("h1", "h2"), ("h1", "h3"), ("h2", "h3")] {
        wait_for("all to be connected", MAX_WAIT, || is_connected(host, other).then_some(())).unwrap();
    }
    Some(lab)
}

/// Waits until all hosts enforce the same policy under this revision, and name a lost one.
fn wait_for_agreement_and_loss(lab: &Certified, revision: u64) {
    let agrees = |host: &&str| {
        let status = status(lab, host);
        status["in_force"] == revision
            && ALL.iter().all(|other| state_of(&status, other) == "in_force")
            && lab.status(host).unwrap().problems.iter().any(|problem| problem.code == "DEFINITION_LOST")
    };
    wait_for("one policy and a named loss", MAX_WAIT * 2, || ALL.iter().all(agrees).then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn author_restored_from_a_snapshot_ends_with_the_same_policy_as_the_others() {
    let Some(lab) = cluster("polsnap", 3) else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["DEFINITION_LOST"]);
    applied(&lab, "h1", "deny tcp/7700 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 1);
    let events = lab.lab.ctl_ok("h1", &["events"]).unwrap();
    assert!(events.contains("h1 published revision 1"), "{events}");

    let directory = lab.lab.host("h1").unwrap().path("/var/lib/overlay");
    let files = ["membership.a", "membership.b", "definitions.a", "definitions.b"].map(|name| directory.join(name));
    lab.lab.stop_daemon("h1").unwrap();
    let snapshot = files.each_ref().map(|file| std::fs::read(file).unwrap());
    lab.lab.start_daemon("h1").unwrap();
    applied(&lab, "h1", "deny tcp/7701 from any to any\n", &[]);
    wait_in_force(&lab, &ALL, 2);

    lab.lab.cut("h1").unwrap();
    lab.lab.kill_daemon("h1").unwrap();
    for (file, bytes) in files.iter().zip(snapshot) {
        std::fs::write(file, bytes).unwrap();
    }
    lab.lab.start_daemon("h1").unwrap();
    assert_eq!(applied(&lab, "h1", "deny tcp/7702 from any to any\n", &[]), 2);

    lab.lab.heal("h1").unwrap();
    wait_for_agreement_and_loss(&lab, 2);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn deny_that_a_healed_partition_overwrites_is_named() {
    let Some(lab) = with_two_writers("polheal") else { return };
    let _logs = lab.lab.logs_on_failure();
    lab.lab.expect_problems(&["DEFINITION_LOST"]);
    applied(&lab, "h1", "default members\n", &[]);
    wait_in_force(&lab, &ALL, 1);

    lab.lab.cut("h2").unwrap();
    let output = apply(&lab, "h1", "deny tcp/7710 from any to any\n", &[]);
    assert!(String::from_utf8_lossy(&output.stdout).contains("could not reach h2"), "{output:?}");
    applied(&lab, "h2", "allow tcp/7711 from any to any\n", &[]);
    applied(&lab, "h2", "allow tcp/7712 from any to any\n", &[]);

    lab.lab.heal("h2").unwrap();
    wait_for_agreement_and_loss(&lab, 3);
    let history = &status(&lab, "h1")["history"];
    assert!(history[1]["made"].as_str().unwrap().contains("overwritten"), "{history}");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn stricter_default_ends_only_where_somebody_names_it() {
    const RULE: &str = "allow tcp/7100 from any to any\n";
    let Some(lab) = cluster("defaults", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let printed = |output: Output| String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    let refusal = |output: Output| {
        assert!(!is_published(&output), "{output:?}");
        printed(output)
    };
    let run = |words: &[&str], text: &str| {
        std::fs::write(lab.lab.host("h1").unwrap().path("/run/overlay/file"), text).unwrap();
        lab.lab.ctl("h1", &[words, &["/run/overlay/file"]].concat()).unwrap()
    };
    // `diff` reviews a file like `apply`, and changes nothing if h2's record is still on its way.
    let cluster_file = format!("[policy]\nrules = \'\'\'\n{RULE}\'\'\'\n");
    let await_objection = |is_expected: bool| {
        let objects = || printed(run(&["diff"], &cluster_file)).contains("would open h2");
        wait_for("h2's default on h1", MAX_WAIT, || (objects() == is_expected).then_some(())).unwrap();
    };

    assert!(apply(&lab, "h2", "default deny", &["--local"]).status.success());
    assert!(refusal(apply(&lab, "h2", RULE, &["--local"])).contains("add the line `default deny`"));
    await_objection(true);
    assert!(refusal(apply(&lab, "h1", "default members", &[])).contains("h2 (`default deny`)"));
    lab.lab.ctl_ok("h2", &["policy", "apply", "--local", "--reset"]).unwrap();
    await_objection(false);

    applied(&lab, "h1", "default deny", &[]);
    for output in [apply(&lab, "h1", RULE, &[]), run(&["policy", "shadow"], RULE), run(&["apply"], &cluster_file)] {
        assert!(refusal(output).contains("`default members` would replace `default deny`"));
    }
    applied(&lab, "h1", &format!("{RULE}default members"), &[]);
}
