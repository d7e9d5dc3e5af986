//! The NetworkPolicy of `networking.k8s.io/v1`. Its rules only allow, so a peer or a port that is wrong is left out.

use serde::Deserialize;

use super::values::{LenientValue, RawSelector, all_ports, items, parse_cidr, port_range};
use super::{PolicyDiagnostic, PolicyFallback, PolicyFault, PolicyMetadata, PolicyPart, ReducedPolicy};
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyDirection, PolicyPeer, PolicyPorts,
    PolicyProtocol, PolicyRule, PolicyTier, RuleAction,
};

/// A NetworkPolicy. The items of the API's lists have no `kind`, and this type does not ask for one.
#[derive(Debug, Clone, Deserialize)]
pub struct NetworkPolicyObject {
    /// Its name and namespace.
    #[serde(default)]
    pub metadata: PolicyMetadata,
    spec: Option<LenientValue<NetworkPolicySpec>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct NetworkPolicySpec {
    pod_selector: Option<RawSelector>,
    policy_types: Option<Vec<String>>,
    ingress: Option<Vec<LenientValue<NetworkPolicyRule>>>,
    egress: Option<Vec<LenientValue<NetworkPolicyRule>>>,
}

/// An unknown field may narrow the rule, so it must not be ignored.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct NetworkPolicyRule {
    from: Option<Vec<LenientValue<NetworkPolicyPeer>>>,
    to: Option<Vec<LenientValue<NetworkPolicyPeer>>>,
    ports: Option<Vec<LenientValue<NetworkPolicyPort>>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NetworkPolicyPeer {
    pod_selector: Option<RawSelector>,
    namespace_selector: Option<RawSelector>,
    ip_block: Option<IpBlock>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct IpBlock {
    cidr: String,
    except: Option<Vec<String>>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct NetworkPolicyPort {
    protocol: Option<String>,
    port: Option<NumberOrName>,
    end_port: Option<i64>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(untagged)]
enum NumberOrName {
    Number(i64),
    Name(String),
}

impl NetworkPolicyObject {
    /// The policy that is enforced for this object.
    #[must_use]
    pub fn reduce(&self) -> ReducedPolicy {
        let namespace = self.metadata.namespace.as_deref().filter(|name| !name.is_empty()).unwrap_or("default");
        let mut flaws = Vec::new();
        let mut policy = KubernetesPolicy {
            tier: PolicyTier::Namespace,
            subject: PodSet {
                namespaces: NamespaceSelector::Named(namespace.to_owned()),
                pods: LabelSelector::default(),
            },
            egress: Some(Vec::new()),
            ingress: Some(Vec::new()),
            audit: self.metadata.is_audited(&mut flaws),
            http: None,
        };
        match self.spec.as_ref().map_or(Ok(&NetworkPolicySpec::default()), LenientValue::get) {
            Ok(spec) => spec.fill(&mut policy, namespace, &mut flaws),
            Err(fault) => flaws.push(PolicyDiagnostic {
                part: PolicyPart::Field("spec"),
                fault,
                fallback: PolicyFallback::OnlyDenies,
            }),
        }
        self.metadata.limit_requests(&mut policy, &mut flaws);
        ReducedPolicy { key: format!("{namespace}/{}", self.metadata.name), policy, flaws }
    }
}

impl NetworkPolicySpec {
    fn fill(&self, policy: &mut KubernetesPolicy, namespace: &str, diagnostics: &mut Vec<PolicyDiagnostic>) {
        let mut subject_fault = None;
        policy.subject.pods =
            self.pod_selector.as_ref().map(|it| it.reduce_leniently(&mut subject_fault)).unwrap_or_default();
        let types = items(&self.policy_types);
        let unknown_type = types.iter().find(|name| *name != "Ingress" && *name != "Egress");
        let type_fault = unknown_type.map(|name| PolicyFault::invalid("type", name, "Ingress or Egress"));
        let only_denies = subject_fault.is_some() || type_fault.is_some();
        for (path, fault) in [("spec.podSelector", subject_fault), ("spec.policyTypes", type_fault)] {
            diagnostics.extend(fault.map(|fault| PolicyDiagnostic {
                part: PolicyPart::Field(path),
                fault,
                fallback: PolicyFallback::OnlyDenies,
            }));
        }

        let mut reduce = |direction, name: &str, is_default: bool, rules: &[LenientValue<NetworkPolicyRule>]| {
            let is_listed = types.iter().any(|listed| listed == name) || unknown_type.is_some();
            (is_listed || (types.is_empty() && is_default)).then(|| {
                let rules = rules.iter().enumerate().filter(|_| !only_denies);
                rules.map(|(index, rule)| reduce_rule(rule, direction, index, namespace, diagnostics)).collect()
            })
        };
        policy.ingress = reduce(PolicyDirection::Ingress, "Ingress", true, items(&self.ingress));
        policy.egress = reduce(PolicyDirection::Egress, "Egress", !items(&self.egress).is_empty(), items(&self.egress));
    }
}

fn reduce_rule(
    rule: &LenientValue<NetworkPolicyRule>,
    direction: PolicyDirection,
    index: usize,
    namespace: &str,
    diagnostics: &mut Vec<PolicyDiagnostic>,
) -> PolicyRule {
    let part = PolicyPart::Rule(direction, index);
    let lists = rule.get().and_then(|rule| match (direction, &rule.from, &rule.to) {
        (PolicyDirection::Ingress, peers, None) | (PolicyDirection::Egress, None, peers) => {
            Ok((items(peers), items(&rule.ports)))
        }
        _ => Err(PolicyFault::Has("the peers of the other direction")),
    });
    let (parties, ports) = match lists {
        Ok((peers, ports)) => {
            let mut report =
                |fault| diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::EntryLeftOut });
            let parties = reduce_list(peers, PolicyPeer::Anyone, |peer| peer.reduce(namespace), &mut report);
            (parties, reduce_list(ports, PolicyPorts::All, NetworkPolicyPort::reduce, &mut report))
        }
        Err(fault) => {
            diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::MatchesNothing });
            (Vec::new(), Vec::new())
        }
    };
    PolicyRule { name: String::new(), action: RuleAction::Accept, parties, ports }
}

