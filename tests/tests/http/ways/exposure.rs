//! `overlayctl exposure` against the model, which the real requests have confirmed.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use overlay_control::api::{EntryPoint, EntryPointKind, ExposureReport, Openness, PROXY_NAME};
use overlay_tests::exposure::{carries, leads_to};

use super::cluster::{Cluster, PORT};
use super::model::{Caller, Case, Family, Guard, Way};
use crate::sites::await_success;

pub(super) fn compare(cluster: &Cluster) -> Result<()> {
    let expected = expected_rows();
    let mut faults = BTreeSet::new();
    for &caller in Caller::ALL {
        let ways = reach(cluster, caller)?;
        for ((_, guard, kind), arrives) in expected.iter().filter(|((own, ..), _)| *own == caller) {
            let row = ways.iter().find(|way| is_row_of(way, *guard, *kind));
            if row.is_some() != *arrives {
                faults.insert(format!("{caller:?} {kind:?} {guard:?}: model {arrives}, exposure {row:?}"));
            }
        }

        let asks_outside = ways.iter().any(|way| leads_to(way, &["DNS for outside names"]));
        if caller.is_guest() && asks_outside == (caller.network() == Some("closed")) {
            faults.insert(format!("{caller:?} resolves outside names: {asks_outside}"));
        }
    }
    ensure!(faults.is_empty(), "{} disagree:\n{}", faults.len(), Vec::from_iter(faults).join("\n"));
    compare_list(cluster, &expected)
}

/// Whether some request of a caller reaches the server of a guard, by any way of a kind.
fn expected_rows() -> BTreeMap<(Caller, Guard, EntryPointKind), bool> {
    let mut expected = BTreeMap::new();
    for case in Case::all() {
        let kind = match case.way {
            Way::Address | Way::Name | Way::Service | Way::Mesh => EntryPointKind::Direct,
            Way::PublishedOnSegment | Way::PublishedInOverlay => EntryPointKind::Port,
            Way::Public => EntryPointKind::Public,
            _ => EntryPointKind::Site,
        };
        // That rule refuses only one path.
        let guard = if case.guard == Guard::DeniedRequest { Guard::AllowedRequest } else { case.guard };
        let caller = match (case.caller, case.way) {
            // It is not barred from the port at h1's underlay address.
            (Caller::FarBarred, Way::PublishedOnSegment) => Caller::Far,
            // Its calls to another host's port go through the tunnel from either link, and no proxy could check them.
            (Caller::TwoNetworks, Way::PublishedOnSegment) if guard == Guard::AllowedRequest => Caller::TwoNetworks,
            // It could send from its second link, which has no labels.
            (Caller::TwoNetworks, Way::Public | Way::PublishedOnSegment) => Caller::OtherHost,
            (caller, _) => caller,
        };
        *expected.entry((case.caller, case.guard, kind)).or_default() |= Case { caller, guard, ..case }.arrives();
    }
    expected
}

fn is_row_of(way: &EntryPoint, guard: Guard, kind: EntryPointKind) -> bool {
    let name = guard.name();
    let has_server = match kind {
        EntryPointKind::Direct => leads_to(way, &[&name, &format!("net:{}", guard.network())]) && carries(way, PORT),
        EntryPointKind::Port => leads_to(way, &[&format!("{name}:{PORT}")]),
        _ => leads_to(way, &[&name]),
    };
    way.kind == kind && has_server
}

fn ask(cluster: &Cluster, words: &[&str]) -> Result<Vec<EntryPoint>> {
    let mut printed = String::new();
    await_success("all hosts to answer", || {
        printed = cluster.lab().ctl_ok("h2", &[&["--json", "exposure"], words].concat())?;
        Ok(())
    })?;
    Ok(serde_json::from_str::<ExposureReport>(&printed).context(printed)?.ways)
}

/// Asks h2, which has neither servers nor a proxy.
fn reach(cluster: &Cluster, caller: Caller) -> Result<Vec<EntryPoint>> {
    let word = |&family: &Family| cluster.word(Case { caller, way: Way::Address, guard: Guard::None, family });
    let words = match caller {
        Caller::OwnProxy | Caller::OtherProxy => [cluster.endpoint(caller.host(), PROXY_NAME)?.0[0].to_string()].into(),
        _ => BTreeSet::from_iter(Family::ALL.iter().map(word)),
    };

    let mut ways = Vec::new();
    for word in words {
        ways.extend(ask(cluster, &["--from", &word])?);
    }
    Ok(ways)
}

/// The list of all ways has a row for whatever a caller from outside the cluster reaches.
fn compare_list(cluster: &Cluster, expected: &BTreeMap<(Caller, Guard, EntryPointKind), bool>) -> Result<()> {
    let ways = ask(cluster, &[])?;
    let table = cluster.ctl("h2", "exposure")?;
    ensure!(ways.is_sorted_by_key(|way| way.openness), "{table}");

    for (&(caller, guard, kind), arrives) in expected {
        let is_listed = match (caller, kind) {
            (Caller::Outside, EntryPointKind::Port | EntryPointKind::Public | EntryPointKind::Site) => {
                let admits = |way: &EntryPoint| way.openness == Openness::Anybody || way.who.contains("192.0.2.0/24");
                ways.iter().any(|way| is_row_of(way, guard, kind) && admits(way))
            }
            (_, EntryPointKind::Direct) if caller.is_device() || caller.is_foreign() => {
                let (kind, who) = match caller {
                    Caller::Foreign => (EntryPointKind::Peer, "10.99.0.".to_owned()),
                    Caller::Announced => (EntryPointKind::Peer, "10.99.1.".to_owned()),
                    device => (EntryPointKind::Device, format!("device:{}", device.name())),
                };
                let mut own = ways.iter().filter(|way| way.kind == kind && way.who.starts_with(&who));
                own.any(|way| {
                    is_row_of(
                        &EntryPoint { kind: EntryPointKind::Direct, ..way.clone() },
                        guard,
                        EntryPointKind::Direct,
                    )
                })
            }
            _ => continue,
        };
        ensure!(is_listed == *arrives, "{caller:?} {kind:?} {guard:?}: model {arrives}\n{table}");
    }
    Ok(())
}
