//! Flows to the address of a service: the kernel repeats the translation, and the daemon keeps the accounts.

use overlay_netns_harness::{Family, wait_for, wait_slowly};
use overlay_tests::services::{service, usable};
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use crate::fast_path::carriage::assert_carried;
use crate::fast_path::pair::{KINDS, MESSAGE, Pair, Protocol, address, assert_all_cut, fresh_port};
use crate::fast_path::site::{self, FLOW_LOG, Site};
use crate::fast_path::{BOTH, LAPSE, LIMIT, assert_if_in_time};

/// How long a new daemon keeps connections to instances that it does not know: `LISTENING_TIME` in `libs/director/src/director.rs`.
const LISTENING_TIME: Duration = Duration::from_secs(5);

/// A service with one container behind it, for TCP and UDP in both families.
struct Service<'a> {
    site: &'a Site,
    name: &'a str,
    backend: &'a str,
    /// The port of the instances.
    port: u16,
}

impl<'a> Service<'a> {
    fn add(site: &'a Site, name: &'a str, backend: &'a str) -> Service<'a> {
        let service = Service { site, name, backend, port: fresh_port() };
        site.ctl("h1", &format!("service add {name} -p 80:{0},80:{0}/udp", service.port));
        service.register();
        service
    }

    fn register(&self) {
        for (family, id) in [(Family::V4, 4), (Family::V6, 6)] {
            let line = format!("instance add {0} {1} --id {0}{id}", self.name, self.listening(family));
            self.site.ctl(&self.backend[..2], &line);
        }
        self.await_instances(2);
    }

    fn await_instances(&self, count: usize) -> Value {
        let known = || service(&self.site.lab, "h1", self.name).ok().filter(|service| usable(service) == count);
        wait_for(&format!("{count} instances of {}", self.name), LIMIT, known).unwrap().0
    }

    fn listening(&self, family: Family) -> SocketAddr {
        SocketAddr::new(address(self.site.container(self.backend), family), self.port)
    }

    /// Connects `h1c1` to the service's address.
    fn open(&self, protocol: Protocol, family: Family) -> Pair {
        let vips: Vec<IpAddr> = serde_json::from_value(self.await_instances(2)["vips"].take()).unwrap();
        let vip = vips.into_iter().find(|vip| vip.is_ipv4() == (family == Family::V4)).unwrap();
        let server = (self.site.container(self.backend).view.namespace(), self.listening(family));
        Pair::through(self.site.container("h1c1"), server, protocol, SocketAddr::new(vip, 80))
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flows_to_a_service_run_in_the_kernel_and_end_with_their_instance() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    // The daemons may have just started, for this test or in the one before.
    let began = Instant::now();
    wait_slowly("the daemons to hear of all instances", LIMIT, || (began.elapsed() > LISTENING_TIME).then_some(()))
        .unwrap();

    for (name, backend) in [("near", "h1c2"), ("far", "h2c1")] {
        let service = Service::add(&site, name, backend);
        let pairs = KINDS.map(|(protocol, family)| service.open(protocol, family));
        pairs.iter().for_each(|pair| assert_carried(&site, &["h1", &backend[..2]], pair));
        for (id, ended) in [(4, [&pairs[0], &pairs[2]]), (6, [&pairs[1], &pairs[3]])] {
            ended.iter().for_each(|pair| site.await_kernel(&["h1"], pair));
            site.ctl(&backend[..2], &format!("instance rm {name}{id}"));
            if backend == "h2c1" {
                service.await_instances(usize::from(id == 4));
            }
            // Without a translation the backend's datagrams come from its own address, which the client does not listen to.
            assert_all_cut(&ended, "although the instance is gone", || site.flush());
        }
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bytes_in_the_kernel_count_for_the_service_and_in_the_flow_log() {
    const STREAM: u64 = 1 << 20;
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let service = Service::add(&site, "counted", "h2c1");
    let counted = || {
        let name = |way| format!("overlay_service_bytes_total{{service=\"counted\",direction=\"{way}\"}}");
        ["sent", "received"].map(|way| site.metric("h1", &name(way)))
    };
    let datagrams = service.open(Protocol::Udp, Family::V4);
    site.await_kernel(BOTH, &datagrams);
    let (began, before, carried) = (Instant::now(), counted(), site.carried("h1"));
    (0..100).for_each(|_| datagrams.exchange());
    let carried = site.carried("h1") - carried;
    assert_if_in_time(
        carried > 100,
        began.elapsed(),
        LAPSE,
        format_args!("the kernel carried {carried} of 200 datagrams"),
    );
    assert_eq!(counted(), before.map(|bytes| bytes + 100 * (28 + MESSAGE as u64)));

    let connection = service.open(Protocol::Tcp, Family::V4);
    site.await_kernel(BOTH, &connection);
    connection.pour(STREAM as usize);
    assert!(site.is_in_kernel("h1", &connection));
    let client = connection.ends[0].to_string();
    let log = site.lab.host("h1").unwrap().path(FLOW_LOG);
    let lines = || std::fs::read_to_string(&log).unwrap_or_default();
    // The log of a new service begins within two seconds. Short connections tell when it has.
    wait_slowly("the log to begin", LIMIT, || {
        drop(service.open(Protocol::Tcp, Family::V6));
        lines().contains("\"counted\"").then_some(())
    })
    .unwrap();
    drop(connection);
    let (line, _) = wait_for("the connection's line in the log", LIMIT, || {
        lines()
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .find(|line| line["client"] == client)
    })
    .unwrap();
    for field in ["bytes_sent", "bytes_received"] {
        assert!((STREAM..STREAM * 3 / 2).contains(&line[field].as_u64().unwrap()), "{line}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn service_that_gets_a_byte_limit_takes_its_flows_out_of_the_kernel() {
    let Some(site) = site::ipip() else { return };
    let _logs = site.lab.logs_on_failure();
    let define = |rate: u32| {
        let ports = "ports = [{ port = 80, proto = \"udp\" }]";
        site.configure("h1", |text| {
            format!("{text}[service.metered]\n{ports}\nlimits = {{ bytes_per_sec = {rate} }}\n")
        });
        site.ctl("h1", "config reload");
    };
    define(0);
    let service = Service { site: &site, name: "metered", backend: "h1c2", port: fresh_port() };
    service.register();
    let pair = service.open(Protocol::Udp, Family::V4);
    site.await_kernel(&["h1"], &pair);
    define(10_000_000);
    wait_for("the flow to leave the kernel", LIMIT, || {
        pair.exchange();
        (!site.is_in_kernel("h1", &pair)).then_some(())
    })
    .unwrap();
    site.assert_by_daemon("h1", &pair, "although its service has a limit");
    define(0);
    site.await_kernel(&["h1"], &pair);
    site.configure("h1", |text| text);
    site.ctl("h1", "config reload");
}
