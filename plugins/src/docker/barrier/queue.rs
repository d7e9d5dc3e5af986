//! The order in which containers pass the barrier: one at a time in each network, and otherwise as they came.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use super::{LONGEST_PERMIT, PERMIT_TIMEOUT};

/// Stands for all networks, among those of a container that is not known yet. No id looks like it.
pub(super) const ANY_NETWORK: &str = "*";

/// Whether a container with these networks may join one.
pub(super) fn may_join(networks: &BTreeSet<String>, network: &str) -> bool {
    networks.contains(network) || networks.contains(ANY_NETWORK)
}

/// The containers that wait at the barrier, each with its delayed call `T`, and those that have passed.
#[derive(Debug)]
pub(super) struct BarrierQueue<T> {
    waiting: Vec<WaitingContainer<T>>,
    permits: BTreeMap<String, StartPermit>,
    last_number: u64,
}

#[derive(Debug)]
struct WaitingContainer<T> {
    container: String,
    networks: BTreeSet<String>,
    call: T,
    since: Instant,
}

#[derive(Debug)]
struct StartPermit {
    /// Tells this permit from a later one of the same container.
    number: u64,
    /// The networks in which the container has yet to be served.
    networks: BTreeSet<String>,
    /// The start of its timeout.
    since: Instant,
    granted: Instant,
}

impl<T> Default for BarrierQueue<T> {
    fn default() -> Self {
        Self { waiting: Vec::new(), permits: BTreeMap::new(), last_number: 0 }
    }
}

impl<T> BarrierQueue<T> {
    /// Adds a container that has reached the barrier. dockerd does one thing at a time with it, so an earlier permit is over.
    pub(super) fn arrive(&mut self, container: String, networks: BTreeSet<String>, call: T, now: Instant) {
        self.permits.remove(&container);
        self.waiting.push(WaitingContainer { container, networks, call, since: now });
    }

    /// Gives a permit to each container that may go on, and returns their calls.
    pub(super) fn admit(&mut self, now: Instant) -> Vec<T> {
        let mut calls = Vec::new();
        for waiting in std::mem::take(&mut self.waiting) {
            let blocks = |permit: &StartPermit| permit.blocks(&waiting.networks, now);
            if self.permits.values().any(blocks) {
                self.waiting.push(waiting);
                continue;
            }
            self.last_number += 1;
            // Whoever has waited in vain is overdue at once, or a row of such waits would add up.
            let awaited = self.permits.values().find(|permit| permit.blocks(&waiting.networks, waiting.since));
            let since = awaited.map_or(now, |overdue| overdue.since);
            let permit = StartPermit { number: self.last_number, networks: waiting.networks, since, granted: since };
            self.permits.insert(waiting.container, permit);
            calls.push(waiting.call);
        }
        calls
    }

    /// Starts the timeouts of the permits again, except for those that had run out by `busy_since`.
    pub(super) fn renew(&mut self, busy_since: Instant, now: Instant) {
        let is_valid = |permit: &&mut StartPermit| {
            busy_since < permit.since + PERMIT_TIMEOUT && now < permit.granted + LONGEST_PERMIT
        };
        self.permits.values_mut().filter(is_valid).for_each(|permit| permit.since = now);
    }

    pub(super) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The containers that others wait for, each with the number of its permit.
    pub(super) fn blocking_permits(&self, now: Instant) -> Vec<(String, u64)> {
        let is_awaited =
            |permit: &StartPermit| self.waiting.iter().any(|waiting| permit.blocks(&waiting.networks, now));
        self.permits
            .iter()
            .filter(|(_, permit)| is_awaited(permit))
            .map(|(id, permit)| (id.clone(), permit.number))
            .collect()
    }

    /// Whether a container may be asking for an address in a network. An overdue one still counts, because it may just be slow.
    pub(super) fn has_passed(&self, container: &str, network: &str) -> bool {
        self.permits.get(container).is_some_and(|permit| may_join(&permit.networks, network))
    }

    pub(super) fn note_served(&mut self, container: &str, network: &str) {
        if let Some(permit) = self.permits.get_mut(container) {
            permit.networks.remove(network);
        }
        self.permits.retain(|_, permit| !permit.networks.is_empty());
    }

    /// Gives a container its networks, if they were not known when it arrived.
    pub(super) fn set_networks(&mut self, container: &str, networks: &BTreeSet<String>) {
        let waiting = self.waiting.iter_mut().filter(|waiting| waiting.container == container);
        let passed = self.permits.get_mut(container).map(|permit| &mut permit.networks);
        for known in waiting.map(|waiting| &mut waiting.networks).chain(passed) {
            if known.contains(ANY_NETWORK) {
                known.clone_from(networks);
            }
        }
    }

