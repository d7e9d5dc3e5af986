//! Builds the packet path's load-balancing tables from the catalogue. Unchanged entries are reused, with their counters
//! and tables.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use overlay_dataplane::service::{
    Backend, BackendState, Frontend, FrontendOptions, FrontendState, OutlierSettings, ServiceCounts, ServiceTable,
};
use overlay_services::Catalogue;
use overlay_services::catalogue::{CatalogueService, HostPresence, ServiceMember};
use overlay_services::lifecycle::{InstanceTimers, keeps_flows};
use overlay_services::locality::shares;
use overlay_wire::Prefix;
use overlay_wire::packet::protocol;
use serde::{Deserialize, Serialize};

/// A frontend by its address and protocol.
type FrontendAddress = (SocketAddr, u8);

/// A backend by its service, host and id.
type BackendKey = (Arc<str>, Arc<str>, String);

#[derive(Debug)]
pub(crate) struct TableInput<'a> {
    pub(crate) catalogue: &'a Catalogue,
    /// This host's name.
    pub(crate) own: &'a str,
    /// Where virtual addresses lie.
    pub(crate) ranges: &'a [Prefix],
    /// This host's service addresses.
    pub(crate) masks: &'a [IpAddr],
    /// The blocks of this host whose containers are neighbours on a bridge.
    pub(crate) bridged: &'a [Prefix],
    /// The packet path's clock.
    pub(crate) now_ms: u64,
    /// The hosts that have just announced their stop, and are expected back.
    pub(crate) restarting: &'a BTreeSet<String>,
    /// Whether other hosts were heard.
    pub(crate) has_heard_members: bool,
    /// Whether there are connections through virtual addresses.
    pub(crate) has_flows: bool,
}

/// A backend that was there before.
#[derive(Debug)]
struct TrackedBackend {
    state: Arc<BackendState>,
    timers: InstanceTimers,
    /// When its connections are reset.
    deadline_ms: Option<u64>,
}

/// The key of a backend, and for how many milliseconds it has been usable, draining and away.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct SavedBackend([String; 3], [Option<u64>; 3]);

/// Makes one table after the other.
#[derive(Debug, Default)]
pub(crate) struct TableBuilder {
    backends: HashMap<BackendKey, TrackedBackend>,
    frontends: BTreeMap<FrontendAddress, Arc<Frontend>>,
    /// Each service's counters, which outlive its ports.
    counts: HashMap<Arc<str>, Arc<ServiceCounts>>,
    revision: u64,
}

impl TableBuilder {
    pub(crate) fn save(&self, now_ms: u64) -> Vec<SavedBackend> {
        let save = |((service, host, id), it): (&BackendKey, &TrackedBackend)| {
            let times = [Some(it.state.since_ms.load(Relaxed)), it.timers.draining_since_ms, it.timers.away_since_ms];
            let ages = times.map(|since| Some(now_ms.saturating_sub(since?)));
            SavedBackend([service.to_string(), host.to_string(), id.clone()], ages)
        };
        BTreeMap::from_iter(&self.backends).into_iter().map(save).collect()
    }

    pub(crate) fn load(saved: Vec<SavedBackend>, now_ms: u64) -> Self {
        let load = |SavedBackend([service, host, id], ages)| {
            let [usable, draining, away] = ages.map(|age| Some(now_ms.saturating_sub(age?)));
            let state = Arc::new(BackendState::default());
            state.since_ms.store(usable.unwrap_or(now_ms), Relaxed);
            let timers = InstanceTimers { draining_since_ms: draining, away_since_ms: away };
            ((service.into(), host.into(), id), TrackedBackend { state, timers, deadline_ms: None })
        };
        Self { backends: saved.into_iter().map(load).collect(), ..Self::default() }
    }

    /// The instances whose connections the last table has reset by now, by host and id.
    pub(crate) fn expired(&self, now_ms: u64) -> BTreeSet<(Arc<str>, String)> {
        let expired = self
            .backends
            .iter()
            .filter(|(_, tracked)| tracked.deadline_ms.is_some_and(|deadline_ms| deadline_ms <= now_ms));
        expired.map(|((_, host, id), _)| (Arc::clone(host), id.clone())).collect()
    }

    /// The time until the next instance expires.
    pub(crate) fn next_expiry(&self, now_ms: u64) -> Option<Duration> {
        let deadlines = self.backends.values().filter_map(|tracked| tracked.deadline_ms);
        let next_ms = deadlines.filter(|deadline_ms| *deadline_ms > now_ms).min()?;
        Some(Duration::from_millis(next_ms - now_ms))
    }

