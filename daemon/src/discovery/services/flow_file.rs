//! Saves flows through virtual addresses in the state directory, so that they survive a restart of the daemon.
//!
//! The flow table alone would let their packets pass again, but it does not record which instance each flow was
//! assigned to. Connections that have opened since the last save are in a mapped file in the runtime directory.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_dataplane::service::{NatTranslator, RECENT_WORDS, RecentFlows, SavedFlow};
use overlay_forwarder::mapped::MappedFile;
use serde::{Deserialize, Serialize};

use crate::storage::StateDir;
use crate::storage::flows::BootTime;

const FILE: &str = "service-flows.json";
/// The end of the mapped file's name. Another layout needs another name.
const RECENT_SUFFIX: &str = ".recent-flows";
const VERSION: u16 = 1;
/// The most bytes of one flow in the file.
const FLOW_BYTES: u64 = 256;
/// Size allowance for the header, and for the few flows that a table holds beyond its capacity.
const HEAD_BYTES: u64 = 8 << 10;
/// Files up to this size are always read, since the previous run may have had a larger table.
const MIN_READ_LIMIT: u64 = 16 << 20;
/// Minimum ratio of a pause to the time spent gathering flows. Limits saving to 2 % of one processor.
const PAUSE_PER_WORK: u32 = 50;
/// Minimum ratio of a pause to the duration of the whole save. Limits saving to 10 % of a slow disk's time.
const PAUSE_PER_SAVE: u32 = 10;

#[derive(Debug, Serialize, Deserialize)]
struct FlowFileContents {
    version: u16,
    /// Containers of an earlier boot are gone, and their addresses may be others' by now.
    boot: [u8; 16],
    seed: [u8; 16],
    flows: Vec<FlowRow>,
}

/// Protocol, client, virtual address, instance, mask, idle time in milliseconds, and the sequence number that each end expects.
type FlowRow = (u8, SocketAddr, SocketAddr, SocketAddr, Option<SocketAddr>, u64, [u32; 2]);

/// The pacing of saves: slow saves happen less often.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SavePacing {
    /// Whether the last file had flows. Starts as true, because the previous run's may.
    had_flows: bool,
    paused_until: Option<Instant>,
}

impl Default for SavePacing {
    fn default() -> Self {
        Self { had_flows: true, paused_until: None }
    }
}

impl SavePacing {
    /// Cancels the pause before the next save.
    pub(crate) fn without_pause(self) -> Self {
        Self { paused_until: None, ..self }
    }
}

#[derive(Debug, Clone)]
pub(crate) struct ServiceFlowFile {
    directory: Arc<StateDir>,
    recent: PathBuf,
}

impl ServiceFlowFile {
    /// Daemons with different interfaces may share a runtime directory.
    pub(crate) fn new(directory: &Arc<StateDir>, runtime_dir: &Path, interface: &str) -> Self {
        Self { directory: Arc::clone(directory), recent: runtime_dir.join(format!("{interface}{RECENT_SUFFIX}")) }
    }

    /// Makes the table, with the flows of the last run in it.
    pub(crate) fn restore(&self, capacity: usize, seed: [u8; 16], now: Instant) -> NatTranslator {
        let boot = BootTime::now().map(|clock| clock.boot).ok();
        let file = self.load(capacity).unwrap_or_else(|cause| {
            tracing::warn!(cause, "connections through virtual addresses are not restored: their file is not used");
            None
        });
        let (recent, unsaved) = self.map_recent().map(|memory| RecentFlows::take_over(memory)).unzip();
        // The file's seed outlasts the restart, so only the new one is random.
        let random = u16::from_ne_bytes([seed[0], seed[1]]);
        let table = |seed| NatTranslator::new(capacity, seed, now).with_recent(recent).with_random_rotation(random);
        let Some(file) = file.filter(|file| file.version == VERSION && Some(file.boot) == boot) else {
            return table(seed);
        };
        // The same hash seed puts each flow where it was.
        let translator = table(file.seed);
        let flow = |(protocol, client, vip, backend, mask, idle_ms, expects)| SavedFlow {
            protocol,
            client,
            vip,
            backend,
            mask,
            idle_ms,
            expects,
        };
        let flows: Vec<SavedFlow> = file.flows.into_iter().map(flow).collect();
        let count = translator.restore(&merge(unsaved.unwrap_or_default(), flows), now);
        if count > 0 {
            tracing::info!(count, "flows through virtual addresses are restored");
        }
        translator
    }

    /// Makes an empty table for the flows of a predecessor that still runs. `seed` and `start` are those of its table.
    pub(crate) fn table_for_take_over(&self, capacity: usize, seed: [u8; 16], start: Instant) -> NatTranslator {
        NatTranslator::new(capacity, seed, start)
            .with_recent(self.map_recent().map(|memory| RecentFlows::share(memory)))
    }

    fn map_recent(&self) -> Option<Arc<MappedFile>> {
        match MappedFile::open(&self.recent, RECENT_WORDS) {
            Ok(memory) => Some(Arc::new(memory)),
            Err(error) => {
                let file = self.recent.display();
                tracing::warn!(%file, %error, "a restart will reset connections to services that are only seconds old");
                None
            }
        }
    }

