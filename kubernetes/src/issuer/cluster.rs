//! The issuer's access to the cluster, which its tasks share: the API, the Nodes, its ConfigMap and its daemon.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::{ConfigMap, Node};
use kube::api::{Patch, PatchParams};
use kube::{Api, Client};
use overlay_control::api::{IssuerMetrics, Problem, ProgramMetrics};
use overlay_control::{ApiError, Code};
use overlay_wire::Prefix;
use parking_lot::Mutex;
use serde_json::json;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;

use crate::admission::node::NodeSummary;
use crate::admission::{CONFIG_MAP, IssuerConfigMap};
use crate::api;
use crate::daemon::DaemonClient;
use crate::events::{self, EventRecorder};
use crate::problems::ProblemRegistry;
use crate::settings::EnvSettings;
use crate::watch::{ApiWatcher, CollectionEvent, ResourceCollection};

/// How long a request to the API server may take. overlayd waits 8 s for a write to the Secret.
const API_TIMEOUT: Duration = Duration::from_secs(5);
/// How many nodes are admitted at a time. Each waits for the writes to the Secret of those before it, and has 20 s.
const ADMISSIONS: usize = 8;

/// The Nodes by name.
pub(super) type NodesByName = Arc<BTreeMap<String, NodeSummary>>;

/// The state that the issuer's tasks share.
pub(super) struct ClusterContext {
    pub(super) settings: EnvSettings,
    pub(super) client: Client,
    pub(super) daemon: DaemonClient,
    pub(super) events: EventRecorder,
    pub(super) problems: ProblemRegistry,
    pub(super) watcher: ApiWatcher,
    /// The metrics that the tasks keep for the Prometheus page.
    pub(super) metrics: Mutex<IssuerMetrics>,
    /// Why no node can be admitted at present.
    pub(super) blocker: Mutex<Option<ApiError>>,
    /// The pod ranges of the state that was lent last.
    pub(super) pod_ranges: Mutex<Vec<Prefix>>,
    /// A permit for each concurrent admission.
    pub(super) admissions: Semaphore,
    /// Notified when a Node or the ledger has changed.
    pub(super) changed: Notify,
    /// `None` until they have been listed completely.
    nodes: watch::Sender<Option<NodesByName>>,
}

impl ClusterContext {
    pub(super) fn new(settings: EnvSettings) -> Result<Self, ApiError> {
        let (client, problems) = (api::connect(&settings)?, ProblemRegistry::default());
        Ok(Self {
            daemon: DaemonClient::new(&settings.socket),
            events: EventRecorder::start(client.clone(), "overlay-issuer", &settings.node_name),
            watcher: ApiWatcher::new(client.clone(), problems.clone()),
            problems,
            metrics: Mutex::default(),
            blocker: Mutex::new(Some(starting())),
            pod_ranges: Mutex::default(),
            admissions: Semaphore::new(ADMISSIONS),
            changed: Notify::new(),
            nodes: watch::Sender::new(None),
            settings,
            client,
        })
    }

    /// Keeps the Nodes up to date, for ever.
    pub(super) async fn watch_nodes(&self) {
        let mut listed = BTreeMap::new();
        let handle = |event: CollectionEvent<Node>| {
            let has_changed = match event {
                CollectionEvent::Init => return listed.clear(),
                CollectionEvent::InitApply(node) => {
                    let node = NodeSummary::of(&node);
                    return drop(listed.insert(node.name.clone(), node));
                }
                CollectionEvent::Bookmark(_) | CollectionEvent::Lost => false,
                CollectionEvent::InitDone(_) => {
                    self.nodes.send_replace(Some(Arc::new(std::mem::take(&mut listed))));
                    true
                }
                CollectionEvent::Apply(node) => self.edit(|nodes| {
                    let node = NodeSummary::of(&node);
                    nodes.insert(node.name.clone(), node.clone()) != Some(node)
                }),
                CollectionEvent::Delete(node) => {
                    self.edit(|nodes| nodes.remove(&NodeSummary::of(&node).name).is_some())
                }
            };
            if has_changed {
                self.changed.notify_one();
            }
        };
        self.watcher.watch_loop("watch Nodes").run(ResourceCollection::of::<Node>(), handle).await;
    }

