//! The figures of containers in their short form; `cargo lab soak containers` has the full counts, and judges the rates.

use overlay_tests::containers::ROWS;

overlay_tests::figure_tests! {
    // How soon dockerd starts without our daemon is among the faults of `docker`, which have one running.
    // The rows of limits have only rates; `limits` checks their behaviour.
    // The cost on a full host is only a ratio; the plumbing's own tests check how much an attachment changes.
    ROWS, besides ["dockerd", "full", "limits", "packets"];
    containers_attached_at_once_get_their_own_addresses => "add",
    plugins_answer_in_time_without_the_daemon => "absent",
    kills_of_plugin_and_daemon_leave_nothing => "kills",
    faults_get_an_answer_in_time_and_leave_nothing => "faults",
    neighbours_talk_through_the_filter => "neighbours",
    nothing_forged_leaves_a_container => "hostile",
    stream_passes_beside_packets_to_a_slow_host_and_to_one_that_is_cut_off => "slow",
    most_questions_of_a_container_are_answered_beside_the_flood_of_its_neighbour => "shares" quiet "it counts losses beside a flood",
    names_are_answered_beside_floods => "dns" quiet "it counts losses beside a flood",
}
