//! Changes that another program makes to its own firewall.

use std::time::{Duration, Instant};

use super::host::{on_host, sh};
use super::namespaces::REPAIR;
use crate::start;

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn firewall_that_loses_our_rules_is_reported_before_the_periodic_check() {
    on_host(|config| async move {
        sh("nft add table inet theirs");
        sh("nft add chain inet theirs forward '{ type filter hook forward priority 0; policy drop; }'");
        sh("nft add rule inet theirs forward iifname overlay0 accept");
        sh("nft add rule inet theirs forward oifname overlay0 accept");
        let deadline = Instant::now() + REPAIR;
        let (handle, first, thread) = start(config, crate::PlumbingStartMode::Reconcile(Box::default())).await.unwrap();
        assert_eq!(first.problems, []);

        sh("nft flush chain inet theirs forward");
        while !handle.problems().iter().any(|problem| problem.code == "FORWARD_DROPPED") {
            assert!(Instant::now() < deadline, "the closed chain was not reported");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }

        handle.stop().await.unwrap();
        thread.join().unwrap();
    });
}
