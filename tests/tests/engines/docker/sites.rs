//! Sites that labels claim, and a rolling `docker stop` behind them.

use anyhow::{Result, ensure};
use overlay_netns_harness::wait_for;
use overlay_tests::sites::connect;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use super::engine::{DRIVER, Docker};
use super::{LIMIT, nothing_left, overlay};

/// A server that closes its port at once when it is stopped, and only finishes the requests that it has.
const SERVER: &str = "trap 'kill $!; sleep 1; exit' TERM; httpd -f -p 8080 -h / & wait";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn labels_claim_a_delegated_name_and_a_rolling_stop_fails_no_request() -> Result<()> {
    let Some(overlay) = overlay() else { return Ok(()) };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let dockers = [Docker::started(lab, "h1"), Docker::started(lab, "h2")];
    let start = |docker: &Docker<'_>, name: &str, service: &str| {
        let labels = [format!("name={service}"), "port=8080".to_owned(), "host=blog.apps.test".to_owned()]
            .map(|it| format!("--label=overlay.service.{it}"));
        let words = [
            "docker",
            "run",
            "-d",
            "--name",
            name,
            "--network",
            "front",
            &labels[0],
            &labels[1],
            &labels[2],
            "box",
            "sh",
            "-c",
            SERVER,
        ];
        assert!(docker.command(&words).output().unwrap().status.success());
    };
    for (docker, name) in dockers.iter().zip(["blog1", "blog2"]) {
        docker.run(&format!("network create {DRIVER} front"));
        start(docker, name, "blog");
    }
    lab.ctl_ok("h1", &["proxy", "add", "edge", "--hosts", "h1"])?;
    let proxy = lab.start_proxy("h1", &[])?;
    let (client, address) = (lab.host("h2")?.view(), lab.host("h1")?.underlay_v4().to_string());
    let get = || connect(client, &address, 80)?.ask("GET blog.apps.test/page", &[]);
    let refusal = |part: &str| {
        let is_shown = || {
            lab.status("h2")
                .ok()?
                .problems
                .into_iter()
                .find(|it| it.code == "SITE_CLAIM_REFUSED" && format!("{it:?}").contains(part))
        };
        wait_for(&format!("a refusal with {part}"), LIMIT, is_shown)
    };
    refusal("site allow")?;
    assert_eq!(get()?.verdict(), (404, "no_site"));
    lab.ctl_ok("h1", &["site", "allow", "*.apps.test", "--hosts", "h1,h2"])?;
    let has_instances = |count: u64| {
        let is_so = || {
            (lab.ctl_json("h1", &["site", "show", "blog.apps.test"]).ok()?["site"]["instances"] == count).then_some(())
        };
        wait_for("the instances", LIMIT, is_so).map(drop).map_err(anyhow::Error::from)
    };
    has_instances(2)?;
    wait_for("the site", LIMIT, || get().ok().filter(|it| it.body == b"the page"))?;
    start(&dockers[1], "rival", "attic");
    refusal("attic")?;
    assert_eq!(lab.ctl_json("h1", &["site", "show", "blog.apps.test"])?["site"]["to"][0], "blog");
    dockers[1].run("rm -f rival");

    let is_over = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let asking = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                let answer = get()?;
                ensure!(answer.body == b"the page", "{}", answer.head);
                std::thread::sleep(std::time::Duration::from_millis(2));
            }
            Ok(())
        });
        let rolled = dockers.iter().zip(["blog1", "blog2"]).try_for_each(|(docker, name)| {
            ensure!(docker.output(&format!("stop {name}")).status.success());
            has_instances(1)?;
            ensure!(docker.output(&format!("start {name}")).status.success());
            has_instances(2)
        });
        is_over.store(true, Relaxed);
        rolled.and(asking.join().unwrap())
    })?;

    for (docker, name) in dockers.iter().zip(["blog1", "blog2"]) {
        docker.run(&format!("rm -f {name}"));
        docker.run("network rm front");
    }
    wait_for("the site to end with its containers", LIMIT, || get().ok().filter(|it| it.status() == 404))?;
    lab.ctl_ok("h1", &["site", "disallow", "*.apps.test"])?;
    lab.ctl_ok("h1", &["proxy", "rm", "edge"])?;
    wait_for("the proxy to end", LIMIT, || proxy.pids().is_empty().then_some(()))?;
    lab.ctl_ok("h1", &["endpoint", "rm", "overlay-proxy"])?;
    ["h1", "h2"].iter().for_each(|host| nothing_left(&overlay, host));
    Ok(())
}

