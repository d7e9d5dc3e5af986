//! The ConfigMaps by which the mesh's settings and translated routes reach the nodes. All are in the overlay's own namespace.
//!
//! The chart makes `overlay-mesh`, whose presence turns the mesh on. The controller makes `overlay-mesh.NAMESPACE.SERVICE`.

use k8s_openapi::api::core::v1::ConfigMap;
use overlay_control::api::MESH_NAME;
use overlay_wire::kubernetes::MeshRoutes;

use super::{MAX_QUOTED_BYTES, ObjectDiagnostic, ReduceForTables, within_size_limit};
use crate::problems::printable;

/// The label on all of the mesh's ConfigMaps.
pub(crate) const MESH_LABEL: &str = "overlay.internal/mesh";
/// The entry of a ConfigMap's `data` that has the settings.
pub(crate) const SETTINGS_KEY: &str = "settings";
/// The entry of a ConfigMap's `data` that has a Service's routes.
pub(crate) const ROUTES_KEY: &str = "routes";

/// The content of one of the mesh's ConfigMaps.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ReducedMesh {
    Settings(String),
    Routes(MeshRoutes),
}

/// The name of the ConfigMap of a Service. Neither part can have a dot.
pub(crate) fn config_map_of(namespace: &str, service: &str) -> String {
    format!("{MESH_NAME}.{namespace}.{service}")
}

/// Turns the `namespace/name` of a ConfigMap into that of its Service.
pub(crate) fn service_of(key: &str) -> Option<String> {
    let (namespace, service) = key.split_once('/')?.1.strip_prefix(MESH_NAME)?.strip_prefix('.')?.split_once('.')?;
    Some(format!("{namespace}/{service}"))
}

impl ReduceForTables for ConfigMap {
    type Reduced = ReducedMesh;

    fn reduce(self, _: &str, diagnostics: &mut Vec<ObjectDiagnostic>) -> Option<ReducedMesh> {
        let mut data = self.data?;
        if self.metadata.name.as_deref() == Some(MESH_NAME) {
            return within_size_limit(data.remove(SETTINGS_KEY)?, diagnostics).map(ReducedMesh::Settings);
        }
        let routes = serde_json::from_str(data.get(ROUTES_KEY)?);
        let routes = routes.map_err(|error| {
            diagnostics.push(ObjectDiagnostic::Unparsable(printable(&error.to_string(), MAX_QUOTED_BYTES)))
        });
        within_size_limit(routes.ok()?, diagnostics).map(ReducedMesh::Routes)
    }
}
