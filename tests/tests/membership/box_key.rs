//! A host replaces gossip's box key under traffic.

use anyhow::{Context as _, Result};
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Pings, run_in, wait_for};
use overlay_tests::{Capture, Overlay, can_use, lab_name, with_clock_from};
use overlay_wire::Encapsulation;
use parking_lot::Mutex;
use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

const CLOCK_PATH: &str = "/run/overlay/clock";
/// The time for which a host accepts its former key.
const OVERLAP: Duration = Duration::from_secs(20);

fn set_clock(overlay: &Overlay, offset: &str) -> Result<()> {
    let path = overlay.lab.host("h1")?.path(CLOCK_PATH);
    let draft = path.with_extension("new");
    fs::write(&draft, offset)?;
    Ok(fs::rename(draft, path)?)
}

fn count_events(overlay: &Overlay, host: &str, kind: &str) -> Result<usize> {
    let events = overlay.lab.control(host)?.call(call::EventList)?;
    Ok(events.iter().filter(|event| event.kind == kind).count())
}

fn await_encapsulation(overlay: &Overlay, from: &str, to: &str, wanted: Encapsulation) -> Result<()> {
    let is_in_use = || overlay.peer(from, to).ok().filter(|peer| peer.encapsulation == wanted);
    wait_for(&format!("{wanted} from {from} to {to}"), OVERLAP + MAX_WAIT, is_in_use)?;
    Ok(())
}

/// The key of an Ethernet frame with GRE.
fn gre_key(frame: &[u8]) -> Option<[u8; 4]> {
    let gre = match (frame.get(12..14)?, frame.get(23)?, frame[20]) {
        ([0x08, 0x00], 47, _) => frame.get(34..)?,
        ([0x86, 0xdd], _, 47) => frame.get(54..)?,
        _ => return None,
    };
    gre.get(4..8)?.try_into().ok()
}

fn await_gre(overlay: &Overlay) -> Result<()> {
    for other in ["h2", "h3"] {
        await_encapsulation(overlay, "h1", other, Encapsulation::Gre)?;
        await_encapsulation(overlay, other, "h1", Encapsulation::Gre)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daily_replacement_loses_no_packet() -> Result<()> {
    if !can_use("boxkey", &[("command -v faketime", "faketime")]) {
        return Ok(());
    }
    let overlay =
        Overlay::start(&lab_name("boxkey"), Binaries::for_tests()?, &HostSpec::numbered(3), 1, "gre", |_| {})?;
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    // The first flow in the kernel would create this queue, and Linux drops what a device sends at that moment.
    for host in lab.hosts() {
        run_in(host.view(), &["tc", "qdisc", "replace", "dev", "eth0", "clsact"])?;
    }

    lab.stop_daemon("h1")?;
    set_clock(&overlay, "+0")?;
    lab.start_daemon_under("h1", &with_clock_from(CLOCK_PATH))?;
    lab.wait_ready(MAX_WAIT)?;
    await_gre(&overlay)?;

    let mut streams = Vec::new();
    for other in ["h2c1", "h3c1"] {
        let to = overlay.container(other).v4;
        wait_for(other, MAX_WAIT, || overlay.reaches("h1c1", to.into()).then_some(()))?;
        streams.push(Pings::start(&overlay.container("h1c1").view, "-i 0.02 -W 5", &to.to_string())?);
    }
    let counts = |kind| ["h1", "h2", "h3"].map(|host| count_events(&overlay, host, kind).unwrap());
    let restarts = counts("member-keys");
    let downs = counts("member-down");

    // GRE keys derive from the box keys, so a new one on the wire shows the replacement.
    let keys = Arc::new(Mutex::new(BTreeSet::new()));
    let seen = Arc::clone(&keys);
    let note_key = move |frame: &[u8]| gre_key(frame).is_some_and(|key| seen.lock().insert(key));
    let capture = Capture::start_on(lab.host("h2")?.view().namespace(), "eth0", note_key)?;
    streams[0].wait_for_more(50)?;
    let before = keys.lock().len();
    set_clock(&overlay, "+25h")?;
    wait_for("a new GRE key", MAX_WAIT, || (keys.lock().len() > before).then_some(()))?;
    drop(capture);

    // The pings outlast the former key.
    for _ in 0..=OVERLAP.as_secs() {
        streams[0].wait_for_more(50)?;
    }
    await_gre(&overlay)?;

    for mut pings in streams {
        pings.wait_for_more(100)?;
        let lost = pings.stop()?.lost;
        let drops = ["h1", "h2", "h3"].map(|host| overlay.status(host).map(|status| status.drops).context(host));
        assert!(lost.is_empty(), "{lost:?} were lost: {drops:?}");
    }
    assert_eq!(counts("member-keys"), restarts);
    assert_eq!(counts("member-down"), downs);
    Ok(())
}
