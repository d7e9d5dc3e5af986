//! Two controllers on loopback, with an API server in memory for their Secret, their Lease and the proxies' tokens.

use std::convert::Infallible;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use hyper::Method;
use kube::client::Body;
use kube::{Api, Client};
use overlay_control::api::{GATEWAY_CONTROLLER, GatewayProxyReport, GatewayUpdate};
use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, LocalSet, spawn_local};
use tokio::time::{sleep, timeout};
use tokio_rustls::client::TlsStream;

use super::*;
use crate::admission::tls::{receive, send};
use crate::events::EventRecorder;
use crate::gateway::identity::{ControllerIdentity, ControllerPod};
use crate::gateway::lease::LeaseCandidate;
use crate::gateway::peers::ControllerPeers;
use crate::gateway::role::{ControllerRole, Feeder};
use crate::gateway::state::GatewayController;
use crate::gateway::{serve_and_campaign, translate_on_change};
use crate::problems::ProblemRegistry;
use crate::watch::ApiWatcher;

const PROXIES: &str = "infra/edge-overlay";
/// Less than the duration of the Lease, so no test passes by its expiry.
const PATIENCE: Duration = Duration::from_secs(10);

fn api_server() -> Client {
    let secret = json!({ "metadata": { "name": GATEWAY_CONTROLLER, "resourceVersion": "1" } });
    let objects = Arc::new(Mutex::new(BTreeMap::from([("secrets", secret), ("leases", Value::Null)])));
    let service = tower::service_fn(move |request: hyper::Request<Body>| {
        let objects = Arc::clone(&objects);
        async move {
            let (head, body) = request.into_parts();
            let sent = serde_json::from_slice(&body.collect_bytes().await.unwrap()).unwrap_or_default();
            let response = match objects.lock().iter_mut().find(|(plural, _)| head.uri.path().contains(**plural)) {
                Some((_, stored)) => read_or_write(stored, &head.method, sent),
                None => review(&sent),
            };
            let head = hyper::Response::builder().status(response["code"].as_u64().unwrap_or(200) as u16);
            Ok::<_, Infallible>(head.body(Body::from(response.to_string().into_bytes())).unwrap())
        }
    });
    Client::new(service, "overlay-system")
}

fn read_or_write(stored: &mut Value, method: &Method, mut sent: Value) -> Value {
    let version = stored.pointer("/metadata/resourceVersion").and_then(Value::as_str);
    if method != Method::GET {
        if sent["metadata"]["resourceVersion"].as_str() != version {
            return json!({ "status": "Failure", "code": 409, "reason": "Conflict" });
        }
        sent["metadata"]["resourceVersion"] = format!("{}1", version.unwrap_or_default()).into();
        *stored = sent;
    }
    if stored.is_null() { json!({ "status": "Failure", "code": 404, "reason": "NotFound" }) } else { stored.clone() }
}

fn review(sent: &Value) -> Value {
    let token = sent["spec"]["token"].as_str().unwrap_or_default();
    let (account, uid) = match token {
        "neighbour" => ("infra:default", "neighbour"),
        "namesake" => ("infra:edge-overlay", "namesake"),
        _ => ("infra:edge-overlay", "account"),
    };
    let user = json!({ "username": format!("system:serviceaccount:{account}"), "uid": uid });
    let is_valid = matches!(token, "valid" | "neighbour" | "namesake");
    json!({ "spec": {}, "status": { "authenticated": is_valid, "audiences": [GATEWAY_CONTROLLER], "user": user } })
}

struct Running {
    peers: ControllerPeers,
    pod: Rc<ControllerPod>,
    watcher: ApiWatcher,
    task: JoinHandle<Infallible>,
}

impl Running {
    async fn start(name: &str, client: &Client, mut cluster: Cluster) -> Self {
        let account = json!({ "metadata": { "namespace": "infra", "name": "edge-overlay", "uid": "account" } });
        cluster.tell(Kind::ServiceAccount, CollectionEvent::Apply(serde_json::from_value(account).unwrap()));
        cluster.state.role = ControllerRole::new(name.to_owned(), 2);

        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let pod =
            Rc::new(ControllerPod { name: name.to_owned(), address: listener.local_addr().unwrap(), replicas: 2 });
        let controller = GatewayController::new(cluster.settings, cluster.state);
        let identity = Rc::new(ControllerIdentity::provide(&Api::default_namespaced(client.clone())).await);
        let peers = ControllerPeers { controller: controller.clone(), identity, address: pod.address };
        let feed = feed::ProxyFeed { controller, client: client.clone(), events: EventRecorder::new(name, "node").0 };
        let watcher = ApiWatcher::new(client.clone(), ProblemRegistry::default());

        let run = async move |peers: ControllerPeers, pod: Rc<ControllerPod>, watcher: ApiWatcher| {
            let candidate = LeaseCandidate { controller: &peers.controller, watcher: &watcher, pod: &pod };
            tokio::select! {
                never = serve_and_campaign(feed, &peers, &candidate, listener) => never,
                never = translate_on_change(&peers.controller) => never,
            }
        };
        Self { task: spawn_local(run(peers.clone(), Rc::clone(&pod), watcher.clone())), peers, pod, watcher }
    }

