//! `overlayctl kubernetes selftest`: real packets between scratch pods on all nodes. The nodes' `trace` explains those that do not arrive.

mod objects;
pub(super) mod pod;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::{ApiError, Finding, FindingStatus, KubernetesStatus, Status, Trace, TraceOutcome};
use overlay_control::codes::Code;
use rand_core::{Rng as _, UnwrapErr};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::pod::{CLOSED_PORT, OPEN_PORT, SelftestResults, SelftestTargets};
use super::installed;
use super::kubectl::Kubectl;
use super::nodes::{self, OverlayPods};
use super::objects::{DAEMON_SET, NAMESPACE, is_linux, items, list, name, some_of, text};
use crate::args::ClusterAccess;
use crate::command::doctor;
use crate::command::selftest::likely_cause;
use crate::output::{CliResult, Output};

/// The failures whose cause is looked for. Each takes a few seconds.
const MAX_EXPLAINED: usize = 10;
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);

pub(super) fn run(output: &mut Output, access: &ClusterAccess, timeout: Duration) -> CliResult {
    let kubectl = Kubectl::new(&Kubectl::pin(access).unwrap_or_else(|_| access.clone()));
    let daemon_set = kubectl.get(&["daemonset", DAEMON_SET, "--namespace", NAMESPACE])?;
    if daemon_set.is_null() && installed::is_gateway_only(&kubectl) {
        return Err(installed::needs_network("the selftest").into());
    }
    if daemon_set.is_null() {
        let why = format!("the namespace {NAMESPACE} has no DaemonSet {DAEMON_SET}");
        return Err(
            ApiError::new(Code::NotFound, "the overlay is not installed", why, "see docs/guide/kubernetes.md").into()
        );
    }
    let name = format!("overlay-selftest-{:06x}", UnwrapErr(SysRng).next_u32() >> 8);
    let selector = format!("--selector=app={name}");
    let removal = kubectl.defer(&["delete", objects::KINDS, "--namespace", NAMESPACE, &selector, "--wait=false"])?;
    kubectl.run_with_input(&["create", "--filename=-"], &objects::all(&name, &daemon_set).to_string())?;
    let mut test = ClusterSelftest {
        daemons: OverlayPods::find(&kubectl)?,
        kubectl,
        addresses: BTreeMap::new(),
        findings: Vec::new(),
        explained: 0,
    };
    let pods = test.await_pods(&selector, timeout)?;
    test.send_packets(&name, &pods)?;
    drop(removal);
    let advice = "`overlayctl kubernetes status` shows the problems of each node";
    doctor::print(output, "kubernetes-selftest", &test.findings, advice)
}

struct ClusterSelftest {
    kubectl: Kubectl,
    daemons: OverlayPods,
    /// The addresses of the scratch pods that are ready, by node.
    addresses: BTreeMap<String, Vec<IpAddr>>,
    findings: Vec<Finding>,
    explained: usize,
}

