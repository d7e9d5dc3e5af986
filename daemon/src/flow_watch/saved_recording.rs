//! A recording with its file in the state directory.
//!
//! New kinds of flow are saved within seconds. Otherwise only the file's time moves on, and after a crash that says since when nothing
//! was recorded.

mod roster;

use std::io::{BufWriter, Write as _};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use overlay_dataplane::history::ActiveRecording;
use overlay_routing::gossip::MemberView;
use overlay_wire::policy::recorded::{RecordedFlow, RecordingCoverage, RecordingData};
use serde::{Deserialize, Serialize};

pub(crate) use self::roster::HostRoster;
use crate::process::clock::unix_now;
use crate::storage::StateDir;

const VERSION: u32 = 1;
const MAX_FILE_BYTES: u64 = 64 << 20;
/// The interval at which the file is written if only its counts have changed.
const SAVE_COUNTS_EVERY: Duration = Duration::from_secs(600);
/// The pause after a save is this many times as long as the save.
const PAUSE_FACTOR: u32 = 50;
/// The flow table still has the connections of a shorter gap, in seconds.
const HARMLESS_GAP_SECS: u64 = 10;
const MAX_GAPS: usize = 32;
/// The most JSON of one flow, in bytes: with its addresses and rule, and without.
const FLOW_BYTES: usize = 280;
const PLAIN_FLOW_BYTES: usize = 140;

#[derive(Serialize, Deserialize)]
struct RecordingFile<R> {
    version: u32,
    recorded: R,
    #[serde(default)]
    roster: Option<HostRoster>,
}

#[derive(Debug, Default)]
pub(super) struct SavedRecording {
    file: &'static str,
    pub(super) recording: Option<ActiveRecording>,
    /// The other hosts that were members while it ran; `None` until the first look at them.
    pub(super) roster: Option<HostRoster>,
    /// The coverage in the file, and when it was written.
    saved: Option<(RecordingCoverage, Instant)>,
    paused_until: Option<Instant>,
    pub(super) scan_fault: Option<String>,
    pub(super) file_fault: Option<String>,
}

impl SavedRecording {
    pub(super) fn open(directory: &StateDir, file: &'static str) -> Self {
        let mut saved_recording = Self { file, ..Self::default() };
        match load(directory, file) {
            Ok(Some((recording, roster))) => {
                saved_recording.recording = Some(recording);
                saved_recording.roster = roster;
            }
            Ok(None) => {}
            Err(why) => saved_recording.file_fault = Some(format!("{file} cannot be read: {why}")),
        }
        saved_recording
    }

    pub(super) fn coverage(&self) -> Option<&RecordingCoverage> {
        self.recording.as_ref().map(|it| &it.recorded().coverage)
    }

    pub(super) fn is_running(&self) -> bool {
        self.coverage().is_some_and(|it| unix_now() < it.until)
    }

    /// Replaces the recording with an empty one.
    pub(super) fn begin(&mut self, until: u64, shadow: Option<u64>) {
        let coverage =
            RecordingCoverage { since: unix_now(), until, is_detailed: true, shadow, ..RecordingCoverage::default() };
        let recording = Some(ActiveRecording::resume(RecordingData { coverage, ..RecordingData::default() }));
        *self = Self { file: self.file, recording, ..Self::default() };
    }

    /// Adds the present members to the roster. An ended recording takes them only if it was saved without one.
    pub(super) fn note_members(&mut self, members: &[MemberView]) {
        // Just after a start, no member may be known yet.
        let lacks_roster = self.recording.is_some() && self.roster.is_none() && !members.is_empty();
        if !self.is_running() && !lacks_roster {
            return;
        }

        let mut has_changed = self.roster.is_none();
        let roster = self.roster.get_or_insert_default();
        for member in members {
            has_changed |= roster.insert(member.host, &member.name);
        }
        if has_changed {
            self.saved = None;
        }
    }

    /// Moves the end of the recording.
    pub(super) fn set_end(&mut self, until: impl FnOnce(&RecordingCoverage) -> u64) {
        if let Some(coverage) = self.recording.as_mut().map(ActiveRecording::coverage_mut) {
            coverage.until = until(coverage);
            self.paused_until = None;
        }
    }

    pub(super) fn delete(&mut self, directory: &StateDir) -> Result<(), String> {
        directory.remove(self.file).map_err(|error| error.to_string())?;
        *self = Self { file: self.file, ..Self::default() };
        Ok(())
    }

    /// The part after the ends and flows that a reader has, in at most `max_bytes` of JSON.
    pub(super) fn part(&self, ends: usize, flows: usize, max_bytes: usize) -> Option<RecordingData> {
        self.recording.as_ref().map(|it| part_of(it.recorded(), (ends, flows), max_bytes))
    }

