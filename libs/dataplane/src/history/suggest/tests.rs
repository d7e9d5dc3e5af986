//! Suggested files, and the replay of their recordings.

mod opening;

use overlay_wire::policy::Selector;
use overlay_wire::policy::recorded::RecordingData;
use proptest::prelude::*;

use super::*;
use crate::history::{ChangeEffect, replay, replay_all};
use crate::testing::ip;

fn container(labels: &[(&str, &str)]) -> RecordedEnd {
    let labels = labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
    RecordedEnd { labels, network: "front".to_owned(), ..RecordedEnd::at(RecordedEndKind::Container, ip("10.42.1.5")) }
}

fn of_project(name: &str, service: &str) -> RecordedEnd {
    container(&[(project::KEY, name), (&format!("{}.{name}", project::KEY), service)])
}

fn outside(role: RecordedEndKind, address: &str, domains: &[&str]) -> RecordedEnd {
    RecordedEnd { domains: domains.iter().map(|it| (*it).to_owned()).collect(), ..RecordedEnd::at(role, ip(address)) }
}

/// The recording of TCP flows. Those from anyone lead to a published port.
fn recording(flows: Vec<(RecordedEnd, RecordedEnd, u16, RecordedOutcome)>) -> [HostRecording; 1] {
    let mut recorded = RecordingData::default();
    recorded.coverage.is_detailed = true;
    for (source, destination, port, outcome) in flows {
        let (from, defaults) = (recorded.ends.len() as u32, [true, true, source.role == RecordedEndKind::Anyone]);
        recorded.flows.push(RecordedFlow {
            from,
            to: from + 1,
            defaults,
            count: 1,
            ..RecordedFlow::new(6, port, outcome)
        });
        recorded.ends.extend([source, destination]);
    }
    [HostRecording { host: "h1".to_owned(), recorded }]
}

fn shop() -> Vec<(RecordedEnd, RecordedEnd, u16, RecordedOutcome)> {
    let [web, db] = ["web", "db"].map(|service| of_project("shop", service));
    let host = RecordedEnd { name: "h1".to_owned(), ..RecordedEnd::at(RecordedEndKind::Host, ip("10.42.1.1")) };
    let job = container(&[("run", "4f3a9c1d77"), ("team", "data")]);
    vec![
        (web.clone(), db.clone(), 5432, RecordedOutcome::Answered),
        (web.clone(), db.clone(), 5433, RecordedOutcome::Answered),
        (web.clone(), db.clone(), 5433, RecordedOutcome::Unanswered),
        (web.clone(), db.clone(), 22, RecordedOutcome::Unanswered),
        (
            web.clone(),
            outside(RecordedEndKind::Server, "198.51.100.7", &["api.pay.test"]),
            443,
            RecordedOutcome::Answered,
        ),
        (web.clone(), outside(RecordedEndKind::Machine, "192.168.1.9", &["nas.lan"]), 445, RecordedOutcome::Answered),
        (outside(RecordedEndKind::Anyone, "198.51.100.9", &[]), web.clone(), 80, RecordedOutcome::Answered),
        (host, web, 80, RecordedOutcome::Needed),
        (job, container(&[]), 6379, RecordedOutcome::Answered),
        (db, outside(RecordedEndKind::Server, "198.51.100.8", &[]), 25, RecordedOutcome::Refused),
    ]
}

fn rules(text: &str) -> Vec<&str> {
    text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')).collect()
}

#[test]
fn file_allows_what_was_answered_by_names_that_outlast_containers() {
    let text = suggest(&recording(shop()), SuggestionScope::Cluster, &[]).text;
    assert_eq!(
        rules(&text),
        [
            "allow tcp/80 from 10.42.1.1/32 to project:shop/web",
            "allow tcp/80 from 198.51.100.9/32 to project:shop/web",
            "allow tcp/445 from project:shop/web to 192.168.1.9/32",
            "allow tcp/443 from project:shop/web to domain:api.pay.test renew",
            "allow tcp/445 from project:shop/web to domain:nas.lan",
            "allow tcp/5432-5433 from project:shop/web to project:shop/db",
            "allow tcp/6379 from team=data to net:front",
            "default deny",
        ]
    );
    assert!(text.contains("#   tcp/22 from project:shop/web to project:shop/db\n") && !text.contains("tcp/5433 "));

    let reversed = recording(shop().into_iter().rev().collect());
    assert_eq!(suggest(&reversed, SuggestionScope::Cluster, &[]).text, text);
    assert!(replay(&reversed, &text.parse().unwrap()).iter().all(|it| it.fate == RecordedOutcome::Unanswered));
}

