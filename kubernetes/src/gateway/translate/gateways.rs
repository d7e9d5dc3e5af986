//! One Gateway: its listeners, the routes that attach to them, and the sites that result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routes::claims::{self, Claims, SHARE_ANNOTATION};
use overlay_routes::gateway::{ANY_HOST, Listener, Mode, SitePlan};
use overlay_routes::matching::RegexOrder;
use overlay_routes::names::Names;
use serde_json::Value;

use super::listeners::{self, Door, admits};
use super::pass::Pass;
use super::rules::{Inheritance, Rules};
use crate::gateway::objects::{Key, Kind, Object, list, text};
use crate::gateway::outcome::{Fault, ListenersVerdict, ParentVerdict, Plan, Proxies, Verdict};
use crate::gateway::workload;

/// One reference of a route to a Gateway or to one of its ListenerSets.
#[derive(Clone, Copy)]
pub(super) struct Attachment<'a> {
    pub(super) route: (Kind, &'a Object),
    /// Its position in `parentRefs`.
    pub(super) at: usize,
    pub(super) parent: (Kind, &'a Object),
}

impl Attachment<'_> {
    fn reference(&self) -> &Value {
        &self.route.1.spec["parentRefs"][self.at]
    }

    /// Whether its status says that it is served as it is now.
    fn was_accepted(&self) -> bool {
        let route = self.route.1;
        let own = list(&route.status["parents"]).iter().filter(|parent| parent["parentRef"] == *self.reference());
        let mut conditions = own.flat_map(|parent| list(&parent["conditions"]));
        conditions.any(|it| {
            it["type"] == "Accepted" && it["status"] != "False" && it["observedGeneration"] == route.generation
        })
    }
}

/// Listeners by their positions, each with the name of a site there.
type Places<'a> = Vec<(usize, &'a str)>;

/// The routes of one name at one listener.
type Members<'a> = Vec<(&'a Object, Arc<Rules>)>;

struct Assembly<'a> {
    gateway: &'a Object,
    proxies: Key,
    doors: Vec<Door<'a>>,
    /// For each door: what its routes inherit, and the id of that.
    inheritances: Vec<(Inheritance, String)>,
    /// For each door: its sites.
    sites: Vec<BTreeMap<&'a str, Members<'a>>>,
    /// Each door with a route that it has.
    counted: BTreeSet<(usize, &'a str)>,
    claims: Claims,
}

/// Why a Gateway is not accepted, whatever its listeners are.
fn refusal(gateway: &Object) -> Option<Fault> {
    if !gateway.spec["infrastructure"]["parametersRef"].is_null() {
        return Some(Fault::new(
            "InvalidParameters",
            "a Gateway of this class takes no parameters; use the chart's values",
        ));
    }
    let is_usable = |it: &&Value| {
        it["type"].as_str().is_none_or(|kind| kind == "IPAddress")
            && (text(&it["value"]).is_empty() || text(&it["value"]).parse::<IpAddr>().is_ok())
    };
    let other = list(&gateway.spec["addresses"]).iter().find(|it| !is_usable(it))?;
    Some(Fault::new("UnsupportedAddress", format!("{} is not an address of the type IPAddress", other["value"])))
}

