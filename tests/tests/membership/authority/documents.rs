//! Rules, services, tags, labels and names that exceed gossip's records. They reach the other host in documents.

use overlay_control::api::{Request, Response, ServiceInfo, ServiceRequest, ServiceResponse};
use overlay_netns_harness::{CONFIG_PATH, Container, wait_for, wait_slowly};
use overlay_tests::refusal::Denial;
use overlay_tests::{Certified, Conversation, Echo, is_published, udp_socket};
use overlay_wire::Prefix;
use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::time::Duration;

use crate::authority::{LIMIT, cluster};

const RULES: &str = "/run/overlay/rules";

fn write(lab: &Certified, host: &str, path: &str, lines: impl IntoIterator<Item = String>) {
    let text = lines.into_iter().collect::<Vec<_>>().join("\n") + "\n";
    std::fs::write(lab.lab.host(host).unwrap().path(path), text).unwrap();
}

/// Attaches a new namespace to h1, with these labels.
fn attach(lab: &Certified, name: &str, labels: &[String]) -> Container {
    let view = lab.lab.add_namespace(name).unwrap();
    let mut words = vec!["endpoint", "add", name, "--netns", view.namespace()];
    words.extend(labels.iter().flat_map(|label| ["--label", label.as_str()]));
    lab.lab.ctl_ok("h1", &words).unwrap();
    lab.lab.container(name).unwrap()
}

fn serve(container: &Container, port: u16) -> Echo {
    Echo::start(container.view.namespace(), (container.v4, port).into()).unwrap()
}

fn check_open(from: &Container, to: &Echo) {
    Conversation::open(from.view.namespace(), to.address(), LIMIT).unwrap().exchange(LIMIT).unwrap();
}

/// Checks that h2 drops a new connection because of a rule.
fn check_denied(lab: &Certified, from: &Container, to: &Echo) {
    Denial::new(&lab.lab, &["h2"], &["policy_deny"]).of_connection(from.view.namespace(), to.address()).unwrap();
}

/// The services that h2 knows.
fn services(lab: &Certified) -> Option<Vec<ServiceInfo>> {
    let answer = lab.lab.control("h2").ok()?.call(Request::Service(ServiceRequest::List)).ok()?;
    let Response::Service(answer) = answer else { return None };
    let ServiceResponse::Services(services) = *answer else { return None };
    Some(services)
}

