//! The host's own part of the registry: instances that its programs serve, its overlay addresses, and host-wide checks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::Ordering::Relaxed;

use overlay_routing::gossip::ungranted_name;
use overlay_services::Catalogue;
use overlay_services::catalogue::{HostPresence, HostPublication};
use overlay_services::consul::{HOST_CHECK, NODE_MAINTENANCE, named_ports};
use overlay_services::eureka::secure_port;
use overlay_services::registrant::{split_url, url_host};
use overlay_wire::Prefix;
use overlay_wire::gossip::HostZone;
use overlay_wire::service::{
    CheckProbe, CheckSpec, CheckStatus, Health, Instance, MAX_CHECKS, Registration, SpecError, TimeSpan,
};

use super::super::listener::{ListenScope, of_family};
use super::{
    HOST, RegistrationSource, RegistryActor, RegistryEntry, RegistryError, RegistryState, ServiceRegistry,
    UnnamedChecks, insert, with_retained_checks,
};

/// Why nobody can connect to an instance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnreachableReason {
    /// Its address is no longer in the host's prefixes.
    OutOfPrefix(IpAddr),
    /// Its program listens at this port on loopback alone.
    Loopback(u16),
}

impl ServiceRegistry {
    /// Registers an instance that a program of this host serves, which opens its ports; see [`Self::served`].
    pub(crate) fn register_on_host(
        &self,
        registration: Registration,
        unnamed: UnnamedChecks,
    ) -> Result<(), RegistryError> {
        let registration = registration.complete()?;
        let overlay = self.state.lock().addresses.clone();
        let found = ListenScope::find(&registration, &overlay);
        self.change(|state| {
            let whole = with_retained_checks(state, &registration, unnamed)?;
            insert(state, whole, RegistrationSource::Http, RegistryActor::Host)?;
            if let Some(entry) = state.entries.get_mut(&registration.id) {
                entry.listener = Some(entry.listener.unwrap_or_default().after(found));
            }
            Ok(())
        })
    }

    /// Updates the listening addresses of host programs. Many register before they listen.
    pub(crate) fn find_listeners(&self) {
        let state = self.state.lock();
        let on_host = state.entries.values().filter(|entry| entry.listener.is_some());
        let on_host: Vec<Registration> = on_host.map(|entry| entry.registration.clone()).collect();
        let overlay = state.addresses.clone();
        drop(state);
        for registration in on_host {
            let found = ListenScope::find(&registration, &overlay);
            let mut state = self.state.lock();
            let entry = state.entries.get_mut(&registration.id).filter(|entry| entry.registration == registration);
            let Some(known) = entry.and_then(|entry| entry.listener.as_mut()) else { continue };
            if std::mem::replace(known, known.after(found)) != *known {
                self.is_unsaved.store(true, Relaxed);
                self.notify_changed();
            }
        }
    }

    /// The TCP ports at which host programs serve instances of `catalogue`; `own` is this host's name. Rules that name a service use
    /// the catalogue, so a port must not open before its instance is listed.
    pub(crate) fn served(&self, catalogue: &Catalogue, own: &str) -> BTreeSet<SocketAddr> {
        let state = self.state.lock();
        let is_served = |listed: &&Instance| {
            state.entries.get(&listed.id).is_some_and(|entry| {
                matches!(entry.listener, Some(ListenScope::Registered | ListenScope::Overlay))
                    && !entry.is_out_of_prefix
                    && (entry.published_address(&state.addresses), entry.registration.port)
                        == (listed.address, listed.port)
            })
        };
        let members = catalogue.services.values().flat_map(|service| &service.members);
        let listed = members.filter(|member| *member.node == *own).map(|member| &member.instance);
        let mut all = BTreeSet::new();
        for Instance { address, port, meta, .. } in listed.filter(is_served) {
            let ports = [*port].into_iter().chain(secure_port(meta)).chain(named_ports(meta));
            all.extend(ports.filter(|port| *port != 0).map(|port| SocketAddr::new(*address, port)));
        }
        all
    }

    /// A catalogue of this host alone, for the time before the director runs. It has the instances that were published last.
    pub(crate) fn first_catalogue(&self, own: &str, granted: Option<&str>) -> Catalogue {
        let mut instances = self.published();
        let state = self.state.lock();
        instances.retain(|_, instance| ungranted_name(granted, &instance.service, &instance.meta).is_none());
        let voice = HostPublication {
            name: own.into(),
            id: own.into(),
            addresses: state.addresses.clone(),
            presence: HostPresence::Here,
            place: HostZone::default(),
            instances: instances.into_values().collect(),
            definitions: BTreeMap::new(),
        };
        Catalogue::new(&[voice], &[], &Catalogue::default())
    }

