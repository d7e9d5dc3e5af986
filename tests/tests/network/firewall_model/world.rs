//! The machines of the [oracle](super::oracle), as namespaces around two real daemons.

use std::collections::BTreeMap;
use std::fs;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, Topology, run_in, wait_for, with_switches};
use overlay_tests::Certified;
use overlay_tests::make_key;
use overlay_tests::{Laptop, lab_name};
use serde_json::Value;

use super::oracle::*;

const NETWORK: [&str; 2] = ["192.168.7.0/24", "fd77::/64"];
const FOREIGN: [&str; 2] = ["10.99.0.1", "fd99::1"];

pub(super) struct World {
    encapsulation: &'static str,
    /// IPv4 first.
    addresses: BTreeMap<Address, [IpAddr; 2]>,
    namespaces: BTreeMap<Machine, String>,
    _tunnels: [Laptop; 2],
    cluster: Certified,
}

pub(super) fn name_of(host: Host) -> &'static str {
    if host == Host::H1 { "h1" } else { "h2" }
}

fn ctl(lab: &Lab, host: &str, words: &str) -> Result<String> {
    lab.ctl_ok(host, &Vec::from_iter(words.split(' ')))
}

fn shell(lab: &Lab, place: &str, script: &str) -> Result<String> {
    run_in(&lab.view(place)?, &["sh", "-ec", script])
}

fn parse(pair: [&str; 2]) -> [IpAddr; 2] {
    pair.map(|text| text.parse().unwrap())
}

fn addresses_on(lab: &Lab, host: &str, interface: &str) -> Result<[IpAddr; 2]> {
    let listed: Value =
        serde_json::from_str(&shell(lab, host, &format!("ip -j address show {interface} scope global"))?)?;
    let address = |at: usize| listed[0]["addr_info"][at]["local"].as_str().context("an address of each family");
    Ok(parse([address(0)?, address(1)?]))
}

/// Starts `h1` and `h2` as a cluster, beside three machines without a daemon.
fn start_cluster(subject: &str, [of_h1, of_h2]: [Binaries; 2], encapsulation: &str) -> Result<Certified> {
    let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(5), of_h1)?;
    lab.install("h2", of_h2)?;
    let mut config = format!(
        "[overlay]\nencapsulation = \"{encapsulation}\"\ntrusted_underlay = [\"192.0.2.0/24\", \"2001:db8::/64\"]\n"
    );
    for host in ["h2", "h1"] {
        if host == "h1" {
            make_key(&lab, host, "/run/overlay/wireguard.key")?;
            config += "private_key_file = \"/run/overlay/wireguard.key\"\n";
        }
        fs::write(lab.host(host)?.path(CONFIG_PATH), with_switches(&config))?;
        lab.start_daemon(host)?;
    }

    let cluster = Certified { lab };
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;
    Ok(cluster)
}

/// Connects a network to `h1`, and announces it. Returns the namespace of its machine.
fn connect_network(lab: &Lab) -> Result<String> {
    let machine = lab.add_namespace("office")?;
    let link = format!("ip link add lan0 up type veth peer name lan0 netns {}", machine.namespace());
    shell(
        lab,
        "h1",
        &format!("{link}; ip address add 192.168.7.1/24 dev lan0; ip address add fd77::1/64 dev lan0 nodad"),
    )?;
    let script = "ip link set lan0 up; ip address add 192.168.7.2/24 dev lan0; ip address add fd77::2/64 dev lan0 nodad; \
                  ip route add default via 192.168.7.1; ip route add default via fd77::1";
    run_in(&machine, &["sh", "-ec", script])?;

    for prefix in NETWORK {
        ctl(lab, "h1", &format!("route grant {prefix} h1"))?;
        ctl(lab, "h1", &format!("route add {prefix}"))?;
    }
    Ok(machine.namespace().to_owned())
}