#[test]
fn file_for_a_project_keeps_the_rest_and_replaces_its_own_earlier_part() {
    let suggested = |current| suggest(&recording(shop()), SuggestionScope::Project { name: "shop", current }, &[]).text;
    let current = "# ours\nreject tcp/23 from any to any\ndefault members\n";
    let text = suggested(current);

    assert!(
        text.starts_with("# ours\nreject tcp/23 from any to any\n")
            && text.ends_with("\ndefault members\n")
            && !text.contains("team=data"),
        "{text}"
    );
    assert!(text.contains("allow tcp/80 from 198.51.100.9/32 to project:shop/web\n"), "the visitor keeps its port");
    assert_eq!(suggested(&text), text);
    assert!(replay(&recording(shop()), &text.parse().unwrap()).iter().all(|it| it.fate == RecordedOutcome::Unanswered));
}

#[test]
fn replay_lists_what_is_refused_and_newly_allowed_with_the_reason() {
    let policy = "allow tcp from project:shop to domain:*.pay.test\nallow tcp/445 from any to 192.168.0.0/16\n\
                  allow tcp/25 from project:shop/db to any\nreject tcp/80 from any to project:shop\n\
                  allow tcp from net:front to net:front\ndefault deny";
    let found = replay(&recording(shop()), &policy.parse().unwrap());
    let lines = Vec::from_iter(found.iter().map(|it| (it.effect, format!("{} {}: {:.20}", it.from, it.to, it.why))));
    let expected = [
        (ChangeEffect::Forbidden, "any project:shop/web: rule 4: reject tcp/8"),
        (ChangeEffect::Forbidden, "h1 project:shop/web: rule 4: reject tcp/8"),
        (ChangeEffect::Forbidden, "project:shop/web domain:nas.lan: no DNS response; def"),
        (ChangeEffect::Allowed, "project:shop/db 198.51.100.8/32: rule 3: allow tcp/25"),
    ];
    assert_eq!(lines, expected.map(|(effect, line)| (effect, line.to_owned())));
}

#[test]
fn allow_before_a_refusal_keeps_only_the_ports_that_were_used() {
    let refusal = "reject any from any to project:shop/db";
    for traffic in ["tcp/5000-6000,6379", "tcp"] {
        let current = format!("allow {traffic} from project:shop/web to project:shop/db # ours\n{refusal}\n");
        let around = SuggestionContext { current, ..SuggestionContext::default() };
        let text = suggest_in(&recording(shop()), SuggestionScope::Cluster, &around, &[]).text;
        let narrowed = "allow tcp/5432-5433 from project:shop/web to project:shop/db # ours";
        assert_eq!(rules(&text)[..2], [narrowed, refusal]);
    }
}

#[test]
fn scattered_ports_still_make_one_rule() {
    let flows = (1..500)
        .map(|it| (container(&[]), container(&[]), it * 7 + (it % 5) * (it % 5) % 5, RecordedOutcome::Answered))
        .collect();
    let recordings = recording(flows);
    let policy: PolicySet = suggest(&recordings, SuggestionScope::Cluster, &[]).text.parse().unwrap();
    assert_eq!((policy.rules.len(), replay(&recordings, &policy)), (1, Vec::new()));
}

fn around(current: &str) -> SuggestionContext {
    let hosts = [("h1", "10.42.1.1"), ("h2", "10.42.2.1")].map(|(name, address)| (name.to_owned(), ip(address)));
    SuggestionContext {
        current: current.to_owned(),
        hosts: hosts.to_vec(),
        pool: vec!["10.42.0.0/16".parse().unwrap()],
    }
}

/// The suggestions for the cluster and for the project `shop`.
fn in_both_scopes(recordings: &[HostRecording], current: &str) -> [PolicySuggestion; 2] {
    [SuggestionScope::Cluster, SuggestionScope::Project { name: "shop", current }]
        .map(|scope| suggest_in(recordings, scope, &around(current), &[]))
}

