//! A ClusterNetworkPolicy allows a server outside the cluster by the names under which CoreDNS gave a pod its address.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpStream, UdpSocket};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, Api, DNS_ADDRESS, Pod};
use overlay_netns_harness::netns;
use overlay_netns_harness::timing::within;
use overlay_tests::kubernetes::client::{Connection, ask, timeout, unbound_socket};
use overlay_tests::kubernetes::fixture::Fixture;
use overlay_tests::kubernetes::objects::{POD_PORT, SERVICES, create_service, set_slice};
use overlay_tests::kubernetes::policy::store;
use overlay_tests::kubernetes::silence::ensure_unanswered;
use overlay_tests::kubernetes::site::{eventually, kill_container, overlayd_pod};
use serde_json::{Value, json};

use crate::kubernetes::shared::in_turn;

/// A headless Service whose endpoint is the server.
const EXACT: &str = "exact.default.svc.cluster.local";
/// Another one, and the name of its endpoint.
const PARENT: &str = "parent.default.svc.cluster.local";
const CHILD: &str = "Child.PARENT.default.svc.cluster.local";
/// A CNAME for [`PARENT`].
const ALIAS: &str = "alias.default.svc.cluster.local";
const A: u8 = 1;
const AAAA: u8 = 28;
/// The TTL of CoreDNS's answers about Services, and a second more.
const AFTER_TTL: Duration = Duration::from_secs(6);
/// Less than the second after which a lost SYN is sent again.
const FIRST_SYN: Duration = Duration::from_millis(950);

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn domain_names_allow_what_the_clusters_dns_told_the_pod() {
    in_turn(|shared| {
        let (api, server) = (shared.cluster.api(), shared.underlay(API_HOST)?);
        store::install_cluster_policies(&api)?;
        create_names(&api, server)?;
        let outcome = check(shared, server);
        store::delete_all(&api)?;
        ["exact", "parent", "alias"].iter().try_for_each(|name| api.delete(&format!("{SERVICES}/{name}")))?;
        for pod in shared.who()? {
            eventually("the policy to be gone", || ask(&pod.network, (server[1], POD_PORT)))?;
        }
        outcome
    });
}

