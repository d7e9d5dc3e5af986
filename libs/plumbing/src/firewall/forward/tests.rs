//! Forward chains as Docker and firewalld write them.

use overlay_formats::ruleset::tables;

use super::*;

fn problems(ruleset: &str) -> Vec<Problem> {
    super::problems(&tables(ruleset), ForwardingHost::of(&crate::tests::config(std::path::Path::new("/"))))
}

const DOCKER: &str = r#"table ip filter {
	chain DOCKER-USER {
		counter packets 0 bytes 0 return
	}

	chain FORWARD {
		type filter hook forward priority filter; policy drop;
		counter packets 0 bytes 0 jump DOCKER-USER
	}
}
table inet overlay {
	chain forward {
		type filter hook forward priority filter; policy drop;
	}
}
"#;

#[test]
fn docker_drop_policy_is_named_with_its_remedy() {
    let found = problems(DOCKER);
    assert_eq!(found.len(), 1);
    assert!(found[0].next.contains("iptables -A FORWARD -i overlay0"), "{}", found[0].next);
}

#[test]
fn remedy_comes_after_the_owners_rules_and_before_the_one_that_drops_the_rest() {
    let closed = DOCKER.replace("jump DOCKER-USER\n", "jump DOCKER-USER\nip saddr 192.0.2.9 drop\ncounter reject\n");
    assert!(problems(&closed)[0].next.contains("iptables -I FORWARD 3 -i overlay0"));
    let plain = problems(&closed.replace("DOCKER-USER", "mine").replace("ip filter", "ip own"));
    assert!(plain[0].next.contains("nft insert rule ip own FORWARD index 2 iifname overlay0"), "{plain:?}");
}

#[test]
fn accepting_rules_silence_the_problem() {
    let accepted = DOCKER.replace(
        "		counter packets 0 bytes 0 return\n",
        "		iifname \"overlay0\" counter packets 0 bytes 0 accept\n		oifname \"overlay0\" counter packets 0 bytes 0 accept\n",
    );
    assert_eq!(problems(&accepted), []);
    let half = accepted.replace("		oifname \"overlay0\" counter packets 0 bytes 0 accept\n", "");
    assert_eq!(problems(&half).len(), 1);
}

/// As firewalld 1.3 writes it, shortened.
const FIREWALLD: &str = r#"table inet firewalld {
	chain filter_FORWARD {
		type filter hook forward priority filter + 10; policy accept;
		ct state { established, related } accept
		ip6 daddr { ::/96, 2002::/24 } reject with icmpv6 addr-unreachable
		jump filter_FORWARD_POLICIES_pre
		jump filter_FORWARD_ZONES
		reject with icmpx admin-prohibited
	}
	chain filter_FWD_overlayd {
		accept
	}
	chain filter_FWD_policy_overlayd-in {
		accept
	}
	chain filter_FORWARD_POLICIES_pre {
		oifname "overlay0" jump filter_FWD_policy_overlayd-in
	}
	chain filter_FORWARD_ZONES {
		iifname "overlay0" goto filter_FWD_overlayd
		goto filter_FWD_public
	}
}
"#;

#[test]
fn firewalld_that_rejects_what_it_does_not_know_is_named_until_it_has_zone_and_policy() {
    assert_eq!(problems(FIREWALLD), []);
    for line in [
        "		oifname \"overlay0\" jump filter_FWD_policy_overlayd-in\n",
        "		iifname \"overlay0\" goto filter_FWD_overlayd\n",
    ] {
        let found = problems(&FIREWALLD.replace(line, ""));
        assert_eq!(found.len(), 1, "{line}");
        assert_eq!(found[0].next.contains("--add-interface=overlay0"), line.contains("goto"), "{}", found[0].next);
        assert!(!found[0].next.contains("--new-"), "{}", found[0].next);
    }
    let open = FIREWALLD.replace("		reject with icmpx admin-prohibited\n", "").replace("overlay0", "x");
    assert_eq!(problems(&open), [], "a reject with a condition is not an end");
}

#[test]
fn table_that_names_its_program_is_read_too() {
    let owned = FIREWALLD.replace("firewalld {", "firewalld { # progname firewalld");
    let text = format!("table inet overlay {{\n}}\n{owned}");
    assert_eq!(problems(&text), []);
    let found = problems(&text.replace("overlay0", "x"));
    assert!(found.len() == 1 && found[0].next.contains("firewall-cmd"), "{found:?}");
}

