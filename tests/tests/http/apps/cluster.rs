//! The lab for real programs: servers in a container on h2, and clients in a container on h1 or on a machine outside.
//!
//! No route leads out of the lab, so no program can reach the internet. All of them end with the lab.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Container, run, tools, wait_for};
use overlay_tests::mesh::Mesh;
use overlay_tests::sites::{HOSTS, Helper, connect};
use overlay_tests::{Lan, lab_name, tool};
use overlay_wire::service::Registration;
use std::fs::{self, Permissions};
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use tempfile::TempDir;

use super::way::{Service, Way};

const CLIENTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/apps/clients");
const SERVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/apps/servers");
/// The domain of all sites.
const DOMAIN: &str = "apps.test";
/// The address of h1, which serves the sites.
const PROXY: &str = HOSTS[0];
/// The variables that tell the clients which certificate to trust.
const TRUST_VARIABLES: [&str; 6] = [
    "AWS_CA_BUNDLE",
    "CURL_CA_BUNDLE",
    "GIT_SSL_CAINFO",
    "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH",
    "REQUESTS_CA_BUNDLE",
    "SSL_CERT_FILE",
];

/// The lab of one test.
pub(super) struct Cluster {
    /// It is dropped first, so the hosts' problems are judged while the servers still run.
    mesh: Mesh,
    outside: View,
    certificate: PathBuf,
    servers: Vec<Helper>,
    services: Vec<Service>,
    /// The servers' working directory, which starts as a copy of [`SERVERS`].
    directory: TempDir,
}

impl Cluster {
    /// Starts the hosts and their proxies. Returns `None` if the test has to be skipped.
    pub(super) fn start(subject: &str) -> Result<Option<Cluster>> {
        if tool(tools::debian_http_applications).is_none() {
            return Ok(None);
        }

        let mesh = Mesh::start(&lab_name(subject), Binaries::for_tests()?, "wireguard")?;
        let outside = Lan::new(&mesh.lab)?.add_machine(&mesh.lab, "out", 100)?;

        let certificate = mesh.lab.add_certificate("h1", "apps", &format!("*.{DOMAIN}"))?;
        mesh.ctl("h1", "proxy add edge --hosts h1")?;
        mesh.lab.start_proxy("h1", &[])?;

        let directory = tempfile::tempdir()?;
        run(Command::new("cp").args(["-rT", SERVERS]).arg(directory.path()))?;
        // Apache does not serve as root.
        fs::set_permissions(&directory, Permissions::from_mode(0o755))?;

        Ok(Some(Cluster { mesh, outside, certificate, servers: Vec::new(), services: Vec::new(), directory }))
    }

    /// Starts a server, and waits until it listens at its port.
    pub(super) fn serve(&mut self, port: u16, program: impl AsRef<Path>, arguments: &[&str]) -> Result<()> {
        let program = program.as_ref().to_string_lossy();
        let home = format!("HOME={}", self.directory.path().display());
        let path = format!("PATH={}", std::env::var("PATH")?);
        let argv = [&["env", "--ignore-environment", &home, &path, &program], arguments].concat();

        let view = &self.server_container().view;
        let server = Helper::spawn(view, &argv, self.directory.path().join(format!("{port}.log")))?;
        wait_for(&format!("a server at port {port}"), MAX_WAIT, || connect(view, "127.0.0.1", port).ok())
            .with_context(|| server.logged())?;

        self.servers.push(server);
        Ok(())
    }

    /// Makes a server's port a service in the mesh and a site, both with these keys. `[[rule]]` begins a rule.
    pub(super) fn publish(&mut self, name: &str, port: u16, keys: &str) -> Result<()> {
        self.define(name, port, keys, keys)
    }

    /// The same with keys that only the site gets, because a service in the mesh takes no login.
    pub(super) fn publish_with_login(&mut self, name: &str, port: u16, site_keys: &str) -> Result<()> {
        self.define(name, port, site_keys, "")
    }

