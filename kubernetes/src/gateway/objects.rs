//! The objects that the controller follows, each reduced to what it needs. Of a Secret or a ConfigMap it keeps only the usual keys.

use std::collections::BTreeMap;
use std::fmt;

use k8s_openapi::api::core::v1::ObjectReference;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use crate::tables::reduce::mesh::{MESH_LABEL, ROUTES_KEY, SETTINGS_KEY};
use crate::watch::{Collection, Event, Versioned};

/// The API group of the Gateway API.
pub(super) const GROUP: &str = "gateway.networking.k8s.io";
/// The label of the objects that make up one set of proxies. Its value is their name.
pub(super) const PROXY_LABEL: &str = "overlay.internal/proxy";
/// The keys of Secrets and ConfigMaps that anything refers to.
const DATA_KEYS: [&str; 4] = ["tls.crt", "tls.key", "ca.crt", "auth"];
/// The label that names the Service of an EndpointSlice.
pub(super) const SERVICE_LABEL: &str = "kubernetes.io/service-name";

macro_rules! kinds {
    ($($variant:ident $name:literal $group:expr, $plural:literal $versions:expr;)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(super) enum Kind { $($variant,)+ }

        impl Kind {
            pub(super) const ALL: &[Self] = &[$(Self::$variant,)+];

            pub(super) fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)+ }
            }

            pub(super) fn group(self) -> &'static str {
                match self { $(Self::$variant => $group,)+ }
            }

            pub(super) fn plural(self) -> &'static str {
                match self { $(Self::$variant => $plural,)+ }
            }

            /// The versions that are understood, the best first. Older releases of the CRDs serve only the later ones.
            pub(super) fn versions(self) -> &'static [&'static str] {
                match self { $(Self::$variant => &$versions,)+ }
            }
        }
    };
}

kinds! {
    GatewayClass "GatewayClass" GROUP, "gatewayclasses" ["v1"];
    Gateway "Gateway" GROUP, "gateways" ["v1"];
    ListenerSet "ListenerSet" GROUP, "listenersets" ["v1"];
    HttpRoute "HTTPRoute" GROUP, "httproutes" ["v1"];
    GrpcRoute "GRPCRoute" GROUP, "grpcroutes" ["v1"];
    TlsRoute "TLSRoute" GROUP, "tlsroutes" ["v1", "v1alpha3", "v1alpha2"];
    TcpRoute "TCPRoute" GROUP, "tcproutes" ["v1", "v1alpha2"];
    UdpRoute "UDPRoute" GROUP, "udproutes" ["v1", "v1alpha2"];
    ReferenceGrant "ReferenceGrant" GROUP, "referencegrants" ["v1", "v1beta1"];
    BackendTlsPolicy "BackendTLSPolicy" GROUP, "backendtlspolicies" ["v1", "v1alpha3"];
    RoutePolicy "RoutePolicy" "overlay.internal", "routepolicies" ["v1"];
    IngressClass "IngressClass" "networking.k8s.io", "ingressclasses" ["v1"];
    Ingress "Ingress" "networking.k8s.io", "ingresses" ["v1"];
    Namespace "Namespace" "", "namespaces" ["v1"];
    Service "Service" "", "services" ["v1"];
    EndpointSlice "EndpointSlice" "discovery.k8s.io", "endpointslices" ["v1"];
    Secret "Secret" "", "secrets" ["v1"];
    ConfigMap "ConfigMap" "", "configmaps" ["v1"];
    Deployment "Deployment" "apps", "deployments" ["v1"];
    ServiceAccount "ServiceAccount" "", "serviceaccounts" ["v1"];
}

impl Kind {
    pub(super) const ROUTES: [Self; 5] =
        [Self::HttpRoute, Self::GrpcRoute, Self::TlsRoute, Self::TcpRoute, Self::UdpRoute];

    /// Whether a cluster has it only with a CRD.
    pub(super) fn is_custom(self) -> bool {
        self <= Self::RoutePolicy
    }

    pub(super) fn api_version(self, version: &str) -> String {
        if self.group().is_empty() { version.to_owned() } else { format!("{}/{version}", self.group()) }
    }

    pub(super) fn collection(self, version: &str) -> Collection {
        let all = Collection::new(&self.api_version(version), self.plural());
        match self {
            Self::Deployment | Self::ServiceAccount => all.with_labels(PROXY_LABEL).metadata_only(),
            Self::Namespace => all.metadata_only(),
            // Either can be a megabyte.
            Self::Secret => all.with_fields("type!=helm.sh/release.v1".to_owned()).in_pages_of(50),
            Self::ConfigMap => all.in_pages_of(50),
            _ => all,
        }
    }

    /// Whether a reference is to this kind. `default` is the kind that it means if it names none.
    pub(super) fn is_named_by(self, reference: &Value, default: Self) -> bool {
        let group = reference["group"].as_str().unwrap_or(default.group());
        group == self.group() && reference["kind"].as_str().unwrap_or(default.name()) == self.name()
    }
}

