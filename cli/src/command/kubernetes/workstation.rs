//! Commands that concern a node, given on a machine that has only a kubeconfig. They run in the nodes' overlayd pods, or
//! in a controller of the gateway.

mod gateway;
mod locate;
mod overview;

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use overlay_config::Config;
use overlay_control::api::{ApiError, EntryPoint, ExposureReport, Flows, INGRESSES_ELSEWHERE, UnansweredHost};
use overlay_control::codes::{Code, exit};
use serde_json::{Map, json};

use super::installed;
use super::kubectl::Kubectl;
use super::node_listeners;
use super::nodes::{self, OverlayPods};
use super::objects::{NAMESPACE, items, text};
use crate::args::{ClusterAccess, ExposureArgs, FlowWatchArgs, NodeChoice, TraceArgs};
use crate::command::{Context, exposure, flow};
use crate::output::{CliError, CliResult, Output};

const EXPOSURE_TIMEOUT: Duration = Duration::from_secs(90);
/// The options of a [`NodeChoice`].
const OPTIONS: [&str; 3] = ["--node", "--kubeconfig", "--context"];

/// A cluster that has the overlay.
pub(super) struct RemoteCluster {
    kubectl: Kubectl,
    pods: OverlayPods,
    node: Option<String>,
    is_gateway_only: bool,
}

impl RemoteCluster {
    /// The cluster that a command is meant for; `None` if it is for this machine's own daemon. Without an option it is for the
    /// cluster only on a machine that has no trace of a daemon and whose `kubectl` finds our pods.
    pub(super) fn meant_by(context: &Context<'_>, choice: &NodeChoice) -> Result<Option<Self>, CliError> {
        Self::chosen_by(context, &choice.node, &choice.access)
    }

    /// The same for a command that has no `--node`.
    pub(super) fn with_access(context: &Context<'_>, access: &ClusterAccess) -> Result<Option<Self>, CliError> {
        Self::chosen_by(context, &None, access)
    }

    fn chosen_by(
        context: &Context<'_>,
        node: &Option<String>,
        access: &ClusterAccess,
    ) -> Result<Option<Self>, CliError> {
        let open = || {
            let kubectl = Kubectl::new(access);
            let pods = OverlayPods::find(&kubectl)?;
            let is_gateway_only = pods.first_node().is_none() && installed::is_gateway_only(&kubectl);
            Ok::<_, ApiError>(Self { pods, kubectl, node: node.clone(), is_gateway_only })
        };
        if node.is_some() || access.kubeconfig.is_some() || access.context.is_some() {
            return Ok(Some(open()?));
        }
        let is_default = context.socket.as_os_str() == overlay_config::defaults::SOCKET;
        let state = std::fs::read_dir(Config::state_dir_of("", Path::new("")));
        let has_state =
            state.map_or_else(|error| error.kind() != ErrorKind::NotFound, |mut files| files.next().is_some());
        let has_daemon = has_state || context.socket.exists();
        if !is_default || has_daemon || Kubectl::pin(access).is_err() {
            return Ok(None);
        }
        let cluster = open().inspect_err(|error| context.output.remark(&format!("{}: {}", error.what, error.why)));
        Ok(cluster.ok().filter(|cluster| cluster.is_gateway_only || cluster.pods.first_node().is_some()))
    }

    /// Shows the health of all nodes and of the gateway, or the tables of the chosen node.
    pub(super) fn status(&self, output: &mut Output) -> CliResult {
        match &self.node {
            Some(node) => self.run_on(node, &own_args()),
            None => overview::print(output, &self.kubectl, (!self.is_gateway_only).then_some(&self.pods)),
        }
    }

