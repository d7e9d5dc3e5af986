//! One Gateway: its listeners, the routes that attach to them, and the sites that result.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_routes::claims::{self, Claims, SHARE_ANNOTATION};
use overlay_routes::gateway::{ANY_HOST, Mode, SitePlan};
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

    fn hostnames(&self) -> impl Iterator<Item = &str> {
        list(&self.route.1.spec["hostnames"]).iter().map(text)
    }

    /// How weak its claim to its names is. An old route that is edited must not take a name from a younger one, so the holders of the last
    /// pass come first. After a restart, the status says who they were.
    fn weakness(&self, earlier: Option<&Claims>) -> u8 {
        let route = self.route.1;
        if let Some(earlier) = earlier {
            return self.hostnames().any(|name| earlier.obstacle(name, &route.key.namespace).is_some()).into();
        }
        let conditions = list(&route.status["parents"]).iter().flat_map(|parent| list(&parent["conditions"]));
        let judged = conditions.filter(|it| it["type"] == "Accepted" && it["observedGeneration"] == route.generation);
        judged.map(|it| if it["reason"] == "HostnameConflict" { 2 } else { 0 }).max().unwrap_or(1)
    }
}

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
    let earlier = pass.earlier_claims.get(&assembly.proxies);
    attachments.sort_by_cached_key(|it| (it.weakness(earlier), it.route.1.age()));
    for attachment in attachments {
        let (verdict, (kind, route)) = (assembly.attach(pass, attachment), attachment.route);
        let known = pass.outcome.verdicts.entry((kind, route.key.clone())).or_insert(Verdict::Route(Vec::new()));
        if let Verdict::Route(parents) = known {
            parents.push(verdict);
            parents.sort_by_key(|parent| parent.at);
        }
    }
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
    fn attach(&mut self, pass: &mut Pass<'a>, attachment: Attachment<'a>) -> ParentVerdict {
        let ((kind, route), at) = (attachment.route, attachment.at);
        let mut verdict = ParentVerdict { at, proxies: None, refusal: None, references: None, flaw: None };
        let places = self.places(pass, &attachment).and_then(|places| self.claim(route, &places).map(|()| places));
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
    fn places(&self, pass: &Pass<'_>, attachment: &Attachment<'a>) -> Result<Vec<(usize, &'a str)>, Fault> {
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

    /// Gives a route its names, unless another namespace has one of them. The Gateway's own namespace may use any.
    fn claim(&mut self, route: &Object, places: &[(usize, &str)]) -> Result<(), Fault> {
        let (namespace, doors) = (route.key.namespace.as_str(), &self.doors);
        let is_admin = namespace == self.gateway.key.namespace;
        let narrowed = places.iter().map(|(door, name)| {
            let own = doors[*door].listener.as_ref().map_or(ANY_HOST, |listener| &listener.hostname);
            (*name != ANY_HOST, if lies_in(name, own) { *name } else { own })
        });
        // Routes that name no host share their listener, as the specification demands.
        let mut named = narrowed.clone().filter(|(is_named, _)| *is_named && !is_admin);
        if let Some(why) =
            named.find_map(|(_, name)| Some(claims::refusal(name, self.claims.obstacle(name, namespace)?)))
        {
            return Err(Fault::new("HostnameConflict", why));
        }
        for (_, name) in narrowed.filter(|(is_named, name)| !name.starts_with('*') || *is_named && !is_admin) {
            self.claims.insert(name, namespace, text(&route.annotations[SHARE_ANNOTATION]));
        }
        Ok(())
    }

    fn finish(self, pass: &mut Pass<'_>) {
        let (mut plan, mut ports) = (Plan::default(), BTreeSet::new());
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
        let addresses =
            list(&self.gateway.spec["addresses"]).iter().filter_map(|it| text(&it["value"]).parse::<IpAddr>().ok());
        let (owner, addresses) =
            ((Kind::Gateway, self.gateway.key.clone()), addresses.map(|it| it.to_string()).collect());
        pass.memory.claims.insert(self.proxies.clone(), self.claims);
        pass.outcome.proxies.insert(self.proxies, Proxies { owner, ports, addresses, plan: Arc::new(plan) });
    }
}
