//! Waiting for changes: who watches a part is told of its changes, soon, all of them and no others, also over restarts.

use overlay_netns_harness::timing::{self, within};
use overlay_netns_harness::{Lab, wait_for};
use overlay_tests::can_have;
use overlay_tests::http::{connect_many, waiting};
use std::collections::HashMap;
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::discovery::{LIMIT, SERVER, ask, connect, deregister, get, overlay, put, register};

/// One more change of a service.
fn weigh(lab: &Lab, id: &str, weight: usize) {
    put(lab, &format!("/v1/overlay/instances/{id}/weight"), &format!("{{\"weight\":{}}}", weight % 200 + 1));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_number_never_stands_for_two_answers_and_no_end_state_is_missed() {
    const CHANGES: usize = 1000;
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let number = |id: usize| format!(r#"{{"Name":"busy","ID":"busy-{id}","Port":8{id}}}"#);
    (1..=3).for_each(|id| register(lab, &number(id)));
    let is_done = AtomicBool::new(false);
    let watch = |path: &str| {
        let (mut seen, mut last) = (HashMap::<u64, String>::new(), get(lab, "h1", path));
        loop {
            // Read before the question: what is answered then has every change.
            let was_done = is_done.load(Relaxed);
            let answer = get(lab, "h1", &format!("{path}?index={}&wait=500ms", last.index));
            assert!(answer.index >= last.index, "{} after {}", answer.index, last.index);
            let before = seen.insert(answer.index, answer.body.clone());
            assert!(before.is_none_or(|before| before == answer.body), "two answers with {}", answer.index);
            let is_last = was_done && answer.index == last.index;
            last = answer;
            if is_last {
                return (last, seen);
            }
        }
    };
    let paths = ["/v1/health/service/busy", "/v1/catalog/service/busy", "/v1/health/state/any"];
    std::thread::scope(|scope| {
        let watchers = paths.map(|path| scope.spawn(move || watch(path)));
        for change in 0..CHANGES {
            match change % 20 {
                // One comes and goes.
                5 => deregister(lab, "busy-2"),
                15 => register(lab, &number(2)),
                _ => weigh(lab, "busy-1", change),
            }
        }
        is_done.store(true, Relaxed);
        let heard = watchers.map(|watcher| watcher.join().unwrap());
        for (path, (last, seen)) in paths.into_iter().zip(&heard) {
            assert!(seen.len() > 10, "{path}: {} answers", seen.len());
            assert_eq!(last.body, get(lab, "h1", path).body, "{path}");
        }
        // Of one state both kinds of answer have the same instances in the same order.
        let ids = |body: &str, at: &str| {
            let list: Vec<serde_json::Value> = serde_json::from_str(body).unwrap();
            list.iter().map(|entry| entry.pointer(at).unwrap().as_str().unwrap().to_owned()).collect::<Vec<_>>()
        };
        let [(_, health), (_, catalogue), _] = &heard;
        let pairs: Vec<_> = health.iter().filter_map(|(index, body)| Some((body, catalogue.get(index)?))).collect();
        assert!(pairs.len() > 10, "{} pairs", pairs.len());
        for (health, catalogue) in pairs {
            assert_eq!(ids(health, "/Service/ID"), ids(catalogue, "/ServiceID"));
        }
    });
    let weight = get(lab, "h1", paths[0]).json()[0]["Service"]["Weights"]["Passing"].as_u64();
    assert_eq!(weight, Some(((CHANGES - 1) % 200 + 1) as u64));
    (1..=3).for_each(|id| deregister(lab, &format!("busy-{id}")));
}

/// Ends the daemon of `h1` in some way, and starts it again.
fn restart(lab: &Lab, way: fn(&Lab, &str) -> anyhow::Result<std::process::ExitStatus>) {
    way(lab, "h1").unwrap();
    lab.start_daemon("h1").unwrap();
    wait_for("the server", LIMIT, || connect(lab, "h1").ok()).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn numbers_grow_over_restarts_and_registrations_stay() {
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    register(lab, r#"{"Name":"kept","Port":80}"#);
    let path = "/v1/health/service/kept";
    let mut before = get(lab, "h1", path);
    for way in [Lab::kill_daemon, Lab::stop_daemon] {
        restart(lab, way);
        // Who asks with the number of an earlier run is answered at once.
        let start = Instant::now();
        let after = get(lab, "h1", &format!("{path}?index={}&wait=60s", before.index));
        within("an answer to the number of an earlier run", Duration::from_secs(30), start.elapsed());
        assert!(after.index > before.index, "{} after {}", after.index, before.index);
        let is_there = || (get(lab, "h1", path).json()[0]["Service"]["ID"] == "kept").then_some(());
        wait_for("the registration", LIMIT, is_there).unwrap();
        before = get(lab, "h1", path);
    }
    lab.wait_ready(LIMIT).unwrap();
    deregister(lab, "kept");
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn one_more_than_may_wait_is_refused_and_others_are_served() {
    const MAX_COUNT: usize = 16_384;
    // Both ends are on this machine.
    let files = std::fs::read_to_string("/proc/self/limits").unwrap();
    let files = files.lines().find_map(|line| line.strip_prefix("Max open files")).unwrap();
    let files: usize = files.split_whitespace().next().unwrap().parse().unwrap_or(usize::MAX);
    let enough =
        if files > MAX_COUNT * 8 / 7 + 100 { Ok(()) } else { Err(anyhow::anyhow!("only {files} files may be open")) };
    if can_have("discovery", enough).is_none() {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let path = "/v1/kv/none?index=1&wait=10m";
    let mut watchers = Vec::new();
    // A few at a time: the server closes a connection that stays silent while thousands of others are opened.
    while watchers.len() < MAX_COUNT {
        for mut stream in connect_many(lab, "h1", 64).unwrap() {
            write!(stream, "GET {path} HTTP/1.1\r\nHost: {SERVER}\r\n\r\n").unwrap();
            watchers.push(stream);
        }
    }
    wait_for("all to wait", LIMIT * 2, || (waiting(lab, "h1").unwrap() == MAX_COUNT).then_some(())).unwrap();
    assert_eq!(get(lab, "h1", path).status, 429);
    assert_eq!(get(lab, "h1", "/v1/catalog/nodes").status, 200);
    watchers.pop();
    wait_for("a place", LIMIT, || (waiting(lab, "h1").unwrap() == MAX_COUNT - 1).then_some(())).unwrap();
    assert_eq!(get(lab, "h1", "/v1/kv/none?index=1&wait=1ms").status, 404);
    drop(watchers);
    wait_for("the places to be free", LIMIT, || (waiting(lab, "h1").unwrap() == 0).then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daemon_that_starts_anew_never_says_that_others_have_nothing() {
    /// How long a new daemon holds back its answers: `LISTENING_TIME` in `libs/director/src/director.rs`.
    const LISTENING_TIME: Duration = Duration::from_secs(5);
    let Some(overlay) = overlay() else { return };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let body = r#"{"Name":"steady","Port":80}"#;
    assert_eq!(ask(lab, "h2", "PUT", "/v1/agent/service/register", body).status, 200);
    let path = "/v1/health/service/steady?passing";
    wait_for("the instance", LIMIT, || (get(lab, "h1", path).body != "[]").then_some(())).unwrap();
    for way in [Lab::kill_daemon, Lab::stop_daemon] {
        let began = Instant::now();
        restart(lab, way);
        for path in [path, "/v1/catalog/service/steady", "/v1/sd/prometheus?service=steady"] {
            let is_listed = get(lab, "h1", path).body != "[]";
            assert!(is_listed || !timing::in_time("hearing of h2", LISTENING_TIME, began.elapsed()), "{path}");
        }
    }
    lab.wait_ready(LIMIT).unwrap();
    assert_eq!(ask(lab, "h2", "PUT", "/v1/agent/service/deregister/steady", "").status, 200);
}
