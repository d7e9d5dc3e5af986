//! A public address and an egress address for containers of Docker, whose firewall drops what it does not know.

use overlay_netns_harness::{Binaries, HostSpec, netns, wait_for};
use overlay_tests::{Lan, Overlay, lab_name};
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::time::Duration;

use super::LIMIT;
use super::engine::{DRIVER, Docker};

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn containers_are_reached_at_a_public_address_and_leave_with_an_egress_address() {
    // That installs Docker. The segment stays with its lab, so this test has one of its own.
    let Some(_turn) = super::overlay() else { return };
    let (name, binaries) = (lab_name("dedge"), Binaries::for_tests().unwrap());
    let Overlay { lab, .. } = Overlay::start(&name, binaries, &HostSpec::numbered(2), 0, "wireguard", |_| {}).unwrap();
    let _logs = lab.logs_on_failure();
    let outside = Lan::new(&lab).unwrap().add_machine(&lab, "outside", 100).unwrap();
    let (one, two) = (Docker::started(&lab, "h1"), Docker::started(&lab, "h2"));
    for docker in [&one, &two] {
        docker.run(&format!("network create {DRIVER} front"));
    }
    let labels = "--network front --label overlay.service.name=web --label overlay.service.port=80";
    one.start("web", labels, "httpd -f -p 80 -h /");
    let ctl = |words: &str| lab.ctl_ok("h2", &words.split_whitespace().collect::<Vec<_>>()).ok();
    wait_for("the service", LIMIT, || ctl("service set web --public 192.0.2.80 --public-hosts h2")).unwrap();
    let fetch = || {
        let mut stream = TcpStream::connect_timeout(&([192, 0, 2, 80], 80).into(), Duration::from_secs(1))?;
        stream.set_read_timeout(Some(LIMIT))?;
        stream.write_all(b"GET /page HTTP/1.0\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        Ok(answer)
    };
    let (page, _) = wait_for("the page", LIMIT, || netns::within(outside.namespace(), fetch).ok()).unwrap();
    assert!(page.ends_with("the page"), "{page}");

    ctl("egress add mail --label role=mail --address 192.0.2.90 --hosts h2").unwrap();
    let knows_it = || lab.ctl_ok("h1", &["egress", "show", "mail"]).ok();
    wait_for("h1 to know the rule", LIMIT, knows_it).unwrap();
    let server = netns::within(outside.namespace(), || Ok(TcpListener::bind("0.0.0.0:25")?)).unwrap();
    server.set_nonblocking(true).unwrap();
    // It connects as soon as it runs, when its labels may not be known yet.
    one.start("mail", "--network front --label role=mail", "nc -w 60 192.0.2.100 25");
    let ((_, client), _) = wait_for("the connection", LIMIT, || server.accept().ok()).unwrap();
    assert_eq!(client.ip(), Lan::addresses(90)[0]);
}