#[test]
fn accept_policy_is_no_problem() {
    let open = DOCKER.replace("policy drop", "policy accept");
    assert_eq!(problems(&open), []);
}

#[test]
fn interface_in_another_zone_is_moved_and_the_undo_moves_it_back() {
    let trusted = FIREWALLD.replace("filter_FWD_overlayd", "filter_FWD_trusted").replace("policy_overlayd-in", "x");
    let pairs = firewalld_commands(&tables(&trusted)[0], "overlay0");
    for (made, removed) in [
        ("--new-zone", "--delete-zone"),
        ("--new-policy", "--delete-policy"),
        ("--zone=overlayd --change-interface", "--zone=trusted --change-interface"),
    ] {
        assert!(pairs.iter().any(|(apply, _)| apply.contains(made)), "{made}");
        assert!(pairs.iter().any(|(_, undo)| undo.contains(removed)), "{removed}");
    }
    assert!(pairs.last().is_some_and(|(apply, _)| apply.ends_with("--reload")));
    assert!(pairs.first().is_some_and(|(_, undo)| undo.ends_with("--reload")), "run last");
}

#[test]
fn rules_and_keeper_of_one_table_say_nothing_of_another() {
    let mine = "table inet mine {\n\tchain f {\n\t\ttype filter hook forward priority 0; policy drop;\n\t}\n}\n";
    let found = problems(&format!("{}{FIREWALLD}{mine}", DOCKER.replace("policy drop", "policy accept")));
    assert!(found.len() == 1 && found[0].next.contains("nft add rule inet mine f iifname overlay0"), "{found:?}");
}

/// A table that drops what these rules do not take, and a chain `vet` that admits DNS.
fn dropping_with(rules: &str) -> String {
    let vet = "\tchain vet {\n\t\tudp dport 53 accept\n\t}\n";
    let rules = format!("iifname \"overlay0\" {rules}\n\t\toifname \"overlay0\" {rules}");
    format!(
        "table inet mine {{\n{vet}\tchain f {{\n\t\ttype filter hook forward priority 0; policy drop;\n\t\t{rules}\n\t}}\n}}\n"
    )
}

#[test]
fn rules_that_admit_one_family_or_protocol_are_no_problem() {
    for rules in ["ip saddr 10.42.0.0/16 accept", "meta l4proto tcp accept"] {
        assert_eq!(problems(&dropping_with(rules)), [], "{rules}");
    }
}

#[test]
fn chain_that_picks_among_our_packets_is_no_problem() {
    assert_eq!(problems(&dropping_with("jump vet")), []);
}

#[test]
fn remedy_opens_no_published_port_that_the_chain_closes_on_a_bridge() {
    let advice = |manager: &str, table: &str| {
        problems(&DOCKER.replace("DOCKER-USER", manager).replace("ip filter", table)).remove(0).next
    };
    assert_eq!(
        advice("ufw-before-forward", "ip filter"),
        "as root: ufw route allow in on overlay0 && ufw route allow out on overlay0 from 10.42.1.0/24 && \
         ufw route allow out on overlay0 from fd42:0:0:1::/64"
    );
    for (table, rules) in [
        ("ip filter", ["-o overlay0 -s 10.42.1.0/24 ", "-o overlay0 -m conntrack --ctstate RELATED,ESTABLISHED "]),
        ("ip6 own", ["oifname overlay0 ip6 saddr fd42:0:0:1::/64 ", "oifname overlay0 ct state established,related "]),
    ] {
        let advice = advice("mine", table);
        assert!(rules.iter().all(|rule| advice.contains(rule)) && advice.matches("overlay0").count() == 3, "{advice}");
    }
    assert!(advice("DOCKER-USER", "ip filter").contains("-o overlay0 -m comment"), "Docker opens its own ports");
}

#[test]
fn chain_of_a_family_that_the_overlay_lacks_is_no_problem() {
    let own_prefixes = ["10.42.1.0/24".parse().unwrap()];
    let host = ForwardingHost { table: "overlay", tun: "overlay0", own_prefixes: &own_prefixes, is_node: false };
    let count = |table| super::problems(&tables(&DOCKER.replace("ip filter", table)), host).len();
    assert_eq!(["ip filter", "ip6 filter"].map(count), [1, 0]);
}
