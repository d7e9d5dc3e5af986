//! Which of Kubernetes' specs are run, and how they ended.
//!
//! Every spec of `[sig-network]` is run unless [`LEFT_OUT`] names it, or it needs SCTP sockets and the kernel has none.

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;
use socket2::{Domain, Protocol, Socket, Type};

/// The tag of the specs that every certified cluster must pass.
pub(super) const CONFORMANCE: &str = "[Conformance]";
/// The specs of NetworkPolicy, which have a row of their own: words in their names.
pub(super) const NETWORK_POLICY: &str = "] Netpol ";
/// The tag of the specs that open SCTP sockets.
pub(super) const NEEDS_SCTP: &str = "[Feature:SCTPConnectivity]";
/// The specs that run after all others: words in their names.
pub(super) const LAST: [&str; 2] = [
    // It adds a ServiceCIDR around another spec's external address, and the agent refuses such addresses inside the cluster's ranges.
    "serve on different Service CIDRs",
    // They must finish within a pod's grace period of 100 seconds, which is too short on a busy machine.
    "terminating endpoints when there are no ready endpoints",
];
/// How the names of the network's specs begin. The suite has others too, because their packages are imported.
const NETWORK: &str = "[sig-network] ";

/// The specs that are not run: words in their names, and the reason.
const LEFT_OUT: &[(&str, &str)] = &[
    // They reach beyond the lab.
    ("Internet connection", "it calls hosts on the Internet"),
    ("[Provider:GCE]", "it needs a cloud"),
    ("] LoadBalancers ", "it needs a cloud's load balancer"),
    ("DNS configMap", "it reconfigures the cluster's DNS server, and asks for names on the Internet"),
    // The overlay behaves differently, and these would fail.
    ("session affinity timeout", "a hash of the client's address picks the same endpoint again after the timeout"),
    (
        "correctly when ExternalTrafficPolicy changes",
        "a node that calls its own NodePort is seen as `.3`, also with `Local`",
    ),
    // They test another program.
    ("] KubeProxy", "it reads kube-proxy's metrics or the kernel's timeouts that kube-proxy sets"),
    ("should check kube-proxy urls", "it asks kube-proxy's metrics port for its mode"),
    ("after restarting kube-proxy", "there is no kube-proxy"),
    ("should recreate its iptables rules", "it deletes kube-proxy's rules, over SSH"),
    ("[Feature:Ingress]", "it tests only the API server, and not Services"),
    ("creating a basic SCTP service", "it sends no packet, and only lists the nodes' kernel modules"),
    ("an SCTP HostPort", "it sends no packet, and only lists the nodes' kernel modules"),
    ("should proxy logs on node", "it tests only the kubelet"),
    ("configurable pod resolv.conf", "it tests the kubelet, with a DNS server that our test image lacks"),
    // They need another kind of cluster.
    ("after restarting apiserver", "the lab's API server is not a pod; the row `outage` restarts it"),
    ("for evicted pods", "the lab's kubelets do not evict pods for their use of the disk"),
    ("service name that starts with a digit", "it needs an alpha feature gate"),
    ("between pods on multiple nodes", "it needs six nodes"),
    ("same node or fall back to same zone", "it needs six nodes"),
    ("[Feature:PerformanceDNS]", "it is a benchmark with 10,000 Services"),
    ("[Feature:Networking-Performance]", "it is a benchmark; the row `speed` measures throughput"),
];

/// Whether programs can open SCTP sockets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sctp {
    Present,
    Missing,
}

impl Sctp {
    pub(super) fn of_this_kernel() -> Sctp {
        let protocol = Protocol::from(i32::from(overlay_wire::packet::protocol::SCTP));
        Socket::new(Domain::IPV4, Type::STREAM, Some(protocol)).map_or(Sctp::Missing, |_| Sctp::Present)
    }
}

/// How a spec ended.
#[derive(Debug, PartialEq)]
pub(super) struct Outcome {
    pub(super) name: String,
    /// Why it did not pass. A spec that skips itself has not passed.
    pub(super) failure: Option<String>,
}

