//! A thousand pods start and end on one node, and nothing of them is left.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::Spec;
use overlay_netns_harness::wait_slowly;
use serde_json::json;
use std::time::{Duration, Instant};

use super::objects::{PODS, pod};
use super::site::{self, THREE_NODES, eventually, start_who};
use crate::figures::{Bound, Figure, Run};
use crate::{Snapshot, lab_name};

/// How many pods exist at a time.
const BATCH: u64 = 20;
/// How long the kubelet may take to remove the last sandboxes.
const CLEANUP_TIMEOUT: Duration = Duration::from_secs(60);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let cluster = site::install(&lab_name("kchurn"), Spec { nodes: 2, ..THREE_NODES }, run.binaries.clone())?;
    let server = start_who(&cluster)?.remove(0);
    let (api, lab) = (cluster.api(), cluster.lab());
    let kernel = || Snapshot::take(lab.host("n2")?.view());
    let daemon = || -> Result<Snapshot> {
        let lists =
            [&["endpoint", "list"][..], &["nat", "list"], &["limit", "list"]].map(|words| lab.ctl_ok("n2", words));
        Ok(Snapshot(lists.into_iter().collect::<Result<String>>()?))
    };
    let names = || Ok::<_, anyhow::Error>(lab.ctl_json("n2", &["dns", "status"])?["containers"].as_f64());
    let before = (kernel()?, daemon()?, names()?);
    let (count, start, mut failed) = (run.count(1000, 20), Instant::now(), 0);
    let ours = format!("{PODS}?labelSelector=app=short");
    for first in (0..count).step_by(BATCH as usize) {
        for number in first..count.min(first + BATCH) {
            let mut pod = pod(&format!("short{number}"), "n2");
            pod["metadata"]["labels"]["app"] = json!("short");
            pod["spec"]["restartPolicy"] = json!("Never");
            let container = &mut pod["spec"]["containers"][0];
            container["command"] = json!(["nc", "-w", "10", server.addresses[0], "8080", "-e", "true"]);
            if number % 10 == 0 {
                container["ports"] = json!([{ "containerPort": 8080, "hostPort": 20_000 + number }]);
                pod["metadata"]["annotations"] = json!({ "kubernetes.io/egress-bandwidth": "10M" });
            }
            api.create(PODS, &pod)?;
        }
        failed += eventually("the pods to end", || {
            let pods = api.list(&ours)?;
            let count = |phase: &str| pods.iter().filter(|pod| pod["status"]["phase"] == phase).count();
            ensure!(count("Succeeded") + count("Failed") == pods.len(), "{} have succeeded", count("Succeeded"));
            Ok(count("Failed"))
        })?;
        api.delete(&ours)?;
    }
    let rate = count as f64 / start.elapsed().as_secs_f64();
    let leftovers = || Ok::<_, anyhow::Error>([before.0.difference(&kernel()?), before.1.difference(&daemon()?)]);
    let is_clean = || leftovers().ok().filter(|left| left.iter().all(String::is_empty));
    // If something stays, the figures say what.
    let _ = wait_slowly("the last sandboxes to go", CLEANUP_TIMEOUT, is_clean);
    let [in_kernel, in_daemon] =
        leftovers()?.map(|left| left.lines().inspect(|line| eprintln!("{line}")).count() as f64);
    let names_left = names()?.zip(before.2).map_or(f64::NAN, |(now, before)| now - before);
    let is_consistent = lab.ctl("n2", &["ipam", "check"])?.status.success();
    Ok(vec![
        Figure::new("pods started and ended", count as f64, "pods", Bound::None),
        Figure::new("their rate", rate, "per second", Bound::None),
        Figure::new(
            "pods that did not reach another node at their first try",
            failed as f64,
            "pods",
            Bound::AtMost(0.0),
        ),
        Figure::new("links, addresses, routes and rules left in the kernel", in_kernel, "lines", Bound::AtMost(0.0)),
        Figure::new("endpoints, ports and limits left in overlayd", in_daemon, "lines", Bound::AtMost(0.0)),
        Figure::new("names left", names_left, "names", Bound::AtMost(0.0)),
        Figure::new("complaints of `ipam check`", f64::from(!is_consistent), "", Bound::AtMost(0.0)),
    ])
}
