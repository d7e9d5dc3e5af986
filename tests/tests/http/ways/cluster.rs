//! One cluster with all callers, ways and guards at once.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{PROXY_NAME, call};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, HostSpec, Lab, Proxy, Topology, run_in, wait_for, with_switches};
use overlay_tests::sites::Backend;
use overlay_tests::{Certified, Lan, Laptop, Program, WireguardDevice, is_published, lab_name, make_key};

use super::model::{Caller, Case, Guard, Way};

pub(super) const HOSTS: [&str; 3] = ["h1", "h2", "h3"];
pub(super) const PORT: u16 = 8080;
/// The labels that the plugins give to the service `guest` of the project `party`.
const PROJECT: &str = "--label overlay.project=party --label overlay.project.party=guest";
const SEGMENT: [&str; 2] = ["192.0.2.64/26", "2001:db8:0:1::/64"];
/// The numbers of addresses on the segment. Those of the services follow their first.
const PROXY_ADDRESS: u8 = 80;
const SERVICE_ADDRESSES: u8 = 81;
const OUTSIDE_ADDRESS: u8 = 100;
/// The callers with a tunnel, and the machines that they run on.
const FOREIGN_PEERS: [(Caller, &str); 2] = [(Caller::Foreign, "h4"), (Caller::Announced, "h5")];
const DEVICES: [(Caller, &str); 3] =
    [(Caller::NearDevice, "h6"), (Caller::FarDevice, "h7"), (Caller::DeviceApart, "h8")];

/// An IPv4 and an IPv6 address.
type Pair = [IpAddr; 2];

pub(super) struct Cluster {
    pub(super) servers: Vec<Backend>,
    callers: BTreeMap<Caller, View>,
    targets: BTreeMap<(Guard, Way), [SocketAddr; 2]>,
    foreign: BTreeMap<Caller, WireguardDevice>,
    laptops: Vec<Laptop>,
    proxies: Vec<Proxy>,
    certified: Certified,
}

impl Cluster {
    pub(super) fn start(subject: &str) -> Result<Self> {
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(8), Binaries::for_tests()?)?;
        let outside = Lan::new(&lab)?.add_machine(&lab, "out", OUTSIDE_ADDRESS)?;
        let [v4, v6] = Lan::addresses(65);
        run_in(&outside, &["sh", "-ec", &format!("ip route add default via {v4}; ip route add default via {v6}")])?;

        let mut callers = BTreeMap::from([(Caller::Outside, outside)]);
        let mut foreign = BTreeMap::new();
        for (network, (caller, machine)) in (0..).zip(FOREIGN_PEERS) {
            foreign.insert(caller, add_foreign_peer(&lab, machine, caller.host(), network)?);
            callers.insert(caller, lab.view(machine)?);
        }

        let certified = Certified { lab };
        for host in HOSTS {
            certified.lab.start_daemon(host)?;
            if host == "h1" {
                certified.init(host)?
            } else {
                certified.join(host, "h1")?
            };
        }
        let mut cluster = Self {
            servers: Vec::new(),
            callers,
            targets: BTreeMap::new(),
            foreign,
            laptops: Vec::new(),
            proxies: Vec::new(),
            certified,
        };

