//! The things that proxies need from the packet path: public addresses, names, and access to the instances of their sites.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_config::Config;
use overlay_dataplane::policy::{CompiledPolicy, PolicyWarning, ProxyPort, ProxyPorts};
use overlay_wire::edge::PublicAddresses;
use overlay_wire::policy::{DefaultPolicy, FilterRule, PolicySet};
use overlay_wire::service::visitor::VisitorEntry;
use serde::{Deserialize, Serialize};

use crate::NameMemory;

/// The requirements of the cluster's proxies.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProxyRequirements {
    /// The proxies that have public addresses.
    pub public: Vec<PublicProxy>,
    /// The addresses of all their endpoints.
    pub addresses: Vec<IpAddr>,
    /// The rules that let them reach their sites' instances in other networks.
    pub rules: Vec<FilterRule>,
    /// The addresses for each name below `site`.
    pub names: BTreeMap<String, Vec<IpAddr>>,
    /// The addresses for each private site. A public site below a private wildcard has `None`.
    #[serde(default)]
    pub private_names: BTreeMap<String, Option<Vec<IpAddr>>>,
    /// The sites that have a list of visitors.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub listed_names: BTreeMap<String, ListedName>,
    /// The hosts whose proxies take the connections of containers through the overlay.
    pub listeners: Vec<ProxyListener>,
    /// The ports of this host's proxies that take none, because they listen on a single address or on other ports.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub direct_ports: Vec<SocketAddr>,
    /// The ports that serve sites, each with the fingerprints of the devices that its proxy knows and restricts.
    pub confirmed_devices: BTreeMap<SocketAddr, BTreeSet<u64>>,
}

/// The addresses of a site that has a list of visitors.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ListedName {
    /// The list.
    pub visitors: Vec<VisitorEntry>,
    /// The addresses for devices: those of its running proxies.
    pub proxies: Vec<IpAddr>,
    /// The addresses for containers, if the list may have any.
    pub entrances: Option<Vec<IpAddr>>,
}

/// A proxy's ports on one of its hosts.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyListener {
    /// The proxy's name.
    pub proxy: String,
    /// The host's name.
    pub host: String,
    /// The host's overlay addresses, in the families in which the proxy listens.
    pub overlay: Vec<IpAddr>,
    /// Its other addresses, as far as they lead there from this host.
    pub addresses: Vec<IpAddr>,
    /// The ports for HTTP and HTTPS.
    pub ports: [u16; 2],
    /// Whether the proxy runs.
    pub is_running: bool,
}

/// The ports for HTTP and HTTPS at a public address.
pub(crate) const PUBLIC_PORTS: [u16; 2] = [80, 443];

impl ProxyRequirements {
    /// The ports of a listener, each with the addresses that lead to it.
    #[must_use]
    pub(crate) fn ports_of(&self, listener: &ProxyListener) -> Vec<ProxyPort> {
        let public = self
            .public
            .iter()
            .find(|proxy| proxy.name == listener.proxy)
            .map_or(&[][..], |proxy| &proxy.public.addresses);
        let mut ports = Vec::new();
        for own in &listener.overlay {
            let has_family = |address: &&IpAddr| address.is_ipv4() == own.is_ipv4();
            ports.extend(listener.ports.into_iter().zip(PUBLIC_PORTS).map(|(port, public_port)| {
                ProxyPort {
                    at: SocketAddr::new(*own, port),
                    on_host: listener
                        .addresses
                        .iter()
                        .filter(has_family)
                        .map(|address| SocketAddr::new(*address, port))
                        .collect(),
                    public: public.iter().find(has_family).map(|address| SocketAddr::new(*address, public_port)),
                }
            }));
        }
        ports
    }

    /// The ports that the filter opens. Another program may have those of a proxy that does not run here.
    pub(crate) fn ports(&self, config: &Config, memory: &NameMemory) -> ProxyPorts {
        let open = self.listeners.iter().filter(|listener| listener.is_running || listener.host != config.node.name);
        ProxyPorts {
            ports: open.flat_map(|listener| self.ports_of(listener)).collect(),
            own_prefixes: config.node.prefixes.clone(),
            internal: memory.internal_blocks().collect(),
        }
    }
}

/// A proxy with public addresses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublicProxy {
    /// Its name.
    pub name: String,
    /// Its addresses and hosts.
    pub public: PublicAddresses,
    /// This host's ports for HTTP and HTTPS, while it serves here.
    pub ports: Option<[u16; 2]>,
    /// Whether it serves on any host.
    pub is_served: bool,
}

/// A proxy's name among the users of edge addresses. No service can have it.
#[must_use]
pub fn address_user(proxy: &str) -> String {
    format!("proxy {proxy}")
}

/// The name of the rules that are added for proxies.
pub(crate) const RULE_NAME: &str = "proxy";

/// The warnings about an active policy. It is not a fault if a rule of the user's decides before one that was added for a proxy.
pub fn policy_warnings(policy: &CompiledPolicy) -> impl Iterator<Item = &PolicyWarning> {
    let is_added =
        |at: usize| policy.rules().get(at).is_some_and(|rule| rule.options.name.as_deref() == Some(RULE_NAME));
    policy
        .warnings()
        .iter()
        .filter(move |warning| !matches!(warning, PolicyWarning::Shadowed { rule, .. } if is_added(*rule)))
}

/// The policy with the proxies' rules after its own, so that any rule of the user's comes first. `default deny` gets none.
#[derive(Debug, Default)]
pub(crate) struct ExtendedPolicy(Option<(Arc<PolicySet>, Arc<PolicySet>)>);

impl ExtendedPolicy {
    /// The result is the same `Arc` for as long as both parts stay the same.
    pub(crate) fn with_proxy_rules(&mut self, policy: Arc<PolicySet>, rules: &[FilterRule]) -> Arc<PolicySet> {
        if rules.is_empty() || policy.default == DefaultPolicy::Deny {
            self.0 = None;
            return policy;
        }
        self.0.take_if(|(own, whole)| !Arc::ptr_eq(own, &policy) || whole.rules[own.rules.len()..] != *rules);
        let extend = || Arc::new(PolicySet { default: policy.default, rules: [&policy.rules[..], rules].concat() });
        Arc::clone(&self.0.get_or_insert_with(|| (Arc::clone(&policy), extend())).1)
    }
}
