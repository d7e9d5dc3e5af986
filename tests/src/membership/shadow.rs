//! The cost of a shadow policy: a stream and new connections with it and without, in turns.

use std::fmt::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_control::api::call;
use overlay_dataplane::history::SCAN_INTERVAL;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::netns;

use super::{Bound, Figure, Run};
use crate::containers::percentile;
use crate::{Certified, lab_name};

const STREAM_TIME: Duration = Duration::from_secs(1);
const RULES: u16 = 200;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = Certified::cluster(&lab_name("shcost"), run.binaries.clone(), 2)?;
    let [client, server] = [cluster.lab.view("h1c1")?, cluster.lab.view("h2c1")?];
    let address = cluster.address("h2c1")?;
    let sink = Server::start(server.namespace(), (address, 7000).into())?;

    let mut candidate = String::new();
    for number in 0..RULES {
        writeln!(candidate, "allow tcp/443 from role=r{number} to domain:n{number}.example renew")?;
    }
    candidate.push_str("allow tcp/7000-7999 from net:default to net:default\ndefault deny\n");

    let (mut streams, mut connections) = (Vec::new(), Vec::new());
    for round in 0..run.count(16, 1) as u16 {
        let (mut stream, mut rate) = ([0.0; 2], [0.0; 2]);
        for is_on in [round % 2 == 0, round % 2 == 1] {
            cluster.lab.control("h1")?.call(call::cluster_policy::Shadow { text: is_on.then(|| candidate.clone()) })?;
            let side = usize::from(is_on);
            let sent = load::send(client.namespace(), sink.address(), Amount::Time(STREAM_TIME), Content::Counted)?;
            stream[side] = sent.bits_per_second();
            // Each turn has its own port, so that it meets no closed connection of an earlier one.
            let to = SocketAddr::new(address, 7001 + 2 * round + u16::from(is_on));
            rate[side] = connection_rate(client.namespace(), server.namespace(), to)?;
            ensure!(
                cluster
                    .lab
                    .ctl("h1", &["policy", "shadow"])?
                    .status
                    .code()
                    .is_some_and(|code| matches!(code, 0 | 10) == is_on)
            );
        }
        streams.push(stream[1] / stream[0]);
        connections.push(rate[1] / rate[0]);
    }

    let ratio = |what: &str, ratios: &mut [f64]| {
        Figure::rate(
            format!("{what}, with / without, median of rounds"),
            percentile(ratios, 0.5),
            "times",
            Bound::AtLeast(0.95),
        )
    };
    Ok(vec![ratio("a stream", &mut streams), ratio("new connections", &mut connections)])
}

/// Opens and closes connections for as long as it takes to meet one scan of the flow table.
fn connection_rate(client: &str, server: &str, to: SocketAddr) -> Result<f64> {
    let listener = netns::within(server, || load::listen(to))?;
    netns::within(client, || {
        std::fs::write("/proc/sys/net/ipv4/ip_local_port_range", "1024 65535")?;
        let (start, mut count) = (Instant::now(), 0);
        while start.elapsed() < SCAN_INTERVAL {
            let stream = TcpStream::connect(to)?;
            drop((listener.accept()?, stream));
            count += 1;
        }
        Ok(f64::from(count) / start.elapsed().as_secs_f64())
    })
}
