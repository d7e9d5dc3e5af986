//! The picture of the first screen in README. `UPDATE_GOLDEN=1` renews it.

use overlay_netns_harness::{Binaries, HostSpec, wait_slowly, workspace};
use overlay_tests::sites::Helper;
use overlay_tests::{Overlay, can_use, lab_name};
use std::net::SocketAddr;
use std::{env, fs};

use super::browser::send;
use super::{BROWSER, LIMIT, open, until};

const PICTURE: &str = "docs/guide/page.png";
/// Each service has a site of its name, and an instance on these hosts.
const SERVICES: [(&str, &[&str]); 3] = [("shop", &["h2", "h3", "h4"]), ("blog", &["h5"]), ("wiki", &["h6", "h7"])];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn first_screen_shows_a_host_that_is_down_beside_sites_that_work() {
    if !can_use("picture", &[&BROWSER[..], &[("test -x /bin/busybox", "busybox-static")]].concat()) {
        return;
    }
    let binaries = Binaries::for_tests().unwrap();
    let overlay = Overlay::start(&lab_name("pic"), binaries, &HostSpec::numbered(8), 1, "wireguard", |_| ()).unwrap();
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    lab.expect_problems(&["ALONE", "MEMBER_DOWN", "DATA_DOWN"]);

    let files = tempfile::tempdir().unwrap();
    fs::write(files.path().join("index.html"), "hello").unwrap();
    let server = ["busybox", "httpd", "-f", "-h", files.path().to_str().unwrap()];
    let mut servers = Vec::new();
    for (service, hosts) in SERVICES {
        for host in hosts {
            let container = overlay.container(&format!("{host}c1"));
            servers.push(Helper::spawn(&container.view, &server, files.path().join(host)).unwrap());
            lab.ctl_ok(host, &["instance", "add", service, &format!("{}:80", container.v4)]).unwrap();
        }
        let site = format!("{service}.example.com");
        lab.ctl_ok("h1", &["site", "add", &site, "--to", service, "--hosts", &hosts.join(",")]).unwrap();
    }
    lab.ctl_ok("h1", &["proxy", "add", "edge", "--hosts", "h1"]).unwrap();
    let _proxy = lab.start_proxy("h1", &[]).unwrap();
    lab.cut("h8").unwrap();

    let browser = open(lab, "b1");
    browser.resize(1280);
    until(&browser, "#problems", &["h8", "MEMBER_DOWN", "Next:"]);
    let visitor = lab.host("h2").unwrap().view().namespace();
    let proxy = SocketAddr::from((lab.host("h1").unwrap().underlay_v4(), 80));
    let shows_rates = || {
        for service in ["shop", "shop", "shop", "blog", "wiki", "wiki"] {
            send(visitor, proxy, &format!("GET / HTTP/1.1\r\nHost: {service}.example.com"), "").ok()?;
        }
        (browser.text("#sites").matches("\t0%").count() == SERVICES.len()).then_some(())
    };
    let waited = wait_slowly("the sites' rates", LIMIT, shows_rates);
    assert!(waited.is_ok(), "{}", browser.text("main"));

    let picture = browser.screenshot();
    assert!(picture.starts_with(b"\x89PNG"));
    if env::var_os("UPDATE_GOLDEN").is_some() {
        fs::write(workspace().join(PICTURE), picture).unwrap();
    }
}
