//! Short forms of the simulation; the full ones are `cargo lab soak sim` and its parts. A failure prints its seed and replays.

use overlay_tests::sim::{Outcome, Request, run};

fn request(nodes: usize, loss_percent: f64, seed: u64) -> Request {
    Request { nodes, loss: loss_percent / 100.0, seed, runs: None, minutes: None }
}

/// Runs a scenario; a broken invariant fails the test with seed, time and trace.
fn outcome(scenario: &str, request: Request) -> Outcome {
    println!("{scenario}: {request:?}");
    match run(scenario, &request).expect("a scenario of this name") {
        Ok(outcome) => {
            println!("{outcome}");
            outcome
        }
        Err(violation) => panic!("{violation}"),
    }
}

fn hold(scenario: &str, request: Request) -> Outcome {
    let outcome = outcome(scenario, request);
    assert!(outcome.held(), "{outcome}");
    outcome
}

fn value(outcome: &Outcome, what: &str) -> f64 {
    outcome.rows.iter().find(|row| row.what.starts_with(what)).map(|row| row.value).expect("a row of this name")
}

#[test]
fn same_seed_gives_the_same_run_byte_for_byte() {
    let chaos = |seed| outcome("chaos", Request { minutes: Some(1.0), ..request(16, 10.0, seed) });
    let (first, second) = (chaos(7), chaos(7));
    assert_eq!(first.fingerprint, second.fingerprint);
    assert_eq!(first.to_string(), second.to_string());
    assert_ne!(first.fingerprint, chaos(8).fingerprint, "the fingerprint tells runs apart");
}

#[test]
fn route_change_is_known_to_all_in_time() {
    hold("convergence", Request { runs: Some(10), ..request(100, 10.0, 1) });
    hold("convergence", Request { runs: Some(10), ..request(60, 30.0, 2) });
}

#[test]
fn nobody_is_given_up_because_of_a_liar_and_a_half_connected_host() {
    let outcome = hold("false-deaths", Request { minutes: Some(4.0), ..request(40, 10.0, 1) });
    // The controls: the half-connected host is given up, and the liar did lie.
    assert!(value(&outcome, "verdicts about the half-connected host") >= 38.0);
    assert!(value(&outcome, "claims of the liar refused") > 0.0);
}

#[test]
fn death_is_known_to_all_in_time() {
    hold("true-death", Request { runs: Some(5), ..request(60, 10.0, 1) });
}

#[test]
fn halves_of_a_partition_are_one_again_in_time() {
    let outcome = hold("partition-heal", Request { runs: Some(1), ..request(50, 10.0, 1) });
    // The control: while apart, each gave up the other half.
    assert!(value(&outcome, "members given up per host") >= 15.0);
}

#[test]
fn revoked_hosts_are_gone_everywhere_in_time() {
    let outcome = hold("revocation", Request { runs: Some(10), ..request(60, 30.0, 1) });
    // The control: before, everybody gave everybody a subnet.
    assert_eq!(value(&outcome, "prefixes with an owner before"), 60.0);
    assert_eq!(value(&outcome, "revocations"), 10.0);
}

#[test]
fn authority_outlasts_a_member_with_stolen_keys_whatever_the_faults() {
    let outcome = hold("authority", Request { runs: Some(6), ..request(7, 10.0, 1) });
    // The control: every part took place, and both thefts reached their targets.
    for part in ["joins", "renewals", "crashes", "records of a retired key", "hosts taken by the thief"] {
        assert!(value(&outcome, part) >= 6.0, "{outcome}");
    }
}

#[test]
fn hosts_behind_nats_all_talk_and_outlast_a_relay() {
    let outcome = hold("reach", request(24, 5.0, 1));
    // The control: relays were needed, and the one that died was in use.
    assert!(value(&outcome, "paths through a relay") > 150.0 && value(&outcome, "paths through the relay that") > 5.0);
}

#[test]
fn idle_cluster_is_quiet() {
    let outcome = hold("idle", Request { minutes: Some(1.0), ..request(60, 0.0, 1) });
    assert!(value(&outcome, "datagrams per host") > 4.0, "it still probes");
}

#[test]
fn whole_cluster_starts_cold_and_after_a_common_death() {
    hold("cold-start", request(50, 10.0, 1));
    hold("restart-all", request(50, 10.0, 2));
}

#[test]
fn no_invariant_breaks_whatever_the_faults() {
    for seed in 1..=8 {
        hold("chaos", Request { minutes: Some(2.0), ..request(24, 10.0, seed) });
    }
}

