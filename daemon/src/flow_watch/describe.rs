//! Describes flows for a recording: what selectors would see of their ends at this moment.

use std::cell::LazyCell;
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Instant;

use overlay_dataplane::history::{Baseline, Described, Description};
use overlay_dataplane::policy::LabelUse;
use overlay_dataplane::{Route, Tables, Tuple};
use overlay_plumbing::lease::OwnLabels;
use overlay_plumbing::ports;
use overlay_plumbing::ports::table::{NAMES_PORT, SERVICES_PORT};
use overlay_wire::policy::recorded::{RecordedEnd, Role};

use super::naming::Naming;

/// The addresses at the start of a host's prefix that are its own, or that it masks clients with.
const HOST_ADDRESSES: std::ops::RangeInclusive<u8> = 1..=3;

/// The services that have an instance at each address.
pub(super) type Instances = HashMap<IpAddr, Vec<String>>;

pub(super) struct Describer<'a> {
    pub(super) tables: &'a Tables,
    pub(super) baseline: &'a Baseline,
    pub(super) naming: Naming<'a>,
    pub(super) own_name: &'a str,
    /// The host's addresses outside the overlay.
    pub(super) own_addresses: &'a [IpAddr],
    pub(super) own_labels: Arc<OwnLabels>,
    pub(super) instances: LazyCell<Instances, &'a dyn Fn() -> Instances>,
}

impl Describer<'_> {
    pub(super) fn describe(&self, tuple: &Tuple) -> Described {
        let (client, server) = (SocketAddr::new(tuple.src, tuple.src_port), SocketAddr::new(tuple.dst, tuple.dst_port));
        let called = self.naming.shared.translator.vip_of(tuple.protocol, client, server, Instant::now());
        self.describe_call(tuple, called.map_or(tuple.dst, |called| called.ip()))
    }

    /// The same for a flow whose source has called another address.
    pub(super) fn describe_call(&self, tuple: &Tuple, called: IpAddr) -> Described {
        let Some((mut defaults, labels)) = self.baseline.judge(self.tables, tuple, |it| self.is_own(it)) else {
            return Described::Exempt;
        };
        let (Some(mut from), Some(mut to)) = (self.end(tuple.src), self.end(tuple.dst)) else {
            return Described::Unknown;
        };

        to.domains = self.tables.policy.asked_names(tuple.src, called);
        to.domains.sort();
        if labels == LabelUse::Ignore {
            (from.labels, to.labels) = Default::default();
        }
        let [open, members, deny] = &mut defaults;
        if *deny && matches!(from.role, Role::Machine | Role::Server) {
            from.role = Role::Anyone;
        }
        // Under these defaults, the daemon adds the rules that a proxy needs.
        if self.tables.proxies.contains(&tuple.src) && self.tables.decide_again(tuple).allows() {
            (*open, *members) = (true, true);
        }

        let is_counted = from.host.is_empty() || from.host == self.own_name;
        Described::Known(Box::new(Description { ends: [from, to], defaults, is_counted }))
    }

    fn is_own(&self, address: IpAddr) -> bool {
        self.tables.local.host.contains(&address) || self.own_addresses.contains(&address)
    }

    /// Returns `None` for an address of the pool whose container is not known.
    pub(super) fn end(&self, address: IpAddr) -> Option<RecordedEnd> {
        let (tables, zone) = (self.tables, &self.naming.zone);
        if let Some(name) = tables.policy.device_name(address) {
            return Some(RecordedEnd { name: name.to_string(), ..RecordedEnd::at(Role::Device, address) });
        }

        let owner = tables.owner(address);
        let host = match owner {
            Some(Route::Local) => self.own_name.to_owned(),
            Some(Route::Peer(peer)) => {
                tables.peer(peer).filter(|it| it.member).map(|it| it.name.clone()).unwrap_or_default()
            }
            None => String::new(),
        };
        let services = self.instances.get(&address).cloned().unwrap_or_default();
        let mut end = RecordedEnd { host, services, ..RecordedEnd::at(Role::Machine, address) };

        let prefix = tables.owners.lookup_entry(address).filter(|_| tables.in_pool(address));
        let is_of_host =
            prefix.is_some_and(|(prefix, _)| HOST_ADDRESSES.clone().any(|it| prefix.nth(it.into()) == Some(address)));
        if is_of_host {
            let labels = self.naming.identities.labels(address).unwrap_or_default();
            (end.role, end.name, end.labels) = (Role::Host, end.host.clone(), labels.as_ref().clone());
            end.network = zone.network_of(address).to_owned();
        } else if self.is_own(address) {
            (end.role, end.name) = (Role::Host, self.own_name.to_owned());
        } else if tables.in_pool(address) {
            let labels = match owner? {
                Route::Local => self.own_labels.known.get(&address).cloned(),
                Route::Peer(_) => self.naming.identities.labels(address),
            };
            (end.role, end.labels) = (Role::Container, labels?.as_ref().clone());
            (end.name, end.network) =
                (zone.container_at(address).unwrap_or_default().to_owned(), zone.network_of(address).to_owned());
        } else if tables.is_public(address) {
            end.role = Role::Server;
        }
        Some(end)
    }

    /// The tuple that rules see of a flow in the kernel's table, if it runs between this host and one of its containers.
    pub(super) fn direct(&self, flow: &ports::Flow) -> Option<Tuple> {
        let is_container = |address| self.own_labels.known.contains_key(&address);
        let is_question =
            self.tables.local.host.contains(&flow.to.ip()) && [NAMES_PORT, SERVICES_PORT].contains(&flow.to.port());
        let (src, to) = if is_container(flow.from) && self.is_own(flow.answers.ip()) && !is_question {
            (flow.from, flow.answers)
        } else if is_container(flow.from)
            && self.is_own(flow.to.ip())
            && !is_question
            && !self.tables.in_pool(flow.answers.ip())
        {
            // A port of the host leads to another engine's container.
            (flow.from, flow.to)
        } else if (self.is_own(flow.from) || flow.from.is_loopback()) && is_container(flow.answers.ip()) {
            (flow.seen_as, flow.answers)
        } else {
            return None;
        };
        Some(Tuple { src, dst: to.ip(), protocol: flow.protocol, src_port: 0, dst_port: to.port() })
    }
}
