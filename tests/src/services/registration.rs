//! How long it takes until every host knows a new instance, and until it is forgotten.

use anyhow::Result;
use overlay_control::api::call;
use overlay_netns_harness::{HostSpec, wait_for};
use std::time::Instant;

use super::site::LIMIT;
use super::{Bound, Figure, Run};
use crate::containers::percentile;
use crate::{Overlay, lab_name};

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let hosts = run.count(20, 4).clamp(4, 20) as usize;
    let specs = HostSpec::numbered(hosts);
    let overlay = Overlay::start(&lab_name("svcreg"), run.binaries.clone(), &specs, 0, "wireguard", |_| {})?;
    let lab = &overlay.lab;
    let names: Vec<String> = lab.hosts().iter().map(|host| host.name().to_owned()).collect();
    let (mut known, mut forgotten) = (Vec::new(), Vec::new());
    for round in 0..run.count(20, 3) {
        let id = format!("i{round}");
        for (command, times) in [("add", &mut known), ("rm", &mut forgotten)] {
            let began = Instant::now();
            let words: &[&str] = match command {
                "add" => &["instance", "add", "web", "10.42.1.9:80", "--id", &id],
                _ => &["instance", "rm", &id],
            };
            lab.ctl_ok("h1", words)?;
            // Asked at once, so that one host's answer does not wait for another's. A process for each question would
            // take the cores from the daemons.
            let took = std::thread::scope(|scope| {
                let wait = |host: &str| {
                    wait_for(&format!("{host} to hear of {id}"), LIMIT, || {
                        let services = lab.control(host).ok()?.call(call::service::List).ok()?;
                        let has = services.iter().flat_map(|it| &it.instances).any(|it| it.instance.id == id);
                        (has == (command == "add")).then(|| began.elapsed().as_secs_f64())
                    })
                    .map(|(took, _)| took)
                };
                let asked: Vec<_> = names.iter().map(|host| scope.spawn(move || wait(host))).collect();
                let joined = asked.into_iter().map(|it| match it.join() {
                    Ok(took) => Ok(took?),
                    Err(_) => Err(anyhow::anyhow!("a watcher panicked")),
                });
                joined.collect::<Result<Vec<f64>>>()
            })?;
            times.push(took.into_iter().fold(0.0, f64::max));
        }
    }
    let count = known.len();
    Ok(vec![
        Figure::new(
            format!("{count} instances known on all {hosts} hosts, median"),
            percentile(&mut known, 0.5),
            "s",
            Bound::None,
        ),
        Figure::time("the same, slowest", percentile(&mut known, 1.0), "s", Bound::AtMost(1.0)),
        Figure::time("forgotten on all hosts, slowest", percentile(&mut forgotten, 1.0), "s", Bound::AtMost(1.0)),
    ])
}
