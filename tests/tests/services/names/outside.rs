//! Outside names with two upstream servers: a company's, which knows every name, and a public spare.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Result;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, run_in, tools, wait_for};
use overlay_services::{address_query, question};
use overlay_tests::{Overlay, can_use, lab_name, udp_socket};

use super::{dig, short, status};

const COMPANY: &str = "192.0.2.253";
const SPARE: &str = "192.0.2.254";
/// A record for the name in the question: 203.0.113.7, for five minutes.
const RECORD: &[u8] = b"\xc0\x0c\0\x01\0\x01\0\0\x01\x2c\0\x04\xcb\0\x71\x07";
const NXDOMAIN: u8 = 3;

/// A DNS server on the lab's switch. It answers a name that begins with `slow` after two seconds.
#[derive(Default)]
struct Upstream {
    asked: Mutex<Vec<String>>,
    is_silent: AtomicBool,
}

impl Upstream {
    /// Serves the names that end with `domain` until the result is dropped, and denies all others.
    fn start(overlay: &Overlay, address: &str, domain: &'static str) -> Result<Arc<Self>> {
        let socket = udp_socket(overlay.lab.switch().namespace(), SocketAddr::new(address.parse()?, 53))?;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let server = Arc::new(Self::default());
        let weak = Arc::downgrade(&server);
        std::thread::spawn(move || {
            let mut buffer = [0; 512];
            while let Some(server) = weak.upgrade() {
                let Ok((length, client)) = socket.recv_from(&mut buffer) else { continue };
                if server.is_silent.load(Relaxed) {
                    continue;
                }
                let (_, asked) = question(&buffer[..length]).unwrap();
                let name = asked.name();
                let is_known = name.ends_with(domain);
                let has_record = is_known && asked.record_type() == 1;

                let end = 12 + buffer[12..].iter().position(|byte| *byte == 0).unwrap() + 5;
                let mut response = [&buffer[..end], if has_record { RECORD } else { &[] }].concat();
                let code = if is_known { 0 } else { NXDOMAIN };
                response[2..12].copy_from_slice(&[0x81, 0x80 | code, 0, 1, 0, has_record.into(), 0, 0, 0, 0]);
                let is_slow = name.starts_with("slow");
                server.asked.lock().unwrap().push(name);

                let socket = socket.try_clone().unwrap();
                if is_slow {
                    std::thread::spawn(move || {
                        std::thread::sleep(Duration::from_secs(2));
                        socket.send_to(&response, client)
                    });
                } else {
                    let _ = socket.send_to(&response, client);
                }
            }
        });
        Ok(server)
    }

    fn count(&self, name: &str) -> usize {
        self.asked.lock().unwrap().iter().filter(|asked| *asked == name).count()
    }
}

/// Two hosts with one container each, and their servers.
struct World {
    overlay: Overlay,
    company: Arc<Upstream>,
    spare: Arc<Upstream>,
}

fn start(subject: &str) -> Result<Option<World>> {
    if !can_use(subject, &[("command -v dig", "bind9-dnsutils")]) {
        return Ok(None);
    }
    let specs = HostSpec::numbered(2);
    let overlay = Overlay::start(&lab_name(subject), Binaries::for_tests()?, &specs, 1, "wireguard", |cluster| {
        for host in ["h1", "h2"] {
            cluster.extra.insert(host.to_owned(), format!("[dns]\nforward = [\"{COMPANY}\", \"{SPARE}\"]\n"));
        }
    })?;
    run_in(&overlay.lab.switch(), &["ip", "address", "add", &format!("{COMPANY}/32"), "dev", "lo"])?;
    let company = Upstream::start(&overlay, COMPANY, ".example")?;
    let spare = Upstream::start(&overlay, SPARE, ".public.example")?;
    Ok(Some(World { overlay, company, spare }))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn slow_server_keeps_its_names_and_frequent_lookups_are_answered() -> Result<()> {
    let Some(World { overlay, company, spare }) = start("dnsslow")? else { return Ok(()) };
    let _logs = overlay.lab.logs_on_failure();
    let (view, address) = (&overlay.container("h1c1").view, overlay.lab.host("h1")?.overlay_v4());

    assert_eq!(short(view, &format!("@{address} slow.corp.example")), ["203.0.113.7"]);
    assert_eq!(spare.count("slow.corp.example"), 0);

    // First one name, then more names than a client's burst.
    let socket = udp_socket(view.namespace(), "0.0.0.0:0".parse()?)?;
    socket.set_read_timeout(Some(MAX_WAIT))?;
    for id in 0..4000 {
        let name = if id < 2000 { "api.corp.example".to_owned() } else { format!("n{id}.corp.example") };
        socket.send_to(&address_query(id, &name, true).unwrap(), (address, 53))?;
        let mut response = [0; 512];
        let length = socket.recv(&mut response)?;
        assert!(response.starts_with(&id.to_be_bytes()) && response[..length].ends_with(&[203, 0, 113, 7]), "{name}");
    }
    // A busy machine may make the daemon send its one query twice.
    assert!(company.count("api.corp.example") <= 2);
    assert_eq!(status(&overlay, "h1").refused, 0);

    // The policy comes before the cache.
    let policy = serde_json::from_value(serde_json::json!({ "default": "deny", "rules": [] }))?;
    overlay.change("h1", &overlay_control::api::Request::PolicyApply { policy: Some(policy) })?;
    let is_refused = || dig(view, &format!("@{address} +noedns +noadflag api.corp.example")).contains("NXDOMAIN");
    wait_for("the refusal of a cached name", MAX_WAIT, || is_refused().then_some(()))?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn dead_first_server_fails_no_lookup_of_glibc_or_musl_and_returns_by_itself() -> Result<()> {
    let Some(World { overlay, company, spare }) = start("dnsdead")? else { return Ok(()) };
    let (lab, _logs) = (&overlay.lab, overlay.lab.logs_on_failure());
    let programs = tools::name_probes()?;
    company.is_silent.store(true, Relaxed);

    // Each host has yet to learn that its first server is dead.
    for (host, container, program) in [("h1", "h1c1", "resolve-glibc"), ("h2", "h2c1", "resolve-musl")] {
        lab.enable_names(host, container)?;
        let program = programs.join(program).display().to_string();
        for name in ["first.public.example", "second.public.example"] {
            let output = lab.exec(container, &[&program, name])?;
            assert_eq!(String::from_utf8(output.stdout)?, "203.0.113.7\n", "{program} {name}");
        }
    }
    assert!(spare.count("second.public.example") >= 2);

    let (view, address) = (&overlay.container("h1c1").view, lab.host("h1")?.overlay_v4());
    let ask = || short(view, &format!("@{address} wiki.corp.example"));
    assert!(ask().is_empty(), "the spare does not know it");
    company.is_silent.store(false, Relaxed);
    wait_for("the first server's return", MAX_WAIT, || (ask() == ["203.0.113.7"]).then_some(()))?;
    Ok(())
}