        cluster.ctl("h1", &format!("proxy add edge --hosts h1,h3 --public {}", list(Lan::addresses(PROXY_ADDRESS))))?;
        for host in ["h1", "h3"] {
            cluster.proxies.push(cluster.lab().start_proxy(host, &[])?);
        }
        cluster.add_callers()?;
        cluster.add_spokes()?;
        cluster.ctl("h1", "network create back")?;
        let mut rules = Vec::new();
        for guard in Guard::ALL {
            rules.push(cluster.add_server(*guard)?);
        }
        for host in HOSTS {
            cluster.proxies.push(cluster.lab().start_mesh_proxy(host)?);
        }
        cluster.apply_policy(rules)?;
        Ok(cluster)
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.certified.lab
    }

    pub(super) fn ctl(&self, host: &str, words: &str) -> Result<String> {
        self.lab().ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>())
    }

    pub(super) fn view(&self, caller: Caller) -> &View {
        &self.callers[&caller]
    }

    /// The address and port that a case calls.
    pub(super) fn target(&self, case: Case) -> SocketAddr {
        self.targets[&(case.guard, case.way)][case.family as usize]
    }

    /// The caller, as a user would name it to `trace`.
    pub(super) fn word(&self, case: Case) -> String {
        let family = case.family as usize;
        match case.caller {
            Caller::OwnHost | Caller::OtherHost => case.caller.host().to_owned(),
            Caller::OwnProxy | Caller::OtherProxy => PROXY_NAME.to_owned(),
            Caller::Outside => Lan::addresses(OUTSIDE_ADDRESS)[family].to_string(),
            Caller::Foreign | Caller::Announced => {
                let peer = &self.foreign[&case.caller];
                [peer.inner_v4(), peer.inner_v6()][family].clone()
            }
            // The link that is in the server's network is the one that a user would expect to be taken.
            Caller::TwoNetworks => "second-link".to_owned(),
            container => container.name(),
        }
    }

    /// The addresses and the namespace of an endpoint.
    pub(super) fn endpoint(&self, host: &str, name: &str) -> Result<(Pair, View)> {
        let find =
            || self.lab().control(host).ok()?.call(call::EndpointList).ok()?.into_iter().find(|link| link.name == name);
        let (link, _) = wait_for(name, MAX_WAIT, find)?;
        Ok((pair(link.addresses)?, View::of(link.netns.rsplit('/').next().unwrap_or_default())))
    }

    fn attach(&self, host: &str, name: &str, options: &str) -> Result<(Pair, View)> {
        self.ctl(
            host,
            &format!("endpoint add {name} --netns {} {options}", self.lab().add_namespace(name)?.namespace()),
        )?;
        self.endpoint(host, name)
    }

    fn add_callers(&mut self) -> Result<()> {
        for host in ["h1", "h2"] {
            self.ctl(host, "network create apart")?;
            self.ctl(host, "network create closed --internal")?;
        }
        for &caller in Caller::ALL {
            let host = caller.host();
            let view = match caller {
                Caller::Outside => continue,
                _ if caller.is_foreign() || caller.is_device() => continue,
                Caller::OwnHost | Caller::OtherHost => self.lab().view(host)?,
                Caller::OwnProxy | Caller::OtherProxy => self.endpoint(host, PROXY_NAME)?.1,
                _ => {
                    let network = caller.network().unwrap_or_default();
                    let options = format!(
                        "--network {network} --label role=guest {PROJECT} --label barred={}",
                        caller.is_barred()
                    );
                    let ([v4, _], view) = self.attach(host, &caller.name(), &options)?;
                    self.ctl(host, &format!("instance add guests {v4}:1 --id {}", caller.name()))?;
                    view
                }
            };
            self.callers.insert(caller, view);
        }

        self.ctl("h2", "network create back")?;
        let namespace = self.view(Caller::TwoNetworks).namespace();
        self.ctl("h2", &format!("endpoint add second-link --netns {namespace} --network back --interface eth1"))
            .map(drop)
    }

    fn add_spokes(&mut self) -> Result<()> {
        self.ctl("h1", "node promote h2 --policy-only")?;
        for prefix in ["10.99.1.0/24", "fd99:0:0:1::/64"] {
            self.ctl("h1", &format!("route grant {prefix} h2"))?;
            self.ctl("h2", &format!("route add {prefix}"))?;
        }

        for (caller, machine) in DEVICES {
            let endpoint = self.lab().host(caller.host())?.underlay_v4();
            let network = caller.network().unwrap_or_default();
            let words = format!("device add {} --network {network} --endpoint {endpoint}", caller.name());
            let laptop = Laptop::up(self.lab().view(machine)?.namespace(), &self.ctl(caller.host(), &words)?)?;
            self.callers.insert(caller, laptop.view.clone());
            self.laptops.push(laptop);
        }
        Ok(())
    }

    /// Starts the server of a guard with all ways to it, and returns the guard's rules.
    fn add_server(&mut self, guard: Guard) -> Result<String> {
        let name = guard.name();
        let (own, view) = self.attach("h1", &name, &format!("--network {} --label app={name}", guard.network()))?;
        let server = Backend::start(view.namespace(), (Ipv6Addr::UNSPECIFIED, PORT).into(), name.clone())?;
        server.kept();
        self.servers.push(server);

        let public = Lan::addresses(SERVICE_ADDRESSES + guard as u8);
        let published = 9000 + guard as u16;
        self.ctl("h1", &format!("service add {name} -p 80 --public {}", list(public)))?;
        self.ctl("h1", &format!("service add {name}-mesh -p 80 --http"))?;
        self.ctl("h1", &format!("instance add {name}-v4 {}:{PORT}", own[0]))?;
        for (at, address) in own.map(|address| SocketAddr::new(address, PORT)).into_iter().enumerate() {
            self.ctl("h1", &format!("instance add {name} {address} --id {name}{at}"))?;
            self.ctl("h1", &format!("instance add {name}-mesh {address} --id {name}-mesh{at}"))?;
            self.ctl("h1", &format!("nat publish {published} {address}"))?;
        }
        let sources = match guard {
            Guard::Sources => "--set sources=['192.0.2.0/24','2001:db8::/32']",
            Guard::DenySources => "--set deny_sources=['10.42.0.0/16','fd42::/48']",
            Guard::Private => "--set private=true",
            _ => "",
        };
        self.ctl("h1", &format!("site add {name}.test --to {name} {sources}"))?;

        let h1 = self.lab().host("h1")?;
        let underlay = [h1.underlay_v4().into(), h1.underlay_v6().into()];
        let overlay = pair(self.lab().status("h1")?.host.addresses)?;
        for &way in Way::ALL {
            let (addresses, port) = match way {
                Way::Address | Way::Name => (own, PORT),
                Way::Service => (self.virtual_addresses(&name)?, 80),
                Way::Mesh => (self.virtual_addresses(&format!("{name}-mesh"))?, 80),
                Way::PublishedOnSegment => (Lan::addresses(65), published),
                Way::PublishedInOverlay => (overlay, published),
                Way::Public => (public, 80),
                Way::SiteAtPublic => (Lan::addresses(PROXY_ADDRESS), 80),
                Way::SiteOnSegment => (Lan::addresses(65), 80),
                Way::SiteOnSecondHost => (Lan::addresses(67), 80),
                Way::SiteOnUnderlay => (underlay, 80),
                Way::SiteAtHostInOverlay => (overlay, 80),
                Way::SiteAtProxy => (self.endpoint("h1", PROXY_NAME)?.0, 80),
            };
            self.targets.insert((guard, way), addresses.map(|address| SocketAddr::new(address, port)));
        }

        Ok(match guard {
            Guard::ToAddress => own.map(|address| format!("reject tcp from any to {address}")).join("\n"),
            Guard::ToService => format!("reject tcp from any to service:{name}-v4"),
            Guard::FromLabel => format!("reject tcp from role=guest to app={name}"),
            Guard::FromService => format!("reject tcp from service:guests to service:{name}-v4"),
            Guard::FromProject => format!("reject tcp from project:party/guest to app={name}"),
            Guard::OnlyDomains => {
                let [v4, v6] = own.map(|address| format!("reject tcp from any to {address}"));
                format!("allow tcp/{PORT} from any to domain:*\n{v4}\n{v6}")
            }
            Guard::DeniedRequest => format!("deny tcp/{PORT} from any to service:{name}-v4 http any /admin"),
            Guard::AllowedRequest => format!("deny tcp/{PORT} from any to service:{name}-v4 http any /other"),
            Guard::None | Guard::Network | Guard::Sources | Guard::DenySources | Guard::Private => String::new(),
        })
    }

    fn virtual_addresses(&self, service: &str) -> Result<Pair> {
        let find = || {
            pair(self.lab().control("h1").ok()?.call(call::service::Show { name: service.into() }).ok()?.pop()?.vips)
                .ok()
        };
        Ok(wait_for(service, MAX_WAIT, find)?.0)
    }

    fn apply_policy(&self, mut rules: Vec<String>) -> Result<()> {
        rules.extend(SEGMENT.map(|range| format!("reject tcp from barred=true to {range}")));
        rules.push(format!("allow tcp from device:{} to net:back", Caller::FarDevice.name()));
        rules.extend(["10.99.0.0/16", "fd99::/48"].map(|range| format!("allow any from {range} to any")));
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(&file, rules.join("\n"))?;

        let output = self.lab().ctl("h1", &["policy", "apply", &file.path().display().to_string()])?;
        ensure!(is_published(&output), "{output:?}");
        let revision = self.lab().ctl_json("h1", &["policy", "status"])?["in_force"].as_u64().context("no revision")?;
        self.certified.wait_in_force(&HOSTS, revision)
    }
}

