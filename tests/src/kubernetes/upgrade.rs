//! A cluster is upgraded under load by applying the new manifest, and a machine outside it is upgraded in place.
//!
//! Both begin with the last release. The first run builds its programs.

use anyhow::{Result, ensure};
use overlay_netns_harness::kubernetes::{KUBEADM, Kubernetes, NAMESPACE, OUTSIDE_HOST, Spec};
use overlay_netns_harness::older::{self, LAST_RELEASE};
use overlay_packaging::image::OVERLAYD_IMAGE;
use serde_json::json;
use std::time::Duration;

use super::fixture::{Fixture, wait_for_ways, ways};
use super::load::{Connections, Outcome, under_load_of};
use super::objects::{POD_PORT, SERVICE_PORT};
use super::restarts::{adopt, restarted_pods, wait_rolled_out, ways_to_all_nodes};
use super::rollout::figures;
use super::site::{THREE_NODES, join_outside, status};
use crate::figures::{Figure, Run};
use crate::lab_name;

const OLDER_IMAGE: &str = "localhost/overlayd:older";
/// How long the clients ask before an upgrade begins.
const LEAD_IN: Duration = Duration::from_secs(3);

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let of_machine = older::build(LAST_RELEASE)?;
    let fixture = older_cluster(run, THREE_NODES, |manifest| manifest)?;
    let (cluster, lab) = (&fixture.cluster, fixture.cluster.lab());

    lab.install(OUTSIDE_HOST, of_machine)?;
    let container = join_outside(cluster)?;
    let ([one], machine) = (fixture.pods("app=one")?, fixture.network(OUTSIDE_HOST)?);
    let from_outside = |addresses: &[_], port| {
        let of_container = ways("the machine's container", container.view.namespace(), addresses, port);
        [ways("the machine", machine, addresses, port), of_container].concat()
    };
    let to_pod = from_outside(&one.addresses, POD_PORT);
    let all = [fixture.cluster_ip_ways("n1")?, ways_to_all_nodes(&fixture, "n3")?, to_pod.clone()].concat();
    wait_for_ways(&all)?;

    let members = || -> Result<Vec<_>> {
        ["n1", "n2", "n3", OUTSIDE_HOST].iter().map(|host| Ok(status(cluster, host)?.host.id)).collect()
    };
    let before = members()?;
    ensure_image(cluster, OLDER_IMAGE)?;
    let mut new = Outcome::default();
    let kept = under_load_of(&all, &[Connections::Kept], || {
        new = under_load_of(&all, &[Connections::OnePerRequest], || {
            std::thread::sleep(LEAD_IN);
            cluster.apply_manifest()?;
            wait_rolled_out(cluster)
        })?;
        Ok(())
    })?;
    let of_new = figures("cluster upgraded, new connections", &new);
    ensure_image(cluster, OVERLAYD_IMAGE)?;
    wait_for_ways(&fixture.node_port_ways("n1")?)?;

    let in_place = under_load_of(&to_pod, &[Connections::Kept], || {
        std::thread::sleep(LEAD_IN);
        lab.install(OUTSIDE_HOST, run.binaries.clone())?;
        lab.take_over(OUTSIDE_HOST).map(drop)
    })?;
    wait_for_ways(&from_outside(&fixture.service("one")?, SERVICE_PORT))?;
    ensure!(members()? == before, "a host has become another member");
    let rest = vec![restarted_pods(cluster)?];
    Ok([figures("cluster upgraded, kept connections", &kept), of_new, figures("machine upgraded", &in_place), rest]
        .concat())
}

/// The chart adopts a cluster whose user has changed a setting.
pub(super) fn run_adoption(run: &Run) -> Result<Vec<Figure>> {
    let own_setting = |manifest: String| {
        manifest.replace("    [metrics]", "    [limits]\n    conntrack_entries = 50000\n    [metrics]")
    };
    let fixture = older_cluster(run, KUBEADM, own_setting)?;
    let (cluster, ways) =
        (&fixture.cluster, [fixture.cluster_ip_ways("n1")?, ways_to_all_nodes(&fixture, "n3")?].concat());
    wait_for_ways(&ways)?;
    let member = status(cluster, "n2")?.host.id;
    let kept = under_load_of(&ways, &[Connections::Kept], || {
        std::thread::sleep(LEAD_IN);
        adopt(cluster, &json!({}))
    })?;
    ensure_image(cluster, OVERLAYD_IMAGE)?;
    let after = status(cluster, "n2")?;
    ensure!(
        after.host.id == member && after.flows.limit == 50_000,
        "n2 has lost its identity or its setting: {after:#?}"
    );
    Ok([figures("kept connections", &kept), vec![restarted_pods(cluster)?]].concat())
}

/// A cluster that runs the last release from its manifest, and has our image too.
fn older_cluster(run: &Run, spec: Spec, edit: impl FnOnce(String) -> String) -> Result<Fixture> {
    let programs = older::build_image_programs(LAST_RELEASE)?;
    let cluster = Kubernetes::create(&lab_name("kupgrade"), spec, run.binaries.clone())?;
    cluster.load_older_image(&programs, OLDER_IMAGE)?;
    cluster.load_image()?;
    let manifest = older::file(LAST_RELEASE, "dist/kubernetes/overlayd.yaml")?;
    cluster.apply(&edit(manifest.replace(&format!("localhost/overlayd:{LAST_RELEASE}"), OLDER_IMAGE)))?;
    Fixture::new(cluster)
}

/// Ensures that all pods of our DaemonSet run an image.
fn ensure_image(cluster: &Kubernetes, image: &str) -> Result<()> {
    let pods = cluster.api().list(&format!("/api/v1/namespaces/{NAMESPACE}/pods?labelSelector=app=overlayd"))?;
    let images: Vec<_> = pods.iter().map(|pod| &pod["spec"]["containers"][0]["image"]).collect();
    ensure!(images == [image; 3], "our pods run {images:?} instead of {image}");
    Ok(())
}
