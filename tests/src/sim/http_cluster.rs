//! A simulated cluster with sites and a mesh, and the things that its administrator and its containers do.
//!
//! Every host runs an instance of one of two services. A site and a service in the mesh both lead to one of them. All instances are
//! in a network of their own, so the proxy for sites needs a rule for each.

use std::time::Duration;

use overlay_control::api::SiteDefinition;
use overlay_control::api::{BaseVersion, ChangeSet, DefinitionChange};
use overlay_definitions::http::key_of;
use overlay_director::ClockReading;
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_director::sites::{KINDS, SiteContext, TrialVerdict, review, review_verdict};
use overlay_routing::definitions::Definitions;
use overlay_wire::Prefix;
use overlay_wire::gossip::networks::NetworkEntry;
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::service::{HOSTS_META, Health, Registration};
use serde_json::{Value, json};

use super::cast;
use super::http::{Expected, HttpHost, Observed};
use super::node::{Node, Role};
use super::trace::Line;
use super::violation::{Broken, Violation};
use super::world::{Settings, World};

/// The time in which hosts must agree. It includes the 30 s for which a name outlasts its last claim.
pub(crate) const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(60);
pub(crate) const TRIAL: Duration = Duration::from_secs(15);
/// The number of addresses between which a host's backend can move.
pub(crate) const SLOTS: usize = 16;

const SERVICES: [&str; 2] = ["blue", "green"];
const SITE: &str = "shop.test";

pub(crate) struct HttpCluster {
    pub(crate) world: World,
    expected: Expected,
    /// The index of the service that gets the requests, apart from trials.
    live: usize,
}

impl HttpCluster {
    /// Starts a cluster with the proxy for sites on the first two hosts, and waits until everything runs.
    pub(crate) fn start(settings: Settings) -> Result<Self, Box<Violation>> {
        let mut cluster = Self { world: World::new(settings)?, expected: Expected::default(), live: 0 };
        for host in 0..settings.nodes {
            cluster.world.nodes[host].http = Some(HttpHost::new(host));
            cluster.world.configure(host, |config| {
                let network = NetworkEntry { options: Default::default(), blocks: vec![block(host)] };
                config.networks.insert("apps".to_owned(), network);
                config.pool = vec![cast::pool()];
            })?;
            cluster.move_backend(host, 0)?;
        }
        cluster.world.require_agreement()?;

        let mut definitions = routes_to(SERVICES[0]);
        definitions.push(definition(SitesEntryKind::Delegation, "*.apps.test", &json!({ "hosts": "all" })));
        cluster.define(0, definitions, None)?;
        cluster.expect_live(0);
        cluster.place_proxy(0, &[0, 1])?;

        cluster.require_agreement()?;
        Ok(cluster)
    }

    pub(crate) fn host(&mut self, host: usize) -> &mut HttpHost {
        self.world.nodes[host].http.as_mut().expect("every host has proxies")
    }

    /// Has `author` define the hosts of the proxy for sites.
    pub(crate) fn place_proxy(&mut self, author: usize, hosts: &[usize]) -> Result<(), Box<Violation>> {
        let names: Vec<String> = hosts.iter().map(|host| cast::own_host(*host).name).collect();
        let proxy = definition(SitesEntryKind::Proxy, "edge", &json!({ "hosts": names }));

        self.expected.proxy_hosts = hosts.iter().copied().collect();
        self.define(author, vec![proxy], None)
    }

    /// Switches the site and the mesh to the other service, on trial.
    pub(crate) fn begin_trial(&mut self, author: usize) -> Result<(), Box<Violation>> {
        let definitions = routes_to(SERVICES[1 - self.live]);
        self.define(author, definitions, Some(TRIAL.as_millis() as u64))
    }

    pub(crate) fn end_trial(&mut self, author: usize, verdict: TrialVerdict) -> Result<(), Box<Violation>> {
        if verdict == TrialVerdict::Confirm {
            self.expect_live(1 - self.live);
        }
        self.write(author, |current, here| review_verdict(current, verdict, here))
    }

    /// Gives a host's backend another address.
    pub(crate) fn move_backend(&mut self, host: usize, slot: usize) -> Result<(), Box<Violation>> {
        self.register(host, registration(SERVICES[host % 2], host, slot))
    }

    /// Lets two services, on the first two hosts, both claim these names instead of their earlier ones.
    pub(crate) fn contest(&mut self, labels: &[String]) -> Result<(), Box<Violation>> {
        let names: Vec<String> = labels.iter().map(|label| format!("{label}.apps.test")).collect();
        for (host, service) in ["left", "right"].into_iter().enumerate() {
            let mut claimant = registration(service, host, SLOTS);
            claimant.meta.insert(HOSTS_META.to_owned(), names.join(","));
            self.register(host, claimant)?;
        }

        self.expected.claimed = names.into_iter().collect();
        Ok(())
    }

