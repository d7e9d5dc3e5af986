//! Three hosts with proxies, and a machine outside from which clients call.

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{SiteDetail, call};
use overlay_netns_harness::netns::{self, View};

use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, Proxy, http_get, wait_for};
use std::cell::Cell;
use std::io::BufReader;
use std::net::{IpAddr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Stdio};

use super::backend::Backend;
use super::message::{Message, Wire};
use crate::{Lan, Overlay};

/// The address of the machine outside.
pub const OUTSIDE: &str = "192.0.2.100";
/// The proxies' public address.
pub const PUBLIC: &str = "192.0.2.80";
/// The addresses of the hosts.
pub const HOSTS: [&str; 3] = ["192.0.2.65", "192.0.2.66", "192.0.2.67"];

/// The lab. Its proxy is called `edge`.
#[derive(Debug)]
pub struct Edge {
    /// The hosts, each with one container.
    pub overlay: Overlay,
    /// Their Ethernet segment.
    pub lan: Lan,
    /// The machine outside.
    pub outside: View,
    /// The proxies, from h1 on.
    pub proxies: Vec<Proxy>,
    directory: tempfile::TempDir,
    /// Numbers the instances and the applied files.
    count: Cell<u32>,
}

/// Another program, which is killed when this is dropped.
#[derive(Debug)]
pub struct Helper(pub Child, PathBuf);

impl Helper {
    /// Starts it in a namespace, in the directory of the file that gets its output.
    pub fn spawn(view: &View, argv: &[&str], log: PathBuf) -> Result<Helper> {
        let file = std::fs::File::create(&log)?;
        let mut command = netns::command(view, argv)?;
        command.current_dir(log.parent().context("the log has no directory")?);
        command.stdin(Stdio::null()).stdout(file.try_clone()?).stderr(file);
        Ok(Helper(command.spawn()?, log))
    }

    /// Everything that it has written.
    pub fn logged(&self) -> String {
        std::fs::read_to_string(&self.1).unwrap_or_default()
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = (self.0.kill(), self.0.wait());
    }
}

/// Connects from a namespace.
pub fn connect(view: &View, address: &str, port: u16) -> Result<Wire> {
    let to = SocketAddr::new(address.parse()?, port);
    let stream = netns::within(view.namespace(), || Ok(TcpStream::connect_timeout(&to, MAX_WAIT)?))?;
    stream.set_nodelay(true)?;
    stream.set_read_timeout(Some(MAX_WAIT))?;
    Ok(Wire(BufReader::new(stream)))
}

impl Edge {
    /// Starts the lab with proxies on the first hosts.
    pub fn start(name: &str, binaries: Binaries, proxies: usize) -> Result<Edge> {
        let overlay =
            Overlay::start(name, binaries, &HostSpec::numbered(3), 1, "wireguard", |it| it.finds_addresses = true)?;
        let lan = Lan::new(&overlay.lab)?;
        let outside = lan.add_machine(&overlay.lab, "out", 100)?;
        let hosts = &["h1", "h2", "h3"][..proxies];
        overlay.lab.ctl_ok("h1", &["proxy", "add", "edge", "--hosts", &hosts.join(","), "--public", PUBLIC])?;
        let proxies = hosts.iter().map(|host| overlay.lab.start_proxy(host, &[])).collect::<Result<_>>()?;
        let edge = Edge { overlay, lan, outside, proxies, directory: tempfile::tempdir()?, count: Cell::new(0) };
        edge.apply("").map(|()| edge)
    }

    /// The hosts.
    pub fn lab(&self) -> &Lab {
        &self.overlay.lab
    }

    /// Runs `overlayctl` on h1 with these words.
    pub fn ctl(&self, words: &str) -> Result<String> {
        self.lab().ctl_ok("h1", &words.split_whitespace().collect::<Vec<_>>())
    }

    /// A directory that all hosts see.
    pub fn directory(&self) -> &Path {
        self.directory.path()
    }

    /// Writes a file there, and returns its path.
    pub fn write(&self, name: &str, text: &str) -> Result<String> {
        let path = self.directory().join(name);
        std::fs::write(&path, text)?;
        Ok(path.display().to_string())
    }

    fn next(&self) -> u32 {
        self.count.replace(self.count.get() + 1)
    }

    /// Starts an instance of a service in the container of a host, counted from 0.
    pub fn backend(&self, host: usize, service: &str) -> Result<Backend> {
        let (container, id) = (&self.overlay.containers[host], format!("{service}-{}", self.next()));
        let backend = Backend::start(container.view.namespace(), (container.v4, 0).into(), id)?;
        self.register(host, service, &backend.id, backend.address).map(|()| backend)
    }

    /// Registers an instance, and waits until all hosts know it.
    pub fn register(&self, host: usize, service: &str, id: &str, address: SocketAddr) -> Result<()> {
        let hosts = self.lab().hosts();
        self.lab().ctl_ok(hosts[host].name(), &["instance", "add", service, &address.to_string(), "--id", id])?;
        let is_known =
            || hosts.iter().all(|it| self.lab().ctl_ok(it.name(), &["instance", "show", id]).is_ok()).then_some(());
        Ok(wait_for("the instance to be known", MAX_WAIT, is_known).map(drop)?)
    }

