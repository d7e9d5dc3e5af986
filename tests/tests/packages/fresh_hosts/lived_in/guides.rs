//! README's quick start and the six guides after it, typed on a host that is already in use. It is scanned after each page.

use anyhow::{Context as _, Result};
use overlay_netns_harness::Lab;
use overlay_netns_harness::machine::Machine;
use overlay_tests::can_make_namespaces;

use super::scan::Way;
use super::survey::{Survey, Wishes, caller, is_far};
use super::{DOCKER_26, Kind};
use crate::fresh_hosts::Reader;
use crate::fresh_hosts::hosts::Hosts;
use crate::guides::{Elsewhere, SIX_GUIDES};

/// The container of the quick start.
const HELLO: &str = "hello-web-1";

const BEFORE_DEVICES: Wishes = Wishes {
    promised: &[("stranger", "host-eth0", 443), ("member", HELLO, 80), (HELLO, "friend", 80), (HELLO, "lan", 80)],
    is_asked_for,
};
/// The laptop has connected, and has been given the shop's network.
const WITH_DEVICES: Wishes = Wishes {
    promised: &[("stranger", "host-eth0", 443), ("device", HELLO, 80), ("device", "shop-web-1", 80)],
    is_asked_for: |way| is_asked_for(way) || (way.from == "device" && way.to == "shop-web-1"),
};

fn is_asked_for(way: &Way) -> bool {
    let Way { from, to, port, .. } = way;
    match (to.as_str(), port) {
        (HELLO, _) => is_far(from),
        ("friend" | "lan", _) => from == HELLO,
        ("host-overlay0", 53) => from == HELLO || from == "bridge1" || from == "device",
        ("host-overlay0", 8500) => from == HELLO,
        ("host-eth0" | "host-eth1" | "host-overlay0", 80 | 443) => from != "internal",
        _ => false,
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn quick_start_and_six_guides_open_only_what_they_ask_for() -> Result<()> {
    if !can_make_namespaces("lvdoc") {
        return Ok(());
    }
    let kind = Kind { projects: 3, ..DOCKER_26 };
    let lab = Hosts::create_lab("lvdoc", 5)?;
    let mut survey = Survey::connect(&lab, kind, "h5")?;
    let boot =
        |lab: &Lab, name: &str| if name == "h1" { kind.boot_in_use(lab) } else { Machine::boot_fresh(lab, name) };
    let hosts = Hosts::boot_in(lab, boot)?;
    survey.record(&hosts.h1)?;

    let mut reader = Reader::through_quick_start(hosts)?;
    let h2 = reader.machine("h2");
    let process = h2.sh(&format!("docker inspect -f '{{{{.State.Pid}}}}' {HELLO}"))?;
    survey.others.push(caller("member", &h2.path(&format!("/proc/{}/ns/net", process.trim())).to_string_lossy()));
    survey.others.push(caller("device", reader.lab().view("h3")?.namespace()));

    let mut wishes = BEFORE_DEVICES;
    survey.check(reader.machine("h1"), wishes, "the quick start")?;
    for blocks in SIX_GUIDES.blocks(&Elsewhere::load()?)?.chunk_by(|one, next| one.page == next.page) {
        for block in blocks {
            reader.follow(block).with_context(|| format!("the block at {}:{}", block.page, block.line))?;
        }

        let page = &blocks[0].page;
        if page.ends_with("devices.md") {
            wishes = WITH_DEVICES;
        }
        survey.check(reader.machine("h1"), wishes, page)?;
    }
    Ok(())
}
