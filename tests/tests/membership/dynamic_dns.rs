//! DNS names in `node.endpoints`: homes behind routers whose public addresses change, with a DNS server in the lab.

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, Lab, Nat, Topology, ip, wait_for};
use overlay_tests::reach::Sites;
use overlay_tests::{Certified, can_make_namespaces, lab_name, udp_socket};
use overlay_wire::gossip::{HostBody, RecordKind};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

/// Adds the daemon's longest pause between two lookups, and its interval between scans.
const LIMIT: Duration = MAX_WAIT.saturating_add(Duration::from_secs(70));
const PORT: u16 = 51821;
/// The switch, where the DNS server runs.
const SERVER: &str = "192.0.2.254";
const WITH_RESOLVER: [&str; 4] = ["sh", "-c", r#"mount --bind /run/resolv.conf /etc/resolv.conf && exec "$@""#, "sh"];

/// Addresses by the first label of their name. The key `LABEL from CLIENT` overrides them for one client.
type Zone = BTreeMap<String, Vec<IpAddr>>;

/// Hosts in standby, each behind a router of its own.
struct Homes {
    cluster: Certified,
    zone: Arc<Mutex<Zone>>,
}

impl Homes {
    fn start(subject: &str, count: usize) -> Result<Option<Self>> {
        if !can_make_namespaces(subject) {
            return Ok(None);
        }
        let hosts = Sites::behind(&vec![Some(Nat::KeepsPort); count]);
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &hosts, Binaries::for_tests()?)?;
        lab.expect_problems(&["RELAYED"]);
        let zone = serve_dns(&lab)?;
        for host in lab.hosts() {
            std::fs::write(host.path("/run/resolv.conf"), format!("nameserver {SERVER}\n"))?;
            lab.start_daemon_under(host.name(), &WITH_RESOLVER)?;
        }
        Ok(Some(Self { cluster: Certified { lab }, zone }))
    }

    fn set_record(&self, key: &str, addresses: &str) {
        let addresses = addresses.split_whitespace().map(|address| address.parse().unwrap()).collect();
        self.zone.lock().unwrap().insert(key.to_owned(), addresses);
    }

    /// Forwards the port to a host, and writes `HOST.example.test` into its file.
    fn give_name(&self, host: &str) -> Result<()> {
        let lab = &self.cluster.lab;
        lab.forward_port(host, PORT)?;
        let text = format!("[node]\nendpoints = [\"{host}.example.test:{PORT}\"]\n");
        Ok(std::fs::write(lab.host(host)?.path(CONFIG_PATH), text)?)
    }

    /// Lets h1 create the cluster under its name, and h2 join.
    fn gather(&self) -> Result<()> {
        self.set_record("h1", "192.0.2.1");
        self.give_name("h1")?;
        self.cluster.init("h1")?;
        self.cluster.join("h2", "h1")?;
        for host in ["h1", "h2"] {
            self.cluster.lab.add_container(host, "c1")?;
        }
        self.await_traffic()
    }

    /// Gives a host's router another public address. The old one leads nowhere.
    fn renumber(&self, host: &str, old: &str, new: &str) -> Result<()> {
        let switch = self.cluster.lab.switch();
        ip(&format!("-n {} route del {old}/32", switch.namespace()))?;
        ip(&format!("-n {} route add {new}/32 dev {host}", switch.namespace()))?;

        let router = self.cluster.lab.router(host)?;
        ip(&format!("-n {router} addr del {old}/32 dev wan"))?;
        ip(&format!("-n {router} addr add {new}/32 dev wan"))?;
        ip(&format!("-n {router} route replace default via {SERVER} dev wan onlink")).map(drop)
    }

    fn await_traffic(&self) -> Result<()> {
        wait_for("h2 to reach h1", LIMIT, || self.cluster.reaches("h2c1", "h1c1").then_some(()))?;
        Ok(())
    }

    /// Waits until a host has saved a HOST record of h1 with these addresses.
    fn await_published(&self, host: &str, wanted: &str) -> Result<()> {
        let published = || {
            let records = self.cluster.kept_records(host).ok()?;
            let hosts = records.iter().filter(|record| record.key.kind == RecordKind::HOST);
            let body = hosts.filter_map(|record| HostBody::decode(&record.body).ok()).find(|body| body.name == "h1")?;
            Some(body.endpoints.iter().map(|endpoint| endpoint.ip().to_string()).collect::<Vec<_>>().join(" "))
        };
        let found = wait_for(wanted, LIMIT, || published().filter(|addresses| addresses == wanted));
        ensure!(found.is_ok(), "h1 publishes {:?}, and not {wanted}", published());
        Ok(())
    }

    fn await_status(&self, host: &str, holds: impl Fn(&str) -> bool) -> Result<()> {
        let status = || Some(format!("{:?}", self.cluster.status(host).ok()?));
        ensure!(wait_for("the status", LIMIT, || status().filter(|text| holds(text))).is_ok(), "{:?}", status());
        Ok(())
    }
}

/// Answers queries until the zone is dropped.
fn serve_dns(lab: &Lab) -> Result<Arc<Mutex<Zone>>> {
    let socket = udp_socket(lab.switch().namespace(), format!("{SERVER}:53").parse()?)?;
    socket.set_read_timeout(Some(Duration::from_millis(200)))?;
    let zone = Arc::new(Mutex::new(Zone::new()));
    let served = Arc::downgrade(&zone);
    std::thread::spawn(move || {
        let mut query = [0; 512];
        while let Some(zone) = served.upgrade() {
            if let Ok((length, client)) = socket.recv_from(&mut query) {
                let _ = socket.send_to(&response(&query[..length], client.ip(), &zone.lock().unwrap()), client);
            }
        }
    });
    Ok(zone)
}

