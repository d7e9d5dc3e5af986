//! The reader's home: two hosts, and a third machine with the browser, the appliance and the servers of the internet.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::netns::{self, View};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Lab, run, wait_for};
use overlay_tests::page::{Block, Page, Step};
use overlay_tests::sites::{HOSTS, Helper, OUTSIDE};
use overlay_tests::{Lan, Overlay, lab_name};
use serde_json::{Value, json};
use tempfile::TempDir;

const GUIDE: &str = "docs/guide/from-traefik-and-caddy.md";
const SERVERS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/http/apps/servers");
/// Debian's Python, which also runs in containers that mount `/usr`.
const PYTHON: &str = "/usr/bin/python3";
const PROVIDER_PORT: &str = "8001";

pub(super) struct Home {
    overlay: Overlay,
    pub(super) outside: View,
    /// It starts as a copy of [`SERVERS`], and has a working directory for each host.
    directory: TempDir,
}

impl Home {
    pub(super) fn start(subject: &str) -> Result<Home> {
        let hosts = HostSpec::numbered(2);
        let overlay = Overlay::start(&lab_name(subject), Binaries::for_tests()?, &hosts, 0, "wireguard", |_| {})?;
        let outside = Lan::new(&overlay.lab)?.add_machine(&overlay.lab, "out", 100)?;

        let home = Home { overlay, outside, directory: tempfile::tempdir()? };
        run(Command::new("cp").args(["-rT", SERVERS]).arg(home.directory.path()))?;
        for host in ["h1", "h2"] {
            fs::create_dir(home.path(host))?;
        }

        // A certificate as appliances make it.
        let request = "req -x509 -newkey rsa:2048 -nodes -subj /CN=nas.lan -addext subjectAltName=DNS:nas.lan";
        let files = ["-keyout", "nas.key", "-out", "h1/nas.crt"];
        run(Command::new("openssl").args(request.split(' ')).args(files).current_dir(&home.directory))?;
        Ok(home)
    }

    pub(super) fn lab(&self) -> &Lab {
        &self.overlay.lab
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    /// Restarts the daemon of h1, with the appliance in its `/etc/hosts`.
    pub(super) fn restart_h1(&self) -> Result<()> {
        let hosts = self.path("hosts").display().to_string();
        fs::write(&hosts, format!("{OUTSIDE} nas.lan\n"))?;

        self.lab().stop_daemon("h1")?;
        self.lab().start_daemon_under("h1", &["sh", "-ec", r#"mount --bind "$0" /etc/hosts; exec "$@""#, &hosts])?;
        Ok(())
    }

    /// Starts the appliance and the provider of logins.
    pub(super) fn start_servers(&self) -> Result<[Helper; 2]> {
        let appliance = ["env", "-i", "APP=nas", PYTHON, "serve.py", "echo", "5001", "h1/nas.crt", "nas.key"];
        let provider = [PYTHON, "serve.py", "provider", PROVIDER_PORT];
        Ok([
            Helper::spawn(&self.outside, &appliance, self.path("nas.log"))?,
            Helper::spawn(&self.outside, &provider, self.path("provider.log"))?,
        ])
    }

    /// Writes the guide's files, and beside each compose file one that supplies programs for its images.
    pub(super) fn write_files(&self, oauth2_proxy: &Path) -> Result<()> {
        for block in Page::load(GUIDE)?.blocks {
            for step in block.steps()? {
                if let Step::Append { host, file, text } = step {
                    fs::write(self.path(&host).join(file), in_lab(&text))?;
                }
            }
        }

        let login = fs::read_to_string(self.path("oauth2-proxy.toml"))?
            .replace("https://provider.apps.test", &format!("http://{OUTSIDE}:{PROVIDER_PORT}"))
            .replace("127.0.0.1", OUTSIDE);
        fs::write(self.path("oauth2-proxy.toml"), login)?;
        fs::copy(oauth2_proxy, self.path("oauth2-proxy"))?;

        let echo = format!("{PYTHON} serve.py echo 8080");
        let echo_over_tls = format!("{echo} h1/nas.crt nas.key");
        let login = "./oauth2-proxy --config=oauth2-proxy.toml";
        self.write_programs("h1", [("oauth2-proxy", login), ("wiki", &echo), ("photos", &echo)])?;
        self.write_programs("h2", [("uploads", &echo), ("wifi", &echo_over_tls), ("blog", &echo)])
    }

    /// Runs the guide's block of commands that begins with `start`.
    pub(super) fn follow(&self, start: &str) -> Result<()> {
        for step in Block::find(GUIDE, start)?.steps()? {
            let Step::Run { host, command, prints, .. } = step else { continue };
            let command = in_lab(&command)
                .replace("sudo ", "")
                .replace("overlayctl", &self.lab().binary("overlayctl").context("the lab has no overlayctl")?)
                .replace("-f home.yml", "-f home.yml -f programs.json");

            let output = run(self.lab().command(&host, &["sh", "-ec", &command])?.current_dir(self.path(&host)))?;
            ensure!(overlay_tests::page::output::matches(&prints, &output), "{command} printed {output}");
        }
        Ok(())
    }

    /// Runs curl against h1 until its output has a text, and returns the output.
    pub(super) fn await_curl(&self, arguments: &[&str], expected: &str) -> Result<String> {
        let to_proxy = format!(":443:{}:", HOSTS[0]);
        let argv =
            [&["curl", "-sS", "--stderr", "-", "-m", "30", "--noproxy", "*", "--connect-to", &to_proxy], arguments]
                .concat();

        let mut output = String::new();
        let waited = wait_for(&format!("{expected} from {arguments:?}"), MAX_WAIT, || {
            let bytes = netns::command(&self.outside, &argv).ok()?.output().ok()?.stdout;
            output = String::from_utf8_lossy(&bytes).into_owned();
            output.contains(expected).then_some(())
        });
        waited.with_context(|| {
            format!("curl printed {output}\n{:#?}", self.lab().status("h1").map(|status| status.problems))
        })?;
        Ok(output)
    }

    fn write_programs(&self, host: &str, commands: [(&str, &str); 3]) -> Result<()> {
        let system = ["/usr", "/lib", "/lib64"].into_iter().filter(|path| Path::new(path).exists());
        let mut volumes: Vec<String> = system.map(|path| format!("{path}:{path}:ro")).collect();
        volumes.push(format!("{}:/srv:ro", self.directory.path().display()));

        let mut services = Value::Null;
        for (name, command) in commands {
            services[name] = json!({
                "image": "box", "command": command, "working_dir": "/srv", "volumes": volumes,
                "environment": { "APP": name }, "expose": ["8080"],
            });
        }
        Ok(fs::write(self.path(host).join("programs.json"), json!({ "services": services }).to_string())?)
    }
}

/// The guide's first block in a language.
pub(super) fn example(language: &str) -> Result<String> {
    let block = Page::load(GUIDE)?.blocks.into_iter().find(|block| block.language == language);
    Ok(block.with_context(|| format!("{GUIDE} has no {language}"))?.lines.join("\n"))
}

fn in_lab(text: &str) -> String {
    text.replace("example.com", "example.test")
}