    fn define(&mut self, name: &str, port: u16, site_keys: &str, service_keys: &str) -> Result<()> {
        let [virtual_address, _] = self.mesh.service(name)?;
        let instance = SocketAddr::from((self.server_container().v4, port));
        let registration = Registration { id: name.to_owned(), ..Registration::new(name, instance.ip(), port) };
        self.mesh.register("h2", registration)?;

        let site = format!("{name}.{DOMAIN}");
        let site_table = table(&format!("site.'{site}'"), &format!("to = '{name}'\nhosts = ['h2']\n{site_keys}"));
        let service_table = table(&format!("service.{name}"), service_keys);
        self.mesh.apply(&format!("{site_table}{service_table}"))?;

        wait_for(&format!("the proxy to have {site}"), MAX_WAIT, || {
            let response = connect(&self.outside, PROXY, 80).ok()?.ask(&format!("GET {site}"), &[]).ok()?;
            (response.verdict() == (308, "https_only")).then_some(())
        })?;

        self.services.push(Service { name: name.to_owned(), site, instance, virtual_address });
        Ok(())
    }

    /// Runs a module of [`CLIENTS`] on these ways at once. The error lists every check that has failed.
    pub(super) fn check(&self, python: &Path, module: &str, ways: &[Way]) -> Result<()> {
        let mut clients = Vec::new();
        for way in ways {
            clients.push(self.client_command(python, module, *way)?.spawn()?);
        }

        let mut reports = Vec::new();
        for (way, client) in ways.iter().zip(clients) {
            let output = client.wait_with_output()?;
            if !output.status.success() {
                let report = String::from_utf8_lossy(&output.stderr);
                reports.push(format!("{module} failed on the way `{}`:\n{report}", way.name()));
            }
        }

        let logs: String = self.servers.iter().map(Helper::logged).collect();
        ensure!(reports.is_empty(), "{}\nthe servers logged:\n{logs}", reports.join("\n"));
        Ok(())
    }

    /// The command for one way. `clients/lab.py` reads its variables.
    fn client_command(&self, python: &Path, module: &str, way: Way) -> Result<Command> {
        let home = self.directory.path().join(way.name());
        fs::create_dir(&home)?;

        let view = match way {
            Way::Direct | Way::Mesh => self.client_container().view.clone(),
            Way::Site => self.outside_with_site_names()?,
        };
        let mut command = netns::command(&view, &[&python.to_string_lossy(), "-B", "-m", "unittest", module])?;
        command.current_dir(&home).stdin(Stdio::null()).stderr(Stdio::piped());

        // The caller's proxies, credentials and settings must not reach the clients.
        command.env_clear().env("PATH", std::env::var("PATH")?).env("HOME", &home);
        command.env("PYTHONPATH", CLIENTS).env("WAY", way.name());
        for variable in TRUST_VARIABLES {
            command.env(variable, &self.certificate);
        }
        for service in &self.services {
            command.env(format!("URL_{}", service.name), service.url(way));
        }
        Ok(command)
    }

    /// The machine outside, with the sites in its `/etc/hosts`.
    fn outside_with_site_names(&self) -> Result<View> {
        let etc = self.directory.path().join("etc");
        let sites: Vec<&str> = self.services.iter().map(|service| service.site.as_str()).collect();
        fs::create_dir(&etc)?;
        fs::write(etc.join("hosts"), format!("{PROXY} {}\n", sites.join(" ")))?;

        Ok(View::with_etc(self.outside.namespace(), &etc))
    }

    fn client_container(&self) -> &Container {
        &self.mesh.containers[0][0]
    }

    fn server_container(&self) -> &Container {
        &self.mesh.containers[1][0]
    }
}

/// A table of the file of sites.
fn table(name: &str, keys: &str) -> String {
    let keys = keys.replace("[[rule]]", &format!("[[{name}.rule]]"));
    format!("[{name}]\n{keys}\n")
}
