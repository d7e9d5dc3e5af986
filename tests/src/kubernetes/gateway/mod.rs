//! The parts that the tests of Gateways and Ingresses share.

use overlay_netns_harness::kubernetes::{Families, KubeProxy, Spec};

/// The smallest cluster in which a request can cross nodes. The control plane is apart, so it can stop alone.
pub const TWO_NODES: Spec = Spec { nodes: 2, control_planes: 0, families: Families::Ipv4, kube_proxy: KubeProxy::None };