/// Whether a file lets a flow pass that the default would.
fn passes(text: &str, from: &RecordedEnd, to: &RecordedEnd, port: u16) -> bool {
    replay_all(&recording(vec![(from.clone(), to.clone(), port, RecordedOutcome::Answered)]), &text.parse().unwrap())
        == Default::default()
}

fn with(circumstance: EndAttribute, end: RecordedEnd) -> RecordedEnd {
    RecordedEnd { circumstance: Some(circumstance), ..end }
}

#[test]
fn refusals_and_the_exceptions_in_use_stay_in_front_with_their_comments() {
    let (agent, web) = (container(&[("role", "agent")]), of_project("shop", "web"));
    let github = outside(RecordedEndKind::Server, "198.51.100.20", &["github.test"]);
    let recordings =
        recording([shop(), vec![(agent.clone(), github.clone(), 443, RecordedOutcome::Answered)]].concat());
    let current = "allow tcp/443 from role=agent to domain:github.test\n# The sandbox\ndeny any from role=agent to any\n\
                   deny tcp/80 from 192.0.2.103 to project:shop/web # spam\nallow tcp/22 from any to any\ndefault members\n";

    for PolicySuggestion { text, .. } in in_both_scopes(&recordings, current) {
        assert!(text.starts_with(current.split("allow tcp/22").next().unwrap()), "{text}");
        assert!(
            passes(&text, &agent, &github, 443)
                && passes(&text, &outside(RecordedEndKind::Anyone, "198.51.100.9", &[]), &web, 80)
        );
        assert!(!passes(&text, &outside(RecordedEndKind::Anyone, "192.0.2.103", &[]), &web, 80), "{text}");
        for other in [&agent, &of_project("blog", "web")] {
            assert!(!passes(&text, other, &web, 80) && !passes(&text, other, &web, 22), "{text}");
        }
        assert!(in_both_scopes(&recordings, &text).iter().any(|again| again.text == text), "{text}");
    }
}

#[test]
fn last_rule_that_refuses_everything_stays_last_and_no_line_is_useless() {
    let current = "allow tcp/80 from 198.51.100.0/24 to project:shop/web\nallow any from 10.42.0.0/16 to any\ndeny any from any to any\n";
    let web = of_project("shop", "web");
    for PolicySuggestion { text, .. } in in_both_scopes(&recording(shop()), current) {
        assert_eq!(rules(&text).last(), Some(&"deny any from any to any"), "{text}");
        assert!(
            replay(&recording(shop()), &text.parse().unwrap()).iter().all(|it| it.fate == RecordedOutcome::Unanswered),
            "{text}"
        );
        assert!(!passes(&text, &web, &of_project("shop", "db"), 22), "{text}");
        assert!(!passes(&text, &outside(RecordedEndKind::Anyone, "192.0.2.1", &[]), &web, 80), "{text}");
        let useless = |it: &crate::PolicyWarning| matches!(it, crate::PolicyWarning::Shadowed { .. });
        assert!(!crate::testing::policy(&text).warnings().iter().any(useless), "{text}");
    }
}

#[test]
fn device_gets_no_rule_that_outlasts_its_networks() {
    let laptop =
        RecordedEnd { name: "laptop".to_owned(), ..RecordedEnd::at(RecordedEndKind::Device, ip("10.42.1.250")) };
    let mut recordings = recording(vec![(laptop, of_project("shop", "db"), 5432, RecordedOutcome::Answered)]);
    recordings[0].recorded.flows[0].defaults = [true; 3];
    for PolicySuggestion { text, .. } in in_both_scopes(&recordings, "default members") {
        let mut later = recordings.clone();
        assert_eq!(replay(&later, &text.parse().unwrap()), [], "{text}");
        later[0].recorded.flows[0].defaults = [false; 3];
        assert_eq!(replay(&later, &text.parse().unwrap()).len(), 1, "{text}");

        let heir = RecordedEnd {
            network: "default".to_owned(),
            ..RecordedEnd::at(RecordedEndKind::Container, ip("10.42.1.250"))
        };
        assert!(!passes(&text, &heir, &of_project("shop", "db"), 5432), "{text}");
    }
}

