//! RoutePolicies: limits, retries, faults, authentication, source ranges, compression and the cache.
//!
//! All policies of a Gateway, its listener, a route and its rule apply together, so none can weaken another. A rule whose policies are not
//! valid, or cannot be combined, answers 500.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routes::gateway::Entry;
use overlay_routes::site::Table;
use overlay_routes::values::Range;
use serde_json::{Value, json};

use super::backends::{Backends, MAX_ANCESTORS, Used};
use super::references::users;
use crate::gateway::objects::{Key, Kind, Object, list, text};
use crate::gateway::outcome::{AncestorVerdict, Fault, Pool};

/// The kinds that a policy can attach to.
const TARGETS: [Kind; 6] =
    [Kind::Gateway, Kind::HttpRoute, Kind::GrpcRoute, Kind::TlsRoute, Kind::TcpRoute, Kind::UdpRoute];
/// The keys that can be honoured without reading requests.
const STREAM_KEYS: [&str; 2] = ["sources", "deny_sources"];

/// A policy as keys of a rule.
#[derive(Debug)]
pub(super) struct Policy {
    name: String,
    /// Why it is not valid, otherwise.
    entry: Result<Entry, String>,
    pool: Option<Arc<Pool>>,
}

/// A policy, and the listener or rule that it is confined to.
type Attached = (Option<String>, Arc<Policy>);

/// The policies of each target, the oldest first.
#[derive(Debug, Default)]
pub(super) struct Policies {
    attached: BTreeMap<(Kind, Key), Vec<Attached>>,
    all: BTreeMap<Key, Arc<Policy>>,
}

fn target(policy: &Object, reference: &Value) -> Option<(Kind, Key)> {
    let kind = TARGETS.into_iter().find(|kind| kind.is_named_by(reference, Kind::Gateway))?;
    Some((kind, Key::new(&policy.key.namespace, text(&reference["name"]))))
}

impl Policies {
    pub(super) fn new(backends: &Backends<'_>) -> Self {
        let mut policies = Self::default();
        for object in backends.objects.by_age(Kind::RoutePolicy) {
            let mut pool = None;
            let entry = read(backends, object, &mut pool);
            let policy = Arc::new(Policy { name: format!("RoutePolicy {}", object.key), entry, pool });
            for reference in list(&object.spec["targetRefs"]) {
                let section = reference["sectionName"].as_str().map(str::to_owned);
                if let Some(target) = target(object, reference) {
                    policies.attached.entry(target).or_default().push((section, Arc::clone(&policy)));
                }
            }
            policies.all.insert(object.key.clone(), policy);
        }
        policies
    }

    /// Those of a whole object, and of one of its listeners or rules.
    pub(super) fn of(&self, (kind, key): (Kind, &Key), section: Option<&str>) -> Vec<Arc<Policy>> {
        if self.attached.is_empty() {
            return Vec::new();
        }
        let attached = self.attached.get(&(kind, key.clone())).into_iter().flatten();
        attached.filter(|(own, _)| own.is_none() || own.as_deref() == section).map(|(_, it)| Arc::clone(it)).collect()
    }

    /// The verdict on a policy, for each of its targets.
    pub(super) fn judge(&self, backends: &Backends<'_>, object: &Object) -> Vec<AncestorVerdict> {
        let entry = self.all.get(&object.key).map(|policy| &policy.entry);
        let verdict = |reference: &Value| {
            let found =
                target(object, reference).and_then(|(kind, key)| Some((kind, backends.objects.get(kind, &key)?)));
            let has_section = |(_, target): &(Kind, &Object)| {
                let mut sections = list(&target.spec["listeners"]).iter().chain(list(&target.spec["rules"]));
                reference["sectionName"].is_null() || sections.any(|it| it["name"] == reference["sectionName"])
            };
            let refusal = match (found.filter(has_section), entry) {
                (None, _) => Some(Fault::new("TargetNotFound", "the target, or its listener or rule, does not exist")),
                (_, Some(Err(why))) => Some(Fault::new("Invalid", format!("{why}; the target answers 500"))),
                (Some((kind, _)), Some(Ok(entry))) if kind > Kind::GrpcRoute && !suits_streams(entry) => {
                    Some(Fault::new("Invalid", "only sources and denySources apply to this kind; the target is closed"))
                }
                _ => None,
            };
            AncestorVerdict { ancestor: reference.clone(), refusal, references: None }
        };
        list(&object.spec["targetRefs"]).iter().take(MAX_ANCESTORS).map(verdict).collect()
    }
}

fn suits_streams(entry: &Entry) -> bool {
    entry.rule.keys().all(|key| STREAM_KEYS.contains(&key.as_str()))
}

/// The keys that have a value.
pub(super) fn table<const N: usize>(keys: [(&str, Value); N]) -> Table {
    keys.into_iter().filter(|(_, value)| !value.is_null()).map(|(key, value)| (key.to_owned(), value)).collect()
}

