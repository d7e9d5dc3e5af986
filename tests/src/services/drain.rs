//! A rolling restart: every instance drains, is replaced and comes back, while clients ask.

use anyhow::{Result, ensure};
use overlay_netns_harness::wait_for;
use std::time::Duration;

use super::site::LIMIT;
use super::{Crowd, Figure, Named, Run, address, errors, host_of, service, site, usable};

/// How long an answer takes: longer than it takes to hear of the drain.
const ANSWER: Duration = Duration::from_millis(50);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let mut site = site("svcdrain", run, 2, 2, &["--lb", "rr"])?;
    let lab = &site.overlay.lab;
    let to = address(lab, "h1", "web", 4)?;
    site.servers.clear();
    let mut servers = Vec::new();
    for container in &site.overlay.containers {
        servers.push(Some(Named::slow(container, ANSWER)?));
    }
    let client = site.overlay.container("h1c1").view.namespace().to_owned();
    address(lab, "h1", "web", 4)?;
    let crowd = Crowd::start(&client, to, 16, 15);
    crowd.wait_for_more(100)?;
    for _ in 0..run.count(5, 1) {
        for (at, container) in site.overlay.containers.iter().enumerate() {
            let (name, host) = (container.name.as_str(), host_of(&container.name));
            lab.ctl_ok(host, &["instance", "drain", name])?;
            // The instance may stop once the other hosts know of the drain and its connections have ended.
            wait_for("the instance to be idle", LIMIT, || {
                let is_idle = |host| {
                    let service = service(lab, host, "web").ok()?;
                    let own = service["instances"].as_array()?.iter().find(|it| it["id"] == name)?.clone();
                    (own["draining"] == true && own["active"] == 0).then_some(())
                };
                is_idle("h1").and(is_idle("h2"))
            })?;
            drop(servers[at].take());
            crowd.wait_for_more(50)?;
            servers[at] = Some(Named::slow(container, ANSWER)?);
            lab.ctl_ok(host, &["instance", "drain", name, "--undo"])?;
            wait_for("the instance to be back", LIMIT, || {
                let all = |host| (usable(&service(lab, host, "web").ok()?) == 4).then_some(());
                all("h1").and(all("h2"))
            })?;
        }
    }
    let met = crowd.finish()?;
    ensure!(met.answers.len() == 4, "not every instance answered: {:?}", met.answers);
    Ok(vec![errors(&format!("{} questions while every instance is replaced", met.connects.len()), &met)])
}
