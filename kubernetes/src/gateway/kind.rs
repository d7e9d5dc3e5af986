//! The kinds of objects that the controller follows.

use std::fmt;

use overlay_routes::kubernetes::ObjectKey;

use crate::watch::ResourceCollection;

pub(super) use crate::endpoint_state::PROXY_LABEL;

/// The API group of the Gateway API.
pub(super) const GROUP: &str = "gateway.networking.k8s.io";

macro_rules! kinds {
    ($($variant:ident $name:literal $group:expr, $plural:literal $versions:expr;)+) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub(crate) enum Kind { $($variant,)+ }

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
    DisruptionBudget "PodDisruptionBudget" "policy", "poddisruptionbudgets" ["v1"];
    Node "Node" "", "nodes" ["v1"];
}

impl Kind {
    /// Whether it is a route whose traffic the proxy does not read as HTTP.
    pub(super) fn is_stream_route(self) -> bool {
        matches!(self, Self::TlsRoute | Self::TcpRoute | Self::UdpRoute)
    }

    /// Whether a cluster has it only with a CRD.
    pub(super) fn is_custom(self) -> bool {
        self.group() == GROUP || self == Self::RoutePolicy
    }

    pub(super) fn api_version(self, version: &str) -> String {
        if self.group().is_empty() { version.to_owned() } else { format!("{}/{version}", self.group()) }
    }

    pub(super) fn collection(self, version: &str) -> ResourceCollection {
        let all = ResourceCollection::new(&self.api_version(version), self.plural());
        match self {
            Self::Deployment => all.with_labels(PROXY_LABEL),
            Self::ServiceAccount => all.with_labels(PROXY_LABEL).metadata_only(),
            Self::Namespace => all.metadata_only(),
            // Either can be a megabyte.
            Self::Secret => all.with_fields("type!=helm.sh/release.v1".to_owned()).in_pages_of(50),
            Self::ConfigMap | Self::Node => all.in_pages_of(50),
            _ => all,
        }
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// The kind, namespace and name of an object.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct ObjectId {
    pub(super) kind: Kind,
    pub(super) key: ObjectKey,
}

impl ObjectId {
    pub(super) fn new(kind: Kind, key: &ObjectKey) -> Self {
        Self { kind, key: key.clone() }
    }
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}", self.kind, self.key)
    }
}
