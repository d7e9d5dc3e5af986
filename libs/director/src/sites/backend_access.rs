//! The rules that let proxies reach the instances of their sites in other networks, or on hosts themselves.
//!
//! Each opens one port of one trusted instance. A rule outlasts its site's change, because connections such as WebSockets do.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use overlay_routes::backend_url::{BackendUrl, is_url};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::policy::FilterRule;
use serde::{Deserialize, Serialize};

use super::SiteContext;
use super::proxies::PlannedProxy;
use crate::proxy_requirements::RULE_NAME;

/// How long access stays open after its site has stopped using it, if the instance lasts as long.
const LINGER_MS: u64 = 3_600_000;
/// The most rules on one host.
pub(super) const MAX_RULES: usize = 4096;

/// An instance at one of its ports.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct BackendAddress {
    pub(super) service: String,
    pub(super) host: String,
    pub(super) id: String,
    pub(super) address: SocketAddr,
    /// Whether only the proxy on its own host gets a rule.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_local: bool,
}

impl BackendAddress {
    pub(super) fn of_url(url: &BackendUrl, host: &str, address: SocketAddr) -> Self {
        Self { service: url.to_string(), host: host.to_owned(), id: String::new(), address, is_local: false }
    }

    /// The relay to a host's loopback. All URLs there share it, and so one rule.
    pub(super) fn of_relay(host: &str, address: SocketAddr) -> Self {
        let service = "http://localhost".to_owned();
        Self { service, host: host.to_owned(), id: String::new(), address, is_local: false }
    }

    fn may_exist(&self, here: &SiteContext<'_>) -> bool {
        // A host keeps its address, but that of a container may pass to another unnoticed.
        if is_url(&self.service) {
            return self.is_local || here.view.networks.hosts().contains(&self.address.ip());
        }

        let members = here.catalogue.services.get(self.service.as_str()).map_or(&[][..], |service| &service.members);
        let at = members.binary_search_by(|member| (&*member.node, &member.instance.id).cmp(&(&self.host, &self.id)));
        at.map_or(!here.has_heard_members, |at| members[at].instance.address == self.address.ip())
    }
}

/// Each destination with a proxy's name, and since when no site has used that access.
#[derive(Debug, Default)]
pub(super) struct BackendAccess(BTreeMap<(BackendAddress, String), Option<u64>>);

/// One entry as it is saved.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SavedAccess {
    to: BackendAddress,
    proxy: String,
    unused_ms: Option<u64>,
}

impl BackendAccess {
    pub(super) fn load(saved: Vec<SavedAccess>) -> Self {
        Self(saved.into_iter().map(|entry| ((entry.to, entry.proxy), entry.unused_ms)).collect())
    }

    /// Returns the entries for instances on this host, and those for its proxy.
    pub(super) fn save(&self, host: &str, own_proxy: Option<&String>) -> Vec<SavedAccess> {
        let own = self.0.iter().filter(|((to, proxy), _)| to.host == host || Some(proxy) == own_proxy);
        own.map(|((to, proxy), unused_ms)| SavedAccess { to: to.clone(), proxy: proxy.clone(), unused_ms: *unused_ms })
            .collect()
    }

    /// Notes that no entry is in use, until [`BackendAccess::open`] says so again.
    pub(super) fn begin_plan(&mut self, here: &SiteContext<'_>) {
        self.0.retain(|(to, _), unused_ms| {
            to.may_exist(here) && here.now_ms < *unused_ms.get_or_insert(here.now_ms) + LINGER_MS
        });
    }

    /// Opens access, if a container of the default network would need a rule for it.
    pub(super) fn open(&mut self, proxy: &str, to: &BackendAddress, here: &SiteContext<'_>) {
        let (networks, address) = (&here.view.networks, to.address.ip());
        let is_own = *to.host == *here.config.node.name;
        // Any host can register any address as an external instance, also one in another host's network.
        let is_its_hosts = || match here.view.rib.owner(address) {
            Some(PrefixOwner::Member(id)) if id != here.own => {
                here.view.members.iter().any(|it| it.host == id && *it.name == *to.host)
            }
            _ => is_own,
        };
        let is_in_network = || networks.iter().any(|(_, network)| network.blocks().any(|it| it.contains(address)));
        if (networks.hosts().contains(&address) || is_in_network()) && is_its_hosts() {
            self.0.insert((to.clone(), proxy.to_owned()), None);
        }
    }

    /// Opens a port of this host to the proxy that runs here.
    pub(super) fn open_locally(&mut self, proxy: &str, to: &BackendAddress) {
        self.0.insert((BackendAddress { is_local: true, ..to.clone() }, proxy.to_owned()), None);
    }

    /// The rules for the connections that begin or end on this host; those in use first if there are too many.
    pub(super) fn rules(&self, proxies: &[PlannedProxy], host: &str) -> Vec<FilterRule> {
        let mut pairs: Vec<(bool, IpAddr, SocketAddr)> = Vec::new();
        for ((to, proxy), unused_ms) in &self.0 {
            let hosts = proxies.iter().filter(|it| it.name == *proxy).flat_map(|proxy| &proxy.hosts);
            let admits_others = to.host == host && !to.is_local;
            let sources = hosts.filter(|it| it.name == host || admits_others).flat_map(|it| &it.presence.addresses);
            pairs.extend(
                sources
                    .filter(|from| from.is_ipv4() == to.address.is_ipv4())
                    .map(|from| (unused_ms.is_some(), *from, to.address)),
            );
        }
        if pairs.len() > MAX_RULES {
            pairs.sort_unstable();
        }
        pairs.into_iter().take(MAX_RULES).filter_map(|(_, from, to)| rule(from, to)).collect()
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        self.0.values().flatten().min().map(|unused_ms| unused_ms + LINGER_MS)
    }
}

/// The rule that lets a proxy reach a port.
pub(super) fn rule(from: IpAddr, to: SocketAddr) -> Option<FilterRule> {
    format!("allow tcp/{} from {from} to {} name {RULE_NAME}", to.port(), to.ip()).parse().ok()
}
