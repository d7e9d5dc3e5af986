//! A real Kubernetes cluster in namespaces: etcd, the control plane, and a kubelet and containerd on each node.
//!
//! It is a [`Lab`] with the hosts n1, n2, …, [`API_HOST`] and [`OUTSIDE_HOST`], so links are cut, daemons are asked and
//! everything is removed as in any lab. kubeadm makes it, with the API server on n1. Or the control plane is on a host of its own,
//! so that it can fail alone; n1 then only carries the label of a control plane node.

mod api;
mod bridge;
mod control_plane;
mod flannel;
mod gateway;
mod guest;
mod host;
mod images;
mod kubeadm;
mod node;
mod pods;
mod programs;
mod spec;

use anyhow::{Context as _, Result, bail, ensure};
use overlay_packaging::binaries::{Binaries, workspace};
use overlay_packaging::image::{OVERLAYD_IMAGE, overlayd_image};
use overlay_packaging::process::feed;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::fs;
use std::net::IpAddr;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use crate::command::ip_batch;
use crate::lab::Lab;
use crate::spec::{HostSpec, Topology};
use crate::state::PREFIX;
use crate::wait::wait_slowly;
pub use api::{Api, is_ready};
pub use control_plane::ControlPlane;
pub use gateway::{Channel, GATEWAY_CLIENT, GatewaySuite, Profiles};
pub use guest::GUEST_NODE;
pub use host::Host;
pub use images::{TOOLS_IMAGE, coredns_program, who_program};
pub use node::Node;
pub use pods::Pod;
pub use programs::{REFERENCE_PLUGINS, helm, provide};
pub use spec::{
    API_HOST, DNS_ADDRESS, Families, KUBEADM, KubeProxy, NAMESPACE, OUTSIDE_HOST, POD_RANGES, SERVICE_RANGES, Spec,
};

/// The label of the nodes that the issuer may run on.
pub const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The chart's directory in the source tree.
pub const CHART: &str = "dist/kubernetes/chart";
/// How long nodes and pods may take to be ready on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(180);
/// Each node takes about 150 MB, and a tenth of a processor while it starts pods.
const MAX_NODES: usize = 20;
const STATE_FILE: &str = "kubernetes.json";

/// The saved state from which a later process opens the cluster.
#[derive(Debug, Serialize, Deserialize)]
struct State {
    spec: Spec,
    /// The directory with the hosts' disks.
    disks: PathBuf,
    /// The value of `PATH` on the hosts.
    search_path: String,
}

/// A running cluster. It is removed with its lab.
#[derive(Debug)]
pub struct Kubernetes {
    lab: Lab,
    state: State,
    logs: Mutex<pods::PodLogs>,
}

impl Kubernetes {
    /// Makes a cluster without a network plugin. Its nodes are registered, have their podCIDRs, and are not Ready.
    pub fn create(name: &str, spec: Spec, binaries: Binaries) -> Result<Kubernetes> {
        ensure!((1..=MAX_NODES).contains(&spec.nodes), "a cluster has 1 to {MAX_NODES} nodes");
        ensure!(spec.control_planes <= spec.nodes, "the control plane cannot have more nodes than the cluster");
        let mut directories = provide(spec)?;
        directories.push(std::path::absolute(binaries.path(""))?);
        directories
            .extend(["/usr/local/sbin", "/usr/local/bin", "/usr/sbin", "/usr/bin", "/sbin", "/bin"].map(PathBuf::from));
        let search_path = std::env::join_paths(directories)?.to_string_lossy().into_owned();
        let names = spec.node_names().into_iter().chain([API_HOST, OUTSIDE_HOST].map(str::to_owned));
        let hosts: Vec<HostSpec> = names.map(|name| HostSpec::named(&name)).collect();
        let lab = Lab::create(name, Topology::Routed, &hosts, binaries)?;
        // With this prefix it is removed with the lab.
        let disks = std::env::temp_dir().join(format!("{PREFIX}{name}-disks"));
        fs::DirBuilder::new().mode(0o700).create(&disks).with_context(|| format!("making {}", disks.display()))?;
        let state = State { spec, disks, search_path };
        fs::write(lab.directory().join(STATE_FILE), serde_json::to_string_pretty(&state)?)?;
        let cluster = Kubernetes { lab, state, logs: Mutex::default() };
        cluster.start()?;
        Ok(cluster)
    }

