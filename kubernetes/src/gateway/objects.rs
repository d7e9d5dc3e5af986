//! All objects that the controller follows, and the results that a change to one of them makes stale.

use std::collections::BTreeMap;

use overlay_routes::kubernetes::ObjectKey;
use overlay_routes::kubernetes::ingress::IngressSpec;
use overlay_routes::kubernetes::service::ServiceSpec;

use super::kind::Kind;
use super::object::{KubeMetadata, KubeObject, MetadataOnly, ObjectSpec, RawObject, Route};
use super::resources::builtin::{
    DeploymentSpec, DisruptionBudgetSpec, EndpointSlice, IngressClassSpec, NodeAddresses, ObjectData,
};
use super::resources::gateway::{GatewayClassSpec, GatewaySpec, ListenerSetSpec};
use super::resources::policy::{BackendTlsPolicySpec, RoutePolicySpec};
use super::resources::reference::ReferenceGrantSpec;
use super::resources::route::RouteSpec;
use crate::watch::CollectionEvent;

/// Declares [`Objects`] with one store for each kind.
macro_rules! stores {
    ($($kind:ident => $field:ident: $spec:ty,)+) => {
        /// The objects of all kinds.
        #[derive(Default)]
        pub(super) struct Objects {
            $(pub(super) $field: KindStore<$spec>,)+
            /// The kinds that have been listed, with the version in which the server has them; `None` without their CRD.
            versions: BTreeMap<Kind, Option<&'static str>>,
        }

        impl Objects {
            pub(super) fn of_kind(&self, kind: Kind) -> &dyn AnyKindStore {
                match kind { $(Kind::$kind => &self.$field,)+ }
            }

            fn of_kind_mut(&mut self, kind: Kind) -> &mut dyn AnyKindStore {
                match kind { $(Kind::$kind => &mut self.$field,)+ }
            }
        }
    };
}

stores! {
    GatewayClass => gateway_classes: GatewayClassSpec,
    Gateway => gateways: GatewaySpec,
    ListenerSet => listener_sets: ListenerSetSpec,
    HttpRoute => http_routes: RouteSpec,
    GrpcRoute => grpc_routes: RouteSpec,
    TlsRoute => tls_routes: RouteSpec,
    TcpRoute => tcp_routes: RouteSpec,
    UdpRoute => udp_routes: RouteSpec,
    ReferenceGrant => grants: ReferenceGrantSpec,
    BackendTlsPolicy => backend_tls_policies: BackendTlsPolicySpec,
    RoutePolicy => route_policies: RoutePolicySpec,
    IngressClass => ingress_classes: IngressClassSpec,
    Ingress => ingresses: IngressSpec,
    Namespace => namespaces: MetadataOnly,
    Service => services: ServiceSpec,
    EndpointSlice => endpoint_slices: EndpointSlice,
    Secret => secrets: ObjectData,
    ConfigMap => config_maps: ObjectData,
    Deployment => deployments: DeploymentSpec,
    ServiceAccount => service_accounts: MetadataOnly,
    DisruptionBudget => disruption_budgets: DisruptionBudgetSpec,
    Node => nodes: NodeAddresses,
}

impl Objects {
    /// Whether every kind has been listed, or is known to be absent. Until then, a missing object proves nothing.
    pub(super) fn is_complete(&self) -> bool {
        self.versions.len() == Kind::ALL.len()
    }

    /// The version in which the server has a kind.
    pub(super) fn version(&self, kind: Kind) -> Option<&'static str> {
        *self.versions.get(&kind)?
    }

    pub(super) fn metadata(&self, kind: Kind, key: &ObjectKey) -> Option<&KubeMetadata> {
        self.of_kind(kind).metadata(key)
    }

    /// The routes of one kind; `None` if it is not a kind of route.
    pub(super) fn routes(&self, kind: Kind) -> Option<&KindStore<RouteSpec>> {
        match kind {
            Kind::HttpRoute => Some(&self.http_routes),
            Kind::GrpcRoute => Some(&self.grpc_routes),
            Kind::TlsRoute => Some(&self.tls_routes),
            Kind::TcpRoute => Some(&self.tcp_routes),
            Kind::UdpRoute => Some(&self.udp_routes),
            _ => None,
        }
    }

    pub(super) fn all_routes(&self) -> impl Iterator<Item = &Route> {
        Kind::ALL.iter().filter_map(|kind| self.routes(*kind)).flat_map(KindStore::iter)
    }

    /// Notes that the server has no such kind.
    pub(super) fn set_absent(&mut self, kind: Kind) -> Staleness {
        self.of_kind_mut(kind).clear();
        let was_absent = self.versions.insert(kind, None) == Some(None);
        if was_absent { Staleness::Nothing } else { Staleness::References }
    }

    pub(super) fn handle_event(
        &mut self,
        kind: Kind,
        version: &'static str,
        event: CollectionEvent<RawObject>,
    ) -> Staleness {
        if let CollectionEvent::InitDone(_) = event {
            self.versions.insert(kind, Some(version));
        }
        self.of_kind_mut(kind).handle_event(kind, event)
    }
}