/// The namespace and the name of an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Key {
    pub(super) namespace: String,
    pub(super) name: String,
}

impl Key {
    pub(super) fn new(namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned() }
    }

    /// The object that a reference in this namespace names.
    pub(super) fn named_by(reference: &Value, namespace: &str) -> Self {
        Self::new(reference["namespace"].as_str().unwrap_or(namespace), text(&reference["name"]))
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}{}", self.namespace, if self.namespace.is_empty() { "" } else { "/" }, self.name)
    }
}

/// The items of a list; none for anything else.
pub(super) fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A text; empty for anything else.
pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// An object as the API server sends it. It has no `Debug`, because it may be a Secret.
#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Sent {
    metadata: Metadata,
    spec: Value,
    status: Value,
    data: Value,
    address_type: Value,
    endpoints: Value,
    ports: Value,
}

#[derive(Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    generation: i64,
    creation_timestamp: Option<String>,
    labels: Option<BTreeMap<String, String>>,
    annotations: Option<Map<String, Value>>,
}

impl Versioned for Sent {
    fn version(&self) -> &str {
        &self.metadata.resource_version
    }
}

/// An object as it is kept.
#[derive(Clone, Default)]
pub(super) struct Object {
    pub(super) key: Key,
    pub(super) uid: String,
    /// Its `resourceVersion`.
    pub(super) version: String,
    pub(super) generation: i64,
    /// When it was created, in a form that sorts by time.
    pub(super) created: String,
    pub(super) labels: BTreeMap<String, String>,
    pub(super) annotations: Value,
    /// Its `spec`, or the `data` of a Secret or a ConfigMap, or the contents of an EndpointSlice.
    pub(super) spec: Value,
    pub(super) status: Value,
}

impl Object {
    /// Reduces an object; `None` if it is of no concern.
    pub(super) fn of(kind: Kind, sent: Sent) -> Option<Self> {
        let Sent { metadata, mut spec, mut status, data, address_type, endpoints, ports } = sent;
        let only = |mut all: Value, keys: &[&str]| {
            all.as_object_mut().into_iter().for_each(|all| all.retain(|key, _| keys.contains(&key.as_str())));
            all
        };
        let mut labels = metadata.labels.unwrap_or_default();
        let is_of_mesh = kind == Kind::ConfigMap && labels.contains_key(MESH_LABEL);
        labels.retain(|label, _| kind == Kind::Namespace || label == PROXY_LABEL || label == SERVICE_LABEL);
        let mut annotations = metadata.annotations.unwrap_or_default();
        annotations.retain(|name, _| {
            name.starts_with("overlay/")
                || kind == Kind::Ingress && !name.starts_with("kubectl.")
                || kind == Kind::IngressClass
        });
        match kind {
            _ if is_of_mesh => spec = only(data, &[ROUTES_KEY, SETTINGS_KEY]),
            Kind::Secret | Kind::ConfigMap => {
                spec = Some(only(data, &DATA_KEYS)).filter(|data| data.as_object().is_some_and(|it| !it.is_empty()))?;
            }
            Kind::EndpointSlice => {
                let endpoint = |it: &Value| {
                    let conditions = &it["conditions"];
                    let is_last_resort = conditions["terminating"] == true && conditions["serving"] == true;
                    json!([
                        it["addresses"][0],
                        conditions["ready"] != false,
                        is_last_resort,
                        it["targetRef"]["name"],
                        it["nodeName"]
                    ])
                };
                let endpoints: Vec<Value> = list(&endpoints).iter().map(endpoint).collect();
                spec = json!({ "addressType": address_type, "endpoints": endpoints, "ports": ports });
            }
            Kind::Service => {
                spec = only(spec, &["ports", "type", "externalName", "clusterIP"]);
                status = if labels.contains_key(PROXY_LABEL) { only(status, &["loadBalancer"]) } else { Value::Null };
            }
            _ => {}
        }
        Some(Self {
            key: Key { namespace: metadata.namespace, name: metadata.name },
            uid: metadata.uid,
            version: metadata.resource_version,
            generation: metadata.generation,
            created: metadata.creation_timestamp.unwrap_or_default(),
            labels,
            annotations: if annotations.is_empty() { Value::Null } else { annotations.into() },
            spec,
            status,
        })
    }

    /// The translated routes, if it is a ConfigMap that has some.
    pub(super) fn mesh_routes(&self) -> Option<&str> {
        self.spec[ROUTES_KEY].as_str()
    }

    /// The order in which objects win a conflict: the older first, and then by name.
    pub(super) fn age(&self) -> (&str, &Key) {
        (&self.created, &self.key)
    }

    pub(super) fn reference(&self, kind: Kind) -> ObjectReference {
        ObjectReference {
            api_version: Some(kind.api_version("v1")),
            kind: Some(kind.name().to_owned()),
            namespace: Some(self.key.namespace.clone()).filter(|namespace| !namespace.is_empty()),
            name: Some(self.key.name.clone()),
            uid: Some(self.uid.clone()),
            ..ObjectReference::default()
        }
    }
}

