//! The ClusterNetworkPolicy of `policy.networking.k8s.io`, whose versions `v1beta1` and `v1alpha2` have the same shape.
//!
//! A rule that cannot be understood fails closed as the API defines it: an `Accept` matches nothing, and any other denies everything.

use serde::Deserialize;
use serde::de::IgnoredAny;

use super::values::{LenientValue, RawSelector, all_ports, items, parse_cidr, port_range};
use super::{PolicyDiagnostic, PolicyFallback, PolicyFault, PolicyMetadata, PolicyPart, ReducedPolicy};
use overlay_wire::kubernetes::policy::{
    KubernetesPolicy, LabelSelector, NamespaceSelector, PodSet, PolicyDirection, PolicyPeer, PolicyPorts,
    PolicyProtocol, PolicyRule, PolicyTier, RuleAction,
};

/// The longest domain name, without its final dot (RFC 1035, section 2.3.4).
const MAX_DOMAIN_BYTES: usize = 253;

/// A ClusterNetworkPolicy.
#[derive(Debug, Clone, Deserialize)]
pub struct ClusterPolicyObject {
    /// Its name.
    #[serde(default)]
    pub metadata: PolicyMetadata,
    spec: Option<LenientValue<ClusterPolicySpec>>,
}

#[derive(Debug, Clone, Deserialize)]
struct ClusterPolicySpec {
    #[serde(default)]
    tier: String,
    #[serde(default)]
    priority: i32,
    subject: Option<Box<LenientValue<ClusterPolicyPeer>>>,
    ingress: Option<Vec<ClusterPolicyRule>>,
    egress: Option<Vec<ClusterPolicyRule>>,
}

