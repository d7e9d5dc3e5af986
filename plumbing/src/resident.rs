//! The containers that there are on this host, for those who speak for them: names and services.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

/// One endpoint of a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Resident {
    /// The number of its lease: a name that is attached anew has another.
    pub lease: u64,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// The network it is in.
    pub network: String,
    /// The container's namespace as the caller named it: endpoints that share one are links of one container.
    pub netns: String,
    /// The names of the container, that of the endpoint first.
    pub names: Vec<String>,
}

impl Resident {
    /// Returns the names that the endpoint was given, without its own.
    #[must_use]
    pub fn given_names(&self) -> &[String] {
        self.names.get(1..).unwrap_or_default()
    }
}

/// All of them, by the endpoint's name.
pub type Residents = Arc<BTreeMap<String, Resident>>;

/// The addresses of each container that has several links.
pub fn linked(residents: &BTreeMap<String, Resident>) -> impl Iterator<Item = Vec<IpAddr>> + '_ {
    let mut containers: BTreeMap<&str, Vec<&Resident>> = BTreeMap::new();
    for resident in residents.values().filter(|resident| !resident.netns.is_empty()) {
        containers.entry(&resident.netns).or_default().push(resident);
    }
    let several = containers.into_values().filter(|links| links.len() > 1);
    several.map(|links| links.into_iter().flat_map(|link| link.addresses.iter().copied()).collect())
}
