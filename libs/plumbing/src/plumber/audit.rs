//! Finds where leases, links and reservations disagree, for `overlayctl ipam check`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use crate::PlumbingConfig;
use crate::lease::{Lease, LeaseStore};
use crate::netlink::HostLink;

/// How a disagreement is repaired.
#[derive(Debug)]
pub(super) enum IpamRepair {
    Detach(Box<Lease>),
    RemoveLink(String),
    /// A person has to decide.
    Manual,
}

/// Describes each disagreement, together with its repair.
pub(super) fn disagreements(
    config: &PlumbingConfig,
    leases: &LeaseStore,
    reserved: &BTreeSet<IpAddr>,
    links: &[HostLink],
) -> Vec<(String, IpamRepair)> {
    let is_own = |address: IpAddr| config.own_prefixes.iter().any(|prefix| prefix.contains(address));
    let mut found = Vec::new();
    let mut owners: BTreeMap<IpAddr, &Lease> = BTreeMap::new();
    // If two leases have the same address, the older one keeps it.
    let mut by_age: Vec<&Lease> = leases.all_live().collect();
    by_age.sort_by_key(|lease| lease.id);
    for lease in by_age {
        let twice = lease.addresses.iter().find_map(|address| Some((address, owners.get(address)?)));
        if let Some((address, older)) = twice {
            let what = format!("endpoints {} and {} both have {address}", older.name, lease.name);
            found.push((what, IpamRepair::Detach(Box::new(lease.clone()))));
            continue;
        }
        owners.extend(lease.addresses.iter().map(|address| (*address, lease)));
        if !links.iter().any(|link| link.name == lease.host_ifname) {
            let what = format!("endpoint {} has a lease and no link ({})", lease.name, lease.host_ifname);
            found.push((what, IpamRepair::Detach(Box::new(lease.clone()))));
            continue;
        }
        if let Some(address) = lease.addresses.iter().find(|address| !is_own(**address)) {
            let what = format!("endpoint {} has {address}, which no longer belongs to this host", lease.name);
            found.push((what, IpamRepair::Manual));
        }
    }
    for link in links.iter().filter(|link| link.group == config.group && is_endpoint_name(&link.name)) {
        if !leases.all_live().any(|lease| lease.host_ifname == link.name) {
            let what = format!("link {} belongs to no endpoint", link.name);
            found.push((what, IpamRepair::RemoveLink(link.name.clone())));
        }
    }
    for address in reserved.iter().filter(|address| !is_own(**address)) {
        found.push((format!("{address} is reserved and no longer belongs to this host"), IpamRepair::Manual));
    }
    found
}

/// Says whether a name has the form that [`crate::endpoint`] gives the host end of a veth.
fn is_endpoint_name(name: &str) -> bool {
    name.strip_prefix("ov").is_some_and(|rest| rest.len() == 10 && rest.bytes().all(|b| b.is_ascii_hexdigit()))
}