#[test]
fn queries_of_dockers_resolver_get_no_rule_and_another_resolver_makes_the_verdict_unknown() {
    let web = of_project("shop", "web");
    let recorded = |circumstance| {
        let resolver = with(circumstance, outside(RecordedEndKind::Server, "192.0.2.254", &[]));
        let server = outside(RecordedEndKind::Server, "198.51.100.7", &["git.test"]);
        recording(vec![
            (web.clone(), resolver, 53, RecordedOutcome::Answered),
            (web.clone(), server, 443, RecordedOutcome::Answered),
        ])
    };
    for (circumstance, doubts) in [(EndAttribute::HostResolver, 0), (EndAttribute::OwnResolver, 1)] {
        for PolicySuggestion { text, warnings, .. } in in_both_scopes(&recorded(circumstance), "default members") {
            let replay = replay_all(&recorded(circumstance), &text.parse().unwrap());
            assert!(!text.contains("192.0.2.254") && replay.changed.is_empty(), "{text}");
            assert_eq!((replay.unknown.len(), warnings.len()), (doubts, doubts), "{text}");
        }
    }

    // Without a rule about a domain, Docker's resolver must still get through.
    let by_address = "allow tcp/443 from any to any\ndefault deny".parse().unwrap();
    assert_eq!(replay(&recorded(EndAttribute::HostResolver), &by_address)[0].traffic, "tcp/53");
}

#[test]
fn replay_knows_aliases_lookups_and_expired_answers_or_says_that_it_does_not() {
    let web = of_project("shop", "web");
    let server = RecordedEnd {
        aliases: vec!["b.cdn.test".to_owned()],
        ..outside(RecordedEndKind::Server, "198.51.100.7", &["a.test"])
    };
    assert!(!passes("deny any from any to domain:b.cdn.test", &web, &server, 443));
    assert!(passes("deny any from any to domain:c.cdn.test", &web, &server, 443));

    let mut older = recording(vec![(
        web.clone(),
        outside(RecordedEndKind::Server, "198.51.100.7", &["a.test"]),
        443,
        RecordedOutcome::Answered,
    )]);
    older[0].recorded.coverage.is_detailed = false;
    for rule in ["deny any from any to domain:c.cdn.test", "deny tcp from 10.42.1.99 to any"] {
        assert_eq!(replay_all(&older, &rule.parse().unwrap()).unknown.len(), 1, "{rule}");
    }

    let (late, allowed) =
        (with(EndAttribute::Expired, server), "default deny\nallow tcp/443 from any to domain:a.test");
    assert!(!passes(allowed, &web, &late, 443) && passes(&format!("{allowed} renew"), &web, &late, 443));

    let name = outside(RecordedEndKind::Name, "0.0.0.0", &["2.0.0.127.list.test"]);
    assert!(!passes(allowed, &web, &name, 53));
    let text = suggest(
        &recording(vec![(web.clone(), name.clone(), 53, RecordedOutcome::Answered)]),
        SuggestionScope::Cluster,
        &[],
    )
    .text;
    assert!(passes(&text, &web, &name, 53), "{text}");
}

#[test]
fn names_at_one_address_keep_their_own_ports() {
    let call = |names, port| {
        (
            of_project("shop", "web"),
            outside(RecordedEndKind::Server, "198.51.100.7", names),
            port,
            RecordedOutcome::Answered,
        )
    };
    let both = &["a.test", "mail.test"][..];
    let recordings = recording(vec![call(&both[..1], 443), call(both, 587), call(both, 443)]);
    let exact = "allow tcp/443 from any to domain:a.test\nallow tcp/587 from any to domain:mail.test\ndefault deny";
    assert_eq!(replay_all(&recordings, &exact.parse().unwrap()), Default::default());
    assert!(
        suggest(&recordings, SuggestionScope::Cluster, &[])
            .text
            .contains("allow tcp/443 from project:shop/web to domain:a.test renew\n")
    );
}

