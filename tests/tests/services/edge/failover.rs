//! A public address while hosts are killed, frozen, cut off and come back.

use overlay_control::api::LocalEdgeRole;
use overlay_netns_harness::timing::within;
use overlay_netns_harness::wait_for;
use overlay_tests::Lan;
use std::time::{Duration, Instant};

use crate::edge::site::{Client, HOSTS, LIMIT, Server, Site, number};
use crate::edge::witness::Witness;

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
#[ignore = "needs the lab: cargo lab test"]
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
        // A host with both addresses would hand an idle one over after a few seconds.
        let connect = || [v4, v6].map(|address| Client::soon(&site.outside, (address, 80)));
        let _before = connect();
        let (host, _) = (site.announcer(v4, 3), site.announcer(v6, 3));
        let began = Instant::now();
        fault(&site, host);
        let (next, took) = witness.next_answer(began, Some(number(host)));
        // The client's kernel has the old hardware address, and has to be told.
        let mut clients = connect();
        site.assert_unless_stalled(clients.iter_mut().all(|client| client.echoes(10)), format_args!("{name}: no echo"));
        let served = began.elapsed();
        let back = Instant::now();
        repair(&site, host);
        let stays = site.announcer(v4, 3);
        witness.wait_rounds(10);
        within(&format!("{name}: the takeover"), TAKEOVER, took);
        within(&format!("{name}: serving clients again"), TAKEOVER + Duration::from_secs(2), served);
        within(&format!("{name}: two hosts answering"), DOUBLED, witness.doubled(began));
        if name != "cut off" {
            let found = (number(stays), witness.answerers(back));
            site.assert_unless_stalled(
                found == (next, [next].into()),
                format_args!("{name}: it moved from {next} to {found:?}"),
            );
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn hosts_that_each_believe_they_are_alone_have_one_announcer_wherever_a_client_is() {
    let Some(site) = Site::start("ealone", "wireguard") else { return };
    let _logs = site.lab().logs_on_failure();
    let ([v4, _], _servers) = (Lan::addresses(80), HOSTS.map(|host| Server::start(&site.container(host).view)));
    HOSTS.iter().for_each(|host| site.serve(host, "web"));
    site.ctl("h1", &format!("service set web --public {v4}"));
    let (host, witness) = (site.announcer(v4, 3), Witness::start(&site.outside, v4));

    // Only the daemons' own datagrams are lost, on both networks.
    site.lab().expect_problems(&["INPUT_DROPPED", "ADDRESS_UNANNOUNCED"]);
    let began = Instant::now();
    let deaf = "add table inet deaf; add chain inet deaf in { type filter hook input priority 0; }; \
                add rule inet deaf in udp dport 51821 drop";
    HOSTS.iter().for_each(|host| assert!(site.lab().exec(host, &["nft", deaf]).unwrap().status.success()));
    let is_alone = |host: &&str| site.edge(host).iter().all(|it| it.standbys.iter().all(|other| other == host));
    wait_for("each host to be alone", LIMIT, || HOSTS.iter().all(is_alone).then_some(())).unwrap();
    witness.wait_rounds(50);
    let (doubled, answerers) = (witness.doubled(began), witness.answerers(began));
    let has_stayed = doubled.is_zero() && answerers.contains(&number(host));
    site.assert_unless_stalled(has_stayed, format_args!("{answerers:?} answered, several of them for {doubled:?}"));

    // They start again without hearing each other at all, so each has only its saved definition.
    for host in HOSTS {
        site.lan.isolate(host).unwrap();
        site.lab().kill_daemon(host).unwrap();
        start(&site, host);
    }
    let announcing =
        || HOSTS.iter().filter(|host| site.edge(host).iter().any(|it| it.here == LocalEdgeRole::Announcing)).count();
    wait_for("three announcers", LIMIT, || (announcing() == 3).then_some(())).unwrap();
    let joined = Instant::now();
    HOSTS.iter().for_each(|host| site.lan.rejoin(host).unwrap());
    let ((), took) = wait_for("one announcer", LIMIT, || (announcing() == 1).then_some(())).unwrap();
    within("three announcers becoming one", Duration::from_secs(2), took);
    witness.wait_rounds(40);
    within("several hosts answering", DOUBLED, witness.doubled(joined));
    site.assert_unless_stalled(announcing() == 1, "the one announcer did not last");
    site.assert_unless_stalled(Client::soon(&site.outside, (v4, 80)).echoes(10), "no echo");
}