/// The response to a query for A or AAAA records, without EDNS (RFC 1035, section 4.1).
fn response(query: &[u8], client: IpAddr, zone: &Zone) -> Vec<u8> {
    let (header, question) = query.split_at(12);
    let label = String::from_utf8_lossy(&question[1..=usize::from(question[0])]);
    let type_and_class = &question[question.len() - 4..];
    let wants_ipv4 = type_and_class[1] == 1;
    let known = zone.get(&format!("{label} from {client}")).or(zone.get(&*label));
    let addresses: Vec<_> = known.into_iter().flatten().filter(|address| address.is_ipv4() == wants_ipv4).collect();

    let mut response = [&header[..2], &[0x81, 0x80, 0, 1, 0, addresses.len() as u8, 0, 0, 0, 0], question].concat();
    for address in addresses {
        let data = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        // A pointer to the question's name, and a lifetime of zero.
        response.extend([&[0xc0, 12], type_and_class, &[0, 0, 0, 0, 0, data.len() as u8], &data].concat());
    }
    response
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn homes_that_move_together_or_while_switched_off_find_each_other() -> Result<()> {
    let Some(homes) = Homes::start("ddmove", 2)? else { return Ok(()) };
    let lab = &homes.cluster.lab;
    let _logs = lab.logs_on_failure();
    homes.gather()?;

    // The control: as long as DNS has no address, nothing else brings them together.
    homes.set_record("h1", "");
    homes.renumber("h1", "192.0.2.1", "192.0.2.71")?;
    homes.renumber("h2", "192.0.2.2", "192.0.2.72")?;
    homes.await_status("h2", |status| status.contains("h1.example.test:51821 of h1 does not resolve"))?;
    assert!(!homes.cluster.reaches("h2c1", "h1c1"));
    homes.set_record("h1", "192.0.2.71");
    homes.await_traffic()?;
    homes.await_published("h2", "192.0.2.71 172.31.1.2")?;

    lab.kill_daemon("h1")?;
    lab.kill_daemon("h2")?;
    homes.renumber("h1", "192.0.2.71", "192.0.2.81")?;
    homes.set_record("h1", "192.0.2.81");
    for host in ["h2", "h1"] {
        lab.start_daemon_under(host, &WITH_RESOLVER)?;
    }
    homes.await_traffic()?;
    lab.wait_ready(LIMIT)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn token_outlasts_a_move_and_split_dns_hides_nothing() -> Result<()> {
    let Some(homes) = Homes::start("ddtoken", 3)? else { return Ok(()) };
    let lab = &homes.cluster.lab;
    let _logs = lab.logs_on_failure();
    homes.set_record("h1 from 192.0.2.1", "172.31.1.2");
    homes.set_record("h1 from 192.0.2.71", "172.31.1.2");
    homes.gather()?;
    homes.await_published("h2", "172.31.1.2 192.0.2.1")?;
    let file = lab.ctl_ok("h1", &["device", "add", "laptop"])?;
    assert!(file.contains(&format!("Endpoint = h1.example.test:{PORT}")), "{file}");
    let token = homes.cluster.invite("h1", &[])?;
    let join = ["join", &token, "--name", "h3", "--timeout", "60s"];

    homes.set_record("h1", "127.0.0.1");
    homes.renumber("h1", "192.0.2.1", "192.0.2.71")?;
    let (_, message) = homes.cluster.refused("h3", &join)?;
    assert!(message.contains("h1.example.test"), "{message}");

    homes.set_record("h1", "192.0.2.71");
    homes.await_traffic()?;
    lab.ctl_ok("h3", &join)?;
    homes.await_published("h3", "172.31.1.2 192.0.2.71")?;
    homes.await_status("h2", |status| !status.contains("ENDPOINT_UNRESOLVED"))?;
    lab.wait_ready(LIMIT)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn bad_answers_are_reported_and_the_last_addresses_outlast_a_restart() -> Result<()> {
    let Some(homes) = Homes::start("ddbad", 1)? else { return Ok(()) };
    let lab = &homes.cluster.lab;
    let _logs = lab.logs_on_failure();
    let hostile = "127.0.0.1 0.0.0.0 10.42.9.9 169.254.0.1 ::1 fd42::9";
    let many: Vec<String> = (100..120).rev().map(|last| format!("192.0.2.{last}")).collect();
    let usable = "192.0.2.100 2001:db8::71 192.0.2.101 172.31.1.2";

    homes.cluster.init("h1")?;
    homes.set_record("h1", &format!("{hostile} {} 2001:db8::71", many.join(" ")));
    homes.give_name("h1")?;
    lab.ctl_ok("h1", &["config", "reload"])?;
    homes.await_published("h1", usable)?;

    homes.set_record("h1", hostile);
    homes.await_status("h1", |status| status.contains("that another host could reach"))?;

    // This server never answers.
    let _silent = udp_socket(lab.host("h1")?.view().namespace(), "127.0.0.9:53".parse()?)?;
    std::fs::write(lab.host("h1")?.path("/run/resolv.conf"), "nameserver 127.0.0.9\noptions attempts:1\n")?;
    lab.stop_daemon("h1")?;
    lab.start_daemon_under("h1", &WITH_RESOLVER)?;
    homes.await_status("h1", |status| status.contains("ENDPOINT_UNRESOLVED"))?;
    homes.await_published("h1", usable)?;

    std::fs::write(lab.host("h1")?.path(CONFIG_PATH), "")?;
    lab.ctl_ok("h1", &["config", "reload"])?;
    homes.await_published("h1", "172.31.1.2")?;
    homes.await_status("h1", |status| !status.contains("ENDPOINT_UNRESOLVED"))?;
    assert!(!homes.cluster.invite("h1", &[])?.contains('@'));
    Ok(())
}
