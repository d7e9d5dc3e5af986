//! Kubernetes' network policies in a real kernel, for the traffic that the packet path cannot judge. The TUN passes everything.

use std::fs::File;
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{PortProtocol, PublishRequest};
use overlay_dataplane::HostPolicy;
use overlay_dataplane::policy::pod_policy::{
    CompiledPodPolicy, NetworkPolicySet, PodAddresses, PodPolicyBuilder, TRANSLATOR_PORTS,
};
use overlay_wire::kubernetes::ServiceProtocol;
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelOperator, LabelRequirement, LabelSelector, NamedPort, NamespaceSelector, Pod, PodSet,
    PolicyPeer, PolicyPorts, PolicyProtocol, PolicyRule, PolicyTables, PolicyTier, RuleAction, Workload,
};

use super::host::{on_host, sh};
use super::namespaces::{Bounce, Namespace, attach};
use super::*;
use crate::desired::IpFamily;
use crate::plumber::ReconcileScope;
use crate::ports::own;
use crate::ports::table::OwnServer;
use crate::tables::external_ports::{ExternalPort, ExternalPortTarget, ExternalPorts};

const NODE: [&str; 2] = ["192.0.2.1", "2001:db8::1"];
const HOST: [&str; 2] = ["10.42.1.1", "fd42:0:0:1::1"];
/// The pod `server` listens on it.
const POD_PORT: u16 = 7;
const HOST_PORT: u16 = 8007;

pub(crate) fn app(name: &str) -> PodSet {
    let requirement =
        LabelRequirement { key: "app".to_owned(), operator: LabelOperator::In, values: [name.to_owned()].into() };
    PodSet { namespaces: NamespaceSelector::Named("shop".to_owned()), pods: LabelSelector(vec![requirement]) }
}

pub(crate) fn tcp(port: u16) -> PolicyPorts {
    PolicyPorts::Numbered { protocol: PolicyProtocol::Tcp, first: port, last: port }
}

fn udp(port: u16) -> PolicyPorts {
    PolicyPorts::Numbered { protocol: PolicyProtocol::Udp, first: port, last: port }
}

fn blocks(ranges: &[&str]) -> Vec<PolicyPeer> {
    let block =
        |address: &&str| PolicyPeer::Block { range: Prefix::host(address.parse().unwrap()), except: Vec::new() };
    ranges.iter().map(block).collect()
}

pub(crate) fn accept(parties: Vec<PolicyPeer>, ports: Vec<PolicyPorts>) -> PolicyRule {
    PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports }
}

pub(crate) fn network_policy(
    name: &str,
    egress: Option<Vec<PolicyRule>>,
    ingress: Option<Vec<PolicyRule>>,
) -> KubernetesPolicy {
    KubernetesPolicy { tier: PolicyTier::Namespace, subject: app(name), egress, ingress, audit: false, http: None }
}

fn egress(parties: Vec<PolicyPeer>, ports: Vec<PolicyPorts>) -> KubernetesPolicy {
    network_policy("client", Some(vec![accept(parties, ports)]), None)
}

fn ingress(parties: Vec<PolicyPeer>, ports: Vec<PolicyPorts>) -> KubernetesPolicy {
    network_policy("server", None, Some(vec![accept(parties, ports)]))
}

/// The addresses of the pod that was attached as the one with this number, counted from 0.
pub(crate) fn addresses_of(pod: usize) -> [IpAddr; 2] {
    [format!("10.42.1.{}", pod + 4), format!("fd42:0:0:1::{:x}", pod + 4)].map(|address| address.parse().unwrap())
}

