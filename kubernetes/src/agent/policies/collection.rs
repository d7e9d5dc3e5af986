//! The objects that one request asks for, and the requests themselves.
//!
//! A list never names a `resourceVersion`, so the server answers with its latest state, and all pages show the same instant.

use futures_util::StreamExt as _;
use futures_util::stream::LocalBoxStream;
use kube::Client;
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::Request;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::api::{PAGE_OBJECTS, WATCH_S};
use crate::edge;
use crate::policies::Scope;

/// The versions of ClusterNetworkPolicy that are understood, the newest first.
pub(super) const CLUSTER_POLICY_VERSIONS: [&str; 2] = ["v1beta1", "v1alpha2"];

/// Objects of one kind.
#[derive(Debug, Clone)]
pub(super) struct Collection {
    /// The path of its API group and version.
    group: String,
    plural: &'static str,
    namespace: Option<String>,
    /// The field selector.
    fields: Option<String>,
    is_metadata_only: bool,
}

#[derive(Deserialize)]
struct Page<T> {
    metadata: PageMetadata,
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    r#continue: Option<String>,
}

impl Collection {
    fn new(group: &str, plural: &'static str) -> Self {
        Self { group: group.to_owned(), plural, namespace: None, fields: None, is_metadata_only: false }
    }

    pub(super) fn namespaces() -> Self {
        Self::new("/api/v1", "namespaces").metadata_in(&Scope::All)
    }

    pub(super) fn nodes() -> Self {
        Self::new("/api/v1", "nodes")
    }

    pub(super) fn pods_of(node_name: &str) -> Self {
        Self { fields: Some(format!("spec.nodeName={node_name}")), ..Self::new("/api/v1", "pods") }
    }

    pub(super) fn network_policies() -> Self {
        Self::new("/apis/networking.k8s.io/v1", "networkpolicies")
    }

    pub(super) fn cluster_policies(version: &str) -> Self {
        Self::new(&format!("/apis/policy.networking.k8s.io/{version}"), "clusternetworkpolicies")
    }

    /// One of the overlay's own kinds.
    pub(super) fn ours(plural: &'static str) -> Self {
        Self::new(&format!("/apis/{}", edge::API_VERSION), plural)
    }

    /// The CRD of ClusterNetworkPolicy. The agent's role allows only this name.
    pub(super) fn definition() -> Self {
        let name = Scope::Name("clusternetworkpolicies.policy.networking.k8s.io".to_owned());
        Self::new("/apis/apiextensions.k8s.io/v1", "customresourcedefinitions").metadata_in(&name)
    }

    /// Only the metadata of those objects that are in a scope.
    pub(super) fn metadata_in(mut self, scope: &Scope) -> Self {
        match scope {
            Scope::All => {}
            Scope::Namespace(name) => self.namespace = Some(name.clone()),
            Scope::Name(name) => self.fields = Some(format!("metadata.name={name}")),
        }
        Self { is_metadata_only: true, ..self }
    }

    /// Hands each object to `take`, and returns the `resourceVersion` of the list.
    pub(super) async fn list<T: DeserializeOwned>(
        &self,
        client: &Client,
        mut take: impl FnMut(T),
    ) -> kube::Result<String> {
        let mut params =
            ListParams { field_selector: self.fields.clone(), ..ListParams::default() }.limit(PAGE_OBJECTS);
        loop {
            let request = if self.is_metadata_only {
                self.request().list_metadata(&params)
            } else {
                self.request().list(&params)
            };
            let page: Page<T> = client.request(request.map_err(kube::Error::BuildRequest)?).await?;
            page.items.into_iter().flatten().for_each(&mut take);
            params.continue_token = page.metadata.r#continue.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                return Ok(page.metadata.resource_version);
            }
        }
    }

    /// The changes after a `resourceVersion`, until the server ends the watch.
    pub(super) async fn watch<T: DeserializeOwned + Clone + 'static>(
        &self,
        client: &Client,
        version: &str,
    ) -> kube::Result<LocalBoxStream<'static, kube::Result<WatchEvent<T>>>> {
        let params = WatchParams { field_selector: self.fields.clone(), ..WatchParams::default() }.timeout(WATCH_S);
        let request = if self.is_metadata_only {
            self.request().watch_metadata(&params, version)
        } else {
            self.request().watch(&params, version)
        };
        Ok(client.request_events::<T>(request.map_err(kube::Error::BuildRequest)?).await?.boxed_local())
    }

    fn request(&self) -> Request {
        let namespace = self.namespace.as_ref().map(|name| format!("/namespaces/{name}")).unwrap_or_default();
        Request::new(format!("{}{namespace}/{}", self.group, self.plural))
    }
}
