//! Ports that ended with a link a moment ago, by the namespace they led to.
//!
//! podman opens a socket on each port of a running container to keep others away. When it makes the container's link anew
//! (`podman network reload`, or a change of network), that socket must not count as a program that the port would be taken from.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use overlay_control::api::PublishedPort;

use super::MAX_PORTS;

/// How long a port is remembered: enough to type `podman network connect` after `disconnect`.
const REMEMBERED: Duration = Duration::from_secs(600);

/// The latest [`MAX_PORTS`] ports that ended, oldest first.
#[derive(Debug, Clone, Default)]
pub struct Recent(VecDeque<(Instant, String, PublishedPort)>);

impl Recent {
    /// Remembers that a port into a namespace has ended.
    pub fn insert(&mut self, port: PublishedPort, netns: String, now: Instant) {
        while self.0.len() >= MAX_PORTS || self.0.front().is_some_and(|(since, ..)| now - *since >= REMEMBERED) {
            self.0.pop_front();
        }
        self.0.push_back((now, netns, port));
    }

    /// The ports that led into a namespace until a moment ago.
    pub fn of<'a>(&'a self, netns: &'a str, now: Instant) -> impl Iterator<Item = &'a PublishedPort> {
        let its = self.0.iter().filter(move |(since, led_to, _)| led_to == netns && now - *since < REMEMBERED);
        its.map(|(.., port)| port)
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::publication;
    use super::*;

    #[test]
    fn ports_are_remembered_for_their_namespace_for_a_while_and_in_bounded_number() {
        let (mut recent, now) = (Recent::default(), Instant::now());
        let port = publication(None, 8080, "10.42.1.4:80", Some("web")).port;
        (0..=MAX_PORTS).for_each(|_| recent.insert(port.clone(), "web".into(), now));
        assert_eq!((recent.of("web", now).count(), recent.of("db", now).count()), (MAX_PORTS, 0));
        assert_eq!(recent.of("web", now + REMEMBERED).count(), 0);
        recent.insert(port, "db".into(), now + REMEMBERED);
        assert_eq!(recent.0.len(), 1);
    }
}
