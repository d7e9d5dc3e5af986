//! AddressPools and EgressAddresses on their way to the daemon.

use super::*;
use crate::edge::{EGRESS_ADDRESSES, POOLS};
use crate::policies::tests::{address_pool, egress_address, pod};

impl Bed {
    fn has_egress(&self) -> bool {
        self.daemon.get().tables.cluster.is_some_and(|cluster| cluster.egress.contains_key("mail"))
    }
}

#[tokio::test]
async fn first_tables_wait_for_the_egress_addresses() {
    let bed = Bed::new().await;
    bed.api.put(EGRESS_ADDRESSES, egress_address("mail", "192.0.2.9"));
    bed.api.fail(EGRESS_ADDRESSES, Some(Fault::Stall));
    bed.run(async {
        bed.until("several checks", || bed.daemon.get().checks > 1).await;
        assert_eq!(bed.daemon.get().sessions, 0);
        bed.api.fail(EGRESS_ADDRESSES, None);
        bed.until_endpoint("10.42.0.5").await;
        assert!(bed.has_egress());
    })
    .await;
}

#[tokio::test]
async fn new_pod_waits_for_an_older_egress_address() {
    let bed = Bed::new().await;
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.freeze(EGRESS_ADDRESSES);
        bed.api.put(EGRESS_ADDRESSES, egress_address("mail", "192.0.2.9"));
        bed.api.put("pods", pod("a"));
        bed.until_pod("a").await;
        assert!(bed.has_egress());
    })
    .await;
}

#[tokio::test]
async fn missing_definitions_hold_back_neither_the_tables_nor_new_pods() {
    let bed = Bed::new().await;
    [POOLS, EGRESS_ADDRESSES].into_iter().for_each(|kind| bed.api.fail(kind, Some(Fault::Status(404))));
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.put("pods", pod("a"));
        bed.until_pod("a").await;
    })
    .await;
    assert_eq!(bed.state.problems.all(), []);
}

#[tokio::test]
async fn ranges_follow_the_pools() {
    let bed = Bed::new().await;
    let count = || bed.daemon.get().tables.cluster.map(|cluster| cluster.balancer_ranges.len());
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.put(POOLS, address_pool("lan", "192.0.2.80/28"));
        bed.until("the range", || count() == Some(1)).await;
        bed.api.remove(POOLS, "lan");
        bed.until("no range", || count() == Some(0)).await;
    })
    .await;
}