    /// Opens a cluster that another process made. Dropping it removes nothing.
    pub fn open(name: &str, binaries: Binaries) -> Result<Kubernetes> {
        let missing = || format!("there is no Kubernetes cluster {name}; `cargo lab kubernetes up` makes one");
        let lab = Lab::open(name, binaries).ok().with_context(missing)?;
        let state = fs::read_to_string(lab.directory().join(STATE_FILE)).ok().with_context(missing)?;
        Ok(Kubernetes { lab, state: serde_json::from_str(&state)?, logs: Mutex::default() })
    }

    /// Lets the cluster outlive this value and this process.
    pub fn keep(self) -> Result<()> {
        self.lab.keep()
    }

    fn start(&self) -> Result<()> {
        let (control_plane, archives) = (self.control_plane()?, images::LabImages::provide()?);
        control_plane.prepare()?;
        std::thread::scope(|scope| {
            let nodes = scope.spawn(|| {
                self.on_all_nodes(|node| {
                    node.install(&control_plane)?;
                    node.power_on()?;
                    archives.for_node(node.host.name()).try_for_each(|archive| node.import(&archive))
                })
            });
            control_plane.start().and(nodes.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })?;
        self.on_all_nodes(|node| node.start())?;
        if self.spec().control_planes == 0 {
            self.on_all_nodes(|node| node.enrol(&control_plane))?;
        } else {
            control_plane.admit(&self.host("n1"))?;
            self.on_all_nodes(|node| if node.host.name() == "n1" { Ok(()) } else { control_plane.admit(&node.host) })?;
        }
        self.apply(include_str!("addons.yaml"))?;
        for name in self.spec().node_names() {
            self.wait_registered(&name)?;
        }
        let labels =
            json!({ CONTROL_PLANE_LABEL: "", "node.kubernetes.io/exclude-from-external-load-balancers": null });
        self.api().patch("/api/v1/nodes/n1", &json!({ "metadata": { "labels": labels } }))?;
        // No pod is admitted before its service account exists.
        let account = || self.api().get("/api/v1/namespaces/default/serviceaccounts/default").ok();
        wait_slowly("the default service account", READY_TIMEOUT, account)?;
        Ok(())
    }

    /// Builds our image from the lab's programs and imports it on every node.
    pub fn load_image(&self) -> Result<()> {
        let archive = image_archive(&self.lab.binaries)?;
        overlayd_image(&self.lab.binaries, OVERLAYD_IMAGE, &archive)?;
        self.on_all_nodes(|node| node.import(&archive))
    }

    /// Like [`Kubernetes::load_image`], with the programs of an older release and another name.
    pub fn load_older_image(&self, programs: &Binaries, name: &str) -> Result<()> {
        let archive = image_archive(programs)?;
        overlayd_image(programs, name, &archive)?;
        self.on_all_nodes(|node| node.import(&archive))
    }

    /// Applies our manifest, without waiting for anything.
    pub fn apply_manifest(&self) -> Result<()> {
        let manifest = workspace().join("dist/kubernetes/overlayd.yaml");
        self.kubectl(&["apply", "-f", &manifest.to_string_lossy()]).map(drop)
    }

    /// Installs or upgrades our chart with these values, without waiting for anything.
    pub fn install_chart(&self, values: &Value) -> Result<()> {
        self.install_chart_from(&workspace().join(CHART), values)
    }

    /// Like [`Kubernetes::install_chart`], with the chart in another directory.
    pub fn install_chart_from(&self, chart: &Path, values: &Value) -> Result<()> {
        let words =
            ["helm", "upgrade", "--install", "overlay", &chart.to_string_lossy(), "-n", "kube-system", "-f", "-"];
        feed(&mut self.host(API_HOST).command(&words)?, &values.to_string()).map(drop)
    }

    /// Switches kube-proxy on all nodes as an administrator does. One that runs is stopped, and `kube-proxy --cleanup` removes its
    /// rules. This returns once the rules of the new mode are active.
    pub fn switch_kube_proxy(&self, mode: KubeProxy) -> Result<()> {
        let control_plane = self.control_plane()?;
        self.on_all_nodes(|node| node.switch_kube_proxy(&control_plane, mode))
    }

    /// Makes the underlay deliver packets for these addresses to a host, as a router or a load balancer does.
    pub fn route_to(&self, node: &str, addresses: &[IpAddr]) -> Result<()> {
        let host = self.lab.host(node)?;
        let route = |address: &IpAddr| {
            let via: IpAddr = if address.is_ipv4() { host.underlay_v4().into() } else { host.underlay_v6().into() };
            format!("route replace {address} via {via} dev {node}")
        };
        ip_batch(self.lab.switch().namespace(), &addresses.iter().map(route).collect::<Vec<_>>())
    }

    /// Waits until all nodes, our pods and CoreDNS are ready.
    pub fn wait_ready(&self) -> Result<()> {
        let nodes = self.spec().nodes;
        self.wait_for_pods(NAMESPACE, "app=overlay-issuer", 1)?;
        self.wait_for_pods(NAMESPACE, "app=overlayd", nodes)?;
        let count_ready = || Some(self.api().list("/api/v1/nodes").ok()?.iter().filter(|node| is_ready(node)).count());
        wait_slowly("all nodes to be Ready", READY_TIMEOUT, || (count_ready()? == nodes).then_some(()))
            .with_context(|| self.describe())?;
        self.wait_for_pods("kube-system", "k8s-app=kube-dns", 1).map(drop)
    }

    /// Waits until a Node object exists and has its podCIDRs, and returns them.
    pub fn wait_registered(&self, node: &str) -> Result<Vec<String>> {
        let path = format!("/api/v1/nodes/{node}");
        let ranges = || serde_json::from_value(self.api().get(&path).ok()?["spec"]["podCIDRs"].take()).ok();
        let ranges = wait_slowly(&format!("{node} to register"), READY_TIMEOUT, ranges);
        Ok(ranges.with_context(|| self.host(node).log_tail("kubelet"))?.0)
    }

    /// Waits until exactly this many pods with these labels are ready, and returns them in the order of their nodes.
    pub fn wait_for_pods(&self, namespace: &str, labels: &str, count: usize) -> Result<Vec<Pod>> {
        let ready = || self.ready_pods(namespace, labels).ok().filter(|pods| pods.len() == count);
        let pods = wait_slowly(&format!("{count} ready pods with {labels}"), READY_TIMEOUT, ready);
        Ok(pods.with_context(|| self.describe())?.0)
    }

    /// The ready pods with these labels on running nodes, in the order of their nodes.
    pub fn ready_pods(&self, namespace: &str, labels: &str) -> Result<Vec<Pod>> {
        self.check_logs();
        let objects = self.api().list(&format!("/api/v1/namespaces/{namespace}/pods?labelSelector={labels}"))?;
        let find = |pod| Pod::find(pod, &self.host(pod["spec"]["nodeName"].as_str()?)).ok();
        let mut pods: Vec<Pod> = objects.iter().filter(|pod| is_ready(pod)).filter_map(find).collect();
        pods.sort_by(|one, other| one.node.cmp(&other.node));
        Ok(pods)
    }

    /// Runs `kubectl` as the administrator, and returns what it printed.
    pub fn kubectl(&self, words: &[&str]) -> Result<String> {
        self.host(API_HOST).run(&[&["kubectl"], words].concat())
    }

    /// Applies the objects in a YAML text.
    pub fn apply(&self, yaml: &str) -> Result<()> {
        feed(&mut self.host(API_HOST).command(&["kubectl", "apply", "--validate=false", "-f", "-"])?, yaml).map(drop)
    }

    /// Hands new ERROR lines of our pods to the lab, which fails the test on those that it does not expect.
    pub fn check_logs(&self) {
        let mut logs = self.logs.lock().unwrap_or_else(PoisonError::into_inner);
        self.spec().node_names().iter().for_each(|name| logs.watch(&self.host(name)));
        logs.new_errors().iter().for_each(|(source, line)| self.lab.errors.report(source, line));
    }

    /// The nodes, the pods, the latest warnings and the ends of our pods' logs, for the message of a failure.
    pub fn describe(&self) -> String {
        let show = |line: &str| {
            let words: Vec<&str> = line.split(' ').chain(["--request-timeout=5s"]).collect();
            self.kubectl(&words).unwrap_or_else(|error| format!("{error:#}\n"))
        };
        let warnings = show("get events -A --field-selector type=Warning --sort-by .lastTimestamp");
        let warnings: Vec<&str> = warnings.lines().collect();
        let warnings = warnings[warnings.len().saturating_sub(10)..].join("\n");
        let logs: String = self.spec().node_names().iter().map(|name| pods::log_tails(&self.host(name))).collect();
        format!("{}{warnings}\n{logs}", show("get nodes,pods -A -o wide"))
    }

    /// The lab that the cluster lives in.
    pub fn lab(&self) -> &Lab {
        &self.lab
    }

    /// How the cluster was made.
    pub fn spec(&self) -> Spec {
        self.state.spec
    }

    /// A client of the API server.
    pub fn api(&self) -> Api {
        Api { namespace: self.lab.namespace(API_HOST) }
    }

    /// A node or [`API_HOST`], to run programs on. [`OUTSIDE_HOST`] is a plain host of the lab.
    pub fn host(&self, name: &str) -> Host<'_> {
        Host::new(&self.lab, name, &self.state.disks, &self.state.search_path)
    }

