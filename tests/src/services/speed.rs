//! The cost of a service's address: throughput and the time of a connect, beside the instance's own address, in turns.

use anyhow::Result;
use overlay_netns_harness::load::{self, Amount, Content};
use overlay_netns_harness::netns;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use super::{Bound, FRONT, Figure, Named, PORT, Run, address};
use crate::containers::percentile;
use crate::{Overlay, lab_name};

/// Where the load's server listens.
const LOAD: u16 = 8081;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let specs = overlay_netns_harness::HostSpec::numbered(2);
    let overlay = Overlay::start(&lab_name("svcfast"), run.binaries.clone(), &specs, 1, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    let (from, to) = (overlay.container("h1c1"), overlay.container("h2c1"));
    let server = load::Server::start(to.view.namespace(), SocketAddr::new(to.v4.into(), LOAD))?;
    lab.ctl_ok("h1", &["service", "add", "web", "-p", "80:8081"])?;
    let named = Named::start(to)?;
    lab.ctl_ok("h1", &["service", "add", "names", "-p", "80:8080"])?;
    lab.ctl_ok("h2", &["instance", "add", "names", &to.v4.to_string()])?;
    lab.ctl_ok("h2", &["instance", "add", "web", &server.address().to_string()])?;
    let vip = address(lab, "h1", "web", 1)?;
    assert_eq!(vip.port(), FRONT);
    let ways = [server.address(), vip];
    // Many short rounds: their median bears a few in which the machine did something else.
    let time = Duration::from_millis(run.count(2000, 233).max(200));
    let mut rates = [const { Vec::new() }; 2];
    for round in 0..run.count(10, 27) as usize {
        for step in 0..2 {
            let at = (round + step) % 2;
            let sent = load::send(from.view.namespace(), ways[at], Amount::Time(time), Content::Counted)?;
            rates[at].push(sent.bits_per_second() / 1e6);
        }
    }
    let mut ratios: Vec<f64> = rates[1].iter().zip(&rates[0]).map(|(vip, direct)| vip / direct).collect();
    let ways = [SocketAddr::new(to.v4.into(), PORT), address(lab, "h1", "names", 1)?];
    let rounds = run.count(5000, 4000);
    let mut connects = netns::within(from.view.namespace(), || {
        let mut times = [const { Vec::new() }; 2];
        for round in 0..rounds as usize {
            for step in 0..2 {
                let at = (round + step) % 2;
                let began = Instant::now();
                let stream = load::connect(ways[at], Duration::from_secs(5))?;
                times[at].push(began.elapsed().as_secs_f64() * 1e6);
                drop(stream);
            }
        }
        Ok(times)
    })?;
    drop(named);
    // Each is compared with its neighbour in time, because the machine's pace changes by more than the difference.
    let mut longer: Vec<f64> = connects[1].iter().zip(&connects[0]).map(|(vip, direct)| vip - direct).collect();
    let (direct, longer) = (percentile(&mut connects[0], 0.5), percentile(&mut longer, 0.5));
    let [direct_rate, rate] = rates.each_mut().map(|rates| percentile(rates, 0.5));
    Ok(vec![
        Figure::new("to the instance, median", direct_rate, "Mbit/s", Bound::None),
        Figure::new("by the service's address, median", rate, "Mbit/s", Bound::None),
        Figure::rate(
            "service / instance, median of rounds",
            percentile(&mut ratios, 0.5),
            "times",
            Bound::AtLeast(0.95),
        ),
        Figure::new("connect to the instance, median", direct, "us", Bound::None),
        Figure::rate("connect by the service's address: longer by", longer, "us", Bound::AtMost(20.0)),
    ])
}
