use overlay_wire::Prefix;

use super::*;
use crate::policy::{HostResolver, LabelUse, PublishedPortTable, RequestInspection, ServedPorts};
use crate::testing::{ip, prefix};

const HOST: &str = "10.42.1.1";
const LAPTOP: &str = "10.42.1.9";
const PHONE: &str = "10.42.1.10";
const NEIGHBOUR: &str = "10.42.1.5";
const SHOP: &str = "10.42.2.230";
const OTHER_HOST: &str = "10.42.2.1";
const PROXY: &str = "10.42.2.4";

struct Names;

impl HostResolver for Names {
    fn prefixes(&self, _: &str) -> Option<Vec<Prefix>> {
        Some(vec![prefix("10.42.1.0/24")])
    }

    fn network(&self, name: &str) -> Option<Vec<Prefix>> {
        self.prefixes(name)
    }

    fn device(&self, name: &str) -> Option<Vec<Prefix>> {
        (name == "laptop").then(|| vec![Prefix::host(ip(LAPTOP))])
    }
}

fn index(block: &str) -> Fib<()> {
    Fib::build(vec![(prefix(block), ())])
}

/// The laptop has the shop's network, and the phone one that covers the whole pool.
fn policy(text: &str) -> CompiledPolicy {
    let device = |name: &str, block| {
        let networks = vec![Arc::new(index(block))];
        Arc::new(DeviceAccess {
            name: name.into(),
            networks,
            host_addresses: vec![ip(HOST)],
            is_expired: false,
            fingerprint: 0,
        })
    };
    let devices = [(ip(LAPTOP), device("laptop", "10.42.2.224/27")), (ip(PHONE), device("phone", "10.42.0.0/16"))];
    CompiledPolicy::compile(&text.parse().unwrap(), &Names)
        .with_hosts([ip(HOST), ip(OTHER_HOST)])
        .with_published(PublishedPortTable::new(Vec::new(), vec![(protocol::TCP, ip(HOST), 80)], Vec::new()))
        .with_devices(DeviceAccessTable {
            by_address: devices.into(),
            proxies: vec![ip(PROXY)],
            ..DeviceAccessTable::default()
        })
}

fn tuple(from: &str, to: &str, dst_port: u16) -> FlowTuple {
    FlowTuple { src: ip(from), dst: ip(to), protocol: protocol::TCP, src_port: 40_000, dst_port }
}

fn allows(policy: &CompiledPolicy, from: &str, to: &str, port: u16) -> bool {
    let end = |address| if address == HOST { EndClass::Host } else { EndClass::Member };
    policy.decide(&tuple(from, to, port), end(from), end(to)).allows()
}

#[test]
fn broad_allowances_and_defaults_change_nothing_for_a_device() {
    for text in [
        "default members",
        "default open",
        "default deny",
        "allow any from any to any",
        "allow any from 10.42.0.0/16 to 10.42.0.0/16",
        "allow any from host:h1 to any\nallow any from any to net:default",
        "deny any from net:default to any",
    ] {
        let policy = policy(text);
        for (from, to, port) in [(LAPTOP, SHOP, 80), (LAPTOP, HOST, 53), (LAPTOP, PROXY, 443), (PHONE, NEIGHBOUR, 80)] {
            assert!(allows(&policy, from, to, port), "{text}: {from} to {to}");
        }
        for (from, to, port) in [
            (LAPTOP, NEIGHBOUR, 80),
            (PHONE, HOST, 80),
            (PHONE, OTHER_HOST, 53),
            (PHONE, PROXY, 7443),
            (PHONE, LAPTOP, 22),
            (SHOP, LAPTOP, 22),
            (HOST, LAPTOP, 22),
        ] {
            assert!(!allows(&policy, from, to, port), "{text}: {from} to {to}");
        }
    }
}

#[test]
fn rule_about_a_device_opens_only_for_that_device() {
    let policy = policy("allow tcp/22 from device:laptop to any\nallow tcp/9000 from any to device:laptop");
    assert!(allows(&policy, LAPTOP, HOST, 22) && allows(&policy, SHOP, LAPTOP, 9000));
    assert!(!allows(&policy, PHONE, HOST, 22) && !allows(&policy, LAPTOP, HOST, 23));
    assert!(!allows(&policy, LAPTOP, PHONE, 22) && !allows(&policy, PHONE, LAPTOP, 9000), "`any` is no other device");
}

#[test]
fn broad_refusal_holds_with_its_exceptions() {
    let policy = policy("allow tcp/80 from any to any\ndeny any from any to any");
    assert!(allows(&policy, LAPTOP, SHOP, 80) && allows(&policy, LAPTOP, HOST, 53));
    assert!(!allows(&policy, LAPTOP, SHOP, 5432));
}

#[test]
fn allowance_for_containers_does_not_spare_a_device_the_rules_about_requests() {
    let policy = policy("allow any from net:default to any\ndeny tcp/80 from any to any http POST");
    let inspection =
        |from| policy.inspection(&tuple(from, SHOP, 80), (EndClass::Member, EndClass::Member), LabelUse::Count);
    assert_eq!((inspection(NEIGHBOUR), inspection(LAPTOP)), (RequestInspection::None, RequestInspection::Enforced));
}

#[test]
fn expired_device_has_no_rights() {
    let mut policy = policy("allow any from device:laptop to any");
    Arc::make_mut(policy.devices.by_address.get_mut(&ip(LAPTOP)).unwrap()).is_expired = true;
    assert!(!allows(&policy, LAPTOP, SHOP, 80) && !allows(&policy, LAPTOP, HOST, 53));
}

#[test]
fn only_a_rule_that_holds_for_devices_shadows_one_about_a_device() {
    let warnings = |first: &str| policy(&format!("{first}\nallow tcp from device:laptop to any")).warnings().len();
    assert_eq!(warnings("allow any from any to any"), 0);
    assert_eq!(warnings("deny any from host:h1 to any"), 0);
    assert_eq!(warnings("deny any from any to any"), 1);
    assert_eq!(warnings("allow any from device:gone to any"), 1);
}

#[test]
fn container_at_the_address_of_a_device_cannot_use_its_rights_elsewhere() {
    let mut policy = policy("allow any from any to any");
    assert!(allows(&policy, NEIGHBOUR, OTHER_HOST, 22));
    policy.devices.unreserved = vec![ip(NEIGHBOUR)];
    assert!(!allows(&policy, NEIGHBOUR, OTHER_HOST, 22));
}

#[test]
fn rule_about_a_device_leaves_a_registered_port_open() {
    let is_open = |from: &str| {
        let rules = format!("allow tcp/8080 from {from} to any").parse().unwrap();
        ServedPorts::new([(ip(HOST), 8080).into()].into(), &rules, &Names).admits(&tuple(NEIGHBOUR, HOST, 8080))
    };
    assert!(is_open("device:laptop") && !is_open("role=admin"));
}
