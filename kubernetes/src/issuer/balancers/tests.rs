//! From pools and Services, as JSON, to the statuses that are written.

use std::collections::BTreeSet;

use overlay_wire::edge::MAX_ADDRESSES;
use proptest::prelude::*;

use super::refusal::{AllocationRefusal, ServiceIpFamily};
use super::*;

/// The objects of a cluster, and an API server that checks versions.
#[derive(Default)]
struct Bed {
    allocator: AddressAllocator,
    pools: BTreeMap<String, AddressPool>,
    egress: BTreeMap<String, Vec<IpAddr>>,
    nodes: BTreeMap<String, Vec<IpAddr>>,
    services: BTreeMap<String, Value>,
    version: u32,
}

fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn asking(annotation: &str, value: &str) -> Value {
    json!({"metadata": {"annotations": {annotation: value}}})
}

fn holding(address: &str) -> Value {
    json!({"status": {"loadBalancer": {"ingress": [{"ip": address}]}}})
}

fn merge(object: &mut Value, patch: &Value) {
    match patch.as_object() {
        Some(fields) => fields.iter().for_each(|(field, value)| merge(&mut object[field], value)),
        None => *object = patch.clone(),
    }
}

impl Bed {
    fn with_pool(ranges: &[&str]) -> Self {
        let mut bed = Self::default();
        bed.pool("lan", json!({"addresses": ranges}));
        bed
    }

    fn pool(&mut self, name: &str, spec: Value) {
        self.pools.insert(name.to_owned(), AddressPool::of(&json!({"spec": spec}), &mut Vec::new()));
    }

    /// Changes a Service. A new one is an IPv4 load balancer, and younger than the others.
    fn put(&mut self, name: &str, patch: Value) {
        self.version += 1;
        let metadata = json!({"name": name, "creationTimestamp": format!("{:09}", self.version)});
        let new = json!({"metadata": metadata, "spec": {"type": "LoadBalancer", "ipFamilies": ["IPv4"]}});
        let object = self.services.entry(name.to_owned()).or_insert(new);
        merge(object, &patch);
        object["metadata"]["resourceVersion"] = json!(self.version.to_string());
    }

    fn claims(&self) -> BTreeMap<String, AddressClaim> {
        self.services.iter().filter_map(|(key, object)| Some((key.clone(), AddressClaim::of(object)?))).collect()
    }

    fn plan_from(&mut self, services: &BTreeMap<String, AddressClaim>) -> AllocationPlan {
        let [pools, _] = edge::split_active_pools(self.pools.iter().map(|(name, pool)| (name.as_str(), pool)));
        let (egress, nodes) = (owners(self.egress.iter()), owners(self.nodes.iter()));
        self.allocator.plan(&AllocationInputs { pools, egress, nodes, services })
    }

    fn write(&mut self, change: &ServiceStatusChange) {
        let (name, version) =
            (change.service.name.as_ref().unwrap(), change.service.resource_version.as_ref().unwrap());
        let patch = claim::patch(version, &change.addresses, &Time(Timestamp::UNIX_EPOCH));
        let version_of = |object: &Value| object["metadata"]["resourceVersion"].clone();
        if self.services.get(name).map(version_of) == Some(version_of(&patch)) {
            self.put(name, patch);
        }
    }

    /// Writes until nothing is left to do, and returns the refusals.
    fn converge(&mut self) -> Vec<AllocationRefusal> {
        for _ in 0..4 {
            let plan = self.plan_from(&self.claims());
            if plan.changes.is_empty() {
                return plan.refusals.into_iter().map(|(_, refusal)| refusal).collect();
            }
            plan.changes.iter().for_each(|change| self.write(change));
        }
        panic!("the plans do not end");
    }

    fn addresses(&self, name: &str) -> String {
        AddressClaim::of(&self.services[name]).map_or_else(String::new, |claim| list(&claim.ingress))
    }
}

