//! A host replaces gossip's box key under traffic.

use anyhow::{Context as _, Result};
use overlay_control::api::call;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Binaries, HostSpec, Pings, older, run_in, wait_for};
use overlay_tests::{Overlay, can_use, lab_name, with_clock_from};
use overlay_wire::Encapsulation;
use std::fs;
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

fn await_gre(overlay: &Overlay) -> Result<()> {
    for other in ["h2", "h3"] {
        await_encapsulation(overlay, "h1", other, Encapsulation::Gre)?;
        await_encapsulation(overlay, other, "h1", Encapsulation::Gre)?;
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn daily_replacement_loses_no_packet_to_a_new_or_an_older_host() -> Result<()> {
    if !can_use("boxkey", &[("command -v faketime", "faketime")]) {
        return Ok(());
    }
    let older = older::build("0.5.0")?;
    let overlay =
        Overlay::start(&lab_name("boxkey"), Binaries::for_tests()?, &HostSpec::numbered(3), 1, "gre", |_| {})?;
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    // The first flow in the kernel would create this queue, and Linux drops what a device sends at that moment.
    for host in lab.hosts() {
        run_in(host.view(), &["tc", "qdisc", "replace", "dev", "eth0", "clsact"])?;
    }

    lab.stop_daemon("h3")?;
    lab.install("h3", older)?;
    lab.start_daemon("h3")?;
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

    // The older host takes the new key for a restart, and gets WireGuard until the former key is wiped.
    set_clock(&overlay, "+25h")?;
    await_encapsulation(&overlay, "h1", "h3", Encapsulation::Wireguard)?;
    assert_eq!(overlay.peer("h1", "h2")?.encapsulation, Encapsulation::Gre);
    await_gre(&overlay)?;

    for mut pings in streams {
        pings.wait_for_more(100)?;
        let lost = pings.stop()?.lost;
        let drops = ["h1", "h2", "h3"].map(|host| overlay.status(host).map(|status| status.drops).context(host));
        assert!(lost.is_empty(), "{lost:?} were lost: {drops:?}");
    }
    assert_eq!(counts("member-keys"), [restarts[0], restarts[1], restarts[2] + 1]);
    assert_eq!(counts("member-down"), downs);
    Ok(())
}