    /// Whether two hosts give some name to different services.
    pub(crate) fn has_rival_owners(&self) -> bool {
        let hosts = observe(&self.world);
        let first = hosts[0].owners();
        let mut all = hosts.iter().flat_map(Observed::owners);
        all.any(|(name, owner)| first.get(&name).is_some_and(|other| *other != owner))
    }

    /// Checks S14, S15, S17 and S18 right now.
    pub(crate) fn check_agreement(&self) -> Result<(), Broken> {
        self.expected.check(&observe(&self.world))
    }

    /// Waits until these hold and no news is under way, and returns how long that took.
    pub(crate) fn require_agreement(&mut self) -> Result<Duration, Box<Violation>> {
        let agree = |world: &World| {
            world.same_records() && has_same_definitions(world) && self.expected.check(&observe(world)).is_ok()
        };
        let took = self.world.run_to(AGREEMENT_TIMEOUT, Duration::from_millis(250), agree)?;

        self.check_agreement().map_err(|broken| self.world.violation(broken))?;
        took.ok_or_else(|| self.world.violation(("S3", "the hosts have different records or definitions".to_owned())))
    }

    fn expect_live(&mut self, live: usize) {
        self.live = live;
        for route in routes_to(SERVICES[live]) {
            self.expected.targets.insert((route.subject, route.name), SERVICES[live].to_owned());
        }
    }

    fn register(&mut self, host: usize, registration: Registration) -> Result<(), Box<Violation>> {
        let instance = registration.instance(|_| Health::Passing);
        self.world.configure(host, |config| _ = config.instances.insert(registration.id, instance))
    }

    pub(crate) fn define(
        &mut self,
        author: usize,
        definitions: Vec<SiteDefinition>,
        trial_ms: Option<u64>,
    ) -> Result<(), Box<Violation>> {
        let request = change_set(definitions, trial_ms);
        self.write(author, |current, here| {
            let proposal = Proposal::new(current.clone(), request, here.now_ms).expect("the request is valid");
            review(&proposal, here)
        })
    }

    fn write(
        &mut self,
        author: usize,
        decide: impl FnOnce(&Definitions, &SiteContext<'_>) -> ProposalReview,
    ) -> Result<(), Box<Violation>> {
        let instant = self.world.nodes[author].clock(self.world.base, self.world.now);
        let now = ClockReading { instant, unix_ms: self.world.unix_ms(author) };
        let Node { role: Role::Honest(gossip), http: Some(http), .. } = &mut self.world.nodes[author] else {
            panic!("definitions are written only on running hosts");
        };
        http.write(gossip, now, decide);

        self.world.trace.push(self.world.now, Line::Fault(format!("h{} changes definitions", author + 1)));
        self.world.drain(author)
    }
}

fn has_same_definitions(world: &World) -> bool {
    let running = world.nodes.iter().filter_map(|node| match &node.role {
        Role::Honest(gossip) => Some(gossip.definitions()),
        _ => None,
    });
    let stores: Vec<&Definitions> = running.collect();
    stores.windows(2).all(|pair| KINDS.into_iter().all(|kind| pair[0].has_same(pair[1], kind)))
}

fn observe(world: &World) -> Vec<Observed<'_>> {
    let hosts = world.directors().filter_map(|(index, config, machine)| {
        let http = world.nodes[index].http.as_ref()?;
        Some(Observed { index, config, machine, http, now_ms: world.unix_ms(index) })
    });
    hosts.collect()
}

/// The definitions that lead the site and the mesh to a service.
fn routes_to(service: &str) -> Vec<SiteDefinition> {
    vec![
        definition(SitesEntryKind::Site, SITE, &json!({ "to": service, "hosts": "all" })),
        definition(SitesEntryKind::Service, SERVICES[0], &json!({ "to": service })),
    ]
}

pub(crate) fn definition(subject: SitesEntryKind, name: &str, keys: &Value) -> SiteDefinition {
    SiteDefinition { subject, name: name.to_owned(), text: Some(keys.to_string()) }
}

/// The part of a host's subnet that belongs to the instances' network.
fn block(host: usize) -> Prefix {
    let first = cast::subnet(host).nth(32).expect("a /24 has this address");
    Prefix::new(first, 27).expect("the block is aligned")
}

fn registration(service: &str, host: usize, slot: usize) -> Registration {
    let address = block(host).nth((2 + slot as u8).into()).expect("the block has an address for each slot");
    Registration { id: service.to_owned(), ..Registration::new(service, address, 8080) }
}

/// Returns the request that writes these definitions.
fn change_set(definitions: Vec<SiteDefinition>, trial_ms: Option<u64>) -> ChangeSet {
    let change = |SiteDefinition { subject, name, text }| {
        let key = key_of(subject, &name).expect("it is a definition");
        DefinitionChange { key, base: BaseVersion::Any, text }
    };
    ChangeSet { changes: definitions.into_iter().map(change).collect(), trial_ms, ..ChangeSet::default() }
}