    /// Updates the host's addresses and prefixes. Instances and checks at a former host address move to the new one; other instances
    /// outside the prefixes are no longer published.
    pub(crate) fn update_host_addresses(&self, addresses: &[IpAddr], prefixes: &[Prefix]) {
        let mut state = self.state.lock();
        if state.addresses != addresses {
            let before = std::mem::replace(&mut state.addresses, addresses.to_vec());
            for old in before.into_iter().filter(|old| !addresses.contains(old)) {
                let Some(new) = of_family(addresses, old).or(addresses.first().copied()) else { continue };
                let movable = state.entries.values_mut().filter(|entry| entry.origin != RegistrationSource::File);
                movable.for_each(|entry| move_entry(entry, old, new));
            }
            self.is_unsaved.store(true, Relaxed);
        }
        for (_, entry) in state.entries.iter_mut().filter(|(id, _)| *id != HOST) {
            let Registration { address, external, .. } = entry.registration;
            entry.is_out_of_prefix = !external && !prefixes.iter().any(|prefix| prefix.contains(address));
        }
    }

    /// The instances that nobody can connect to, by id. Those that wait for their container are not among them.
    pub(crate) fn unreachable(&self) -> Vec<(String, UnreachableReason)> {
        let why = |entry: &RegistryEntry| match entry.listener {
            _ if entry.is_out_of_prefix && !entry.is_away => {
                Some(UnreachableReason::OutOfPrefix(entry.registration.address))
            }
            Some(ListenScope::Loopback) => Some(UnreachableReason::Loopback(entry.registration.port)),
            _ => None,
        };
        self.state.lock().instances().filter_map(|(id, entry)| Some((id.clone(), why(entry)?))).collect()
    }

    /// Gives the host a check, which counts for each of its instances.
    pub(crate) fn set_host_check(&self, check: CheckSpec) -> Result<(), RegistryError> {
        check.check()?;
        self.change(|state| {
            change_checks(state, |checks| {
                checks.retain(|known| known.id != check.id);
                // It removes no instance, however long it fails.
                checks.push(CheckSpec { deregister_after: TimeSpan::ZERO, ..check });
            })
        })
    }

    /// The host's checks and maintenance status, which apply to each of its instances.
    pub(crate) fn host_checks(&self) -> Vec<CheckStatus> {
        self.state.lock().host_checks()
    }
}

impl RegistryState {
    /// The entries that are instances.
    pub(super) fn instances(&self) -> impl Iterator<Item = (&String, &RegistryEntry)> {
        self.entries.iter().filter(|(id, _)| *id != HOST)
    }

    pub(super) fn host_checks(&self) -> Vec<CheckStatus> {
        let maintenance = self.maintenance.iter().map(|_| CheckStatus {
            id: NODE_MAINTENANCE.to_owned(),
            name: "Node Maintenance Mode".to_owned(),
            health: Health::Critical,
        });
        let checks = self.entries.get(HOST).into_iter().flat_map(|entry| entry.instance(&[]).checks);
        maintenance
            .chain(checks.map(|check| CheckStatus { id: format!("{HOST_CHECK}{}", check.id), ..check }))
            .collect()
    }
}

/// Changes the checks of the host. Unchanged ones keep their state.
pub(super) fn change_checks(
    state: &mut RegistryState,
    change: impl FnOnce(&mut Vec<CheckSpec>),
) -> Result<(), RegistryError> {
    let mut checks = state.entries.get(HOST).map(|entry| entry.registration.checks.clone()).unwrap_or_default();
    change(&mut checks);
    if checks.len() > MAX_CHECKS {
        return Err(
            SpecError { field: "check", why: format!("a host has at most {MAX_CHECKS} checks of its own") }.into()
        );
    }
    if checks.is_empty() {
        state.entries.remove(HOST);
        return Ok(());
    }
    let host_entry = Registration { checks, ..Registration::new(HOST, Ipv4Addr::UNSPECIFIED.into(), 0) };
    insert(state, host_entry, RegistrationSource::Http, RegistryActor::Host).map(drop)
}

fn move_entry(entry: &mut RegistryEntry, old: IpAddr, new: IpAddr) {
    if entry.registration.address == old {
        entry.registration.address = new;
    }
    let running = entry.checks.values_mut().map(|check| &mut check.spec);
    for spec in entry.registration.checks.iter_mut().chain(running) {
        match &mut spec.probe {
            CheckProbe::Tcp(target) if target.ip() == old => target.set_ip(new),
            CheckProbe::Http(url) => {
                if let Some((scheme, _, rest)) = split_url(url).filter(|(_, host, _)| *host == url_host(old)) {
                    *url = format!("{scheme}{}{rest}", url_host(new));
                }
            }
            CheckProbe::Tcp(_) | CheckProbe::Ttl(_) => {}
        }
    }
}
