//! The join of leases and pods, and when a pod may be attached.

use overlay_plumbing::lease::PodClaim;
use overlay_wire::kubernetes::pod_name_label;
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyTables, PolicyTier,
};

use super::*;

fn address(lease: u8) -> IpAddr {
    [10, 42, 1, lease].into()
}

fn claim(uid: Option<&str>, name: &str) -> PodClaim {
    PodClaim { uid: uid.map(str::to_owned), namespace: "shop".to_owned(), name_label: pod_name_label(name) }
}

/// Leases 10 and up for the claims, and lease 9 for a container that is not a pod.
fn leases(claims: &[PodClaim]) -> OwnLabels {
    let mut leases = OwnLabels::default();
    leases.known.insert(address(9), Default::default());
    for (lease, claim) in (10..).zip(claims) {
        leases.known.insert(address(lease), Default::default());
        leases.pods.insert(lease.into(), (claim.clone(), vec![address(lease)]));
    }
    leases
}

/// Tables without policies. Each pod is given as UID, name and the value of its label `v`.
fn tables(pods: &[(&str, &str, &str)]) -> PolicyTables {
    let pod = |(uid, name, value): &(&str, &str, &str)| {
        let labels = [("v".to_owned(), (*value).to_owned())].into();
        let pod = Pod { namespace: "shop".to_owned(), name: (*name).to_owned(), labels, ports: Vec::new() };
        ((*uid).to_owned(), Arc::new(pod))
    };
    let namespaces = [("shop".to_owned(), Arc::default())].into();
    PolicyTables { pods: pods.iter().map(pod).collect(), namespaces, ..PolicyTables::default() }
}

fn with_policy(mut tables: PolicyTables) -> PolicyTables {
    let subject = PodSet { namespaces: NamespaceSelector::Named("shop".to_owned()), pods: LabelSelector::default() };
    let policy = KubernetesPolicy {
        tier: PolicyTier::Namespace,
        subject,
        egress: None,
        ingress: Some(Vec::new()),
        audit: false,
        http: None,
    };
    tables.policies.insert("shop/closed".to_owned(), Arc::new(policy));
    tables
}

fn restored(tables: Option<PolicyTables>) -> NodePolicies {
    NodePolicies::default().with_tables(tables.map(Arc::new))
}

fn sent(tables: Option<PolicyTables>) -> NodePolicies {
    NodePolicies { is_current: true, ..restored(tables) }
}

/// One word for each lease.
fn joined(pod_cache: &mut LeasePodCache, leases: &OwnLabels, policies: &NodePolicies) -> String {
    let own = pod_cache.join(leases, policies);
    if !own.need_pod_policy(policies) {
        return "no gates".to_owned();
    }
    let word = |address| match own.workloads.get(address) {
        _ if own.awaited.contains(address) => "awaited",
        Some(Workload::Pod(pod)) => &pod.labels["v"],
        Some(Workload::Other) => "other",
        None => "unknown",
    };
    leases.known.keys().map(word).collect::<Vec<&str>>().join(" ")
}

#[test]
fn lease_finds_its_pod_by_uid_and_only_without_one_by_name() {
    let long = "x".repeat(200);
    let leases = leases(&[claim(Some("1"), "web"), claim(Some("old"), "web"), claim(None, &long), claim(None, "gone")]);
    let policies = sent(Some(with_policy(tables(&[("1", "web", "a"), ("2", &long, "b")]))));
    assert_eq!(joined(&mut LeasePodCache::default(), &leases, &policies), "other a awaited b awaited");
    let own = LeasePodCache::default().join(&leases, &policies);
    assert_eq!(Vec::from_iter(own.awaited_names), ["shop/gone", "shop/web"]);
}

#[test]
fn deleted_pod_keeps_its_last_labels_as_long_as_its_lease() {
    let (mut pod_cache, both) = (LeasePodCache::default(), leases(&[claim(Some("1"), "web"), claim(None, "db")]));
    let state = |pods: &[(&str, &str, &str)]| sent(Some(with_policy(tables(pods))));
    assert_eq!(joined(&mut pod_cache, &both, &state(&[("1", "web", "a"), ("2", "db", "b")])), "other a b");
    assert_eq!(joined(&mut pod_cache, &both, &state(&[("1", "web", "c"), ("2", "db", "d")])), "other c d");
    let successors = state(&[("3", "web", "e"), ("4", "db", "f")]);
    assert_eq!(joined(&mut pod_cache, &both, &successors), "other c d");
    assert_eq!(joined(&mut pod_cache, &leases(&[]), &successors), "other");
    assert!(pod_cache.pods.is_empty());
}

#[test]
fn lost_or_stale_file_cuts_off_unknown_pods_until_the_agent_is_heard() {
    let leases = leases(&[claim(Some("1"), "web"), claim(Some("2"), "new"), claim(None, "old")]);
    let join = |policies| joined(&mut LeasePodCache::default(), &leases, &policies);
    let known = || Some(tables(&[("1", "web", "a")]));
    assert_eq!(join(restored(None)), "other awaited awaited awaited");
    assert_eq!(join(restored(known())), "other a awaited awaited");
    assert_eq!(join(sent(known())), "other a unknown unknown");
    assert_eq!(join(sent(None)), "no gates");
    assert_eq!(
        Vec::from_iter(LeasePodCache::default().join(&leases, &sent(None)).workloads.into_values()),
        vec![Workload::Other; 4]
    );
}

#[test]
fn upgrade_cuts_off_no_pod() {
    let upgraded = NodePolicies { is_upgrade: true, ..NodePolicies::default() }.with_tables(None);
    assert_eq!(joined(&mut LeasePodCache::default(), &leases(&[claim(None, "old")]), &upgraded), "no gates");
    assert_eq!(joined(&mut LeasePodCache::default(), &leases(&[claim(Some("1"), "new")]), &upgraded), "other awaited");
}

#[test]
fn pod_is_admitted_once_it_can_be_judged_or_policies_are_off() {
    let (web, known) = (claim(Some("1"), "web"), with_policy(tables(&[("1", "web", "a")])));
    let homeless = sent(Some(PolicyTables { namespaces: BTreeMap::new(), ..known.clone() }));
    assert!(!restored(Some(known.clone())).admits(&web), "its policies may be stale");
    assert!(sent(Some(known)).admits(&web) && sent(None).admits(&web));
    assert!(!restored(None).admits(&web) && !sent(Some(tables(&[]))).admits(&web) && !homeless.admits(&web));
    assert_eq!(joined(&mut LeasePodCache::default(), &leases(&[web]), &homeless), "other awaited");
}

#[test]
fn change_of_pods_alone_compiles_nothing() {
    let first = sent(Some(with_policy(tables(&[]))));
    let is_kept = |tables| Arc::ptr_eq(&first.compiled, &first.with_tables(Some(Arc::new(tables))).compiled);
    assert!(is_kept(with_policy(tables(&[("1", "web", "a")]))));
    assert!(!is_kept(tables(&[])));
    assert!(!is_kept(PolicyTables { namespaces: BTreeMap::new(), ..with_policy(tables(&[])) }));
}
