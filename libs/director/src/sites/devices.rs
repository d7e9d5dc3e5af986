//! Restricts devices (laptops and phones with a tunnel) at proxies to the instances that the policy lets them call.
//!
//! Instances see a proxy's address, so the packet filter cannot keep a device from the sites of other networks. The proxy does: it gets
//! the instances that each device may call directly, and reports which devices it knows. The filter lets only those reach it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use overlay_control::api::{DeviceGroup, PoolInstance, RefusedDevice};
use overlay_dataplane::policy::{DecidedBy, DefaultReason, FilterDecision, LabelUse, RequestInspection, SITE_PORTS};
use overlay_dataplane::trace::describe_policy;
use overlay_dataplane::{EndClass, FlowTuple, PacketTables};
use overlay_routing::ownership::PrefixOwner;
use overlay_wire::packet::protocol;
use overlay_wire::policy::{FilterAction, RequestCheck};

use super::SiteContext;
use super::proxies::PlannedProxy;
use crate::host_addresses;

/// The first dynamic port (RFC 6335), which stands for any client's.
const CLIENT_PORT: u16 = 49_152;

pub(super) type InstancePools = BTreeMap<String, Vec<PoolInstance>>;

/// Lists the devices that the proxy with these addresses keeps from some of a site's services.
#[must_use]
pub fn refused_devices(tables: &PacketTables, pools: &InstancePools, proxy: &[IpAddr]) -> Vec<RefusedDevice> {
    refusals(by_name(tables), tables, pools, proxy)
}

/// The same for any clients, each with its name.
pub(super) fn refusals<'a>(
    clients: impl IntoIterator<Item = (&'a str, DeviceClient)>,
    tables: &PacketTables,
    pools: &InstancePools,
    proxy: &[IpAddr],
) -> Vec<RefusedDevice> {
    let mut refused = Vec::new();
    for (name, device) in clients {
        for (service, instances) in pools {
            let mut serving = instances.iter().filter(|instance| instance.weight > 0).map(|instance| instance.address);
            let found = serving.find_map(|instance| Some((instance, device.check(tables, instance, proxy).err()?)));
            let Some((instance, refusal)) = found else { continue };

            refused.push(RefusedDevice {
                name: name.to_owned(),
                addresses: device.addresses.clone(),
                service: service.clone(),
                instance: judged_flow(&device.addresses, instance)
                    .map_or(instance, |tuple| (tuple.dst, tuple.dst_port).into()),
                why: refusal.describe(tables),
                is_listed: device.is_listed,
            });
        }
    }
    refused
}

/// Builds the table of the proxy with these addresses.
pub(super) fn device_groups(tables: &PacketTables, pools: &InstancePools, proxy: &[IpAddr]) -> Vec<DeviceGroup> {
    let instances: BTreeSet<SocketAddr> = pools.values().flatten().map(|instance| instance.address).collect();

    let mut device_groups: BTreeMap<BTreeSet<SocketAddr>, DeviceGroup> = BTreeMap::new();
    for device in by_name(tables).into_values() {
        let allowed = instances.iter().copied().filter(|instance| device.check(tables, *instance, proxy).is_ok());
        let group = device_groups.entry(allowed.collect()).or_default();
        group.addresses.extend(device.addresses);
        group.fingerprints.push(device.fingerprint);
    }
    device_groups.into_iter().map(|(instances, group)| DeviceGroup { instances, ..group }).collect()
}

/// Lists the overlay's ports that serve sites, each with the fingerprints that its proxy has reported.
pub(super) fn confirmed_devices(
    proxies: &[PlannedProxy],
    here: &SiteContext<'_>,
) -> BTreeMap<SocketAddr, BTreeSet<u64>> {
    let mut confirmed_devices = BTreeMap::new();
    for (proxy, host) in proxies.iter().flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host))) {
        let mut add = |addresses: &[IpAddr], ports: [u16; 2]| {
            for address in addresses {
                confirmed_devices
                    .extend(ports.map(|port| (SocketAddr::new(*address, port), host.presence.state.devices.clone())));
            }
        };

        add(&host.presence.addresses, SITE_PORTS);
        if host.id == Some(here.own) {
            add(&host_addresses(&here.config.node.prefixes), proxy.definition.ports);
        } else if let Some(member) = host.id.and_then(|id| here.view.member(id)) {
            let mut addresses =
                member.host_record.as_ref().map(|record| host_addresses(&record.prefixes)).unwrap_or_default();
            addresses.retain(|address| here.view.rib.owner(*address) == Some(PrefixOwner::Member(member.host)));
            add(&addresses, proxy.definition.ports);
        }
    }
    confirmed_devices
}

