//! Devices at inner sites, and their names in the commands that explain.

mod visitors;

use std::net::SocketAddr;

use anyhow::{Result, ensure};
use overlay_control::api::call;
use overlay_netns_harness::netns::View;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Topology, run_in};
use overlay_tests::sites::{Backend, Message, connect};
use overlay_tests::{Certified, Laptop, lab_name};

use super::await_success;

const SERVED: (u16, &str) = (200, "");
const DENIED: (u16, &str) = (403, "source_denied");

/// Two members with the networks `shop` and `books`, and h3 for a laptop. Each network has a server on h2.
struct Scene {
    servers: Vec<Backend>,
    containers: Vec<View>,
    cluster: Certified,
}

impl Scene {
    fn start(subject: &str) -> Result<Self> {
        let lab = Lab::create(&lab_name(subject), Topology::Routed, &HostSpec::numbered(3), Binaries::for_tests()?)?;
        lab.start_daemon("h1")?;
        lab.start_daemon("h2")?;
        let mut scene = Self { servers: Vec::new(), containers: Vec::new(), cluster: Certified { lab } };
        scene.cluster.init("h1")?;
        scene.cluster.join("h2", "h1")?;

        for name in ["shop", "books"] {
            let view = scene.lab().add_namespace(name)?;
            scene.ctl("h1", &format!("network create {name}"))?;
            scene.ctl("h2", &format!("network create {name}"))?;
            scene.ctl("h2", &format!("endpoint add {name}-1 --netns {} --network {name}", view.namespace()))?;

            let links = scene.lab().control("h2")?.call(call::EndpointList)?;
            let link = links.iter().find(|link| link.name.starts_with(name)).expect("it was added");
            let address = SocketAddr::new(link.addresses[0], 80);
            scene.servers.push(Backend::start(view.namespace(), address, name.to_owned())?);
            scene.ctl("h2", &format!("instance add {name} {address}"))?;
            scene.containers.push(view);
        }
        Ok(scene)
    }

    fn lab(&self) -> &Lab {
        &self.cluster.lab
    }

    fn ctl(&self, host: &str, words: &str) -> Result<String> {
        self.lab().ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>())
    }

    fn add_laptop(&self) -> Result<Laptop> {
        Laptop::add(self.lab(), "h1", &["laptop", "--network", "shop"], self.lab().view("h3")?.namespace())
    }

    fn apply(&self, rules: &str) -> Result<()> {
        std::fs::write(self.lab().host("h1")?.path("/run/rules"), rules)?;
        self.ctl("h1", "policy apply /run/rules").map(drop)
    }

    /// Waits until a command prints all these texts.
    fn await_output(&self, host: &str, words: &str, texts: &[&str]) -> Result<()> {
        await_success(&format!("{texts:?} from `{words}`"), || {
            let output = self.lab().ctl(host, &words.split_whitespace().collect::<Vec<_>>())?;
            let printed = String::from_utf8([output.stdout, output.stderr].concat())?;
            ensure!(texts.iter().all(|text| printed.contains(text)), "{printed}");
            Ok(())
        })
    }
}

/// Calls a name below the overlay's domain.
fn get(laptop: &Laptop, name: &str) -> Result<Message> {
    let name = format!("{name}.overlay.internal");
    connect(&laptop.view, &laptop.resolve(&name)?.to_string(), 80)?.ask(&format!("GET {name}"), &[])
}

