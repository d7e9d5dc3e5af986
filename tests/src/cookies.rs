//! Load that makes a WireGuard responder ask for cookies, and the handshakes that answer with one.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, wait_for};
use std::net::SocketAddr;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::outer::{Outer, wireguard_kind};
use crate::traffic::Capture;

const FLOOD: &str = include_str!("flood.py");
/// How long a flood lasts, unless it is ended; longer than everything that is waited for below.
const SECONDS: &str = "300";

/// Forged initiations from a host to a WireGuard port, until this is dropped.
#[derive(Debug)]
pub struct Flood {
    sender: Child,
    /// The process that is stopped during each burst.
    held: Option<u32>,
}

/// The rhythm of a flood.
#[derive(Debug, Clone, Copy)]
pub struct Bursts {
    /// Initiations in one burst.
    pub size: u32,
    /// Seconds between two bursts.
    pub pause: f32,
    /// A process that is stopped during each burst, so that it finds the whole burst waiting. Its queue then fills however
    /// slow the sender is.
    pub held: Option<u32>,
}

impl Bursts {
    /// 1,000 initiations a second, for a responder that judges its load by their rate.
    pub const STEADY: Bursts = Bursts { size: 20, pause: 0.02, held: None };
}

impl Flood {
    /// Sends to the holder of a public key.
    pub fn start(lab: &Lab, from: &str, key: &str, to: SocketAddr, bursts: Bursts) -> Result<Flood> {
        let Bursts { size, pause, held } = bursts;
        let mut command = lab.command(from, &["/usr/bin/python3", "-c", FLOOD, key])?;
        command.args([to.ip().to_string(), to.port().to_string(), SECONDS.to_owned()]);
        command.args([size.to_string(), pause.to_string()]).args(held.map(|process| process.to_string()));
        let sender = command.stdin(Stdio::null()).spawn().context("the flood could not be started")?;
        Ok(Flood { sender, held })
    }

    fn runs(&mut self) -> bool {
        matches!(self.sender.try_wait(), Ok(None))
    }
}

impl Drop for Flood {
    fn drop(&mut self) {
        let _ = self.sender.kill();
        let _ = self.sender.wait();
        if let Some(process) = self.held {
            // SAFETY: the call takes no pointer.
            unsafe { libc::kill(process.cast_signed(), libc::SIGCONT) };
        }
    }
}

/// Watches the two steps of a handshake by cookie: the reply with it (type 3), and an initiation that carries its proof.
#[derive(Debug)]
pub struct Cookies {
    replied: Arc<AtomicBool>,
    proved: Arc<AtomicBool>,
    capture: Capture,
}

impl Cookies {
    /// Watches the traffic between two ends in a namespace.
    pub fn watch(namespace: &str, initiator: SocketAddr, responder: SocketAddr) -> Result<Cookies> {
        let (replied, proved) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicBool::new(false)));
        let seen = (replied.clone(), proved.clone());
        let capture = Capture::start(namespace, move |frame| {
            let Some(outer) = Outer::parse(frame) else { return false };
            let Some((from, to, content)) = outer.udp() else { return false };
            let ends = (SocketAddr::new(outer.source, from), SocketAddr::new(outer.target, to));
            let reply = ends == (responder, initiator) && wireguard_kind(content) == Some(3);
            // The second MAC, which only a cookie gives, ends an initiation.
            let proof = ends == (initiator, responder)
                && wireguard_kind(content) == Some(1)
                && content.get(132..148).is_some_and(|mac| mac.iter().any(|byte| *byte != 0));
            seen.0.fetch_or(reply, Ordering::Relaxed);
            seen.1.fetch_or(proof, Ordering::Relaxed);
            reply || proof
        })?;
        Ok(Cookies { replied, proved, capture })
    }

    /// Waits for an echo through a handshake by cookie, then ends flood and capture.
    ///
    /// `begin` makes both ends forget their session. Not every initiation meets the load, so it is called again after an echo that
    /// came without a cookie. It is never called after silence, which would cut off a slow handshake.
    pub fn expect_handshake(self, mut flood: Flood, begin: impl Fn(), echoes: impl Fn() -> bool) -> Result<()> {
        begin();
        let came = wait_for("an echo through a handshake by cookie", 4 * MAX_WAIT, || {
            let is_proved = echoes().then(|| self.proved.load(Ordering::Relaxed))?;
            if !is_proved {
                begin();
            }
            is_proved.then_some(())
        });
        let running = flood.runs();
        drop(flood);
        let (found, replied) = (self.capture.finish(), self.replied.load(Ordering::Relaxed));
        came.with_context(|| format!("a cookie was sent: {replied}; {found:?}"))?;
        ensure!(replied, "the proof came without a cookie: {found:?}");
        ensure!(running, "the flood ended before the handshake");
        Ok(())
    }
}