/// Connects `h5` to `h1` as a foreign peer, with a file that is otherwise like a device's.
fn connect_foreign_peer(lab: &Lab, device_file: &str) -> Result<Laptop> {
    let public_key = make_key(lab, "h5", "/run/overlay/peer.key")?;
    let private_key = shell(lab, "h5", "cat /run/overlay/peer.key")?;
    let [v4, v6] = FOREIGN;
    let endpoint = SocketAddr::new(lab.host("h5")?.underlay_v4().into(), 51820);
    ctl(
        lab,
        "h1",
        &format!("peer add router --public-key {public_key} --endpoint {endpoint} --allowed-ips {v4}/32,{v6}/128"),
    )?;

    let setting = |key| Laptop::setting(device_file, key);
    let file = format!(
        "[Interface]\nPrivateKey = {}\nAddress = {v4}/32, {v6}/128\nListenPort = 51820\nMTU = 1280\n\
         [Peer]\nPublicKey = {}\nEndpoint = {}\nAllowedIPs = {}, {}\n",
        private_key.trim(),
        shell(lab, "h1", "wg pubkey < /run/overlay/wireguard.key")?.trim(),
        setting("Endpoint")?,
        setting("AllowedIPs")?,
        NETWORK.join(", "),
    );
    Laptop::up(lab.view("h5")?.namespace(), &file)
}

impl World {
    /// Starts it with these programs on `h1` and `h2`.
    pub(super) fn start(subject: &str, binaries: [Binaries; 2], encapsulation: &'static str) -> Result<World> {
        let cluster = start_cluster(subject, binaries, encapsulation)?;
        let lab = &cluster.lab;
        let (mut addresses, mut namespaces) = (BTreeMap::new(), BTreeMap::new());
        let underlay = |name| lab.host(name).map(|host| [host.underlay_v4().into(), host.underlay_v6().into()]);
        let mut add = |machine, namespace: &str, own: [IpAddr; 2]| {
            addresses.insert(Address::Of(machine), own);
            namespaces.insert(machine, namespace.to_owned());
        };

        for container in CONTAINERS {
            let Machine::Container(host, role) = container else { unreachable!() };
            let view = lab.add_namespace(role)?;
            ctl(lab, name_of(host), &format!("endpoint add {role} --netns {} --label role={role}", view.namespace()))?;
            let attached = lab.container(role)?;
            let own = [attached.v4.into(), attached.v6.into()];
            add(container, view.namespace(), own);

            for target in own.map(|ip| SocketAddr::new(ip, TARGET_PORT)).iter().filter(|_| container == target_of(host))
            {
                ctl(lab, name_of(host), &format!("nat publish {PUBLISHED_PORT}/tcp {target}"))?;
                ctl(lab, name_of(host), &format!("nat publish {PUBLISHED_PORT}/udp {target}"))?;
            }
        }
        for host in [Host::H1, Host::H2] {
            add(
                Machine::Host(host),
                lab.view(name_of(host))?.namespace(),
                addresses_on(lab, name_of(host), "overlay0")?,
            );
        }
        add(Machine::Network, &connect_network(lab)?, parse(["192.168.7.2", "fd77::2"]));
        add(Machine::Outsider, lab.view("h3")?.namespace(), underlay("h3")?);
        let laptop = Laptop::add(lab, "h1", &["laptop", "--network", "default"], lab.view("h4")?.namespace())?;
        add(Machine::Device, laptop.namespace(), laptop.addresses[..].try_into()?);
        let peer = connect_foreign_peer(lab, &laptop.file)?;
        add(Machine::ForeignPeer, peer.namespace(), parse(FOREIGN));

        addresses.insert(Address::Underlay(Host::H1), underlay("h1")?);
        addresses.insert(Address::Underlay(Host::H2), underlay("h2")?);
        addresses.insert(Address::InNetwork, parse(["192.168.7.1", "fd77::1"]));

        ctl(lab, "h1", &format!("service add store -p {OWN_PORT}/tcp -p {OWN_PORT}/udp"))?;
        for (id, address) in addresses[&Address::Of(DB)].into_iter().enumerate() {
            ctl(lab, "h1", &format!("instance add store {address} --id store{id}"))?;
        }
        let service = lab.ctl_json("h1", &["service", "show", "store"])?;
        addresses.insert(Address::Service, serde_json::from_value(service["vips"].clone()).context(service)?);

        let world = World { encapsulation, addresses, namespaces, _tunnels: [laptop, peer], cluster };
        world.wait_until_settled()?;
        Ok(world)
    }

