//! Follows dockerd's events: containers that are created, removed, renamed, connected, told to stop, paused or found unhealthy. Everything else follows
//! from the endpoint, which dockerd creates and removes through the driver. After each gap the state is read again.

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use serde_json::Value;

use super::dockerd::{Dockerd, bad};
use super::driver::{CallDeadline, DockerDriver, endpoint_name};
use super::inventory_entry::StalePart;
use super::store::is_id;

/// `SIGTERM`, the stop signal of a container that has no custom one.
pub(super) const DEFAULT_STOP_SIGNAL: &str = "15";
/// The signals that `docker kill` and `docker stop` send. An image may name another signal for a graceful stop (Apache
/// uses `SIGWINCH`, nginx `SIGQUIT`), but the same signal makes other programs reload their files or dump their threads
/// (Java).
const TERMINATING_SIGNALS: [&str; 2] = ["9", DEFAULT_STOP_SIGNAL];
/// How long to wait before reconnecting to dockerd.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// The longest event read, in bytes.
const MAX_EVENT_BYTES: u64 = 1 << 20;
/// {"type":["container","network"],"event":["create","destroy","connect","disconnect","start","die","rename","kill","pause",
/// "unpause","health_status"]}
const EVENTS_PATH: &str = "/events?filters=%7B%22type%22%3A%5B%22container%22%2C%22network%22%5D%2C%22event%22%3A%5B\
    %22create%22%2C%22destroy%22%2C%22connect%22%2C%22disconnect%22%2C%22start%22%2C%22die%22%2C%22rename%22%2C%22kill%22%2C\
    %22pause%22%2C%22unpause%22%2C%22health_status%22%5D%7D";

#[derive(Debug, PartialEq, Eq)]
pub(super) enum DockerEvent {
    /// The stream has begun, and earlier events are lost.
    Connected,
    Created(String),
    /// A container was removed, or connected to or disconnected from a network. The last two are part of each start and stop.
    Changed(String),
    StartedOrEnded,
    Renamed(String),
    /// A container got the signal of this number.
    Signalled(String, String),
    /// A container was paused or resumed, or its health has changed.
    Fitness(String),
}

impl Dockerd {
    /// Calls `on_event` with each event, until dockerd goes away.
    fn follow(&self, mut on_event: impl FnMut(DockerEvent)) -> io::Result<()> {
        let mut reader = BufReader::new(self.ask(EVENTS_PATH)?);
        let mut line = Vec::new();
        let mut is_head = true;
        loop {
            line.clear();
            if (&mut reader).take(MAX_EVENT_BYTES).read_until(b'\n', &mut line)? == 0 {
                return Ok(());
            }
            if line.last() != Some(&b'\n') {
                return Err(bad("an unterminated event"));
            }
            if is_head {
                is_head = line != b"\r\n";
                if !is_head {
                    on_event(DockerEvent::Connected);
                }
            } else if let Some(event) = parse(&line) {
                on_event(event);
            }
        }
    }
}

/// Reads one event.
pub(super) fn parse(event: &[u8]) -> Option<DockerEvent> {
    let event: Value = serde_json::from_slice(event).ok()?;
    let actor = &event["Actor"];
    let container = if event["Type"] == "network" { &actor["Attributes"]["container"] } else { &actor["ID"] };
    let container = container.as_str().filter(|id| is_id(id))?.to_owned();
    match event["Action"].as_str()?.split(':').next()? {
        "create" => Some(DockerEvent::Created(container)),
        "destroy" | "connect" | "disconnect" => Some(DockerEvent::Changed(container)),
        "start" | "die" => Some(DockerEvent::StartedOrEnded),
        "rename" => Some(DockerEvent::Renamed(container)),
        "kill" => Some(DockerEvent::Signalled(container, event["Actor"]["Attributes"]["signal"].as_str()?.to_owned())),
        "pause" | "unpause" | "health_status" => Some(DockerEvent::Fitness(container)),
        _ => None,
    }
}

/// Whether a signal stops a container, given its custom stop signal.
fn ends(signal: &str, own: Option<&str>) -> bool {
    TERMINATING_SIGNALS.contains(&signal) || own == Some(signal)
}

impl DockerDriver {
    /// Acts on dockerd's events. Runs forever.
    pub(super) fn follow_events(&self) {
        loop {
            // If dockerd is absent or has exited, it will be back.
            let _ = self.dockerd.follow(|event| {
                if let Err(error) = self.act_on(event) {
                    eprintln!("an event of dockerd had no effect: {error}");
                }
            });
            self.barrier.note_events_ended();
            std::thread::sleep(RECONNECT_DELAY);
        }
    }