/// Starts WireGuard on a machine, and makes it a peer of a host for the pool and the services.
fn add_foreign_peer(lab: &Lab, machine: &str, host: &str, network: u8) -> Result<WireguardDevice> {
    let member = lab.host(host)?;
    let device = WireguardDevice::start(lab, machine, Program::WireguardGo, network)?;
    let key = make_key(lab, host, "/run/overlay/wireguard.key")?;
    device.wg(&format!("set wg0 peer {key} allowed-ips 0.0.0.0/0,::/0 endpoint {}:51821", member.underlay_v4()))?;
    run_in(&lab.view(machine)?, &["sh", "-ec", "ip route add 10.0.0.0/8 dev wg0; ip route add fc00::/7 dev wg0"])?;

    let peer = device.section("laptop", &format!("endpoint = '{}:51820'\npersistent_keepalive = 5", device.underlay));
    let text = format!("[overlay]\nprivate_key_file = '/run/overlay/wireguard.key'\n\n{peer}");
    std::fs::write(member.path(CONFIG_PATH), with_switches(&text))?;
    Ok(device)
}

fn pair(mut addresses: Vec<IpAddr>) -> Result<Pair> {
    addresses.sort();
    addresses.try_into().ok().context("not one address of each family")
}

fn list([v4, v6]: Pair) -> String {
    format!("{v4},{v6}")
}
