//! The ordinary situations. Each has a host h1 that others can reach, and holds if the containers of h2 and h3 talk within 20 s and
//! a megabyte passes both ways on the best path that there is.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::Nat::{Carrier, Cloud, KeepsPort, OnlyHttps, OnlyProxy, Symmetric, Unfiltered};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, Nat, ip_batch, netns, nft};
use std::time::{Duration, Instant};

use super::sites::Way::{Direct, Private, Relayed};
use super::sites::{LISTEN, Sites, Way, configure};
use crate::figures::{Bound, Figure, Run, Size};

const WITHIN: Duration = Duration::from_secs(20);
const PORT: u16 = 51821;

struct Situation {
    name: &'static str,
    routers: Vec<Option<Nat>>,
    /// Whether h3 is behind the outermost router of h2.
    is_shared: bool,
    way: Way,
    /// The change before the daemons start, the way in which the cluster is made, and the change after h2 and h3 have talked.
    before: fn(&Lab) -> Result<()>,
    gather: fn(Sites) -> Result<Sites>,
    later: Option<fn(&Sites) -> Result<()>>,
    is_in_suite: bool,
}

fn pair(name: &'static str, routers: [Option<Nat>; 2], way: Way) -> Situation {
    let (routers, before, gather) = ([&[None], &routers[..]].concat(), |_: &Lab| Ok(()), Sites::gather);
    Situation { name, routers, is_shared: false, way, before, gather, later: None, is_in_suite: false }
}

fn all() -> Vec<Situation> {
    let nats = |name, one, other, way| pair(name, [Some(one), Some(other)], way);
    let open = |name, way| pair(name, [None, None], way);
    let shared = |name, nat, way| Situation { is_shared: true, ..nats(name, nat, nat, way) };
    let in_suite = |situation| Situation { is_in_suite: true, ..situation };
    let listen = |lab: &Lab| configure(lab, "h1", LISTEN);
    let symmetric = |name, routers: &[Option<Nat>]| Situation { routers: routers.to_vec(), ..open(name, Relayed) };
    vec![
        nats("two clouds", Cloud, Cloud, Direct),
        nats("cloud and home", Cloud, KeepsPort, Direct),
        nats("cloud and carrier", Cloud, Carrier, Direct),
        nats("two homes", KeepsPort, KeepsPort, Direct),
        nats("home and carrier", KeepsPort, Carrier, Direct),
        nats("two carriers", Carrier, Carrier, Direct),
        Situation { before: same_addresses, ..nats("two sites with the same addresses", KeepsPort, KeepsPort, Direct) },
        nats("cloud and symmetric", Cloud, Symmetric, Direct),
        nats("symmetric and home", Symmetric, KeepsPort, Relayed),
        nats("symmetric and carrier", Symmetric, Carrier, Relayed),
        nats("both symmetric", Symmetric, Symmetric, Relayed),
        in_suite(symmetric("both symmetric, founder in a cloud", &[Some(Cloud), Some(Symmetric), Some(Symmetric)])),
        nats("no input filters", Unfiltered, Unfiltered, Relayed),
        shared("one carrier without hairpin", Carrier, Relayed),
        in_suite(Situation { before: one_family_each, ..open("IPv4 only and IPv6 only", Relayed) }),
        Situation { before: |lab| lab.cut_between("h2", "h3"), ..open("path broken from the start", Relayed) },
        shared("one LAN without hairpin", KeepsPort, Private),
        Situation { before: listen, ..nats("only TCP 443", KeepsPort, OnlyHttps, Relayed) },
        in_suite(Situation { before: listen, ..nats("only an HTTP proxy", KeepsPort, OnlyProxy, Relayed) }),
        shared("one VPC", Cloud, Private),
        Situation { before: second_card, ..open("one VPC on a second card", Private) },
        in_suite(Situation { gather: issuer_behind_nat, ..nats("issuer behind NAT", KeepsPort, KeepsPort, Direct) }),
        Situation { later: Some(forget), ..nats("NAT forgets after 20 s", KeepsPort, KeepsPort, Direct) },
        Situation {
            later: Some(|sites| sites.lab().kill_daemon("h1").map(drop)),
            ..nats("public host dies", KeepsPort, KeepsPort, Direct)
        },
        Situation { later: Some(new_address), ..nats("NAT gets a new address", KeepsPort, KeepsPort, Direct) },
        Situation { later: Some(|sites| sites.lab().cut_between("h2", "h3")), ..open("path breaks later", Relayed) },
        Situation { later: Some(|sites| cut_one_way(sites.lab())), ..open("path breaks one way", Relayed) },
        Situation {
            later: Some(|sites| kill_relay(sites).map(drop)),
            ..symmetric("one of two relays dies", &[None, Some(Symmetric), Some(Symmetric), None])
        },
    ]
}

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let chosen: Vec<Situation> = all().into_iter().filter(|it| it.is_in_suite || run.size != Size::Short).collect();
    let mut figures = Vec::new();
    for (number, situation) in chosen.iter().enumerate() {
        let what = format!("{} ({:?}): until containers talk", situation.name, situation.way).to_lowercase();
        figures.push(match holds(run, number, situation) {
            Ok(took) => Figure::time(what, took.as_secs_f64(), "s", Bound::AtMost(WITHIN.as_secs_f64())),
            Err(error) => Figure::failed(what, "s", &error),
        });
    }
    let held = figures.iter().filter(|figure| figure.error.is_none()).count();
    figures.push(Figure::new("situations that hold", held as f64, "", Bound::AtLeast(chosen.len() as f64)));
    Ok(figures)
}