#[derive(Default)]
pub(super) struct DeviceClient {
    addresses: Vec<IpAddr>,
    fingerprint: u64,
    /// Whether a site's list has it, so that it needs no access of its own.
    is_listed: bool,
    is_container: bool,
}

pub(super) enum DeviceRefusal {
    Family,
    Connection(FlowTuple, DecidedBy),
    Requests,
}

fn by_name(tables: &PacketTables) -> BTreeMap<&str, DeviceClient> {
    let mut clients: BTreeMap<&str, DeviceClient> = BTreeMap::new();
    for (address, device) in tables.policy.devices() {
        let client = clients.entry(&device.name).or_default();
        client.addresses.push(*address);
        client.fingerprint = device.fingerprint;
    }
    clients
}

impl DeviceClient {
    pub(super) fn device(tables: &PacketTables, name: &str) -> Self {
        Self { addresses: tables.policy.device_addresses(name), ..Self::default() }
    }

    /// A container of a private site. It may have an address of the other family too, so the proxy's change of family counts as none.
    pub(super) fn container(address: IpAddr) -> Self {
        Self { addresses: vec![address], is_container: true, ..Self::default() }
    }

    pub(super) fn listed(address: IpAddr) -> Self {
        Self { addresses: vec![address], is_listed: true, ..Self::default() }
    }

    pub(super) fn check(
        &self,
        tables: &PacketTables,
        instance: SocketAddr,
        proxy: &[IpAddr],
    ) -> Result<(), DeviceRefusal> {
        let direct = match judged_flow(&self.addresses, instance) {
            Some(direct) => direct,
            // The proxy changes the family, and rules that name both ends still have to match.
            None if self.is_listed || self.is_container => FlowTuple {
                src: self.addresses[0],
                ..judged_flow(&[instance.ip()], instance).ok_or(DeviceRefusal::Family)?
            },
            None => return Err(DeviceRefusal::Family),
        };
        // This host ignores labels over its plain links, which a direct call may not use.
        let ends = (EndClass::Member, EndClass::Member);
        let is_to_outside = self.is_container && tables.owner(direct.dst).is_none() && !direct.dst.is_loopback();
        let between_members = (!is_to_outside).then(|| tables.policy.decide(&direct, ends.0, ends.1));
        for decision in [tables.decide_again(&direct)].into_iter().chain(between_members) {
            if !(decision.allows() || self.is_listed && is_overridden_by_list(decision)) {
                return Err(DeviceRefusal::Connection(direct, decision.by));
            }
        }

        // The instance's host judges the requests as the proxy's.
        let with_labels = tables.policy.inspection(&direct, ends, LabelUse::Count);
        if tables.inspection(&direct).max(with_labels) == RequestInspection::Enforced {
            let proxied = judged_flow(proxy, instance).ok_or(DeviceRefusal::Requests)?;
            let of_proxy = effective_checks(tables.request_checks(&proxied));
            let of_device =
                [tables.request_checks(&direct), tables.policy.request_checks(&direct, ends, LabelUse::Count)];
            if of_device.into_iter().any(|checks| effective_checks(checks) != of_proxy) {
                return Err(DeviceRefusal::Requests);
            }
        }
        Ok(())
    }
}

impl DeviceRefusal {
    fn describe(&self, tables: &PacketTables) -> String {
        match self {
            Self::Family => "the device has no address of that family".to_owned(),
            Self::Connection(tuple, by) => describe_policy(tables, tuple, *by),
            Self::Requests => "rules limit the device's requests, and the proxy's differ".to_owned(),
        }
    }
}

/// Whether a refusal only says that nothing has allowed the call.
fn is_overridden_by_list(refusal: FilterDecision) -> bool {
    let DecidedBy::Default(reason) = refusal.by else { return false };
    !matches!(reason, DefaultReason::DeviceExpired | DefaultReason::DeviceUnreserved)
}

/// Returns the connection that the policy judges. One address stands for all of loopback, so one rule covers `localhost`.
pub(super) fn judged_flow(from: &[IpAddr], mut to: SocketAddr) -> Option<FlowTuple> {
    if to.ip().is_loopback() {
        let has_ipv4 = from.iter().any(IpAddr::is_ipv4);
        to.set_ip(if has_ipv4 { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() });
    }

    let src = *from.iter().find(|address| address.is_ipv4() == to.is_ipv4())?;
    Some(FlowTuple { src, dst: to.ip(), protocol: protocol::TCP, src_port: CLIENT_PORT, dst_port: to.port() })
}

/// The checks of a connection's requests, without a last one that allows the rest.
fn effective_checks(mut checks: Vec<RequestCheck>) -> Vec<RequestCheck> {
    checks.pop_if(|check| check.requests.is_none() && check.action == FilterAction::Allow);
    checks
}
