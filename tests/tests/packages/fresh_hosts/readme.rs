//! README's installation, typed as it is written: from nothing to an HTTPS site on two hosts, and then a laptop.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use overlay_netns_harness::machine::Machine;
use overlay_netns_harness::{run_in, wait_for};
use overlay_tests::page::{Block, Page, Step, output};
use overlay_tests::sites::{Helper, PUBLIC, pebble_script};

use super::hosts::{Hosts, boot_machine};
use super::terminal::{LIMIT, QUESTION, Terminal};

/// The section with the blocks `sudo apt install`, `sudo docker compose up` and `sudo overlayctl device add`.
const SECTION: &str = "Quick start: Docker hosts";
/// The most commands up to the site. One that runs on both hosts counts twice.
const MAX_COMMANDS: usize = 6;
pub(super) const SITE: &str = "hello.example.com";
pub(super) const SERVICE_URL: &str = "http://hello-web.svc.overlay.internal";
pub(super) const LAPTOP_URL: &str = "http://hello-web";
pub(super) const ADDRESSES: [&str; 2] = ["192.0.2.1", "192.0.2.2"];
/// The address of h3, which stands for the internet: it has the ACME authority, the visitor and the laptop.
pub(super) const OUTSIDE: &str = "192.0.2.3";

/// Stands in for the registry.
pub(super) const IMPORT_IMAGE: &str = "mkdir -p /srv/image/bin /srv/image/tmp; cd /srv/image; cp /usr/bin/busybox bin
    for program in sh httpd wget ping; do ln -s busybox bin/$program; done
    tar -c . | docker import - busybox; docker tag busybox busybox:stable";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn six_commands_give_https_on_two_hosts_and_one_more_admits_a_laptop() -> Result<()> {
    let (site_steps, laptop_steps) = read_steps()?;
    let commands = site_steps.iter().filter(|step| matches!(step, Step::Run { .. })).count();
    assert!(commands <= MAX_COMMANDS, "{site_steps:#?}");

    let Some(hosts) = Hosts::boot("readme")? else { return Ok(()) };
    let directory = tempfile::tempdir()?;
    let pebble = start_authority(&hosts, directory.path(), SITE)?;
    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh(IMPORT_IMAGE)?;
    }

    for step in &site_steps {
        follow(&hosts, step)?;
        assert_members_healthy(&hosts)?;
    }
    for address in ADDRESSES {
        assert_eq!(visit(&hosts, directory.path(), address).with_context(|| pebble.logged())?.trim(), "hello");
    }
    assert_members_healthy(&hosts)?;
    hosts.assert_members(&["h1", "h2"])?;

    let installed = "dpkg --verify overlayd; dpkg --status overlayd; cat /var/lib/dpkg/info/overlayd.*";
    assert_eq!(hosts.h1.sh(installed)?, hosts.h2.sh(installed)?);

    // From here on, only the container on the other host can answer.
    hosts.h1.sh("cd /home/admin; docker compose stop --timeout 0")?;
    assert_eq!(visit(&hosts, directory.path(), ADDRESSES[0])?.trim(), "hello");

    // The control for the laptop's call: the name and the port work in a container.
    hosts
        .h1
        .until(&format!("docker run --rm --network hello_default busybox busybox wget -qO- {SERVICE_URL}"), LIMIT)?;

    assert_eq!(laptop_steps.len(), 1, "{laptop_steps:#?}");
    let _laptop = admit_laptop(&hosts, &laptop_steps[0])?;

    let shown = Block::find("README.md", "sudo overlayctl exposure")?.lines[1..].join("\n");
    let printed = hosts.h1.until("overlayctl exposure", LIMIT)?;
    assert!(output::matches(&shown, &printed), "{printed}");
    assert_members_healthy(&hosts)
}

/// Follows the quick start up to the site, with an ACME authority that finds the `names` at h2.
///
/// The hosts come from a snapshot, in which they have just formed their cluster. It ends there because Pebble keeps its accounts and
/// its root in memory, and the site would be the first to use them.
pub(super) fn start_site(subject: &str, directory: &Path, names: &str) -> Result<Option<(Hosts, Helper)>> {
    let (mut cluster_steps, _) = read_steps()?;
    let first_file = cluster_steps.iter().position(|step| matches!(step, Step::Append { .. }));
    let site_steps = cluster_steps.split_off(first_file.context("there is no compose file")?);

    let form_cluster = |hosts: &Hosts, files: &Path| {
        let _pebble = start_authority(hosts, files, names)?;
        for machine in [&hosts.h1, &hosts.h2] {
            machine.sh(IMPORT_IMAGE)?;
        }
        cluster_steps.iter().try_for_each(|step| follow(hosts, step))
    };
    let Some((hosts, files)) = Hosts::from_snapshot(subject, "quick-start", form_cluster)? else { return Ok(None) };

    // The cluster trusts only the certificate that `setup` was given.
    for file in ["pebble.crt", "pebble.key"] {
        fs::copy(files.join(file), directory.join(file))?;
    }
    let pebble = start_authority(&hosts, directory, names)?;
    for machine in [&hosts.h1, &hosts.h2] {
        machine.until("overlayctl status --check", LIMIT)?;
    }

    site_steps.iter().try_for_each(|step| follow(&hosts, step))?;
    Ok(Some((hosts, pebble)))
}

