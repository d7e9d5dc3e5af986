//! Moves ports and services between a container's links when one is attached or detached.

use std::io;

use overlay_control::ControlError;
use overlay_control::api::{EndpointInfo, EndpointState};

use super::claims::{ClaimFiles, ContainerClaims, LinkClaims};
use crate::attach::Namespace;
use crate::daemon::DaemonSession;

/// Why a new link did not get its ports and services.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ArrivalError {
    /// Claims could not be recorded.
    #[error(transparent)]
    Record(#[from] io::Error),
    /// The daemon refused or did not answer.
    #[error(transparent)]
    Daemon(#[from] ControlError),
}

/// The other links of a container.
pub(crate) fn others(netns: &str, endpoint: &str, known: &[EndpointInfo]) -> Vec<EndpointInfo> {
    let attached = known.iter().filter(|one| one.state == EndpointState::Attached && one.name != endpoint);
    Namespace::named(netns).links(attached.cloned().collect())
}

/// Records what a new link claims, and gives it the ports and services that no better link of its container claims.
pub(crate) fn arrive(
    daemon: &mut DaemonSession,
    link: EndpointInfo,
    claims: &LinkClaims,
    known: &[EndpointInfo],
) -> Result<(), ArrivalError> {
    let (files, name) = (ClaimFiles::default(), link.name.clone());
    files.write(&name, claims)?;
    if claims.is_empty() {
        return Ok(());
    }
    let mut links = others(&claims.netns, &name, known);
    links.push(link);
    Ok(ContainerClaims::new(daemon, links, &files)?.grant_to(daemon, &name)?)
}

/// Moves a link's ports and services to the container's other links and then calls `remove`, so that the ports never
/// close. A failed move does not block the removal.
pub(crate) fn leave<T>(
    daemon: &mut DaemonSession,
    files: &ClaimFiles,
    endpoint: &str,
    remove: impl FnOnce(&mut DaemonSession) -> T,
) -> T {
    let gone = files.read(endpoint);
    let hand_over = |daemon: &mut DaemonSession| {
        let left = others(&gone.netns, endpoint, &daemon.endpoints()?);
        ContainerClaims::new(daemon, left, files)?.reassign(daemon, &gone)
    };
    if !gone.is_empty()
        && let Err(error) = hand_over(daemon)
    {
        eprintln!("the ports and services of {endpoint} were not moved to another link: {error}");
    }
    let removed = remove(daemon);
    files.remove(endpoint);
    removed
}

#[cfg(test)]
mod tests {
    use overlay_control::api::{Request, Response};

    use super::super::claims::tests::{claims, link};
    use super::*;
    use crate::fake_daemon;

    #[test]
    fn link_is_removed_after_the_move_even_if_its_port_is_refused() {
        let directory = tempfile::tempdir().unwrap();
        let (socket, files) = (directory.path().join("control"), ClaimFiles(directory.path().join("claims")));
        let asked = fake_daemon::daemon(&socket, |request| match request {
            Request::EndpointList => Some(Response::Endpoints(vec![link("stays", &["10.42.1.5"])])),
            Request::Nat(_) => None,
            _ => Some(Response::Done { changed: true, notes: Vec::new() }),
        });
        for name in ["goes", "stays"] {
            files.write(name, &claims(&[(None, 8080)], "web")).unwrap();
        }
        leave(&mut DaemonSession::connect(&socket).unwrap(), &files, "goes", |daemon| daemon.remove("goes")).unwrap();
        let step = |request| match request {
            Request::Nat(_) => Some("publish"),
            Request::Service(_) => Some("serve"),
            Request::EndpointRemove { .. } => Some("remove"),
            _ => None,
        };
        let steps: Vec<&str> = asked.try_iter().filter_map(step).collect();
        assert_eq!(steps, ["publish", "serve", "remove"]);
    }
}
