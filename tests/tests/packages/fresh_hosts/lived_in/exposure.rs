//! Compares a scan with `overlayctl exposure`.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{EntryPoint, EntryPointKind, ExposureReport};
use overlay_netns_harness::machine::Machine;
use overlay_tests::exposure::{carries, leads_to};

use super::scan::{Place, Way};
use super::survey::CONTAINER_PORTS;

/// The callers of the scan, each with its word for `--from`.
const SOURCES: [(&str, &str); 6] = [
    ("stranger", "192.0.2.3"),
    ("friend", "192.0.2.4"),
    ("member", "member"),
    ("device", "device:laptop"),
    ("overlay1", "overlay1"),
    ("overlay2", "overlay2"),
];
const PUBLISHED: [u16; 2] = [8080, 5442];

/// Every way of the overlay that has answered over IPv4 is listed, and every listed one has answered.
pub(super) fn compare(machine: &Machine, places: &[Place], scan: &BTreeSet<Way>) -> Result<()> {
    let ask = |words: &str| -> Result<Vec<EntryPoint>> {
        let printed = machine.sh(&format!("overlayctl --json exposure {words} || [ $? = 10 ]"))?;
        Ok(serde_json::from_str::<ExposureReport>(&printed).context(printed)?.ways)
    };
    let has_port = |ways: &[EntryPoint], port| {
        ways.iter().any(|way| {
            way.kind == EntryPointKind::Port && ["*", "0.0.0.0"].iter().any(|at| way.name == format!("{at}:{port}/tcp"))
        })
    };

    let all = ask("")?;
    let ports = all.iter().filter(|way| way.kind == EntryPointKind::Port && !way.name.starts_with('['));
    ensure!(ports.count() == PUBLISHED.len() && PUBLISHED.iter().all(|port| has_port(&all, *port)), "{all:#?}");

    for (from, word) in SOURCES {
        let ways = ask(&format!("--from {word}"))?;
        let answers = |to: &str, port| {
            scan.iter().any(|way| way.from == from && way.to.starts_with(to) && way.port == port && way.is_ipv4)
        };

        for to in places.iter().map(|place| place.name.as_str()).filter(|to| to.starts_with("overlay") && *to != from) {
            let network = if to == "overlay1" { "net:default".to_owned() } else { format!("net:{to}") };
            for port in CONTAINER_PORTS {
                let is_row = |way: &EntryPoint| way.kind == EntryPointKind::Direct && leads_to(way, &[to, &network]);
                let is_listed = ways.iter().any(|way| is_row(way) && carries(way, port));
                let has_answered = scan.contains(&Way { from: from.into(), to: to.into(), is_ipv4: true, port });
                ensure!(is_listed == has_answered, "{from} -> {to}:{port} answers: {has_answered}\n{ways:#?}");
            }
        }

        // Beside its tunnel, the device is a stranger.
        for port in PUBLISHED.into_iter().filter(|_| from != "device") {
            let is_closed_by_owner = (from, port) == ("stranger", 5442);
            let has_answered = answers("host-", port);
            let is_right = has_port(&ways, port) == (has_answered || is_closed_by_owner);
            ensure!(is_right, "{from} -> host:{port} answers: {has_answered}\n{ways:#?}");
        }
    }
    Ok(())
}
