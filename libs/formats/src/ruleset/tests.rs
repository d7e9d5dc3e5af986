//! Parses listings from several releases of `nft` and follows packets through them.

use super::*;

const PACKET: PacketPattern<'static> = PacketPattern {
    input: PacketInterface::Named("ov1"),
    output: PacketInterface::Named("overlay0"),
    sources: &[],
    destination: PacketDestination::ForwardedV4,
    ports: 1..=u16::MAX,
    tracking: ConntrackState::Untracked,
};

fn listing(rules: &str) -> String {
    format!(
        "table inet t {{ # progname firewalld\n\tflags owner,persist\n\tset s {{\n\t\ttype ifname\n\t}}\n\tchain f {{ # handle 1\n\
         \t\ttype filter hook forward priority filter + 10; policy drop;\n{rules}\n\t}}\n\tchain open {{\n\t\taccept\n\t}}\n}}\n"
    )
}

#[test]
fn comment_of_a_chain_is_no_rule_and_a_dormant_table_filters_nothing() {
    let table = |flags: &str| {
        format!(
            "table inet mine {{\n{flags}\tchain fw {{\n\t\tcomment \"mine\"\n\
             \t\ttype filter hook forward priority filter; policy accept;\n\t\tdrop comment \"all\"\n\t}}\n}}\n"
        )
    };
    let listing = table("\tflags dormant\n") + &table("");
    let [dormant, active] = &tables(&listing)[..] else { panic!("two tables") };
    assert_eq!(dormant.chains_at("forward").count(), 0);
    let (_, chain) = active.chains_at("forward").next().unwrap();
    assert_eq!(chain.rules, [["drop", "comment", "all"]]);
}

#[test]
fn packet_is_accepted_only_by_rules_that_can_match_it() {
    for (rules, accepted, dropped) in [
        ("", false, true),
        ("oifname \"overlay0\" counter packets 3 bytes 120 accept", true, false),
        ("oifname \"overlay0\" xt match \"comment\" counter accept", true, false),
        ("iifname \"ov*\" goto open", true, false),
        ("iifname \"overlay0\" accept", false, true),
        ("meta nfproto ipv6 accept", false, true),
        ("ct state { established, related } accept\nct status dnat accept", false, true),
        ("ct state untracked accept", true, false),
        ("ip daddr 10.0.0.0/8 accept", true, true),
        ("counter xt target \"REJECT\"\naccept", false, true),
        ("fib saddr . mark . iif oif exists accept", true, true),
        ("ip protocol udp jump {\n\tudp dport 1 drop\n}\niifname \"ov1\" accept", true, true),
        ("jump f", true, true),
    ] {
        let text = listing(rules);
        let verdicts = tables(&text)[0].udp_verdicts("f", &PACKET);
        assert_eq!((verdicts.accepted, verdicts.dropped), (accepted, dropped), "{rules}");
    }
}

#[test]
fn chain_without_a_name_does_not_end_the_one_around_it() {
    let text = listing("jump {\n\tdrop\n}\naccept").replace("policy drop", "policy accept");
    let table = &tables(&text)[0];
    assert_eq!(table.chains["f"].rules, [vec!["jump", "{"], vec!["accept"]]);
    assert!(!table.chains["f"].drops_by_default());
    assert_eq!(table.chains_at("forward").count(), 1);
}

#[test]
fn listing_that_is_cut_anywhere_is_read_without_a_panic() {
    let text = listing("iifname != { \"a\", \"b\"} udp dport 1-2 counter jump open comment \"é {\"");
    for (end, _) in text.char_indices() {
        for table in tables(&text[..end]) {
            let _ = table.udp_verdicts("f", &PACKET);
        }
    }
}
