//! A suggestion breaks nothing that was recorded and opens nothing else: wide rules before a refusal, and callers from outside.

use super::*;

type Row = (RecordedEnd, RecordedEnd, u16, RecordedOutcome);

fn works(from: &RecordedEnd, to: &RecordedEnd, port: u16) -> Row {
    (from.clone(), to.clone(), port, RecordedOutcome::Answered)
}

fn server(name: &str) -> RecordedEnd {
    outside(RecordedEndKind::Server, "198.51.100.7", &[name])
}

fn name(name: &str) -> RecordedEnd {
    outside(RecordedEndKind::Name, "0.0.0.0", &[name])
}

/// A caller from outside the cluster, with its range.
fn caller(role: RecordedEndKind, address: &str, range: &str) -> RecordedEnd {
    RecordedEnd { network: range.to_owned(), ..with(EndAttribute::Visitor, outside(role, address, &[])) }
}

/// A recording in which only a device passes under `default deny`.
fn recent(rows: Vec<Row>) -> [HostRecording; 1] {
    let mut recordings = recording(rows);
    let RecordingData { ends, flows, .. } = &mut recordings[0].recorded;
    for flow in flows {
        flow.defaults = [true, true, ends[flow.from as usize].role == RecordedEndKind::Device];
    }
    recordings
}

fn allows(text: &str, from: &RecordedEnd, to: &RecordedEnd, port: u16) -> bool {
    replay_all(&recent(vec![works(from, to, port)]), &text.parse().unwrap()) == Default::default()
}

/// Both suggestions, which must pass all that was recorded and stay the same when they are the present file.
fn checked(recordings: &[HostRecording], current: &str) -> [String; 2] {
    let texts = in_both_scopes(recordings, current).map(|suggestion| suggestion.text);
    for (scope, text) in texts.iter().enumerate() {
        assert_eq!(replay_all(recordings, &text.parse().unwrap()), Default::default(), "{text}");
        assert_eq!(rules(&in_both_scopes(recordings, text)[scope].text), rules(text));
    }
    texts
}

#[test]
fn wide_rule_before_a_refusal_is_replaced_by_the_recorded_pairs() {
    let [web, db] = ["web", "db"].map(|service| of_project("shop", service));
    let host = RecordedEnd { name: "h1".to_owned(), ..RecordedEnd::at(RecordedEndKind::Host, ip("10.42.1.1")) };
    let recordings = recent(vec![
        works(&web, &db, 5432),
        works(&web, &server("pay.test"), 443),
        works(&web, &name("pay.test"), 53),
        works(&web, &name("list.test"), 53),
    ]);

    for wide in ["any from project:shop/web to any", "tcp from project:shop to any"] {
        let current = format!("allow {wide} log # ours\ndeny any from project:shop to any\n");
        for text in checked(&recordings, &current) {
            let expected = [
                "allow tcp/53 from project:shop/web to domain:list.test log # ours",
                "allow tcp/443 from project:shop/web to domain:pay.test log renew",
                "allow tcp/5432 from project:shop/web to project:shop/db log",
                "deny any from project:shop to any",
            ];
            assert_eq!(rules(&text)[..4], expected);
            assert!(
                allows(&current, &web, &host, 22) && allows(&current, &web, &name("secret.test"), 53),
                "the control"
            );
            assert!(!allows(&text, &web, &host, 22) && !allows(&text, &web, &name("secret.test"), 53), "{text}");
        }
    }
}

#[test]
fn replacement_matches_nothing_that_the_users_rule_did_not() {
    let mut trusted = of_project("shop", "web");
    trusted.labels.insert("trusted".to_owned(), "yes".to_owned());
    let names = (0..8).map(|number| works(&trusted, &server(&format!("n{number}.api.pay.example")), 443));
    let by_prefix = works(&trusted, &server("git.test"), 22);
    let recordings = recent(names.chain([by_prefix]).collect());
    let current = "allow any from trusted=yes to domain:*.api.pay.example\nallow any from trusted=yes to domain:git.test\n\
                   allow tcp from trusted=yes to 198.51.100.0/24\ndeny any from any to 0.0.0.0/0\n";

    let [text, _] = checked(&recordings, current);
    assert!(!allows(&text, &of_project("shop", "web"), &server("n1.api.pay.example"), 443), "{text}");
    assert!(!allows(&text, &trusted, &server("www.pay.example"), 443), "{text}");
    assert!(!allows(&text, &trusted, &server("n1.api.pay.example"), 22), "{text}");
}

