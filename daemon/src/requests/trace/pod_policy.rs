//! Advice on permitting a flow that Kubernetes' network policies stop.
//!
//! Every node has all policies, so it can also advise on a policy that the other node enforces.

use std::net::IpAddr;

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_dataplane::policy::pod_policy::{CompiledPodPolicy, DenialSource, FlowAge, OtherEnd, PodFlow, PodVerdict};
use overlay_dataplane::{FlowTuple, OwnerLocation, PacketTables};
use overlay_wire::Prefix;
use overlay_wire::gossip::TracedPacket;
use overlay_wire::kubernetes::policy::{Pod, PolicyDirection, PolicyProtocol, PolicyTier};

/// Labels that controllers change with every rollout or run. A rule that names them would soon match nothing.
const VOLATILE_LABELS: [&str; 5] = [
    "pod-template-hash",
    "pod-template-generation",
    "controller-revision-hash",
    "controller-uid",
    "batch.kubernetes.io/controller-uid",
];

/// The change that would permit a packet at ingress or egress; `None` unless a policy stops it, as far as this node knows.
pub(super) fn permitting_change(
    pod_policy: &CompiledPodPolicy,
    direction: PolicyDirection,
    packet: &TracedPacket,
) -> Option<String> {
    let TracedPacket { src, dst, protocol, src_port, dst_port, .. } = *packet;
    let (own, other) = if direction == PolicyDirection::Egress { (src, dst) } else { (dst, src) };
    let (pod, policies) = (pod_policy.pod(own)?, pod_policy.policies());
    let counterpart = match pod_policy.class(other) {
        Some(class) => OtherEnd::Pod(class),
        None if pod_policy.awaits_pod(other) => OtherEnd::Unknown,
        None => OtherEnd::Address,
    };
    let flow = PodFlow { tuple: &FlowTuple { src, dst, protocol, src_port, dst_port }, age: FlowAge::New, names: None };
    let PodVerdict::Denied(source) = policies.judge(direction, pod_policy.class(own)?, counterpart, &flow) else {
        return None;
    };
    let policy = format!(
        "a NetworkPolicy in the namespace {} that selects {}, with the {direction} rule {}",
        pod.namespace,
        pod.name,
        rule_text(
            direction,
            &pod_policy.pod(other).map_or_else(|| block_text(other), |other| pod_text(other, pod)),
            packet
        )
    );
    let DenialSource::Rule(rule) = source else { return Some(policy) };
    let text = policies.describe_rule(direction, rule);
    Some(match policies.policy(rule.policy)?.1.tier {
        PolicyTier::Admin(_) => {
            format!("an Accept or Pass rule ahead of {text}; no NetworkPolicy overrides the Admin tier")
        }
        PolicyTier::Namespace | PolicyTier::Baseline(_) => {
            format!("{policy}, which also closes the pod's other {direction}; or an Accept rule ahead of {text}")
        }
    })
}

/// Advises on the last step that another host has reported, if one of its pod policies is what stops the packet.
pub(super) fn advise_on_remote(step: &mut TraceStep, pod_policy: &CompiledPodPolicy, packet: &TracedPacket) {
    let direction = PolicyDirection::ALL.into_iter().find(|direction| step.text.starts_with(&format!("{direction} ")));
    let advice = direction
        .filter(|_| step.outcome == TraceOutcome::Denied)
        .and_then(|direction| permitting_change(pod_policy, direction, packet));
    step.permit = advice.or(step.permit.take());
}

/// Says where the labels of a pod have to come from.
pub(super) fn labels_advice(tables: &PacketTables, address: IpAddr) -> String {
    match tables.owner(address) {
        Some(route @ OwnerLocation::Peer(_)) => format!(
            "the labels of {address}, which {} tells if a pod has that address, it is reachable and its release enforces \
             network policies; `overlayctl status` there shows what it lacks",
            tables.peer_name(route)
        ),
        Some(OwnerLocation::Local) | None => format!(
            "the labels of {address} and of its namespace, which this node's agent gets from the API server; \
             `overlayctl status` shows what it lacks"
        ),
    }
}

/// A rule of a NetworkPolicy in YAML. Protocols without ports pass only a rule that names none.
fn rule_text(direction: PolicyDirection, party: &str, packet: &TracedPacket) -> String {
    let ports = PolicyProtocol::from_number(packet.protocol).map_or_else(String::new, |protocol| {
        format!(", ports: [{{protocol: {}, port: {}}}]", format!("{protocol:?}").to_uppercase(), packet.dst_port)
    });
    format!("`{{{}: [{{{party}}}]{ports}}}`", if direction == PolicyDirection::Egress { "to" } else { "from" })
}