    pub(super) fn save(&mut self, directory: &StateDir, is_last: bool) {
        let (Some(recording), start) = (&self.recording, Instant::now()) else { return };
        let recorded = recording.recorded();
        let is_same = |saved: &RecordingCoverage| {
            RecordingCoverage { missed: saved.missed, ..recorded.coverage.clone() } == *saved
        };
        let saved_at = self.saved.as_ref().filter(|(saved, _)| is_same(saved)).map(|(_, at)| *at);
        if saved_at.is_some_and(|at| !self.is_running() || !is_last && start < at + SAVE_COUNTS_EVERY) {
            // If this fails, a later start only reports a longer gap.
            let file = std::fs::File::open(directory.file(self.file));
            let _ = file.and_then(|file| file.set_modified(SystemTime::now()));
            return;
        }
        if !is_last && self.paused_until.is_some_and(|until| start < until) {
            return;
        }

        let outcome = directory.replace_with(self.file, |file| {
            let mut writer = BufWriter::new(file);
            serde_json::to_writer(
                &mut writer,
                &RecordingFile { version: VERSION, recorded, roster: self.roster.clone() },
            )?;
            writer.flush()
        });
        self.saved = outcome.is_ok().then(|| (recorded.coverage.clone(), start));
        self.paused_until = Some(start + start.elapsed() * PAUSE_FACTOR);
        self.file_fault = outcome.err().map(|error| format!("it cannot be saved: {error}"));
    }
}

type LoadedRecording = (ActiveRecording, Option<HostRoster>);

fn load(directory: &StateDir, file: &str) -> Result<Option<LoadedRecording>, Box<dyn std::error::Error>> {
    let Some(bytes) = directory.read(file, MAX_FILE_BYTES)? else { return Ok(None) };
    let RecordingFile { version, mut recorded, roster } =
        serde_json::from_slice::<RecordingFile<RecordingData>>(&bytes)?;
    if version != VERSION {
        return Err(format!("it has format {version}, and this release reads format {VERSION}").into());
    }

    let written = std::fs::metadata(directory.file(file))?.modified()?.duration_since(UNIX_EPOCH)?;
    let (gaps, gap) = (&mut recorded.coverage.gaps, (written.as_secs(), unix_now().min(recorded.coverage.until)));
    if gap.0 + HARMLESS_GAP_SECS < gap.1 {
        let start = if gaps.len() < MAX_GAPS { gap.0 } else { gaps.pop().map_or(gap.0, |last| last.0) };
        gaps.push((start, gap.1));
    }
    Ok(Some((ActiveRecording::resume(recorded), roster)))
}

/// The part after the ends and flows that a reader has. Flows follow only once it has all ends.
fn part_of(recorded: &RecordingData, (ends, flows): (usize, usize), max_bytes: usize) -> RecordingData {
    let mut part = RecordingData { coverage: recorded.coverage.clone(), ..RecordingData::default() };
    let mut bytes = serde_json::to_vec(&part).map_or(0, |text| text.len());
    for end in recorded.ends.iter().skip(ends) {
        bytes += serde_json::to_vec(end).map_or(0, |text| text.len() + 1);
        if bytes > max_bytes && !part.ends.is_empty() {
            return part;
        }
        part.ends.push(end.clone());
    }
    let fits = |flow: &&RecordedFlow| {
        bytes += if flow.between.is_some() || flow.refused_by.is_some() { FLOW_BYTES } else { PLAIN_FLOW_BYTES };
        bytes <= max_bytes
    };
    part.flows.extend(recorded.flows.iter().skip(flows).take_while(fits));
    part
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::path::{Path, PathBuf};

    use overlay_wire::policy::recorded::{RecordedEnd, RecordedEndKind, RecordedOutcome};
    use serde_json::Value;

    use super::*;

    #[test]
    fn recording_of_every_release_opens_whole() {
        let children = |folder: PathBuf| fs::read_dir(folder).into_iter().flatten().map(|entry| entry.unwrap().path());
        let hosts = children(Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fixtures")).flat_map(children);
        let files: Vec<_> = hosts.filter_map(|host| fs::read(host.join("recording.json")).ok()).collect();
        assert!(!files.is_empty());

        for bytes in files {
            let temporary = tempfile::tempdir().unwrap();
            let directory = StateDir::open(temporary.path()).unwrap();
            directory.replace("recording.json", &bytes).unwrap();
            let (recording, _) = load(&directory, "recording.json").unwrap().unwrap();

            let stored: Value = serde_json::from_slice(&bytes).unwrap();
            let loaded = serde_json::to_value(recording.recorded()).unwrap();
            for part in ["coverage", "ends", "flows"] {
                assert_eq!(loaded[part], stored["recorded"][part], "{part}");
            }
        }
    }

    #[test]
    fn parts_fit_their_room_and_add_up_to_the_whole() {
        let ends = (0..=255).map(|last| RecordedEnd::at(RecordedEndKind::Server, [192, 0, 2, last].into())).collect();
        let (outcome, count) = (RecordedOutcome::Unanswered, u64::MAX);
        let longest = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff/128".parse().unwrap();
        let flow = |port| {
            let (between, refused_by) = (port % 2 == 0).then_some(([longest; 2], u32::MAX)).unzip();
            RecordedFlow {
                from: 255,
                to: u32::MAX,
                count,
                between,
                refused_by,
                ..RecordedFlow::new(132, port, outcome)
            }
        };
        let whole = RecordingData { ends, flows: (65_000..=65_535).map(flow).collect(), ..RecordingData::default() };

        let mut read = RecordingData::default();
        while read != whole {
            let part = part_of(&whole, (read.ends.len(), read.flows.len()), 2000);
            assert!(serde_json::to_vec(&part).unwrap().len() <= 2000 && part != RecordingData::default());
            assert!(part.flows.is_empty() || read.ends.len() + part.ends.len() == whole.ends.len());
            read.ends.extend(part.ends);
            read.flows.extend(part.flows);
        }
    }
}
