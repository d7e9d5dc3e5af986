//! The decision on a query.

use super::*;
use crate::policy::RecordedFilter;
use crate::testing::{identities, ip, policy_with};

const AGENT: [&str; 2] = ["10.42.1.5", "fd42:0:0:1::5"];
const DOMAIN: &str = "allow tcp/443 from role=agent to domain:a.test\n";
const CLOSED: &str = "deny any from role=agent to any\n";
const ROUTES: &str = "deny any from role=agent to 0.0.0.0/0\ndeny any from role=agent to ::/0\n";
const LAN: &str = "allow tcp/445 from role=agent to 192.168.1.9\n";
const CLOCK: &str = "allow udp/123 from role=agent to any\n";

fn verdict(rules: &str, query: NameQuery<'_>) -> QueryVerdict {
    let addresses = AGENT.map(ip);
    policy_with(rules, identities(&AGENT.map(|it| (it, "role=agent"))))
        .judge_query(&NameQuery { addresses: &addresses, ..query })
}

fn query(name: &str) -> NameQuery<'_> {
    NameQuery { addresses: &[], name, alias: None, is_of_cluster: false, has_engine: false }
}

#[test]
fn container_that_can_reach_nothing_by_an_outside_name_gets_no_answers() {
    let database = "allow tcp/5432 from role=agent to role=db\n";
    for (rules, is_refused) in [
        (&[DOMAIN, CLOSED][..], true),
        (&[CLOSED], true),
        (&[database, CLOSED], true),
        (&[DOMAIN, ROUTES], true),
        (&[ROUTES], true),
        (&[DOMAIN, LAN, CLOSED], true),
        (&[LAN, CLOSED, "deny any from any to domain:*"], true),
        // These leave lookups open.
        (&["default deny"], false),
        (&[DOMAIN, CLOCK, CLOSED], false),
        (&[LAN, CLOSED], false),
        (&["allow tcp/443 from any to proxy=edge\n", CLOSED], false),
        (&[DOMAIN, LAN, ROUTES], false),
        (&[DOMAIN, "deny any from role=agent to 0.0.0.0/0"], false),
        (&["deny any from role=other to any"], false),
    ] {
        let found = verdict(&rules.concat(), query("secret.test"));
        assert_eq!(matches!(found, QueryVerdict::Refuse(_)), is_refused, "{rules:?}: {found:?}");
    }
}

#[test]
fn check_names_a_line_that_closes_dns_wherever_a_confined_container_keeps_it() {
    let warnings = |rules: &str| RecordedFilter::new(&rules.parse().unwrap()).open_dns_warnings();
    for (rules, line, index) in [
        (vec!["default deny\n"], "deny any from any to domain:*\n", 1),
        (vec![LAN, CLOSED], "deny any from role=agent to domain:*\n", 2),
        (vec![DOMAIN, CLOCK, CLOSED], "deny any from role=agent to domain:*\n", 1),
    ] {
        let [warning] = &warnings(&rules.concat())[..] else { panic!("{rules:?}") };
        assert!(warning.contains(&format!("`{}`", line.trim())), "{warning}");
        assert_eq!(warning.contains("before rule 2"), rules.contains(&CLOCK), "{warning}");

        let closed = [&rules[..index], &[line], &rules[index..]].concat().concat();
        assert_eq!(policy_with(&closed, identities(&[])).warnings(), []);
        assert!(
            matches!(verdict(&closed, query("secret.test")), QueryVerdict::Refuse(_)) && warnings(&closed).is_empty()
        );
    }
    for rules in [[DOMAIN, CLOSED], [CLOCK, CLOSED], [DOMAIN, "default members"], [CLOSED, ""]] {
        assert_eq!(warnings(&rules.concat()), [""; 0], "{rules:?}");
    }
}

#[test]
fn docker_keeps_only_the_names_that_no_rule_has() {
    let relayed = |name| NameQuery { has_engine: true, ..query(name) };
    assert_eq!(verdict(DOMAIN, relayed("a.test")), QueryVerdict::Forward);
    assert_eq!(verdict(DOMAIN, relayed("b.test")), QueryVerdict::LeaveToEngine);
    assert_eq!(verdict(CLOSED, relayed("bare")), QueryVerdict::Refuse(Some(0)));
    assert_eq!(
        verdict(CLOSED, NameQuery { is_of_cluster: true, ..relayed("web.cluster.local") }),
        QueryVerdict::Forward
    );
}

#[test]
fn target_of_an_allowed_alias_is_answered_unless_an_earlier_rule_refuses_it() {
    let by = |alias| NameQuery { alias: Some(alias), ..query("edge.cdn.test") };
    let sandbox = [DOMAIN, "deny any from any to domain:*\n", CLOSED].concat();
    assert_eq!(verdict(&sandbox, by("a.test")), QueryVerdict::Forward);
    assert_eq!(verdict(&sandbox, by("b.test")), QueryVerdict::Refuse(Some(1)));
    let banned = format!("deny any from any to domain:*.cdn.test\n{sandbox}");
    assert_eq!(verdict(&banned, by("a.test")), QueryVerdict::Refuse(Some(0)));
}

#[test]
fn unknown_labels_hold_a_query_up_only_if_they_matter() {
    let judge = |rules| policy_with(rules, identities(&[])).judge_lookup(&[ip("10.42.2.9")], "b.test");
    assert_eq!(judge(CLOSED), LookupVerdict::Undecided);
    assert_eq!(
        judge("allow tcp/80 from role=a to role=b\ndeny any from any to domain:*"),
        LookupVerdict::Refused(Some(1))
    );
}