    /// Traces on the node that the packet starts or arrives at. A request from anything but a named pod or Service is for the Gateways.
    pub(super) fn trace(&self, output: &mut Output, trace: &TraceArgs) -> CliResult {
        if trace.to.contains("://") && self.node.is_none() && !trace.from.contains('/') {
            return self.run_at_gateways();
        }
        self.require_network("a trace of packets, or from a pod,")?;

        let mut node = self.node.clone();
        for end in [&trace.from, &trace.to] {
            node = node.map_or_else(|| locate::node_of(&self.kubectl, end), |node| Ok(Some(node)))?;
        }
        let node = node.as_deref().or(self.pods.first_node()).unwrap_or_default();
        output.remark(&format!("asking the node {node}"));
        self.run_on(node, &own_args())
    }

    /// Lists the flows of all nodes, or of the chosen one.
    pub(super) fn flows(&self, output: &mut Output) -> CliResult {
        self.require_network("listing flows")?;
        let mut args = own_args();
        if let Some(node) = &self.node {
            return self.run_on(node, &args);
        }
        args.extend((!output.json).then(|| "--json".to_owned()));
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let answers =
            nodes::ask_all::<Flows>(&self.kubectl, &self.kubectl.get(&["nodes"])?, &self.pods, &args, &Arc::from([]))?;
        let code = if answers.values().all(Result::is_ok) { exit::OK } else { exit::FAILED };
        if output.json {
            let shown = |(node, answer): (String, Result<Flows, String>)| {
                (node, answer.map_or_else(|why| json!({ "unanswered": why }), |flows| json!(flows)))
            };
            output.object(
                "kubernetes-flows",
                &json!({ "nodes": answers.into_iter().map(shown).collect::<Map<_, _>>() }),
            )?;
            return Ok(code);
        }
        for (node, answer) in answers {
            match answer {
                Ok(flows) if flows.flows.is_empty() => output.note(&format!("on {node}: no flows"))?,
                Ok(flows) => output.line(&format!("on {node}")).and_then(|()| flow::print(output, &flows))?,
                Err(why) => output.line(&format!("{node} did not answer: {why}"))?,
            }
        }
        Ok(code)
    }

    /// Watches the chosen node, or all of them from the issuer's node, which has the right to.
    pub(super) fn watch(&self, watch: &FlowWatchArgs) -> CliResult {
        self.require_network("watching flows")?;
        let mut args = own_args();
        if let Some(node) = &self.node {
            args.extend((watch.host.is_empty() && !watch.local).then(|| "--local".to_owned()));
            return self.run_on(node, &args);
        }
        self.run_on(&self.watching_node()?, &args)
    }

    /// Lists the entry points that the nodes know, and those of Ingresses and Gateways.
    pub(super) fn exposure(&self, output: &mut Output, args: &ExposureArgs) -> CliResult {
        let mut all = ExposureReport::default();
        if args.from.is_some() {
            self.require_network("listing what a source reaches")?;
        }

        if !self.is_gateway_only {
            let node = self.watching_node()?;
            let mut command = vec!["--json", "exposure"];
            command.extend(args.from.iter().flat_map(|from| ["--from", from]));
            let answer = self.pods.command(&node, &command).and_then(|command| self.ask_exposure(&command));
            all = answer.map_err(|why| {
                let next = format!("see `kubectl -n {NAMESPACE} get pods -o wide`");
                ApiError::new(Code::Io, format!("the node {node} has not answered"), why, next)
            })?;
            all.notes.retain(|note| note != INGRESSES_ELSEWHERE || args.from.is_some());
            if args.from.is_none() {
                all.ways.extend(node_listeners::entry_points(&self.kubectl)?);
            }
        }

        let controller = gateway::pod_to_ask(&self.kubectl);
        let has_gateway = !controller.as_ref().is_err_and(|error| error.code == Code::NotFound.name());
        if has_gateway && args.from.is_none() {
            let answer = controller.map_err(|error| error.why).and_then(|pod| {
                let exec = ["exec", "--namespace", NAMESPACE, &pod, "--"];
                self.ask_exposure(&[&exec[..], &["overlayctl", "kubernetes", "exposure-here"]].concat())
            });
            match answer {
                Ok(of_gateways) => {
                    all.ways.extend(of_gateways.ways);
                    all.notes.extend(of_gateways.notes);
                }
                Err(why) => all.unanswered.push(UnansweredHost { host: "Ingresses and Gateways".to_owned(), why }),
            }
        }
        all.ways = EntryPoint::joined(all.ways);
        exposure::print(output, all)
    }

