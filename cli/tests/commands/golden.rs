//! Compares tables and JSON with the files in `tests/golden`. `UPDATE_GOLDEN=1 cargo lab test cli` regenerates
//! them.

use std::path::Path;

use crate::answers;
use crate::support::{Answer, Daemon, code, stderr, stdout};

/// Name, arguments, exit code.
const CASES: &[(&str, &[&str], i32)] = &[
    ("status", &["status"], 0),
    ("status-problems", &["status", "--problems", "--check"], 10),
    ("peer-list", &["peer", "list"], 0),
    ("peer-show", &["peer", "show", "old-router"], 0),
    ("route-list", &["route", "list"], 0),
    ("route-get", &["route", "get", "10.42.2.9"], 0),
    ("route-add", &["route", "add", "192.168.7.0/24"], 0),
    ("route-why", &["route", "why", "10.42.2.9"], 0),
    ("policy-show", &["policy", "show"], 0),
    ("policy-status", &["policy", "status"], 0),
    ("policy-confirm", &["policy", "confirm"], 10),
    ("policy-rollback", &["policy", "rollback", "6", "--confirm", "5m"], 10),
    ("policy-diff", &["policy", "diff"], 0),
    ("policy-test", &["policy", "test", "--local", "10.42.1.5", "10.42.2.7", "tcp/22"], 20),
    ("trace", &["trace", "10.42.1.5", "10.42.2.7", "--port", "443"], 0),
    ("trace-denied", &["trace", "10.42.1.5", "10.42.2.7", "--port", "22"], 20),
    ("trace-why-not", &["trace", "10.42.1.5", "10.42.2.7", "--port", "22", "--why-not"], 20),
    ("kubernetes-status", &["kubernetes", "status"], 0),
    ("edge-list", &["edge", "list"], 0),
    ("edge-show", &["edge", "show", "192.0.2.90"], 0),
    ("egress-list", &["egress", "list"], 0),
    ("egress-show", &["egress", "show", "mail"], 0),
    ("changes-lost", &["changes", "lost"], 0),
    ("changes-accept", &["changes", "accept", "policy", "web"], 0),
    ("changes-restore", &["changes", "restore", "111111111111"], 0),
    ("limit-list", &["limit", "list"], 0),
    ("flow-list", &["flow", "list", "--port", "443"], 0),
    ("endpoint-list", &["endpoint", "list"], 0),
    ("dns-status", &["dns", "status"], 0),
    ("dns-name", &["dns", "name", "web", "www", "shop"], 0),
    ("nat-list", &["nat", "list"], 0),
    ("nat-publish", &["nat", "publish", "8443", "10.42.2.4:80"], 0),
    ("nat-unpublish", &["nat", "unpublish", "8080/tcp"], 0),
    ("network-list", &["network", "list"], 0),
    ("network-show", &["network", "show", "shop"], 0),
    ("network-create", &["network", "create", "shop", "--internal", "--mode", "bridge"], 0),
    ("ipam-show", &["ipam", "show"], 0),
    ("ipam-list", &["ipam", "list"], 0),
    ("ipam-check", &["ipam", "check", "--fix"], 10),
    ("config-show", &["config", "show", "--origin"], 0),
    ("config-diff", &["config", "diff"], 0),
    ("config-reload", &["config", "reload"], 0),
    ("ping", &["ping", "h2", "-c", "3"], 0),
    ("doctor", &["doctor"], 1),
    ("events", &["events", "-f", "-c", "2"], 0),
    ("events-past", &["events", "-c", "2"], 0),
    ("node-list", &["node", "ls"], 0),
    ("node-show", &["node", "show", "h2"], 0),
    ("ca-show", &["ca", "show"], 0),
    ("token-show", &["token", "show", "1112131415161718"], 0),
    ("endpoint-show", &["endpoint", "show", "web"], 0),
    ("limit-show", &["limit", "show", "web"], 0),
    ("nat-show", &["nat", "show", "8080"], 0),
    ("instance-show", &["instance", "show", "web-1"], 0),
    ("check-show", &["check", "show", "web-1:http"], 0),
    ("version", &["version"], 0),
    ("upgrade", &["upgrade"], 0),
    ("init", &["init", "prod", "--pool", "10.42.0.0/16,fd42::/48"], 0),
    ("join", &["join", "OVL1-AAAAAAAA-BBBBBBBB"], 0),
    ("invite", &["-q", "invite", "--uses", "3", "--ttl", "1d", "--label", "role=web"], 0),
    ("token-list", &["token", "list"], 0),
    ("token-revoke", &["token", "revoke", "0102030405060708"], 0),
    ("cert-list", &["cert", "list"], 0),
    ("cert-show", &["cert", "show", "h2"], 0),
    ("cert-revoke", &["cert", "revoke", "h2"], 0),
    ("leave", &["leave"], 0),
    ("peer-rm", &["peer", "rm", "office"], 0),
    ("peer-set", &["peer", "set", "h2", "--set", "encapsulation=gre"], 0),
    ("peer-set", &["peer", "set", "h2", "encapsulation=gre"], 0),
];