    /// Applies a file of sites, and waits until every proxy has it and all earlier changes.
    pub fn apply(&self, sites: &str) -> Result<()> {
        let mark = format!("/{}", self.next());
        let file = self.write(
            "sites.toml",
            &format!(
                "{sites}\n[site.\"mark.test\"]\nhttp = \"serve\"\ncertificate = \"none\"\nredirect.path = \"{mark}\"\n"
            ),
        )?;
        self.ctl(&format!("site apply {file}"))?;
        let has_it = |host: &&str| {
            let answer = connect(&self.outside, host, 80).and_then(|mut it| it.ask("GET mark.test", &[]));
            answer.is_ok_and(|it| it.header("location").ends_with(&mark))
        };
        let waited = wait_for("the proxies to have the sites", MAX_WAIT, || {
            HOSTS[..self.proxies.len()].iter().all(has_it).then_some(())
        });
        waited.map(drop).with_context(|| self.proxies[0].logged())
    }

    /// Defines one site by the lines of its table. `[[rule]]` begins a rule.
    pub fn site(&self, name: &str, lines: &str) -> Result<()> {
        self.apply(&format!("[site.\"{name}\"]\n{}", lines.replace("[[rule]]", &format!("[[site.\"{name}\".rule]]"))))
    }

    /// A site as h1 sees it.
    pub fn show(&self, host: &str, name: &str) -> Result<Box<SiteDetail>> {
        Ok(self.lab().control(host)?.call(call::site::Show { name: name.to_owned() })?)
    }

    /// Connects from outside to port 80 of h1.
    pub fn connect(&self) -> Result<Wire> {
        connect(&self.outside, HOSTS[0], 80)
    }

    /// Sends one request there, such as `GET shop.test/cart`.
    pub fn ask(&self, line: &str, headers: &[&str]) -> Result<Message> {
        self.connect()?.ask(line, headers)
    }

    /// Repeats a request until its answer has a status and a reason.
    pub fn await_verdict(&self, line: &str, verdict: (u16, &str)) -> Result<()> {
        let mut last = None;
        let waited = wait_for(&format!("{verdict:?} for {line}"), MAX_WAIT, || {
            last.insert(self.ask(line, &[])).as_ref().is_ok_and(|it| it.verdict() == verdict).then_some(())
        });
        waited.map(drop).with_context(|| format!("the last answer was {last:?}"))
    }

    /// Runs curl outside, with all names leading to an address. The error has curl's message.
    pub fn curl(&self, address: &str, arguments: &[&str]) -> Result<Message> {
        let to = format!("::{address}:");
        let argv = [&["curl", "-sSi", "--max-time", "30", "--noproxy", "*", "--connect-to", &to], arguments].concat();
        let output = netns::command(&self.outside, &argv)?.output()?;
        ensure!(output.status.success(), "{argv:?}: {}", String::from_utf8_lossy(&output.stderr));
        Ok(Message::split(&output.stdout))
    }

    /// Gives h1's proxy a self-signed certificate for a name, and returns its file once the site has it.
    pub fn certify(&self, name: &str) -> Result<String> {
        let file = self.lab().add_certificate("h1", name, name)?.display().to_string();
        let url = format!("https://{name}/");
        wait_for("the certificate", MAX_WAIT, || self.curl(HOSTS[0], &["--cacert", &file, &url]).ok())?;
        Ok(file)
    }

    /// Starts a program in a namespace, in [`Edge::directory`].
    pub fn spawn(&self, view: &View, argv: &[&str]) -> Result<Helper> {
        Helper::spawn(view, argv, self.directory().join(format!("helper{}.log", self.next())))
    }

    /// Starts a server in the container of a host, and registers it as a service once it listens at a port.
    pub fn serve(&self, host: usize, (service, port): (&str, u16), argv: &[&str]) -> Result<Helper> {
        let container = &self.overlay.containers[host];
        let (helper, address) = (self.spawn(&container.view, argv)?, IpAddr::from(container.v4));
        let listens = || connect(&container.view, &address.to_string(), port).ok();
        wait_for(&format!("{service} to listen"), MAX_WAIT, listens).with_context(|| helper.logged())?;
        self.register(host, service, &format!("{service}-{}", self.next()), (address, port).into()).map(|()| helper)
    }

    /// The sum of a host's metrics whose lines contain all these parts.
    pub fn metric(&self, host: &str, parts: &[&str]) -> Result<f64> {
        metric(self.lab(), host, parts)
    }

    /// Waits until a host's status has a problem with this code, and returns its words.
    pub fn await_problem(&self, host: &str, code: &str) -> Result<String> {
        await_problem(self.lab(), host, code)
    }
}

/// The sum of a host's metrics whose lines contain all these parts.
pub fn metric(lab: &Lab, host: &str, parts: &[&str]) -> Result<f64> {
    let page = http_get(lab.host(host)?.view().namespace(), "127.0.0.1:9821", "/metrics")?;
    let lines = page.lines().filter(|line| !line.starts_with('#') && parts.iter().all(|part| line.contains(part)));
    Ok(lines.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok()).sum())
}

/// Waits until a host's status has a problem with this code, and returns its words.
pub fn await_problem(lab: &Lab, host: &str, code: &str) -> Result<String> {
    let find = || lab.status(host).ok()?.problems.into_iter().find(|it| it.code == code);
    let (problem, _) = wait_for(&format!("{code} on {host}"), MAX_WAIT, find)?;
    Ok(format!("{}: {}", problem.what, problem.why))
}