    fn load(&self, capacity: usize) -> Result<Option<FlowFileContents>, String> {
        let most = (HEAD_BYTES + FLOW_BYTES * capacity as u64).max(MIN_READ_LIMIT);
        let read = self.directory.read(FILE, most).map_err(|error| error.to_string())?;
        read.map(|bytes| serde_json::from_slice(&bytes)).transpose().map_err(|error| error.to_string())
    }

    /// Saves the flows, unless saving is paused or both the table and the last file are empty.
    pub(crate) fn save(&self, translator: &NatTranslator, saving: &mut SavePacing) {
        let start = Instant::now();
        if saving.paused_until.is_some_and(|until| start < until) {
            return;
        }
        let flows = translator.save(start);
        if flows.is_empty() && !saving.had_flows {
            return;
        }
        saving.had_flows = !flows.is_empty();
        let Ok(clock) = BootTime::now() else { return };
        let flow = |it: SavedFlow| (it.protocol, it.client, it.vip, it.backend, it.mask, it.idle_ms, it.expects);
        let flows = flows.into_iter().map(flow).collect();
        let file = FlowFileContents { version: VERSION, boot: clock.boot, seed: translator.seed(), flows };
        let written = serde_json::to_vec(&file).map_err(|error| error.to_string());
        let worked = start.elapsed();
        if let Err(error) =
            written.and_then(|bytes| self.directory.replace(FILE, &bytes).map_err(|error| error.to_string()))
        {
            tracing::debug!(cause = error, "flows through virtual addresses are not kept for now");
        }
        saving.paused_until = Some(Instant::now() + pause_after(worked, start.elapsed()));
    }
}

/// The flows to restore. Recent ones come first, since a client's port may have been reused since the last save. For a flow in both
/// lists, the saved entry is more up to date.
fn merge(mut recent: Vec<SavedFlow>, saved: Vec<SavedFlow>) -> Vec<SavedFlow> {
    let key = |flow: &SavedFlow| (flow.protocol, flow.client, flow.vip, flow.backend, flow.mask);
    let known: HashSet<_> = saved.iter().map(key).collect();
    recent.retain(|flow| !known.contains(&key(flow)));
    recent.extend(saved);
    recent
}

fn pause_after(worked: Duration, took: Duration) -> Duration {
    (worked * PAUSE_PER_WORK).max(took * PAUSE_PER_SAVE)
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    /// A state directory, and a table with one flow.
    fn world(now: Instant) -> (tempfile::TempDir, ServiceFlowFile, NatTranslator) {
        let place = tempfile::tempdir().expect("a directory");
        let directory = Arc::new(StateDir::open(place.path()).expect("a state directory"));
        let translator = NatTranslator::new(1024, [7; 16], now);
        let at = |text: &str| text.parse::<SocketAddr>().expect("an address");
        let flow = SavedFlow {
            protocol: 6,
            client: at("10.42.1.5:1000"),
            vip: at("10.96.0.1:80"),
            backend: at("10.42.2.5:8080"),
            mask: None,
            idle_ms: 0,
            expects: [1, 2],
        };
        assert_eq!(translator.restore(&[flow], now), 1);
        let file = ServiceFlowFile::new(&directory, place.path(), "overlay0");
        (place, file, translator)
    }

    #[test]
    fn file_of_a_large_table_is_read_and_one_beyond_all_bounds_is_not() {
        let now = Instant::now();
        let (place, file, translator) = world(now);
        file.save(&translator, &mut SavePacing::default());
        let path = place.path().join(FILE);
        let mut bytes = std::fs::read(&path).expect("saved");
        // JSON ignores trailing spaces.
        bytes.resize(MIN_READ_LIMIT as usize + 1, b' ');
        std::fs::write(&path, bytes).expect("writable");
        assert_eq!(file.restore(100_000, [8; 16], now).len(), 1);
        assert!(file.load(1024).is_err());
        assert!(file.restore(1024, [8; 16], now).is_empty());
    }

    #[test]
    fn connection_that_came_after_the_last_save_is_restored() {
        let now = Instant::now();
        let (_place, file, translator) = world(now);
        file.save(&translator, &mut SavePacing::default());
        let mut later = translator.save(now);
        later[0].client.set_port(1001);
        assert_eq!(file.restore(1024, [8; 16], now).restore(&later, now), 1);
        assert_eq!(file.restore(1024, [8; 16], now).len(), 2);
    }

    #[test]
    fn longest_flow_fits_into_its_part_of_the_bound() {
        let end = SocketAddr::new(IpAddr::from([u16::MAX; 8]), u16::MAX);
        let flow: FlowRow = (u8::MAX, end, end, end, Some(end), u64::MAX, [u32::MAX; 2]);
        let written = serde_json::to_vec(&flow).expect("plain values");
        assert!((written.len() as u64) < FLOW_BYTES, "{}", written.len());
    }

    #[test]
    fn saving_rests_after_it_took_long() {
        let (ms, now) = (Duration::from_millis, Instant::now());
        assert_eq!(pause_after(ms(100), ms(200)), ms(5000));
        assert_eq!(pause_after(ms(10), ms(3000)), ms(30_000));
        let (place, file, translator) = world(now);
        let mut saving = SavePacing { paused_until: Some(now + Duration::from_secs(3600)), ..SavePacing::default() };
        file.save(&translator, &mut saving);
        assert!(!place.path().join(FILE).exists());
        file.save(&translator, &mut saving.without_pause());
        assert!(place.path().join(FILE).exists());
    }
}
