//! Nebula on the hosts of a lab, with h1 as its lighthouse and relay.

use anyhow::Result;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, ping, run, wait_for};
use std::process::{Child, Command, Stdio};

pub(super) struct Nebula<'a> {
    lab: &'a Lab,
    daemons: Vec<Child>,
    files: tempfile::TempDir,
}

impl<'a> Nebula<'a> {
    /// Starts it on h1 to h3, and waits until h2 reaches h3. It gets our MTU, and its own default is smaller.
    pub(super) fn start(lab: &'a Lab) -> Result<Self> {
        let mut nebula = Self { lab, daemons: Vec::new(), files: tempfile::tempdir()? };
        let files = nebula.files.path().to_owned();
        let certify = |words: String| run(Command::new("nebula-cert").current_dir(&files).args(words.split(' ')));
        certify("ca -name lab".to_owned())?;
        for number in 1..=3 {
            certify(format!("sign -name h{number} -ip 10.77.0.{number}/24"))?;
            let (file, is_first) = (|name: String| files.join(name), number == 1);
            let first: &[&str] = if is_first { &[] } else { &["10.77.0.1"] };
            let everything = serde_json::json!([{ "port": "any", "proto": "any", "host": "any" }]);
            // JSON is YAML too.
            let config = serde_json::json!({
                "pki": {
                    "ca": file("ca.crt".to_owned()),
                    "cert": file(format!("h{number}.crt")),
                    "key": file(format!("h{number}.key")),
                },
                "static_host_map": { "10.77.0.1": ["192.0.2.1:4242"] },
                "lighthouse": {
                    "am_lighthouse": is_first,
                    "hosts": first,
                    "local_allow_list": { "interfaces": { "eth0": true } },
                },
                "listen": { "port": 4242, "read_buffer": 8 << 20, "write_buffer": 2 << 20 },
                "relay": { "am_relay": is_first, "relays": first },
                "tun": { "mtu": 1400 },
                "firewall": { "outbound": everything, "inbound": everything },
            });
            let path = file(format!("h{number}.yml"));
            std::fs::write(&path, config.to_string())?;
            let mut command = lab.command(&format!("h{number}"), &["nebula", "-config", &path.to_string_lossy()])?;
            nebula.daemons.push(command.stdin(Stdio::null()).stdout(Stdio::null()).spawn()?);
        }
        let from = lab.view("h2")?;
        let answers = || ping(&from, "-c 1 -W 1", "10.77.0.3").ok().filter(|report| report.is_lossless());
        wait_for("Nebula's relay", MAX_WAIT * 2, answers)?;
        Ok(nebula)
    }

    /// Sends a stream from h2 to h3, and returns its bits per second.
    pub(super) fn stream(&self, amount: Amount) -> Result<f64> {
        let server = Server::start(self.lab.view("h3")?.namespace(), ([10, 77, 0, 3], 0).into())?;
        Ok(load::send(self.lab.view("h2")?.namespace(), server.address(), amount, Content::Counted)?.bits_per_second())
    }
}

impl Drop for Nebula<'_> {
    fn drop(&mut self) {
        for daemon in &mut self.daemons {
            let _ = daemon.kill();
            let _ = daemon.wait();
        }
    }
}
