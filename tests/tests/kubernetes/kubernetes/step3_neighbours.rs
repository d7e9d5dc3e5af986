//! The overlay takes nothing away from what else runs on a node or beside the cluster.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{API_HOST, DNS_ADDRESS};
use overlay_netns_harness::netns;
use overlay_tests::kubernetes::add_ons::{has_chained_plugin, on_node, start_dns_cache};
use overlay_tests::kubernetes::client::{ask, ensure_answers, timeout};
use overlay_tests::kubernetes::fixture::{CLUSTER_PORT, Fixture};
use overlay_tests::kubernetes::objects::{POD_PORT, PODS, pod};
use overlay_tests::kubernetes::site::{eventually, wait_healthy};
use serde_json::json;
use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};

use crate::kubernetes::shared::in_turn;

pub(crate) const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";
const LIST: &str = "/etc/cni/net.d/10-overlay.conflist";

/// Gives the administrator's machine a further address, which the nodes reach by their default route.
pub(crate) fn add_outside_address(shared: &Fixture, address: &str) -> Result<IpAddr> {
    shared.cluster.host(API_HOST).run(&["ip", "address", "replace", &format!("{address}/32"), "dev", "lo"])?;
    shared.cluster.route_to(API_HOST, &[address.parse()?])?;
    Ok(address.parse()?)
}

/// Fetches a URL from an address of that machine.
pub(crate) fn fetch_from(shared: &Fixture, source: IpAddr, url: &str) -> Result<String> {
    shared.cluster.host(API_HOST).run(&["curl", "-skS", "-m", "3", "--interface", &source.to_string(), url])
}

