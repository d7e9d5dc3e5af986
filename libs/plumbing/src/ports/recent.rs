//! Ports that ended with a link a moment ago, with the container they led to.
//!
//! podman opens a socket on each port of a running container to keep others away. When it recreates the container's
//! link (`podman network reload`, or a change of network), that socket must not count as a program that the port would
//! be taken from. Any socket that was opened after the port ended does count.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_control::api::{MAX_PUBLISHED_PORTS, PublishedPort};

use super::listeners::ListeningSocket;

/// How long a port is remembered: enough to type `podman network connect` after `disconnect`.
const REMEMBERED: Duration = Duration::from_secs(600);

/// A port that ended with its link.
#[derive(Debug, Clone)]
pub(crate) struct EndedPort {
    /// The port as it was published.
    pub port: PublishedPort,
    /// The container's id and the path of its namespace. A path alone may be used again for another container.
    pub container: (String, String),
    /// The sockets that were listening on the port when it ended.
    pub sockets: Vec<ListeningSocket>,
}

/// The latest [`MAX_PUBLISHED_PORTS`] ports that ended, oldest first.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecentPorts(VecDeque<(Instant, EndedPort)>);

impl RecentPorts {
    /// Remembers that a port has ended.
    pub(crate) fn insert(&mut self, ended: EndedPort, now: Instant) {
        while self.0.len() >= MAX_PUBLISHED_PORTS || self.0.front().is_some_and(|(since, _)| now - *since >= REMEMBERED)
        {
            self.0.pop_front();
        }
        self.0.push_back((now, ended));
    }

    /// The ports that ended a moment ago.
    pub(crate) fn at(&self, now: Instant) -> impl Iterator<Item = &EndedPort> {
        self.0.iter().filter(move |(since, _)| now - *since < REMEMBERED).map(|(_, ended)| ended)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::publication;
    use super::*;

    #[test]
    fn ports_are_remembered_for_a_while_and_in_bounded_number() {
        let (mut recent, now) = (RecentPorts::default(), Instant::now());
        let port = publication(None, 8080, "10.42.1.4:80", Some("web")).port;
        let ended = EndedPort { port, container: ("c0ffee".into(), "web".into()), sockets: Vec::new() };
        (0..=MAX_PUBLISHED_PORTS).for_each(|_| recent.insert(ended.clone(), now));
        assert_eq!((recent.at(now).count(), recent.at(now + REMEMBERED).count()), (MAX_PUBLISHED_PORTS, 0));
        recent.insert(ended, now + REMEMBERED);
        assert_eq!(recent.0.len(), 1);
    }
}