fn check(shared: &Fixture, server @ [v4, v6]: [IpAddr; 2]) -> Result<()> {
    let (api, [first, second, third]) = (shared.cluster.api(), shared.who()?);
    let cluster_dns = SocketAddr::new(DNS_ADDRESS.parse()?, 53);
    let coredns = shared.cluster.wait_for_pods("kube-system", "k8s-app=kube-dns", 1)?.remove(0);
    let node = shared.network("n1")?;
    // A node's questions teach no pod.
    let exact = eventually("CoreDNS to know the names", || {
        resolve_tcp(node, cluster_dns, EXACT, v6)?;
        resolve(node, cluster_dns, ALIAS, v4)?;
        resolve(node, cluster_dns, EXACT, v4)
    })?;

    // A connection that is older than the policy, by a name that no policy had when it was learned.
    resolve(&first.network, cluster_dns, EXACT, v4)?;
    let (asked_at, mut old) = (Instant::now(), connect(&first, v4)?);
    store::create(&api, &policy(&[EXACT, &format!("*.{PARENT}"), ALIAS], server))?;
    eventually("the policy to be active", || ensure_denied(shared, &[(&first, v6), (&second, v4), (&third, v4)]))?;
    old.ask().context("the connection from before the policy")?;

    // A wildcard needs at least one more label, and no other server is believed, whatever it says.
    resolve(&second.network, cluster_dns, PARENT, v4)?;
    resolve_elsewhere(&third, shared.network(API_HOST)?, v4, &exact)?;
    let [neighbour] = shared.pods("app=one")?;
    resolve_elsewhere(&second, &neighbour.network, neighbour.addresses[0], &exact)?;
    ensure_denied(shared, &[(&second, v4), (&third, v4)])?;

    let long = resolve_tcp(&first.network, cluster_dns, EXACT, v6)?;
    connect(&first, v6).context("after a long answer over TCP about the other family")?;
    ensure!(long.len() > 1500, "an answer of {} bytes fits one segment", long.len());
    resolve(&second.network, (coredns.addresses[0], 53).into(), CHILD, v4)?;
    connect(&second, v4).context("after an answer straight from CoreDNS that a wildcard matches")?;
    resolve(&third.network, cluster_dns, ALIAS, v4)?;
    connect(&third, v4).context("after an answer with a CNAME")?;

    let ours = overlayd_pod(&shared.cluster, "n1")?;
    let file = ours.processes["overlayd"].join("root/var/lib/overlay/domain-names.json");
    eventually("the names to be saved", || {
        ensure!(std::fs::read_to_string(&file)?.contains(&v6.to_string()), "the last one is missing");
        Ok(())
    })?;
    kill_container(&shared.cluster, &ours, "overlayd")?;
    eventually("overlayd to end", || {
        ensure!(!ours.processes["overlayd"].exists(), "it is running");
        Ok(())
    })?;
    eventually("a connection by a name from before the restart", || ask(&first.network, (v6, POD_PORT)))?;

    // The change has every flow checked again, after the TTL of the first answer.
    std::thread::sleep(AFTER_TTL.saturating_sub(asked_at.elapsed()));
    let mut changed = policy(&[EXACT], server);
    // A further denial shows when the first pod's node has the change.
    let denied = json!({ "action": "Deny", "to": [{ "networks": [format!("{}/32", neighbour.addresses[0])] }] });
    changed["spec"]["egress"].as_array_mut().context("the rules")?.push(denied);
    store::change(&api, &changed)?;
    eventually("the change to be active", || {
        ensure_denied(shared, &[(&first, neighbour.addresses[0]), (&second, v4)])
    })?;
    old.ask().context("the old connection, after a restart, the TTL and a change of the policy")?;
    connect(&first, v4).map(drop).context("a new connection within the grace after the TTL")
}

/// Allows the pods of `who` these names and any DNS server, and denies them the server otherwise.
fn policy(names: &[&str], [v4, v6]: [IpAddr; 2]) -> Value {
    let subject = json!({ "pods": { "namespaceSelector": {}, "podSelector": { "matchLabels": { "app": "who" } } } });
    let egress = json!([
        { "action": "Accept", "to": [{ "domainNames": names }] },
        { "action": "Accept", "to": [{ "networks": ["0.0.0.0/0"] }], "protocols": [{ "udp": { "destinationPort": { "number": 53 } } }] },
        { "action": "Deny", "to": [{ "networks": [format!("{v4}/32"), format!("{v6}/128")] }] },
    ]);
    store::cluster_policy("names", json!({ "tier": "Admin", "priority": 10, "subject": subject, "egress": egress }))
}

fn create_names(api: &Api, [v4, v6]: [IpAddr; 2]) -> Result<()> {
    for name in ["exact", "parent"] {
        create_service(api, name, json!({ "clusterIP": "None" }))?;
        set_slice(api, name, "IPv4", &json!([{ "addresses": [v4], "hostname": "child" }]))?;
    }
    // Nothing connects to these addresses. They only make the answer long.
    let padding = (1..100).map(|last| IpAddr::from(Ipv6Addr::new(0x2001, 0xdb8, 0xffff, 0, 0, 0, 0, last)));
    set_slice(api, "exact", "IPv6", &padding.chain([v6]).map(|address| json!({ "addresses": [address] })).collect())?;
    let alias = json!({ "metadata": { "name": "alias" }, "spec": { "type": "ExternalName", "externalName": PARENT } });
    api.create(SERVICES, &alias).map(drop)
}

