//! The cluster that all tests share, and the order in which they get it.

use anyhow::{Context as _, Error, Result, ensure};
use overlay_netns_harness::Profile;
use overlay_netns_harness::kubernetes::{self, KUBEADM, Kubernetes, is_ready};
use overlay_packaging::image::build_programs;
use overlay_tests::kubernetes::fixture::{Fixture, wait_for_ways};
use overlay_tests::kubernetes::guide::{KUBERNETES, block};
use overlay_tests::{can_have, can_make_namespaces, lab_name};
use std::collections::BTreeSet;
use std::sync::{Condvar, Mutex, OnceLock, PoisonError};
use std::time::Instant;

/// What `overlayctl kubernetes check` said before the network was installed.
pub(crate) static FIRST_CHECK: OnceLock<String> = OnceLock::new();

/// Runs a test when its turn has come. An ERROR line in the log of one of our pods fails it.
pub(crate) fn in_turn(test: impl FnOnce(&Fixture) -> Result<()>) {
    static PROGRAMS: OnceLock<Result<(), String>> = OnceLock::new();
    static SHARED: OnceLock<Result<Fixture, String>> = OnceLock::new();
    let turn = Turn::queue();
    let provided =
        || PROGRAMS.get_or_init(|| kubernetes::provide(KUBEADM).map(drop).map_err(|error| format!("{error:#}")));
    if !can_make_namespaces("kubernetes") || can_have("kubernetes", provided().clone().map_err(Error::msg)).is_none() {
        return;
    }
    let shared = SHARED.get_or_init(|| make().map_err(|error| format!("{error:#}")));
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

fn make() -> Result<Fixture> {
    let binaries = build_programs(Profile::Dev)?;
    let start = Instant::now();
    let cluster = Kubernetes::create(&lab_name("kube"), KUBEADM, binaries)?;
    cluster.lab().remove_at_exit();
    cluster.load_image()?;
    println!("Kubernetes runs and has the image after {:.1?}", start.elapsed());
    let [check, _, wait] = block(KUBERNETES, "overlayctl kubernetes check")?;
    let [apply] = block(KUBERNETES, "kubectl apply -f dist/kubernetes/overlayd.yaml")?;
    let first_check = check.run(&cluster)?;
    FIRST_CHECK.get_or_init(|| first_check);
    apply.run(&cluster)?;
    wait.run(&cluster).with_context(|| cluster.describe())?;
    ensure!(cluster.api().list("/api/v1/nodes")?.iter().all(is_ready), "the guide goes on before the nodes are Ready");
    let fixture = Fixture::new(cluster)?;
    wait_for_ways(&fixture.cluster_ip_ways("n1")?)?;
    println!("the pods reach each other after {:.1?}", start.elapsed());
    Ok(fixture)
}
