//! Writes to the API server whatever differs from what it should be: statuses, the objects of the proxies, the mesh's ConfigMaps, and the
//! GatewayClass.
//!
//! A status is written only over the version that it was worked out from. No write is sent twice for the same version.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use kube::Client;
use kube::api::{DeleteParams, GetParams, Patch, PatchParams, PostParams, Preconditions};
use kube::core::Request;
use overlay_control::api::{GATEWAY_CONTROLLER, MESH_NAME};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::objects::{Key, Kind, PROXY_LABEL, Stale, text};
use super::outcome::Verdict;
use super::state::{Controller, State};
use super::status::{Judge, Settled};
use super::translate::CONTROLLER;
use super::workload::{self, APPLIED, Contact, KINDS};
use crate::api;
use crate::events::Events;
use crate::tables::reduce::mesh::{MESH_LABEL, ROUTES_KEY};

/// The GatewayClass that the controller makes. The chart cannot, because the CRDs may come later.
const CLASS: &str = "overlay";
/// The port at which proxies reach the controller.
pub(super) const FEED_PORT: u16 = 9823;
/// How long proxies get to connect after the controller has started, before a status says that there are none.
const SETTLING: Duration = Duration::from_secs(5);
/// The pause before a write that has failed, or has had no effect, is tried again.
const RETRY_AFTER: (Duration, Duration) = (Duration::from_secs(3), Duration::from_secs(300));
/// The most writes that one comparison finds, and the most that are under way.
const BATCH: (usize, usize) = (256, 8);
/// The shortest time between two statuses of a Gateway, which every new route changes.
const GATEWAY_PAUSE: Duration = Duration::from_millis(500);
/// The most Ingresses that get a lesser warning: about as many events as can be written before they are due again.
const MAX_WARNINGS: usize = 512;
const WRITE_TIMEOUT: Duration = Duration::from_secs(15);
/// The kinds that have a status of ours, those that people wait for first.
const JUDGED: [Kind; 11] = [
    Kind::GatewayClass,
    Kind::Gateway,
    Kind::ListenerSet,
    Kind::RoutePolicy,
    Kind::BackendTlsPolicy,
    Kind::Ingress,
    Kind::TlsRoute,
    Kind::TcpRoute,
    Kind::UdpRoute,
    Kind::GrpcRoute,
    Kind::HttpRoute,
];

enum Action {
    Status(Value),
    Create(Value),
    /// The second part says whether the object is known to be ours.
    Apply(Value, bool),
    /// With its UID.
    Delete(String),
}

struct Write {
    kind: Kind,
    key: Key,
    /// The path of its collection.
    path: String,
    action: Action,
}

/// The last write to an object.
struct Sent {
    /// The object's version at that time, and a hash of the write.
    mark: (String, String),
    at: Instant,
    pause: Duration,
}

pub(super) struct Writer<'a> {
    pub(super) controller: &'a Controller,
    pub(super) client: Client,
    /// For refusals, and for lesser warnings. Each has its own queue, so that many warnings delay no refusal.
    pub(super) events: [Events; 2],
    /// The controller's certificate, in PEM.
    pub(super) certificate: &'a str,
}

