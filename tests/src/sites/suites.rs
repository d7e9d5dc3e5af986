//! Other projects' test suites, run through the proxy.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{netns, tools, wait_for};
use serde_json::{Value, json};

use super::edge::{Edge, HOSTS, connect};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;

/// Prints the number of required cache tests, and how many pass in the results of a file.
const COUNT_REQUIRED: &str = "
import fs from 'fs'
const [suite, file] = process.argv.slice(1)
const groups = (await import(`${suite}/tests/index.mjs`)).default
const results = JSON.parse(fs.readFileSync(file))
const all = groups.flatMap(group => group.tests)
const passes = id => results[id] === true && (all.find(test => test.id === id).depends_on ?? []).every(passes)
const required = all.filter(test => (test.kind ?? 'required') === 'required' && !test.browser_only)
console.error(required.filter(test => !passes(test.id)).map(test => `${test.id}: ${results[test.id]}`).join('\\n'))
console.log(required.length, required.filter(test => passes(test.id)).length)";

/// Runs a program outside, where `NAME` leads to h1, and returns its output whatever its exit code.
fn outside(edge: &Edge, name: &str, script: &str) -> Result<String> {
    edge.write("hosts", &format!("{} {name}\n", HOSTS[0]))?;
    let script = format!("mount --bind hosts /etc/hosts\n{script}");
    let mut command = netns::command(&edge.outside, &["unshare", "--mount", "sh", "-ec", &script])?;
    let output = command.current_dir(edge.directory()).output()?;
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

pub(super) fn h2spec(run: &Run) -> Result<Vec<Figure>> {
    let edge = Edge::start(&lab_name("sh"), run.binaries.clone(), 1)?;
    let backend = edge.backend(0, "web")?;
    backend.say("a short page".to_owned());
    edge.site("h2.test", "to = \"web\"")?;
    edge.certify("h2.test")?;
    let said = outside(
        &edge,
        "h2.test",
        &format!("{} --host h2.test --port 443 --tls --insecure --timeout 20", tools::h2spec()?.display()),
    )?;
    let counts: Vec<f64> =
        said.lines().last().unwrap_or_default().split(' ').filter_map(|word| word.parse().ok()).collect();
    let [all, passed, ..] = counts[..] else { anyhow::bail!("h2spec has no result:\n{said}") };
    said.split("Failures:").skip(1).for_each(|failures| eprintln!("{failures}"));
    Ok(vec![
        Figure::new("cases of h2spec", all, "", Bound::AtLeast(145.0)),
        Figure::new("of those, not passed", all - passed, "", Bound::AtMost(0.0)),
    ])
}

pub(super) fn autobahn(run: &Run) -> Result<Vec<Figure>> {
    let (edge, wstest) =
        (Edge::start(&lab_name("sw"), run.binaries.clone(), 1)?, tools::autobahn()?.display().to_string());
    // The echo server insists on its own port in `Host`.
    let _server = edge.serve(1, ("echo", 80), &[&wstest, "-m", "echoserver", "-w", "ws://echo.test:80", "-u", "0"])?;
    edge.site("echo.test", "to = \"echo\"")?;
    let cases: Vec<String> = (1..=7).map(|group| format!("{group}.*")).collect();
    let servers = json!([{ "agent": "proxy", "url": "ws://echo.test:80" }]);
    edge.write("cases.json", &json!({ "outdir": "report", "servers": servers, "cases": cases }).to_string())?;
    let said = outside(&edge, "echo.test", &format!("{wstest} -m fuzzingclient -s cases.json"))?;
    let report: Value =
        serde_json::from_slice(&std::fs::read(edge.directory().join("report/index.json")).context(said)?)?;
    let cases = report["proxy"].as_object().context("the report has no cases")?;
    let is_fine = |verdict: &Value| matches!(verdict.as_str(), Some("OK" | "INFORMATIONAL" | "NON-STRICT"));
    let failed = cases.iter().filter(|(_, case)| !is_fine(&case["behavior"]) || !is_fine(&case["behaviorClose"]));
    Ok(vec![
        Figure::new("cases of Autobahn's groups 1 to 7", cases.len() as f64, "", Bound::AtLeast(240.0)),
        Figure::new(
            "of those, failed",
            failed.inspect(|case| eprintln!("{case:?}")).count() as f64,
            "",
            Bound::AtMost(0.0),
        ),
        Figure::new(
            "of those, passed but not strictly",
            cases.values().filter(|it| it["behavior"] == "NON-STRICT").count() as f64,
            "",
            Bound::None,
        ),
    ])
}

pub(super) fn cache(run: &Run) -> Result<Vec<Figure>> {
    let (edge, (node, suite)) = (Edge::start(&lab_name("sk"), run.binaries.clone(), 1)?, tools::cache_tests()?);
    let (node, suite) = (node.display().to_string(), suite.display().to_string());
    let server = format!(
        "cd {suite}; npm_config_protocol=http npm_config_port=8000 npm_config_pidfile=/dev/null exec {node} server/server.mjs"
    );
    let _server = edge.serve(0, ("origin", 8000), &["sh", "-ec", &server])?;
    edge.site("cache.test", "to = \"origin\"\ncache = true")?;
    let (host, origin) = (edge.lab().host("h1")?.view(), edge.overlay.containers[0].v4);
    let directory = edge.directory().display();
    let config = edge.write("nginx.conf", &format!(
        "daemon off; master_process off; pid nginx.pid; events {{}}
         http {{ access_log off; proxy_cache_path {directory}/cache keys_zone=all:8m; proxy_temp_path {directory}/temp;
            server {{ listen 8080; location / {{ proxy_pass http://{origin}:8000; proxy_http_version 1.1; proxy_cache all; proxy_cache_revalidate on; }} }} }}"
    ))?;
    std::fs::create_dir_all(edge.lab().host("h1")?.path("/var/lib/nginx"))?;
    let nginx = edge.spawn(host, &["nginx", "-e", "stderr", "-p", ".", "-c", &config])?;
    wait_for("nginx", MAX_WAIT, || connect(&edge.outside, HOSTS[0], 8080).ok()).with_context(|| nginx.logged())?;
    let count = edge.write("count.mjs", COUNT_REQUIRED)?;
    let passed = |port: u16| {
        let script = format!(
            "(cd {suite}; npm_config_base=http://cache.test:{port} npm_package_config_id= {node} --no-warnings cli.mjs) > results.json
             {node} --input-type=module --eval \"$(cat {count})\" {suite} results.json"
        );
        let counts: Vec<f64> =
            outside(&edge, "cache.test", &script)?.split_whitespace().map(str::parse).collect::<Result<_, _>>()?;
        ensure!(counts.len() == 2 && counts[1] > 0.0, "the suite did not run at port {port}");
        Ok((counts[0], counts[1]))
    };
    let ((required, theirs), (_, ours)) = (passed(8080)?, passed(80)?);
    Ok(vec![
        Figure::new("required tests of http-cache-tests", required, "", Bound::None),
        Figure::new("of those, passed by nginx", theirs, "", Bound::None),
        Figure::new("of those, passed by overlay-proxy", ours, "", Bound::AtLeast(theirs)),
    ])
}