    pub(super) fn metrics(&self) -> ProgramMetrics {
        let issuer = IssuerMetrics { is_admitting: self.blocker.lock().is_none(), ..self.metrics.lock().clone() };
        ProgramMetrics { problems: self.problems.all().len() as u64, issuer: Some(issuer), ..api::metrics() }
    }

    /// All Nodes as they were last seen.
    pub(super) async fn nodes(&self) -> Result<NodesByName, ApiError> {
        let mut nodes = self.nodes.subscribe();
        let listed = timeout(API_TIMEOUT, nodes.wait_for(Option::is_some)).await;
        listed.ok().and_then(|nodes| nodes.ok()?.clone()).ok_or_else(|| {
            let next = "see `kubectl -n overlay-system logs deployment/overlay-issuer`";
            ApiError::new(Code::NotReady, "the issuer is not ready", "it cannot list the Nodes", next)
        })
    }

    /// Whether a Node was last seen with this address.
    pub(super) fn is_node_address(&self, address: IpAddr) -> bool {
        self.nodes.borrow().as_ref().is_some_and(|nodes| nodes.values().any(|node| node.addresses.contains(&address)))
    }

    /// A Node as it is now.
    pub(super) async fn node(&self, name: &str) -> Result<NodeSummary, ApiError> {
        let node = request("get Nodes", Api::<Node>::all(self.client.clone()).get_opt(name)).await?;
        node.as_ref().map(NodeSummary::of).ok_or_else(|| {
            let next = "restart its kubelet, which creates the Node again";
            ApiError::new(Code::JoinRefused, format!("the Node {name} does not exist"), "it was deleted", next)
        })
    }

    /// Writes the issuer's ConfigMap, unless it has these values already.
    pub(super) async fn publish(&self, published: &IssuerConfigMap) -> Result<(), ApiError> {
        let maps = Api::<ConfigMap>::namespaced(self.client.clone(), &self.settings.namespace);
        let present = request("get the ConfigMap overlay-issuer", maps.get_opt(CONFIG_MAP)).await?;
        let present = present.ok_or_else(|| missing("ConfigMap", CONFIG_MAP))?.data.unwrap_or_default();
        let data = published.emit();
        if data.iter().all(|(key, value)| present.get(key) == Some(value)) {
            return Ok(());
        }
        let (params, patch) = (PatchParams::default(), Patch::Merge(json!({ "data": data })));
        request("patch the ConfigMap overlay-issuer", maps.patch(CONFIG_MAP, &params, &patch)).await.map(drop)
    }

    /// Logs a change and writes it as an event of a Node.
    pub(super) fn note(&self, node: &str, reason: &str, message: &str) {
        tracing::info!(node, "{message}");
        self.events.normal(&events::node(node), reason, message);
    }

    fn edit(&self, change: impl FnOnce(&mut BTreeMap<String, NodeSummary>) -> bool) -> bool {
        self.nodes.send_if_modified(|nodes| nodes.as_mut().is_some_and(|nodes| change(Arc::make_mut(nodes))))
    }
}

/// Awaits a request to the API server for a limited time. `action` completes "cannot …".
pub(super) async fn request<T>(action: &str, call: impl Future<Output = kube::Result<T>>) -> Result<T, ApiError> {
    let Ok(outcome) = timeout(API_TIMEOUT, call).await else {
        let why = format!("the API server did not answer within {} s", API_TIMEOUT.as_secs());
        let next = "see `kubectl get --raw '/readyz?verbose'`; the issuer keeps trying";
        return Err(ApiError::new(Code::Timeout, format!("the issuer cannot {action}"), why, next));
    };
    outcome.map_err(|error| {
        let Problem { what, why, next, .. } = api::problem(action, &error);
        ApiError::new(Code::NotReady, format!("the issuer cannot {action}"), format!("{what}: {why}"), next)
    })
}

/// The error for an object of the manifest that is gone.
pub(super) fn missing(kind: &str, name: &str) -> ApiError {
    let why = format!("the {kind} {name} does not exist");
    ApiError::new(
        Code::NotFound,
        "the issuer cannot start",
        why,
        "restore it from a backup, or run `helm upgrade` or apply overlayd.yaml again",
    )
}

/// Why no node is admitted between two loans.
pub(super) fn starting() -> ApiError {
    let why = "it is handing the authority to the overlayd of its node";
    ApiError::new(Code::NotReady, "the issuer is starting", why, "wait a few seconds")
}