/// Cases that bring the daemon's answer with them: name, arguments, exit code, and the answer's JSON.
const CASES_WITH_ANSWER: &[(&str, &[&str], i32, &str)] = &[
    ("flow-kill", &["flow", "kill", "--peer", "h2"], 0, r#"{"killed":{"count":3}}"#),
    ("exposure", &["exposure"], 10, EXPOSURE),
    ("device-list", &["device", "list"], 0, DEVICES),
    ("device-show", &["device", "show", "phone"], 0, DEVICES),
    ("container-list", &["container", "list"], 10, CONTAINERS),
    ("container-list-some", &["container", "list", "--hosts", "h1", "--network", "back"], 0, CONTAINERS),
    ("container-show", &["container", "show", "DB"], 10, CONTAINERS),
    ("container-list-unknown", &["container", "list", "--hosts", "h3"], 10, CONTAINERS),
];

const CONTAINERS: &str = r#"{"containers": {
    "hosts": [{"name": "h1"}, {"name": "h2", "incomplete": "it is down"}, {"name": "h3", "incomplete": "it is down"}],
    "containers": [
        {"host": "h1", "name": "blog", "names": ["blog"], "addresses": ["10.42.1.5"], "networks": ["front"],
         "services": ["blog"], "sites": [], "unserved_sites": ["blog.example.com"], "health": "critical"},
        {"host": "h1", "name": "shop-web-1", "names": ["0123456789ab", "shop-web-1", "web"],
         "addresses": ["10.42.1.4", "10.42.1.70"], "networks": ["back", "front"], "services": ["shop"],
         "sites": ["shop.example.com"], "unserved_sites": [], "health": "passing"},
        {"host": "h2", "name": "shop-db-1", "names": ["db", "shop-db-1"], "addresses": ["10.42.2.70"],
         "networks": ["back"], "services": [], "sites": [], "unserved_sites": [], "health": "unknown"}
]}}"#;

const EXPOSURE: &str = r#"{"exposure": {"notes": [], "unanswered": [{"host": "h3", "why": "it is down"}], "ways": [
    {"openness": "anybody", "kind": "port", "name": "0.0.0.0:8080/tcp", "hosts": ["h1", "h2"], "who": "anybody",
     "leads_to": ["web:80"], "decided_by": ["published by docker"]},
    {"openness": "restricted", "kind": "device", "name": "phone", "hosts": ["h2"], "who": "device:phone",
     "leads_to": ["db"], "traffic": ["tcp/5432"], "decided_by": ["rule 1: allow tcp/5432 from device:phone to app=db"]}
]}}"#;

const DEVICES: &str = r#"{"devices": {"unreadable": [], "devices": [
    {"name": "laptop", "host": "h1", "public_key": "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=",
     "addresses": ["10.42.1.9", "fd42:0:0:1::9"], "networks": ["front", "shop"], "local": true, "state": "connected",
     "endpoint": "192.0.2.7:40000", "last_seen": "2026-11-20T14:31:01.001Z", "rx_bytes": 2048, "tx_bytes": 4096},
    {"name": "phone", "host": "h2", "public_key": "AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=",
     "addresses": ["10.42.2.9"], "expires": "2027-01-31T12:00:00Z", "local": false, "state": "remote"}
]}}"#;

/// Calls `check` with each case and a daemon that answers it.
fn for_each_case(check: impl Fn(&Daemon, &str, &[&str], i32)) {
    let daemon = Daemon::current(answers::answer);
    for &(name, arguments, exit) in CASES {
        check(&daemon, name, arguments, exit);
    }
    for &(name, arguments, exit, json) in CASES_WITH_ANSWER {
        let daemon = Daemon::current(move |_| Ok(vec![serde_json::from_str(json).expect("a response")]));
        check(&daemon, name, arguments, exit);
    }
}

pub(crate) fn compare(file: &str, have: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/golden").join(file);
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::create_dir_all(path.parent().expect("inside a directory")).expect("a directory");
        std::fs::write(&path, have).expect("written");
    }
    let want = std::fs::read_to_string(&path).unwrap_or_else(|error| panic!("{file}: {error}"));
    assert_eq!(have, want, "{file} differs; if that is wanted, UPDATE_GOLDEN=1 writes it anew");
}

