//! Suggested files, and the replay of their recordings.

use overlay_wire::policy::PolicySet;
use proptest::prelude::*;

use super::*;
use crate::history::{Effect, replay};
use crate::testing::ip;

fn container(labels: &[(&str, &str)]) -> RecordedEnd {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    RecordedEnd { labels, network: "front".to_owned(), ..RecordedEnd::at(Role::Container, ip("10.42.1.5")) }
}

fn of_project(name: &str, service: &str) -> RecordedEnd {
    container(&[(project::KEY, name), (&format!("{}.{name}", project::KEY), service)])
}

fn outside(role: Role, address: &str, domains: &[&str]) -> RecordedEnd {
    RecordedEnd { domains: domains.iter().map(|it| (*it).to_owned()).collect(), ..RecordedEnd::at(role, ip(address)) }
}

/// The recording of TCP flows. Those from anyone lead to a published port.
fn recording(flows: Vec<(RecordedEnd, RecordedEnd, u16, Fate)>) -> [HostRecording; 1] {
    let mut recorded = Recorded::default();
    for (source, destination, port, fate) in flows {
        let (from, defaults) = (recorded.ends.len() as u32, [true, true, source.role == Role::Anyone]);
        recorded.flows.push(RecordedFlow { from, to: from + 1, protocol: 6, port, fate, defaults, count: 1 });
        recorded.ends.extend([source, destination]);
    }
    [HostRecording { host: "h1".to_owned(), recorded }]
}

fn shop() -> Vec<(RecordedEnd, RecordedEnd, u16, Fate)> {
    let [web, db] = ["web", "db"].map(|service| of_project("shop", service));
    let host = RecordedEnd { name: "h1".to_owned(), ..RecordedEnd::at(Role::Host, ip("10.42.1.1")) };
    let job = container(&[("run", "4f3a9c1d77"), ("team", "data")]);
    vec![
        (web.clone(), db.clone(), 5432, Fate::Answered),
        (web.clone(), db.clone(), 5433, Fate::Answered),
        (web.clone(), db.clone(), 5433, Fate::Unanswered),
        (web.clone(), db.clone(), 22, Fate::Unanswered),
        (web.clone(), outside(Role::Server, "198.51.100.7", &["api.pay.test"]), 443, Fate::Answered),
        (web.clone(), outside(Role::Machine, "192.168.1.9", &["nas.lan"]), 445, Fate::Answered),
        (outside(Role::Anyone, "198.51.100.9", &[]), web.clone(), 80, Fate::Answered),
        (host, web, 80, Fate::Needed),
        (job, container(&[]), 6379, Fate::Answered),
        (db, outside(Role::Server, "198.51.100.8", &[]), 25, Fate::Refused),
    ]
}

fn rules(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

#[test]
fn file_allows_what_was_answered_by_names_that_outlast_containers() {
    let text = suggest(&recording(shop()), Scope::Cluster, &[]).text;
    assert_eq!(
        rules(&text),
        [
            "allow tcp/80 from 10.42.1.1/32 to project:shop/web",
            "allow tcp/445 from project:shop/web to 192.168.1.9/32",
            "allow tcp/443 from project:shop/web to domain:api.pay.test",
            "allow tcp/445 from project:shop/web to domain:nas.lan",
            "allow tcp/5432-5433 from project:shop/web to project:shop/db",
            "allow tcp/6379 from team=data to net:front",
            "deny any from any to domain:*",
            "default deny",
        ]
    );
    assert!(text.contains("#   tcp/22 from project:shop/web to project:shop/db\n") && !text.contains("tcp/5433 "));

    let reversed = recording(shop().into_iter().rev().collect());
    assert_eq!(suggest(&reversed, Scope::Cluster, &[]).text, text);
    assert!(replay(&reversed, &text.parse().unwrap()).iter().all(|it| it.fate == Fate::Unanswered));
}

#[test]
fn file_for_a_project_keeps_the_rest_and_replaces_its_own_earlier_part() {
    let suggested = |current| suggest(&recording(shop()), Scope::Project { name: "shop", current }, &[]).text;
    let current = "# ours\nreject tcp/23 from any to any\ndefault members\n";
    let text = suggested(current);

    assert!(text.ends_with(current) && !text.contains("team=data"), "{text}");
    assert!(text.contains("allow tcp/80 from any to project:shop/web\n"), "the published port stays open");
    assert_eq!(suggested(&text), text);
    assert!(replay(&recording(shop()), &text.parse().unwrap()).iter().all(|it| it.fate == Fate::Unanswered));
}

#[test]
fn replay_lists_what_is_refused_and_newly_allowed_with_the_reason() {
    let policy = "allow tcp from project:shop to domain:*.pay.test\nallow tcp/445 from any to 192.168.0.0/16\n\
                  allow tcp/25 from project:shop/db to any\nreject tcp/80 from any to project:shop\n\
                  allow tcp from net:front to net:front\ndefault deny";
    let found = replay(&recording(shop()), &policy.parse().unwrap());
    let lines = Vec::from_iter(found.iter().map(|it| (it.effect, format!("{} {}: {:.20}", it.from, it.to, it.why))));
    let expected = [
        (Effect::Forbidden, "any project:shop/web: rule 4: reject tcp/8"),
        (Effect::Forbidden, "h1 project:shop/web: rule 4: reject tcp/8"),
        (Effect::Forbidden, "project:shop/web domain:nas.lan: no answer from DNS; "),
        (Effect::Allowed, "project:shop/db 198.51.100.8/32: rule 3: allow tcp/25"),
    ];
    assert_eq!(lines, expected.map(|(effect, line)| (effect, line.to_owned())));
}

#[test]
fn scattered_ports_still_make_one_rule() {
    let flows =
        (1..500).map(|it| (container(&[]), container(&[]), it * 7 + (it % 5) * (it % 5) % 5, Fate::Answered)).collect();
    let recordings = recording(flows);
    let policy: PolicySet = suggest(&recordings, Scope::Cluster, &[]).text.parse().unwrap();
    assert_eq!((policy.rules.len(), replay(&recordings, &policy)), (2, Vec::new()));
}

proptest! {
    #[test]
    fn hostile_name_adds_no_rule_and_no_line(word in "(a|\\*|\\.|/|=| |\n|\r|#|\u{2028}|#requests: |allow any from any to any|default open){1,6}") {
        let text_with = |word: &str| {
            let own = || word.to_owned();
            let from = RecordedEnd { services: vec![own()], ..container(&[(project::KEY, word), ("role", word), (word, "a")]) };
            let host = RecordedEnd { name: own(), ..RecordedEnd::at(Role::Host, ip("10.42.1.1")) };
            let flows = [outside(Role::Server, "198.51.100.7", &[word]), host].map(|to| (from.clone(), to, 443, Fate::Answered));
            suggest(&recording(flows.to_vec()), Scope::Cluster, &[own()]).text
        };

        let text = text_with(&word);
        let policy = text.parse::<overlay_wire::policy::PolicyFile>().unwrap().policy;
        prop_assert_eq!((policy.rules.len(), policy.default), (3, DefaultPolicy::Deny));
        prop_assert!(policy.rules[..2].iter().all(|rule| rule.from != Selector::Any && !rule.to.to_string().contains('*')));
        prop_assert!([text_with("a"), text_with(" ")].iter().any(|plain| plain.lines().count() == text.lines().count()));
    }
}