    /// Whether the trace of a container's call has a text.
    fn trace_says(&self, from: Machine, to: Address, family: Family, text: &str) -> Option<()> {
        let [source, target] = [Address::Of(from), to].map(|address| self.address(address, family).to_string());
        let output = self.lab().ctl(name_of(from.host()?), &["trace", &source, &target, "--port", "22"]).ok()?;
        String::from_utf8_lossy(&output.stdout).contains(text).then_some(())
    }

    /// Waits until the hosts have proven their underlay addresses to each other.
    pub(super) fn wait_for_proofs(&self) -> Result<()> {
        for &family in self.families() {
            for (from, to) in [(WEB, Host::H2), (GUEST, Host::H1)] {
                wait_for("a proof", MAX_WAIT, || self.trace_says(from, Address::Underlay(to), family, "has proven"))?;
            }
        }
        Ok(())
    }

    /// Waits until the hosts use their encapsulation, and know the service, the network and the device.
    fn wait_until_settled(&self) -> Result<()> {
        let is_settled = || {
            for &family in self.families() {
                self.trace_says(GUEST, Address::Service, family, "to the container db")?;
                self.trace_says(GUEST, Address::Of(Machine::Network), family, "into the network")?;
                self.trace_says(GUEST, Address::Of(Machine::Device), family, "device:laptop")?;
            }
            let uses_it = |host, other| {
                self.cluster.peer(host, other).filter(|peer| peer.encapsulation.to_string() == self.encapsulation)
            };
            uses_it("h1", "h2").and(uses_it("h2", "h1"))
        };
        wait_for("the cluster to settle", MAX_WAIT, is_settled)?;
        Ok(())
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    pub(super) fn families(&self) -> &'static [Family] {
        &[Family::V4, Family::V6]
    }

    pub(super) fn is_authenticated(&self) -> bool {
        self.encapsulation == "wireguard"
    }

    pub(super) fn address(&self, address: Address, family: Family) -> IpAddr {
        self.addresses[&address][family as usize]
    }

    pub(super) fn namespace(&self, machine: Machine) -> &str {
        &self.namespaces[&machine]
    }

    /// The file of a policy. A rule with addresses has a line for each family.
    pub(super) fn text(&self, policy: &Policy) -> String {
        let mut lines = Vec::new();
        for Rule { action, traffic, from, to } in &policy.rules {
            let traffic =
                traffic.map_or("any".to_owned(), |(protocol, port)| format!("{protocol:?}/{port}").to_lowercase());
            for &family in self.families() {
                let [from, to] = [from, to].map(|selector| match *selector {
                    Selector::Any => "any".to_owned(),
                    Selector::Role(role) => format!("role={role}"),
                    Selector::Host(host) => format!("host:{}", name_of(host)),
                    Selector::Device => "device:laptop".to_owned(),
                    Selector::Network => NETWORK[family as usize].to_owned(),
                    Selector::Address(address) => self.address(address, family).to_string(),
                });
                lines.push(format!("{action} {traffic} from {from} to {to}\n"));
            }
        }
        lines.dedup();
        format!("{}default {}\n", lines.concat(), policy.default)
    }

    pub(super) fn apply(&self, policy: &Policy) -> Result<()> {
        fs::write(self.lab().host("h1")?.path("/run/overlay/rules.txt"), self.text(policy))?;
        // It exits with 10 if a busy host takes longer than its wait.
        let output = self.lab().ctl("h1", &["policy", "apply", "/run/overlay/rules.txt"])?;
        anyhow::ensure!(overlay_tests::is_published(&output), "{}", String::from_utf8_lossy(&output.stderr));

        let revision = self.lab().ctl_json("h1", &["policy", "status"])?["revision"].as_u64().context("a revision")?;
        self.cluster.wait_in_force(&["h1", "h2"], revision)
    }
}
