//! A daemon is killed and started again, time after time.

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{HostSpec, ping, wait_for};
use std::time::{Duration, Instant};

use crate::figures::{Bound, Figure, Run};
use crate::{Overlay, lab_name};

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let mut all = Vec::new();
    for encapsulation in ["wireguard", "gre", "ipip"] {
        let (name, binaries) = (lab_name("rkill"), run.binaries.clone());
        let overlay = Overlay::start(&name, binaries, &HostSpec::numbered(2), 1, encapsulation, |_| {})?;
        let (from, to) = (&overlay.container("h1c1").view, overlay.container("h2c1").v4.to_string());
        let mut times = Vec::new();
        for host in ["h1", "h2"].into_iter().cycle().take(run.count(100, 2) as usize) {
            overlay.lab.kill_daemon(host)?;
            let start = Instant::now();
            overlay.lab.spawn_daemon(host)?;
            wait_for("traffic", MAX_WAIT, || ping(from, "-c 1 -W 0.1", &to).ok()?.is_lossless().then_some(()))?;
            times.push(start.elapsed());
        }
        times.sort();
        let figure = |which, time: Duration, bound| {
            Figure::time(format!("{encapsulation}: traffic after a kill, {which}"), time.as_secs_f64(), "s", bound)
        };
        all.push(figure("median", times[times.len() / 2], Bound::None));
        all.push(figure("worst", times[times.len() - 1], Bound::AtMost(2.0)));
    }
    Ok(all)
}