fn block_text(address: IpAddr) -> String {
    format!("ipBlock: {{cidr: \"{}\"}}", Prefix::host(address))
}

fn pod_text(other: &Pod, own: &Pod) -> String {
    let lasting = other.labels.iter().filter(|(key, _)| !VOLATILE_LABELS.contains(&key.as_str()));
    let labels: Vec<String> = lasting.map(|(key, value)| format!("{key}: {value:?}")).collect();
    let pods = format!("podSelector: {{matchLabels: {{{}}}}}", labels.join(", "));
    if other.namespace == own.namespace {
        return pods;
    }
    format!("namespaceSelector: {{matchLabels: {{kubernetes.io/metadata.name: {:?}}}}}, {pods}", other.namespace)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use overlay_dataplane::policy::pod_policy::{NetworkPolicySet, PodAddresses, PodPolicyBuilder};
    use overlay_wire::kubernetes::policy::{PolicyTables, Workload};

    use super::*;

    const WEB: [u8; 4] = [10, 42, 1, 9];
    const DB: [u8; 4] = [10, 42, 2, 9];

    /// The pod policies of the node of `shop/web`, with one policy for `bank/db` on another node.
    fn pod_policy(tier: &str, rules: &str) -> CompiledPodPolicy {
        let changes = format!(
            r#"{{"namespaces":{{"shop":{{}},"bank":{{}}}},"policies":{{"p":{{"tier":{tier},"ingress":[{rules}],
                "subject":{{"namespaces":{{"named":"bank"}},"pods":[]}}}}}}}}"#
        );
        let mut tables = PolicyTables::default();
        tables.apply(serde_json::from_str(&changes).unwrap());
        let pod = |namespace: &str, name: &str| {
            let labels = [("app", name), ("pod-template-hash", "5d")].map(|(k, v)| (k.to_owned(), v.to_owned())).into();
            Workload::Pod(Arc::new(Pod { namespace: namespace.into(), name: name.into(), labels, ports: Vec::new() }))
        };
        let population = PodAddresses {
            own_prefixes: vec!["10.42.1.0/24".parse().unwrap()],
            node_prefixes: vec!["10.42.2.0/24".parse().unwrap()],
            occupants: vec![(WEB.into(), pod("shop", "web")), (DB.into(), pod("bank", "db"))],
            awaited: Vec::new(),
        };
        PodPolicyBuilder::default().build(&Arc::new(NetworkPolicySet::compile(&tables)), &population)
    }

    fn packet(src: [u8; 4], protocol: u8) -> TracedPacket {
        let (src, dst) = (src.into(), DB.into());
        TracedPacket { protocol, src, dst, src_port: 1, dst_port: 5432, size: 40, may_fragment: false }
    }

    #[test]
    fn isolated_pod_gets_a_rule_to_paste() {
        let pod_policy = pod_policy(r#""namespace""#, "");
        assert_eq!(
            permitting_change(&pod_policy, PolicyDirection::Ingress, &packet(WEB, 6)).unwrap(),
            "a NetworkPolicy in the namespace bank that selects db, with the ingress rule `{from: [{namespaceSelector: \
             {matchLabels: {kubernetes.io/metadata.name: \"shop\"}}, podSelector: {matchLabels: {app: \"web\"}}}], \
             ports: [{protocol: TCP, port: 5432}]}`"
        );
        let ping = permitting_change(&pod_policy, PolicyDirection::Ingress, &packet([192, 0, 2, 1], 1)).unwrap();
        assert!(ping.ends_with("`{from: [{ipBlock: {cidr: \"192.0.2.1/32\"}}]}`"), "{ping}");
        assert_eq!(permitting_change(&pod_policy, PolicyDirection::Egress, &packet(WEB, 6)), None);
    }

    #[test]
    fn denial_of_another_node_gets_the_advice_of_its_tier() {
        let advice = |tier, text: &str| {
            let (host, step, text) = ("b".to_owned(), "policy".to_owned(), text.to_owned());
            let mut step = TraceStep { host, step, outcome: TraceOutcome::Denied, text, permit: Some("there".into()) };
            let pod_policy = pod_policy(tier, r#"{"action":"Deny","parties":["anyone"],"ports":["all"]}"#);
            advise_on_remote(&mut step, &pod_policy, &packet(WEB, 6));
            step.permit.unwrap()
        };
        let admin = advice(r#"{"admin":1}"#, "ingress to bank/db: ...");
        assert!(admin.starts_with("an Accept or Pass rule ahead of ClusterNetworkPolicy p"), "{admin}");
        assert!(advice(r#"{"baseline":1}"#, "ingress to bank/db: ...").starts_with("a NetworkPolicy"));
        assert_eq!(advice(r#"{"admin":1}"#, "rule 1: deny any from any to any"), "there");
    }
}