#[test]
fn many_visitors_get_their_range_and_a_few_their_addresses() {
    let [web, db, dns] = ["web", "db", "dns"].map(|service| of_project("shop", service));
    let public = |last: u8| caller(RecordedEndKind::Anyone, &format!("203.0.113.{last}"), "0.0.0.0/0");
    let office = |last: u8| caller(RecordedEndKind::Anyone, &format!("198.51.100.{last}"), "198.51.100.0/25");
    let neighbour = |last: u8| caller(RecordedEndKind::Machine, &format!("192.168.1.{last}"), "192.168.1.0/24");
    let announced =
        RecordedEnd { circumstance: None, ..caller(RecordedEndKind::Machine, "192.168.7.2", "192.168.7.0/24") };

    let mut rows = vec![works(&public(1), &db, 22), works(&announced, &db, 5432)];
    for last in 1..10 {
        rows.extend([works(&public(last), &web, 80), works(&neighbour(last), &web, 80)]);
        rows.extend([works(&neighbour(last), &dns, 53), works(&office(last), &web, 8443)]);
    }
    for text in checked(&recent(rows), "default members") {
        let expected = [
            "allow tcp/53 from 192.168.1.0/24 to project:shop/dns",
            "allow tcp/5432 from 192.168.7.2/32 to project:shop/db",
            "allow tcp/8443 from 198.51.100.0/25 to project:shop/web",
            "allow tcp/22 from 203.0.113.1/32 to project:shop/db",
            "deny tcp/80 from 10.42.0.0/16 to project:shop/web",
            "allow tcp/80 from any to project:shop/web",
        ];
        assert_eq!(rules(&text)[..6], expected);
        assert!(allows(&text, &public(99), &web, 80) && !allows(&text, &db, &web, 80), "{text}");
    }
}

#[test]
fn visitors_are_refused_by_default_deny_and_completed_from_findings() {
    let web = of_project("shop", "web");
    let public = |last: u8| caller(RecordedEndKind::Anyone, &format!("203.0.113.{last}"), "0.0.0.0/0");
    let of_last_release = |last: u8| outside(RecordedEndKind::Anyone, &format!("203.0.113.{last}"), &[]);
    let visits = |visitor: &dyn Fn(u8) -> RecordedEnd| (1..10).map(|last| works(&visitor(last), &web, 80)).collect();

    for recordings in [recent(visits(&public)), recording(visits(&of_last_release))] {
        assert_eq!(replay(&recordings, &"default members".parse().unwrap()), []);
        for closed in ["default deny\n", "published closed\n"] {
            assert_eq!(replay(&recordings, &closed.parse().unwrap()).len(), 1, "{closed}");
            let text = suggest_in(&recordings, SuggestionScope::Missing, &around(closed), &[]).text;
            assert_eq!(replay(&recordings, &text.parse().unwrap()), [], "{text}");

            // A later round puts a container's line before the guard.
            let later = recent(vec![works(&of_project("shop", "db"), &web, 80)]);
            let text = suggest_in(&later, SuggestionScope::Missing, &around(&text), &[]).text;
            assert_eq!(replay(&later, &text.parse().unwrap()), [], "{text}");
        }
    }
}

#[test]
fn guard_lets_a_device_pass_and_a_site_needs_no_rule() {
    let [web, proxy] = [of_project("shop", "web"), container(&[("proxy", "edge")])];
    let public = |last: u8| caller(RecordedEndKind::Anyone, &format!("203.0.113.{last}"), "0.0.0.0/0");
    let laptop =
        RecordedEnd { name: "laptop".to_owned(), ..RecordedEnd::at(RecordedEndKind::Device, ip("10.42.1.250")) };
    let first = [(laptop.clone(), web.clone(), 0, RecordedOutcome::Needed), works(&public(1), &proxy, 443)];
    let mut recordings = recent(first.into_iter().chain((1..10).map(|last| works(&public(last), &web, 80))).collect());
    recordings[0].recorded.flows[0].protocol = ANY_PROTOCOL;
    recordings[0].recorded.flows[1].defaults = [true; 3];

    for text in checked(&recordings, "default members") {
        assert!(allows(&text, &laptop, &web, 80) && !text.contains("proxy=edge"), "{text}");
    }
}

#[test]
fn forwarders_own_query_gets_a_rule_and_is_missed_without_it() {
    let dns = of_project("shop", "dns");
    let upstream = with(EndAttribute::DirectQuery, outside(RecordedEndKind::Machine, "192.168.1.1", &[]));
    let recordings = recent(vec![works(&dns, &upstream, 53)]);
    let line = "allow tcp/53 from project:shop/dns to 192.168.1.1/32\n";

    assert!(checked(&recordings, "default members").iter().all(|text| text.contains(line)));
    assert_eq!(replay(&recordings, &"default deny".parse().unwrap()).len(), 1);
    assert!(suggest_in(&recordings, SuggestionScope::Missing, &around("default deny"), &[]).text.contains(line));
}