    /// The node with this name.
    pub fn node(&self, name: &str) -> Result<Node<'_>> {
        let spec = self.spec();
        if !spec.node_names().iter().any(|node| node == name) {
            bail!("there is no node {name}; there are {}", spec.node_names().join(", "));
        }
        let underlay = self.lab.host(name)?;
        let addresses = spec.per_family([&underlay.underlay_v4().to_string(), &underlay.underlay_v6().to_string()]);
        Ok(Node { host: self.host(name), addresses, spec })
    }

    /// The control plane.
    pub fn control_plane(&self) -> Result<ControlPlane<'_>> {
        let address = self.lab.host(API_HOST)?.underlay_v4();
        let node = |name: &String| Ok((self.host(name), self.lab.host(name)?.underlay_v4()));
        let nodes =
            self.spec().node_names().iter().take(self.spec().control_planes).map(node).collect::<Result<_>>()?;
        let programs = std::env::split_paths(&self.state.search_path).next().unwrap_or_default();
        Ok(ControlPlane { host: self.host(API_HOST), api: self.api(), address, spec: self.spec(), nodes, programs })
    }

    /// Does something on all nodes at once.
    fn on_all_nodes(&self, work: impl Fn(&Node<'_>) -> Result<()> + Sync) -> Result<()> {
        let (names, work) = (self.spec().node_names(), &work);
        std::thread::scope(|scope| {
            let threads: Vec<_> = names.iter().map(|name| scope.spawn(move || work(&self.node(name)?))).collect();
            threads
                .into_iter()
                .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
        })
    }
}

/// The archive lies beside its programs, where the next cluster finds it unless they have changed.
fn image_archive(programs: &Binaries) -> Result<PathBuf> {
    Ok(std::path::absolute(programs.path("overlayd-image.tar"))?)
}