#[test]
fn service_gets_an_address_of_each_of_its_families_that_a_pool_has() {
    let mut bed = Bed::with_pool(&["192.0.2.8/30"]);
    let dual = |policy| json!({"spec": {"ipFamilies": ["IPv6", "IPv4"], "ipFamilyPolicy": policy}});
    bed.put("prefers", dual("PreferDualStack"));
    assert_eq!((bed.converge(), bed.addresses("prefers")), (vec![], "192.0.2.8".to_owned()));
    bed.put("requires", dual("RequireDualStack"));
    assert_eq!(bed.converge(), [AllocationRefusal::NoPool(ServiceIpFamily::Ipv6, None)]);
    bed.pool("six", json!({"addresses": ["2001:db8::/64"]}));
    assert_eq!((bed.converge(), bed.addresses("prefers")), (vec![], "2001:db8::1, 192.0.2.8".to_owned()));
    bed.put("prefers", json!({"spec": {"ipFamilies": ["IPv6"]}}));
    assert_eq!((bed.converge(), bed.addresses("prefers")), (vec![], "2001:db8::1".to_owned()));
}

#[test]
fn cluster_without_pools_gets_no_writes_and_events_only_where_the_overlay_is_asked_for() {
    let mut bed = Bed::default();
    bed.put("web", json!({}));
    bed.put("asks", asking("overlay/pool", "lan"));
    bed.put("cloud", holding("203.0.113.1"));
    assert_eq!((bed.converge(), bed.version), (vec![AllocationRefusal::UnknownPool("lan".to_owned())], 3));
    bed.pool("lan", json!({"addresses": ["192.0.2.8"], "autoAssign": false}));
    assert_eq!((bed.converge(), bed.addresses("web")), (vec![], String::new()));
}

#[test]
fn services_of_other_controllers_are_left_alone_and_keep_their_addresses() {
    let mut bed = Bed::with_pool(&["192.0.2.8/30"]);
    bed.put("cloud", holding("203.0.113.1"));
    bed.put("named", json!({"status": {"loadBalancer": {"ingress": [{"hostname": "lb.example.com"}]}}}));
    bed.put("proxied", json!({"metadata": {"labels": {"service.kubernetes.io/service-proxy-name": "other"}}}));
    bed.put("classed", json!({"spec": {"loadBalancerClass": "example.com/other"}}));
    bed.put("classed", holding("192.0.2.8"));
    let before = bed.services.clone();
    bed.put("web", json!({"spec": {"loadBalancerClass": "overlay.internal/edge"}}));
    assert_eq!((bed.converge(), bed.addresses("web")), (vec![], "192.0.2.9".to_owned()));
    bed.services.remove("web");
    assert_eq!(bed.services, before);
}

#[test]
fn addresses_that_are_in_use_or_unusable_are_skipped() {
    let mut bed = Bed::with_pool(&["127.0.0.1", "198.51.100.255-198.51.101.4"]);
    bed.nodes.insert("n1".to_owned(), vec![ip("198.51.101.1")]);
    bed.egress.insert("mail".to_owned(), vec![ip("198.51.101.2")]);
    bed.put("plain", json!({"spec": {"type": "ClusterIP", "externalIPs": ["198.51.101.3"]}}));
    bed.put("web", json!({}));
    assert_eq!((bed.converge(), bed.addresses("web")), (vec![], "198.51.101.4".to_owned()));
    bed.put("plain", json!({"spec": {"externalIPs": ["198.51.101.4"]}}));
    assert_eq!((bed.converge(), bed.addresses("web")), (vec![], "198.51.101.4".to_owned()));
}

#[test]
fn request_comes_before_an_older_service_that_takes_any_address() {
    let mut bed = Bed::with_pool(&["192.0.2.8/30"]);
    bed.pool("spare", json!({"addresses": ["198.51.100.1-198.51.100.2"], "autoAssign": false}));
    bed.put("any", json!({}));
    bed.put("field", json!({"spec": {"loadBalancerIP": "192.0.2.8", "externalIPs": ["192.0.2.8"]}}));
    bed.put("pooled", asking("overlay/pool", "spare"));
    bed.put("annotated", asking("overlay/addresses", " 198.51.100.1 "));
    assert_eq!(bed.converge(), []);
    let all = ["any", "field", "pooled", "annotated"].map(|name| bed.addresses(name));
    assert_eq!(all, ["192.0.2.9", "192.0.2.8", "198.51.100.2", "198.51.100.1"]);
}

