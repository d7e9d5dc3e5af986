//! Turns the rules of a route into those of a site. A rule that cannot be honoured answers 500, and is never served without its filters.

use std::sync::Arc;

use overlay_routes::gateway::{Backend, Credential, Entry, starting_like};
use overlay_routes::mesh;
use overlay_routes::rule::Protocol;
use overlay_routes::site::Table;
use overlay_wire::service::Span;
use serde_json::{Map, Value, json};

use super::backends::{Backends, Used, for_mesh};
use super::policy::{self, Carries, Policies, Policy, table};
use crate::gateway::objects::{Key, Kind, Object, list, text};
use crate::gateway::outcome::{Fault, Pool};

/// The timeout of a rule that asks for none. It is the longest that a rule can have.
const NEVER: Span = Span::from_millis(u32::MAX);
/// The wait for the first answer of gRPC, where clients bring their own deadlines and streams may begin silent.
const GRPC_TIMEOUT: Span = Span::from_secs(3600);
/// The most retries of one request.
const MAX_RETRIES: u64 = 10;
/// The keys that a rule of the mesh cannot have, with their names in a RoutePolicy. Nothing from a Secret may reach the nodes.
const EDGE_KEYS: [(&str, &str); 2] = [("basic_auth", "basicAuth"), ("cache", "cache")];

/// The relation of a route to the Service that is its parent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Role {
    /// It is in the Service's namespace, and applies to all clients.
    Producer,
    /// It applies only to the clients in its own namespace.
    Consumer,
}

/// The settings that a listener or a Service adds to its routes.
#[derive(Debug, Default)]
pub(super) struct Inheritance {
    pub(super) policies: Vec<Arc<Policy>>,
    /// The certificate that backends are shown.
    pub(super) client: Option<Arc<Credential>>,
    /// Whether the proxy has plain bytes, which a BackendTLSPolicy can ask it to encrypt.
    pub(super) may_encrypt: bool,
    /// The route's role, if its parent is a Service.
    pub(super) mesh: Option<Role>,
}

impl Inheritance {
    /// Equal for those that give a route the same rules.
    pub(super) fn id(&self) -> String {
        let client = self.client.as_ref().map_or("", |client| &client.origin);
        format!("{} {:?} {client} {}", self.may_encrypt, self.mesh, policy::names(&self.policies))
    }
}

/// The rules of one route.
#[derive(Debug, Default)]
pub(super) struct Rules {
    /// Their JSON, with commas between.
    pub(super) entries: String,
    pub(super) pools: Used,
    /// The first reference that leads nowhere.
    pub(super) references: Option<Fault>,
    /// The first rule that is not valid.
    pub(super) flaw: Option<Fault>,
}

struct Reader<'a> {
    backends: &'a Backends<'a>,
    kind: Kind,
    route: &'a Object,
    inherited: &'a Inheritance,
    rules: Rules,
}

