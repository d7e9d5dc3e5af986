//! The figures of services in their short form; `cargo lab soak services` has the full counts, and judges the rates.

use overlay_tests::services::ROWS;

overlay_tests::figure_tests! {
    // The row of speed has only ratios; `services` sends a stream through a service's address.
    ROWS, besides ["speed"];
    instance_is_known_everywhere_at_once => "registration",
    killed_instance_fails_no_connect => "killed",
    silent_instance_delays_few_connects => "silent",
    lost_host_gets_no_connections_until_it_is_back => "host",
    rolling_drain_fails_nothing => "drain",
    connections_are_spread_as_promised => "balance",
    hosts_choose_alike => "maglev",
    watchers_are_told_at_once_and_cost_little => "watch",
    thousands_of_instances_are_known_in_time => "many",
}