fn read(backends: &Backends<'_>, policy: &Object, used: &mut Option<Arc<Pool>>) -> Result<Entry, String> {
    let (spec, namespace, mut entry) = (&policy.spec, policy.key.namespace.as_str(), Entry::default());
    let renamed = |value: &Value, (from, to): (&str, &str)| {
        let mut table = value.as_object()?.clone();
        table.remove(from).map(|value| table.insert(to.to_owned(), value));
        Some(table)
    };
    let mut forward_auth = renamed(&spec["forwardAuth"], ("signIn", "sign_in"));
    if let Some(table) = &mut forward_auth {
        let reference = table.remove("backendRef").unwrap_or_default();
        let (mut backend, pool) =
            backends.resolve((Kind::RoutePolicy, namespace), &reference).map_err(|it| it.message)?;
        backends.secure(&mut backend, (Key::named_by(&reference, namespace), &pool), None);
        (entry.auth, *used) = (Some(backend), Some(Arc::new(pool)));
        table.insert("to".to_owned(), "auth".into());
    }
    let secret = spec["basicAuth"]["secretName"].as_str().map(|name| Key::new(namespace, name));
    entry.rule = table([
        ("rate_limit", spec["rateLimit"].clone()),
        ("max_requests", spec["maxRequests"].clone()),
        ("retry", json!(renamed(&spec["retry"], ("unsafeMethods", "unsafe_methods")))),
        ("fault", spec["fault"].clone()),
        ("basic_auth", json!(secret.map(|secret| users(backends.objects, &secret)).transpose()?)),
        ("jwt", json!(renamed(&spec["jwt"], ("keysUrl", "keys_url")))),
        ("forward_auth", json!(forward_auth)),
        ("sources", spec["sources"].clone()),
        ("deny_sources", spec["denySources"].clone()),
        ("max_body", spec["maxBody"].clone()),
        ("compress", spec["compress"].clone()),
        ("cache", spec["cache"].clone()),
    ]);
    let rule = entry.to_rule().map_err(|fault| fault.to_string())?;
    if rule.jwt.as_ref().is_some_and(|jwt| jwt.keys.is_some() == jwt.keys_url.is_some()) {
        return Err("jwt: give either keys or keysUrl".to_owned());
    }
    if rule.jwt.is_some() && !rule.basic_auth.is_empty() {
        return Err("jwt and basicAuth need the same header".to_owned());
    }
    Ok(entry)
}

/// The traffic of a rule, which decides the keys of a policy that it can honour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Carries {
    Requests,
    /// It sees only the client's address. The other keys of a Gateway's policy are meant for its other listeners.
    Streams,
}

/// Adds policies to a rule: those of its Gateway, and then its own.
///
/// # Errors
/// When one is not valid, or two demand different ways to authenticate with the same means.
pub(super) fn apply(
    entry: &mut Entry,
    (inherited, own): (&[Arc<Policy>], &[Arc<Policy>]),
    carries: Carries,
    used: &mut Used,
) -> Result<(), String> {
    for (at, policy) in inherited.iter().chain(own).enumerate() {
        let added = policy.entry.as_ref().map_err(|why| format!("the {} is not valid: {why}", policy.name))?;
        if carries == Carries::Streams && at >= inherited.len() && !suits_streams(added) {
            return Err(format!("the {} needs HTTP", policy.name));
        }
        for (key, value) in
            added.rule.iter().filter(|it| carries == Carries::Requests || STREAM_KEYS.contains(&it.0.as_str()))
        {
            let rivals: &[&str] = match key.as_str() {
                "basic_auth" | "jwt" => &["basic_auth", "jwt"],
                "forward_auth" => &["forward_auth"],
                _ => &[],
            };
            if rivals.iter().any(|rival| entry.rule.contains_key(*rival)) {
                return Err(format!("the {} and an earlier policy both authenticate in the same way", policy.name));
            }
            let joined = match (key.as_str(), entry.rule.get(key)) {
                ("rate_limit" | "deny_sources", Some(known)) => [list(known), list(value)].concat().into(),
                ("sources", Some(known)) => in_both(known, value)
                    .ok_or_else(|| format!("the {} and an earlier policy have no sources in common", policy.name))?,
                ("max_requests", Some(known)) => json!(known.as_u64().min(value.as_u64())),
                _ => value.clone(),
            };
            entry.rule.insert(key.clone(), joined);
        }
        if carries == Carries::Requests {
            let limits = added.rule.get("rate_limit").map_or(&[][..], list);
            entry.limit_owners.extend(limits.iter().map(|_| policy.name.clone()));
            entry.auth = entry.auth.take().or_else(|| added.auth.clone());
            used.extend(policy.pool.clone());
        }
    }
    Ok(())
}

/// The ranges that lie in both lists; `None` if there are none.
fn in_both(a: &Value, b: &Value) -> Option<Value> {
    let ranges = |all: &Value| -> Vec<_> {
        list(all).iter().filter_map(|it| Range::try_from(text(it).to_owned()).ok()).collect()
    };
    let (a, b) = (ranges(a), ranges(b));
    let within = |own: &[Range], other: &[Range]| -> Vec<String> {
        own.iter().filter(|it| other.iter().any(|wide| wide.0.covers(&it.0))).map(|it| it.0.to_string()).collect()
    };
    Some([within(&a, &b), within(&b, &a)].concat()).filter(|all| !all.is_empty()).map(Value::from)
}

/// Tells sets of policies apart.
pub(super) fn names(policies: &[Arc<Policy>]) -> String {
    policies.iter().map(|policy| policy.name.as_str()).collect()
}
