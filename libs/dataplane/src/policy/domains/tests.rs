//! Rules about domains, with a real table of learned names.

use std::time::{Duration, Instant};

use super::*;
use crate::PacketTables;
use crate::learned::tests::response;
use crate::learned::{GRACE, LearnedTable, LocalPod, NameRenewal};
use crate::policy::LookupVerdict;
use crate::testing::{World, ip, tables};

const WEB: [&str; 2] = ["10.42.1.5", "fd42:0:0:1::5"];
const BATCH: &str = "10.42.1.6";
const SERVER: &str = "198.51.100.7";
const SANDBOX: &str = "allow tcp/443 from role=web to domain:*.shop.test\ndefault deny";
const RENEWING: &str = "allow tcp/443 from role=web to domain:*.shop.test renew\ndefault deny";

struct Host {
    tables: PacketTables,
    learned: Arc<LearnedTable>,
    start: Instant,
}

impl Host {
    fn new(rules: &str) -> Self {
        let (mut tables, start) = (tables(rules), Instant::now());
        let learned = Arc::new(LearnedTable::new(start, Duration::ZERO));
        let pod = |id: &str, addresses: &[&str]| LocalPod {
            id: id.to_owned(),
            addresses: addresses.iter().map(|it| ip(it)).collect(),
        };
        learned.set_pods([pod("1", &WEB), pod("2", &[BATCH])].into());
        tables.policy = tables.policy.with_learned(Some(learned.clone()), &tables.owners);
        Self { tables, learned, start }
    }

    /// Gives `web` an address, through an alias.
    fn answer(&self, name: &str, address: &str) {
        let message = response(name, &[(name, 60, "edge.cdn.test"), ("edge.cdn.test", 1, address)]);
        self.learned.handle_answer(&WEB.map(ip), &message, self.start);
    }

    fn allows(&self, src: &str, dst: &str, dst_port: u16) -> bool {
        self.tables.decide_new(&to(src, dst, dst_port)).allows()
    }

    fn lookup(&self, addresses: &[&str], name: &str) -> LookupVerdict {
        self.tables.policy.judge_lookup(&Vec::from_iter(addresses.iter().map(|it| ip(it))), name)
    }
}

fn to(src: &str, dst: &str, dst_port: u16) -> FlowTuple {
    FlowTuple { src: ip(src), dst: ip(dst), protocol: 6, src_port: 40_000, dst_port }
}

#[test]
fn answer_opens_its_address_only_to_the_container_that_got_it() {
    let host = Host::new(&SANDBOX.replace("role=web", "any"));
    assert!(!host.allows(WEB[0], SERVER, 443));

    host.answer("api.shop.test", SERVER);
    host.answer("api.shop.test", "2001:db8::7");
    host.answer("shop.test.evil.test", "198.51.100.8");
    assert!(host.allows(WEB[0], SERVER, 443) && host.allows(WEB[1], "2001:db8::7", 443));
    assert!(!host.allows(WEB[0], SERVER, 22) && !host.allows(BATCH, SERVER, 443));
    assert!(!host.allows(WEB[0], "198.51.100.8", 443));
    assert_eq!(host.tables.policy.asked_names(ip(WEB[0]), ip(SERVER)), ["api.shop.test"]);
}

#[test]
fn open_connection_outlasts_the_answer() {
    let host = Host::new(SANDBOX);
    host.answer("api.shop.test", SERVER);
    host.learned.handle_timeout(host.start + GRACE + Duration::from_secs(5));
    assert!(!host.allows(WEB[0], SERVER, 443) && host.tables.decide_again(&to(WEB[0], SERVER, 443)).allows());
}

impl Host {
    /// Lets time pass, and answers the renewals that are due with one address. Returns their number.
    fn renew(&mut self, seconds: u64, address: &str) -> usize {
        self.start += Duration::from_secs(seconds);
        self.learned.set_rules(&self.tables.policy);
        self.learned.sweep(World::new("default deny").engine.conntrack(), self.start);
        let due = self.learned.poll_renewals(&self.tables.policy, 16, self.start);
        for NameRenewal { pod, name, .. } in &due {
            self.learned.handle_renewal(pod, &response(name, &[(name, 5, address)]), self.start);
        }
        due.len()
    }

    fn why_not(&self) -> String {
        let tuple = to(WEB[0], SERVER, 443);
        crate::trace::describe_policy(&self.tables, &tuple, self.tables.decide_new(&tuple).by)
    }
}

#[test]
fn address_in_use_is_renewed_only_on_request_and_only_while_dns_gives_it() {
    for (rules, renewals) in [(SANDBOX, 0), (RENEWING, 1)] {
        let mut host = Host::new(rules);
        host.answer("api.shop.test", SERVER);
        assert!(host.allows(WEB[0], SERVER, 443));
        assert_eq!([host.renew(100, SERVER), host.renew(100, SERVER), host.renew(1, SERVER)], [0, renewals, 0]);
        host.renew(150, SERVER);
        assert_eq!(host.allows(WEB[0], SERVER, 443), renewals == 1);
        assert_eq!(host.why_not().contains("api.shop.test, but its answer has expired: add `renew`"), renewals == 0);
    }

    let mut host = Host::new(RENEWING);
    host.answer("api.shop.test", SERVER);
    host.allows(WEB[0], SERVER, 443);
    assert_eq!([host.renew(200, "198.51.100.8"), host.renew(110, "198.51.100.8")], [1, 0]);
    assert!(!host.allows(WEB[0], SERVER, 443) && !host.allows(WEB[0], "198.51.100.8", 443));
    assert!(host.why_not().contains("only while DNS still gives this address"), "{}", host.why_not());
}

