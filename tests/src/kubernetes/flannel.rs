//! A cluster with flannel and kube-proxy moves to the overlay under traffic, by the commands of the guide. A first attempt is
//! abandoned, and in the second one node goes back on the way.

mod traffic;

use anyhow::{Context as _, Result, ensure};
use overlay_netns_harness::kubernetes::{KubeProxy, Kubernetes, Spec};
use std::time::Instant;

use self::traffic::Traffic;
use super::guide::{FROM_FLANNEL, Line, block, lines};
use super::rollout::figures;
use super::site::{THREE_NODES, eventually, status, wait_for_problem, wait_healthy};
use crate::figures::{Bound, Figure, Run};
use crate::lab_name;
use crate::page::Block;

/// Prints whatever a node has of flannel, and the copy of our list that was needed beside it.
const LEFT_ON_NODE: &str = "{ ip address; ip route show table all; ip -6 route show table all; nft list ruleset; cat /proc/[0-9]*/comm; \
    find /etc/cni /opt/cni /var/lib/cni/networks /run -maxdepth 2; } 2>/dev/null | grep -i -e flannel -e cni0 -e cbr0 -e throw -e 00-overlay || :";
/// The kinds of object that flannel makes or changes.
const KINDS: &str = "nodes,namespaces,daemonsets,clusterroles,clusterrolebindings";

pub(super) fn run(run: &Run) -> Result<Vec<Figure>> {
    let spec = Spec { kube_proxy: KubeProxy::Iptables, ..THREE_NODES };
    let cluster = Kubernetes::create(&lab_name("kflan"), spec, run.binaries.clone())?;
    cluster.spread_dns()?;
    cluster.install_flannel()?;
    cluster.load_image()?;
    let mut traffic = Traffic::start(&cluster)?;
    traffic.check(&["n1", "n2", "n3"])?;
    let prepare =
        lines(FROM_FLANNEL, "kubectl label nodes --all node-restriction.kubernetes.io/overlay-flannel=pending")?;
    let forward = [lines(FROM_FLANNEL, "kubectl taint node")?, lines(FROM_FLANNEL, "kubectl uncordon")?].concat();
    let back = lines(FROM_FLANNEL, "kubectl drain")?;
    for block in [&prepare, &forward, &back] {
        traffic.during(Some("n1"), || follow(&cluster, block, "n1"))?;
    }
    traffic.during(None, || abandon(&cluster))?;
    traffic.check(&["n1", "n2", "n3"])?;
    let start = Instant::now();

    traffic.during(None, || follow(&cluster, &prepare, ""))?;
    let steps: [(&[Line], &str, &[&str]); 5] = [
        (&forward, "n1", &["n2", "n3"]),
        (&forward, "n2", &["n3"]),
        (&back, "n2", &["n2", "n3"]),
        (&forward, "n3", &["n2"]),
        (&forward, "n2", &[]),
    ];
    for (block, node, unmoved) in steps {
        traffic.during(Some(node), || follow(&cluster, block, node))?;
        traffic.check(unmoved)?;
        let words =
            if unmoved.is_empty() { "not finished".to_owned() } else { format!("on flannel: {}", unmoved.join(", ")) };
        wait_for_problem(&cluster, "n1", &words)?;
        eventually("n1 to mind nothing of flannel", || {
            let mut problems = status(&cluster, "n1")?.problems;
            problems.retain(|problem| !matches!(&*problem.code, "KUBERNETES_MIGRATION" | "MEMBER_DOWN"));
            ensure!(problems.is_empty(), "it shows {problems:#?}");
            Ok(())
        })?;
        eprintln!("{:.0?}: on flannel are {unmoved:?}", start.elapsed());
    }
    ensure!(leftovers(&cluster)?.len() > 10, "the search for leftovers does not find flannel while it is there");

    traffic.during(None, || remove_flannel(&cluster))?;
    let took = start.elapsed();
    traffic.check(&[])?;
    let left = leftovers(&cluster)?;
    left.iter().for_each(|line| eprintln!("left: {line}"));
    let mut all = figures("move", &traffic.requests);
    all.extend(figures("DNS", &traffic.queries).into_iter().take(2));
    all.push(Figure::new("left of flannel", left.len() as f64, "things", Bound::AtMost(0.0)));
    all.push(Figure::new("four moves, one way back and the removal", took.as_secs_f64(), "s", Bound::None));
    Ok(all)
}