/// The pod policies of a node with pods that have these labels `app`, or whose labels are awaited. Each has the UDP port `web`.
pub(crate) fn pod_policy_of(policies: Vec<KubernetesPolicy>, apps: &[Option<&str>]) -> CompiledPodPolicy {
    let policies = policies.into_iter().enumerate().map(|(number, it)| (format!("shop/{number}"), Arc::new(it)));
    let namespaces = [("shop".to_owned(), Arc::default())].into();
    let tables = PolicyTables { policies: policies.collect(), namespaces, ..PolicyTables::default() };
    let mut population =
        PodAddresses { own_prefixes: config(Path::new("/nowhere")).own_prefixes, ..PodAddresses::default() };
    for (number, name) in apps.iter().enumerate() {
        let Some(name) = name else {
            population.awaited.extend(addresses_of(number));
            continue;
        };
        let pod = Arc::new(Pod {
            namespace: "shop".to_owned(),
            name: number.to_string(),
            labels: [("app".to_owned(), (*name).to_owned())].into(),
            ports: vec![NamedPort { name: "web".to_owned(), protocol: PolicyProtocol::Udp, port: POD_PORT }],
        });
        population.occupants.extend(addresses_of(number).map(|address| (address, Workload::Pod(Arc::clone(&pod)))));
    }
    PodPolicyBuilder::default().build(&Arc::new(NetworkPolicySet::compile(&tables)), &population)
}

/// Makes a socket in a namespace.
#[expect(unsafe_code, reason = "a namespace of one thread has no safe interface")]
fn inside<T: Send>(namespace: &Namespace, make: impl FnOnce() -> T + Send) -> T {
    let file = File::open(format!("/run/netns/{}", namespace.0)).unwrap();
    let enter = || {
        // SAFETY: setns takes no pointers, and the file is open; it changes the namespace of the calling thread only.
        assert_eq!(unsafe { libc::setns(file.as_raw_fd(), libc::CLONE_NEWNET) }, 0);
        make()
    };
    std::thread::scope(|scope| scope.spawn(enter).join().unwrap())
}

fn at(address: &str, port: u16) -> SocketAddr {
    SocketAddr::new(address.parse().unwrap(), port)
}

fn socket(address: SocketAddr) -> UdpSocket {
    let socket = UdpSocket::bind(address).unwrap();
    socket.set_read_timeout(Some(Duration::from_millis(400))).unwrap();
    socket
}

/// A flow of datagrams whose ends the test holds.
struct Flow<'a> {
    client: UdpSocket,
    server: &'a UdpSocket,
    /// The client, as the server saw it last.
    seen: Option<SocketAddr>,
}

impl<'a> Flow<'a> {
    fn new(client: UdpSocket, to: SocketAddr, server: &'a UdpSocket) -> Self {
        client.connect(to).unwrap();
        Self { client, server, seen: None }
    }

    /// Whether a datagram arrives at the server, and whether one of the server arrives at the client.
    fn passes(&mut self) -> [bool; 2] {
        let _ = self.client.send(b"?");
        Bounce::wait_until_idle();
        let seen = self.server.recv_from(&mut [0; 8]).ok().map(|(_, from)| from);
        self.seen = seen.or(self.seen);
        let is_sent = self.seen.is_some_and(|seen| self.server.send_to(b"!", seen).is_ok());
        Bounce::wait_until_idle();
        [seen.is_some(), is_sent && self.client.recv(&mut [0; 8]).is_ok()]
    }
}

const OPEN: [bool; 2] = [true; 2];
const CLOSED: [bool; 2] = [false; 2];

/// A node with the pods `client`, `server` and `other`, and a machine outside. `server` has a hostPort.
struct Node {
    plumber: Plumber,
    pods: [Namespace; 3],
    outside: Namespace,
}

impl Node {
    async fn new(config: PlumbingConfig) -> Self {
        let outside = Namespace::new("out");
        sh(&format!("ip link add nic type veth peer name wan netns {}", outside.0));
        sh("ip addr add 192.0.2.1/24 dev nic; ip addr add 2001:db8::1/64 dev nic nodad; ip link set nic up");
        outside.sh("sh -c 'ip addr add 192.0.2.9/24 dev wan; ip link set wan up; ip route add default via 192.0.2.1'");
        let mut plumber = Plumber::open(config).unwrap();
        let external_ports = Some(Arc::default());
        plumber.set_routes(LearnedRoutes { external_ports, ..LearnedRoutes::default() });
        assert_eq!(plumber.reconcile(ReconcileScope::Everything).await.problems, []);
        let pods = ["client", "server", "other"].map(Namespace::new);
        for (number, pod) in pods.iter().enumerate() {
            attach(&mut plumber, pod, &format!("pod{number}")).await;
            // Neighbour discovery may take longer than a test waits for a datagram.
            pod.sh("ping -c 1 -W 30 fd42:0:0:1::1");
        }
        let host_ports = addresses_of(1).map(|address| PublishRequest {
            awaits_address: false,
            owner: "cli".into(),
            host_ip: None,
            host_port: HOST_PORT,
            protocol: PortProtocol::Udp,
            target: SocketAddr::new(address, POD_PORT),
        });
        plumber.publish(&host_ports, &[]).await.unwrap();
        let mut node = Self { plumber, pods, outside };
        node.apply("", Vec::new());
        node
    }

