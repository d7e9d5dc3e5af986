//! A container in several networks: the same one leads whatever the order of the calls, and the next takes over when it is gone.

use overlay_control::api::{NatRequest, Request, Response};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{load, netns, ping, run_in, wait_for};
use overlay_tests::{Conversation, Echo, Overlay};
use serde_json::{Value, json};
use std::collections::BTreeSet;

use super::engine::{Cni, Reply};
use super::services::instances;
use super::{LIMIT, address, endpoints, overlay};

/// The networks in the order in which they lead; the last one is internal.
const NETWORKS: [&str; 3] = ["north", "west", "cellar"];

/// Networks of the cluster for the length of a test.
pub(super) struct Networks<'a>(&'a Overlay);

impl<'a> Networks<'a> {
    pub(super) fn create(overlay: &'a Overlay) -> Networks<'a> {
        for words in [&["north"][..], &["west"], &["cellar", "--internal"]] {
            overlay.lab.ctl_ok("h1", &[&["network", "create"], words].concat()).unwrap();
        }
        Networks(overlay)
    }
}

impl Drop for Networks<'_> {
    fn drop(&mut self) {
        for name in NETWORKS {
            let _ = self.0.lab.ctl("h1", &["network", "rm", name]);
        }
    }
}

/// Where the published ports lead.
pub(super) fn targets(overlay: &Overlay) -> BTreeSet<String> {
    match overlay.ask("h1", Request::Nat(NatRequest::List)).unwrap() {
        Response::PublishedPorts(ports) => ports.iter().map(|port| port.target.ip().to_string()).collect(),
        other => panic!("{}", other.name()),
    }
}

/// The addresses of the one endpoint in a network.
pub(super) fn addresses_in(overlay: &Overlay, network: &str) -> Vec<String> {
    let link = endpoints(overlay, "h1").into_iter().find(|one| one.network.as_deref().unwrap_or("default") == network);
    link.unwrap().addresses.iter().map(ToString::to_string).collect()
}

/// One container, and an engine that calls for each of its networks.
struct Container<'a> {
    overlay: &'a Overlay,
    view: View,
}

impl Container<'_> {
    /// A call with these keys; the interface is called after the network.
    fn call_with(&self, verb: &str, network: &str, keys: &[(&str, Value)]) -> Reply {
        let mut cni = Cni::new(&self.overlay.lab, "h1", "1.0.0", "several", &self.view);
        network.clone_into(&mut cni.interface);
        cni.call(verb, &[&[("name", json!(network)), ("network", json!(network))], keys].concat())
    }

    /// A call with the port and the service that all networks have.
    fn call(&self, verb: &str, network: &str, more: &[(&str, Value)]) -> Reply {
        let service = json!({ "service": { "name": "several", "port": 80, "check": "none" } });
        self.call_with(verb, network, &[&[port(), ("overlay", service)], more].concat())
    }

    fn way(&self, words: &str) -> String {
        run_in(&self.view, &["sh", "-c", &format!("ip route get {words}")]).unwrap()
    }

    /// How many routing rules of ours the container has.
    fn rules(&self) -> usize {
        run_in(&self.view, &["sh", "-c", "ip -4 rule; ip -6 rule"]).unwrap().matches("4242:").count()
    }

    fn assert_port_answers_at(&self, own: &str) {
        let _echo = Echo::start(self.view.namespace(), format!("{own}:80").parse().unwrap()).unwrap();
        let (lab, card) = (&self.overlay.lab, self.overlay.lab.host("h1").unwrap().underlay_v4());
        Conversation::open(lab.switch().namespace(), (card, 7321).into(), LIMIT).unwrap().exchange(LIMIT).unwrap();
    }

    fn assert_leads(&self, network: &str, case: &str) {
        let own = addresses_in(self.overlay, network);
        for to in ["10.42.1.1", "10.42.2.1", "fd42:0:0:2::1", "198.51.100.1"] {
            assert!(self.way(to).contains(&format!("dev {network} ")), "{case}: {}", self.way(to));
        }
        assert_eq!(targets(self.overlay), own.iter().cloned().collect(), "{case}");
        let serving = instances(self.overlay, "h1", "several");
        let serving: Vec<String> = serving.iter().map(|one| one.instance.address.to_string()).collect();
        assert_eq!(serving, own[..1], "{case}");
    }

    /// Detaches the networks, the leading one first.
    fn assert_succession(&self, case: &str) {
        for network in NETWORKS {
            self.assert_leads(network, case);
            self.call("DEL", network, &[]).ok();
        }
        assert!(targets(self.overlay).is_empty() && instances(self.overlay, "h1", "several").is_empty());
    }
}