const ONE_LABEL: &str = r#"
services:
  web:
    image: box
    command: httpd -f -p 8080 -h /
    expose: ["8080", "53/udp"]
    labels: { overlay.service.host: one.apps.test }
networks:
  default: { driver: overlayd, ipam: { driver: overlayd } }
"#;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_label_makes_a_site_of_replicas_and_status_asks_for_an_unclear_port() -> Result<()> {
    let Some(overlay) = overlay() else { return Ok(()) };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let docker = Docker::started(lab, "h1");
    let file = "/run/one-label.yml";
    std::fs::write(lab.host("h1")?.path(file), ONE_LABEL)?;
    let compose = |words: &str| {
        let mut command = docker.command(&["docker-compose", "-p", "blog", "-f", file]);
        let output = command.args(words.split(' ')).output().unwrap();
        assert!(output.status.success(), "{words}: {}", String::from_utf8_lossy(&output.stderr));
    };
    lab.ctl_ok("h1", &["proxy", "add", "edge", "--hosts", "h1"])?;
    lab.ctl_ok("h1", &["site", "allow", "*.apps.test", "--hosts", "h1"])?;
    let proxy = lab.start_proxy("h1", &[])?;

    // The one-off comes first and listens, so it would be counted below.
    compose("run -d --name once web");
    compose("up -d --scale web=2");
    let plain = "--network blog_default --label overlay.service.host=plain.apps.test";
    let moved = "--label overlay.service.timeout=5m --label traefik.http.routers.a.middlewares=auth@file";
    docker.start("plain", &format!("{plain} {moved} -p 8099:81"), "httpd -f -p 81 -h /");
    docker.start("unclear", &format!("{plain} --expose 81 --expose 82"), "httpd -f -p 81 -h /");
    wait_for("the advice", LIMIT, || {
        let status = format!("{:?}", lab.status("h1").ok()?);
        status.contains("(81, 82), so add the label overlay.service.port=").then_some(())
    })?;

    let client = lab.host("h2")?.view();
    let address = lab.host("h1")?.underlay_v4().to_string();
    wait_for("the site with Traefik's login to be closed", LIMIT, || {
        let response = connect(client, &address, 80).ok()?.ask("GET plain.apps.test/page", &[]).ok()?;
        (response.verdict() == (403, "closed")).then_some(())
    })?;
    let closed = lab.status("h1")?.problems.into_iter().find(|problem| problem.code == "SITE_CLOSED");
    assert!(closed.is_some_and(|problem| problem.why.contains("auth@file")));
    lab.ctl_ok("h1", &["site", "allow", "plain.apps.test", "--hosts", "h1", "--set", "sources=0.0.0.0/0"])?;

    for (site, service, instances) in [("plain.apps.test", "plain-apps-test", 1), ("one.apps.test", "blog-web", 2)] {
        let get = || connect(client, &address, 80)?.ask(&format!("GET {site}/page"), &[]);
        wait_for(site, LIMIT, || get().ok().filter(|response| response.body == b"the page"))?;
        wait_for("the instances", LIMIT, || {
            let shown = lab.ctl_json("h1", &["site", "show", site]).ok()?;
            (shown["site"]["to"][0] == service && shown["site"]["instances"] == instances).then_some(())
        })?;
    }

    docker.run("rm -f once plain unclear");
    compose("down -t 0");
    lab.ctl_ok("h1", &["site", "disallow", "*.apps.test"])?;
    lab.ctl_ok("h1", &["site", "disallow", "plain.apps.test"])?;
    lab.ctl_ok("h1", &["proxy", "rm", "edge"])?;
    wait_for("the proxy to end", LIMIT, || proxy.pids().is_empty().then_some(()))?;
    lab.ctl_ok("h1", &["endpoint", "rm", "overlay-proxy"])?;
    nothing_left(&overlay, "h1");
    Ok(())
}
