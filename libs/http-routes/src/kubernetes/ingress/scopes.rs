//! Reports the settings that ingress-nginx applies to a whole host or Service, and so to other Ingresses than their own.
//!
//! Those that hold for a host here too are applied where its sites are built: `proxy-ssl-*`, `auth-tls-*`, `server-snippet`,
//! `use-regex` and the default backend.

use std::collections::{BTreeMap, BTreeSet};

use super::host::{IngressHost, IngressLocation};
use super::protections::PREFIX;
use super::verdict::IngressWarning;
use crate::gateway::ANY_HOST;
use crate::kubernetes::ObjectKey;

/// The starts of the annotations that shape an affinity cookie. ingress-nginx stores one set with a Service's port.
const OF_COOKIE: [&str; 2] = ["affinity-", "session-cookie-"];
/// The starts of further annotations that it stores there.
const OF_UPSTREAM: [&str; 3] = ["canary", "service-upstream", "upstream-hash-by-"];
const HASH_KEY: &str = "upstream-hash-by";

type IngressWarnings<'a> = Vec<(&'a ObjectKey, IngressWarning)>;

/// A path that leads to a Service's port.
struct ServiceUse<'a> {
    location: &'a IngressLocation<'a>,
    /// The oldest canary with that path.
    canary: Option<&'a ObjectKey>,
}

/// The warnings, each with its Ingress.
pub(super) fn warnings<'a>(hosts: &'a BTreeMap<&str, IngressHost<'a>>) -> IngressWarnings<'a> {
    let mut warnings = IngressWarnings::new();
    let mut upstreams = BTreeMap::<_, Vec<_>>::new();
    for (name, host) in hosts {
        judge_host(name, host, &mut warnings);

        let canaries: Vec<_> = host.locations.iter().filter(|location| location.is_canary()).collect();
        for location in host.locations.iter().filter(|location| location.has_backend()) {
            let service = ObjectKey::new(&location.object.key.namespace, &location.path.service);
            let canary = canaries.iter().find(|canary| canary.has_path_of(location)).map(|canary| canary.object.key);
            upstreams
                .entry((service, location.path.port.to_string()))
                .or_default()
                .push(ServiceUse { location, canary });
        }
    }

    for ((service, _), users) in upstreams.iter().filter(|(_, users)| users.len() > 1) {
        judge_upstream(service, users, &mut warnings);
    }
    warnings
}

fn judge_host<'a>(name: &str, host: &'a IngressHost<'a>, warnings: &mut IngressWarnings<'a>) {
    let mut ingresses: Vec<_> = host.locations.iter().filter(|location| !location.is_canary()).collect();
    ingresses.dedup_by_key(|location| location.object.key);
    ingresses.sort_by_cached_key(|location| location.object.order_in_nginx());
    let mut differs_for_all = |name, owner: &IngressLocation<'_>, consequence| {
        let warning = IngressWarning::DiffersByOther { name, holder: owner.object.key.clone(), consequence };
        warnings.extend(ingresses.iter().map(|location| (location.object.key, warning.clone())));
    };

    if let Some(owner) = ingresses.iter().find(|location| location.ingress.settings.is_passthrough)
        && !passes_through_in_nginx(host, owner, ingresses[0])
    {
        let consequence = "applies here, whereas ingress-nginx takes it only from a host's oldest Ingress, \
                           and leads to the Service of the path /";
        differs_for_all("ssl-passthrough", owner, consequence);
    }
    if let Some(owner) = ingresses.iter().find(|location| annotation(location, "ssl-ciphers").is_some())
        && ingresses.len() > 1
    {
        differs_for_all("ssl-ciphers", owner, "applies to its whole host in ingress-nginx, and has no effect here");
    }

    let mut with_aliases = ingresses.iter().filter(|location| !location.ingress.settings.aliases.is_empty());
    if let Some(oldest) = with_aliases.next() {
        let known = BTreeSet::from_iter(&oldest.ingress.settings.aliases);
        for younger in with_aliases.filter(|it| it.ingress.settings.aliases.iter().any(|it| !known.contains(it))) {
            let consequence = "applies, whereas ingress-nginx takes only the first list of a host, by age";
            warnings
                .push((younger.object.key, IngressWarning::Differs { name: "server-alias".to_owned(), consequence }));
        }
    }

    let scope = format!("the host {name}");
    let with_root = ingresses.iter().filter_map(|location| Some((*location, annotation(location, "app-root")?)));
    warn_of_disagreement(&scope, with_root, |_, _| "app-root".to_owned(), warnings);
    let with_secret = ingresses.iter().filter_map(|location| Some((*location, listed_secret(location, name)?)));
    warn_of_disagreement(&scope, with_secret, |_, _| "certificate".to_owned(), warnings);

    for location in ingresses.iter().filter(|it| name == ANY_HOST && it.object.spec.has_default_beside_catch_all()) {
        let why = "beside a rule without a host gets other requests in some releases of ingress-nginx than in others";
        warnings.push((location.object.key, IngressWarning::Uncompared { what: "a defaultBackend", why }));
    }
}