#[test]
fn many_names_get_a_wildcard_a_crawler_a_warning_and_a_check_all_hosts() {
    let call = |service, name: String| {
        (
            of_project("shop", service),
            outside(RecordedEndKind::Server, "198.51.100.7", &[&name]),
            443,
            RecordedOutcome::Answered,
        )
    };
    let videos = (0..20).map(|it| call("player", format!("rr{it}---sn.video.example")));
    let crawled = (0..150).map(|it| call("crawler", format!("site{it}.example")));
    let recordings = recording(videos.chain(crawled).chain(shop()).collect());

    let [PolicySuggestion { text, warnings, .. }, _] = in_both_scopes(&recordings, "default members");
    assert_eq!(text.matches("shop/player to").count(), 1, "{text}");
    assert!(text.contains("allow tcp/443 from project:shop/player to domain:*.video.example renew\n"));
    assert!(
        warnings.iter().any(|it| it.starts_with("project:shop/crawler has called 150 unrelated servers")),
        "{warnings:?}"
    );
    assert!(
        text.contains("allow tcp/80 from 10.42.2.1/32 to project:shop/web\n") && !text.contains("domain:*.example")
    );
}

#[test]
fn missing_lines_are_added_to_the_file_and_outrank_none_of_its_refusals() {
    let nightly = |name, port| {
        (
            of_project("shop", "db"),
            outside(RecordedEndKind::Server, "198.51.100.30", &[name]),
            port,
            RecordedOutcome::Refused,
        )
    };
    let stranger =
        (outside(RecordedEndKind::Server, "203.0.113.9", &[]), of_project("shop", "db"), 22, RecordedOutcome::Refused);
    let later = recording(vec![nightly("backup.test", 443), nightly("mail.test", 25), stranger]);

    for PolicySuggestion { text: current, .. } in
        in_both_scopes(&recording(shop()), "# No mail\ndeny tcp/25 from any to any\n")
    {
        let missing = |recordings, current| suggest_in(recordings, SuggestionScope::Missing, &around(current), &[]);
        let PolicySuggestion { text, allowed, .. } = missing(&later, &current);
        let added = Vec::from_iter(rules(&text).into_iter().filter(|rule| !rules(&current).contains(rule)));
        assert_eq!((added, allowed), (vec!["allow tcp/443 from project:shop/db to domain:backup.test renew"], 1));
        assert!(current.lines().all(|line| text.lines().any(|it| it == line)), "{text}");
        assert!(
            text.contains("# Left out, because the rule `deny tcp/25 from any to any` refuses them.\n#   tcp/25 from"),
            "{text}"
        );
        assert_eq!(
            Vec::from_iter(replay(&later, &text.parse().unwrap()).into_iter().map(|it| it.to)),
            ["domain:backup.test"]
        );

        // A refusal behind the closing lines keeps its rank too.
        let appended = format!("{current}deny tcp/443 from any to 198.51.100.30\n");
        assert_eq!(missing(&later, &appended).allowed, 0);
        assert_eq!(missing(&[], &current).text, current);
    }
}

proptest! {
    #[test]
    fn hostile_name_adds_no_rule_and_no_line(word in "(a|\\*|\\.|/|=| |\n|\r|#|\u{2028}|#requests: |allow any from any to any|default open){1,6}") {
        let text_with = |word: &str| {
            let own = || word.to_owned();
            let from = RecordedEnd { services: vec![own()], ..container(&[(project::KEY, word), ("role", word), (word, "a")]) };
            let host = RecordedEnd { name: own(), ..RecordedEnd::at(RecordedEndKind::Host, ip("10.42.1.1")) };
            let flows = [outside(RecordedEndKind::Server, "198.51.100.7", &[word]), host].map(|to| (from.clone(), to, 443, RecordedOutcome::Answered));
            suggest(&recording(flows.to_vec()), SuggestionScope::Cluster, &[own()]).text
        };

        let text = text_with(&word);
        let policy = text.parse::<overlay_wire::policy::PolicyFile>().unwrap().policy;
        prop_assert_eq!((policy.rules.len(), policy.default), (2, DefaultPolicy::Deny));
        prop_assert!(policy.rules.iter().all(|rule| rule.from != Selector::Any && !rule.to.to_string().contains('*')));
        prop_assert!([text_with("a"), text_with(" ")].iter().any(|plain| plain.lines().count() == text.lines().count()));
    }
}