impl Writer<'_> {
    pub(super) async fn run(self) -> Infallible {
        let (mut sent, mut began) = (BTreeMap::<(Kind, Key), Sent>::new(), None);
        loop {
            let at = Instant::now();
            let writes = {
                let state = self.controller.state.borrow();
                let since = (state.revision > 0).then(|| began.get_or_insert(at).elapsed());
                let settled = if since.is_some_and(|since| since >= SETTLING) { Settled::Yes } else { Settled::No };
                sent.retain(|_, last| last.at.elapsed() < last.pause);
                since.map(|_| self.compare(&Judge { state: &state, settled }, &mut sent)).unwrap_or_default()
            };
            let spent = at.elapsed();
            for some in writes.chunks(BATCH.1) {
                for (write, outcome) in some.iter().zip(join_all(some.iter().map(|write| self.send(write))).await) {
                    self.note(write, outcome, &mut sent);
                }
            }
            // Comparing takes at most a fifth of the time, so that routes do not wait for it.
            sleep(spent * 4 + Duration::from_millis(20)).await;
            if writes.is_empty() {
                let is_waiting = sent.values().any(|last| last.at.elapsed() < RETRY_AFTER.0 * 2)
                    || began.is_none_or(|it| it.elapsed() < SETTLING * 2);
                let longest = if is_waiting { GATEWAY_PAUSE } else { Duration::from_secs(60) };
                let _ = timeout(longest, self.controller.may_write.notified()).await;
            }
        }
    }

    fn compare(&self, judge: &Judge<'_>, sent: &mut BTreeMap<(Kind, Key), Sent>) -> Vec<Write> {
        let (state, objects) = (judge.state, &judge.state.objects);
        let statuses = JUDGED.into_iter().flat_map(|kind| objects.all(kind).map(move |object| (kind, object)));
        let statuses = statuses.filter_map(|(kind, object)| {
            let status = judge.changes(kind, object)?;
            let patch = json!({ "metadata": { "resourceVersion": object.version }, "status": status });
            Some((kind, object.key.clone(), Action::Status(patch)))
        });
        self.tell_of_ingresses(state);
        let own = self.own_objects(state).into_iter().chain(self.config_maps(state));
        let due = own.chain(statuses).filter_map(|(kind, key, action)| {
            let body = match &action {
                Action::Status(body) | Action::Create(body) | Action::Apply(body, _) => {
                    workload::hash(&body.to_string())
                }
                Action::Delete(uid) => uid.clone(),
            };
            let mark = (objects.get(kind, &key).map(|object| object.version.clone()).unwrap_or_default(), body);
            let is_early = |last: &Sent| {
                let pause = if kind == Kind::Gateway || last.mark.0 == mark.0 { GATEWAY_PAUSE } else { Duration::ZERO };
                last.mark == mark || last.at.elapsed() < pause
            };
            if sent.get(&(kind, key.clone())).is_some_and(is_early) {
                return None;
            }
            let group = kind.api_version(objects.version(kind)?);
            sent.insert((kind, key.clone()), Sent { mark, at: Instant::now(), pause: RETRY_AFTER.1 });
            let namespace =
                if key.namespace.is_empty() { String::new() } else { format!("/namespaces/{}", key.namespace) };
            let path = format!(
                "/{}/{group}{namespace}/{}",
                if kind.group().is_empty() { "api" } else { "apis" },
                kind.plural()
            );
            Some(Write { kind, key, path, action })
        });
        due.take(BATCH.0).collect()
    }

    /// The changes to the objects that the controller makes.
    fn own_objects(&self, state: &State) -> Vec<(Kind, Key, Action)> {
        let (objects, settings, mut all) = (&state.objects, &self.controller.settings, Vec::new());
        if objects.get(Kind::GatewayClass, &Key::new("", CLASS)).is_none() {
            let class = json!({
                "apiVersion": Kind::GatewayClass.api_version("v1"), "kind": "GatewayClass",
                "metadata": { "name": CLASS }, "spec": { "controllerName": CONTROLLER },
            });
            all.push((Kind::GatewayClass, Key::new("", CLASS), Action::Create(class)));
        }
        let own = objects.get(Kind::Service, &Key::new(&settings.namespace, GATEWAY_CONTROLLER));
        let Some(address) = own.and_then(|own| text(&own.spec["clusterIP"]).parse::<std::net::IpAddr>().ok()) else {
            return all;
        };
        let contact = Contact { address: (address, FEED_PORT).into(), certificate: self.certificate };
        for (key, proxies) in state.outcome.proxies.iter().filter(|(_, proxies)| !proxies.ports.is_empty()) {
            let Some(owner) = objects.get(proxies.owner.0, &proxies.owner.1) else { continue };
            for kind in KINDS {
                let wanted = workload::object(kind, (key, proxies, owner), settings, contact);
                let known = objects.get(kind, key).filter(|known| known.labels.contains_key(PROXY_LABEL));
                if known.is_none_or(|known| known.annotations[APPLIED] != wanted["metadata"]["annotations"][APPLIED]) {
                    all.push((kind, key.clone(), Action::Apply(wanted, known.is_some())));
                }
            }
        }
        // Kubernetes deletes those of a deleted Gateway. These are of one that has changed or lost its class. Our own class comes back.
        let has_left = |key: &Key| {
            objects
                .in_namespace(Kind::Gateway, &key.namespace)
                .any(|it| workload::name_for(&it.key) == *key && it.spec["gatewayClassName"] != CLASS)
        };
        for kind in KINDS.into_iter().filter(|_| state.stale < Stale::Routes) {
            let ours = objects
                .all(kind)
                .filter(|it| it.labels.contains_key(PROXY_LABEL) && !state.outcome.proxies.contains_key(&it.key));
            all.extend(
                ours.filter(|it| has_left(&it.key)).map(|it| (kind, it.key.clone(), Action::Delete(it.uid.clone()))),
            );
        }
        all
    }

    /// The changes to the ConfigMaps of the mesh. They belong to the chart's, so Kubernetes deletes them when the mesh is turned off.
    fn config_maps(&self, state: &State) -> Vec<(Kind, Key, Action)> {
        let (objects, namespace) = (&state.objects, self.controller.settings.namespace.as_str());
        let owner = objects.get(Kind::ConfigMap, &Key::new(namespace, MESH_NAME));
        let Some(owner) = owner.filter(|_| state.stale < Stale::Routes) else { return Vec::new() };
        let changed = state.outcome.mesh.iter().filter(|(key, _)| !state.is_written(key)).map(|(key, routes)| {
            let owned_by = json!({ "apiVersion": "v1", "kind": "ConfigMap", "name": MESH_NAME, "uid": owner.uid });
            let metadata = json!({ "name": key.name, "labels": { MESH_LABEL: ROUTES_KEY }, "ownerReferences": [owned_by] });
            let object = json!({ "apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": { ROUTES_KEY: routes } });
            (Kind::ConfigMap, key.clone(), Action::Apply(object, true))
        });
        let known = objects.in_namespace(Kind::ConfigMap, namespace).filter(|it| it.mesh_routes().is_some());
        let left = known.filter(|it| !state.outcome.mesh.contains_key(&it.key));
        changed.chain(left.map(|it| (Kind::ConfigMap, it.key.clone(), Action::Delete(it.uid.clone())))).collect()
    }

    /// An Ingress has no conditions, so events say what is wrong with it.
    fn tell_of_ingresses(&self, state: &State) {
        let mut warnings = 0..MAX_WARNINGS;
        for object in state.objects.all(Kind::Ingress) {
            let Some(Verdict::Ingress(verdict)) = state.outcome.verdicts.get(&(Kind::Ingress, object.key.clone()))
            else {
                continue;
            };
            if let Some(why) = &verdict.refusal {
                self.events[0].warning(
                    &object.reference(Kind::Ingress),
                    "OverlayIngressRefused",
                    &format!("It is not served: {why}"),
                );
            } else if !verdict.warnings.is_empty() && warnings.next().is_some() {
                let message = format!("It is served, but {}", verdict.warnings.join("; "));
                self.events[1].warning(&object.reference(Kind::Ingress), "OverlayIngressIncomplete", &message);
            }
        }
    }

    async fn send(&self, Write { kind, key, path, action }: &Write) -> Result<(), String> {
        let (collection, name) = (Request::new(path), key.name.as_str());
        let call = async |request: Result<_, kube::core::request::Error>| {
            let calling = self.client.request::<Value>(request.map_err(kube::Error::BuildRequest)?);
            timeout(WRITE_TIMEOUT, calling).await.unwrap_or_else(|late| Err(kube::Error::Service(late.into())))
        };
        let explain = |error: kube::Error| {
            let problem = api::problem(&format!("write the {} {key}", kind.name()), &error);
            format!("{}: {}", problem.what, problem.why)
        };
        let request = match action {
            Action::Status(patch) => {
                collection.patch_subresource("status", name, &PatchParams::default(), &Patch::Merge(patch))
            }
            Action::Create(object) => collection.create(&PostParams::default(), object.to_string().into_bytes()),
            Action::Apply(object, is_known) => {
                if !is_known {
                    match call(collection.get(name, &GetParams::default())).await {
                        Ok(found) if found["metadata"]["labels"][PROXY_LABEL].is_null() => {
                            return Err(format!("somebody else's {} {key} is in the way of its proxies", kind.name()));
                        }
                        Err(error) if api::status_code(&error) != Some(404) => return Err(explain(error)),
                        _ => {}
                    }
                }
                collection.patch(name, &PatchParams::apply(GATEWAY_CONTROLLER).force(), &Patch::Apply(object))
            }
            Action::Delete(uid) => {
                let preconditions = Some(Preconditions { uid: Some(uid.clone()), resource_version: None });
                collection.delete(name, &DeleteParams { preconditions, ..DeleteParams::default() })
            }
        };
        match call(request).await {
            // It has changed or gone meanwhile, and the watch will say so.
            Err(error)
                if matches!(api::status_code(&error), Some(404 | 409)) && !matches!(action, Action::Apply(..)) =>
            {
                Ok(())
            }
            outcome => outcome.map(drop).map_err(explain),
        }
    }

    fn note(&self, write: &Write, outcome: Result<(), String>, sent: &mut BTreeMap<(Kind, Key), Sent>) {
        let is_own = !matches!(write.action, Action::Status(_));
        // One of our objects may be deleted again before the watch has shown it.
        if let Some(last) = sent.get_mut(&(write.kind, write.key.clone())).filter(|_| outcome.is_err() || is_own) {
            (last.at, last.pause) = (Instant::now(), RETRY_AFTER.0);
        }
        let (mut state, subject) = (self.controller.state.borrow_mut(), (write.key.clone(), write.kind));
        let Err(why) = outcome else { return drop(state.unwritten.remove(&subject)) };
        if state.unwritten.get(&subject) != Some(&why) {
            tracing::warn!(why, "a write has failed, and is tried again");
        }
        let State { unwritten, outcome, .. } = &mut *state;
        unwritten.retain(|(key, _), _| outcome.proxies.contains_key(key) || outcome.mesh.contains_key(key));
        unwritten.insert(subject, why);
    }
}
