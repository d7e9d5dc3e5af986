//! This host's containers, as DNS and services see them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// One endpoint of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalAttachment {
    /// The number of its lease, which changes when the name is attached again.
    pub lease: u64,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The network it is in.
    pub network: String,
    /// The container's namespace as the caller named it: endpoints that share one are links of one container.
    pub netns: String,
    /// The names of the container, that of the endpoint first.
    pub names: Vec<String>,
    /// The servers for its outside names; empty for the host's.
    pub dns_servers: Vec<IpAddr>,
}

impl LocalAttachment {
    /// Returns the names that the endpoint was given, without its own.
    #[must_use]
    pub fn given_names(&self) -> &[String] {
        self.names.get(1..).unwrap_or_default()
    }
}

/// The endpoints by name.
pub type LocalAttachments = Arc<BTreeMap<String, LocalAttachment>>;

/// The addresses of each container that has several links.
pub fn linked(attachments: &BTreeMap<String, LocalAttachment>) -> impl Iterator<Item = Vec<IpAddr>> + '_ {
    let several = shared_namespaces(attachments.values().map(|it| (it.netns.as_str(), it))).into_values();
    several.map(|links| links.into_iter().flat_map(|link| link.addresses.iter().copied()).collect())
}

/// Groups the links that share their namespace with another.
pub(crate) fn shared_namespaces<'a, T: Copy>(links: impl Iterator<Item = (&'a str, T)>) -> BTreeMap<&'a str, Vec<T>> {
    let mut links: Vec<_> = links.filter(|(netns, _)| !netns.is_empty()).collect();
    links.sort_by_key(|(netns, _)| *netns);
    let shared = links.chunk_by(|one, other| one.0 == other.0).filter(|links| links.len() > 1);
    shared.map(|links| (links[0].0, links.iter().map(|(_, link)| *link).collect())).collect()
}