/// Replaces the program's own release and commit with a text that never changes.
fn without_own_version(daemon: &Daemon, text: &str) -> String {
    let release = env!("CARGO_PKG_VERSION");
    without_commit(daemon, text)
        .replace(&format!("overlayctl {release} ("), "overlayctl OWN (")
        .replace(&format!("\"version\": \"{release}\""), "\"version\": \"OWN\"")
}

/// Replaces the program's own commit, which `--version` names.
fn without_commit(daemon: &Daemon, text: &str) -> String {
    if !text.contains("protocol") {
        return text.to_owned();
    }
    let version = stdout(&daemon.ctl(&["--version"]));
    match version.trim().strip_suffix(')').and_then(|rest| rest.split_once("(commit ")).expect("a commit").1 {
        "unknown" => text
            .replace("(commit unknown,", "(commit OWN,")
            .replace("\"program\": {\n    \"commit\": null", "\"program\": {\n    \"commit\": \"OWN\""),
        commit => text.replace(commit, "OWN"),
    }
}

#[test]
fn tables_are_as_committed() {
    for_each_case(|daemon, name, arguments, exit| {
        let output = daemon.ctl(arguments);
        assert_eq!((code(&output), stderr(&output).as_str()), (exit, ""), "{name}");
        compare(&format!("{name}.txt"), &without_own_version(daemon, &stdout(&output)));
    });
}

#[test]
fn json_is_as_committed_and_names_its_schema() {
    for_each_case(|daemon, name, arguments, exit| {
        let mut args = vec!["-j"];
        args.extend(arguments);
        let output = daemon.ctl(&args);
        assert_eq!((code(&output), stderr(&output).as_str()), (exit, ""), "{name}");
        let text = stdout(&output);
        let mut objects = 0;
        for object in serde_json::Deserializer::from_str(&text).into_iter::<serde_json::Value>() {
            let object = object.unwrap_or_else(|error| panic!("{name} printed no JSON: {error}\n{text}"));
            let schema = object["schema"].as_str().unwrap_or_default();
            assert!(schema.starts_with("overlay.") && schema.ends_with("/v1"), "{name}: schema `{schema}`");
            objects += 1;
        }
        assert!(objects > 0, "{name} printed nothing");
        compare(&format!("{name}.json"), &without_own_version(daemon, &text));
    });
}

#[test]
fn bare_command_is_status_and_control_characters_never_reach_the_terminal() {
    let daemon = Daemon::current(answers::answer);
    let bare = daemon.ctl(&[]);
    assert_eq!(stdout(&bare), stdout(&daemon.ctl(&["status"])));
    assert!(!stdout(&bare).contains('\u{1b}'));
}

#[test]
fn quiet_changes_print_nothing() {
    let daemon = Daemon::current(answers::answer);
    for arguments in [["-q", "peer", "rm", "x"].as_slice(), &["-q", "route", "add", "192.168.7.0/24"]] {
        let output = daemon.ctl(arguments);
        assert_eq!((code(&output), stdout(&output).as_str()), (0, ""), "{arguments:?}");
    }
}

#[test]
fn local_policy_without_a_default_line_does_not_replace_default_deny() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("rules");
    std::fs::write(&file, "allow tcp/443 from any to any\n").expect("written");
    let daemon = Daemon::current(|request| -> Answer {
        assert!(!request.is_change(), "{request:?}");
        answers::answer(request)
    });

    let output = daemon.ctl(&["policy", "apply", file.to_str().expect("text"), "--local"]);
    assert_eq!(code(&output), 2);
    assert!(stderr(&output).contains("add the line `default deny`"), "{}", stderr(&output));
}

#[test]
fn policy_apply_sends_the_rules_of_the_file() {
    let directory = tempfile::tempdir().expect("a directory");
    let file = directory.path().join("rules");
    std::fs::write(&file, "# open the web\ndefault deny\nallow tcp/443 from any to any\n").expect("written");
    let path = file.to_str().expect("text").to_owned();
    let daemon = Daemon::current(|request| -> Answer {
        let sent = format!("{request:?}");
        assert!(sent.contains("Deny") && sent.contains("443"), "{sent}");
        answers::answer(request)
    });
    let output = daemon.ctl(&["policy", "apply", &path, "--local"]);
    assert_eq!(stdout(&output), "policy applied, rules: 1\n  2 flows were cut\n");
    std::fs::write(&file, "permit all\n").expect("written");
    let output = daemon.ctl(&["policy", "apply", &path, "--local"]);
    assert_eq!(code(&output), 2);
    assert!(
        stderr(&output).starts_with("error[POLICY]: ") && stderr(&output).contains("line 1"),
        "{}",
        stderr(&output)
    );
}