/// The results that a change outdates. Each includes those before it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Staleness {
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

impl Staleness {
    fn after_change(kind: Kind) -> Self {
        match kind {
            Kind::ServiceAccount | Kind::DisruptionBudget | Kind::Node => Self::Writes,
            Kind::EndpointSlice => Self::Instances,
            Kind::Service | Kind::Secret | Kind::ConfigMap | Kind::ReferenceGrant => Self::References,
            Kind::BackendTlsPolicy | Kind::RoutePolicy | Kind::Gateway | Kind::IngressClass => Self::References,
            _ => Self::Routes,
        }
    }

    /// The effect of a change to fields that the translation does not read.
    fn after_minor_change(kind: Kind) -> Self {
        match kind {
            Kind::Secret | Kind::ConfigMap | Kind::EndpointSlice | Kind::Node => Self::Nothing,
            _ => Self::Writes,
        }
    }
}

/// The objects of one kind.
pub(super) struct KindStore<S: ObjectSpec> {
    objects: BTreeMap<ObjectKey, KubeObject<S>>,
    /// The objects of a list that is not complete yet.
    listed: BTreeMap<ObjectKey, KubeObject<S>>,
}

impl<S: ObjectSpec> Default for KindStore<S> {
    fn default() -> Self {
        Self { objects: BTreeMap::new(), listed: BTreeMap::new() }
    }
}

impl<S: ObjectSpec> KindStore<S> {
    pub(super) fn get(&self, key: &ObjectKey) -> Option<&KubeObject<S>> {
        self.objects.get(key)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &KubeObject<S>> {
        self.objects.values()
    }

    pub(super) fn in_namespace(&self, namespace: &str) -> impl Iterator<Item = &KubeObject<S>> {
        let from_namespace = self.objects.range(ObjectKey::new(namespace, "")..).map(|(_, object)| object);
        from_namespace.take_while(move |object| object.namespace() == namespace)
    }

    pub(super) fn oldest_first(&self) -> Vec<&KubeObject<S>> {
        let mut objects: Vec<_> = self.iter().collect();
        objects.sort_by_key(|object| object.meta.age());
        objects
    }

    fn replace(&mut self, kind: Kind, key: ObjectKey, new: Option<KubeObject<S>>) -> Staleness {
        let old = self.objects.remove(&key);
        let stale = match (&old, &new) {
            (None, None) => Staleness::Nothing,
            _ if old.iter().chain(&new).all(|object| object.spec.is_output()) => Staleness::Writes,
            (Some(old), Some(new)) if old.translates_like(new) => Staleness::after_minor_change(kind),
            _ => Staleness::after_change(kind),
        };

        if let Some(object) = new {
            self.objects.insert(key, object);
        }
        stale
    }
}

/// A store whose kind is known only at run time.
pub(super) trait AnyKindStore {
    fn metadata(&self, key: &ObjectKey) -> Option<&KubeMetadata>;
    fn all_metadata(&self) -> Box<dyn Iterator<Item = &KubeMetadata> + '_>;
    fn clear(&mut self);
    fn handle_event(&mut self, kind: Kind, event: CollectionEvent<RawObject>) -> Staleness;
}

impl<S: ObjectSpec> AnyKindStore for KindStore<S> {
    fn metadata(&self, key: &ObjectKey) -> Option<&KubeMetadata> {
        Some(&self.get(key)?.meta)
    }

    fn all_metadata(&self) -> Box<dyn Iterator<Item = &KubeMetadata> + '_> {
        Box::new(self.iter().map(|object| &object.meta))
    }

    fn clear(&mut self) {
        *self = Self::default();
    }

    fn handle_event(&mut self, kind: Kind, event: CollectionEvent<RawObject>) -> Staleness {
        match event {
            CollectionEvent::Init => {
                self.listed.clear();
                Staleness::Nothing
            }
            CollectionEvent::InitApply(raw) => {
                if let Some(object) = KubeObject::<S>::read(kind, raw) {
                    self.listed.insert(object.key().clone(), object);
                }
                Staleness::Nothing
            }
            CollectionEvent::InitDone(_) => {
                self.objects = std::mem::take(&mut self.listed);
                Staleness::References
            }
            CollectionEvent::Apply(raw) => self.replace(kind, raw.key(), KubeObject::read(kind, raw)),
            CollectionEvent::Delete(raw) => self.replace(kind, raw.key(), None),
            CollectionEvent::Bookmark(_) | CollectionEvent::Lost => Staleness::Nothing,
        }
    }
}