fn passes_through_in_nginx(host: &IngressHost<'_>, owner: &IngressLocation<'_>, oldest: &IngressLocation<'_>) -> bool {
    let Some(root) = host.locations.iter().find(|location| location.path.path == "/" && location.has_backend()) else {
        return false;
    };
    let leads_to_root = |location: &IngressLocation<'_>| {
        location.object.key.namespace == root.object.key.namespace
            && location.path.service == root.path.service
            && location.path.port == root.path.port
    };
    let mut asking = host.locations.iter().filter(|location| location.ingress.settings.is_passthrough);
    owner.object.key == oldest.object.key && asking.all(leads_to_root)
}

fn judge_upstream<'a>(service: &ObjectKey, users: &[ServiceUse<'a>], warnings: &mut IngressWarnings<'a>) {
    let scope = format!("the Service {service}");
    let mut locations: Vec<_> = users.iter().map(|user| user.location).collect();
    warn_of_other_annotations(&scope, &locations, &OF_UPSTREAM, warnings);

    locations.retain(|location| !location.is_canary());
    locations.sort_by_cached_key(|location| location.object.order_in_nginx());
    let (sticky, others): (Vec<_>, Vec<_>) =
        locations.into_iter().partition(|location| location.ingress.settings.rule.affinity.is_some());
    warn_of_other_annotations(&scope, &sticky, &OF_COOKIE, warnings);
    match sticky.first() {
        Some(holder) => warn_of_shared_affinity(holder, &others, warnings),
        None => warn_of_shared_hash_key(&others, warnings),
    }

    // A canary belongs to the main Service there, and so takes its share of all that Service's paths.
    let mains = users.iter().filter(|user| !user.location.is_canary());
    let Some(canary) = mains.clone().find_map(|main| main.canary) else { return };
    for main in mains.filter(|main| main.canary != Some(canary)) {
        let consequence = "gets a share of all paths to this Service in ingress-nginx, but here only of its own";
        let warning = IngressWarning::DiffersByOther { name: "canary", holder: canary.clone(), consequence };
        warnings.push((main.location.object.key, warning));
    }
}

/// In ingress-nginx, one Ingress with affinity makes the whole Service follow the cookie, and no hash key counts.
fn warn_of_shared_affinity<'a>(
    holder: &IngressLocation<'_>,
    others: &[&'a IngressLocation<'a>],
    warnings: &mut IngressWarnings<'a>,
) {
    for location in others {
        let consequence = if annotation(location, HASH_KEY).is_some() {
            "overrides upstream-hash-by for all paths to this Service in ingress-nginx, but not here"
        } else {
            "keeps a client that sends its cookie with one pod on all paths to this Service in ingress-nginx, \
             but here only on its own"
        };
        let holder = holder.object.key.clone();
        warnings.push((location.object.key, IngressWarning::DiffersByOther { name: "affinity", holder, consequence }));
    }
}