/// The results that a change outdates. Each includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Stale {
    #[default]
    Nothing,
    /// The comparison of statuses and of the proxies' objects with what they should be.
    Writes,
    /// The instances of pools.
    Instances,
    /// The listeners and their sites.
    Routes,
    /// Also the rules of routes that have not changed themselves.
    References,
}

#[derive(Default)]
struct Shelf {
    objects: BTreeMap<Key, Object>,
    /// The objects of a list that is not complete yet.
    listed: BTreeMap<Key, Object>,
    is_known: bool,
    /// The version in which the server has the kind; `None` without its CRD.
    version: Option<&'static str>,
}

/// All objects.
#[derive(Default)]
pub(super) struct Objects(BTreeMap<Kind, Shelf>);

impl Objects {
    /// Whether every kind has been listed, or is known to be absent. Until then, a missing object proves nothing.
    pub(super) fn is_complete(&self) -> bool {
        Kind::ALL.iter().all(|kind| self.0.get(kind).is_some_and(|shelf| shelf.is_known))
    }

    /// The version in which the server has a kind.
    pub(super) fn version(&self, kind: Kind) -> Option<&'static str> {
        self.0.get(&kind)?.version
    }

    pub(super) fn get(&self, kind: Kind, key: &Key) -> Option<&Object> {
        self.0.get(&kind)?.objects.get(key)
    }

    pub(super) fn all(&self, kind: Kind) -> impl Iterator<Item = &Object> {
        self.0.get(&kind).into_iter().flat_map(|shelf| shelf.objects.values())
    }

    pub(super) fn in_namespace<'a>(&'a self, kind: Kind, namespace: &str) -> impl Iterator<Item = &'a Object> {
        let from = self.0.get(&kind).into_iter().flat_map(|shelf| shelf.objects.range(Key::new(namespace, "")..));
        from.map(|(_, object)| object).take_while(move |object| object.key.namespace == namespace)
    }

    pub(super) fn by_age(&self, kind: Kind) -> Vec<&Object> {
        let mut all: Vec<_> = self.all(kind).collect();
        all.sort_by(|a, b| a.created.cmp(&b.created));
        all
    }

    /// Notes that the server has no such kind.
    pub(super) fn set_absent(&mut self, kind: Kind) -> Stale {
        let before = self.0.insert(kind, Shelf { is_known: true, ..Shelf::default() });
        if before.is_some_and(|it| it.is_known && it.version.is_none()) { Stale::Nothing } else { Stale::References }
    }

    pub(super) fn handle_event(&mut self, (kind, version): (Kind, &'static str), event: Event<Sent>) -> Stale {
        let shelf = self.0.entry(kind).or_default();
        let whole = match kind {
            Kind::Deployment | Kind::ServiceAccount => Stale::Writes,
            Kind::EndpointSlice => Stale::Instances,
            Kind::Service | Kind::Secret | Kind::ConfigMap | Kind::ReferenceGrant => Stale::References,
            Kind::BackendTlsPolicy | Kind::RoutePolicy | Kind::Gateway | Kind::IngressClass => Stale::References,
            _ => Stale::Routes,
        };
        let key_of = |sent: &Sent| Key::new(&sent.metadata.namespace, &sent.metadata.name);
        let (key, new) = match event {
            Event::Init => return (shelf.listed.clear(), Stale::Nothing).1,
            Event::InitApply(sent) => {
                shelf.listed.extend(Object::of(kind, sent).map(|object| (object.key.clone(), object)));
                return Stale::Nothing;
            }
            Event::InitDone(_) => {
                (shelf.objects, shelf.is_known, shelf.version) =
                    (std::mem::take(&mut shelf.listed), true, Some(version));
                return Stale::References;
            }
            Event::Bookmark(_) | Event::Lost => return Stale::Nothing,
            Event::Apply(sent) => (key_of(&sent), Object::of(kind, sent)),
            Event::Delete(sent) => (key_of(&sent), None),
        };
        let stale = match (shelf.objects.get(&key), &new) {
            (None, None) => Stale::Nothing,
            (old, new)
                if kind == Kind::ConfigMap && old.into_iter().chain(new).all(|it| it.mesh_routes().is_some()) =>
            {
                Stale::Writes
            }
            (Some(a), Some(b))
                if (&a.uid, a.generation, &a.spec, &a.labels, &a.annotations)
                    == (&b.uid, b.generation, &b.spec, &b.labels, &b.annotations) =>
            {
                if matches!(kind, Kind::Secret | Kind::ConfigMap | Kind::EndpointSlice) {
                    Stale::Nothing
                } else {
                    Stale::Writes
                }
            }
            _ => whole,
        };
        _ = match new {
            Some(object) => shelf.objects.insert(key, object),
            None => shelf.objects.remove(&key),
        };
        stale
    }
}
