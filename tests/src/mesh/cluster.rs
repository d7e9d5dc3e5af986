//! Two hosts with two containers each, whose services can be put into the mesh.

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Container, HostSpec, Lab, Proxy, wait_for};
use overlay_wire::service::Registration;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::atomic::AtomicU16;
use std::sync::atomic::Ordering::Relaxed;

use super::clients::call;
use crate::sites::{Backend, Helper};
use crate::{Overlay, is_published};

/// The hosts.
pub const HOSTS: [&str; 2] = ["h1", "h2"];
/// A service without instances, whose redirect shows which definitions a proxy has.
const MARK: &str = "mark";

/// The lab. Every service has the port 80.
#[derive(Debug)]
pub struct Mesh {
    /// The hosts.
    pub lab: Lab,
    /// `h1c1` and `h1c2`, and `h2c1` and `h2c2`. The first has the label `role=web`.
    pub containers: [[Container; 2]; 2],
    /// The proxies, in the order of the hosts.
    pub proxies: Vec<Proxy>,
    directory: tempfile::TempDir,
    /// Numbers ports and files.
    count: AtomicU16,
}

impl Mesh {
    /// Starts the lab with a proxy on each host.
    pub fn start(name: &str, binaries: Binaries, encapsulation: &str) -> Result<Mesh> {
        let mut mesh = Mesh::without_proxies(name, binaries, encapsulation)?;
        mesh.start_proxies().map(|()| mesh)
    }

    /// Starts the lab with nothing in the mesh.
    pub fn without_proxies(name: &str, binaries: Binaries, encapsulation: &str) -> Result<Mesh> {
        Mesh::on(Overlay::start(name, binaries, &HostSpec::numbered(2), 0, encapsulation, |_| {})?.lab)
    }

    /// Adds the containers to hosts that are members already.
    pub fn on(lab: Lab) -> Result<Mesh> {
        let containers = [
            [attach(&lab, "h1c1", "--label role=web")?, attach(&lab, "h1c2", "")?],
            [attach(&lab, "h2c1", "")?, attach(&lab, "h2c2", "")?],
        ];
        lab.wait_ready(MAX_WAIT)?;
        Ok(Mesh { lab, containers, proxies: Vec::new(), directory: tempfile::tempdir()?, count: AtomicU16::new(8000) })
    }

    /// Makes the hosts need their proxies for good, and starts those that do not run.
    pub fn start_proxies(&mut self) -> Result<()> {
        self.service(MARK)?;
        self.publish("")?;
        for host in &HOSTS[self.proxies.len()..] {
            self.proxies.push(self.lab.start_mesh_proxy(host)?);
        }
        self.apply("")
    }

    /// Attaches a container whose name begins with its host's, with further words for `endpoint add`.
    pub fn attach(&self, name: &str, words: &str) -> Result<Container> {
        attach(&self.lab, name, words)
    }

    /// Runs `overlayctl` on a host with these words.
    pub fn ctl(&self, host: &str, words: &str) -> Result<String> {
        self.lab.ctl_ok(host, &words.split_whitespace().collect::<Vec<_>>())
    }

    /// A port that nothing in the lab uses.
    pub fn fresh_port(&self) -> u16 {
        self.count.fetch_add(1, Relaxed)
    }

    /// The path of a new file that all hosts see.
    pub fn fresh_file(&self, kind: &str) -> PathBuf {
        self.directory.path().join(format!("{}.{kind}", self.fresh_port()))
    }

