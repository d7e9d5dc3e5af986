//! The agent's loop between a mock API server and a mock daemon.

mod edge;
mod mock_api;
mod mock_daemon;
mod policies;

use std::time::{Duration, Instant};

use serde_json::json;

use self::mock_api::{Fault, MockApi};
use self::mock_daemon::MockDaemon;
use super::*;
use crate::tables::tests::{balanced, cidr, node, service, slice};

struct Bed {
    api: MockApi,
    daemon: MockDaemon,
    state: AgentState,
}

impl Bed {
    /// A cluster with the Service `shop/web` and one endpoint.
    async fn new() -> Self {
        let api = MockApi::start().await;
        api.put("servicecidrs", cidr("10.96.0.0/16"));
        api.put("services", service("web", "10.96.0.5"));
        api.put("endpointslices", slice("web", &["10.42.0.5"]));
        Self {
            api,
            daemon: MockDaemon::start(),
            state: AgentState { node_name: "n1".to_owned(), ..AgentState::default() },
        }
    }

    /// Runs the agent for as long as the test takes.
    async fn run(&self, test: impl Future<Output = ()>) {
        let settings = EnvSettings { socket: self.daemon.socket(), ..EnvSettings::of_node("n1") };
        let watcher = ApiWatcher::new(self.api.client(), self.state.problems.clone());
        tokio::select! {
            never = supply(&settings, &watcher, &self.state) => match never {},
            () = test => {}
        }
    }

    async fn until(&self, what: &str, condition: impl Fn() -> bool) {
        let deadline = Instant::now() + Duration::from_secs(30);
        while !condition() {
            assert!(Instant::now() < deadline, "not seen: {what}; problems: {:?}", self.state.problems.all());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    async fn until_endpoint(&self, address: &str) {
        let first = || json!(self.daemon.get().tables)["slices"]["shop/web-1"]["endpoints"][0]["address"].clone();
        self.until(address, || first() == address).await;
    }

    async fn until_problem(&self, expected: &str) {
        self.until(expected, || self.daemon.get().problems.iter().any(|problem| problem.what.contains(expected))).await;
    }

    async fn until_no_problem(&self) {
        self.until("no problem", || self.daemon.get().problems.is_empty()).await;
    }

    fn is_ready(&self) -> bool {
        readiness::check_has_tables(&self.state.daemon.borrow(), &[]).is_ok()
    }
}

#[tokio::test]
async fn changes_follow_the_whole_tables_as_differences() {
    let bed = Bed::new().await;
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.api.put("services", json!({"metadata": {"namespace": "shop", "name": "bad"}, "spec": 7}));
        for last in 6..=50 {
            bed.api.put("endpointslices", slice("web", &[&format!("10.42.0.{last}")]));
        }
        bed.api.put("services", service("db", "10.96.0.6"));
        bed.until_endpoint("10.42.0.50").await;
        bed.until("the Service after the bad one", || bed.daemon.get().tables.services.len() == 2).await;
        bed.until_problem("Service shop/bad is left out").await;
        let daemon = bed.daemon.get();
        assert_eq!((daemon.sessions, bed.api.lists("services")), (1, 1));
        assert!(daemon.position.unwrap().number < 20, "changes that queue up are joined");
    })
    .await;
}

#[tokio::test]
async fn node_ports_reach_the_daemon_and_follow_the_address_of_the_node() {
    let bed = Bed::new().await;
    bed.api.put("services", balanced("web", "10.96.0.5", 32_000));
    let tables = || json!(bed.daemon.get().tables);
    bed.run(async {
        for address in ["192.0.2.1", "192.0.2.2"] {
            bed.api.put("nodes", node(address));
            bed.until(address, || tables()["cluster"]["node_port_ranges"] == json!([format!("{address}/32")])).await;
        }
    })
    .await;
    assert_eq!(tables()["services"]["shop/web"]["external"]["node_ports"][0]["port"], 30_080);
}

#[tokio::test]
async fn restarted_daemon_gets_the_whole_tables_even_while_the_api_server_is_away() {
    let bed = Bed::new().await;
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        // Noticed by a refused difference.
        bed.daemon.restart();
        bed.api.put("endpointslices", slice("web", &["10.42.0.6"]));
        bed.until_endpoint("10.42.0.6").await;
        // Noticed by asking.
        bed.api.fail("", Some(Fault::Hangup));
        bed.until_problem("unreachable").await;
        bed.daemon.restart();
        bed.until_endpoint("10.42.0.6").await;
        bed.until_problem("unreachable").await;
        assert_eq!(bed.daemon.get().sessions, 3);
    })
    .await;
}

#[tokio::test]
async fn failures_are_reported_leave_the_tables_alone_and_end_by_themselves() {
    let bed = Bed::new().await;
    let failures = [
        (Fault::Status(403), "no permission to watch EndpointSlices"),
        (Fault::WatchStatus(403), "no permission to watch EndpointSlices"),
        (Fault::Status(401), "does not accept this pod's token"),
        (Fault::Status(503), "failing or overloaded"),
        (Fault::Hangup, "unreachable"),
    ];
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        for (last, (fault, expected)) in (6..).zip(failures) {
            let (before, address) = (bed.daemon.get().tables, format!("10.42.0.{last}"));
            bed.api.fail("endpointslices", Some(fault));
            bed.until_problem(expected).await;
            assert!(bed.daemon.get().tables == before && bed.is_ready());
            bed.api.put("endpointslices", slice("web", &[&address]));
            bed.api.fail("endpointslices", None);
            bed.until_endpoint(&address).await;
            bed.until_no_problem().await;
        }
    })
    .await;
}