/// Runs a block with `NODE` set. The lab stands in for ssh and for a reboot.
fn follow(cluster: &Kubernetes, block: &[Line], node: &str) -> Result<()> {
    const SSH: &str = "ssh $NODE ";
    for line in block {
        let outcome = match line.command().strip_prefix(SSH) {
            Some("sudo reboot") => cluster.node(node).and_then(|node| node.crash().and_then(|()| node.boot())),
            Some(_) => line.with(SSH, "").run_on(cluster, node).map(drop),
            None => line.after(&format!("NODE={node}")).run(cluster).map(drop),
        };
        outcome.with_context(|| cluster.describe())?;
    }
    Ok(())
}

/// Gives the move up once all nodes are back on flannel. Nothing of ours may be left.
fn abandon(cluster: &Kubernetes) -> Result<()> {
    let [remove, unlabel] = block(FROM_FLANNEL, "overlayctl kubernetes remove")?;
    follow(cluster, &[remove.confirmed(), unlabel], "")?;
    let objects = cluster.kubectl(&["get", KINDS, "-A", "--show-labels"])?;
    ensure!(!objects.contains("overlay"), "an object or a label is left:\n{objects}");
    let files =
        cluster.host("n1").run(&["find", "/etc/cni/net.d", "/opt/cni/bin", "/var/lib/overlay", "-mindepth", "1"])?;
    ensure!(!files.contains("overlay"), "n1 is left with\n{files}");
    Ok(())
}

fn remove_flannel(cluster: &Kubernetes) -> Result<()> {
    follow(cluster, &lines(FROM_FLANNEL, "kubectl delete namespace kube-flannel")?, "")?;
    // It has a loop of several lines, so it runs as one script.
    let on_node = Block::find(FROM_FLANNEL, "rm -rf /etc/cni/net.d/10-flannel.conflist")?.lines.join("\n");
    let nodes = cluster.spec().node_names();
    for node in &nodes {
        cluster.host(node).run(&["sh", "-ec", &on_node])?;
    }
    let end = lines(FROM_FLANNEL, "kubectl label nodes --all node-restriction.kubernetes.io/overlay-flannel-")?;
    follow(cluster, &end, "")?;
    wait_healthy(cluster)?;
    eventually("the agents to remove the copies of their lists", || {
        let has_copy = |node: &String| cluster.host(node).on_disk("/etc/cni/net.d/00-overlay.conflist").exists();
        ensure!(!nodes.iter().any(has_copy), "a node has one");
        Ok(())
    })
}

/// The lines about flannel in the cluster's objects and on its nodes. Images stay until the kubelet collects them.
fn leftovers(cluster: &Kubernetes) -> Result<Vec<String>> {
    let objects = cluster.kubectl(&["get", KINDS, "-A", "-o", "yaml"])?;
    // Our own DaemonSet names the label.
    let is_flannels = |line: &&str| {
        line.to_lowercase().contains("flannel")
            && !["localhost/flannel", "/overlay-flannel"].iter().any(|words| line.contains(words))
    };
    let mut left: Vec<String> = objects.lines().filter(is_flannels).map(str::to_owned).collect();
    for node in cluster.spec().node_names() {
        left.extend(
            cluster.host(&node).run(&["sh", "-c", LEFT_ON_NODE])?.lines().map(|line| format!("{node}: {line}")),
        );
    }
    Ok(left)
}