/// The names of the network's specs in the output of `--list-tests`.
pub(super) fn parse_list(printed: &str) -> Vec<&str> {
    printed.lines().filter_map(|line| Some(line[line.find(NETWORK)?..].trim_end())).collect()
}

/// The specs to run, with those of conformance first.
///
/// # Errors
/// When an entry of [`LEFT_OUT`] matches no spec, as after a change to another release of Kubernetes.
pub(super) fn choose<'a>(all: &[&'a str]) -> Result<Vec<&'a str>> {
    for (words, reason) in LEFT_OUT {
        let exists = all.iter().any(|name| name.contains(words));
        ensure!(exists, "no spec has {words:?} in its name (left out because {reason}); update the list");
    }
    let mut chosen = all.to_vec();
    chosen.retain(|name| !LEFT_OUT.iter().any(|(words, _)| name.contains(words)));
    chosen.sort_by_key(|name| !name.contains(CONFORMANCE));
    Ok(chosen)
}

/// Ginkgo's argument that selects exactly this spec.
pub(super) fn focus(name: &str) -> String {
    format!(r"--focus=\Q{name}\E\s*$")
}

/// The outcome of each chosen spec, from Ginkgo's JSON report.
pub(super) fn outcomes(chosen: &[&str], report: &Value) -> Result<Vec<Outcome>> {
    let specs = report[0]["SpecReports"].as_array().context("Ginkgo's report lists no specs")?;
    let outcome = |name: &&str| {
        let failure = match specs.iter().find(|spec| full_name(spec) == *name) {
            Some(spec) if spec["State"] == "passed" => None,
            Some(spec) => Some(format!("{}: {}", text(&spec["State"]), text(&spec["Failure"]["Message"]))),
            None => Some("it is not in the report".to_owned()),
        };
        Outcome { name: (*name).to_owned(), failure }
    };
    Ok(chosen.iter().map(outcome).collect())
}

fn full_name(spec: &Value) -> String {
    let containers = spec["ContainerHierarchyTexts"].as_array().into_iter().flatten();
    let parts: Vec<&str> = containers.chain([&spec["LeafNodeText"]]).map(text).collect();
    parts.join(" ").trim_end().to_owned()
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn specs_that_are_not_left_out_are_chosen_with_conformance_first() {
        let mut list: String = LEFT_OUT.iter().map(|(words, _)| format!("  a.go:1: {NETWORK}{words}x\n")).collect();
        list += "  b.go:2: [sig-network] A\n  b.go:3: [sig-network] B [Conformance]\n  c.go:4: [sig-apps] C\n";
        let all = parse_list(&list);
        assert_eq!(choose(&all).unwrap(), ["[sig-network] B [Conformance]", "[sig-network] A"]);
        assert!(choose(&all[1..]).is_err(), "an entry that matches nothing went unnoticed");
    }

    #[test]
    fn reference_lists_every_spec_that_is_left_out() {
        let page =
            std::fs::read_to_string(overlay_netns_harness::workspace().join("docs/reference/kubernetes.md")).unwrap();
        for words in LEFT_OUT.iter().map(|(words, _)| words.trim_start_matches(']').trim()).chain([NEEDS_SCTP]) {
            assert!(page.contains(&format!("`{words}`")), "{words}");
        }
    }

    #[test]
    fn spec_that_failed_skipped_itself_or_is_missing_has_not_passed() {
        let spec = |leaf, state| json!({ "ContainerHierarchyTexts": ["S"], "LeafNodeText": leaf, "State": state });
        let report = json!([{ "SpecReports": [spec("a", "passed"), spec("b", "failed"), spec("c", "skipped")] }]);
        let outcomes = outcomes(&["S a", "S b", "S c", "S d"], &report).unwrap();
        let passed: Vec<bool> = outcomes.iter().map(|outcome| outcome.failure.is_none()).collect();
        assert_eq!(passed, [true, false, false, false]);
    }
}
