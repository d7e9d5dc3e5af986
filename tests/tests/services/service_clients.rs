//! Services with what people already have in front of them: HAProxy that follows SRV records, and nginx on both ends.

use anyhow::Result;
use overlay_netns_harness::timing::{self, MAX_WAIT};
use overlay_netns_harness::{HostSpec, load, netns, wait_for, wait_slowly};
use overlay_tests::services::{Named, address, ask, register};
use overlay_tests::{Overlay, SharedLab, can_use};
use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Child, Stdio};
use std::sync::MutexGuard;
use std::time::{Duration, Instant};

static LAB: SharedLab<Overlay> = SharedLab::new();
/// Where a program listens in its container.
const FRONT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::LOCALHOST), 7080);

fn overlay() -> Option<MutexGuard<'static, Overlay>> {
    LAB.lease(
        "svcclients",
        |name, binaries| Overlay::start(name, binaries, &HostSpec::numbered(2), 2, "wireguard", |_| {}),
        |overlay| &overlay.lab,
    )
}

/// A program in a container, with its configuration in a directory that goes with it.
struct Running {
    child: Child,
    directory: tempfile::TempDir,
}

impl Running {
    /// `DIR` in the words is the directory, `DIR/conf` the configuration.
    fn start(overlay: &Overlay, container: &str, words: &[&str], config: &str) -> Running {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().display().to_string();
        std::fs::write(directory.path().join("conf"), config.replace("DIR", &place)).unwrap();
        let words: Vec<String> = words.iter().map(|word| word.replace("DIR", &place)).collect();
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let log = std::fs::File::create(directory.path().join("log")).unwrap();
        let mut command = netns::command(&overlay.container(container).view, &words).unwrap();
        let child = command.stdin(Stdio::null()).stdout(log.try_clone().unwrap()).stderr(log).spawn().unwrap();
        Running { child, directory }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(self.directory.path().join("log")).unwrap_or_default()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let id = i32::try_from(self.child.id()).unwrap();
        // SAFETY: a signal to a child that was not waited for. It ends its own children at that.
        unsafe { libc::kill(id, libc::SIGTERM) };
        let _ = self.child.wait();
        if std::thread::panicking() {
            eprintln!("{}", self.log());
        }
    }
}

const HAPROXY: &str = "
defaults
  mode tcp
  timeout connect 2s
  timeout client 10s
  timeout server 10s
  retries 3
  option redispatch
resolvers overlay
  nameserver host 10.42.2.1:53
  hold valid 500ms
  hold obsolete 500ms
  timeout resolve 500ms
  timeout retry 500ms
frontend front
  bind 127.0.0.1:7080
  default_backend web
backend web
  balance roundrobin
  server-template web 4 _web._tcp.svc.overlay.internal resolvers overlay resolve-prefer ipv4 init-addr none check inter 200ms
";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn haproxy_follows_the_instances_by_srv_records() {
    if !can_use("service_clients", &[("command -v haproxy || test -x /usr/sbin/haproxy", "haproxy")]) {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let servers = ["h1c1", "h1c2", "h2c1"].map(|name| (name, overlay.container(name)));
    let _named = servers.map(|(_, container)| Named::start(container).unwrap());
    overlay.lab.ctl_ok("h1", &["service", "add", "web", "-p", "80:8080"]).unwrap();
    for (name, container) in servers {
        register(&overlay.lab, &name[..2], container).unwrap();
    }
    address(&overlay.lab, "h2", "web", 3).unwrap();
    let proxy = Running::start(&overlay, "h2c2", &["haproxy", "-db", "-f", "DIR/conf"], HAPROXY);
    let namespace = overlay.container("h2c2").view.namespace();
    // Who answers, where all did.
    let answers = || -> Option<BTreeSet<String>> {
        let met = ask(namespace, FRONT, 12).ok()?;
        met.errors.is_empty().then(|| met.answers.into_keys().collect())
    };
    let comes_to = |names: &[&str]| {
        let expected: BTreeSet<String> = names.iter().map(|name| (*name).to_owned()).collect();
        wait_slowly(&format!("{names:?} to answer through HAProxy"), MAX_WAIT, || {
            answers().is_some_and(|answers| answers == expected).then_some(())
        })
        .unwrap_or_else(|error| panic!("{error:#}\n{}", proxy.log()));
    };
    comes_to(&["h1c1", "h1c2", "h2c1"]);
    overlay.lab.ctl_ok("h1", &["instance", "drain", "h1c1"]).unwrap();
    comes_to(&["h1c2", "h2c1"]);
    overlay.lab.ctl_ok("h1", &["instance", "drain", "h1c1", "--undo"]).unwrap();
    comes_to(&["h1c1", "h1c2", "h2c1"]);
    for (name, _) in servers {
        overlay.lab.ctl_ok(&name[..2], &["instance", "rm", name]).unwrap();
    }
}

