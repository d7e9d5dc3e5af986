//! The source ports of busy workers.

use anyhow::Result;
use overlay_netns_harness::load::{self, Amount, Content, Server};
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_netns_harness::{nft, wait_for};
use overlay_tests::Overlay;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use super::{assert_none_refused, start};

/// Runs `work` while one verified stream after the other goes from h1 to h2. Each has another port, and so may take another lane.
fn while_streaming(overlay: &Overlay, work: impl FnOnce() -> Result<()>) -> Result<()> {
    let from = overlay.container("h1c1");
    let to = overlay.container("h2c1");
    let server = Server::start(to.view.namespace(), (to.v4, 0).into())?;
    let address = server.address();
    let is_over = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let streams = scope.spawn(|| {
            while !is_over.load(Relaxed) {
                load::send(from.view.namespace(), address, Amount::Time(Duration::from_secs(2)), Content::Verified)?;
            }
            Ok(())
        });
        let outcome = catch_unwind(AssertUnwindSafe(work));
        is_over.store(true, Relaxed);
        outcome.unwrap_or_else(|panic| resume_unwind(panic)).and(streams.join().unwrap())
    })
}

fn await_own_port(overlay: &Overlay) -> Result<()> {
    wait_for("a port of a worker's own", 2 * MAX_WAIT, || overlay.peer("h1", "h2").ok()?.source_ports)?;
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn busy_worker_sends_from_its_own_port_only_while_that_gets_through() -> Result<()> {
    let Some(overlay) = start("lnport") else { return Ok(()) };
    let lab = &overlay.lab;
    let _logs = lab.logs_on_failure();
    let ports = || overlay.peer("h1", "h2").map(|peer| peer.source_ports);

    while_streaming(&overlay, || {
        await_own_port(&overlay)?;
        assert!(overlay.peer("h2", "h1")?.endpoint.unwrap().ends_with(":51821"));

        let chain = "chain f { type filter hook forward priority -1; udp sport != 51821 drop; }";
        nft(lab.switch().namespace(), &format!("table ip ports {{\n{chain}\n}}"))?;
        wait_for("the ports to be given up", MAX_WAIT, || ports().ok()?.is_none().then_some(()))?;
        Ok(())
    })?;
    assert_none_refused(&overlay);
    Ok(())
}
