//! The guide for people who come from Traefik or Caddy, followed with the real programs.

mod home;

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use anyhow::Result;
use overlay_netns_harness::{tools, wait_for};
use overlay_tests::sites::{Accounts, DnsAuthority, Helper, OUTSIDE};
use overlay_tests::{can_use, tool};
use serde_json::{Value, json};

use self::home::{Home, example};
use super::engine::Docker;
use super::{LIMIT, install_docker};

const TOOLS: [(&str, &str); 3] =
    [("command -v dig", "bind9-dnsutils"), ("command -v curl", "curl"), ("command -v openssl", "openssl")];
const EMAIL: &str = "HTTP_X_AUTH_REQUEST_EMAIL";
/// The most names of one label.
const NAMES_PER_LABEL: usize = 32;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn home_server_runs_on_labels_one_login_and_one_certificate() -> Result<()> {
    if !can_use("home server", &TOOLS) || install_docker().is_none() {
        return Ok(());
    }
    let Some(oauth2_proxy) = tool(tools::oauth2_proxy) else { return Ok(()) };

    let home = Home::start("home")?;
    let _logs = home.lab().logs_on_failure();
    // The sites are closed at first. The lab's check for problems would report only that, and hide a returned error.
    serve_from_labels(&home, &oauth2_proxy).expect("the guide works");
    Ok(())
}

fn serve_from_labels(home: &Home, oauth2_proxy: &Path) -> Result<()> {
    let lab = home.lab();
    // The containers end before the hosts do.
    lab.expect_problems(&["SITE_UNSERVED"]);
    home.restart_h1()?;
    home.write_files(oauth2_proxy)?;
    let _servers = home.start_servers()?;
    let dockers = [Docker::started(lab, "h1"), Docker::started(lab, "h2")];

    home.follow("sudo overlayctl proxy add")?;
    let authority = use_authority(home)?;
    let proxy = lab.start_proxy("h1", &[])?;
    home.follow("sudo overlayctl proxy set")?;

    // Here the labels come before the sets that they name.
    home.follow("sudo docker-compose")?;
    let browser = Browser { home, root: &authority.root };
    browser.await_status("wiki", "/", 403)?;
    await_report(home, "h1", "SITE_CLOSED")?;

    home.follow("sudo overlayctl site apply")?;
    home.follow("sudo overlayctl site add nas")?;
    browser.visit_all()?;
    home.follow("sudo overlayctl trace")?;

    let trace = lab.ctl_ok("h1", &["trace", OUTSIDE, "https://photos.home.example.test/uploads/a"])?;
    for fact in ["*.home.example.test", "a free path", "TLS 1.3", "the set login", "timeout 10m", "which gets /a"] {
        assert!(trace.contains(fact), "{fact} is missing in {trace}");
    }

    let names: Vec<String> = (0..200).map(|number| format!("n{number}.home.example.test")).collect();
    let mut options = "--network home_default".to_owned();
    for (names, number) in names.chunks(NAMES_PER_LABEL).zip(1..) {
        let label = format!("-l overlay.service.{number}");
        options += &format!(" {label}.name=many{number} {label}.port=80 {label}.host={}", names.join(","));
    }
    dockers[1].start("many", &options, "httpd -f -p 80 -h /");
    for name in &names {
        home.await_curl(&["--cacert", &authority.root, &format!("https://{name}/page")], "the page")?;
    }
    dockers[1].run("rm -f many");

    proxy.replace_or_end(libc::SIGKILL)?;
    home.restart_h1()?;
    wait_for("the first plan", LIMIT, || lab.status("h1").ok()?.sites)?;
    let _proxy = lab.start_proxy("h1", &[])?;
    browser.visit_all()?;

    assert_eq!(authority.orders(), 1, "{}", authority.logged());
    assert_eq!(authority.txt("_acme-challenge.home.example.test")?.first(), None);
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn old_proxy_keeps_its_names_and_sees_the_real_client() -> Result<()> {
    if !can_use("home server", &TOOLS) {
        return Ok(());
    }
    let Some(traefik) = tool(tools::traefik) else { return Ok(()) };
    let Some(caddy) = tool(tools::caddy) else { return Ok(()) };

    let home = Home::start("both")?;
    let lab = home.lab();
    let _servers = home.start_servers()?;
    home.follow("sudo overlayctl proxy add")?;
    let _proxy = lab.start_proxy("h1", &[])?;

    let appliance = format!("https://{OUTSIDE}:5001");
    let routes = json!({ "http": {
        "routers": { "old": { "rule": "Host(`nas.lan`)", "service": "old", "tls": {} } },
        "services": { "old": { "loadBalancer": { "servers": [{ "url": appliance }] } } },
    } });
    let settings = "global: { checkNewVersion: false }\nserversTransport: { insecureSkipVerify: true }\n\
                    providers: { file: { filename: routes.yml } }";
    fs::write(home.path("routes.yml"), routes.to_string())?;
    fs::write(home.path("traefik.yml"), format!("{}\n{settings}", example("yaml")?))?;

    let transport = "transport http {\ntls_insecure_skip_verify\n}";
    let site = format!("nas.lan {{\ntls h1/nas.crt nas.key\nreverse_proxy {appliance} {{\n{transport}\n}}\n}}");
    fs::write(home.path("Caddyfile"), format!("{}\n{site}", example("caddyfile")?))?;

    let own_home = format!("HOME={}", home.path("h1").display());
    for (program, argument) in [(traefik, "--configFile=traefik.yml"), (caddy, "run")] {
        let argv = ["env", "-i", &own_home, &program.to_string_lossy(), argument];
        let old_proxy = Helper::spawn(lab.host("h1")?.view(), &argv, home.path("old.log"))?;

        let seen = home
            .await_curl(&["--insecure", "https://nas.lan"], "APP")
            .map_err(|error| error.context(old_proxy.logged()))?;
        assert_eq!(serde_json::from_str::<Value>(&seen)?["HTTP_X_FORWARDED_FOR"], OUTSIDE);
    }
    Ok(())
}

struct Browser<'a> {
    home: &'a Home,
    root: &'a str,
}