#[derive(Debug, Clone, Deserialize)]
struct ClusterPolicyRule {
    name: Option<String>,
    action: Option<String>,
    from: Option<LenientValue<Vec<ClusterPolicyPeer>>>,
    to: Option<LenientValue<Vec<ClusterPolicyPeer>>>,
    protocols: Option<LenientValue<Vec<ClusterPolicyProtocol>>>,
    /// Drafts of the API had this in place of `protocols`. To ignore it would open every port.
    ports: Option<IgnoredAny>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ClusterPolicyPeer {
    namespaces: Option<RawSelector>,
    pods: Option<NamespacedPods>,
    nodes: Option<RawSelector>,
    networks: Option<Vec<String>>,
    domain_names: Option<Vec<String>>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(rename_all = "camelCase", default, deny_unknown_fields)]
struct NamespacedPods {
    namespace_selector: RawSelector,
    pod_selector: RawSelector,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
enum ClusterPolicyProtocol {
    Tcp(ProtocolPorts),
    Udp(ProtocolPorts),
    Sctp(ProtocolPorts),
    DestinationNamedPort(String),
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct ProtocolPorts {
    destination_port: Option<ClusterPolicyPort>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
enum ClusterPolicyPort {
    Number(i64),
    Range { start: i64, end: i64 },
}

impl ClusterPolicyObject {
    /// The policy that is enforced for this object.
    #[must_use]
    pub fn reduce(&self) -> ReducedPolicy {
        let mut flaws = Vec::new();
        let audit = self.metadata.is_audited(&mut flaws);
        let mut policy = match self.spec.as_ref().map_or(Err(PolicyFault::Has("no content")), LenientValue::get) {
            Ok(spec) => spec.reduce(&mut flaws),
            Err(fault) => {
                flaws.push(PolicyDiagnostic {
                    part: PolicyPart::Field("spec"),
                    fault,
                    fallback: PolicyFallback::OnlyDenies,
                });
                let rules = Some(vec![PolicyRule::denying_all(String::new())]);
                KubernetesPolicy {
                    tier: PolicyTier::Admin(0),
                    subject: all_pods(),
                    egress: rules.clone(),
                    ingress: rules,
                    audit,
                    http: None,
                }
            }
        };
        self.metadata.limit_requests(&mut policy, &mut flaws);
        ReducedPolicy { key: self.metadata.name.clone(), policy: KubernetesPolicy { audit, ..policy }, flaws }
    }
}

fn all_pods() -> PodSet {
    PodSet { namespaces: NamespaceSelector::Selected(LabelSelector::default()), pods: LabelSelector::default() }
}

impl ClusterPolicySpec {
    fn reduce(&self, diagnostics: &mut Vec<PolicyDiagnostic>) -> KubernetesPolicy {
        let (tier, tier_fault) = match self.tier.as_str() {
            "Admin" => (PolicyTier::Admin(self.priority), None),
            "Baseline" => (PolicyTier::Baseline(self.priority), None),
            other => {
                (PolicyTier::Admin(self.priority), Some(PolicyFault::invalid("value", other, "Admin or Baseline")))
            }
        };
        let mut subject_fault = None;
        let subject = self.subject.as_ref().and_then(|peer| peer.get().ok()).filter(|peer| peer.fields() == 1);
        let subject = subject.and_then(|peer| peer.pod_set(&mut subject_fault)).unwrap_or_else(|| {
            subject_fault = Some(PolicyFault::Has("something other than either namespaces or pods"));
            all_pods()
        });
        let only_denies = tier_fault.is_some() || subject_fault.is_some();
        for (path, fault) in [("spec.tier", tier_fault), ("spec.subject", subject_fault)] {
            diagnostics.extend(fault.map(|fault| PolicyDiagnostic {
                part: PolicyPart::Field(path),
                fault,
                fallback: PolicyFallback::OnlyDenies,
            }));
        }

        let mut reduce = |direction, rules: &[ClusterPolicyRule]| {
            let reduced = rules.iter().enumerate().map(|(index, rule)| rule.reduce(direction, index, diagnostics));
            let reduced = reduced.map(|rule| match rule.action {
                RuleAction::Accept if only_denies => PolicyRule { parties: Vec::new(), ports: Vec::new(), ..rule },
                RuleAction::Pass if only_denies => PolicyRule { action: RuleAction::Deny, ..rule },
                _ => rule,
            });
            (!rules.is_empty()).then(|| reduced.collect())
        };
        let ingress = reduce(PolicyDirection::Ingress, items(&self.ingress));
        KubernetesPolicy {
            tier,
            subject,
            egress: reduce(PolicyDirection::Egress, items(&self.egress)),
            ingress,
            audit: false,
            http: None,
        }
    }
}

impl ClusterPolicyRule {
    fn reduce(&self, direction: PolicyDirection, index: usize, diagnostics: &mut Vec<PolicyDiagnostic>) -> PolicyRule {
        let name = self.name.clone().unwrap_or_default();
        let action = match self.action.as_deref().unwrap_or_default() {
            "Accept" => Ok(RuleAction::Accept),
            "Deny" => Ok(RuleAction::Deny),
            "Pass" => Ok(RuleAction::Pass),
            other => Err(PolicyFault::invalid("action", other, "Accept, Deny or Pass")),
        };
        let part = PolicyPart::Rule(direction, index);
        match action.clone().and_then(|action| Ok((action, self.parties(direction, action)?, self.ports()?))) {
            Ok((action, parties, ports)) => PolicyRule { name, action, parties, ports },
            Err(fault) if action == Ok(RuleAction::Accept) => {
                diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::MatchesNothing });
                PolicyRule { name, action: RuleAction::Accept, parties: Vec::new(), ports: Vec::new() }
            }
            Err(fault) => {
                diagnostics.push(PolicyDiagnostic { part, fault, fallback: PolicyFallback::DeniesAll });
                PolicyRule::denying_all(name)
            }
        }
    }

    fn parties(&self, direction: PolicyDirection, action: RuleAction) -> Result<Vec<PolicyPeer>, PolicyFault> {
        let peers = if direction == PolicyDirection::Ingress { &self.from } else { &self.to };
        let mut parties = Vec::new();
        for peer in peers.as_ref().map(LenientValue::get).transpose()?.into_iter().flatten() {
            peer.reduce(&mut parties)?;
        }
        if parties.is_empty() {
            return Err(PolicyFault::Has("no peers"));
        }
        if direction == PolicyDirection::Ingress && !parties.iter().all(|party| matches!(party, PolicyPeer::Pods(_))) {
            return Err(PolicyFault::Has("a peer that only egress rules can have"));
        }
        if action != RuleAction::Accept && parties.iter().any(|party| matches!(party, PolicyPeer::Domain(_))) {
            return Err(PolicyFault::Has("domainNames, which only the action Accept supports"));
        }
        Ok(parties)
    }

