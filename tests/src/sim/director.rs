//! The director of a simulated host: it feeds what gossip knows to the daemon's decisions, and feeds the results back to gossip.
//!
//! The decisions are the real ones, from `overlay_routing::peering` and `overlay_services::assembly`. Tunnels are only the keys that
//! they would have, and the route to every member leaves from the host's one address.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use overlay_routing::gossip::{DownReason, Gossip, MemberView};
use overlay_routing::peering::{Choice, KeyHolders, Negotiation, PlainRules, Underlay, WireguardKey};
use overlay_services::Catalogue;
use overlay_services::assembly::{Assembler, HostServices, Input, MemberServices};
use overlay_wire::gossip::services::{HostZone, TimedDefinition};
use overlay_wire::service::Instance;
use overlay_wire::{Encapsulation, HostId, Prefix};
use x25519_dalek::{PublicKey, StaticSecret};

use super::cast;

/// After this time a host has heard from the others, as the daemon assumes.
const SETTLES_AFTER: Duration = Duration::from_secs(5);

/// A host's configuration and saved services. They survive a crash.
#[derive(Debug, Clone)]
pub(crate) struct HostConfig {
    pub(crate) encapsulation: Encapsulation,
    pub(crate) trusted_underlay: Vec<Prefix>,
    /// The WireGuard key that it publishes.
    pub(crate) wireguard_key: WireguardKey,
    pub(crate) instances: BTreeMap<String, Instance>,
    pub(crate) definitions: BTreeMap<String, TimedDefinition>,
    /// Which of the definitions it stores for other hosts.
    pub(crate) copies: BTreeSet<String>,
}

/// What a host has decided in its current run.
#[derive(Debug)]
pub(crate) struct Director {
    index: usize,
    started: Instant,
    /// When it next has to decide even though nothing has happened.
    deadline: Option<Instant>,
    assembler: Assembler,
    pub(crate) choices: BTreeMap<HostId, Choice>,
    /// The key of the tunnel to each member that has one.
    pub(crate) tunnels: BTreeMap<HostId, WireguardKey>,
    pub(crate) catalogue: Catalogue,
    /// Members whose key was found to be a low-order point since this was last emptied.
    pub(crate) low_order: Vec<HostId>,
}

impl HostConfig {
    /// The configuration of a host that uses WireGuard and has no services.
    pub(crate) fn new(index: usize) -> Self {
        Self {
            encapsulation: Encapsulation::Wireguard,
            trusted_underlay: Vec::new(),
            wireguard_key: cast::own_host(index).wireguard_key,
            instances: BTreeMap::new(),
            definitions: BTreeMap::new(),
            copies: BTreeSet::new(),
        }
    }
}

impl Director {
    pub(crate) fn new(index: usize, now: Instant) -> Self {
        Self {
            index,
            started: now,
            deadline: None,
            assembler: Assembler::default(),
            choices: BTreeMap::new(),
            tunnels: BTreeMap::new(),
            catalogue: Catalogue::default(),
            low_order: Vec::new(),
        }
    }

    /// Publishes a configuration, and has the decisions made again.
    pub(crate) fn apply(&mut self, config: &HostConfig, gossip: &mut Gossip, now: Instant) {
        let mut own = cast::own_host(self.index);
        (own.wireguard_key, own.encapsulation) = (config.wireguard_key, config.encapsulation);
        gossip.set_own_host(own, now).expect("the record is as long as before");
        let left_out = gossip.publish_services(&config.instances, now)
            + gossip.publish_definitions(&HostZone::default(), &config.definitions, &config.copies, now);
        assert_eq!(left_out, 0, "the simulated services fit into the records");
        self.deadline = Some(now);
    }

    pub(crate) fn poll_timeout(&self) -> Option<Instant> {
        self.deadline
    }

    /// Makes every decision again.
    pub(crate) fn decide(&mut self, config: &mut HostConfig, gossip: &mut Gossip, now: Instant, unix_ms: u64) {
        let members = gossip.members();
        self.choose_encapsulations(config, &members, gossip, now);
        self.assign_keys(&members);
        self.assemble(config, &members, gossip, now, unix_ms);
    }

    fn choose_encapsulations(
        &mut self,
        config: &HostConfig,
        members: &[MemberView],
        gossip: &mut Gossip,
        now: Instant,
    ) {
        let underlay = Underlay { trusted: &config.trusted_underlay, has_kernel_tunnels: false };
        let rules = PlainRules::new(underlay, members.iter().filter_map(|view| Some(view.validated_source?.ip())));
        self.choices.clear();
        for view in members {
            let route_source = Some(cast::address(self.index).ip());
            let gossip_source = view.validated_source.and_then(|to| gossip.source_towards(view.host, to));
            let choice =
                rules.choose(&Negotiation::with_member(view, config.encapsulation, route_source, gossip_source));
            gossip.set_plain_status(view.host, choice.status, now);
            self.choices.insert(view.host, choice);
        }
    }

    fn assign_keys(&mut self, members: &[MemberView]) {
        let holders = KeyHolders::new([], members.iter().map(|view| (view, self.tunnels.get(&view.host).copied())));
        for view in members {
            let Some(key) = view.host_record.as_ref().map(|record| record.wireguard_key) else { continue };
            if holders.other_holder(&key, view.host).is_some() {
                self.tunnels.remove(&view.host);
            } else if self.tunnels.get(&view.host) != Some(&key) {
                if StaticSecret::from([7; 32]).diffie_hellman(&PublicKey::from(key)).was_contributory() {
                    self.tunnels.insert(view.host, key);
                } else {
                    self.low_order.push(view.host);
                }
            }
        }
    }

    fn assemble(
        &mut self,
        config: &mut HostConfig,
        members: &[MemberView],
        gossip: &mut Gossip,
        now: Instant,
        unix_ms: u64,
    ) {
        let heard = gossip.services();
        let without_services = |host: HostId, name: &str| HostServices {
            name: name.into(),
            id: host.to_string().into(),
            may_define: gossip.may_define_services(host),
            ..HostServices::default()
        };
        let own = HostServices {
            instances: config.instances.values().cloned().collect(),
            definitions: config.definitions.clone(),
            copies: config.copies.clone(),
            ..without_services(gossip.host_id(), &cast::own_host(self.index).name)
        };
        let member = |view: &MemberView| {
            let heard = heard.get(&view.host).cloned().unwrap_or_default();
            let host = HostServices {
                instances: heard.instances.clone(),
                definitions: heard.definitions.clone(),
                copies: heard.copies.clone(),
                ..without_services(view.host, &view.name)
            };
            let has_left = view.down_reason == Some(DownReason::Left);
            MemberServices { host, is_reachable: view.state.is_reachable(), has_left }
        };
        let (members, settled_at) = (members.iter().map(member).collect(), self.started + SETTLES_AFTER);
        let (ranges, is_settled) = (&[cast::service_range()], now >= settled_at);
        let input = Input { own, members, ranges, previous: &self.catalogue, is_settled, unix_ms };
        let assembled = self.assembler.handle_input(input, now);
        self.catalogue = assembled.catalogue;
        self.deadline = self.assembler.poll_timeout().into_iter().chain((!is_settled).then_some(settled_at)).min();
        if assembled.copy_changes.is_empty() {
            return;
        }
        for (name, copy) in assembled.copy_changes {
            if let Some(said) = copy {
                config.definitions.insert(name.clone(), said);
                config.copies.insert(name);
            } else {
                config.definitions.remove(&name);
                config.copies.remove(&name);
            }
        }
        self.apply(config, gossip, now);
    }
}
