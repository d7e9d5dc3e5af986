//! The mesh's problems that follow from the state of the host, and not from a plan.

use std::collections::BTreeSet;

use overlay_control::api::Problem;
use overlay_control::{ProblemCode, first_names};
use overlay_wire::policy::Selector;

use super::messages::HostState;

/// Reports that the mesh proxy is needed and does not run.
pub(super) fn outage(host: &HostState) -> Problem {
    let next = if host.config.node.is_kubernetes_node {
        "set the chart's mesh.enabled, or read the log of this node's pod of the DaemonSet overlay-mesh"
    } else {
        "read `journalctl -u overlay-mesh`; without systemd, run `overlayctl mesh attach` and `overlay-proxy --mesh`"
    };

    Problem {
        code: ProblemCode::MeshDown.into(),
        what: "connections to services in the mesh, and those under rules about requests, are refused here".to_owned(),
        why: "the mesh's proxy has not started on this host, or has stopped reporting".to_owned(),
        next: next.to_owned(),
    }
}

/// Reports this host's instances that a rule about requests covers, but that do not run in containers.
pub(super) fn unchecked_instances(host: &HostState) -> Option<Problem> {
    let tables = &host.snapshot.tables;
    let enforced = tables.policy.rules().iter().filter(|rule| rule.options.http.is_some() && !rule.options.audit);
    let covered = enforced.filter_map(|rule| match &rule.to {
        Selector::Service(name) => host.catalogue.services.get(name.as_str()),
        _ => None,
    });

    let ids: BTreeSet<&String> = covered
        .flat_map(|service| &service.members)
        .filter(|member| *member.node == *host.config.node.name && !tables.is_own_container(member.instance.address))
        .map(|member| &member.instance.id)
        .collect();
    if ids.is_empty() {
        return None;
    }

    Some(Problem {
        code: ProblemCode::MeshUnserved.into(),
        what: format!("connections to {} are refused where a rule about requests covers them", first_names(ids)),
        why: "only requests to containers can be checked".to_owned(),
        next: "run the instance in a container, or put a rule without `http` first".to_owned(),
    })
}