    /// An incomplete list comes with an exit code, so only the output counts.
    fn ask_exposure(&self, command: &[&str]) -> Result<ExposureReport, String> {
        let ran = self.kubectl.output_within(command, &Arc::from([]), EXPOSURE_TIMEOUT);
        let (printed, failure) = ran.map_err(|error| error.why)?;
        serde_json::from_slice(&printed)
            .map_err(|error| failure.map_or(error.to_string(), |stderr| nodes::reason(&stderr)))
    }

    /// The node that may ask the others.
    fn watching_node(&self) -> Result<String, ApiError> {
        let selectors = ["--selector=app=overlay-issuer", "--field-selector=status.phase=Running"];
        let issuers = self.kubectl.get(&[&["pods", "--namespace", NAMESPACE], &selectors[..]].concat())?;
        let node = items(&issuers).first().map(|pod| text(&pod["spec"]["nodeName"]));
        Ok(node.or(self.pods.first_node()).unwrap_or_default().to_owned())
    }

    /// Runs the command in the pod of the controller of the Gateways.
    pub(super) fn run_at_gateways(&self) -> CliResult {
        let controller = gateway::pod_to_ask(&self.kubectl)?;
        let (start, own) = (["exec", "--namespace", NAMESPACE, &controller, "--", "overlayctl"], own_args());
        let args: Vec<&str> = start.into_iter().chain(own.iter().map(String::as_str)).collect();
        Ok(self.kubectl.pass_through(&args)?)
    }

    /// The answer to `top --mesh` and `tap --mesh` on a machine that is not a node.
    pub(super) fn mesh_is_by_node(&self) -> CliResult {
        self.require_network("the mesh")?;
        let next =
            format!("run it in the overlayd pod of the client's node, with `kubectl -n {NAMESPACE} exec POD --`");
        Err(ApiError::new(Code::Usage, "the mesh's requests cannot be shown here", "each node counts its own", next)
            .into())
    }

    fn require_network(&self, command: &str) -> Result<(), ApiError> {
        if self.is_gateway_only { Err(installed::needs_network(command)) } else { Ok(()) }
    }

    fn run_on(&self, node: &str, args: &[String]) -> CliResult {
        self.require_network("asking a node")?;
        let args: Vec<&str> = args.iter().map(String::as_str).collect();
        let command = self.pods.command(node, &args).map_err(|why| {
            let next = format!("see `kubectl -n {NAMESPACE} get pods -o wide`, or choose another node with --node");
            ApiError::new(Code::NotFound, format!("the node `{node}` cannot be queried"), why, next)
        })?;
        Ok(self.kubectl.pass_through(&command)?)
    }
}

/// This program's arguments, for the same program on a node.
fn own_args() -> Vec<String> {
    without_options(std::env::args_os().skip(1).map(|word| word.to_string_lossy().into_owned()))
}

fn without_options(mut args: impl Iterator<Item = String>) -> Vec<String> {
    let mut kept = Vec::new();
    while let Some(word) = args.next() {
        if OPTIONS.contains(&word.as_str()) {
            args.next();
        } else if !word.split_once('=').is_some_and(|(option, _)| OPTIONS.contains(&option)) {
            kept.push(word);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_that_choose_the_node_are_not_passed_on() {
        let args = "-j trace --context=a=b shop/web --kubeconfig /k shop/db --port=80 --node n1".split(' ');
        assert_eq!(without_options(args.map(str::to_owned)).join(" "), "-j trace shop/web shop/db --port=80");
    }
}
