//! The speed of a relay, and the choice of near instances.

use anyhow::{Result, ensure};
use overlay_netns_harness::Nat::Symmetric;
use overlay_netns_harness::load::{Amount, Content};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::wire::WireSpec;
use overlay_netns_harness::{netns, wait_at_most};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::nebula::Nebula;
use super::sites::{Sites, configure};
use crate::figures::{Bound, Figure, Run};

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values[values.len() / 2]
}

/// One stream from h2: to the public h4, to h3 through the relay h1, and to h3 through Nebula's relay on h1, in turns.
pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let hosts = Sites::behind(&[None, Some(Symmetric), Some(Symmetric), None]);
    let prepare = |lab: &_| configure(lab, "h1", "rate = 0").and_then(|()| configure(lab, "h4", "serve = false"));
    let sites = Sites::standby("rspeed", run.binaries.clone(), &hosts, prepare)?.gather()?;
    let (nebula, time) = (Nebula::start(sites.lab())?, Amount::Time(Duration::from_secs(3)));
    sites.await_traffic()?;
    ensure!(sites.relay("h2", "h3").is_some_and(|relay| relay == "h1"), "h1 is not the relay");
    let (mut direct, mut relayed, mut rival) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..run.count(5, 1) {
        direct.push(sites.stream(["h2", "h4"], time, Content::Counted)?);
        relayed.push(sites.stream(["h2", "h3"], time, Content::Counted)?);
        rival.push(nebula.stream(time)?);
    }
    let [direct, relayed, rival] = [direct, relayed, rival].map(median);
    configure(sites.lab(), "h1", "")?;
    sites.lab().ctl_ok("h1", &["config", "reload"])?;
    let limited = sites.stream(["h2", "h3"], Amount::Time(Duration::from_secs(10)), Content::Counted)?;
    let shown = |what, rate: f64| Figure::rate(what, rate / 1e6, "Mbit/s", Bound::None);
    Ok(vec![
        shown("direct", direct),
        shown("through a relay without its limit", relayed),
        shown("through Nebula's relay", rival),
        Figure::rate("relayed against direct", relayed / direct, "", Bound::AtLeast(0.5)),
        Figure::rate("relayed against Nebula", relayed / rival, "", Bound::AtLeast(1.0)),
        Figure::rate("through a relay with its default limit", limited / 1e6, "Mbit/s", Bound::AtMost(100.0)),
    ])
}

/// A client on h1, one instance on h2 beside it, and one on h3 with a round trip of 30 ms.
pub(super) fn near(run: &Run) -> Result<Vec<Figure>> {
    let mut hosts = Sites::behind(&[None; 3]);
    hosts[2].wire = Some(WireSpec { delay_ms: 15.0, ..WireSpec::default() });
    let sites = Sites::standby("rnear", run.binaries.clone(), &hosts, |_| Ok(()))?.gather()?;
    let (lab, _logs) = (sites.lab(), sites.lab().logs_on_failure());
    let ctl = |host, words: &str| lab.ctl_ok(host, &words.split(' ').collect::<Vec<_>>());
    ctl("h1", "service add web -p 80:8080 --vip 10.96.4.7")?;
    let listen = |host| -> Result<TcpListener> {
        let container = lab.container(&format!("{host}c1"))?;
        let listener = netns::within(container.view.namespace(), || Ok(TcpListener::bind((container.v4, 8080))?))?;
        ctl(host, &format!("instance add web {}:8080", container.v4))?;
        Ok(listener.set_nonblocking(true).map(|()| listener)?)
    };
    let (listeners, client) = ([listen("h2")?, listen("h3")?], lab.view("h1c1")?);
    // The percentage of these connections that h2 gets, and that h3 gets.
    let spread = |count: u64| {
        let mut got = [0.0; 2];
        for _ in 0..count {
            let connect = || Ok(TcpStream::connect_timeout(&([10, 96, 4, 7], 80).into(), MAX_WAIT)?);
            let Ok(_stream) = netns::within(client.namespace(), connect) else { continue };
            let taken = || listeners.iter().position(|listener| listener.accept().is_ok());
            wait_at_most(MAX_WAIT, || taken().map(|at| got[at] += 100.0 / count as f64).is_some());
        }
        got
    };
    let count = run.count(200, 20);
    wait_at_most(MAX_WAIT, || spread(10).iter().all(|share| *share > 0.0));
    let unasked = spread(count)[1];
    ctl("h1", "service set web --locality failover")?;
    wait_at_most(MAX_WAIT, || spread(10)[1] == 0.0);
    let near = spread(count)[0];
    ctl("h2", "instance rm web")?;
    wait_at_most(MAX_WAIT, || spread(4)[0] == 0.0);
    Ok(vec![
        Figure::new("connections to the far site, unless the owner asks", unasked, "%", Bound::AtLeast(10.0)),
        Figure::new("connections that stay at the client's site", near, "%", Bound::AtLeast(95.0)),
        Figure::new(
            "connections to the far site, once the near instance is out",
            spread(4)[1],
            "%",
            Bound::AtLeast(99.0),
        ),
    ])
}