fn port() -> (&'static str, Value) {
    ("runtimeConfig", json!({ "portMappings": [{ "hostPort": 7321, "containerPort": 80 }] }))
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn same_network_leads_in_any_order_and_at_once_and_the_next_takes_over() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let _networks = Networks::create(&overlay);
    let container = Container { overlay: &overlay, view: overlay.lab.add_namespace("several").unwrap() };
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2], [2, 0, 1]] {
        let order = order.map(|at| NETWORKS[at]);
        let results = order.map(|network| container.call("ADD", network, &[]).ok());
        for (network, result) in order.into_iter().zip(results) {
            container.call("CHECK", network, &[("prevResult", result)]).ok();
        }
        container.assert_succession(&format!("{order:?}"));
    }
    for _ in 0..2 {
        std::thread::scope(|scope| {
            for network in NETWORKS {
                let container = &container;
                scope.spawn(move || container.call("ADD", network, &[]).ok());
            }
        });
        container.assert_succession("at once");
    }
    let left = overlay.lab.host("h1").unwrap().path("/run/overlay-cni");
    assert_eq!(std::fs::read_dir(left).map_or(0, Iterator::count), 0);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn links_that_come_and_go_beside_a_default_route_of_another_engine_keep_their_order() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let _networks = Networks::create(&overlay);
    let container = Container { overlay: &overlay, view: overlay.lab.add_namespace("bridged").unwrap() };
    let theirs = "ip link add theirs up type veth peer name their-peer && ip link set their-peer up && \
                  ip address add 172.17.0.9/24 dev theirs && ip address add fd17::9/64 dev theirs nodad && \
                  ip route add default via 172.17.0.1 && ip -6 route add default via fd17::1";
    run_in(&container.view, &["sh", "-c", theirs]).unwrap();
    for (verb, network, leading) in [
        ("ADD", "cellar", "cellar"),
        ("ADD", "north", "north"),
        ("ADD", "west", "north"),
        ("DEL", "north", "west"),
        ("DEL", "west", "cellar"),
        ("ADD", "west", "west"),
        ("ADD", "north", "north"),
    ] {
        container.call_with(verb, network, &[]).ok();
        for (to, by) in
            [("10.42.2.1", leading), ("fd42:0:0:2::1", leading), ("198.51.100.1", "theirs"), ("2001:db8::1", "theirs")]
        {
            assert!(container.way(to).contains(&format!("dev {by} ")), "{verb} {network}: {}", container.way(to));
        }
    }
    // Beside their route, the last link keeps its rule in each family.
    for (network, rules) in NETWORKS.into_iter().zip([4, 2, 0]) {
        container.call_with("DEL", network, &[]).ok();
        assert_eq!(container.rules(), rules, "without {network}");
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn port_stays_reachable_when_a_link_is_refused_leaves_or_does_not_ask_for_it() {
    let Some(overlay) = overlay() else { return };
    let _logs = overlay.lab.logs_on_failure();
    let _networks = Networks::create(&overlay);
    let container = Container { overlay: &overlay, view: overlay.lab.add_namespace("beside").unwrap() };
    let west = container.call("ADD", "west", &[]).ok();
    // A better link that is refused leaves everything as it was.
    let wrong = ("overlay", json!({ "service": { "name": "several", "port": "http" } }));
    container.call_with("ADD", "north", &[port(), wrong]).refused(7);
    container.assert_leads("west", "after a refusal");
    // One that asks for nothing takes the default route alone, and the other link still answers at its addresses.
    container.call_with("ADD", "north", &[]).ok();
    assert!(container.way("198.51.100.1").contains("dev north "));
    container.assert_port_answers_at(&address(&west, 0));
    for at in [0, 1] {
        let host = overlay.lab.host("h1").unwrap().view();
        assert!(ping(host, "-c 1 -W 30", &address(&west, at)).unwrap().is_lossless());
    }
    container.call_with("DEL", "north", &[]).ok();
    // Alone again, the link uses the main table, as in a container that has just started.
    assert_eq!(container.rules(), 0);
    // One that asks for it has it, until it leaves.
    let north = container.call("ADD", "north", &[]).ok();
    container.assert_port_answers_at(&address(&north, 0));
    container.call("DEL", "north", &[]).ok();
    container.assert_port_answers_at(&address(&west, 0));
    // Another container is refused the port as ever.
    let other = overlay.lab.add_namespace("beside2").unwrap();
    let stranger = Cni::new(&overlay.lab, "h1", "1.0.0", "stranger", &other);
    assert!(stranger.call("ADD", &[port()]).refused(100).contains("publishes"));
    // A socket that the engine holds on the port keeps others away, but not the container that had it.
    let host = overlay.lab.host("h1").unwrap().view().namespace();
    let listen = || netns::within(host, || load::listen("0.0.0.0:7321".parse().unwrap())).unwrap();
    let socket = listen();
    container.call("DEL", "west", &[]).ok();
    assert!(stranger.call("ADD", &[port()]).refused(100).contains("listens"));
    let successor = Cni::new(&overlay.lab, "h1", "1.0.0", "successor", &container.view);
    assert!(successor.call("ADD", &[port()]).refused(100).contains("listens"), "only the path is the same");
    container.assert_port_answers_at(&address(&container.call("ADD", "north", &[]).ok(), 0));
    container.call("DEL", "north", &[]).ok();
    // A program that took the port while it was free keeps it.
    drop(socket);
    let _program = listen();
    assert!(container.call("ADD", "north", &[]).refused(100).contains("listens"));
    wait_for("all endpoints to go", LIMIT, || endpoints(&overlay, "h1").is_empty().then_some(())).unwrap();
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn port_of_a_family_that_the_container_lacks_does_not_fail_check() {
    let Some(overlay) = overlay() else { return };
    let view = overlay.lab.add_namespace("four").unwrap();
    let cni = Cni::new(&overlay.lab, "h1", "1.0.0", "four", &view);
    let mapping = |host: &str, port: u16| json!({ "hostPort": port, "containerPort": 80, "hostIP": host });
    let asked = [(
        "runtimeConfig",
        json!({ "ips": ["10.42.1.79"], "portMappings": [mapping("::", 7322), mapping("0.0.0.0", 7323)] }),
    )];
    let result = cni.call("ADD", &asked).ok();
    assert_eq!(targets(&overlay), BTreeSet::from(["10.42.1.79".to_owned()]));
    cni.call("CHECK", &[&asked[..], &[("prevResult", result)]].concat()).ok();
    cni.call("DEL", &[]).ok();
}
