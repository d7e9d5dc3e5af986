//! A relay between a daemon and its successor, which makes a hand-over go wrong at a chosen message.

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{Lab, wait_for};
use std::io::{BufRead as _, BufReader};
use std::process::{Child, Stdio};

/// The relay's process. It serves one successor. `relay.py` lists the actions.
#[derive(Debug)]
pub struct Relay(Child);

impl Relay {
    /// Takes the place of a host's socket for successors. `step` is a message and the number of its occurrence, as in `state:2`.
    pub fn start(lab: &Lab, host: &str, action: &str, step: &str) -> Result<Relay> {
        let words = ["python3", "-c", include_str!("relay.py"), "/run/overlay/overlayd.next", action, step];
        let mut relay = Relay(lab.command(host, &words)?.stdout(Stdio::piped()).spawn()?);
        let mut line = String::new();
        BufReader::new(relay.0.stdout.as_mut().context("no output")?).read_line(&mut line)?;
        ensure!(line == "listening\n", "the relay did not start");
        Ok(relay)
    }

    /// Runs a successor through a relay that makes it fail. Returns the cause that the old daemon's `status` then shows.
    pub fn fail(lab: &Lab, host: &str, action: &str, step: &str) -> Result<String> {
        let mut relay = Relay::start(lab, host, action, step)?;
        let mut successor = lab.spawn_successor(host, &[])?;
        wait_for("the relay to end", MAX_WAIT * 2, || relay.0.try_wait().transpose())?.0?;
        let (ended, _) = wait_for("the successor to end", MAX_WAIT, || successor.try_wait().transpose())?;
        ensure!(!ended?.success(), "the successor ended well at {step}");
        let old = lab.daemon_pid(host)?.cast_unsigned();
        let is_back = || lab.upgrade_status(host).ok().filter(|it| it.pid == old && !it.is_under_way)?.failure;
        wait_for(&format!("the old daemon to carry on after {action} at {step}"), MAX_WAIT, is_back)?;
        lab.wait_ready(MAX_WAIT)?;
        let fallback = lab.status(host)?.fallbacks.into_iter().find(|it| it.code == "TAKE_OVER_FAILED");
        Ok(fallback.context("`status` does not show the failure")?.why)
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}