    fn ports(&self) -> Result<Vec<PolicyPorts>, PolicyFault> {
        if self.ports.is_some() {
            return Err(PolicyFault::Has("the field ports instead of protocols"));
        }
        match self.protocols.as_ref().map(LenientValue::get).transpose()? {
            Some(protocols) if !protocols.is_empty() => protocols.iter().map(ClusterPolicyProtocol::reduce).collect(),
            _ => Ok(vec![PolicyPorts::All]),
        }
    }
}

impl ClusterPolicyPeer {
    /// How many of its fields are set. The API asks for exactly one.
    fn fields(&self) -> usize {
        let selectors = [self.namespaces.is_some(), self.pods.is_some(), self.nodes.is_some()];
        let lists = [&self.networks, &self.domain_names].map(|list| !items(list).is_empty());
        selectors.into_iter().chain(lists).filter(|is_set| *is_set).count()
    }

    fn pod_set(&self, fault: &mut Option<PolicyFault>) -> Option<PodSet> {
        let (namespaces, pods) = match (&self.namespaces, &self.pods) {
            (Some(namespaces), _) => (namespaces.reduce_leniently(fault), LabelSelector::default()),
            (None, Some(both)) => {
                (both.namespace_selector.reduce_leniently(fault), both.pod_selector.reduce_leniently(fault))
            }
            (None, None) => return None,
        };
        Some(PodSet { namespaces: NamespaceSelector::Selected(namespaces), pods })
    }

    fn reduce(&self, parties: &mut Vec<PolicyPeer>) -> Result<(), PolicyFault> {
        if self.fields() != 1 {
            return Err(PolicyFault::Has("a peer that does not set exactly one field"));
        }
        let mut fault = None;
        parties.extend(self.pod_set(&mut fault).map(PolicyPeer::Pods));
        parties.extend(self.nodes.as_ref().map(|nodes| PolicyPeer::Nodes(nodes.reduce_leniently(&mut fault))));
        for text in items(&self.networks) {
            parties.push(PolicyPeer::Block { range: parse_cidr(text)?, except: Vec::new() });
        }
        for text in items(&self.domain_names) {
            parties.push(PolicyPeer::Domain(domain(text)?));
        }
        fault.map_or(Ok(()), Err)
    }
}

fn domain(text: &str) -> Result<String, PolicyFault> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_label = |label: &str| {
        !label.is_empty() && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_'))
    };
    if name.len() > MAX_DOMAIN_BYTES || !name.strip_prefix("*.").unwrap_or(name).split('.').all(is_label) {
        return Err(PolicyFault::invalid("domain name", text, "one like example.com or *.example.com"));
    }
    Ok(name.to_ascii_lowercase())
}

impl ClusterPolicyProtocol {
    fn reduce(&self) -> Result<PolicyPorts, PolicyFault> {
        let (protocol, transport) = match self {
            Self::Tcp(transport) => (PolicyProtocol::Tcp, transport),
            Self::Udp(transport) => (PolicyProtocol::Udp, transport),
            Self::Sctp(transport) => (PolicyProtocol::Sctp, transport),
            Self::DestinationNamedPort(name) if name.is_empty() => return Err(PolicyFault::Has("an empty port name")),
            Self::DestinationNamedPort(name) => return Ok(PolicyPorts::Named { protocol: None, name: name.clone() }),
        };
        match transport.destination_port {
            None => Ok(all_ports(protocol)),
            Some(ClusterPolicyPort::Number(port)) => port_range(protocol, port, port),
            Some(ClusterPolicyPort::Range { start, end }) => port_range(protocol, start, end),
        }
    }
}
