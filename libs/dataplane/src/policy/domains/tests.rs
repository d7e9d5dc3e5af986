//! Rules about domains, with a real table of learned names.

use std::time::{Duration, Instant};

use super::*;
use crate::Tables;
use crate::learned::tests::response;
use crate::learned::{GRACE, LearnedTable, LocalPod};
use crate::testing::{ip, tables};

const WEB: [&str; 2] = ["10.42.1.5", "fd42:0:0:1::5"];
const BATCH: &str = "10.42.1.6";
const SERVER: &str = "198.51.100.7";
const SANDBOX: &str = "allow tcp/443 from role=web to domain:*.shop.test\ndefault deny";

struct Host {
    tables: Tables,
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

    /// Gives `web` an address, by way of an alias.
    fn answer(&self, name: &str, address: &str) {
        let message = response(name, &[(name, 60, "edge.cdn.test"), ("edge.cdn.test", 1, address)]);
        self.learned.handle_answer(&WEB.map(ip), &message, self.start);
    }

    fn allows(&self, src: &str, dst: &str, dst_port: u16) -> bool {
        self.tables.decide_new(&to(src, dst, dst_port)).allows()
    }

    fn lookup(&self, addresses: &[&str], name: &str) -> Lookup {
        self.tables.policy.judge_lookup(&Vec::from_iter(addresses.iter().map(|it| ip(it))), name)
    }
}

fn to(src: &str, dst: &str, dst_port: u16) -> Tuple {
    Tuple { src: ip(src), dst: ip(dst), protocol: 6, src_port: 40_000, dst_port }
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
    let is_harmless = |name: &str| host.lookup(&WEB, name) < Lookup::Watched;
    host.learned.handle_report(&WEB.map(ip), &forged, is_harmless, host.start);

    assert!(!host.allows(WEB[0], SERVER, 443));
    assert_eq!(host.tables.policy.asked_names(ip(WEB[0]), ip(SERVER)), ["other.test"]);
}

#[test]
fn container_that_may_reach_only_some_domains_gets_no_other_answers() {
    let host = Host::new(SANDBOX);
    assert_eq!(host.lookup(&WEB, "api.shop.test"), Lookup::Watched);
    // Only its IPv4 address has the label.
    assert_eq!(host.lookup(&WEB, "secret.evil.test"), Lookup::Refused(None));
    assert_eq!(host.lookup(&[BATCH], "secret.evil.test"), Lookup::Unconcerned);

    for (rules, expected) in [
        ("default deny", Lookup::Unconcerned),
        ("deny any from any to domain:*", Lookup::Refused(Some(0))),
        ("allow tcp/443 from any to domain:a.test", Lookup::Open),
        ("allow tcp/443 from any to domain:a.test\nreject any from role=web to any", Lookup::Refused(Some(1))),
        ("allow tcp/443 from any to 0.0.0.0/0\ndeny any from any to domain:*\ndefault deny", Lookup::Open),
        ("allow tcp/443 from any to any\nallow tcp/22 from any to domain:b.test\ndefault deny", Lookup::Watched),
        ("deny tcp/25 from any to domain:b.test", Lookup::Watched),
    ] {
        assert_eq!(Host::new(rules).lookup(&WEB[..1], "b.test"), expected, "{rules}");
    }
}