pub(super) fn translate(
    (backends, policies): (&Backends<'_>, &Policies),
    (kind, route): (Kind, &Object),
    inherited: &Inheritance,
) -> Rules {
    let (mut reader, mut entries) = (Reader { backends, kind, route, inherited, rules: Rules::default() }, Vec::new());
    let carries = if kind <= Kind::GrpcRoute { Carries::Requests } else { Carries::Streams };
    let (empty, given) = ([Value::Null], list(&route.spec["rules"]));
    for (rule, number) in given.iter().chain(empty.iter().filter(|_| given.is_empty())).zip(1..) {
        let label = rule["name"].as_str().map_or_else(|| format!("{number}"), str::to_owned);
        let own = policies.of((kind, &route.key), rule["name"].as_str());
        let whole = reader.action(rule).and_then(|mut entry| {
            policy::apply(&mut entry, (&inherited.policies, &own), carries, &mut reader.rules.pools)?;
            if inherited.mesh.is_some() {
                fit_for_mesh(&mut entry)?;
            }
            entry.to_rule().map(|_| entry).map_err(|fault| fault.to_string())
        });
        let mut flaw = whole.as_ref().err().map(|why| format!("Dropped Rule {label}, which answers 500: {why}"));
        let (action, matches) = (whole.unwrap_or_default(), list(&rule["matches"]));
        for given in matches.iter().chain(empty.iter().filter(|_| matches.is_empty())) {
            let mut entry = Entry { rule: condition(kind, given), ..Entry::default() };
            let name = table([("name", format!("{} {} rule {label}", kind.name(), route.key).into())]);
            if let Err(fault) = entry.to_rule() {
                flaw.get_or_insert(format!("Dropped Rule {label}, or one of its matches: {fault}"));
                // What a policy was meant to protect must not fall to a wider rule.
                let rule = starting_like(text(&given["path"]["value"])).into_iter().chain(name).collect();
                entries.extend(
                    serde_json::to_string(&Entry { rule, ..Entry::default() }).ok().filter(|_| !own.is_empty()),
                );
                continue;
            }
            entry.rule.extend(name);
            entry.rule.extend(action.rule.clone());
            entries.extend(serde_json::to_string(&Entry { rule: entry.rule, ..action.clone() }));
        }
        reader.rules.flaw = reader.rules.flaw.or(flaw.map(|message| Fault::new("UnsupportedValue", message)));
    }
    Rules { entries: entries.join(","), ..reader.rules }
}

/// The rules for the clients of a Service that no route applies to.
pub(super) fn passing_on((backend, pool): (Backend, Pool)) -> Rules {
    let rule = table([("name", "no route".into()), ("timeout", mesh::TIMEOUT.into())]);
    let entry = Entry { rule, backends: vec![Backend { weight: 1, ..for_mesh(backend) }], ..Entry::default() };
    Rules { entries: json!(entry).to_string(), pools: [Arc::new(pool)].into(), ..Rules::default() }
}

fn fit_for_mesh(entry: &mut Entry) -> Result<(), String> {
    if let Some((_, name)) = EDGE_KEYS.iter().find(|(key, _)| entry.rule.get(*key).is_some_and(|it| *it != false)) {
        return Err(format!("a RoutePolicy has {name}, which works only at a Gateway"));
    }
    // The proxy would fetch it with its own address, which no NetworkPolicy of the route's namespace covers.
    if entry.rule.get("jwt").is_some_and(|jwt| !jwt["keys_url"].is_null()) {
        return Err("a RoutePolicy has jwt.keysUrl, which works only at a Gateway".to_owned());
    }
    entry.rule.entry("timeout").or_insert(mesh::TIMEOUT.into());
    Ok(())
}

/// The keys of a rule for one match.
fn condition(kind: Kind, given: &Value) -> Table {
    let values = |all: &Value, name: fn(&str) -> String| {
        let value = |it: &Value| {
            if it["type"] == "RegularExpression" { json!({ "regex": it["value"] }) } else { it["value"].clone() }
        };
        // Of several with the same name, the first counts.
        let all: Map<_, _> = list(all).iter().rev().map(|it| (name(text(&it["name"])), value(it))).collect();
        if all.is_empty() { Value::Null } else { all.into() }
    };
    let (method, path) = (&given["method"], &given["path"]);
    let (key, path) = match (kind, text(&path["type"])) {
        (Kind::GrpcRoute, _) => grpc_path(method),
        (_, "Exact") => ("exact", path["value"].clone()),
        (_, "RegularExpression") => ("regex", path["value"].clone()),
        _ => ("path", path["value"].clone()),
    };
    table([
        (key, path),
        ("method", json!(method.as_str().map(|method| [method]))),
        ("header", values(&given["headers"], str::to_ascii_lowercase)),
        ("query", values(&given["queryParams"], str::to_owned)),
    ])
}

fn grpc_path(given: &Value) -> (&'static str, Value) {
    match (given["service"].as_str(), given["method"].as_str(), given["type"] == "RegularExpression") {
        (None, None, _) => ("path", Value::Null),
        (Some(service), Some(method), false) => ("exact", format!("/{service}/{method}").into()),
        (Some(service), None, false) => ("path", format!("/{service}").into()),
        (service, method, _) => {
            ("regex", format!("/(?:{})/(?:{})", service.unwrap_or("[^/]+"), method.unwrap_or("[^/]+")).into())
        }
    }
}

fn header_changes(given: &Value) -> Value {
    let values = |all: &Value| -> Map<_, _> {
        list(all).iter().map(|it| (text(&it["name"]).to_owned(), it["value"].clone())).collect()
    };
    json!({ "set": values(&given["set"]), "add": values(&given["add"]), "remove": list(&given["remove"]) })
}

/// The keys `path` and `prefix` of a rewrite or a redirect.
fn new_path(given: &Value) -> [(&'static str, Value); 2] {
    let path = |value: &Value| json!(value.as_str().map(|path| if path.is_empty() { "/" } else { path }));
    [("path", path(&given["replaceFullPath"])), ("prefix", path(&given["replacePrefixMatch"]))]
}

fn duration(given: &Value) -> Result<Option<Span>, String> {
    given.as_str().map(|text| text.parse::<Span>().map_err(|error| error.to_string())).transpose()
}

impl Reader<'_> {
    /// Everything of a rule but its matches.
    fn action(&mut self, rule: &Value) -> Result<Entry, String> {
        let backends: Vec<_> = list(&rule["backendRefs"]).iter().map(|it| self.weighted(it)).collect();
        let mut entry = Entry { backends: backends.into_iter().collect::<Result<_, _>>()?, ..Entry::default() };
        list(&rule["filters"]).iter().try_for_each(|filter| self.filter(filter, &mut entry))?;
        let limit = |given| duration(given).map(|time| time.map(|time| if time.is_zero() { NEVER } else { time }));
        let (whole, each) = (limit(&rule["timeouts"]["request"])?, limit(&rule["timeouts"]["backendRequest"])?);
        let (retry, session) = (&rule["retry"], &rule["sessionPersistence"]);
        let retries = if retry.is_null() { 0 } else { retry["attempts"].as_u64().unwrap_or(2).min(MAX_RETRIES) };
        let all_attempts = each.map(|each| each.as_millis().saturating_mul(retries as u32 + 1));
        let timeout = match whole {
            Some(whole) if retry.is_null() => {
                Some(Span::from_millis(whole.as_millis().min(all_attempts.unwrap_or(u32::MAX))))
            }
            _ => {
                whole.or(all_attempts.map(Span::from_millis)).or((self.kind == Kind::GrpcRoute).then_some(GRPC_TIMEOUT))
            }
        };
        if session["type"] == "Header" {
            return Err("sessionPersistence is supported only with a cookie".to_owned());
        }
        let words = |time: Option<Span>| json!(time.map(|time| time.to_string()));
        let backoff = words(duration(&retry["backoff"])?);
        let retry = retry.as_object().map(|_| {
            json!({ "attempts": retries, "statuses": list(&retry["codes"]), "timeout": words(each), "backoff": backoff })
        });
        let affinity = session.as_object().map(|_| session["sessionName"].as_str().unwrap_or("overlay-session"));
        entry.rule.extend(table([("timeout", words(timeout)), ("retry", json!(retry)), ("affinity", json!(affinity))]));
        Ok(entry)
    }

    fn backend(&mut self, reference: &Value) -> Backend {
        let namespace = self.route.key.namespace.as_str();
        let found = match self.inherited.mesh {
            None => self.backends.resolve((self.kind, namespace), reference),
            // Requests keep their client's identity. A producer would lend that of others, so only a consumer needs no grant.
            Some(Role::Producer) => self.backends.resolve_in_mesh((self.kind, namespace), reference),
            Some(Role::Consumer) => {
                self.backends.resolve_in_mesh((self.kind, &Key::named_by(reference, namespace).namespace), reference)
            }
        };
        let (mut backend, pool) = match found {
            Ok(found) => found,
            Err(fault) => {
                self.rules.references.get_or_insert(fault);
                return Backend::default();
            }
        };
        if self.inherited.may_encrypt {
            self.backends.secure(
                &mut backend,
                (Key::named_by(reference, namespace), &pool),
                self.inherited.client.as_deref(),
            );
        }
        if self.kind == Kind::GrpcRoute {
            backend.protocol = Protocol::Http2;
        }
        self.rules.pools.insert(Arc::new(pool));
        backend
    }

    fn weighted(&mut self, reference: &Value) -> Result<Backend, String> {
        let weight = reference["weight"].as_u64().unwrap_or(1).min(1_000_000) as u32;
        let mut backend = Backend { weight, ..self.backend(reference) };
        for filter in list(&reference["filters"]) {
            match text(&filter["type"]) {
                "RequestHeaderModifier" => backend.request_headers = header_changes(&filter["requestHeaderModifier"]),
                "ResponseHeaderModifier" => {
                    backend.response_headers = header_changes(&filter["responseHeaderModifier"])
                }
                other => return Err(format!("the filter {other} is not supported on a backend")),
            }
        }
        Ok(backend)
    }

    fn filter(&mut self, filter: &Value, entry: &mut Entry) -> Result<(), String> {
        let (key, value) = match text(&filter["type"]) {
            "RequestHeaderModifier" => ("request_headers", header_changes(&filter["requestHeaderModifier"])),
            "ResponseHeaderModifier" => ("response_headers", header_changes(&filter["responseHeaderModifier"])),
            "URLRewrite" => {
                let (given, [path, prefix]) = (&filter["urlRewrite"], new_path(&filter["urlRewrite"]["path"]));
                ("rewrite", table([("host", given["hostname"].clone()), path, prefix]).into())
            }
            "RequestRedirect" => {
                let (given, [path, prefix]) =
                    (&filter["requestRedirect"], new_path(&filter["requestRedirect"]["path"]));
                let [scheme, host, port, status] =
                    ["scheme", "hostname", "port", "statusCode"].map(|key| given[key].clone());
                (
                    "redirect",
                    table([("scheme", scheme), ("host", host), ("port", port), ("status", status), path, prefix])
                        .into(),
                )
            }
            "CORS" => {
                let given = &filter["cors"];
                let [origins, methods, headers, expose] =
                    ["allowOrigins", "allowMethods", "allowHeaders", "exposeHeaders"].map(|key| list(&given[key]));
                let max_age = Span::from_secs(given["maxAge"].as_u64().unwrap_or(5).try_into().unwrap_or(u32::MAX));
                let cors = json!({
                    "origins": origins, "methods": methods, "headers": headers, "expose": expose,
                    "credentials": given["allowCredentials"] == true, "max_age": max_age.to_string(),
                });
                ("cors", cors)
            }
            "RequestMirror" => {
                let (given, fraction) = (&filter["requestMirror"], &filter["requestMirror"]["fraction"]);
                let whole = fraction["denominator"].as_f64().unwrap_or(100.0).max(1.0);
                let percent =
                    fraction["numerator"].as_f64().map(|part| part * 100.0 / whole).or(given["percent"].as_f64());
                let backend = Some(self.backend(&given["backendRef"])).filter(|backend| backend.pool.is_some());
                entry.mirrors.extend(backend.map(|backend| (backend, percent.unwrap_or(100.0))));
                return Ok(());
            }
            "ExtensionRef" => {
                let why = format!("no filter is of the kind {}", text(&filter["extensionRef"]["kind"]));
                self.rules.references.get_or_insert(Fault::new("InvalidKind", why.clone()));
                return Err(why);
            }
            other => return Err(format!("the filter {other} is not supported; a RoutePolicy can authenticate")),
        };
        entry.rule.insert(key.to_owned(), value);
        Ok(())
    }
}