    /// Writes such a file, and returns its path.
    pub fn write(&self, kind: &str, text: &str) -> Result<String> {
        let path = self.fresh_file(kind);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    /// Starts `overlayctl` on a host, for a command that goes on.
    pub fn spawn_ctl(&self, host: &str, words: &str) -> Result<Helper> {
        let host = self.lab.host(host)?;
        let program = self.lab.program(host, "overlayctl");
        let argv: Vec<&str> = [program.as_str()].into_iter().chain(words.split_whitespace()).collect();
        Helper::spawn(host.view(), &argv, self.fresh_file("log"))
    }

    /// Defines a service, and returns its IPv4 and its IPv6 address once both hosts know them.
    pub fn service(&self, name: &str) -> Result<[SocketAddr; 2]> {
        self.ctl("h1", &format!("service add {name} -p 80"))?;
        let on = |host| {
            let mut vips =
                self.lab.control(host).ok()?.call(call::service::Show { name: name.into() }).ok()?.pop()?.vips;
            vips.sort();
            <[IpAddr; 2]>::try_from(vips).ok()
        };
        let (vips, _) = wait_for(&format!("the addresses of {name}"), MAX_WAIT, || on("h1").and(on("h2")))?;
        Ok(vips.map(|vip| SocketAddr::new(vip, 80)))
    }

    /// Starts an instance at a container's IPv4 address.
    pub fn backend(&self, container: &Container, service: &str) -> Result<Backend> {
        self.backend_at(container, service, (container.v4, self.fresh_port()).into())
    }

    /// Starts an instance in each family, both at one port.
    pub fn dual_backend(&self, container: &Container, service: &str) -> Result<[Backend; 2]> {
        let port = self.fresh_port();
        let start = |address: IpAddr| self.backend_at(container, service, (address, port).into());
        Ok([start(container.v4.into())?, start(container.v6.into())?])
    }

    fn backend_at(&self, container: &Container, service: &str, address: SocketAddr) -> Result<Backend> {
        let backend = Backend::start(container.view.namespace(), address, format!("{service}-{}", self.fresh_port()))?;
        let registration = Registration::new(service, address.ip(), address.port());
        self.register(&container.name[..2], Registration { id: backend.id.clone(), ..registration }).map(|()| backend)
    }

    /// Registers an instance on a host, and waits until both hosts have it so.
    pub fn register(&self, host: &str, registration: Registration) -> Result<()> {
        self.lab.control(host)?.call(call::service::Register(Box::new(registration.clone())))?;
        let Registration { service, id, meta, .. } = registration;
        let on = |host| {
            let known = self.lab.control(host).ok()?.call(call::service::Show { name: service.clone() }).ok()?.pop()?;
            known.instances.iter().any(|it| it.instance.id == id && it.instance.meta == meta).then_some(())
        };
        Ok(wait_for(&format!("{id} to be known"), MAX_WAIT, || on("h1").and(on("h2"))).map(drop)?)
    }

    /// Puts a service into the mesh with the lines of its table. `[[rule]]` begins a rule.
    pub fn route(&self, name: &str, lines: &str) -> Result<()> {
        self.apply(&format!("[service.{name}]\n{}", lines.replace("[[rule]]", &format!("[[service.{name}.rule]]"))))
    }

    /// Applies a file of definitions, and waits until every proxy has it and all earlier changes.
    pub fn apply(&self, definitions: &str) -> Result<()> {
        let mark = self.publish(definitions)?;
        let vips = self.lab.control("h1")?.call(call::service::Show { name: MARK.into() })?.remove(0).vips;
        for (proxy, [container, _]) in self.proxies.iter().zip(&self.containers) {
            let mut last = None;
            let has_it = || {
                let answer = call(&container.view, (vips[0], 80).into()).and_then(|mut it| it.ask("GET mark", &[]));
                last.insert(answer).as_ref().is_ok_and(|it| it.header("location").ends_with(&mark)).then_some(())
            };
            let waited = wait_for("the proxy to have the definitions", MAX_WAIT, has_it);
            waited.with_context(|| format!("{} last got {last:?}\n{}", container.name, proxy.logged()))?;
        }
        Ok(())
    }

    /// Returns the new target of the mark.
    fn publish(&self, definitions: &str) -> Result<String> {
        let mark = format!("/{}", self.fresh_port());
        let file = self.write("toml", &format!("{definitions}\n[service.{MARK}]\nredirect.path = '{mark}'\n"))?;
        self.ctl("h1", &format!("site apply {file}")).map(|_| mark)
    }

    /// Gives these hosts rules of their own, before the default `members`.
    pub fn own_policy(&self, hosts: &[&str], rules: &str) -> Result<()> {
        let file = self.write("rules", &format!("default members\n{rules}\n"))?;
        for host in hosts {
            let is_loaded = || match self.ctl(host, &format!("policy apply --local {file}")) {
                Ok(said) if said.contains("still loading") => None,
                other => Some(other),
            };
            wait_for("the kernel to load the rules", MAX_WAIT, is_loaded)?.0?;
        }
        Ok(())
    }

    /// Publishes rules for the cluster, and waits until both hosts have them in effect.
    pub fn cluster_policy(&self, rules: &str) -> Result<()> {
        let output = self.lab.ctl("h1", &["policy", "apply", &self.write("rules", rules)?])?;
        ensure!(is_published(&output), "{output:?}");
        let on = |host| self.lab.ctl_json(host, &["policy", "status"]).ok()?["in_force"].as_u64();
        let newest = on("h1").context("h1 has no active revision")?;
        Ok(wait_for("h2 to have the rules", MAX_WAIT, || on("h2").filter(|it| *it == newest)).map(drop)?)
    }
}

fn attach(lab: &Lab, name: &str, words: &str) -> Result<Container> {
    let line = format!("endpoint add {name} --netns {} {words}", lab.add_namespace(name)?.namespace());
    lab.ctl_ok(&name[..2], &line.split_whitespace().collect::<Vec<_>>())?;
    lab.container(name)
}
