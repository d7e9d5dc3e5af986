//! A public address while hosts are killed, frozen, cut off and come back.

use overlay_control::api::EdgePart;
use overlay_netns_harness::wait_for;
use overlay_tests::Lan;
use std::time::{Duration, Instant};

use crate::site::{Client, HOSTS, LIMIT, Server, Site, number};
use crate::witness::Witness;

const TAKEOVER: Duration = Duration::from_secs(3);
const DOUBLED: Duration = Duration::from_secs(1);

/// A fault of a host, or its end.
type Act = fn(&Site, &str);

fn cut(site: &Site, host: &str) {
    site.lan.isolate(host).unwrap();
    site.lab().cut(host).unwrap();
}

fn heal(site: &Site, host: &str) {
    site.lan.rejoin(host).unwrap();
    site.lab().heal(host).unwrap();
}

fn start(site: &Site, host: &str) {
    site.lab().start_daemon(host).unwrap();
}

#[test]
fn standby_takes_over_within_three_seconds_and_two_never_answer_for_a_second() {
    let Some(site) = Site::start("efail", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([v4, v6], _servers) = (Lan::addresses(80), HOSTS.map(|host| Server::start(&site.container(host).view)));
    HOSTS.iter().for_each(|host| site.serve(host, "web"));
    site.ctl("h1", &format!("service set web --public {v4},{v6}"));
    let witness = Witness::start(&site.outside, v4);
    let faults: [(&str, Act, Act); 5] = [
        ("killed", |site, host| _ = site.lab().kill_daemon(host).unwrap(), start),
        ("frozen", |site, host| site.signal(host, libc::SIGSTOP), |site, host| site.signal(host, libc::SIGCONT)),
        ("cut off", cut, heal),
        ("unplugged", |site, host| site.lan.unplug(host).unwrap(), heal),
        ("stopped", |site, host| _ = site.lab().stop_daemon(host).unwrap(), start),
    ];
    for (name, fault, repair) in faults {
        let (host, _) = (site.announcer(v4, 3), site.announcer(v6, 3));
        let began = Instant::now();
        fault(&site, host);
        let (next, took) = witness.next_answer(began, Some(number(host)));
        // The client's kernel has the old hardware address, and has to be told.
        assert!([v4, v6].iter().all(|address| Client::soon(&site.outside, (*address, 80)).echoes(10)));
        let served = began.elapsed();
        let back = Instant::now();
        repair(&site, host);
        let stays = site.announcer(v4, 3);
        witness.wait_rounds(10);
        let doubled = witness.doubled(began);
        println!("{name}: taken over after {took:?}, served after {served:?}, two answered for {doubled:?}");
        assert!(took <= TAKEOVER && doubled <= DOUBLED, "{name}: {took:?}, {doubled:?}");
        assert!(served <= TAKEOVER + Duration::from_secs(2), "{name}: {served:?}");
        if name != "cut off" {
            assert_eq!((number(stays), witness.answerers(back)), (next, [next].into()), "{name}: it moved back");
        }
    }
}

#[test]
fn hosts_that_each_believe_they_are_alone_have_one_announcer_wherever_a_client_is() {
    let Some(site) = Site::start("ealone", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([v4, _], _servers) = (Lan::addresses(80), HOSTS.map(|host| Server::start(&site.container(host).view)));
    HOSTS.iter().for_each(|host| site.serve(host, "web"));
    site.ctl("h1", &format!("service set web --public {v4}"));
    let (host, witness) = (site.announcer(v4, 3), Witness::start(&site.outside, v4));

    // Only the daemons' own datagrams are lost, on both networks.
    let began = Instant::now();
    let deaf = "add table inet deaf; add chain inet deaf in { type filter hook input priority 0; }; \
                add rule inet deaf in udp dport 51821 drop";
    HOSTS.iter().for_each(|host| assert!(site.lab().exec(host, &["nft", deaf]).unwrap().status.success()));
    let is_alone = |host: &&str| site.edge(host).iter().all(|it| it.standbys.iter().all(|other| other == host));
    wait_for("each host to be alone", LIMIT, || HOSTS.iter().all(is_alone).then_some(())).unwrap();
    witness.wait_rounds(50);
    assert!(witness.doubled(began).is_zero() && witness.answerers(began).contains(&number(host)));

    // They start again without hearing each other at all, so each has only its saved definition.
    for host in HOSTS {
        site.lan.isolate(host).unwrap();
        site.lab().kill_daemon(host).unwrap();
        start(&site, host);
    }
    let announcing =
        || HOSTS.iter().filter(|host| site.edge(host).iter().any(|it| it.here == EdgePart::Announcing)).count();
    wait_for("three announcers", LIMIT, || (announcing() == 3).then_some(())).unwrap();
    let joined = Instant::now();
    HOSTS.iter().for_each(|host| site.lan.rejoin(host).unwrap());
    witness.wait_rounds(40);
    println!("three announcers became one in {:?}", witness.doubled(joined));
    assert!(witness.doubled(joined) <= DOUBLED && announcing() == 1);
    assert!(Client::soon(&site.outside, (v4, 80)).echoes(10));
}