    /// Makes the next table.
    pub(crate) fn build(&mut self, input: &TableInput<'_>) -> ServiceTable {
        let mut frontends = BTreeMap::new();
        let (mut backends, mut counts) = (HashMap::new(), HashMap::new());
        for service in input.catalogue.services.values() {
            // Sites also lead to services without a virtual address.
            self.carry_over_backends(service, input.now_ms, &mut backends);
            if service.vips.is_empty() {
                continue;
            }

            let counted = self.counts.remove(&service.name).unwrap_or_default();
            let chosen = shares(service, input.catalogue, input.own);
            for port in &service.ports {
                let members = chosen.iter().filter_map(|(member, share)| {
                    let target = service.target(port, &member.instance)?;
                    Some((*member, *share, target))
                });
                // Those that finish what they have keep their place, and those that the nearer ones make unneeded.
                let chosen = |member: &ServiceMember| chosen.iter().any(|(other, _)| std::ptr::eq(*other, member));
                let staying = service
                    .members
                    .iter()
                    .filter(|member| keeps_flows(service, member, port.protocol) && !chosen(member));
                let staying = staying.filter_map(|member| Some((member, 0, service.target(port, &member.instance)?)));
                let members: Vec<(&ServiceMember, u16, u16)> = members.chain(staying).collect();
                for vip in &service.vips {
                    let key = (SocketAddr::new(*vip, port.port), port.protocol.number());
                    let frontend = self.frontend(service, key, &members, &backends, &counted, input);
                    frontends.insert(key, frontend);
                }
            }
            counts.insert(Arc::clone(&service.name), counted);
        }
        (self.backends, self.counts) = (backends, counts);
        let is_same = |(a, b): (&Arc<Frontend>, &Arc<Frontend>)| Arc::ptr_eq(a, b);
        if frontends.len() != self.frontends.len() || !frontends.values().zip(self.frontends.values()).all(is_same) {
            self.revision += 1;
        }
        self.frontends = frontends;
        // Without services nothing is virtual, and packets to such addresses go where they went before. Connections of an earlier run say
        // that there are some.
        let are_none = self.frontends.is_empty() && (input.has_heard_members || !input.has_flows);
        let ranges = if are_none { Vec::new() } else { input.ranges.to_vec() };
        let all = self.frontends.values().cloned().collect();
        let mut table = ServiceTable::new(ranges, input.masks.to_vec(), all, self.revision);
        table.has_heard_members = input.has_heard_members;
        table
    }

    /// Carries over what is known of a service's backends.
    fn carry_over_backends(
        &mut self,
        service: &CatalogueService,
        now_ms: u64,
        to: &mut HashMap<BackendKey, TrackedBackend>,
    ) {
        for member in &service.members {
            let key = (Arc::clone(&service.name), Arc::clone(&member.node), member.instance.id.clone());
            let mut tracked = self.backends.remove(&key).unwrap_or_else(|| {
                let state = BackendState::default();
                state.since_ms.store(now_ms, Relaxed);
                TrackedBackend { state: Arc::new(state), timers: InstanceTimers::default(), deadline_ms: None }
            });
            if !member.is_usable() {
                // Its slow start begins again when it is back.
                tracked.state.since_ms.store(now_ms, Relaxed);
            }
            tracked.timers.update(member, now_ms);
            tracked.deadline_ms = tracked.timers.deadline_ms(service);
            to.insert(key, tracked);
        }
    }