#[test]
fn unused_address_costs_no_lookup_until_its_client_calls_it() {
    let mut host = Host::new(RENEWING);
    host.answer("api.shop.test", SERVER);
    assert_eq!([host.renew(200, SERVER), host.renew(7 * 86_400, SERVER)], [0, 0]);
    assert!(!host.allows(WEB[0], SERVER, 443));
    assert_eq!(host.renew(1, SERVER), 1);
    assert!(host.allows(WEB[0], SERVER, 443));
}

#[test]
fn answer_from_before_the_rule_lasts_its_ttl_if_dns_confirms_it() {
    for (confirmed, is_open) in [(SERVER, true), ("198.51.100.8", false)] {
        let mut host = Host::new(SANDBOX);
        let reported = response("api.shop.test", &[("api.shop.test", 3600, SERVER)]);
        host.learned.handle_report(&WEB.map(ip), &reported, |_| true, host.start);
        (0..35).for_each(|_| _ = host.renew(100, confirmed));
        assert_eq!(host.allows(WEB[0], SERVER, 443), is_open);
        (0..8).for_each(|_| _ = host.renew(100, confirmed));
        assert!(!host.allows(WEB[0], SERVER, 443));
    }
}

#[test]
fn answer_for_the_target_of_an_alias_opens_its_address_under_that_alias() {
    let host = Host::new(SANDBOX);
    host.learned.set_rules(&host.tables.policy);
    host.answer("api.shop.test", SERVER);
    let alias = host.learned.alias_of(&WEB.map(ip), "edge.cdn.test").unwrap();
    assert_eq!(host.learned.alias_of(&[ip(BATCH)], "edge.cdn.test"), None);

    let again = response("edge.cdn.test", &[("edge.cdn.test", 1, "198.51.100.8")]);
    host.learned.handle_answer_for(&WEB.map(ip), &again, &alias, host.start);
    assert!(host.allows(WEB[0], "198.51.100.8", 443));
}

#[test]
fn no_answer_opens_an_address_that_is_not_public() {
    let host = Host::new(&SANDBOX.replace("role=web", "any"));
    let inside = [BATCH, "10.42.1.1", "10.42.2.5", "192.168.7.9", "10.99.0.1", "fd42:0:0:2::5"];
    let private = ["172.16.0.1", "100.100.100.200", "169.254.169.254", "fd00::1", "fe80::1", "64:ff9b::a00:1"];
    for address in inside.into_iter().chain(private) {
        host.answer("api.shop.test", address);
        assert!(!host.allows(WEB[usize::from(address.contains(':'))], address, 443), "{address}");
    }
}

#[test]
fn first_rule_decides_between_domains_and_addresses() {
    let host = Host::new("deny tcp/443 from any to domain:*.cdn.test\nallow tcp from any to domain:*\ndefault deny");
    for address in [SERVER, "192.168.1.1"] {
        host.answer("api.shop.test", address);
        assert!(!host.allows(WEB[0], address, 443), "the alias counts");
    }
    assert!(host.allows(WEB[0], SERVER, 80));
}

#[test]
fn exit_takes_the_word_of_the_containers_host_for_public_addresses() {
    let host = Host::new(&SANDBOX.replace("web", "db"));
    assert!(host.allows("10.42.2.5", SERVER, 443));
    assert!(!host.allows("10.42.2.5", "172.16.0.1", 443) && !host.allows("10.42.2.6", SERVER, 443));
}

#[test]
fn reported_answer_opens_nothing() {
    let host = Host::new(SANDBOX);
    let forged = response("other.test", &[("other.test", 60, "api.shop.test"), ("api.shop.test", 60, SERVER)]);
    let is_harmless = |name: &str| host.lookup(&WEB, name) < LookupVerdict::Watched;
    host.learned.handle_report(&WEB.map(ip), &forged, is_harmless, host.start);

    assert!(!host.allows(WEB[0], SERVER, 443));
    assert_eq!(host.tables.policy.asked_names(ip(WEB[0]), ip(SERVER)), ["other.test"]);
}

#[test]
fn container_that_may_reach_only_some_domains_gets_no_other_answers() {
    let host = Host::new(SANDBOX);
    assert_eq!(host.lookup(&WEB, "api.shop.test"), LookupVerdict::Watched);
    // Only its IPv4 address has the label.
    assert_eq!(host.lookup(&WEB, "secret.evil.test"), LookupVerdict::Refused(None));
    assert_eq!(host.lookup(&[BATCH], "secret.evil.test"), LookupVerdict::Refused(None));

    for (rules, expected) in [
        ("default deny", LookupVerdict::Refused(None)),
        ("deny any from any to domain:*", LookupVerdict::Refused(Some(0))),
        ("allow tcp/443 from any to domain:a.test", LookupVerdict::Open),
        ("allow tcp/443 from any to domain:a.test\nreject any from role=web to any", LookupVerdict::Refused(Some(1))),
        ("allow tcp/443 from any to 0.0.0.0/0\ndeny any from any to domain:*\ndefault deny", LookupVerdict::Open),
        ("allow tcp/443 from any to any\nallow tcp/22 from any to domain:b.test\ndefault deny", LookupVerdict::Watched),
        ("deny tcp/25 from any to domain:b.test", LookupVerdict::Watched),
    ] {
        assert_eq!(Host::new(rules).lookup(&WEB[..1], "b.test"), expected, "{rules}");
    }
}