/// Ensures that a server knows the name that only the cache has, over UDP and TCP.
fn ensure_cache_answers(network: &str, server: &str) -> Result<()> {
    const QUERY: &[u8] = b"\0\x1d\0\x01\x01\0\0\x01\0\0\0\0\0\0\x06cached\x04test\0\0\x01\0\x01";
    let (to, timeout) = (SocketAddr::new(server.parse()?, 53), timeout());
    netns::within(network, || {
        let (socket, mut answer) = (UdpSocket::bind("0.0.0.0:0")?, [0; 512]);
        socket.connect(to).and(socket.set_read_timeout(Some(timeout))).and(socket.send(&QUERY[2..]))?;
        let length = socket.recv(&mut answer)?;
        ensure!(answer[..length].ends_with(&[192, 0, 2, 77]), "{server} answers otherwise over UDP");
        let mut stream = TcpStream::connect_timeout(&to, timeout)?;
        stream.set_read_timeout(Some(timeout)).and(stream.write_all(QUERY))?;
        let length = stream.read(&mut answer)?;
        ensure!(answer[..length].ends_with(&[192, 0, 2, 77]), "{server} answers otherwise over TCP");
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn dns_cache_on_the_node_answers_pods_that_their_policies_allow() {
    in_turn(|shared| {
        let (cluster, [one], other) = (&shared.cluster, shared.pods("app=one")?, shared.who_on("n2")?);
        let (own, policy) = ("169.254.20.10", format!("{POLICIES}/no-dns"));
        start_dns_cache(cluster, "n2")?;
        let check = || {
            eventually("the cache", || ensure_cache_answers(&one.network, own))?;
            on_node(cluster, "n2", &["untrack-dns"])?;
            for server in [own, DNS_ADDRESS] {
                eventually("the untracked cache", || ensure_cache_answers(&one.network, server))?;
            }
            shared.kubectl("exec one -- nslookup -type=a who.default.svc.cluster.local.")?;
            wait_healthy(cluster)?;
            let egress = json!([{ "to": [{ "ipBlock": { "cidr": format!("{own}/32") } }], "ports": [{ "port": 53 }, { "port": 53, "protocol": "UDP" }] }]);
            let spec = json!({ "podSelector": { "matchLabels": { "app": "one" } }, "policyTypes": ["Egress"], "egress": egress });
            cluster.api().create(POLICIES, &json!({ "metadata": { "name": "no-dns" }, "spec": spec }))?;
            eventually("the policy", || {
                ensure!(ensure_cache_answers(&one.network, DNS_ADDRESS).is_err(), "the cache answers");
                Ok(())
            })?;
            ensure_cache_answers(&one.network, own).and(ensure_cache_answers(&other.network, DNS_ADDRESS))
        };
        let outcome = check();
        let _ = cluster.api().delete(&policy);
        cluster.host("n2").kill("dns-cache").and(on_node(cluster, "n2", &["undo"]))?;
        outcome?;
        eventually("the cluster's DNS", || {
            shared.kubectl("exec one -- nslookup -type=a who.default.svc.cluster.local.")
        })?;
        wait_healthy(cluster)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn node_gets_replies_from_its_pods_whatever_source_it_gives_its_connections() {
    in_turn(|shared| {
        let (cluster, pod) = (&shared.cluster, shared.who_on("n2")?);
        on_node(cluster, "n2", &["mask-probes", &pod.addresses[0].to_string()])?;
        let answer = ask(shared.network("n2")?, (pod.addresses[0], POD_PORT));
        on_node(cluster, "n2", &["undo"])?;
        ensure!(answer?.client.to_string() == "169.254.7.127", "the source was not translated");
        Ok(())
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn chained_plugin_stays_in_the_list_while_our_entry_is_repaired() {
    in_turn(|shared| {
        let (cluster, host) = (&shared.cluster, shared.cluster.host("n3"));
        let before = std::fs::read(host.on_disk(LIST))?;
        on_node(cluster, "n3", &["chain"])?;
        let check = || {
            host.run(&["sed", "-i", "s/portMappings/puddle/", LIST])?;
            eventually("our entry to be repaired", || {
                ensure!(host.run(&["cat", LIST])?.contains("portMappings"), "it is not");
                Ok(())
            })?;
            cluster.api().create(PODS, &pod("meshed", "n3"))?;
            let [meshed] = shared.pods("app=meshed")?;
            ensure!(has_chained_plugin(&meshed)?, "the plugin has not run");
            ensure_answers(&meshed.network, &shared.who_on("n1")?.addresses, POD_PORT, |_| true)?;
            shared.kubectl("delete pod meshed")
        };
        let outcome = check();
        std::fs::write(host.on_disk(LIST), before)?;
        host.run(&["rm", "/opt/cni/bin/tuning"]).and(outcome).map(drop)
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn machines_at_unused_addresses_of_our_ranges_reach_the_nodes() {
    in_turn(|shared| {
        let ([n1, _], pod) = (shared.underlay("n1")?, shared.who_on("n2")?);
        let [in_pool, among_services] =
            ["10.219.200.9", "10.100.7.7"].map(|address| add_outside_address(shared, address));
        let (in_pool, among_services) = (in_pool?, among_services?);
        for source in [in_pool, among_services] {
            for (url, words) in [
                (format!("https://{n1}:6443/version"), "gitVersion"),
                (format!("http://{n1}:{CLUSTER_PORT}/"), "one n2"),
            ] {
                let answer = eventually(&format!("{url} from {source}"), || fetch_from(shared, source, &url))?;
                ensure!(answer.contains(words), "{answer}");
            }
        }
        [shared.network("n2")?, &pod.network]
            .into_iter()
            .try_for_each(|network| ask(network, (in_pool, POD_PORT)).map(drop))
    });
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn strict_arp_settings_and_a_closed_forward_chain_need_no_repair() {
    in_turn(|shared| {
        let (cluster, host, [first, _, old]) = (&shared.cluster, shared.cluster.host("n3"), shared.who()?);
        let harden = |arp: u8, policy: &str| {
            let script = format!(
                "for f in /proc/sys/net/ipv4/conf/*/arp_ignore; do echo {arp} >$f; done; iptables -P FORWARD {policy}"
            );
            host.run(&["sh", "-ec", &script])
        };
        harden(2, "DROP")?;
        let check = || {
            cluster.api().create(PODS, &pod("hardened", "n3"))?;
            let [new] = shared.pods("app=hardened")?;
            for pod in [&new, &old] {
                netns::within(&pod.network, || {
                    Ok(std::process::Command::new("ip").args(["neigh", "flush", "all"]).status()?)
                })?;
                for to in [first.addresses[0], shared.underlay(API_HOST)?[0]] {
                    eventually(&format!("{to} from {}", pod.name), || ask(&pod.network, (to, POD_PORT)))?;
                }
            }
            cluster.api().delete(&format!("{PODS}/hardened"))?;
            wait_healthy(cluster)
        };
        let outcome = check();
        harden(0, "ACCEPT").and(outcome)
    });
}
