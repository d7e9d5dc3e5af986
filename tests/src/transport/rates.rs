//! The rate of one stream of HTTP/2 at a distance, where the windows of flow control decide it.
//!
//! Every stream has a new connection. The ways take turns, and ratios are taken within each turn.

use anyhow::{Context as _, Result};
use overlay_netns_harness::packages::conda_program;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{run_in, tools, wait_for};
use serde_json::json;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use super::testbed::{Testbed, WEB_PORT};
use crate::containers::percentile;
use crate::figures::{Bound, Figure, Run};
use crate::sites::Helper;

const ROUND_TRIP: Duration = Duration::from_millis(100);
const TURNS: u64 = 5;
const UPLOAD_BYTES: usize = 20 << 20;
const TRAEFIK_PORT: u16 = 8443;
const GRPC_PORT: u16 = 7001;
/// A rule about requests covers this port, so its streams pass the proxies of both hosts.
const GUARDED_GRPC_PORT: u16 = 7002;

/// One way to the server.
struct Way {
    name: &'static str,
    address: SocketAddr,
}

pub(super) fn upload(run: &Run) -> Result<Vec<Figure>> {
    let testbed = Testbed::start(run, ROUND_TRIP)?;
    let mesh = &testbed.mesh;
    let _server = testbed.start_web()?;
    testbed.add_service("web", testbed.near(), WEB_PORT)?;

    let certificate = mesh.lab.add_certificate("h1", "web", "web.test")?;
    mesh.apply("[site.'web.test']\nto = 'web'")?;
    let _traefik = start_traefik(&testbed, &certificate)?;

    let host = testbed.site_address.ip();
    let ways = [
        Way { name: "through Traefik", address: (host, TRAEFIK_PORT).into() },
        Way { name: "through a site", address: (host, 443).into() },
    ];
    let small_file = mesh.write("bin", "x")?;
    for way in &ways {
        let is_served = || put(&testbed, way.address, &small_file).ok();
        wait_for(&format!("an upload {}", way.name), MAX_WAIT, is_served)?;
    }

    let file = mesh.write("bin", &"x".repeat(UPLOAD_BYTES))?;
    compare(run, "upload", &ways, Bound::AtLeast(1.0), |address| put(&testbed, address, &file))
}

pub(super) fn grpc(run: &Run) -> Result<Vec<Figure>> {
    let python = tools::grpc()?.display().to_string();
    let testbed = Testbed::start(run, ROUND_TRIP)?;
    let script = testbed.mesh.write("py", include_str!("grpc_stream.py"))?;
    let far = testbed.far();
    let line = format!("{python} {script} serve {GRPC_PORT} {GUARDED_GRPC_PORT}");
    let _server = testbed.start_server(far, GUARDED_GRPC_PORT, &line)?;

    let ways = [
        Way { name: "without the mesh", address: testbed.add_service("plain", far, GRPC_PORT)? },
        Way { name: "in the mesh", address: testbed.add_service("meshed", far, GRPC_PORT)? },
        Way { name: "through both hosts' proxies", address: testbed.add_service("guarded", far, GUARDED_GRPC_PORT)? },
    ];
    let rule = format!("allow tcp/{GUARDED_GRPC_PORT} from any to service:guarded http POST");
    testbed.mesh.own_policy(&["h2"], &rule)?;
    testbed.mesh.apply("[service.meshed]\n[service.guarded]")?;

    let mut figures = Vec::new();
    for direction in ["upload", "download"] {
        let stream = |address: SocketAddr| {
            let output = run_in(&testbed.near().view, &[&python, &script, direction, &address.to_string()])?;
            Ok(output.trim().parse()?)
        };
        figures.extend(compare(run, &format!("gRPC {direction}"), &ways, Bound::AtLeast(0.8), stream)?);
    }
    Ok(figures)
}

/// Reports the median rate of each way, and judges the others against the first. `measure` returns bytes per second.
fn compare(
    run: &Run,
    subject: &str,
    ways: &[Way],
    bound: Bound,
    measure: impl Fn(SocketAddr) -> Result<f64>,
) -> Result<Vec<Figure>> {
    let mut turns = Vec::new();
    for _ in 0..run.count(TURNS, 1) {
        turns.push(ways.iter().map(|way| measure(way.address)).collect::<Result<Vec<_>>>()?);
    }

    let mut figures = Vec::new();
    for (index, way) in ways.iter().enumerate() {
        let title = format!("{subject} {}", way.name);
        let mut rates: Vec<_> = turns.iter().map(|turn| turn[index] / 1e6).collect();
        figures.push(Figure::rate(&title, percentile(&mut rates, 0.5), "MB/s", Bound::None));

        if index > 0 {
            let title = format!("{title}, against one {}", ways[0].name);
            let mut ratios: Vec<_> = turns.iter().map(|turn| turn[index] / turn[0]).collect();
            figures.push(Figure::rate(title, percentile(&mut ratios, 0.5), "times", bound));
        }
    }
    Ok(figures)
}

/// Uploads a file from h2, and returns the bytes per second.
fn put(testbed: &Testbed, address: SocketAddr, file: &str) -> Result<f64> {
    let line = format!(
        "curl -sS --insecure --http2 --noproxy * --max-time 120 --connect-to ::{address} --upload-file {file} \
         --write-out %{{http_version}},%{{http_code}},%{{speed_upload}} https://web.test/file"
    );
    let output = run_in(&testbed.mesh.lab.view("h2")?, &line.split_whitespace().collect::<Vec<_>>())?;

    let rate = output.strip_prefix("2,200,").with_context(|| format!("no 200 over HTTP/2 from {address}: {output}"))?;
    Ok(rate.trim().parse()?)
}

/// Starts Traefik on h1 with its defaults, before the same server as the site.
fn start_traefik(testbed: &Testbed, certificate: &Path) -> Result<Helper> {
    let router = json!({ "rule": "Host(`web.test`)", "service": "web", "tls": {} });
    let server = json!({ "url": format!("http://{}:{WEB_PORT}", testbed.near().v4) });
    let files = json!({
        "certFile": std::fs::read_to_string(certificate)?,
        "keyFile": std::fs::read_to_string(certificate.with_extension("key"))?,
    });
    let routes = json!({
        "http": { "routers": { "web": router }, "services": { "web": { "loadBalancer": { "servers": [server] } } } },
        "tls": { "certificates": [files] },
    });

    let line = format!(
        "{} --global.checknewversion=false --global.sendanonymoususage=false --providers.file.filename={} \
         --entrypoints.https.address=:{TRAEFIK_PORT}",
        conda_program("traefik", "3.7.1")?.display(),
        testbed.mesh.write("yml", &routes.to_string())?,
    );
    testbed.spawn(&testbed.mesh.lab.view("h1")?, &line)
}