pub(super) fn translate<'a>(
    pass: &mut Pass<'a>,
    gateway: &'a Object,
    sets: &[&'a Object],
    mut attachments: Vec<Attachment<'a>>,
) {
    let (objects, namespace) = (pass.backends.objects, gateway.key.namespace.as_str());
    let is_allowed = |set: &Object| {
        admits(objects, (&gateway.spec["allowedListeners"]["namespaces"], "None"), namespace, &set.key.namespace)
    };
    let allowed = sets.iter().filter(|set| is_allowed(set)).map(|set| (Kind::ListenerSet, *set));
    let owners = std::iter::once((Kind::Gateway, gateway)).chain(allowed);
    let given = owners.flat_map(|owner| list(&owner.1.spec["listeners"]).iter().map(move |given| (owner, given)));
    let mut doors: Vec<_> = given
        .map(|(owner, given)| Door::read((objects, &mut pass.memory.credentials), gateway, owner, given))
        .collect();
    listeners::settle(&mut doors);
    let refusal = refusal(gateway);
    doors.iter_mut().for_each(|door| door.verdict.is_served &= refusal.is_none());
    let client = gateway.spec["tls"]["backend"].get("clientCertificateRef").map(|reference| {
        let known = (objects, &mut pass.memory.credentials);
        listeners::certificate(known, (Kind::Gateway, namespace), reference, "InvalidClientCertificateRef")
    });
    let inheritance = |door: &Door<'_>| {
        let section = (door.owner.0 == Kind::Gateway).then_some(door.verdict.name.as_str());
        let inherited = Inheritance {
            policies: pass.policies.of((Kind::Gateway, &gateway.key), section),
            client: client.clone().and_then(Result::ok),
            may_encrypt: door
                .listener
                .as_ref()
                .is_some_and(|it| !matches!(it.mode, Mode::Passthrough | Mode::Tcp | Mode::Udp)),
            mesh: None,
        };
        let id = inherited.id();
        (inherited, id)
    };
    let mut assembly = Assembly {
        gateway,
        proxies: workload::name_for(&gateway.key),
        inheritances: doors.iter().map(inheritance).collect(),
        sites: vec![BTreeMap::new(); doors.len()],
        counted: BTreeSet::new(),
        claims: Claims::default(),
        doors,
    };
    attachments.sort_by_key(|it| it.route.1.age());
    let placed: Vec<_> = attachments.into_iter().map(|it| (assembly.places(pass, &it), it)).collect();
    assembly.keep_holders(&placed, pass.earlier_claims.get(&assembly.proxies));
    for (places, attachment) in placed {
        let (verdict, (kind, route)) = (assembly.attach(pass, attachment, places), attachment.route);
        pass.outcome.add_parent((kind, route.key.clone()), verdict);
    }
    assembly.refuse_intruders();
    let verdict = |kind, owner: &Object| ListenersVerdict {
        proxies: assembly.proxies.clone(),
        listeners: assembly.doors.iter().filter(|it| it.is_of(kind, &owner.key)).map(|it| it.verdict.clone()).collect(),
        ..ListenersVerdict::default()
    };
    let mut attached_sets = 0;
    for set in sets {
        let mut verdict = verdict(Kind::ListenerSet, set);
        verdict.refusal = match (is_allowed(set), &refusal) {
            (false, _) => {
                Some(Fault::new("NotAllowed", "allowedListeners of the Gateway does not admit this namespace"))
            }
            (_, Some(fault)) => Some(Fault::new("ParentNotAccepted", fault.message.clone())),
            _ if verdict.listeners.iter().any(|listener| listener.is_served) => None,
            _ => Some(Fault::new("ListenersNotValid", "none of its listeners can be served; see their conditions")),
        };
        attached_sets += usize::from(verdict.refusal.is_none());
        pass.outcome.verdicts.insert((Kind::ListenerSet, set.key.clone()), Verdict::Listeners(verdict.into()));
    }
    let checks = assembly.doors.iter().filter_map(|door| door.listener.as_ref()?.clients.as_ref());
    let verdict = ListenersVerdict {
        refusal,
        references: client.and_then(Result::err),
        is_insecure: checks.into_iter().any(|check| check.is_optional),
        listener_sets: objects.version(Kind::ListenerSet).map(|_| attached_sets),
        ..verdict(Kind::Gateway, gateway)
    };
    pass.outcome.verdicts.insert((Kind::Gateway, gateway.key.clone()), Verdict::Listeners(verdict.into()));
    assembly.finish(pass);
}

/// Whether every host of one name is a host of another.
fn lies_in(name: &str, wider: &str) -> bool {
    name == wider || wider.strip_prefix('*').is_some_and(|suffix| name.ends_with(suffix))
}

impl<'a> Assembly<'a> {
    fn attach(
        &mut self,
        pass: &mut Pass<'a>,
        attachment: Attachment<'a>,
        places: Result<Places<'a>, Fault>,
    ) -> ParentVerdict {
        let ((kind, route), at) = (attachment.route, attachment.at);
        let mut verdict = ParentVerdict { at, ..ParentVerdict::default() };
        let places = places.and_then(|places| self.claim(route, &places).map(|()| places));
        let places = places.unwrap_or_else(|fault| {
            let rules = pass.rules((kind, route), (&Inheritance::default(), ""));
            (verdict.refusal, verdict.references) = (Some(fault), rules.references.clone());
            Vec::new()
        });
        for (door, name) in places {
            let (inherited, id) = &self.inheritances[door];
            let rules = pass.rules((kind, route), (inherited, id));
            verdict.references = verdict.references.or_else(|| rules.references.clone());
            if rules.entries.is_empty() {
                verdict.refusal.clone_from(&rules.flaw);
                continue;
            }
            verdict.flaw = verdict.flaw.or_else(|| rules.flaw.clone());
            self.doors[door].verdict.routes += usize::from(self.counted.insert((door, &route.uid)));
            if self.doors[door].verdict.is_served {
                verdict.proxies.get_or_insert_with(|| self.proxies.clone());
            }
            self.sites[door].entry(name).or_default().push((route, rules));
        }
        verdict
    }