    fn frontend(
        &self,
        service: &CatalogueService,
        key: FrontendAddress,
        members: &[(&ServiceMember, u16, u16)],
        known: &HashMap<BackendKey, TrackedBackend>,
        counts: &Arc<ServiceCounts>,
        input: &TableInput<'_>,
    ) -> Arc<Frontend> {
        let definition = &service.definition;
        // Datagrams have no connection that is worth waiting for.
        let is_lost = |member: &ServiceMember| member.presence == HostPresence::Gone && key.1 != protocol::TCP;
        let backends = members
            .iter()
            .filter(|(member, ..)| member.instance.address.is_ipv4() == key.0.is_ipv4() && !is_lost(member));
        let backends =
            backends.filter_map(|(member, share, target)| {
                let name = (Arc::clone(&service.name), Arc::clone(&member.node), member.instance.id.clone());
                let tracked = known.get(&name)?;
                let address = member.instance.address;
                Some(Backend {
                    id: format!("{}/{}", member.node, member.instance.id).into(),
                    address: SocketAddr::new(address, *target),
                    weight: *share,
                    draining: *share == 0,
                    drained_at: tracked.deadline_ms.map_or(0, |end| end.max(1)),
                    bridged: input.bridged.iter().copied().find(|block| block.contains(address)),
                    host: input.catalogue.nodes.get(&member.node).and_then(|node| {
                        node.addresses.iter().copied().find(|host| host.is_ipv4() == address.is_ipv4())
                    }),
                    state: Arc::clone(&tracked.state),
                })
            });
        let mut backends: Vec<Backend> = backends.collect();
        // One address once: two registrations of it are one backend.
        backends.sort_by(|a, b| (a.address, a.weight == 0, &a.id).cmp(&(b.address, b.weight == 0, &b.id)));
        backends.dedup_by(|a, b| a.address == b.address);
        backends.sort_by(|a, b| a.id.cmp(&b.id));
        let outlier = &definition.outlier;
        let options = FrontendOptions {
            algorithm: definition.lb,
            affinity: Some(definition.affinity.timeout.duration()).filter(|timeout| !timeout.is_zero()),
            retries: definition.connect_retries,
            outlier: OutlierSettings {
                consecutive: outlier.consecutive.into(),
                base: outlier.base.duration(),
                max: outlier.max.duration(),
                max_percent: outlier.max_percent.into(),
            },
            limits: definition.limits,
            slow_start: definition.slow_start.duration(),
            awaits_backend: members.iter().any(|(member, ..)| input.restarting.contains(&*member.node)),
            ..FrontendOptions::default()
        };
        // An address may have been another service's.
        let before = self.frontends.get(&key).filter(|before| before.service == service.name);
        let anew = || Arc::new(FrontendState::new(Arc::clone(counts)));
        let state = before.map_or_else(anew, |before| Arc::clone(&before.state));
        let next = Frontend::new(Arc::clone(&service.name), key.0, key.1, &options, backends, state);
        match before {
            Some(before) if before.is_alike(&next) => Arc::clone(before),
            _ => Arc::new(next),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use overlay_services::catalogue::HostPublication;
    use overlay_services::lifecycle::{AWAY_MS, InstancePhase, phases};
    use overlay_wire::service::{Health, OnFail, PortProtocol, Registration};

    /// A service with one instance on a host that is there or not; none without.
    fn catalogue(presence: Option<HostPresence>) -> Catalogue {
        let voice = |presence| {
            let registration = Registration::new("web", [10, 42, 2, 4].into(), 80).complete().expect("a registration");
            HostPublication {
                name: "h2".into(),
                id: "h2".into(),
                addresses: Vec::new(),
                presence,
                place: Default::default(),
                instances: vec![registration.instance(|_| Health::Passing)],
                definitions: BTreeMap::new(),
            }
        };
        let voices: Vec<HostPublication> = presence.into_iter().map(voice).collect();
        Catalogue::new(&voices, &["10.96.0.0/16".parse().expect("a prefix")], &Catalogue::default())
    }

    fn table(
        builder: &mut TableBuilder,
        catalogue: &Catalogue,
        now_ms: u64,
        (has_heard_members, has_flows): (bool, bool),
    ) -> ServiceTable {
        let ranges = ["10.96.0.0/16".parse().expect("a prefix")];
        let (masks, bridged) = (&[], &[]);
        builder.build(&TableInput {
            restarting: &BTreeSet::new(),
            catalogue,
            own: "h1",
            ranges: &ranges,
            masks,
            bridged,
            now_ms,
            has_heard_members,
            has_flows,
        })
    }

    #[test]
    fn connections_to_a_host_that_restarts_are_kept_for_a_while() {
        let (mut builder, here) = (TableBuilder::default(), catalogue(Some(HostPresence::Here)));
        let vip = SocketAddr::new(here.services["web"].vips[0], 80);
        let backend = |table: &ServiceTable| {
            let frontend = table.find(vip, 6).expect("the service");
            frontend.backend(([10, 42, 2, 4], 80).into()).map(|backend| (backend.weight > 0, backend.drained_at))
        };
        let settled = (true, false);
        assert_eq!(backend(&table(&mut builder, &here, 1000, settled)), Some((true, 0)));
        let gone = catalogue(Some(HostPresence::Gone));
        assert_eq!(backend(&table(&mut builder, &gone, 2000, settled)), Some((false, 2000 + AWAY_MS)));
        // Its timer does not restart with each table.
        assert_eq!(backend(&table(&mut builder, &gone, 5000, settled)), Some((false, 2000 + AWAY_MS)));
        assert_eq!(backend(&table(&mut builder, &here, 6000, settled)), Some((true, 0)));
    }

    #[test]
    fn failed_instance_keeps_its_connections_where_its_service_says_so_but_no_datagrams() {
        let is_retained = |on_fail, protocol: PortProtocol| {
            let mut failed = catalogue(Some(HostPresence::Here));
            let web = Arc::make_mut(failed.services.get_mut("web").expect("the service"));
            web.members[0].instance.health = Health::Critical;
            (web.definition.on_fail, web.ports[0].protocol) = (on_fail, protocol);
            let vip = SocketAddr::new(web.vips[0], 80);
            let table = table(&mut TableBuilder::default(), &failed, 1, (true, false));
            let frontend = table.find(vip, protocol.number()).expect("the service");
            let tracked = frontend.backend(([10, 42, 2, 4], 80).into());
            tracked.is_some_and(|backend| backend.weight == 0 && backend.drained_at == 0)
        };
        assert!(is_retained(OnFail::Keep, PortProtocol::Tcp));
        assert!(!is_retained(OnFail::Reset, PortProtocol::Tcp) && !is_retained(OnFail::Keep, PortProtocol::Udp));
    }

    #[test]
    fn counts_of_a_port_that_is_no_more_stay_with_its_service() {
        let (mut builder, mut here) = (TableBuilder::default(), catalogue(Some(HostPresence::Here)));
        let opened = |table: &ServiceTable| -> Vec<u64> {
            table.frontends().map(|it| it.state.counts.opened.load(Relaxed)).collect()
        };
        let mut before = table(&mut builder, &here, 1, (true, false));
        before.frontends().for_each(|port| port.state.counts.opened.store(5, Relaxed));
        for port in [81, 82] {
            let web = here.services.get_mut("web").expect("the service");
            Arc::make_mut(web).ports[0].port = port;
            let next = table(&mut builder, &here, 2, (true, false));
            // A reader of the previous table sees no less.
            assert_eq!([opened(&before), opened(&next)], [[5], [5]], "{port}");
            before = next;
        }
    }

    #[test]
    fn connections_of_an_earlier_run_make_addresses_virtual_before_others_are_heard() {
        let is_virtual = |settled, flows| {
            let table = table(&mut TableBuilder::default(), &catalogue(None), 1, (settled, flows));
            table.is_virtual([10, 96, 0, 1].into())
        };
        assert_eq!([is_virtual(false, true), is_virtual(false, false), is_virtual(true, true)], [true, false, false]);
    }

    /// The service in every combination of its host's presence, its instance's state and `on_fail`.
    fn all_states() -> Vec<Catalogue> {
        let changes: [fn(&mut CatalogueService); 5] = [
            |web| web.members[0].presence = HostPresence::Gone,
            |web| web.members[0].instance.health = Health::Critical,
            |web| web.members[0].instance.draining = true,
            |web| web.members[0].instance.weight = 0,
            |web| web.definition.on_fail = OnFail::Keep,
        ];

        let mut states = vec![catalogue(Some(HostPresence::Here))];
        for change in changes {
            for mut state in states.clone() {
                change(Arc::make_mut(state.services.get_mut("web").unwrap()));
                states.push(state);
            }
        }
        states
    }

    #[test]
    fn instance_in_any_state_ends_for_proxies_when_its_connections_are_reset() {
        for mut catalogue in all_states() {
            let mut builder = TableBuilder::default();
            for now_ms in [1, AWAY_MS, AWAY_MS + 1, 30_000, 30_001] {
                let table = table(&mut builder, &catalogue, now_ms, (true, false));
                let backend = table.frontends().next().unwrap().backends().first();
                let is_reset = backend.is_none_or(|backend| (1..=now_ms).contains(&backend.drained_at));

                catalogue.expired = builder.expired(now_ms);
                let (member, phase) = phases(&catalogue.services["web"], &catalogue).next().unwrap();
                assert_eq!(phase == InstancePhase::Ended, is_reset, "{member:?} at {now_ms}");
                assert_eq!(phase == InstancePhase::Serving, backend.is_some_and(|backend| backend.weight > 0));
            }
        }
    }
}