fn await_verdict(laptop: &Laptop, name: &str, verdict: (u16, &str)) -> Result<()> {
    await_success(&format!("{verdict:?} from {name}"), || {
        let response = get(laptop, name)?;
        ensure!(response.verdict() == verdict, "{:?}", response.verdict());
        Ok(())
    })
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn device_reaches_only_the_sites_of_its_networks_and_rules() -> Result<()> {
    if !Laptop::can_use("sites") {
        return Ok(());
    }
    let scene = Scene::start("sds")?;
    scene.ctl("h1", "proxy add edge --hosts h2")?;
    let proxy = scene.lab().start_proxy("h2", &[])?;
    for name in ["shop", "books"] {
        let keys = "--hosts h2 --set http=serve --set sources=10.42.0.0/16";
        scene.ctl("h1", &format!("site add {name}.site.overlay.internal --to {name} {keys}"))?;
    }
    let trace_books = "trace laptop http://books.site.overlay.internal/";
    scene.await_output("h1", "trace h1 http://books.site.overlay.internal/", &["\npasses"])?;

    // A stopped proxy cannot learn of the device, but its kernel would accept the connection.
    let proxy_address = scene.lab().control("h1")?.call(call::site::List)?.proxies[0].hosts[0].addresses[0];
    proxy.signal(libc::SIGSTOP)?;
    let laptop = scene.add_laptop()?;
    await_verdict(&laptop, "shop.svc", SERVED)?;
    let early = connect(&laptop.view, &proxy_address.to_string(), 80);
    proxy.signal(libc::SIGCONT)?;
    ensure!(early.is_err(), "the device has reached a proxy that does not know it");

    scene.servers[0].kept();
    await_verdict(&laptop, "shop.site", SERVED)?;
    assert_eq!(scene.servers[0].kept()[0].header("x-forwarded-for"), laptop.addresses[0].to_string());
    assert_eq!(get(&laptop, "books.site")?.verdict(), DENIED);
    for host in ["h1", "h2"] {
        scene.await_output(host, "trace device:laptop http://shop.site.overlay.internal/", &["\npasses"])?;
        scene.await_output(
            host,
            trace_books,
            &["denied: by device", "`allow tcp/80 from device:laptop to service:books`"],
        )?;
    }

    let _server = Backend::start(scene.lab().view("h2")?.namespace(), "127.0.0.1:81".parse()?, "own".to_owned())?;
    scene.ctl("h1", "site add own.site.overlay.internal --to http://localhost:81 --hosts h2 --set http=serve")?;
    await_verdict(&laptop, "own.site", DENIED)?;
    let rule = "allow tcp/81 from device:laptop to 127.0.0.1";
    scene.await_output("h1", "trace laptop http://own.site.overlay.internal/", &[rule])?;
    scene.apply(rule)?;
    await_verdict(&laptop, "own.site", SERVED)?;

    scene.apply("allow tcp/80 from device:laptop to service:books")?;
    await_verdict(&laptop, "books.site", SERVED)?;

    scene.apply("allow tcp/80 from device:laptop to service:books http GET /public")?;
    let _meshes = [scene.lab().start_mesh_proxy("h1")?, scene.lab().start_mesh_proxy("h2")?];
    await_verdict(&laptop, "books.site", DENIED)?;

    scene.ctl("h1", "device set laptop --no-networks")?;
    ensure!(!get(&laptop, "shop.site").is_ok_and(|response| response.verdict() == SERVED), "it has kept its access");
    await_verdict(&laptop, "shop.site", DENIED)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn device_has_its_name_wherever_traffic_is_explained() -> Result<()> {
    if !Laptop::can_use("sites") {
        return Ok(());
    }
    let scene = Scene::start("sdn")?;
    scene.ctl("h1", "service add shop -p 80 --http")?;
    let _meshes = [scene.lab().start_mesh_proxy("h1")?, scene.lab().start_mesh_proxy("h2")?];
    let laptop = scene.add_laptop()?;
    scene.ctl("h1", "device add phone")?;
    await_verdict(&laptop, "shop.svc", SERVED)?;

    let test_shop = format!("policy test laptop {} tcp/80", scene.servers[0].address.ip());
    for host in ["h1", "h2"] {
        scene.await_output(host, "trace laptop shop-1 --port 80", &["is device:laptop", "\npasses\n"])?;
        scene.await_output(host, "trace shop-1 device:laptop", &["closed to the cluster"])?;
        scene.await_output(host, &test_shop, &["allow: ", "device:laptop"])?;
        scene.await_output(host, "flow watch --once --local --from laptop", &["tcp device:laptop ("])?;
    }
    for (words, text) in [
        ("trace laptop books-1 --port 80", "`allow tcp/80 from device:laptop to net:books`"),
        ("trace h1 laptop --port 22", "to device:laptop`"),
        ("trace laptop h1 -p udp --port 53", "to this host's DNS server"),
        ("trace laptop 198.51.100.7", "leads only into the cluster"),
        ("trace device:tablet h1", "overlayctl device list"),
        ("policy test device:laptop phone", "closed to the cluster"),
        ("policy test tablet phone", "neither an address nor a known name"),
        ("flow watch --once device:lap*", "device:laptop"),
    ] {
        scene.await_output("h1", words, &[text])?;
    }

    for (path, text) in [("devices", "\"laptop\""), ("mesh", "\"device:laptop\"")] {
        await_success(&format!("the page's {path}"), || {
            get(&laptop, "shop.svc")?;
            let url = format!("http://127.0.0.1:8500/v1/overlay/{path}");
            let body = run_in(&scene.lab().view("h1")?, &["curl", "-sS", "--noproxy", "*", &url])?;
            ensure!(body.contains(text), "{body}");
            Ok(())
        })?;
    }

    scene.apply("allow any from any to device:laptop\nallow any from any to device:phone")?;
    scene.await_output("h2", "trace shop-1 laptop", &["to device:laptop, where", "\npasses\n"])?;
    scene.await_output("h2", "trace shop-1 laptop --size 1300", &["too big"])?;
    scene.await_output("h2", "trace shop-1 phone", &["device:phone has not connected"])
}
