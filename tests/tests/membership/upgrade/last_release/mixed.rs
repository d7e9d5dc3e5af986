//! A cluster is upgraded host by host under traffic. Meanwhile, what is written on either release holds on the other.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::View;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, CONFIG_PATH, Container, HostSpec, Lab, Pings, Proxy, Topology, older};
use overlay_tests::mesh::Clients;
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::sites::Backend;
use overlay_tests::{Certified, Conversation, Echo, Lan, Laptop, is_published, lab_name};

use crate::upgrade::checks::{NO_SITE, SERVED, await_output, await_success, await_verdict, ctl};

/// The port of each host's service in the mesh.
const API_PORT: u16 = 8080;
/// The visitor's number on the LAN.
const VISITOR: u8 = 100;
const LISTINGS: [&str; 12] = [
    "status",
    "peer list",
    "container list",
    "service list",
    "site list",
    "proxy list",
    "mesh status",
    "device list",
    "edge list",
    "policy show",
    "changes",
    "export",
];

/// A host with a container, a service in the mesh, both proxies and a device.
struct Member {
    name: &'static str,
    container: Container,
    /// The address of its service, `api-NAME`.
    api: SocketAddr,
    /// Its proxy's address on the LAN.
    entrance: SocketAddr,
    laptop: Laptop,
    proxies: [Proxy; 2],
    _server: Backend,
}

