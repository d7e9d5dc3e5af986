//! The problems of registered instances that get no connections.

use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use overlay_wire::ShellWord;

use crate::discovery::services::{OrphanedInstance, ServiceRegistry, UnreachableReason};

pub(super) fn problems(registry: &ServiceRegistry) -> Vec<Problem> {
    let closed = registry.unreachable().into_iter().map(|(id, why)| unreachable(&id, why));
    registry.orphaned().iter().map(without_container).chain(closed).collect()
}

/// An instance gets no clients because its container has gone.
fn without_container(orphaned: &OrphanedInstance) -> Problem {
    let OrphanedInstance { id, address, container } = orphaned;
    Problem {
        code: ProblemCode::InstanceWithoutContainer.into(),
        what: format!("the instance {id} gets no connections"),
        why: format!("it was registered for the container {container}, which is no longer at {address}"),
        next: format!(
            "`overlayctl instance rm {}` if it has ended; start it with that address to have it back; register the instance again \
             if another container is meant",
            ShellWord(&id)
        ),
    }
}

/// An instance gets no clients because none could connect to it.
fn unreachable(id: &str, cause: UnreachableReason) -> Problem {
    let (why, next) = match cause {
        UnreachableReason::OutOfPrefix(address) => (
            format!("its address {address} is no longer in this host's prefixes"),
            format!(
                "register it again at its new address, or remove it with `overlayctl instance rm {}`",
                ShellWord(&id)
            ),
        ),
        UnreachableReason::Loopback(port) => (
            format!(
                "its program listens at port {port} on loopback only, which containers and other hosts cannot reach"
            ),
            "have the program listen on all addresses (0.0.0.0), or on this host's overlay address".to_owned(),
        ),
    };
    Problem {
        code: ProblemCode::InstanceUnreachable.into(),
        what: format!("the instance {id} gets no connections"),
        why,
        next,
    }
}