/// Whether the server that the socket is connected to answers a container's name with this address (RFC 1035, section 4.1).
fn resolves(socket: &UdpSocket, name: &str, address: Ipv4Addr) -> bool {
    let mut query = vec![0, 1, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0];
    for label in [name, "ctr", "overlay", "internal", ""] {
        query.push(u8::try_from(label.len()).unwrap());
        query.extend(label.bytes());
    }
    query.extend([0, 1, 0, 1]);
    let mut reply = [0; 512];
    let Ok(length) = socket.send(&query).and_then(|_| socket.recv(&mut reply)) else { return false };
    reply[..length].windows(4).skip(query.len()).any(|bytes| bytes == address.octets())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_thousand_rules_on_trial_are_confirmed_and_enforced_on_the_other_host() {
    let Some(lab) = cluster("docpol", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let rule = |port: u16| {
        format!("# Port {port} is closed to containers.\ndeny tcp/{port} from 10.42.0.0/16 to any name closed-{port}")
    };
    write(&lab, "h1", RULES, (20_000..22_000).map(rule).chain(["default members".to_owned()]));
    let applied = lab.lab.ctl("h1", &["policy", "apply", RULES, "--confirm", "600s"]).unwrap();
    assert!(is_published(&applied), "{applied:?}");
    lab.wait_in_force(&["h1", "h2"], 1).unwrap();
    let confirmed = lab.lab.ctl("h1", &["policy", "confirm"]).unwrap();
    assert!(is_published(&confirmed), "{confirmed:?}");
    lab.wait_in_force(&["h1", "h2"], 2).unwrap();

    let (from, to) = (lab.lab.container("h2c1").unwrap(), lab.lab.container("h1c1").unwrap());
    check_open(&from, &serve(&to, 22_000));
    for port in [20_000, 21_999] {
        check_denied(&lab, &from, &serve(&to, port));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn two_thousand_services_have_their_ports_on_the_other_host() {
    let Some(lab) = cluster("docdef", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let ports = 20_000..22_000_u16;
    let section = |port: u16| format!("[service.shop-{port}]\nports = [{{ port = {port}, target = 8080 }}]");
    write(&lab, "h1", CONFIG_PATH, ports.clone().map(section));
    lab.lab.ctl_ok("h1", &["config", "reload"]).unwrap();
    let has_its_port = |it: &&ServiceInfo| it.ports.iter().any(|port| it.name == format!("shop-{}", port.port));
    let known = || services(&lab).map(|all| all.iter().filter(has_its_port).count());
    wait_slowly("h2 to know every port", LIMIT, || known().filter(|count| *count == ports.len()))
        .unwrap_or_else(|error| panic!("{error}: it knows {:?}", known()));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn instance_has_two_dozen_long_tags_on_the_other_host() {
    let Some(lab) = cluster("doctag", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let tags: BTreeSet<String> = (0..24).map(|number| format!("{:x<80}", format!("route-{number}-"))).collect();
    let place = format!("{}:8080", lab.address("h1c1").unwrap());
    let mut words = vec!["instance", "add", "shop", place.as_str()];
    words.extend(tags.iter().flat_map(|tag| ["--tag", tag.as_str()]));
    lab.lab.ctl_ok("h1", &words).unwrap();
    let known = || {
        let shop = services(&lab)?.into_iter().find(|service| service.name == "shop")?;
        Some(shop.instances.first()?.instance.tags.iter().cloned().collect::<BTreeSet<String>>())
    };
    wait_for("h2 to know every tag", LIMIT, || known().filter(|known| *known == tags))
        .unwrap_or_else(|error| panic!("{error}: it knows {:?}", known()));
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn rule_on_the_other_host_denies_by_the_last_of_forty_labels() {
    let Some(lab) = cluster("doclab", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let labels: Vec<String> = (0..40).map(|number| format!("label-{number:02}=value-{number:02}")).collect();
    // Only h2 has the rule. Otherwise h1 would put this label first, and would drop the packets itself.
    write(&lab, "h2", RULES, [format!("deny tcp/5432 from {} to any", labels[39]), "default members".to_owned()]);
    lab.lab.ctl_ok("h2", &["policy", "apply", RULES, "--local"]).unwrap();
    let (denied, admitted) = (attach(&lab, "denied", &labels), attach(&lab, "admitted", &labels[..39]));
    let server = serve(&lab.lab.container("h2c1").unwrap(), 5432);
    check_open(&admitted, &server);
    check_denied(&lab, &denied, &server);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sixteen_long_names_of_sixty_endpoints_all_resolve_on_the_other_host() {
    let Some(lab) = cluster("docnam", 2) else { return };
    let _logs = lab.lab.logs_on_failure();
    let add = |number: usize| {
        let endpoint = format!("e{number}");
        let address = attach(&lab, &endpoint, &[]).v4;
        let names: Vec<String> = (0..16).map(|alias| format!("{:x<63}", format!("{endpoint}-{alias}-"))).collect();
        let mut words = vec!["dns", "name", endpoint.as_str()];
        words.extend(names.iter().map(String::as_str));
        lab.lab.ctl_ok("h1", &words).unwrap();
        names.into_iter().map(move |name| (name, address))
    };
    // Simultaneous attachments share most of their work.
    let mut missing: Vec<(String, Ipv4Addr)> = std::thread::scope(|scope| {
        let add = &add;
        let starts = [0, 10, 20, 30, 40, 50];
        let threads = starts.map(|first| scope.spawn(move || (first..first + 10).flat_map(add).collect::<Vec<_>>()));
        threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
    });
    assert_eq!(missing.len(), 60 * 16);

    let prefix: Prefix = lab.certificate("h2").unwrap()["grants"][0].as_str().unwrap().parse().unwrap();
    let (server, client) = (SocketAddr::new(prefix.nth(1).unwrap(), 53), lab.lab.container("h2c1").unwrap());
    let all_resolve = || {
        // A new socket for each round, so that a late answer is not taken for that of the next question.
        let socket = udp_socket(client.view.namespace(), (client.v4, 0).into()).unwrap();
        socket.connect(server).unwrap();
        socket.set_read_timeout(Some(Duration::from_secs(1))).unwrap();
        let found = missing.iter().take_while(|(name, address)| resolves(&socket, name, *address)).count();
        missing.drain(..found);
        missing.is_empty().then_some(())
    };
    let resolved = wait_for("every name to resolve on h2", LIMIT, all_resolve);
    assert!(resolved.is_ok(), "{} names are left, beginning with {:?}", missing.len(), missing.first());
}