    /// Ends a permit, unless the container has a newer one.
    pub(super) fn end(&mut self, container: &str, number: u64) {
        self.permits.retain(|id, permit| id != container || permit.number != number);
    }

    /// Ends all permits, and returns the calls of all who wait.
    pub(super) fn clear(&mut self) -> Vec<T> {
        self.permits.clear();
        self.waiting.drain(..).map(|waiting| waiting.call).collect()
    }

    /// Ends the permits of the containers that `is_over` chooses.
    pub(super) fn end_where(&mut self, is_over: impl Fn(&str) -> bool) {
        self.permits.retain(|id, _| !is_over(id));
    }
}

impl StartPermit {
    fn blocks(&self, networks: &BTreeSet<String>, now: Instant) -> bool {
        let shares_network = networks.iter().any(|network| network == ANY_NETWORK || may_join(&self.networks, network));
        shares_network && !self.networks.is_empty() && now < self.since + PERMIT_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn queue(now: Instant, arrivals: &[(&'static str, &[&str])]) -> BarrierQueue<&'static str> {
        let mut queue = BarrierQueue::default();
        for (container, networks) in arrivals {
            queue.arrive(
                (*container).to_owned(),
                networks.iter().map(|it| (*it).to_owned()).collect(),
                *container,
                now,
            );
        }
        queue
    }

    #[test]
    fn one_container_passes_in_each_network() {
        let now = Instant::now();
        let mut queue =
            queue(now, &[("app", &["front", "back"]), ("db", &["back"]), ("web", &["front"]), ("x", &["other"])]);
        assert_eq!(queue.admit(now), ["app", "x"]);
        assert!(queue.has_passed("app", "back") && !queue.has_passed("db", "back"));

        queue.note_served("app", "front");
        assert_eq!(queue.admit(now), ["web"]);
        queue.note_served("app", "back");
        assert_eq!((queue.admit(now), queue.has_waiting()), (vec!["db"], false));
    }

    #[test]
    fn newcomer_is_everybodys_rival_until_its_networks_are_known() {
        let now = Instant::now();
        let mut queue = queue(now, &[("new", &[ANY_NETWORK]), ("db", &["back"]), ("bridged", &[ANY_NETWORK])]);
        assert_eq!(queue.admit(now), ["new"]);
        assert!(queue.has_passed("new", "back"));

        queue.set_networks("new", &BTreeSet::from(["front".to_owned()]));
        assert_eq!(queue.admit(now), ["db"]);
        queue.set_networks("bridged", &BTreeSet::new());
        assert_eq!(queue.admit(now), ["bridged"]);
    }

    #[test]
    fn late_word_about_an_earlier_pass_does_not_end_the_next() {
        let now = Instant::now();
        let mut queue = queue(now, &[("a", &["net"])]);
        queue.admit(now);
        let earlier = queue.last_number;
        for container in ["a", "b"] {
            queue.arrive(container.to_owned(), BTreeSet::from(["net".to_owned()]), container, now);
        }
        assert_eq!(queue.admit(now), ["a"]);

        queue.end("a", earlier);
        assert!(queue.admit(now).is_empty());
        let (container, number) = queue.blocking_permits(now).remove(0);
        queue.end(&container, number);
        assert_eq!(queue.admit(now), ["b"]);
    }

    #[test]
    fn renewed_pass_holds_others_up_for_a_limited_time() {
        let began = Instant::now();
        let mut queue = queue(began, &[("slow", &["net"]), ("next", &["net"])]);
        queue.admit(began);
        let released = (1..200).map(|step| began + PERMIT_TIMEOUT / 2 * step).find(|now| {
            queue.renew(began, *now);
            !queue.admit(*now).is_empty()
        });
        assert_eq!(released, Some(began + LONGEST_PERMIT + PERMIT_TIMEOUT / 2));
    }

    #[test]
    fn overdue_container_holds_nobody_up_and_stays_a_candidate() {
        let now = Instant::now();
        let mut queue = queue(now, &[("slow", &["net"]), ("next", &["net"]), ("last", &["net"])]);
        assert_eq!(queue.admit(now), ["slow"]);
        assert_eq!(queue.admit(now + PERMIT_TIMEOUT), ["next", "last"]);
        assert!(queue.has_passed("slow", "net"));
    }
}