struct Scene {
    members: Vec<Member>,
    visitor: View,
    stranger: View,
    /// Gives each round of changes names, ports and addresses of its own.
    round: u8,
    cluster: Certified,
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cluster_is_upgraded_with_the_issuer_first() -> Result<()> {
    upgrade("upissuer", [0, 1])
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn cluster_is_upgraded_with_the_issuer_last() -> Result<()> {
    upgrade("upmember", [1, 0])
}

fn upgrade(subject: &str, [first, second]: [usize; 2]) -> Result<()> {
    if !Laptop::can_use(subject) {
        return Ok(());
    }
    let (old, new) = (older::build(older::LAST_RELEASE)?, Binaries::for_tests()?);
    let mut scene = Scene::start(subject, &old)?;
    scene.check_changes(second, first).context("before the upgrade")?;

    // The upgraded daemon keeps its old proxies at first, and each daemon gets the other release's overlayctl.
    scene.take_over(first, &new)?;
    scene.install(first, &old)?;
    scene.install(second, &new)?;
    scene.check_both_ways().context("with the other release's overlayctl")?;

    scene.install(first, &new)?;
    scene.install(second, &old)?;
    scene.restart_proxies(first)?;
    scene.check_both_ways().context("with one host upgraded")?;

    scene.take_over(second, &new)?;
    scene.restart_proxies(second)?;
    scene.check_changes(second, first).context("after the upgrade")
}

impl Scene {
    /// h1 and h2 are the members, and the namespaces of h3 and h4 are their devices.
    fn start(subject: &str, programs: &Binaries) -> Result<Scene> {
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(4), programs.clone())?;
        let cluster = Certified { lab };
        let lab = &cluster.lab;
        lab.start_daemon("h1")?;
        lab.start_daemon("h2")?;
        cluster.init("h1")?;
        let token = cluster.invite("h1", &["--allow-policy"])?;
        ctl(lab, "h2", &format!("join {token} --name h2 --timeout 20s"))?;

        let lan = Lan::new(lab)?;
        let visitor = lan.add_machine(lab, "visitor", VISITOR)?;
        let stranger = lan.add_machine(lab, "stranger", VISITOR + 1)?;
        ctl(lab, "h1", "proxy add edge --hosts h1,h2")?;
        ctl(lab, "h1", "site allow *.test --hosts all --set certificate=none")?;

        let members = vec![Member::start(lab, "h1", "h3")?, Member::start(lab, "h2", "h4")?];
        Ok(Scene { members, visitor, stranger, round: 0, cluster })
    }

    fn install(&self, member: usize, programs: &Binaries) -> Result<()> {
        self.cluster.lab.install(self.members[member].name, programs.clone())
    }

    /// Upgrades a daemon while pings, a connection and requests through the mesh pass its host.
    fn take_over(&self, member: usize, programs: &Binaries) -> Result<()> {
        let (own, other) = (&self.members[member], &self.members[1 - member]);
        let echo = Echo::start(own.container.view.namespace(), (own.container.v4, 0).into())?;
        let mut kept = Conversation::open(other.container.view.namespace(), echo.address(), MAX_WAIT)?;
        let mut pings = Pings::start(&other.container.view, "-i 0.01 -W 5", &own.container.v4.to_string())?;
        let inbound = Clients::start(&other.container.view, &[own.api])?;
        let outbound = Clients::start(&own.container.view, &[other.api])?;

        self.install(member, programs)?;
        self.cluster.lab.take_over(own.name)?;

        kept.exchange(MAX_WAIT)?;
        inbound.check("the take-over")?;
        outbound.check("the take-over")?;
        pings.wait_for_more(50)?;
        let lost = pings.stop()?.lost;
        ensure!(lost.is_empty(), "the take-over of {} has lost the pings {lost:?}", own.name);
        Ok(())
    }

    fn restart_proxies(&mut self, member: usize) -> Result<()> {
        let (lab, member) = (&self.cluster.lab, &mut self.members[member]);
        member.proxies.iter().try_for_each(|proxy| proxy.replace_or_end(libc::SIGTERM))?;
        member.proxies = start_proxies(lab, member.name)?;
        Ok(())
    }

    fn check_both_ways(&mut self) -> Result<()> {
        self.check_changes(0, 1)?;
        self.check_changes(1, 0)
    }

    /// Makes each kind of change on one host, and checks its effect on the other.
    fn check_changes(&mut self, writer: usize, observer: usize) -> Result<()> {
        self.round += 1;
        let (writer, observer) = (&self.members[writer], &self.members[observer]);
        let way = format!("from {} to {}", writer.name, observer.name);

        self.check_rules(writer, observer).with_context(|| format!("rules {way}"))?;
        self.check_visitors(writer, observer).with_context(|| format!("a list of visitors {way}"))?;
        self.check_configured_service(writer, observer).with_context(|| format!("a configured service {way}"))?;
        LISTINGS.iter().try_for_each(|words| ctl(&self.cluster.lab, observer.name, words).map(drop))
    }

    /// A rule about requests, and rules about a device. Only the observer's daemon and proxy see this traffic.
    fn check_rules(&self, writer: &Member, observer: &Member) -> Result<()> {
        let (lab, round, host) = (&self.cluster.lab, self.round, observer.name);
        let open = observer.serve("open")?;
        let closed = observer.serve("closed")?;
        let (open_port, closed_port) = (open.address.port(), closed.address.port());
        let rules = format!(
            "allow tcp/{API_PORT} from any to service:api-{host} http POST /items\n\
             allow tcp/{API_PORT} from any to service:api-{host} http GET /round{round}\n\
             deny tcp/{closed_port} from device:laptop-{host} to any\n\
             allow tcp/{open_port},{closed_port} from device:laptop-{host} to host:{host}\n"
        );
        fs::write(lab.host(writer.name)?.path("/run/rules"), rules)?;
        let applied = lab.ctl(writer.name, &["policy", "apply", "/run/rules"])?;
        ensure!(is_published(&applied), "{applied:?}");

        let client = &observer.container.view;
        await_verdict(client, observer.api, "GET api/other", (403, "request_denied"))?;
        await_verdict(client, observer.api, &format!("GET api/round{round}"), SERVED)?;

        await_verdict(&observer.laptop.view, open.address, "GET any", SERVED)?;
        Denial::new(lab, &[host], POLICY_DROPS).of_connection(observer.laptop.namespace(), closed.address)
    }

    /// The claim that the labels `overlay.service.host` and `overlay.service.visitors` make.
    fn check_visitors(&self, writer: &Member, observer: &Member) -> Result<()> {
        let (name, [visitor, _]) = (format!("list{}", self.round), Lan::addresses(VISITOR));
        let server = writer.serve(&name)?;
        let claim = format!("--site host={name}.test --site visitors={visitor}");
        ctl(&self.cluster.lab, writer.name, &format!("instance add {name} {} --id {name} {claim}", server.address))?;

        let request = format!("GET {name}.test");
        await_verdict(&self.visitor, observer.entrance, &request, SERVED)?;
        let served = server.requests();
        await_verdict(&self.stranger, observer.entrance, &request, NO_SITE)?;
        ensure!(server.requests() == served, "the stranger has reached the instance");
        ctl(&self.cluster.lab, writer.name, &format!("instance rm {name}")).map(drop)
    }

    /// A `[service.NAME]` that keeps to its client's zone, and a public address.
    fn check_configured_service(&self, writer: &Member, observer: &Member) -> Result<()> {
        let (lab, round) = (&self.cluster.lab, self.round);
        let (name, zone) = (format!("near{round}"), format!("zone{round}"));
        let (vip, server) = (Ipv4Addr::new(10, 96, 9, round), writer.serve(&name)?);
        let section = format!(
            "[service.{name}]\nports = [{{ port = 80, target = {} }}]\nvip = [\"{vip}\"]\n\
             locality = {{ prefer = [\"zone\"], mode = \"strict\" }}\n",
            server.address.port()
        );
        configure(lab, observer.name, &zone, "")?;
        configure(lab, writer.name, &zone, &section)?;
        ctl(lab, writer.name, &format!("instance add {name} {} --id {name}", server.address))?;

        let (client, hosts) = (&observer.container.view, [observer.name]);
        await_verdict(client, (vip, 80).into(), "GET any", SERVED)?;
        Denial::new(lab, &hosts, &["no_service"]).of_access(client.namespace(), (vip, 81).into())?;

        configure(lab, writer.name, "elsewhere", &section)?;
        let denial = Denial::new(lab, &hosts, &["no_backend"]);
        await_success("the other zone to be refused", || denial.of_access(client.namespace(), (vip, 80).into()))?;
        ctl(lab, writer.name, &format!("instance rm {name}"))?;

        self.check_public_address(writer, observer)
    }

    fn check_public_address(&self, writer: &Member, observer: &Member) -> Result<()> {
        let (lab, [address, _]) = (&self.cluster.lab, Lan::addresses(80 + self.round));
        let name = format!("public{}", self.round);
        let server = writer.serve(&name)?;
        ctl(lab, writer.name, &format!("service add {name} --port 80:{}", server.address.port()))?;
        ctl(lab, writer.name, &format!("instance add {name} {} --id {name}", server.address))?;
        ctl(lab, writer.name, &format!("service set {name} --public {address} --public-hosts {}", observer.name))?;
        await_verdict(&self.stranger, (address, 80).into(), "GET any", SERVED)?;

        let service = format!("api-{}", observer.name);
        let (_, said) =
            self.cluster.refused(observer.name, &["service", "set", &service, "--public", &address.to_string()])?;
        ensure!(said.contains(&name), "the refusal does not name the address's service: {said}");
        ctl(lab, writer.name, &format!("service set {name} --no-public")).map(drop)
    }
}

impl Member {
    fn start(lab: &Lab, name: &'static str, device_place: &str) -> Result<Member> {
        let number = u8::try_from(lab.host(name)?.index())?;
        let container = lab.add_container(name, "c1")?;
        let server = Backend::start(container.view.namespace(), (container.v4, API_PORT).into(), name.to_owned())?;
        let vip = Ipv4Addr::new(10, 96, 8, number + 1);
        ctl(lab, name, &format!("service add api-{name} --port 80:{API_PORT} --vip {vip} --http"))?;
        ctl(lab, name, &format!("instance add api-{name} {}", server.address))?;
        let proxies = start_proxies(lab, name)?;

        let endpoint = lab.host(name)?.underlay_v4().to_string();
        let words = [&format!("laptop-{name}"), "--endpoint", &endpoint];
        let laptop = Laptop::add(lab, name, &words, lab.view(device_place)?.namespace())?;
        await_output(lab, name, "proxy list", "running")?;

        let [entrance, _] = Lan::addresses(65 + number);
        let (api, entrance) = ((vip, 80).into(), (entrance, 80).into());
        Ok(Member { name, container, api, entrance, laptop, proxies, _server: server })
    }

    /// Starts one more server in its container.
    fn serve(&self, id: &str) -> Result<Backend> {
        Backend::start(self.container.view.namespace(), (self.container.v4, 0).into(), id.to_owned())
    }
}

fn start_proxies(lab: &Lab, host: &str) -> Result<[Proxy; 2]> {
    Ok([lab.start_proxy(host, &[])?, lab.start_mesh_proxy(host)?])
}

/// Gives a host an `overlayd.toml` with a zone and further sections.
fn configure(lab: &Lab, host: &str, zone: &str, sections: &str) -> Result<()> {
    fs::write(lab.host(host)?.path(CONFIG_PATH), format!("[services]\nzone = \"{zone}\"\n\n{sections}"))?;
    ctl(lab, host, "config reload").map(drop)
}