impl Browser<'_> {
    fn visit_all(&self) -> Result<()> {
        for name in ["photos", "blog", "nas"] {
            assert_eq!(self.visit(name, "/a", name)?[EMAIL], Value::Null, "{name}");
        }

        for (name, path, application) in
            [("wiki", "/a", "wiki"), ("wifi", "/a", "wifi"), ("photos", "/uploads/a", "uploads")]
        {
            self.await_status(name, path, 302)?;

            let seen = self.visit(name, path, application)?;
            assert_eq!(seen[EMAIL], "ann@apps.test", "{name}");
            assert_eq!(seen["PATH_INFO"], "/a", "{name}");
        }
        Ok(())
    }

    /// Signs in where that is needed, and returns the request as the application has seen it.
    fn visit(&self, name: &str, path: &str, application: &str) -> Result<Value> {
        let url = format!("https://{name}.home.example.test{path}");
        let arguments = ["--cacert", self.root, "--location", "--cookie", "", &url];
        Ok(serde_json::from_str(&self.home.await_curl(&arguments, &format!(r#""APP": "{application}""#))?)?)
    }

    /// Waits for the status that a stranger gets.
    fn await_status(&self, name: &str, path: &str, status: u16) -> Result<()> {
        let url = format!("https://{name}.home.example.test{path}");
        let arguments = ["--cacert", self.root, "--include", "-H", "X-Auth-Request-Email: eve@apps.test", &url];
        self.home.await_curl(&arguments, &format!("HTTP/2 {status}")).map(drop)
    }
}

/// Starts BIND and Pebble, and points the proxy at them.
fn use_authority(home: &Home) -> Result<DnsAuthority> {
    let authority = DnsAuthority::start_at(&home.outside, OUTSIDE, Accounts::Any)?;
    let directory = home.lab().certificates("h1")?;
    fs::set_permissions(&directory, Permissions::from_mode(0o750))?;
    fs::write(directory.join("acme.env"), authority.credentials())?;

    let url = format!("--set=acme.directory={}", authority.directory_url());
    let ca = format!("--set=acme.ca=@{}", authority.directory_ca());
    let resolvers = format!("--set=acme.resolvers={OUTSIDE}");
    home.lab().ctl_ok("h1", &["proxy", "set", "edge", "--acme-dns", &url, &ca, &resolvers])?;
    Ok(authority)
}

fn await_report(home: &Home, host: &str, code: &str) -> Result<()> {
    wait_for(code, LIMIT, || {
        let status = home.lab().status(host).ok()?;
        status.problems.into_iter().chain(status.fallbacks).find(|problem| problem.code == code)
    })?;
    Ok(())
}