    /// The listeners that take a route, each with the names of its sites there.
    fn places(&self, pass: &Pass<'_>, attachment: &Attachment<'a>) -> Result<Places<'a>, Fault> {
        let ((kind, route), (parent_kind, parent), reference) =
            (attachment.route, attachment.parent, attachment.reference());
        let is_meant = |door: &Door<'_>| {
            let fits = |asked: &str, own: &str| reference[asked].is_null() || reference[asked] == door.given[own];
            door.is_of(parent_kind, &parent.key) && fits("sectionName", "name") && fits("port", "port")
        };
        let mut doors: Vec<_> = self.doors.iter().enumerate().filter(|(_, door)| is_meant(door)).collect();
        if doors.is_empty() {
            return Err(Fault::new(
                "NoMatchingParent",
                format!("{} has no listener of this name and port", parent.key),
            ));
        }
        doors.retain(|(_, door)| {
            let rule = (&door.given["allowedRoutes"]["namespaces"], "Same");
            door.verdict.kinds.contains(&kind)
                && admits(pass.backends.objects, rule, &parent.key.namespace, &route.key.namespace)
        });
        if doors.is_empty() {
            let why = format!("no listener of {} allows a {} from {}", parent.key, kind.name(), route.key.namespace);
            return Err(Fault::new("NotAllowedByListeners", why));
        }
        let (given, mut places) = (list(&route.spec["hostnames"]), Vec::new());
        for (at, door) in doors {
            let own = door.listener.as_ref().map_or(ANY_HOST, |listener| &listener.hostname);
            let names = given.iter().map(text).chain(given.is_empty().then_some(ANY_HOST));
            places.extend(names.filter(|name| lies_in(name, own) || lies_in(own, name)).map(|name| (at, name)));
        }
        let why = || format!("no listener of {} takes one of its host names", parent.key);
        if places.is_empty() { Err(Fault::new("NoMatchingListenerHostname", why())) } else { Ok(places) }
    }

    /// The names that a route reserves, each with whether it names that itself. The Gateway's own namespace reserves only exact ones.
    fn wanted<'b>(
        doors: &'b [Door<'_>],
        is_admin: bool,
        places: &'b [(usize, &str)],
    ) -> impl Iterator<Item = (&'b str, bool)> {
        let narrowed = places.iter().map(|(door, name)| {
            let own = doors[*door].listener.as_ref().map_or(ANY_HOST, |listener| &listener.hostname);
            (if lies_in(name, own) { *name } else { own }, *name != ANY_HOST)
        });
        narrowed.filter(move |(name, is_named)| match (is_admin, name.starts_with('*')) {
            (true, is_wildcard) => *is_named && !is_wildcard,
            (false, is_wildcard) => *is_named || !is_wildcard,
        })
    }

    /// Leaves names with those who had them in the last pass, so that an older route cannot be edited to take one. After a restart, the
    /// statuses say who had them.
    fn keep_holders(&mut self, placed: &[(Result<Places<'_>, Fault>, Attachment<'_>)], earlier: Option<&Claims>) {
        let is_admin = |route: &Object| route.key.namespace == self.gateway.key.namespace;
        let mut placed: Vec<_> =
            placed.iter().filter_map(|(places, it)| Some((places.as_ref().ok()?, it, it.route.1))).collect();
        // Guests and the Gateway's namespace are accepted too, without being holders.
        placed.sort_by_cached_key(|(.., route)| (route.annotations[SHARE_ANNOTATION].is_null(), is_admin(route)));
        for (places, attachment, route) in placed {
            let namespace = route.key.namespace.as_str();
            for (name, _) in Self::wanted(&self.doors, is_admin(route), places) {
                if earlier.map_or_else(|| attachment.was_accepted(), |earlier| earlier.is_held(name, namespace)) {
                    self.claims.insert(name, namespace, text(&route.annotations[SHARE_ANNOTATION]));
                }
            }
        }
    }

    /// Gives a route its names, unless another namespace has one of them. The Gateway's own namespace may use any.
    fn claim(&mut self, route: &Object, places: &[(usize, &str)]) -> Result<(), Fault> {
        let namespace = route.key.namespace.as_str();
        let is_admin = namespace == self.gateway.key.namespace;
        // Routes that name no host share their listener, as the specification demands.
        for (name, _) in Self::wanted(&self.doors, is_admin, places).filter(|(_, is_named)| *is_named && !is_admin) {
            if let Some(holder) = self.claims.obstacle(name, namespace) {
                return Err(Fault::new("HostnameConflict", claims::refusal(name, holder)));
            }
        }
        for (name, _) in Self::wanted(&self.doors, is_admin, places) {
            self.claims.insert(name, namespace, text(&route.annotations[SHARE_ANNOTATION]));
        }
        Ok(())
    }

    /// Refuses the listeners of other namespaces that would draw somebody's host away from a wider listener.
    fn refuse_intruders(&mut self) {
        for at in 0..self.doors.len() {
            let (Door { owner, listener, .. }, claims) = (&self.doors[at], &self.claims);
            let namespace = owner.1.key.namespace.as_str();
            let Some(own) = listener.as_ref().filter(|_| namespace != self.gateway.key.namespace) else { continue };
            let is_wider = |it: &Listener| {
                it.port == own.port && it.hostname != own.hostname && lies_in(&own.hostname, &it.hostname)
            };
            let wider =
                self.doors.iter().zip(&self.sites).filter(|(door, _)| door.listener.as_ref().is_some_and(is_wider));
            let taken = wider.flat_map(|(_, sites)| sites.keys()).filter(|name| **name != ANY_HOST).find_map(|name| {
                let name = if lies_in(name, &own.hostname) {
                    *name
                } else {
                    Some(&*own.hostname).filter(|it| lies_in(it, name))?
                };
                Some(claims::refusal(name, claims.obstacle(name, namespace)?))
            });
            if let Some(why) = taken {
                let verdict = &mut self.doors[at].verdict;
                (verdict.refusal, verdict.is_served) = (Some(Fault::new("HostnameConflict", why)), false);
            }
        }
    }

    fn finish(self, pass: &mut Pass<'_>) {
        let (mut plan, mut ports) = (Plan::default(), BTreeSet::new());
        let broken = self.doors.iter().filter(|door| door.owner.0 == Kind::Gateway && !door.verdict.is_served);
        let broken: Vec<_> = broken.filter_map(|door| door.listener.as_ref().map(listeners::without_keys)).collect();
        for (door, sites) in self.doors.into_iter().zip(self.sites).filter(|(door, _)| door.verdict.is_served) {
            let Some(listener) = door.listener else { continue };
            let mut wildcards = Names::default();
            for (name, members) in sites.iter().filter(|(name, _)| name.starts_with('*')) {
                wildcards.insert(
                    name,
                    members.iter().map(|(route, _)| route.key.namespace.as_str()).collect::<BTreeSet<_>>(),
                );
            }
            let texts = plan.sites.entry(listener.name.clone()).or_default();
            for (name, mut members) in sites {
                members.sort_by_key(|(route, _)| route.age());
                members.dedup_by_key(|(route, _)| &route.uid);
                // Of several routes for one stream, the oldest gets it.
                members.truncate(if listener.mode <= Mode::Https { usize::MAX } else { 1 });
                // A wider name of a stranger must not get what this one's rules leave over.
                let is_friend = |namespace: &&str| {
                    *namespace == self.gateway.key.namespace
                        || members.iter().any(|(it, _)| it.key.namespace == *namespace)
                };
                let falls_through = wildcards.covering(name).flatten().all(is_friend);
                let entries: Vec<&str> = members.iter().map(|(_, rules)| rules.entries.as_str()).collect();
                texts.insert(name.to_owned(), SitePlan::text(falls_through, RegexOrder::Ranked, &entries).into());
                plan.pools.extend(members.iter().flat_map(|(_, rules)| &rules.pools).cloned());
            }
            ports.insert((listener.port, listener.mode == Mode::Udp));
            plan.listeners.push(listener);
        }
        // A wider listener must not serve the hosts of a broken one, whose policies it lacks.
        for listener in broken.into_iter().filter(|listener| listener.mode < Mode::Tcp) {
            let mut beside = plan.listeners.iter().filter(|it| it.port == listener.port && it.mode != Mode::Udp);
            let mode =
                beside.clone().next().map(|it| it.mode).filter(|_| beside.all(|it| it.hostname != listener.hostname));
            plan.listeners.extend(mode.map(|mode| Listener { mode, ..listener }));
        }
        let addresses =
            list(&self.gateway.spec["addresses"]).iter().filter_map(|it| text(&it["value"]).parse::<IpAddr>().ok());
        let (owner, addresses) =
            ((Kind::Gateway, self.gateway.key.clone()), addresses.map(|it| it.to_string()).collect());
        pass.memory.claims.insert(self.proxies.clone(), self.claims);
        pass.outcome.proxies.insert(self.proxies, Proxies { owner, ports, addresses, plan: Arc::new(plan) });
    }
}
