//! Who may read which of the page's data.

use overlay_netns_harness::{Binaries, Lab, wait_slowly};
use overlay_tests::{Certified, can_make_namespaces, lab_name};

use super::{LIMIT, overlay_without_browser};

const AS_ROOT: &[&str] = &["curl"];
const AS_NOBODY: &[&str] = &["setpriv", "--reuid=65534", "--regid=65534", "--clear-groups", "curl"];
const AT_SOCKET_FILE: &[&str] = &["curl", "--unix-socket", "/run/overlay/http.sock"];

/// The body of h1's response, followed by its status.
fn fetch(lab: &Lab, client: &[&str], path: &str, flags: &[&str]) -> String {
    let url = format!("http://127.0.0.1:8500/v1/overlay/{path}");
    let argv = [client, &["-s", "--noproxy", "*", "-w", "%{http_code}", &url], flags].concat();
    String::from_utf8(lab.command("h1", &argv).unwrap().output().unwrap().stdout).unwrap()
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn site_hides_its_secrets_from_all_and_its_paths_from_other_users() {
    let Some(overlay) = overlay_without_browser() else { return };
    let lab = &overlay.lab;
    let rule = r#"rule=[{ path = "/hook", request_headers = { set = { x-plain = "hunter2" } } }]"#;
    lab.ctl_ok("h1", &["site", "add", "hooks.example.com", "--to", "hooks", "--set", rule]).unwrap();

    for (client, sees_paths) in [(AS_ROOT, true), (AS_NOBODY, false)] {
        let read = || Some(fetch(lab, client, "sites/hooks.example.com", &[])).filter(|body| body.ends_with("200"));
        let (site, _) = wait_slowly("the site", LIMIT, read).unwrap();
        assert!(site.contains("x-plain") && !site.contains("hunter2"), "{site}");
        assert_eq!(site.contains("/hook"), sees_paths, "{site}");

        let ways = fetch(lab, client, "exposure", &[]);
        assert!(ways.ends_with(if sees_paths { "200" } else { "403" }), "{ways}");
        assert_eq!(ways.contains("/hook"), sees_paths, "{ways}");
    }
    lab.ctl_ok("h1", &["site", "rm", "hooks.example.com"]).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_of_other_hosts_need_the_socket_file() {
    let Some(overlay) = overlay_without_browser() else { return };

    for (client, is_allowed) in [(AT_SOCKET_FILE, true), (AS_ROOT, false), (AS_NOBODY, false)] {
        let own = fetch(&overlay.lab, client, "flows/recent", &[]);
        assert!(own.contains(&format!("\"may_watch_all\":{is_allowed}")), "{own}");

        let all = fetch(&overlay.lab, client, "flows/recent", &["-d", "{}"]);
        assert!(all.ends_with(if is_allowed { "200" } else { "403" }), "{all}");
        assert_eq!(all.contains("\"h2\""), is_allowed, "{all}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn member_without_the_right_sees_certificates_but_no_counters_of_other_hosts() {
    if !can_make_namespaces("pagecerts") {
        return;
    }
    let cluster = Certified::standby(&lab_name("pagecerts"), Binaries::for_tests().unwrap(), 2).unwrap();
    cluster.init("h2").unwrap();
    cluster.join("h1", "h2").unwrap();
    cluster.lab.wait_ready(LIMIT).unwrap();

    for (path, wanted) in [
        ("certificates", r#""name":"h2""#),
        ("nodes/h1/requests", r#""figures":[]"#),
        ("nodes/h2/requests", "does not let this host watch it"),
    ] {
        wait_slowly(wanted, LIMIT, || fetch(&cluster.lab, AS_ROOT, path, &[]).contains(wanted).then_some(())).unwrap();
    }
}
