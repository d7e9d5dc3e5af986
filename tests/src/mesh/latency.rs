//! The time of a request on a kept connection between two hosts, over WireGuard.
//!
//! The ways are measured in turns, and ratios are taken within each turn. The Envoy sidecars only forward, without TLS or policy.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Container, tools, wait_for};
use serde_json::{Value, json};
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Instant;

use super::clients::{call, is_proxied};
use super::cluster::{HOSTS, Mesh};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;
use crate::sites::{Backend, Helper, Wire};

const WAYS: [&str; 4] = ["without the mesh", "in the mesh", "with a rule about requests too", "through two Envoys"];
/// The requests of one way in one turn.
const TURN: usize = 200;
const BODY_BYTES: usize = 1024;

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let mesh = Mesh::start(&lab_name("ml"), run.binaries.clone(), "wireguard")?;
    let [[client, _], [server, _]] = &mesh.containers;
    let (mut ways, mut backends) = (Vec::new(), Vec::new());
    for name in ["plain", "routed", "checked"] {
        ways.push(mesh.service(name)?[0]);
        backends.push(mesh.backend(server, name)?);
    }
    let port = backends[2].address.port();
    mesh.own_policy(&HOSTS, &format!("allow tcp/{port} from role=web to service:checked http GET,HEAD /items"))?;
    mesh.apply("[service.routed]\n[service.checked]")?;

    let on_loopback = || SocketAddr::from((Ipv4Addr::LOCALHOST, mesh.fresh_port()));
    let (outbound, inbound) = (on_loopback(), SocketAddr::from((server.v4, mesh.fresh_port())));
    backends.push(Backend::start(server.view.namespace(), on_loopback(), "behind-envoy".into())?);
    let _sidecars = [sidecar(&mesh, server, inbound, backends[3].address)?, sidecar(&mesh, client, outbound, inbound)?];
    ways.push(outbound);

    let mut wires = ways.iter().map(|to| call(&client.view, *to)).collect::<Result<Vec<_>>>()?;
    ensure!(!is_proxied(&mut wires[0])? && is_proxied(&mut wires[1])?, "the switch is not active");
    ensure!(wires[2].ask("DELETE api/items", &[])?.status() == 403, "the rule is not active");
    backends.iter().for_each(|backend| backend.say("x".repeat(BODY_BYTES)));
    let mut turns = [const { Vec::new() }; WAYS.len()];
    for turn in 0..run.count(60, 2) as usize {
        for way in (0..WAYS.len()).map(|step| (turn + step) % WAYS.len()) {
            turns[way].push(median_us(&mut wires[way]).context(WAYS[way])?);
        }
    }
    let time = |way: usize| Figure::new(WAYS[way], percentile(&mut turns[way].clone(), 0.5), "us", Bound::None);
    let ratio = |(way, other, bound): (usize, usize, Bound)| {
        let mut ratios: Vec<f64> = turns[way].iter().zip(&turns[other]).map(|(a, b)| a / b).collect();
        Figure::rate(format!("{} / {}", WAYS[way], WAYS[other]), percentile(&mut ratios, 0.5), "times", bound)
    };
    let judged = [(1, 0, Bound::AtMost(2.5)), (1, 3, Bound::AtMost(1.0))];
    let told = [(2, 0), (2, 3), (3, 0)].map(|(way, other)| (way, other, Bound::None));
    Ok((0..WAYS.len()).map(time).chain(judged.into_iter().chain(told).map(ratio)).collect())
}

fn median_us(wire: &mut Wire) -> Result<f64> {
    let mut times = Vec::new();
    for _ in 0..TURN {
        let began = Instant::now();
        let answer = wire.send("GET /items/1 HTTP/1.1\r\nHost: api\r\nUser-Agent: soak\r\nAccept: */*\r\n\r\n")?;
        times.push(began.elapsed().as_secs_f64() * 1e6);
        ensure!(answer.status() == 200 && answer.body.len() == BODY_BYTES, "{}", answer.head);
    }
    Ok(percentile(&mut times, 0.5))
}

/// Starts an Envoy in a container, and waits until it forwards requests from one address to the other.
fn sidecar(mesh: &Mesh, container: &Container, from: SocketAddr, to: SocketAddr) -> Result<Helper> {
    let typed = |kind: &str, mut fields: Value| {
        fields["@type"] = format!("type.googleapis.com/envoy.extensions.filters.{kind}").into();
        json!([{ "name": kind, "typed_config": fields }])
    };
    let at = |it: SocketAddr| json!({ "socket_address": { "address": it.ip(), "port_value": it.port() } });
    let route = json!({ "match": { "prefix": "/" }, "route": { "cluster": "next" } });
    let manager = json!({
        "stat_prefix": "sidecar", "generate_request_id": false,
        "route_config": { "virtual_hosts": [{ "name": "all", "domains": ["*"], "routes": [route] }] },
        "http_filters": typed("http.router.v3.Router", json!({})),
    });
    let filters = typed("network.http_connection_manager.v3.HttpConnectionManager", manager);
    let endpoints = json!([{ "lb_endpoints": [{ "endpoint": { "address": at(to) } }] }]);
    let resources = json!({
        "listeners": [{ "address": at(from), "filter_chains": [{ "filters": filters }] }],
        "clusters": [{ "name": "next", "load_assignment": { "cluster_name": "next", "endpoints": endpoints } }],
    });
    let file = mesh.write("json", &json!({ "static_resources": resources }).to_string())?;
    let program = tools::envoy()?.display().to_string();
    let argv = [&program, "--concurrency", "1", "--disable-hot-restart", "-l", "error", "-c", &file];
    let envoy = Helper::spawn(&container.view, &argv, mesh.fresh_file("log"))?;
    let forwards = || call(&container.view, from).ok()?.ask("GET api", &[]).ok().filter(|it| it.status() == 200);
    wait_for("Envoy to forward", MAX_WAIT, forwards).with_context(|| envoy.logged())?;
    Ok(envoy)
}
