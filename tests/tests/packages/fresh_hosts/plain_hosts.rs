//! README's quick start for plain hosts, typed as it is written, on hosts without a container engine.

use anyhow::{Result, bail};
use overlay_tests::page::{Page, Step};

use super::hosts::{Hosts, download_package};
use super::terminal::{QUESTION, Terminal};

/// The section with the blocks `sudo overlayctl setup`, `mkdir hello` and `curl http://10.42.1.1`.
const SECTION: &str = "Quick start: plain hosts";
const TOKEN_PLACEHOLDER: &str = "OVL1-…";
const REMOVE_DOCKER: &str = "systemctl stop docker.socket docker containerd
    apt-get -y purge docker.io docker-cli docker-compose containerd
    ip link del docker0
    for family in iptables ip6tables; do $family -P FORWARD ACCEPT; done";
const CALL: &str = "curl -sS -m 3 http://10.42.1.1:8080";

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn quick_start_connects_two_hosts_and_its_rule_opens_the_port() -> Result<()> {
    let Some(hosts) = Hosts::boot("plain")? else { return Ok(()) };
    download_package(&hosts.h2)?;
    for machine in [&hosts.h1, &hosts.h2] {
        machine.sh(REMOVE_DOCKER)?;
        machine.sh("apt-get -y install /home/admin/*.deb")?;
    }

    let mut steps = Vec::new();
    for block in Page::load("README.md")?.blocks.iter().filter(|block| block.section == SECTION) {
        steps.extend(block.steps()?);
    }

    let mut token = String::new();
    let mut last_output = String::new();
    for step in steps {
        let Step::Run { host, command, exit_code, prints } = step else { bail!("the quick start writes a file") };
        if command.contains("policy apply") {
            hosts.h2.sh(CALL)?;
            assert!(hosts.h1.sh(CALL).is_err(), "the port is open without the rule");
        }

        let mut terminal = Terminal::start(hosts.machine(&host)?, &command.replace(TOKEN_PLACEHOLDER, &token))?;
        if command.contains("overlayctl setup") {
            terminal.answer(QUESTION, "y")?;
        }
        if command.contains("overlayctl invite") {
            token = terminal.expect_token()?;
        } else {
            last_output = terminal.expect(exit_code, &prints)?;
        }
    }

    assert_eq!(last_output.trim(), "hello");
    hosts.h1.sh("overlayctl status --check")?;
    hosts.h2.sh("overlayctl status --check").map(drop)
}
