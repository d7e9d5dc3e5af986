//! The decision on a query.

use super::*;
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
fn closed_outside_leaves_only_the_names_that_a_rule_allows() {
    let database = "allow tcp/5432 from role=agent to role=db\n";
    let (host, proxy) = ("allow any from role=agent to host:h2\n", "allow tcp/443 from any to proxy=edge\n");
    for closing in [CLOSED, ROUTES, "reject any from any to any\n", "default deny\n"] {
        let is_refused = |rules: &[&str], name| {
            matches!(verdict(&[&rules.concat(), closing].concat(), query(name)), QueryVerdict::Refuse(_))
        };
        for rule in ["", database, LAN, host, proxy, "allow any from role=other to any\n"] {
            assert!(is_refused(&[rule], "a.test"), "{rule}{closing}");
            assert!(is_refused(&[rule, DOMAIN], "secret.test"), "{rule}{closing}");
            assert!(!is_refused(&[rule, DOMAIN], "a.test"), "{rule}{closing}");
            assert!(!is_refused(&[rule, CLOCK], "secret.test"), "{rule}{closing}");
        }
    }

    for open in ["", DOMAIN, "deny any from role=agent to 0.0.0.0/0", "deny any from role=other to any"] {
        assert_eq!(verdict(open, query("secret.test")), QueryVerdict::Forward, "{open}");
    }
}

#[test]
fn rule_for_the_outside_of_another_family_opens_no_name() {
    let policy = policy_with("allow any from any to ::/0\ndefault deny", identities(&[]));
    let verdicts = AGENT.map(|address| policy.judge_lookup(&[ip(address)], "a.test"));
    assert_eq!(verdicts, [LookupVerdict::Refused(None), LookupVerdict::Open]);
}

#[test]
fn default_deny_has_dockers_queries_judged_and_leaves_hosts_and_devices_alone() {
    let policy = policy_with("default deny", identities(&[]));
    assert!(policy.judges_queries() && policy.judges_queries_of(ip(AGENT[0])));
    assert_eq!(policy.judge_query(&query("a.test")), QueryVerdict::Forward);
    assert!(!policy_with(CLOCK, identities(&[])).judges_queries());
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