    async fn until(&self, holds: impl Fn(&ControllerState) -> bool) {
        let polling = async {
            while !holds(&self.peers.controller.state.borrow()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        timeout(PATIENCE, polling).await.expect("the condition holds in time");
    }

    async fn greet(&self, hello: Value) -> io::Result<(TlsStream<TcpStream>, GatewayUpdate)> {
        let stream = TcpStream::connect(self.pod.address).await?;
        let mut stream = self.peers.identity.connector.connect(GATEWAY_CONTROLLER.try_into().unwrap(), stream).await?;
        send(&mut stream, &hello).await?;
        let update = receive(&mut stream).await?;
        Ok((stream, update))
    }

    /// Connects a proxy that acknowledges updates until its session ends.
    async fn connect_proxy(&self) {
        let (mut stream, _) = self.greet(json!({ "token": "valid" })).await.unwrap();
        spawn_local(async move {
            while send(&mut stream, &GatewayProxyReport::default()).await.is_ok()
                && receive::<GatewayUpdate>(&mut stream).await.is_ok()
            {}
        });
    }

    fn see_change(&self, version: &str) {
        let object: RawObject = serde_json::from_value(json!({ "metadata": { "resourceVersion": version } })).unwrap();
        self.peers.controller.change_role(|role| role.progress.handle_event("any", &CollectionEvent::Apply(object)));
    }
}

async fn with_pair(first: Cluster, second: Cluster, test: impl AsyncFnOnce(Running, Running)) {
    let all = async {
        let client = api_server();
        let leader = Running::start("first", &client, first).await;
        leader.until(|state| state.is_leader).await;
        let standby = Running::start("second", &client, second).await;
        standby.until(|state| state.role.named_feeder.is_some()).await;
        test(leader, standby).await;
    };
    LocalSet::new().run_until(all).await;
}

fn acknowledgements(state: &ControllerState) -> usize {
    state.sessions.values().flat_map(BTreeMap::values).filter(|revision| **revision == state.revision).count()
}

#[tokio::test]
async fn controllers_that_start_together_get_the_same_keys() {
    let secrets = Api::default_namespaced(api_server());
    let (first, second) = tokio::join!(ControllerIdentity::provide(&secrets), ControllerIdentity::provide(&secrets));
    assert_eq!(first.certificate, second.certificate);
    assert_eq!(first.fallback.chain, second.fallback.chain);
}

#[tokio::test]
async fn all_proxies_are_with_the_leader_until_it_lags() {
    with_pair(Cluster::new(), Cluster::new(), async |leader, standby| {
        for _ in 0..3 {
            leader.connect_proxy().await;
            standby.connect_proxy().await;
        }
        leader.until(|state| acknowledgements(state) == 6).await;

        leader.see_change("1");
        standby.see_change("2");
        leader.until(|state| state.sessions.is_empty()).await;
        standby.until(|state| state.role.named_feeder == Some(Feeder::Here)).await;
        leader.connect_proxy().await;
        standby.until(|state| acknowledgements(state) == 1).await;

        standby.until(|state| state.is_leader).await;
        leader.until(|state| state.role.named_feeder == Some(Feeder::Peer(standby.pod.address))).await;
        standby.until(|state| acknowledgements(state) == 1).await;
    })
    .await;
}

#[tokio::test]
async fn both_controllers_allow_for_the_slower_one() {
    with_pair(Cluster::new(), Cluster::new(), async |leader, standby| {
        for (slower, other, seconds) in [(&leader, &standby, 2), (&standby, &leader, 4)] {
            let duration = Duration::from_secs(seconds);
            slower.peers.controller.handle_translation(duration);
            other.until(|state| state.role.silence.limit(Instant::now()) > duration * 3).await;
        }
    })
    .await;
}

#[tokio::test]
async fn slow_api_server_still_gives_a_leader() {
    let server = api_server();
    let slow = tower::service_fn(move |request: hyper::Request<Body>| {
        let server = server.clone();
        async move {
            if request.uri().path().contains("leases") {
                sleep(Duration::from_millis(2600)).await;
            }
            server.send(request).await
        }
    });

    let test = async {
        let only = Running::start("first", &Client::new(slow, "overlay-system"), Cluster::new()).await;
        only.until(|state| state.is_leader).await;
    };
    LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn stopped_leader_hands_the_lease_over() {
    with_pair(Cluster::new(), Cluster::new(), async |leader, standby| {
        leader.task.abort();
        LeaseCandidate { controller: &leader.peers.controller, watcher: &leader.watcher, pod: &leader.pod }
            .resign()
            .await;
        standby.until(|state| state.is_leader).await;
    })
    .await;
}

#[tokio::test]
async fn relay_needs_both_the_proof_and_a_valid_token() {
    with_pair(Cluster::new(), Cluster::new(), async |leader, standby| {
        let relayed = |proof: &str| json!({ "proof": proof, "purpose": { "proxy": { "token": "valid" } } });
        assert!(leader.greet(relayed(&standby.peers.identity.proof)).await.is_ok());
        assert!(leader.greet(relayed("guessed")).await.is_err());

        let (_, update) = standby.greet(json!({ "token": "forged" })).await.unwrap();
        assert!(update.refusal.is_some() && update.listeners.is_none());
    })
    .await;
}

#[tokio::test]
async fn valid_token_of_another_account_gets_no_keys_directly_or_by_relay() {
    let mut cluster = Cluster::new();
    let neighbour = json!({ "metadata": { "namespace": "infra", "name": "default", "uid": "neighbour" } });
    cluster.tell(Kind::ServiceAccount, CollectionEvent::Apply(serde_json::from_value(neighbour).unwrap()));

    with_pair(cluster, Cluster::new(), async |leader, standby| {
        for controller in [&leader, &standby] {
            for token in ["neighbour", "namesake"] {
                let (_, update) = controller.greet(json!({ "token": token })).await.unwrap();
                assert!(update.listeners.is_none(), "{token}");
                assert!(update.refusal.unwrap().contains("is not that of a Gateway's proxies"), "{token}");
            }

            let (_, update) = controller.greet(json!({ "token": "valid" })).await.unwrap();
            assert!(update.refusal.is_none() && update.listeners.is_some());
        }
    })
    .await;
}

#[tokio::test]
async fn standby_with_another_history_gives_hosts_to_the_same_namespace() {
    let after = |changes: &[(&str, &str)]| {
        let mut cluster = Cluster::new();
        for (name, host) in changes {
            let backend = json!({ "service": { "name": "web", "port": { "number": 80 } } });
            let rule = json!({ "host": host, "http": { "paths": [{ "path": "/", "pathType": "Prefix", "backend": backend }] } });
            cluster.put(Kind::Ingress, name, json!({ "ingressClassName": "overlay", "rules": [rule] }));
            cluster.put(Kind::HttpRoute, name, route(host, "web"));
        }
        cluster
    };
    let serves_holder = |state: &ControllerState| {
        let has_its_pool = |proxies| state.published[&key(proxies)].instances.keys().all(|pool| pool.starts_with("a/"));
        [PROXIES, "overlay-system/overlay-ingress"].map(has_its_pool)
    };

    let witness = after(&[("b/old", "old.test"), ("a/shop", "shop.test"), ("b/old", "shop.test")]);
    let newcomer = after(&[("b/old", "shop.test"), ("a/shop", "shop.test")]);
    assert_eq!(serves_holder(&newcomer.state), [false; 2]);
    with_pair(witness, newcomer, async |_, standby| standby.until(|state| serves_holder(state) == [true; 2]).await)
        .await;
}

#[test]
fn status_waits_for_ready_proxies_that_an_unlinked_standby_may_feed() {
    for (controllers, ready, waits) in [(2, 1, true), (2, 0, false), (1, 1, false)] {
        let mut cluster = Cluster::new();
        cluster.state.role = ControllerRole::new("first".to_owned(), controllers);
        let deployment = json!({ "spec": { "replicas": 1 }, "status": { "readyReplicas": ready } });
        cluster.put_whole(Kind::Deployment, PROXIES, deployment);
        assert_eq!(cluster.status(Kind::Gateway, "infra/edge").is_none(), waits);
    }
}

#[test]
fn status_waits_for_a_proxy_that_changes_controllers() {
    let mut cluster = Cluster::new();
    assert!(cluster.status(Kind::Gateway, "infra/edge").is_some());
    cluster.state.reconnecting.insert(key(PROXIES), Instant::now());
    assert_eq!(cluster.status(Kind::Gateway, "infra/edge"), None);
}
