//! Fairness beside a container that floods its host: a stream keeps its share, and sparse questions are answered.

use anyhow::{Result, anyhow};
use overlay_netns_harness::{Cluster, Container, HostSpec};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::stream::{self, Spans};
use super::{Bound, Figure, Run, percentile};
use crate::processors::{pin, pin_process};
use crate::{Overlay, lab_name, udp_socket};

/// More bits per second than any host here carries.
const FLOOD: f64 = 20e9;
/// The stream's least share of the total; half would be even.
const SHARE: f64 = 0.2;
/// The allowed loss of questions and answers. A saturated host loses some of all traffic.
const LOST_PERCENT: f64 = 1.0;
/// The same for the short form. The kernel's queue overflows whenever the daemon waits for a processor, which no fairness can help.
const SHORT_LOST_PERCENT: f64 = 50.0;
/// Between two questions.
const PACE: Duration = Duration::from_millis(2);
/// The timeout after which a question counts as lost.
const LOST: Duration = Duration::from_secs(1);

/// Each host is pinned to one processor, together with its containers' load.
const PROCESSORS: [(&str, usize); 2] = [("h1", 0), ("h2", 1)];

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    // With more workers the two containers may have a queue each.
    let one_queue = |cluster: &mut Cluster| cluster.overlay = "workers = 1\n".to_owned();
    let hosts = HostSpec::numbered(2);
    let overlay = Overlay::start(&lab_name("shares"), run.binaries.clone(), &hosts, 2, "wireguard", one_queue)?;
    for (host, processor) in PROCESSORS {
        pin_process(overlay.lab.daemon_pid(host)?, processor)?;
    }
    let honest = (overlay.container("h1c1"), overlay.container("h2c1"));
    let loud = (overlay.container("h1c2"), overlay.container("h2c2"));
    let spans = Spans { warm_up: Duration::from_millis(500), measure: Duration::from_secs(run.count(5, 1)) };
    let flood = || {
        pin(0, PROCESSORS[0].1)?;
        stream::udp(loud.0, loud.1, FLOOD, spans)
    };
    let (mut alone, mut beside, mut shares) = (Vec::new(), Vec::new(), Vec::new());
    for _ in 0..run.count(5, 0) {
        alone.push(stream::tcp(honest.0, honest.1, spans)? / 1e6);
        let (stream, flood) = std::thread::scope(|scope| {
            let flood = scope.spawn(flood);
            let stream = stream::tcp(honest.0, honest.1, spans)? / 1e6;
            anyhow::Ok((stream, flood.join().map_err(|_| anyhow!("the flood panicked"))?? / 1e6))
        })?;
        eprintln!("{stream:.0} beside {flood:.0} Mbit/s");
        beside.push(stream);
        shares.push(stream / (stream + flood));
    }
    let over = AtomicBool::new(false);
    let questions = run.count(5000, 1000) as usize;
    let mut times = std::thread::scope(|scope| {
        let flood = scope.spawn(|| {
            while !over.load(Ordering::Relaxed) {
                flood()?;
            }
            anyhow::Ok(())
        });
        let times = ask(honest.0, honest.1, questions);
        over.store(true, Ordering::Relaxed);
        flood.join().map_err(|_| anyhow!("the flood panicked"))??;
        times
    })?;
    let lost = 100.0 * (questions - times.len()) as f64 / questions as f64;
    let most = if run.judges_rates() { LOST_PERCENT } else { SHORT_LOST_PERCENT };
    let lost = Figure::beside_flood("questions beside the flood that are lost", lost, Bound::AtMost(most));
    if !run.judges_rates() {
        return Ok(vec![lost]);
    }
    Ok(vec![
        Figure::new("a stream alone, median", percentile(&mut alone, 0.5), "Mbit/s", Bound::None),
        Figure::new("beside the flood of another container", percentile(&mut beside, 0.5), "Mbit/s", Bound::None),
        Figure::rate("its part of what both get", percentile(&mut shares, 0.5), "times", Bound::AtLeast(SHARE)),
        lost,
        Figure::new("their answers, median", percentile(&mut times, 0.5), "ms", Bound::None),
        Figure::new("their answers, 99th percentile", percentile(&mut times, 0.99), "ms", Bound::None),
    ])
}

/// Asks at an even rate, one datagram each time; milliseconds to each answer.
fn ask(from: &Container, to: &Container, questions: usize) -> Result<Vec<f64>> {
    let server = udp_socket(to.view.namespace(), (to.v4, 0).into())?;
    let client = udp_socket(from.view.namespace(), (from.v4, 0).into())?;
    client.connect(server.local_addr()?)?;
    client.set_read_timeout(Some(LOST))?;
    server.set_read_timeout(Some(LOST))?;
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut buffer = [0; 64];
            while let Ok((length, client)) = server.recv_from(&mut buffer) {
                let _ = server.send_to(&buffer[..length], client);
            }
        });
        let receiver = scope.spawn(|| {
            let (mut buffer, mut times) = ([0; 16], Vec::new());
            while let Ok(16) = client.recv(&mut buffer) {
                let sent = Duration::from_nanos(u128::from_be_bytes(buffer) as u64);
                times.push((began.elapsed() - sent).as_secs_f64() * 1e3);
                if times.len() == questions {
                    break;
                }
            }
            times
        });
        for _ in 0..questions {
            client.send(&began.elapsed().as_nanos().to_be_bytes())?;
            stream::rest(PACE);
        }
        receiver.join().map_err(|_| anyhow!("the receiver panicked"))
    })
}