#[tokio::test]
async fn list_after_gone_counts_only_once_its_last_page_has_arrived() {
    let bed = Bed::new().await;
    bed.api.put("services", service("a", "10.96.0.6"));
    bed.api.put("services", service("b", "10.96.0.7"));
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        let before = bed.daemon.get().position;
        bed.api.fail("services", Some(Fault::LaterPages(410)));
        bed.api.remove_and_compact("services", "a");
        bed.until("two broken lists", || bed.api.lists("services") > 3).await;
        assert_eq!((bed.daemon.get().position, bed.state.problems.all()), (before, vec![]));
        bed.api.fail("services", None);
        bed.until("the deletion", || bed.daemon.get().tables.services.keys().eq(["shop/b", "shop/web"])).await;
        assert_eq!(bed.daemon.get().position.unwrap().number, before.unwrap().number + 1);
    })
    .await;
}

impl Bed {
    /// Lets the API server go away and come back, with something done to it meanwhile. Returns how many lists that has caused.
    async fn lists_after_outage(&self, meanwhile: impl FnOnce(), endpoint: &str) -> usize {
        self.until_endpoint("10.42.0.5").await;
        self.until("all watches", || self.api.watches() >= 10).await;
        let before = self.api.all_lists();
        self.api.fail("", Some(Fault::Hangup));
        self.until_problem("unreachable").await;
        meanwhile();
        self.api.fail("", None);
        self.until_endpoint(endpoint).await;
        self.until_no_problem().await;
        self.api.all_lists() - before
    }
}

#[tokio::test]
async fn watches_resume_after_an_outage_with_one_small_list_for_all() {
    let bed = Bed::new().await;
    let change = || bed.api.put("endpointslices", slice("web", &["10.42.0.6"]));
    bed.run(async { assert_eq!(bed.lists_after_outage(change, "10.42.0.6").await, 1) }).await;
}

#[tokio::test]
async fn server_that_has_restarted_streams_its_objects_instead_of_listing_them() {
    let bed = Bed::new().await;
    bed.api.offer_streams();
    let change = || {
        bed.api.put("endpointslices", slice("web", &["10.42.0.6"]));
        bed.api.compact_all();
    };
    bed.run(async { assert!(bed.lists_after_outage(change, "10.42.0.6").await <= 1) }).await;
}

#[tokio::test]
async fn server_that_was_restored_from_a_backup_is_listed_again() {
    let bed = Bed::new().await;
    let restore = || {
        bed.api.erase();
        bed.api.put("endpointslices", slice("web", &["10.42.0.4"]));
    };
    bed.run(async { assert!(bed.lists_after_outage(restore, "10.42.0.4").await > 2) }).await;
}

#[tokio::test]
async fn request_is_not_repeated_before_retry_after() {
    let bed = Bed::new().await;
    bed.api.fail("services", Some(Fault::Status(429)));
    let start = Instant::now();
    bed.run(bed.until("the second request", || bed.api.requests("services") > 1)).await;
    assert!(start.elapsed() >= Duration::from_secs(mock_api::RETRY_AFTER_S));
}

#[tokio::test]
async fn slow_list_holds_back_the_first_tables() {
    let bed = Bed::new().await;
    bed.api.fail("endpointslices", Some(Fault::Stall));
    bed.run(async {
        bed.until("several checks", || bed.daemon.get().checks > 1).await;
        assert!(bed.daemon.get().sessions == 0 && !bed.is_ready());
        bed.api.fail("endpointslices", None);
        bed.until("readiness", || bed.is_ready()).await;
        assert_eq!(bed.daemon.get().tables.slices.len(), 1);
    })
    .await;
}

#[tokio::test]
async fn server_without_service_cidrs_gives_single_addresses() {
    let bed = Bed::new().await;
    bed.api.fail("servicecidrs", Some(Fault::Status(404)));
    bed.run(bed.until_endpoint("10.42.0.5")).await;
    assert_eq!(json!(bed.daemon.get().tables.cluster), json!({"service_ranges": ["10.96.0.5/32"]}));
    assert_eq!(bed.state.problems.all(), []);
}

#[tokio::test]
async fn lasting_problem_gets_events_on_the_node() {
    let bed = Bed::new().await;
    bed.api.fail("networkpolicies", Some(Fault::WatchStatus(403)));
    bed.run(async {
        bed.until_endpoint("10.42.0.5").await;
        bed.until("the warning", || bed.api.events().len() == 1).await;
        bed.api.fail("networkpolicies", None);
        bed.until("its end", || bed.api.events().len() == 2).await;
    })
    .await;
    let seen: Vec<_> =
        bed.api.events().iter().map(|it| json!([it["involvedObject"]["name"], it["type"], it["reason"]])).collect();
    assert_eq!(
        json!(seen),
        json!([["n1", "Warning", "OverlayKubernetesApi"], ["n1", "Normal", "OverlayKubernetesApiEnded"]])
    );
}
