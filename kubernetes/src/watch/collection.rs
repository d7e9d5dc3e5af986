//! The objects that one request asks for, and the requests themselves.
//!
//! A list never names a `resourceVersion`, so the server answers with its latest state, and all pages show the same instant.

use std::time::Duration;

use futures_util::stream::LocalBoxStream;
use futures_util::{StreamExt as _, TryStreamExt as _};
use kube::api::{ListParams, WatchEvent, WatchParams};
use kube::core::Request;
use kube::{Client, Resource};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tokio::time::timeout;

use crate::api::{self, PAGE_OBJECTS, WATCH_S};

/// The annotation of the bookmark that ends a list which is sent as a watch.
const END_OF_LIST: &str = "k8s.io/initial-events-end";
/// How long such a list may pause. A proxy that drops the parameter for it never sends that bookmark.
const STREAM_PAUSE: Duration = Duration::from_secs(10);

/// Objects of one kind.
#[derive(Debug, Clone)]
pub(crate) struct ResourceCollection {
    /// The path of its API group and version.
    group: String,
    plural: String,
    namespace: Option<String>,
    /// The field selector.
    fields: Option<String>,
    /// The label selector.
    labels: Option<String>,
    page_objects: u32,
    is_metadata_only: bool,
}

#[derive(Deserialize)]
struct ListPage<T> {
    metadata: PageMetadata,
    items: Option<Vec<T>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct PageMetadata {
    resource_version: String,
    r#continue: Option<String>,
}

impl ResourceCollection {
    /// All objects with this `apiVersion` and plural.
    pub(crate) fn new(api_version: &str, plural: &str) -> Self {
        let group = format!("/{}/{api_version}", if api_version.contains('/') { "apis" } else { "api" });
        let (namespace, fields, labels) = Default::default();
        Self {
            group,
            plural: plural.to_owned(),
            namespace,
            fields,
            labels,
            page_objects: PAGE_OBJECTS,
            is_metadata_only: false,
        }
    }

    /// All objects of a kind that Kubernetes itself has.
    pub(crate) fn of<K: Resource<DynamicType = ()>>() -> Self {
        Self::new(&K::api_version(&()), &K::plural(&()))
    }

    pub(crate) fn in_namespace(self, name: &str) -> Self {
        Self { namespace: Some(name.to_owned()), ..self }
    }

    pub(crate) fn named(self, name: &str) -> Self {
        self.with_fields(format!("metadata.name={name}"))
    }

    pub(crate) fn with_fields(self, selector: String) -> Self {
        Self { fields: Some(selector), ..self }
    }

    pub(crate) fn with_labels(self, selector: &str) -> Self {
        Self { labels: Some(selector.to_owned()), ..self }
    }

    pub(crate) fn in_pages_of(self, page_objects: u32) -> Self {
        Self { page_objects, ..self }
    }

    pub(crate) fn metadata_only(self) -> Self {
        Self { is_metadata_only: true, ..self }
    }

    /// Hands each object to `take`, and returns the `resourceVersion` of the list.
    pub(crate) async fn list<T: DeserializeOwned>(
        &self,
        client: &Client,
        mut take: impl FnMut(T),
    ) -> kube::Result<String> {
        let mut next = None;
        loop {
            let page: ListPage<T> = self.page(client, next).await?;
            page.items.into_iter().flatten().for_each(&mut take);
            next = page.metadata.r#continue.filter(|token| !token.is_empty());
            if next.is_none() {
                return Ok(page.metadata.resource_version);
            }
        }
    }

    /// The server's latest `resourceVersion`. It reads only one object.
    pub(super) async fn latest_version(self, client: &Client) -> kube::Result<String> {
        let page: ListPage<serde::de::IgnoredAny> = self.metadata_only().in_pages_of(1).page(client, None).await?;
        Ok(page.metadata.resource_version)
    }

    async fn page<T: DeserializeOwned>(
        &self,
        client: &Client,
        continue_token: Option<String>,
    ) -> kube::Result<ListPage<T>> {
        let (field_selector, label_selector) = (self.fields.clone(), self.labels.clone());
        let params = ListParams { field_selector, label_selector, continue_token, ..ListParams::default() };
        let params = params.limit(self.page_objects);
        let request =
            if self.is_metadata_only { self.request().list_metadata(&params) } else { self.request().list(&params) };
        client.request(request.map_err(kube::Error::BuildRequest)?).await
    }

    /// As [`Self::list`], but the server sends the objects one by one from its cache. Returns `None` if it cannot, as by default before
    /// Kubernetes 1.34; `take` may have got some objects then.
    pub(super) async fn stream<T: DeserializeOwned + Clone + 'static>(
        &self,
        client: &Client,
        mut take: impl FnMut(T),
    ) -> kube::Result<Option<String>> {
        let read = async {
            let mut events = self.events::<T>(client, WatchParams::streaming_lists(), "").await?;
            while let Ok(event) = timeout(STREAM_PAUSE, events.try_next()).await {
                match event? {
                    Some(WatchEvent::Added(object)) => take(object),
                    Some(WatchEvent::Bookmark(mark)) if mark.metadata.annotations.contains_key(END_OF_LIST) => {
                        return Ok(Some(mark.metadata.resource_version));
                    }
                    Some(WatchEvent::Bookmark(_)) => {}
                    Some(WatchEvent::Error(status)) => return Err(kube::Error::Api(status)),
                    Some(WatchEvent::Modified(_) | WatchEvent::Deleted(_)) | None => break,
                }
            }
            Ok(None)
        };
        match read.await {
            // It answers 500 if its etcd is too old for this.
            Err(error) if matches!(api::status_code(&error), Some(400 | 422 | 500 | 504)) => Ok(None),
            outcome => outcome,
        }
    }

    /// The changes after a `resourceVersion`, until the server ends the watch.
    pub(super) async fn watch<T: DeserializeOwned + Clone + 'static>(
        &self,
        client: &Client,
        version: &str,
    ) -> kube::Result<LocalBoxStream<'static, kube::Result<WatchEvent<T>>>> {
        self.events(client, WatchParams::default(), version).await
    }

    async fn events<T: DeserializeOwned + Clone + 'static>(
        &self,
        client: &Client,
        params: WatchParams,
        version: &str,
    ) -> kube::Result<LocalBoxStream<'static, kube::Result<WatchEvent<T>>>> {
        let (field_selector, label_selector) = (self.fields.clone(), self.labels.clone());
        let params = WatchParams { field_selector, label_selector, ..params }.timeout(WATCH_S);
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