/// Serves its name on port 8080.
const PAGE: &str = "
daemon off; pid DIR/pid; error_log stderr;
events {}
http { access_log off; client_body_temp_path DIR/body; proxy_temp_path DIR/proxy; fastcgi_temp_path DIR/f; uwsgi_temp_path DIR/u; scgi_temp_path DIR/s;
  server { listen 8080; listen [::]:8080; location / { return 200 NAME; } } }
";
/// Passes on to the service, whose name it looks up while it runs.
const PROXY: &str = "
daemon off; pid DIR/pid; error_log stderr;
events {}
http { access_log off; client_body_temp_path DIR/body; proxy_temp_path DIR/proxy; fastcgi_temp_path DIR/f; uwsgi_temp_path DIR/u; scgi_temp_path DIR/s;
  resolver 10.42.2.1 valid=1s;
  server { listen 127.0.0.1:7080; location / { set $to page.svc.overlay.internal; proxy_pass http://$to; } } }
";

/// The body of the page at an address, as a program in a namespace gets it.
fn page(namespace: &str, to: SocketAddr) -> Result<String> {
    netns::within(namespace, || {
        let mut stream = load::connect(to, MAX_WAIT)?;
        stream.set_read_timeout(Some(MAX_WAIT))?;
        write!(stream, "GET / HTTP/1.0\r\nHost: page\r\n\r\n")?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        let good = answer.contains(" 200 ").then(|| answer.rsplit("\r\n\r\n").next().unwrap_or_default().to_owned());
        good.ok_or_else(|| anyhow::anyhow!("{answer}"))
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn nginx_passes_on_to_nginx_by_the_name_of_a_service() {
    if !can_use("service_clients", &[("command -v nginx || test -x /usr/sbin/nginx", "nginx-light")]) {
        return;
    }
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let nginx = ["nginx", "-p", "DIR", "-e", "stderr", "-c", "DIR/conf"];
    overlay.lab.ctl_ok("h1", &["service", "add", "page", "-p", "80:8080", "--lb", "rr"]).unwrap();
    // The port that is checked is the service's.
    address(&overlay.lab, "h2", "page", 0).unwrap();
    let mut pages = Vec::new();
    for name in ["h1c1", "h2c1"] {
        pages.push(Running::start(&overlay, name, &nginx, &PAGE.replace("NAME", name)));
        let place = overlay.container(name).v4.to_string();
        // A server that is only slow must not be taken out.
        let check = ["--check-http", "/", "--interval", "1s", "--timeout", "500ms", "--fall", "10", "--rise", "1"];
        let words = [&["instance", "add", "page", &place, "--id", name][..], &check].concat();
        overlay.lab.ctl_ok(&name[..2], &words).unwrap();
    }
    address(&overlay.lab, "h2", "page", 2).unwrap();
    let _proxy = Running::start(&overlay, "h2c2", &nginx, PROXY);
    let namespace = overlay.container("h2c2").view.namespace();
    let timed = || {
        let began = Instant::now();
        page(namespace, FRONT).ok().map(|page| (page, began))
    };
    let ((first, began), _) = wait_for("the proxy to answer", MAX_WAIT, timed).unwrap();
    let second = page(namespace, FRONT).unwrap();
    // A SYN that is repeated after a second may go to the other instance.
    if first == second && began.elapsed() >= Duration::from_secs(1) {
        timing::late("two requests took so long that they did not go by turns");
    } else {
        assert_eq!(BTreeSet::from([first.as_str(), second.as_str()]), BTreeSet::from(["h1c1", "h2c1"]), "by turns");
    }
    // One ends, and nobody sees it: before its check says so, connects that it refuses go on to the other.
    drop(pages.remove(0));
    for _ in 0..20 {
        assert_eq!(page(namespace, FRONT).unwrap(), "h2c1");
    }
}
