//! Sessions that live through their rekey, which is due after two minutes (`REKEY_AFTER_TIME` of the WireGuard paper).
//!
//! They run in a lab of their own beside the other tests of this program, so that the two minutes cost little: every
//! program and the kernel once as the initiator and once as the responder, with and without a preshared key. A peer that is
//! silent for longer than the ninety seconds of `REKEY_ATTEMPT_TIME` waits there as well.

use anyhow::Result;
use overlay_netns_harness::{Binaries, Pings, wait_for};
use overlay_tests::{Foreign, Initiations, Program, WireguardDevice, lab_name};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use crate::interop_wireguard::rekey_kernel::Kernel;
use crate::interop_wireguard::{LIMIT, comes_true, foreign, preshared_key};

/// Ten echoes a second, beyond the two minutes.
const PINGS: &str = "-i 0.1 -c 1300 -W 30";
/// No second handshake comes sooner after the first; ends tell its age to a second.
pub(crate) const REKEY: Duration = Duration::from_secs(118);

struct Session {
    name: String,
    device: WireguardDevice,
    we_start: bool,
    pings: Pings,
}

/// What runs.
pub(crate) struct Rekey {
    sessions: Vec<Session>,
    /// It does not know us yet, and we try to reach it.
    silent: WireguardDevice,
    /// The guest, or why this machine cannot have one.
    pub(crate) kernel: Result<Kernel, String>,
    pub(crate) initiations: Initiations,
    pub(crate) started: Instant,
    pub(crate) foreign: Foreign,
}

static RUNNING: OnceLock<Mutex<Result<Rekey>>> = OnceLock::new();

/// Starts the sessions, once.
pub(crate) fn begin() {
    RUNNING.get_or_init(|| Mutex::new(start()));
}

/// The sessions, for one test at a time.
pub(crate) fn running() -> Option<MutexGuard<'static, Result<Rekey>>> {
    drop(foreign("rekey")?);
    Some(RUNNING.get().unwrap().lock().unwrap_or_else(PoisonError::into_inner))
}

fn start() -> Result<Rekey> {
    let foreign = Foreign::with_hosts(&lab_name("rekey"), Binaries::for_tests()?, 7)?;
    // A test that is never run leaves this value in place.
    foreign.lab.remove_at_exit();
    let initiations = Initiations::watch(foreign.lab.host("h1")?.view().namespace())?;
    // The guest boots meanwhile.
    let (kernel, devices) = std::thread::scope(|scope| {
        let booting = scope.spawn(|| Kernel::boot(&foreign, "h7"));
        let devices = devices(&foreign);
        (booting.join().expect("a boot does not panic"), devices)
    });
    let (mut kernel, devices) = (kernel?, devices?);
    let mut sections: String = devices.iter().map(|device| device.section.as_str()).collect();
    if let Ok(kernel) = &mut kernel {
        sections += &kernel.configure(&foreign)?;
    }
    let silent = WireguardDevice::start(&foreign.lab, "h6", Program::WireguardGo, 5)?;
    let keepalive = format!("endpoint = \"{}:51820\"\npersistent_keepalive = 1", silent.underlay);
    sections += &silent.section("h6", &keepalive);
    foreign.reload(&sections)?;
    let started = Instant::now();
    let mut sessions = Vec::new();
    for Planned { name, device, we_start, peer_words, .. } in devices {
        // Not before the guest has booted: `boringtun-cli` dates the first session with a peer of unknown address from the moment
        // that the peer was added, and would end it before our rekey.
        device.set_peer(&foreign.public_key, &peer_words)?;
        let pings = if we_start {
            Pings::start(&foreign.container.view, PINGS, &device.inner_v4())?
        } else {
            Pings::start(&foreign.lab.view(&name)?, PINGS, &foreign.container.v4.to_string())?
        };
        sessions.push(Session { name, device, we_start, pings });
    }
    for session in &sessions {
        let what = format!("the first handshake of {}", session.name);
        wait_for(&what, LIMIT, || session.device.handshake_age())?;
    }
    if let Ok(kernel) = &mut kernel {
        kernel.begin(&foreign)?;
    }
    Ok(Rekey { sessions, silent, kernel, initiations, started, foreign })
}