/// Connects with the first SYN, and gets an answer.
fn connect(pod: &Pod, server: IpAddr) -> Result<Connection> {
    let (start, mut connection) = (Instant::now(), Connection::open(&pod.network, (server, POD_PORT))?);
    within("a connection with the first SYN", FIRST_SYN, start.elapsed());
    connection.ask().map(|_| connection)
}

fn ensure_denied(shared: &Fixture, ways: &[(&Pod, IpAddr)]) -> Result<()> {
    std::thread::scope(|scope| {
        let attempts = ways
            .iter()
            .map(|(pod, to)| scope.spawn(|| ensure_unanswered(&shared.cluster, &pod.network, &[*to], POD_PORT)));
        let attempts: Vec<_> = attempts.collect();
        attempts.into_iter().try_for_each(|attempt| attempt.join().expect("it does not panic").map(drop))
    })
}

/// A query for the addresses of a name in the family of `expected`.
fn query(name: &str, expected: IpAddr) -> Vec<u8> {
    let labels = name.split('.').flat_map(|label| [label.len() as u8].into_iter().chain(label.bytes()));
    let kind = if expected.is_ipv4() { A } else { AAAA };
    [0, 7, 1, 0, 0, 1, 0, 0, 0, 0, 0, 0].into_iter().chain(labels).chain([0, 0, kind, 0, 1]).collect()
}

fn with_address(answer: &[u8], expected: IpAddr) -> Result<Vec<u8>> {
    let octets = match expected {
        IpAddr::V4(address) => address.octets().to_vec(),
        IpAddr::V6(address) => address.octets().to_vec(),
    };
    ensure!(answer.windows(octets.len()).any(|window| window == octets), "{expected} is not in {answer:02x?}");
    Ok(answer.to_vec())
}

/// Asks over UDP, and returns the answer if it has the expected address.
fn resolve(network: &str, dns: SocketAddr, name: &str, expected: IpAddr) -> Result<Vec<u8>> {
    let (socket, mut answer) = (netns::within(network, || unbound_socket(dns))?, [0; 512]);
    socket.set_read_timeout(Some(timeout()))?;
    socket.send_to(&query(name, expected), dns)?;
    let length = socket.recv(&mut answer).with_context(|| format!("asking {dns} for {name}"))?;
    with_address(&answer[..length], expected)
}

/// Does the same over TCP.
fn resolve_tcp(network: &str, dns: SocketAddr, name: &str, expected: IpAddr) -> Result<Vec<u8>> {
    let timeout = timeout();
    let mut stream = netns::within(network, || Ok(TcpStream::connect_timeout(&dns, timeout)?))?;
    stream.set_read_timeout(Some(timeout))?;
    let (query, mut length) = (query(name, expected), [0; 2]);
    stream.write_all(&[&(query.len() as u16).to_be_bytes(), &query[..]].concat())?;
    stream.read_exact(&mut length)?;
    let mut answer = vec![0; u16::from_be_bytes(length).into()];
    stream.read_exact(&mut answer)?;
    with_address(&answer, expected)
}

/// Has a pod ask port 53 of another machine or pod, which repeats an answer of CoreDNS.
fn resolve_elsewhere(pod: &Pod, network: &str, address: IpAddr, answer: &[u8]) -> Result<()> {
    let dns = SocketAddr::new(address, 53);
    let server = netns::within(network, || Ok(UdpSocket::bind(dns)?))?;
    let client = netns::within(&pod.network, || unbound_socket(dns))?;
    [&server, &client].into_iter().try_for_each(|socket| socket.set_read_timeout(Some(timeout())))?;
    client.send_to(&query(EXACT, address), dns)?;
    let (_, asker) = server.recv_from(&mut [0; 512]).with_context(|| format!("waiting at {dns} for the query"))?;
    server.send_to(answer, asker)?;
    client.recv(&mut [0; 512]).map(drop).with_context(|| format!("waiting for the answer of {dns}"))
}