/// In ingress-nginx, a Service has the hash key of its oldest Ingress, or none. `locations` begins with the oldest.
fn warn_of_shared_hash_key<'a>(locations: &[&'a IngressLocation<'a>], warnings: &mut IngressWarnings<'a>) {
    let Some(oldest) = locations.first() else { return };
    let shared_key = annotation(oldest, HASH_KEY);

    let warning = if shared_key.is_some() {
        let consequence = "chooses the pod for all paths to this Service in ingress-nginx, but here only for its own";
        IngressWarning::DiffersByOther { name: HASH_KEY, holder: oldest.object.key.clone(), consequence }
    } else {
        let consequence = "applies, whereas ingress-nginx takes it only from the oldest Ingress of a Service";
        IngressWarning::Differs { name: HASH_KEY.to_owned(), consequence }
    };
    for location in locations.iter().filter(|location| annotation(location, HASH_KEY) != shared_key) {
        warnings.push((location.object.key, warning.clone()));
    }
}

/// Marks Ingresses as not compared, unless they agree on the annotations whose names have these starts.
fn warn_of_other_annotations<'a>(
    scope: &str,
    locations: &[&'a IngressLocation<'a>],
    starts: &[&str],
    warnings: &mut IngressWarnings<'a>,
) {
    let values = locations.iter().map(|location| (*location, annotations_starting_with(location, starts)));
    let first_difference = |one: &BTreeSet<(&str, &str)>, other: &BTreeSet<(&str, &str)>| {
        one.symmetric_difference(other).next().map_or_else(String::new, |(name, _)| (*name).to_owned())
    };
    warn_of_disagreement(scope, values, first_difference, warnings);
}

/// Marks all Ingresses of a scope as not compared, unless they agree on a value. `name` says in what two values differ.
fn warn_of_disagreement<'a, T: PartialEq>(
    scope: &str,
    values: impl Iterator<Item = (&'a IngressLocation<'a>, T)>,
    name: impl Fn(&T, &T) -> String,
    warnings: &mut IngressWarnings<'a>,
) {
    let values: Vec<_> = values.collect();
    let Some(first) = values.first() else { return };
    let Some(dissenter) = values.iter().find(|(_, value)| *value != first.1) else { return };

    for (location, value) in &values {
        let (other, other_value) = if *value == first.1 { dissenter } else { first };
        let other = other.object.key.clone();
        let warning = IngressWarning::UncomparedPair { scope: scope.to_owned(), other, name: name(value, other_value) };
        warnings.push((location.object.key, warning));
    }
}

fn annotation<'a>(location: &IngressLocation<'a>, name: &str) -> Option<&'a str> {
    location.object.annotations.get(&format!("{PREFIX}{name}")).map(|value| value.trim()).filter(|it| !it.is_empty())
}

fn annotations_starting_with<'a>(location: &IngressLocation<'a>, starts: &[&str]) -> BTreeSet<(&'a str, &'a str)> {
    let annotations = location.object.annotations.iter();
    let own = annotations.filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.trim())));
    own.filter(|(name, value)| starts.iter().any(|start| name.starts_with(start)) && !matches!(*value, "" | "false"))
        .collect()
}

/// The Secret that an Ingress's `tls` lists for a host, or else its first. The oldest Ingress with `tls` decides in ingress-nginx.
fn listed_secret(location: &IngressLocation<'_>, host: &str) -> Option<ObjectKey> {
    let all = &location.object.spec.tls;
    let tls = all.iter().find(|tls| tls.hosts.iter().any(|listed| listed == host)).or(all.first())?;
    Some(ObjectKey::new(&location.object.key.namespace, &tls.secret_name))
}