#[test]
fn request_that_cannot_be_met_is_refused_with_its_reason() {
    let address = |text| asking("overlay/addresses", text);
    for (patch, refusal) in [
        (address("192.0.2.1"), AllocationRefusal::Taken(ip("192.0.2.1"), "Service", "first".to_owned())),
        (address("203.0.113.1"), AllocationRefusal::Outside(ip("203.0.113.1"), None)),
        (address("192.0.2.255"), AllocationRefusal::Unusable(ip("192.0.2.255"))),
        (address("2001:db8::1"), AllocationRefusal::OtherFamily(ip("2001:db8::1"))),
        (address("192.0.2.2,192.0.2.3"), AllocationRefusal::Malformed("192.0.2.2,192.0.2.3".to_owned())),
        (asking("overlay/pool", "wan"), AllocationRefusal::UnknownPool("wan".to_owned())),
    ] {
        let mut bed = Bed::with_pool(&["192.0.2.0/24"]);
        bed.put("first", json!({}));
        bed.converge();
        bed.put("second", patch);
        assert_eq!((bed.converge(), bed.addresses("second")), (vec![refusal], String::new()));
    }
}

#[test]
fn freed_address_is_given_out_last() {
    let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.2"]);
    bed.put("a", json!({}));
    bed.converge();
    bed.services.remove("a");
    ["b", "c", "d"].into_iter().for_each(|name| bed.put(name, json!({})));
    assert_eq!(bed.converge(), [AllocationRefusal::Exhausted(ServiceIpFamily::Ipv4, None)]);
    assert_eq!(["b", "c", "d"].map(|name| bed.addresses(name)), ["192.0.2.2", "192.0.2.1", ""]);
    bed.put("b", json!({"spec": {"type": "NodePort"}}));
    assert_eq!((bed.converge(), bed.addresses("d")), (vec![], "192.0.2.2".to_owned()));
    assert!(AddressClaim::of(&bed.services["b"]).is_none());
}

#[test]
fn restarted_issuer_changes_nothing_but_takes_back_what_has_no_pool() {
    let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.9"]);
    bed.put("web", holding("192.0.2.5"));
    bed.converge();
    let version = bed.version;
    bed.allocator = AddressAllocator::default();
    assert_eq!((bed.converge(), bed.version, bed.addresses("web")), (vec![], version, "192.0.2.5".to_owned()));
    (bed.allocator, bed.pools) = Default::default();
    assert_eq!((bed.converge(), bed.addresses("web")), (vec![], String::new()));
}

#[test]
fn address_of_another_controller_is_left_to_it_if_it_is_shared_or_a_nodes() {
    let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.9"]);
    bed.nodes.insert("n1".to_owned(), vec![ip("192.0.2.1")]);
    ["tcp", "udp"].into_iter().for_each(|name| bed.put(name, holding("192.0.2.5")));
    bed.put("of-node", holding("192.0.2.1"));
    assert_eq!((bed.converge(), bed.version), (vec![], 3));
}

#[test]
fn services_get_their_addresses_back_after_a_mistake_in_their_pool() {
    let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.9"]);
    bed.put("web", holding("192.0.2.5"));
    bed.put("mail", json!({}));
    for (range, addresses) in [("192.0.2.0/28", ["192.0.2.5", "192.0.2.1"]), ("192.0.2.1-9", ["", ""])].repeat(2) {
        bed.pool("lan", json!({"addresses": [range]}));
        bed.converge();
        assert_eq!(["web", "mail"].map(|name| bed.addresses(name)), addresses);
    }
}