/// A list that is empty in the object matches everything. One that becomes empty here matches nothing.
fn reduce_list<T, R>(
    entries: &[LenientValue<T>],
    everything: R,
    reduce: impl Fn(&T) -> Result<R, PolicyFault>,
    report: &mut impl FnMut(PolicyFault),
) -> Vec<R> {
    if entries.is_empty() {
        return vec![everything];
    }
    let mut reduced = Vec::with_capacity(entries.len());
    reduced.extend(entries.iter().filter_map(|entry| entry.get().and_then(&reduce).map_err(&mut *report).ok()));
    reduced
}

impl NetworkPolicyPeer {
    fn reduce(&self, namespace: &str) -> Result<PolicyPeer, PolicyFault> {
        match (&self.ip_block, &self.namespace_selector, &self.pod_selector) {
            (None, None, None) => Err(PolicyFault::Has("an empty peer")),
            (Some(IpBlock { cidr, except }), None, None) => {
                let except = items(except).iter().map(|text| parse_cidr(text)).collect::<Result<_, _>>()?;
                Ok(PolicyPeer::Block { range: parse_cidr(cidr)?, except })
            }
            (Some(_), ..) => Err(PolicyFault::Has("a peer with both an ipBlock and a selector")),
            (None, namespaces, pods) => Ok(PolicyPeer::Pods(PodSet {
                namespaces: match namespaces {
                    Some(selector) => NamespaceSelector::Selected(selector.reduce()?),
                    None => NamespaceSelector::Named(namespace.to_owned()),
                },
                pods: pods.as_ref().map(RawSelector::reduce).transpose()?.unwrap_or_default(),
            })),
        }
    }
}

impl NetworkPolicyPort {
    fn reduce(&self) -> Result<PolicyPorts, PolicyFault> {
        let protocol = match self.protocol.as_deref() {
            None | Some("TCP") => PolicyProtocol::Tcp,
            Some("UDP") => PolicyProtocol::Udp,
            Some("SCTP") => PolicyProtocol::Sctp,
            Some(other) => return Err(PolicyFault::invalid("protocol", other, "TCP, UDP or SCTP")),
        };
        match (&self.port, self.end_port) {
            (Some(NumberOrName::Number(first)), last) => port_range(protocol, *first, last.unwrap_or(*first)),
            (_, Some(_)) => Err(PolicyFault::Has("an endPort without a numbered port")),
            (Some(NumberOrName::Name(name)), None) if !name.bytes().any(|byte| byte.is_ascii_lowercase()) => {
                Err(PolicyFault::invalid("port name", name, "a number without quotes or a name with a letter"))
            }
            (Some(NumberOrName::Name(name)), None) => {
                Ok(PolicyPorts::Named { protocol: Some(protocol), name: name.clone() })
            }
            (None, None) => Ok(all_ports(protocol)),
        }
    }
}