/// A program that runs, its session still to be started.
struct Planned {
    name: String,
    device: WireguardDevice,
    we_start: bool,
    section: String,
    /// The arguments of `wg set` for our daemon.
    peer_words: String,
}

fn devices(foreign: &Foreign) -> Result<Vec<Planned>> {
    let mut devices = Vec::new();
    for (number, (program, we_start)) in (1u8..).zip([
        (Program::WireguardGo, true),
        (Program::WireguardGo, false),
        (Program::BoringtunCli, true),
        (Program::BoringtunCli, false),
    ]) {
        let name = format!("h{}", number + 1);
        let device = WireguardDevice::start(&foreign.lab, &name, program, number)?;
        let (mut ours, mut theirs) = (String::new(), String::new());
        if we_start {
            ours = format!("endpoint = \"{}:51820\"\n", device.underlay);
        } else {
            theirs = "endpoint 192.0.2.1:51821".to_owned();
        }
        // Both initiators with one, both responders without.
        if we_start {
            let (our_file, their_file) = preshared_key(foreign, &name, &name);
            ours += &format!("preshared_key_file = \"{our_file}\"\n");
            theirs += &format!(" preshared-key {their_file}");
        }
        let section = device.section(&name, &ours);
        devices.push(Planned { name, device, we_start, section, peer_words: theirs });
    }
    Ok(devices)
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn sessions_outlive_their_rekey_without_a_lost_packet() {
    let Some(mut running) = running() else { return };
    let Rekey { sessions, initiations, started, foreign, .. } = running.as_mut().unwrap();
    let sessions = std::mem::take(sessions);
    let _logs = foreign.lab.logs_on_failure();
    let h1 = IpAddr::V4(foreign.lab.host("h1").unwrap().underlay_v4());
    let mut ended = Vec::new();
    for session in sessions {
        let report = session.pings.finish().unwrap();
        let Session { name, device, we_start, .. } = session;
        let what = format!("{name}: {}, {}", device.program.name(), if we_start { "we start" } else { "they start" });
        assert_eq!(report.sent, 1300, "{what}: {}", report.text);
        assert!(report.is_lossless(), "{what}: echoes {:?} were lost", report.lost);
        let theirs = device.handshake_age().unwrap();
        let ours = Duration::from_millis(foreign.peer(&name).unwrap().handshake_age_ms.unwrap());
        for age in [theirs, ours] {
            assert!(age + REKEY < started.elapsed(), "{what}: the last handshake is {age:?} old");
        }
        ended.push((what, device, we_start));
    }
    for (what, device, we_start) in &ended {
        let ours = SocketAddr::new(h1, 51821);
        let theirs = SocketAddr::new(device.underlay.into(), 51820);
        let (starter, other) = if *we_start { (ours, theirs) } else { (theirs, ours) };
        assert!(initiations.count(starter, other) >= 2, "{what}: {initiations:?}");
        let turned = initiations.count(other, starter);
        assert_eq!(turned, 0, "{what}: the side that started the first session starts the next");
        comes_true("an echo over the new session", || foreign.reaches(&device.inner_v4()));
    }
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn silent_peer_with_keepalive_is_tried_for_ever() {
    let Some(running) = running() else { return };
    let Rekey { silent, started, foreign, .. } = running.as_ref().unwrap();
    let _logs = foreign.lab.logs_on_failure();
    let given_up = Duration::from_secs(100);
    // Nothing shows that a handshake was given up, so its time has to pass.
    std::thread::sleep(given_up.saturating_sub(started.elapsed()));
    assert_eq!(silent.handshake_age(), None);
    // It learns of us without our address: only we can begin.
    silent.set_peer(&foreign.public_key, "").unwrap();
    comes_true("a handshake without traffic", || silent.handshake_age().is_some());
}
