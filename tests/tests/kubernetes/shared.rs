//! The cluster that all tests share, and the order in which they get it.

use anyhow::{Context as _, Result};
use overlay_netns_harness::Profile;
use overlay_netns_harness::image::build_programs;
use overlay_netns_harness::kubernetes::{self, API_HOST, Kubernetes, Pod};
use overlay_tests::kubernetes::objects::{DAEMON_SETS, POD_PORT, create_service, pod_template, workload};
use overlay_tests::kubernetes::site::{THREE_NODES, wait_connected};
use overlay_tests::{can_have, can_make_namespaces, lab_name};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::process::Output;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::Instant;

/// The host port of the pods of `who`.
pub(crate) const HOST_PORT: u16 = 18080;
/// The port of the pods of `host`, which are in their node's network.
pub(crate) const NODE_PORT: u16 = 9090;

/// The cluster, with the DaemonSets `who` and `host` and the Service `who`.
pub(crate) struct Shared {
    pub(crate) cluster: Kubernetes,
    /// What `overlayctl kubernetes check` said before the network was installed.
    pub(crate) first_check: Output,
}

impl Shared {
    /// The pods of `who` on n1, n2 and n3.
    pub(crate) fn who(&self) -> Result<[Pod; 3]> {
        self.pods("app=who")
    }

    /// The ready pods with these labels in the namespace `default`, once there are N.
    pub(crate) fn pods<const N: usize>(&self, labels: &str) -> Result<[Pod; N]> {
        self.cluster.wait_for_pods("default", labels, N)?.try_into().ok().context("another number of pods")
    }

    /// The network namespace of a host.
    pub(crate) fn network(&self, host: &str) -> Result<&str> {
        Ok(self.cluster.lab().host(host)?.view().namespace())
    }

    /// The underlay addresses of a host.
    pub(crate) fn underlay(&self, host: &str) -> Result<[IpAddr; 2]> {
        let host = self.cluster.lab().host(host)?;
        Ok([host.underlay_v4().into(), host.underlay_v6().into()])
    }

    /// Runs kubectl with the words of one line.
    pub(crate) fn kubectl(&self, line: &str) -> Result<String> {
        self.cluster.kubectl(&line.split(' ').collect::<Vec<_>>())
    }

    /// Runs overlayctl on a host with the words of one line.
    pub(crate) fn overlayctl(&self, host: &str, line: &str) -> Result<String> {
        self.cluster.lab().ctl_ok(host, &line.split(' ').collect::<Vec<_>>())
    }
}

/// Runs a test when its turn has come. An ERROR line in the log of one of our pods fails it.
pub(crate) fn in_turn(test: impl FnOnce(&Shared) -> Result<()>) {
    static SHARED: OnceLock<Option<Result<Shared, String>>> = OnceLock::new();
    let turn = Turn::queue();
    let shared = SHARED.get_or_init(|| {
        let is_possible = can_make_namespaces("kubernetes") && can_have("kubernetes", kubernetes::provide()).is_some();
        is_possible.then(|| make().map_err(|error| format!("{error:#}")))
    });
    let Some(shared) = shared else { return };
    let shared = shared.as_ref().unwrap_or_else(|error| panic!("the cluster could not be made: {error}"));
    turn.wait();
    let (start, _errors) = (Instant::now(), shared.cluster.lab().logs_on_failure());
    let outcome = test(shared);
    shared.cluster.check_logs();
    println!("took {:.1?}", start.elapsed());
    if let Err(error) = outcome {
        panic!("{error:#}\n{}", shared.cluster.describe());
    }
}

/// A test's place in the queue. The test runner starts tests in the order of their names, but several at a time.
struct Turn(String);

static QUEUE: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());
static QUEUE_CHANGED: Condvar = Condvar::new();

impl Turn {
    fn queue() -> Turn {
        let name = std::thread::current().name().unwrap_or_default().to_owned();
        QUEUE.lock().unwrap_or_else(PoisonError::into_inner).insert(name.clone());
        Turn(name)
    }

    /// Waits until no test with an earlier name is queued and none is running. The empty name stands for the running test.
    fn wait(&self) {
        let queue = QUEUE.lock().unwrap_or_else(PoisonError::into_inner);
        let queue = QUEUE_CHANGED.wait_while(queue, |queue| queue.first() != Some(&self.0));
        queue.unwrap_or_else(PoisonError::into_inner).insert(String::new());
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        QUEUE.lock().unwrap_or_else(PoisonError::into_inner).retain(|name| !name.is_empty() && *name != self.0);
        QUEUE_CHANGED.notify_all();
    }
}

fn make() -> Result<Shared> {
    let binaries = build_programs(Profile::Dev)?;
    let start = Instant::now();
    let cluster = Kubernetes::create(&lab_name("kube"), THREE_NODES, binaries)?;
    cluster.lab().remove_at_exit();
    cluster.load_image()?;
    let first_check = cluster.host(API_HOST).command(&["overlayctl", "kubernetes", "check"])?.output()?;
    println!("Kubernetes runs and has the image after {:.1?}", start.elapsed());
    cluster.apply_manifest()?;
    let api = cluster.api();
    api.create(DAEMON_SETS, &workload(&who_template()))?;
    api.create(DAEMON_SETS, &workload(&host_template()))?;
    create_service(&api, "who", json!({ "selector": { "app": "who" } }))?;
    cluster.wait_ready()?;
    wait_connected(&cluster).with_context(|| cluster.describe())?;
    println!("the pods reach each other after {:.1?}", start.elapsed());
    Ok(Shared { cluster, first_check })
}

/// A pod with a host port and all three kinds of probes.
fn who_template() -> Value {
    let mut template = pod_template("who");
    let container = &mut template["spec"]["containers"][0];
    let port = |protocol: &str| json!({ "containerPort": POD_PORT, "hostPort": HOST_PORT, "protocol": protocol });
    container["ports"] = json!([port("TCP"), port("UDP")]);
    container["startupProbe"] = json!({ "exec": { "command": ["true"] }, "periodSeconds": 1, "timeoutSeconds": 20 });
    container["readinessProbe"] =
        json!({ "httpGet": { "path": "/healthz", "port": POD_PORT }, "periodSeconds": 1, "timeoutSeconds": 2 });
    container["livenessProbe"] = json!({ "tcpSocket": { "port": POD_PORT }, "periodSeconds": 2, "timeoutSeconds": 2 });
    template
}

fn host_template() -> Value {
    let mut template = pod_template("host");
    template["spec"]["hostNetwork"] = json!(true);
    template["spec"]["dnsPolicy"] = json!("ClusterFirstWithHostNet");
    template["spec"]["containers"][0]["command"] = json!(["who", NODE_PORT.to_string()]);
    template
}
