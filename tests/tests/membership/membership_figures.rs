//! The figures of membership in their short form; `cargo lab soak membership` has the full counts, and judges the rates.

use overlay_tests::membership::ROWS;

overlay_tests::figure_tests! {
    ROWS, besides ["aes-flood", "aes-canary", "shadow"];
    revoked_member_is_cut_off_everywhere => "revocation",
    token_used_a_hundred_times_at_once_admits_one_host => "token",
    forged_announcements_change_no_route_and_are_shown => "forged",
    inner_source_of_another_owner_is_not_delivered => "spoofed",
    garbage_is_dropped_without_an_answer_and_memory_stays_flat => "garbage",
    handshake_flood_starves_neither_a_flow_nor_a_join => "flood" quiet "it counts losses beside a flood",
    packets_repeated_and_out_of_order_arrive_once => "replay",
    no_inner_packet_is_on_the_underlay => "canary",
    daemons_killed_at_random_instants_lose_nothing => "kills",
    all_hosts_started_at_once_find_each_other => "restart",
    aes_packets_repeated_and_out_of_order_arrive_once => "aes-replay",
}