/// Returns the time from the last join, or the later change, until the containers talk.
fn holds(run: &Run, number: usize, situation: &Situation) -> Result<Duration> {
    let mut hosts = Sites::behind(&situation.routers);
    hosts[2].router_of = situation.is_shared.then_some(1);
    let sites = Sites::standby(&format!("sit{number}"), run.binaries.clone(), &hosts, situation.before)?;
    let sites = (situation.gather)(sites)?;
    let judge = || {
        let mut took = sites.await_traffic()?;
        if let Some(change) = situation.later {
            (situation.way == Direct).then(|| sites.await_direct(MAX_WAIT)).transpose()?;
            change(&sites)?;
            took = sites.await_traffic()?;
        }
        let (began, mut way) = (Instant::now(), sites.way());
        while way.as_ref().ok() != Some(&situation.way) && began.elapsed() < MAX_WAIT {
            std::thread::sleep(Duration::from_millis(500));
            way = sites.way();
        }
        ensure!(way.as_ref().ok() == Some(&situation.way), "the way is {way:?}");
        Ok(took)
    };
    judge().inspect_err(|_| sites.lab().print_logs())
}

fn commands(namespace: &str, lines: &[&str]) -> Result<()> {
    ip_batch(namespace, &lines.iter().map(|line| (*line).to_owned()).collect::<Vec<_>>())
}

fn same_addresses(lab: &Lab) -> Result<()> {
    commands(&lab.router("h3")?, &["addr add 172.31.2.1/32 dev lan3", "route add 172.31.2.2/32 dev lan3"])?;
    let lines = ["addr flush dev eth0", "addr add 172.31.2.2/24 dev eth0", "route add default via 172.31.2.1"];
    commands(lab.view("h3")?.namespace(), &lines)
}

fn one_family_each(lab: &Lab) -> Result<()> {
    commands(lab.view("h2")?.namespace(), &["addr del 2001:db8::2/128 dev eth0", "route del ::/0"])?;
    commands(lab.view("h3")?.namespace(), &["addr del 192.0.2.3/32 dev eth0"])
}

fn second_card(lab: &Lab) -> Result<()> {
    let (h2, h3) = (lab.view("h2")?, lab.view("h3")?);
    let link = format!("link add eth1 type veth peer name eth1 netns {}", h3.namespace());
    commands(h2.namespace(), &[&link, "addr add 10.9.0.2/24 dev eth1", "link set eth1 up"])?;
    commands(h3.namespace(), &["addr add 10.9.0.3/24 dev eth1", "link set eth1 up"])
}

/// h2 creates the cluster with a forwarded port, which is closed again before it invites h3.
fn issuer_behind_nat(sites: Sites) -> Result<Sites> {
    sites.lab().forward_port("h2", PORT)?;
    sites.cluster.init("h2")?;
    sites.lab().add_container("h2", "c1")?;
    sites.join("h1", "h2")?;
    nft(&sites.lab().router("h2")?, "flush chain ip lab_nat in\n")?;
    sites.join("h3", "h2").map(|()| sites)
}

fn forget(sites: &Sites) -> Result<()> {
    for (host, key) in ["h2", "h3"].into_iter().flat_map(|host| [(host, "timeout"), (host, "timeout_stream")]) {
        let path = format!("net/netfilter/nf_conntrack_udp_{key}");
        netns::within(&sites.lab().router(host)?, || netns::sysctl(&path, "20"))?;
    }
    std::thread::sleep(Duration::from_secs(45));
    ensure!(sites.cluster.reaches("h2c1", "h3c1"), "the first packet after a pause is lost");
    Ok(())
}

fn new_address(sites: &Sites) -> Result<()> {
    let (lab, route) = (sites.lab(), "route add default via 192.0.2.254 dev wan onlink");
    commands(lab.switch().namespace(), &["route del 192.0.2.2/32", "route add 192.0.2.77/32 dev h2"])?;
    commands(&lab.router("h2")?, &["addr del 192.0.2.2/32 dev wan", "addr add 192.0.2.77/32 dev wan", route])
}

pub(super) fn cut_one_way(lab: &Lab) -> Result<()> {
    let chain = "chain forward { type filter hook forward priority 0; iifname h2 oifname h3 drop; }";
    nft(lab.switch().namespace(), &format!("table inet one_way {{ {chain}; }}\n"))
}

/// Kills the relay through which h2 reaches h3, and returns its name.
pub(super) fn kill_relay(sites: &Sites) -> Result<String> {
    let relay = sites.relay("h2", "h3").context("h2 uses no relay")?;
    sites.lab().kill_daemon(&relay).map(|_| relay)
}