    fn act_on(&self, event: DockerEvent) -> io::Result<()> {
        match event {
            DockerEvent::StartedOrEnded => self.have_containers_changed.store(true, Relaxed),
            DockerEvent::Renamed(container) => {
                let mut state = self.state.lock();
                let its =
                    state.endpoints.iter().filter(|(_, endpoint)| endpoint.container.as_ref() == Some(&container));
                for id in its.map(|(id, _)| id.clone()).collect::<Vec<_>>() {
                    state.endpoints.change(&id, |endpoint| endpoint.named = false)?;
                }
                drop(state);
                self.request_name_lookup();
                self.request_inventory_refresh(StalePart::One(container));
            }
            DockerEvent::Changed(container) => self.request_inventory_refresh(StalePart::One(container)),
            DockerEvent::Connected => {
                *self.skip_queries_until.lock() = None;
                self.barrier.note_running();
                self.dockerd.forget_layout();
                self.request_inventory_refresh(StalePart::All);
                self.have_containers_changed.store(true, Relaxed);
                self.refresh_fitness(|_| true);
                self.remember_images()?;
            }
            DockerEvent::Created(container) => self.watch_new_container(container)?,
            DockerEvent::Signalled(container, signal) => self.drain(&container, &signal),
            DockerEvent::Fitness(container) => self.refresh_fitness(|id| id == container),
        }
        Ok(())
    }

    /// Makes the name lookups read these containers again, if they have services. They retry until the daemon knows.
    fn refresh_fitness(&self, is_meant: impl Fn(&str) -> bool) {
        let state = self.state.lock();
        let serving =
            state.endpoints.iter().filter(|(_, one)| one.serves && one.container.as_deref().is_some_and(&is_meant));
        let serving: Vec<String> = serving.map(|(id, _)| id.clone()).collect();
        drop(state);
        self.stale_fitness.lock().extend(serving);
        self.request_name_lookup();
    }

    fn drain(&self, container: &str, signal: &str) {
        let serving: Vec<String> = {
            let state = self.state.lock();
            let its = state.endpoints.iter().filter(|(_, one)| one.container.as_deref() == Some(container));
            let ending = its.filter(|(_, one)| ends(signal, one.stop_signal.as_deref()) && !one.services.is_empty());
            ending.map(|(id, _)| id.clone()).collect()
        };
        for endpoint in serving {
            let drained = self
                .daemon(&CallDeadline::for_attempt())
                .and_then(|mut daemon| daemon.drain(&endpoint_name(&endpoint)));
            if let Err(error) = drained {
                eprintln!("the services of endpoint {endpoint} end without notice: {error}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::dockerd::signal_number;
    use super::*;

    #[test]
    fn signals_are_told_with_their_container() {
        let event = |action: &str, signal: &str| {
            format!(
                r#"{{"Type":"container","Action":"{action}","Actor":{{"ID":"c1","Attributes":{{"signal":"{signal}"}}}}}}"#
            )
        };
        assert_eq!(
            parse(event("kill", "15").as_bytes()),
            Some(DockerEvent::Signalled("c1".to_owned(), "15".to_owned()))
        );
        assert_eq!(
            parse(event("health_status: unhealthy", "").as_bytes()),
            Some(DockerEvent::Fitness("c1".to_owned()))
        );
        for other in [event("attach", "15"), "{}".to_owned(), "x".to_owned()] {
            assert_eq!(parse(other.as_bytes()), None, "{other}");
        }
    }

    #[test]
    fn only_signals_that_end_a_container_drain_it() {
        let drains = |own: Option<&str>| {
            let own = own.and_then(signal_number);
            ["1", "2", "3", "9", "15", "28", "37"].into_iter().filter(|it| ends(it, own.as_deref())).collect::<Vec<_>>()
        };
        assert_eq!(drains(None), ["9", "15"], "a thread dump of Java ends nothing");
        assert_eq!(drains(Some("SIGQUIT")), ["3", "9", "15"]);
        assert_eq!((drains(Some("winch")), drains(Some("28"))), (vec!["9", "15", "28"], vec!["9", "15", "28"]));
        assert_eq!(drains(Some("SIGRTMIN+3")), ["9", "15", "37"]);
        for odd in ["", "SIG", "SIGRTMIN+", "SIGRTMIN+999", "-3"] {
            assert_eq!(drains(Some(odd)), ["9", "15"], "{odd}");
        }
    }
}