#[test]
fn services_that_ask_for_one_address_share_it_unless_they_would_clash() {
    let second_gets_it = |first: Value, second: Value| {
        let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.9"]);
        for (name, protocol, more) in [("tcp", "TCP", first), ("udp", "UDP", second)] {
            let ports = json!([{"protocol": protocol, "port": 53}]);
            bed.put(name, json!({"spec": {"loadBalancerIP": "192.0.2.5", "ports": ports, "selector": {"app": "dns"}}}));
            bed.put(name, more);
        }
        let refusals = bed.converge();
        assert_eq!(bed.addresses("tcp"), "192.0.2.5");
        assert_eq!(refusals.is_empty(), bed.addresses("udp") == "192.0.2.5", "{refusals:?}");
        refusals.is_empty()
    };
    let place = |namespace, key| json!({"metadata": {"namespace": namespace, "annotations": {"overlay/share": key}}});
    let local = |app| json!({"spec": {"externalTrafficPolicy": "Local", "selector": {"app": app}}});
    assert!(second_gets_it(json!({}), json!({})));
    assert!(!second_gets_it(json!({}), json!({"spec": {"ports": [{"port": 53}]}})));
    assert!(second_gets_it(place("a", "dns"), place("b", "dns")));
    assert!(!second_gets_it(place("a", ""), place("b", "")) && !second_gets_it(place("a", ""), place("b", "dns")));
    assert!(second_gets_it(local("dns"), local("dns")));
    assert!(!second_gets_it(local("dns"), local("web")) && !second_gets_it(json!({}), local("dns")));
}

#[test]
fn service_that_begins_to_clash_loses_the_shared_address_even_if_it_is_older() {
    let mut bed = Bed::with_pool(&["192.0.2.5"]);
    let asking = |port: u16| json!({"spec": {"loadBalancerIP": "192.0.2.5", "ports": [{"port": port}]}});
    bed.put("older", asking(81));
    bed.put("younger", asking(80));
    assert_eq!(bed.converge(), []);
    bed.put("older", asking(80));
    bed.converge();
    assert_eq!([bed.addresses("older"), bed.addresses("younger")], ["", "192.0.2.5"]);
}

#[test]
fn ten_thousand_services_get_what_egress_addresses_leave_of_the_limit() {
    let mut bed = Bed::with_pool(&["10.0.0.0/8"]);
    bed.egress.insert("mail".to_owned(), vec![ip("192.0.2.9"), ip("2001:db8::9")]);
    (0..10_000).for_each(|number| bed.put(&format!("s{number}"), json!({})));
    assert_eq!(bed.converge(), vec![AllocationRefusal::Limit; 10_000 - (MAX_ADDRESSES - 2)]);
    assert!(!bed.addresses("s253").is_empty() && bed.addresses("s254").is_empty());
}

proptest! {
    /// The watch lags, and writes arrive late, in any order or never.
    #[test]
    fn no_address_is_ever_in_two_statuses(steps in prop::collection::vec((0..8, 0..4_usize, 1..4), 0..80)) {
        let mut bed = Bed::with_pool(&["192.0.2.1-192.0.2.3"]);
        let (mut seen, mut under_way) = (BTreeMap::new(), Vec::new());
        for (step, index, last) in steps {
            let name = format!("s{index}");
            match step {
                0 => bed.put(&name, asking("overlay/addresses", "")),
                1 => bed.put(&name, asking("overlay/addresses", &format!("192.0.2.{last}"))),
                2 => drop(bed.services.remove(&name)),
                3 => seen = bed.claims(),
                4 | 5 => under_way.extend(bed.plan_from(&seen).changes),
                _ if under_way.is_empty() => {}
                _ => bed.write(&under_way.remove(index % under_way.len())),
            }
            let all: Vec<_> = bed.claims().into_values().flat_map(|claim| claim.ingress).collect();
            prop_assert_eq!(all.len(), all.iter().collect::<BTreeSet<_>>().len());
        }
        bed.converge();
    }
}
