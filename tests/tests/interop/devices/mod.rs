//! Devices: the files of `overlayctl device add`, brought up by wg-quick behind NAT.

mod access;
mod commands;
mod continuity;
mod definitions;

use anyhow::{Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, Container, HostSpec, Lab, Nat, wait_for};
use overlay_tests::refusal::{Denial, POLICY_DROPS};
use overlay_tests::{Certified, Conversation, Echo, Laptop, is_published, lab_name};
use serde_json::Value;
use std::net::{IpAddr, SocketAddr};

const HOSTS: [&str; 2] = ["h1", "h2"];
const FILE: &str = "/run/overlay/input";

/// The issuer h1, the member h2 without rights, and the machine `home` behind a NAT that chooses random ports.
struct Site {
    lab: Lab,
}

/// Runs a test on a new site, which has the networks `shop` and `bank`.
fn on_site(subject: &str, test: impl FnOnce(&Site) -> Result<()>) -> Result<()> {
    if !Laptop::can_use(subject) {
        return Ok(());
    }

    let mut hosts = HostSpec::numbered(2);
    hosts.push(HostSpec::named("home").behind(Nat::Symmetric));
    let cluster = Certified::standby_on(&lab_name(subject), Binaries::for_tests()?, &hosts)?;
    cluster.lab.stop_daemon("home")?;
    cluster.init("h1")?;
    cluster.join("h2", "h1")?;

    let site = Site { lab: cluster.lab };
    site.ctl("h1", "network create shop")?;
    site.ctl("h1", "network create bank")?;
    eventually("h2 to know the networks", || Ok(site.ctl("h2", "network list")?.contains("bank")))?;

    let _logs = site.lab.logs_on_failure();
    test(&site).inspect_err(|_| site.lab.print_logs())
}

fn eventually(what: &str, mut condition: impl FnMut() -> Result<bool>) -> Result<()> {
    wait_for(what, MAX_WAIT, || condition().unwrap_or(false).then_some(()))?;
    Ok(())
}

/// Opens a connection, and has one message echoed.
fn talk(namespace: &str, to: SocketAddr) -> Result<Conversation> {
    let (mut conversation, _) =
        wait_for(&format!("a connection to {to}"), MAX_WAIT, || Conversation::open(namespace, to, MAX_WAIT).ok())?;
    conversation.exchange(MAX_WAIT)?;
    Ok(conversation)
}

/// A container with an echo server in each family.
struct Server {
    container: Container,
    echoes: [Echo; 2],
}

impl Server {
    fn addresses(&self) -> [SocketAddr; 2] {
        self.echoes.each_ref().map(Echo::address)
    }

    fn v4(&self) -> SocketAddr {
        self.echoes[0].address()
    }

    fn namespace(&self) -> &str {
        self.container.view.namespace()
    }
}

impl Site {
    fn ctl(&self, host: &str, line: &str) -> Result<String> {
        self.lab.ctl_ok(host, &Vec::from_iter(line.split(' ')))
    }

    /// Runs a shell on a host, and returns whether it succeeded and all that it printed.
    fn shell(&self, host: &str, script: &str) -> Result<(bool, String)> {
        let script = script.replace("overlayctl", &self.lab.program(self.lab.host(host)?, "overlayctl"));
        let output = self.lab.exec(host, &["bash", "-eo", "pipefail", "-c", &script])?;
        Ok((output.status.success(), String::from_utf8([output.stdout, output.stderr].concat())?))
    }

    /// Checks that a command fails with these words.
    fn refuses(&self, host: &str, line: &str, words: &str) -> Result<()> {
        let (has_passed, printed) = self.shell(host, &format!("overlayctl {line}"))?;
        ensure!(!has_passed && printed.contains(words), "`{line}` should fail with `{words}`: {printed}");
        Ok(())
    }

    fn home(&self) -> &str {
        self.lab.host("home").unwrap().view().namespace()
    }

    /// Adds a device on h1, and connects `home` as that device.
    fn connect(&self, words: &str) -> Result<Laptop> {
        Laptop::add(&self.lab, "h1", &Vec::from_iter(words.split(' ')), self.home())
    }

    fn serve(&self, host: &str, network: &str) -> Result<Server> {
        let name = format!("{host}{network}");
        let view = self.lab.add_namespace(&name)?;
        self.ctl(host, &format!("endpoint add {} --network {network}", view.namespace()))?;

        let container = self.lab.container(&name)?;
        let echo = |address: IpAddr| Echo::start(view.namespace(), SocketAddr::new(address, 7000));
        Ok(Server { echoes: [echo(container.v4.into())?, echo(container.v6.into())?], container })
    }

    /// Writes [`FILE`] on both hosts.
    fn save(&self, text: &str) -> Result<()> {
        HOSTS.iter().try_for_each(|host| Ok(std::fs::write(self.lab.host(host)?.path(FILE), text)?))
    }

    fn apply_policy(&self, rules: &str) -> Result<()> {
        self.save(rules)?;
        let output = self.lab.ctl("h1", &["policy", "apply", FILE])?;
        ensure!(is_published(&output), "{output:?}");
        eventually("the policy to be active", || Ok(self.ctl("h1", "policy status").is_ok()))
    }

    fn promote_h2(&self) -> Result<()> {
        self.ctl("h1", "node promote h2 --policy-only")?;
        self.save("format = 1")?;
        eventually("h2 to have the permission", || Ok(self.ctl("h2", &format!("apply {FILE}")).is_ok()))
    }

    fn denial(&self) -> Denial<'_> {
        Denial::new(&self.lab, &HOSTS, POLICY_DROPS)
    }

    fn device(&self, host: &str, name: &str) -> Result<Value> {
        self.lab.ctl_json(host, &["device", "show", name])
    }

    fn await_state(&self, host: &str, name: &str, state: &str) -> Result<()> {
        eventually(&format!("{name} to be {state} on {host}"), || Ok(self.device(host, name)?["state"] == state))
    }

    /// Waits until a host holds this many addresses for devices.
    fn await_reservations(&self, host: &str, count: usize) -> Result<()> {
        eventually(&format!("{count} reservations on {host}"), || {
            let held = self.lab.control(host)?.call(overlay_control::api::call::AddressList)?.held;
            Ok(held.iter().filter(|held| held.owner.starts_with("device/")).count() == count)
        })
    }

    fn has_problem(&self, host: &str) -> Result<bool> {
        Ok(self.lab.status(host)?.problems.iter().any(|problem| problem.code == "DEVICE_UNUSABLE"))
    }
}
