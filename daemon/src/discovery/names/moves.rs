//! Reports the names that start to lead somewhere else, as `name-moved` events.

use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{MESH_NAME, PROXY_NAME};
use overlay_control::first_names;
use overlay_services::{MoveKind, NameMove, NameWatch};
use tokio::sync::watch;

use super::NameState;
use super::warm_up::is_warmed_up;
use crate::health::events::EventLog;
use crate::process::clock::aligned_tick;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

const EVENT: &str = "name-moved";
/// The interval between two looks at the zone.
const INTERVAL: Duration = Duration::from_secs(1);
/// A pause is at least this many times as long as the comparison before it, which bounds the work in a large cluster.
const PAUSE_FACTOR: u32 = 20;
/// The moves of one comparison that get an event of their own. More would push all other events out of the history.
const MAX_EVENTS: usize = 50;

/// The task that follows the zone. It runs beside the driver, because a comparison visits every name of the cluster.
pub(crate) struct MoveReporter {
    pub(crate) events: EventLog,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) settings: Arc<DaemonSettings>,
}

impl MoveReporter {
    pub(crate) async fn run(self, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            _ = stop.changed() => {}
            () = self.watch_names() => {}
        }
    }

    async fn watch_names(&self) {
        // Names that arrive while this host hears from the others have not moved.
        while !is_warmed_up(&self.packet_path.shared) {
            tokio::time::sleep(INTERVAL / 20).await;
        }
        let zone = self.name_state.zone.load_full();
        let mut serial = zone.serial();
        let Ok(mut watch) = tokio::task::spawn_blocking(move || NameWatch::new(&zone)).await else { return };

        let mut due = None;
        loop {
            aligned_tick(INTERVAL).await;
            let zone = self.name_state.zone.load_full();
            let began = Instant::now();
            if zone.serial() == serial && due.is_none_or(|due| began < due) {
                continue;
            }
            serial = zone.serial();

            let own = self.settings.config.load().node.name.clone();
            let comparison = tokio::task::spawn_blocking(move || {
                let moves = watch.handle_zone(&zone, &own, began);
                (watch.poll_timeout(), watch, moves)
            });
            let Ok((next_due, updated, moves)) = comparison.await else { return };
            (due, watch) = (next_due, updated);

            report(&self.events, moves);
            tokio::time::sleep((began.elapsed() * PAUSE_FACTOR).saturating_sub(INTERVAL)).await;
        }
    }
}

fn report(events: &EventLog, mut moves: Vec<NameMove>) {
    // The proxies' own endpoints have the same name on every host.
    moves.retain(|moved| ![PROXY_NAME, MESH_NAME].contains(&moved.name.as_str()));
    let subject = |moved: &NameMove| format!("{}.{}", moved.name, moved.network);

    for moved in moves.iter().take(MAX_EVENTS) {
        events.warn(EVENT, Some(&subject(moved)), cause(moved));
    }
    if moves.len() > MAX_EVENTS {
        let names = first_names(moves[MAX_EVENTS..].iter().map(subject));
        events.warn(EVENT, None, format!("other names also resolve differently now: {names}"));
    }
}

fn cause(moved: &NameMove) -> String {
    let before = first_names(&moved.before);
    let now = first_names(&moved.now);
    let what = match moved.kind {
        MoveKind::ArrivedHere => {
            format!(
                "it led to {before}, and now a container on this host has it too, which local clients may switch to"
            )
        }
        MoveKind::LeftHere => format!("its last container on this host has ended, so the name now leads to {now}"),
        MoveKind::SecondHost => format!("it now leads to containers on several hosts: {now}"),
        MoveKind::SecondContainer => format!("it led to one container on {now}, and now leads to several"),
        MoveKind::OtherHost => format!("it led to {before}, and now leads to {now}"),
    };
    let next = "if that is not intended, find them with `overlayctl container list`, and stop or rename one";
    format!("{what}; {next}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proxies_are_left_out_and_a_flood_is_summed_up() {
        let moved = |name: String| NameMove {
            name,
            network: "shop".to_owned(),
            kind: MoveKind::OtherHost,
            before: ["h2".to_owned()].into(),
            now: ["h3".to_owned()].into(),
        };
        let names = [PROXY_NAME.to_owned()].into_iter().chain((0..MAX_EVENTS + 5).map(|number| format!("db{number}")));
        let events = EventLog::default();
        report(&events, names.map(moved).collect());

        let history = events.history();
        assert_eq!((history.len(), history[0].subject.as_deref()), (MAX_EVENTS + 1, Some("db0.shop")));
        assert!(history[MAX_EVENTS].cause.ends_with("and 2 more"), "{history:?}");
    }
}