/// A packet to trace: its destination, its protocol and its size.
type PodPacket = (IpAddr, &'static str, u16);

fn is_ready(pod: &Value) -> bool {
    list(&pod["status"]["conditions"]).iter().any(|it| it["type"] == "Ready" && it["status"] == "True")
}

impl ClusterSelftest {
    fn note(&mut self, check: &str, status: FindingStatus, why: String, fix: Option<String>) {
        self.findings.push(Finding { check: check.to_owned(), status, why, fix, undo: None });
    }

    /// Notes that a check has passed, unless something else was noted for it.
    fn passed(&mut self, check: &str, why: String) {
        if !self.findings.iter().any(|finding| finding.check == check) {
            self.note(check, FindingStatus::Ok, why, None);
        }
    }

    /// Runs `overlayctl` in a node's overlayd pod. The exit code of `trace` is its verdict, so only the output counts.
    fn ask<T: DeserializeOwned>(&self, node: &str, args: &[&str]) -> Result<T, String> {
        let command = self.daemons.command(node, &[&["--json"], args].concat())?;
        let (printed, failure) =
            self.kubectl.output_within(&command, &Arc::from([]), REQUEST_TIMEOUT).map_err(|error| error.why)?;
        serde_json::from_slice(&printed).map_err(|error| failure.unwrap_or_else(|| error.to_string()))
    }

    /// Waits until every node's pod is ready, and notes the nodes on which it is not.
    fn await_pods(&mut self, selector: &str, timeout: Duration) -> Result<Value, ApiError> {
        let (nodes, deadline) = (self.kubectl.get(&["nodes"])?, Instant::now() + timeout);
        let nodes: Vec<&str> = items(&nodes).iter().filter(|node| is_linux(node)).map(name).collect();
        let pods = loop {
            let pods = self.kubectl.get(&["pods", "--namespace", NAMESPACE, selector])?;
            if items(&pods).iter().filter(|pod| is_ready(pod)).count() >= nodes.len() || Instant::now() >= deadline {
                break pods;
            }
            std::thread::sleep(Duration::from_secs(1));
        };
        for node in nodes {
            let pod = items(&pods).iter().find(|pod| pod["spec"]["nodeName"] == node).unwrap_or(&Value::Null);
            if is_ready(pod) {
                let addresses = list(&pod["status"]["podIPs"]).iter().filter_map(|it| text(&it["ip"]).parse().ok());
                self.addresses.insert(node.to_owned(), addresses.collect());
            } else {
                self.fail("pods", node, &format!("its pod is not ready: {}", self.why_not_ready(pod)), None);
            }
        }
        self.passed("pods", format!("one runs on each of {} nodes", self.addresses.len()));
        Ok(pods)
    }

    /// The latest warning about a pod, or else the state of its container.
    fn why_not_ready(&self, pod: &Value) -> String {
        if pod.is_null() {
            return "none was placed on the node".to_owned();
        }
        let about = format!("--field-selector=type=Warning,involvedObject.name={}", name(pod));
        let events =
            (self.explained < MAX_EXPLAINED).then(|| self.kubectl.get(&["events", "--namespace", NAMESPACE, &about]));
        let events = events.and_then(Result::ok).unwrap_or_default();
        let warning = items(&events).last().and_then(|event| event["message"].as_str());
        let waiting = pod["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].as_str();
        warning.or(waiting).unwrap_or("the kubelet has not started it").to_owned()
    }

    /// Notes a failure on a node, with its cause: the step that stops the packet, or else the node's first problem.
    fn fail(&mut self, check: &str, node: &str, what: &str, packet: Option<PodPacket>) {
        self.explained += 1;
        let cause = (self.explained <= MAX_EXPLAINED).then(|| self.cause(node, packet)).flatten();
        let (cause, fix) = cause.map_or((String::new(), None), |(cause, fix)| (format!("; {cause}"), fix));
        self.note(check, FindingStatus::Bad, format!("on {node}, {what}{cause}"), fix);
    }

    fn cause(&self, node: &str, packet: Option<PodPacket>) -> Option<(String, Option<String>)> {
        let trace = packet.and_then(|(to, protocol, size)| {
            let from = self.addresses.get(node)?.iter().find(|own| own.is_ipv4() == to.is_ipv4())?;
            let args = format!("trace {from} {to} --protocol {protocol} --port {OPEN_PORT} --size {size}");
            self.ask::<Trace>(node, &args.split(' ').collect::<Vec<_>>()).ok()
        });
        if let Some(step) = trace.iter().flat_map(|trace| &trace.steps).find(|step| step.outcome != TraceOutcome::Pass)
        {
            return Some((format!("on {}, {}", step.host, step.text), step.permit.clone()));
        }
        let problem = match self.ask::<Status>(node, &["status"]) {
            Ok(status) => likely_cause(status.problems),
            Err(why) => return Some((why, Some(format!("kubectl -n {NAMESPACE} get pods -o wide")))),
        };
        problem.map(|(cause, fix)| (cause, Some(fix))).or_else(|| {
            let cause = "the daemons would let it pass, so a firewall or the underlay loses it".to_owned();
            trace.map(|_| (cause, Some("run `overlayctl doctor` in the overlayd pods of both nodes".to_owned())))
        })
    }

    fn send_packets(&mut self, service_name: &str, pods: &Value) -> Result<(), ApiError> {
        let service = self.kubectl.get(&["service", service_name, "--namespace", NAMESPACE])?;
        let targets = SelftestTargets {
            name: format!("{service_name}.{NAMESPACE}.svc"),
            service: list(&service["spec"]["clusterIPs"]).iter().filter_map(|it| text(it).parse().ok()).collect(),
            pods: self.addresses.values().flatten().copied().collect(),
        };
        let nodes: Vec<Value> = self.addresses.keys().map(|node| json!({ "metadata": { "name": node } })).collect();
        let (args, input) =
            (["--json", "kubernetes", "selftest-here"], Arc::from(json!(targets).to_string().into_bytes()));
        let answers = nodes::ask_each::<SelftestResults>(
            &self.kubectl,
            &json!({ "items": nodes }),
            &OverlayPods::of(pods),
            &args,
            &input,
        );
        nodes::ensure_permitted(&answers)?;
        let mut all = Vec::new();
        for (node, answer) in answers {
            match answer {
                Ok(results) => all.push((node, results)),
                Err(why) => {
                    self.fail("packets", &node, &format!("its pod could not be asked to send any: {why}"), None)
                }
            }
        }
        if !all.is_empty() {
            self.judge_peers(&all);
            self.judge_service(&targets, &all);
            self.judge_policy(&all);
        }
        Ok(())
    }

    fn judge_peers(&mut self, all: &[(String, SelftestResults)]) {
        if self.addresses.len() < 2 {
            return self.note("peers", FindingStatus::Skipped, "no second node has a pod".to_owned(), None);
        }
        for (node, SelftestResults { mtu, silent, narrow, .. }) in all {
            let Some(first) = silent.first() else { continue };
            let is_silent = |(_, own): &(&String, &Vec<IpAddr>)| own.iter().any(|address| silent.contains(address));
            let others: Vec<&String> = self.addresses.iter().filter(is_silent).map(|(name, _)| name).collect();
            let small = if narrow.contains(first) { ", but small ones do" } else { "" };
            let what = format!("packets of {mtu} bytes get no answer from {}{small}", some_of(&others));
            self.fail("peers", node, &what, Some((*first, "udp", *mtu)));
        }
        self.passed("peers", format!("the pods of {} nodes reach each other at their full MTU", all.len()));
    }

    fn judge_service(&mut self, targets: &SelftestTargets, all: &[(String, SelftestResults)]) {
        for (node, results) in all {
            if let Some((address, error)) = results.service_errors.first() {
                self.fail(
                    "service",
                    node,
                    &format!("{address} cannot be reached: {error}"),
                    Some((*address, "tcp", 0)),
                );
            }
        }
        self.passed("service", format!("every pod reaches a Service at {}", some_of(&targets.service)));
        let failed: Vec<_> =
            all.iter().filter_map(|(node, results)| Some((node, results.name_error.as_ref()?))).collect();
        if let Some((_, error)) = failed.first() {
            let nodes = some_of(&failed.iter().map(|(node, _)| node).collect::<Vec<_>>());
            let fix =
                "see whether the cluster's DNS runs: `kubectl -n kube-system get pods -l k8s-app=kube-dns -o wide`";
            let why = format!("on {nodes}, {} is not resolved: {error}", targets.name);
            self.note("names", FindingStatus::Bad, why, Some(fix.to_owned()));
        }
        self.passed("names", "every pod resolves the name of that Service".to_owned());
    }

    fn judge_policy(&mut self, all: &[(String, SelftestResults)]) {
        let tried: Vec<_> = all.iter().filter_map(|(node, results)| Some((node, results.refusal?))).collect();
        let Some((node, (address, _))) = tried.iter().find(|(_, (_, is_refused))| !is_refused) else {
            return match tried.len() {
                0 => self.note("policy", FindingStatus::Skipped, "no pod reaches another".to_owned(), None),
                count => {
                    self.passed("policy", format!("a NetworkPolicy refuses the pods of {count} nodes at a closed port"))
                }
            };
        };
        let status = self.ask::<KubernetesStatus>(node, &["kubernetes", "status"]);
        if status.is_ok_and(|status| status.policies.is_none_or(|policies| !policies.enforced)) {
            return self.note("policy", FindingStatus::Skipped, "network policies are turned off".to_owned(), None);
        }
        let why =
            format!("on {node}, port {CLOSED_PORT} of {address} can be reached, although a NetworkPolicy closes it");
        let fix = "look for a ClusterNetworkPolicy, or a rule in `overlayctl policy show`, that allows everything";
        self.note("policy", FindingStatus::Bad, why, Some(fix.to_owned()));
    }
}