/// The steps up to the site, and those for the laptop.
pub(super) fn read_steps() -> Result<(Vec<Step>, Vec<Step>)> {
    let mut steps = Vec::new();
    for block in Page::load("README.md")?.blocks.iter().filter(|block| block.section == SECTION) {
        steps.extend(block.steps()?);
    }
    let adds_device = |step: &Step| matches!(step, Step::Run { command, .. } if command.contains("device add"));
    let laptop_steps = steps.split_off(steps.iter().position(adds_device).context("no device is added")?);
    Ok((steps, laptop_steps))
}

/// Starts Pebble, and has `setup` use it in the place of Let's Encrypt. It finds the `names` at h2.
pub(super) fn start_authority(hosts: &Hosts, directory: &Path, names: &str) -> Result<Helper> {
    let outside = hosts.lab.view("h3")?;
    let script = pebble_script(OUTSIDE, names, &[("long", 90 * 86_400)])?.replace(PUBLIC, ADDRESSES[1]);
    let pebble = Helper::spawn(&outside, &["unshare", "--mount", "sh", "-ec", &script], directory.join("log"))?;

    let fetch = || run_in(&outside, &["curl", "-sSfk", "--noproxy", "*", "https://127.0.0.1:15000/roots/0"]).ok();
    let (root, _) = wait_for("Pebble", LIMIT, fetch).with_context(|| pebble.logged())?;
    fs::write(directory.join("root.crt"), root)?;

    use_authority(hosts, &directory.join("pebble.crt"))?;
    Ok(pebble)
}

/// Has `setup` use the Pebble whose directory has this certificate.
pub(super) fn use_authority(hosts: &Hosts, certificate: &Path) -> Result<()> {
    for machine in [&hosts.h1, &hosts.h2] {
        fs::copy(certificate, machine.path("/etc/pebble.crt"))?;
    }
    let variables = format!("OVERLAY_ACME_DIRECTORY=https://{OUTSIDE}:14000/dir\nOVERLAY_ACME_CA=/etc/pebble.crt\n");
    fs::write(hosts.h1.path("/etc/pebble.env"), variables)?;
    hosts.h1.sh("echo 'Defaults env_file=/etc/pebble.env' >/etc/sudoers.d/pebble").map(drop)
}

pub(super) fn follow(hosts: &Hosts, step: &Step) -> Result<()> {
    match step {
        Step::Append { host, file, text } => Ok(fs::write(hosts.machine(host)?.path("/home/admin").join(file), text)?),
        Step::Run { host, command, exit_code, prints } => {
            let mut terminal = Terminal::start(hosts.machine(host)?, command)?;
            if command.contains("apt install") {
                // apt asks only if it must install dependencies too.
                terminal.answer_if_asked("[Y/n]", "y")?;
            } else if command.contains("overlayctl setup") || command.contains("node add") {
                terminal.answer(QUESTION, "y")?;
            }
            terminal.expect(*exit_code, prints).map(drop)
        }
    }
}

/// Asks each member once, without waiting.
fn assert_members_healthy(hosts: &Hosts) -> Result<()> {
    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh("if ls /var/lib/overlay/membership.*; then overlayctl status --check; fi")?;
    }
    Ok(())
}

/// Waits for the site's page at one host, with a certificate that Pebble has signed.
pub(super) fn visit(hosts: &Hosts, directory: &Path, address: &str) -> Result<String> {
    let outside = hosts.lab.view("h3")?;
    let curl = format!(
        "curl -sSf -m 10 --noproxy '*' --cacert {}/root.crt --resolve {SITE}:443:{address} https://{SITE}/",
        directory.display()
    );
    let fetch = || run_in(&outside, &["sh", "-c", &curl]);
    wait_for("the site", LIMIT, || fetch().ok()).map_or_else(|_| fetch(), |(page, _)| Ok(page))
}

pub(super) fn admit_laptop(hosts: &Hosts, add_device: &Step) -> Result<Machine> {
    let call = format!("curl -sSf -m 10 {LAPTOP_URL}");
    let laptop = boot_machine(&hosts.lab, "h3")?;
    laptop.sh("apt-get -y install wireguard-tools wireguard-go openresolv; resolvconf -u")?;
    assert!(laptop.sh(&call).is_err(), "the service answers without the tunnel");

    follow(hosts, add_device)?;
    fs::copy(hosts.h1.path("/home/admin/laptop.conf"), laptop.path("/root/laptop.conf"))?;
    // wireguard-go stays in the background, and must not hold the pipes.
    laptop.sh("wg-quick up /root/laptop.conf >/root/log 2>&1 || { cat /root/log; exit 1; }")?;
    assert_eq!(laptop.until(&call, LIMIT)?, "hello");
    Ok(laptop)
}