#[test]
fn both_ends_agree_on_an_encapsulation_that_both_allow() {
    for seed in 1..=3 {
        let outcome = hold("encapsulation", request(6, 20.0, seed));
        // The control: every encapsulation was in use.
        for kind in ["wireguard", "gre", "ipip"] {
            assert!(value(&outcome, &format!("paths over {kind}")) > 0.0, "{outcome}");
        }
    }
}

#[test]
fn contested_key_ends_with_one_holder() {
    for seed in 1..=3 {
        let outcome = hold("contested-key", request(6, 20.0, seed));
        // The control: each of the four thefts was seen by at least three hosts.
        assert!(value(&outcome, "tunnels refused to a thief") >= 12.0, "{outcome}");
    }
}

#[test]
fn all_hosts_end_with_the_same_catalogue() {
    for seed in 1..=3 {
        let outcome = hold("catalogue", request(6, 20.0, seed));
        // The control: hosts stored copies for each other.
        assert!(value(&outcome, "copies of definitions") > 0.0, "{outcome}");
    }
}

#[test]
fn each_edge_address_ends_with_one_announcer_that_all_hosts_use() {
    for seed in 1..=2 {
        let outcome = hold("edge", request(5, 10.0, seed));
        assert!(value(&outcome, "addresses announced") > 4.0 && value(&outcome, "containers with a gateway") > 4.0);
    }
}

#[test]
fn gates_admit_only_what_their_policies_allow() {
    for seed in 1..=2 {
        let outcome = hold("network-policies", request(5, 20.0, seed));
        assert!(value(&outcome, "flows admitted") > 10.0 && value(&outcome, "flows denied") > 10.0);
    }
}

#[test]
fn proxies_end_with_current_tables_whatever_the_faults() {
    let outcome = hold("proxies", Request { runs: Some(3), ..request(5, 10.0, 1) });
    // The control: while apart, the sides gave a name to different services.
    assert!(value(&outcome, "partitions with two owners") > 0.0, "{outcome}");
}

#[test]
fn proxies_with_the_same_seed_give_the_same_run() {
    let fingerprint = || outcome("proxies", Request { runs: Some(1), ..request(4, 10.0, 3) }).fingerprint;
    assert_eq!(fingerprint(), fingerprint());
}

#[test]
fn exposure_agrees_with_the_filters_of_all_hosts() {
    let outcome = outcome("exposure", Request { runs: Some(12), ..request(6, 0.0, 1) });
    for fault in ["sites and ports without a row", "flows that are listed otherwise"] {
        assert!(value(&outcome, fault) == 0.0, "{outcome}");
    }
    // The control: the rules make a difference.
    for case in ["flows that the filters pass", "flows that the filters refuse", "ways that open", "ways that close"] {
        assert!(value(&outcome, case) > 0.0, "{outcome}");
    }
}

#[test]
fn definitions_keep_their_contract_whatever_the_faults() {
    let outcome = hold("definitions", Request { runs: Some(24), ..request(6, 10.0, 1) });

    // The control: the faults have met the commands.
    for case in ["retries", "commands refused", "commands ended", "commands that named", "commands that accepted"] {
        assert!(value(&outcome, case) > 0.0, "{outcome}");
    }
}

#[test]
fn pipelines_leave_only_what_was_confirmed() {
    let outcome = hold("pipelines", Request { runs: Some(4), ..request(6, 10.0, 1) });

    // The control: trials have met each other, and some were too late.
    for case in ["trials on top", "confirmations that succeeded", "confirmations that failed"] {
        assert!(value(&outcome, case) > 0.0, "{outcome}");
    }
}

#[test]
fn definitions_with_the_same_seed_give_the_same_run() {
    let fingerprint = || outcome("definitions", request(6, 10.0, 3)).fingerprint;
    assert_eq!(fingerprint(), fingerprint());
}

#[test]
fn nodes_have_the_labels_that_they_need_while_pods_come_and_go() {
    for scenario in ["pods", "pods-no-rules"] {
        let outcome = hold(scenario, Request { runs: Some(20), minutes: Some(0.5), ..request(40, 5.0, 1) });
        // At this size records could stay below the limit too, but not near the cost of an idle cluster.
        assert!(value(&outcome, "sent and received per node, mean") < 10.0);
        assert!(value(&outcome, "flows opened") > 500.0);
    }
}

#[test]
fn subscription_to_labels_outlasts_cuts_and_restarts() {
    hold("pod-labels", request(32, 10.0, 1));
    // The control: a smaller cluster tells every member of every pod.
    let small = outcome("pod-labels", request(8, 10.0, 1));
    assert!(value(&small, "others have heard nothing") > 20.0);
}