    fn apply(&mut self, rules: &str, policies: Vec<KubernetesPolicy>) {
        let pod_policy = pod_policy_of(policies, &["client", "server", "other"].map(Some));
        let config = self.plumber.config();
        let own = [&config.host_addresses, self.plumber.underlay_addresses()].concat();
        let policy =
            HostPolicy::of_node(&rules.parse().unwrap(), &|_: &str| None, &config.own_prefixes, &Default::default());
        let policy = policy.with_pod_policy(&pod_policy, &own);
        self.plumber
            .apply_host_policy(&policy.with_host_ports(&pod_policy, &self.plumber.published_port_table()))
            .unwrap();
    }

    fn server(&self) -> UdpSocket {
        inside(&self.pods[1], || socket(at("::", POD_PORT)))
    }

    fn flow<'a>(&self, pod: usize, to: SocketAddr, server: &'a UdpSocket) -> Flow<'a> {
        Flow::new(inside(&self.pods[pod], || socket(at("::", 0))), to, server)
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn egress_gate_holds_towards_the_own_node_and_cuts_live_flows() {
    on_host(|config| async move {
        let _bounce = Bounce::start();
        let mut node = Node::new(config).await;
        let servers = NODE.map(|address| socket(at(address, 9000)));
        let mut flows = [0, 1].map(|family| node.flow(0, at(NODE[family], 9000), &servers[family]));
        let mut passes = || flows.each_mut().map(Flow::passes);
        assert_eq!(passes(), [OPEN; 2]);
        node.apply("", vec![egress(blocks(&NODE), vec![tcp(9000), udp(9001)])]);
        assert_eq!(passes(), [CLOSED; 2]);
        assert_eq!(node.flow(2, at(NODE[0], 9000), &servers[0]).passes(), OPEN, "a pod without policies");

        let _listeners = [9000, 9001].map(|port| TcpListener::bind(at("::", port)).unwrap());
        let connect =
            |to| inside(&node.pods[0], || TcpStream::connect_timeout(&to, Duration::from_millis(400)).is_ok());
        let tried = [at(NODE[0], 9000), at(NODE[1], 9000), at(NODE[0], 9001), at(HOST[0], 9000)].map(connect);
        assert_eq!(tried, [true, true, false, false]);
        assert!(node.pods[0].sh("ping -c 1 -W 0.3 192.0.2.1 || true").contains(" 0 received"));
        let in_pod = inside(&node.pods[0], || socket(at("::", 80)));
        assert_eq!(Flow::new(socket(at("::", 0)), at("10.42.1.4", 80), &in_pod).passes(), OPEN, "opened by the node");

        node.apply("", vec![egress(blocks(&NODE[1..]), vec![udp(9000)])]);
        assert_eq!(passes(), [CLOSED, OPEN]);
        node.apply("allow udp/9000 from any to 192.0.2.1", vec![egress(Vec::new(), Vec::new())]);
        assert_eq!(passes(), [OPEN, CLOSED]);
        node.apply("", vec![KubernetesPolicy { audit: true, ..egress(Vec::new(), Vec::new()) }]);
        assert_eq!(passes(), [OPEN; 2]);
        assert!(!sh("nft list chain inet overlay-host audited").contains("packets 0 "));
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn egress_gate_reads_the_ports_of_sctp() {
    on_host(|config| async move {
        let mut node = Node::new(config).await;
        let sctp = PolicyPorts::Numbered { protocol: PolicyProtocol::Sctp, first: 5000, last: 5000 };
        node.apply("", vec![egress(vec![PolicyPeer::Anyone], vec![sctp])]);
        sh("echo 0 > /proc/sys/net/netfilter/nf_conntrack_checksum");
        sh("nft 'add table inet after; add chain inet after i { type filter hook input priority 9; }; \
            add rule inet after i sctp dport 5000 counter; add rule inet after i sctp dport 5001 counter'");
        for port in [5000, 5001] {
            // The common header and an INIT chunk (RFC 9260, sections 3.1 and 3.3.2).
            let init = format!("struct.pack('!HHIIBBHIIHHI', 4000, {port}, 0, 0, 1, 0, 20, 7, 1500, 1, 1, 1)");
            let send = format!("socket(AF_INET, SOCK_RAW, 132).sendto({init}, ('192.0.2.1', 0))");
            node.pods[0].sh(&format!("python3 -c \"import struct; from socket import *; {send}\""));
        }
        let counted = sh("nft list table inet after");
        assert!(
            counted.contains("5000 counter packets 1 ") && counted.contains("5001 counter packets 0 "),
            "{counted}"
        );
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn egress_gate_sees_the_port_at_which_a_pod_asks_for_names() {
    on_host(|config| async move {
        let mut node = Node::new(config).await;
        let address = at(HOST[0], 4053);
        node.plumber.set_servers(vec![OwnServer { asked: 53, protocol: PortProtocol::Udp, address }]).await;
        let server = socket(address);
        own::mark(&server, address.ip()).unwrap();
        let mut flow = node.flow(0, at(HOST[0], 53), &server);
        for (rules, port, expected) in
            [("default deny", 53, OPEN), ("", 4053, CLOSED), ("allow udp/53 from any to any", 1, OPEN)]
        {
            node.apply(rules, vec![egress(vec![PolicyPeer::Anyone], vec![udp(port)])]);
            assert_eq!(flow.passes(), expected, "{rules}, port {port}");
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn host_port_of_the_own_node_passes_both_gates_with_the_real_client() {
    on_host(|config| async move {
        let _bounce = Bounce::start();
        let mut node = Node::new(config).await;
        let server = node.server();
        let low_port = |address| inside(&node.pods[0], || socket(SocketAddr::new(address, 2000)));
        let mut flows = [0, 1].map(|it| Flow::new(low_port(addresses_of(0)[it]), at(NODE[it], HOST_PORT), &server));
        assert_eq!(flows.each_mut().map(Flow::passes), [OPEN; 2]);
        assert!(flows.iter().all(|flow| !TRANSLATOR_PORTS.contains(&flow.seen.unwrap().port())));
        let named = || vec![PolicyPorts::Named { protocol: None, name: "web".to_owned() }];
        let from = |name| ingress(vec![PolicyPeer::Pods(app(name))], named());
        for (rules, policy, expected) in [
            ("", egress(vec![PolicyPeer::Anyone], vec![udp(POD_PORT)]), CLOSED),
            ("", egress(blocks(&NODE), vec![udp(HOST_PORT)]), OPEN),
            ("", from("other"), CLOSED),
            ("allow udp/7 from any to any", from("other"), OPEN),
            ("allow udp/8007 from any to any", from("other"), CLOSED),
            ("", from("client"), OPEN),
        ] {
            node.apply(rules, vec![policy.clone()]);
            assert_eq!(flows.each_mut().map(Flow::passes), [expected; 2], "{rules} {policy:?}");
        }
        let to = at(NODE[0], HOST_PORT);
        assert_eq!(node.flow(2, to, &server).passes(), CLOSED);
        assert_eq!(node.flow(1, to, &server).passes(), OPEN, "the pod itself");
        assert_eq!(Flow::new(socket(at("::", 0)), to, &server).passes(), OPEN, "the node");
    });
}

/// The pod `other` plays a client elsewhere: what it sends to an outside address comes out of the TUN, and is then translated as
/// kube-proxy would.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn flow_that_is_translated_behind_the_tun_meets_the_ingress_gate_as_the_gateway_address() {
    on_host(|config| async move {
        let _bounce = Bounce::start();
        let mut node = Node::new(config).await;
        sh("nft 'add table inet proxy; add chain inet proxy p { type nat hook prerouting priority dstnat; }; \
            add rule inet proxy p ip daddr 203.0.113.1 udp dport 80 dnat ip to 10.42.1.5:7; \
            add rule inet proxy p ip6 daddr 2001:db8:1::1 udp dport 80 dnat ip6 to [fd42:0:0:1::5]:7'");
        let server = node.server();
        let mut flows = ["203.0.113.1", "2001:db8:1::1"].map(|address| node.flow(2, at(address, 80), &server));
        assert_eq!(flows.each_mut().map(Flow::passes), [OPEN; 2]);
        assert_eq!(flows[0].seen.unwrap().ip().to_canonical(), at(HOST[0], 0).ip(), "it looks like the node");
        for (clients, expected) in [(HOST, CLOSED), (["10.42.1.3", "fd42:0:0:1::3"], OPEN)] {
            node.apply("", vec![ingress(blocks(&clients), vec![udp(POD_PORT)])]);
            assert_eq!(flows.each_mut().map(Flow::passes), [expected; 2], "{clients:?}");
        }
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn external_address_with_the_number_of_a_host_port_does_not_make_clients_look_like_the_node() {
    assert_service_sees_client(at("203.0.113.1", HOST_PORT), ExternalPort::Address);
}

/// The load balancer of k3s gives Services the nodes' addresses, and relays the same ports through host ports.
#[test]
#[ignore = "needs the lab: cargo lab test"]
fn external_address_of_the_node_wins_over_its_host_port() {
    assert_service_sees_client(at(NODE[0], HOST_PORT), ExternalPort::Address);
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_port_wins_over_a_host_port() {
    assert_service_sees_client(at(NODE[0], HOST_PORT), |public| ExternalPort::NodePort(IpFamily::V4, public.port()));
}

fn assert_service_sees_client(public: SocketAddr, external_port: fn(SocketAddr) -> ExternalPort) {
    on_host(move |config| async move {
        let mut node = Node::new(config).await;
        let range = vec!["10.96.0.0/16".parse().unwrap()];
        let destination = ExternalPortTarget { address: at("10.96.0.7", 80), sources: None };
        let ports = ExternalPorts {
            service_ranges: range.clone(),
            node_port_ranges: vec!["0.0.0.0/0".parse().unwrap()],
            entrances: [((ServiceProtocol::Udp, external_port(public)), destination)].into(),
            is_plain_host: false,
        };
        let external_ports = Some(Arc::new(ports));
        node.plumber.set_routes(LearnedRoutes { virtuals: range, external_ports, ..LearnedRoutes::default() });
        let _bounce = Bounce::start();
        assert_eq!(node.plumber.reconcile(ReconcileScope::Routing).await.problems, []);

        let nowhere = socket(at("::", 0));
        Flow::new(inside(&node.outside, || socket(at("0.0.0.0", 4000))), public, &nowhere).passes();
        let flow = sh(&format!("grep 'dst={} ' /proc/net/nf_conntrack", public.ip()));
        assert!(flow.contains("src=10.96.0.7 dst=192.0.2.9 "), "{flow}");
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn table_with_gates_is_stable_loads_from_a_saved_ruleset_and_follows_new_addresses() {
    on_host(|config| async move {
        let _bounce = Bounce::start();
        let mut node = Node::new(config).await;
        let sctp = PolicyPorts::Numbered { protocol: PolicyProtocol::Sctp, first: 0, last: 9 };
        let policies = vec![
            KubernetesPolicy { audit: true, ..egress(blocks(&NODE), vec![tcp(1), udp(53), sctp.clone()]) },
            ingress(vec![PolicyPeer::Anyone], vec![udp(POD_PORT), sctp]),
        ];
        node.apply("deny udp/1-5 from any to any\nallow tcp/22 from any to 10.42.0.0/16", policies);
        sh("ip addr add 192.0.2.77/32 dev nic");
        node.plumber.reconcile(ReconcileScope::Routing).await;
        assert!(node.plumber.underlay_addresses().contains(&at("192.0.2.77", 0).ip()));
        node.plumber.reconcile(ReconcileScope::Everything).await;
        node.plumber.do_idle_work();
        assert_eq!(node.plumber.reconcile(ReconcileScope::Everything).await.changes, Vec::<String>::new());
        sh("{ nft list table inet overlay-host; nft list table inet overlay-nat; } | unshare -n nft -f -");
    });
}
