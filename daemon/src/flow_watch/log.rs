//! The log behind `flow watch`. A flow that comes again moves its line to the end, so a busy client takes one line, not the whole log.
//!
//! A line's number is the time of its last change in microseconds, raised where needed to make it unique. A cursor therefore also
//! fits the next run of the daemon.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;

use overlay_control::api::{EndKind, FlowVerdict, WatchCursor};
use overlay_dataplane::FlowTuple;
use overlay_wire::packet::protocol::has_ports;

/// Each verdict has its own lines, so that a port scan does not displace the flows. Together they take about 1.5 MiB.
const CAPACITIES: [(FlowVerdict, usize); 3] =
    [(FlowVerdict::Allowed, 4096), (FlowVerdict::Denied, 1024), (FlowVerdict::Dropped, 512)];
/// The longest rule or name that is kept, in characters.
const MAX_TEXT: usize = 512;

/// A flow event with its names.
#[derive(Debug, Clone)]
pub(super) struct NamedFlowEvent {
    pub(super) tuple: FlowTuple,
    pub(super) verdict: FlowVerdict,
    pub(super) why: String,
    pub(super) count: u64,
    /// Of the source and the destination.
    pub(super) names: [Option<(Option<EndKind>, String)>; 2],
    pub(super) projects: [Option<String>; 2],
    pub(super) service: Option<(Arc<str>, u16)>,
}

#[derive(Debug)]
pub(super) struct LineRecord {
    pub(super) tuple: FlowTuple,
    pub(super) verdict: FlowVerdict,
    pub(super) why: Arc<str>,
    pub(super) count: u64,
    pub(super) names: [Option<(Option<EndKind>, Arc<str>)>; 2],
    pub(super) projects: [Option<Arc<str>>; 2],
    pub(super) service: Option<(Arc<str>, u16)>,
    pub(super) first_ms: u64,
    pub(super) last_ms: u64,
}

impl LineRecord {
    fn key(&self) -> (FlowTuple, Arc<str>) {
        let dst_port = if has_ports(self.tuple.protocol) { self.tuple.dst_port } else { 0 };
        (FlowTuple { src_port: 0, dst_port, ..self.tuple }, Arc::clone(&self.why))
    }

    /// Whether both are about the same containers. An address may have gone to another one, and a name may be learned late.
    fn has_ends_of(&self, other: &Self) -> bool {
        self.names.iter().zip(&other.names).all(|(own, other)| own.is_none() || other.is_none() || own == other)
    }
}

/// The lines of one verdict.
#[derive(Debug, Default)]
struct VerdictLines {
    lines: BTreeMap<u64, Box<LineRecord>>,
    numbers: HashMap<(FlowTuple, Arc<str>), u64>,
    /// The number of the last line that was removed for lack of space.
    last_evicted: u64,
}

#[derive(Debug)]
pub(super) struct WatchLog {
    /// In the order of [`CAPACITIES`].
    partitions: [VerdictLines; 3],
    /// Names and rules, each stored once.
    texts: HashSet<Arc<str>>,
    /// The number of texts at which unused ones are removed.
    sweep_at: usize,
    last: u64,
    /// Flows and packets that never got a line.
    missed: u64,
    /// The number that was taken when that last happened.
    missed_at: u64,
}

impl WatchLog {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            partitions: Default::default(),
            texts: HashSet::new(),
            sweep_at: 0,
            last: now_ms * 1000,
            missed: 0,
            missed_at: 0,
        }
    }

    pub(super) fn insert(&mut self, seen: NamedFlowEvent, now_ms: u64) {
        let NamedFlowEvent { tuple, verdict, why, count, names, projects, service } = seen;
        let projects = projects.map(|project| Some(self.text(&project?)));
        let (why, names) = (self.text(&why), names.map(|name| name.map(|(kind, name)| (kind, self.text(&name)))));
        let mut record = Box::new(LineRecord {
            tuple,
            verdict,
            why,
            count,
            names,
            projects,
            service,
            first_ms: now_ms,
            last_ms: now_ms,
        });
        self.last = (self.last + 1).max(now_ms * 1000);
        let Some((partition, (_, capacity))) =
            self.partitions.iter_mut().zip(CAPACITIES).find(|(_, (its, _))| *its == verdict)
        else {
            return;
        };
        let earlier = partition.numbers.insert(record.key(), self.last);
        let earlier = earlier.filter(|number| partition.lines.get(number).is_some_and(|old| old.has_ends_of(&record)));
        if let Some(old) = earlier.and_then(|number| partition.lines.remove(&number)) {
            (record.first_ms, record.count) = (old.first_ms, old.count + count);
            record.names.iter_mut().zip(old.names).for_each(|(name, old)| *name = name.take().or(old));
            record.projects.iter_mut().zip(old.projects).for_each(|(own, old)| *own = own.take().or(old));
            record.service = record.service.take().or(old.service);
        }
        partition.lines.insert(self.last, record);
        if partition.lines.len() > capacity
            && let Some((number, oldest)) = partition.lines.pop_first()
        {
            partition.last_evicted = number;
            if partition.numbers.get(&oldest.key()) == Some(&number) {
                partition.numbers.remove(&oldest.key());
            }
        }
    }

    pub(super) fn count_missed(&mut self, count: u64, now_ms: u64) {
        if count > 0 {
            self.last = (self.last + 1).max(now_ms * 1000);
            (self.missed, self.missed_at) = (self.missed + count, self.last);
        }
    }

    /// The time at which flows were last missed, if a watcher has not been told of them.
    pub(super) fn missed_after(&self, cursor: WatchCursor) -> Option<u64> {
        (self.missed > cursor.missed).then_some(self.missed_at / 1000)
    }

    fn text(&mut self, text: &str) -> Arc<str> {
        let text = text.char_indices().nth(MAX_TEXT).map_or(text, |(end, _)| &text[..end]);
        if let Some(known) = self.texts.get(text) {
            return Arc::clone(known);
        }
        if self.texts.len() >= self.sweep_at {
            self.texts.retain(|text| Arc::strong_count(text) > 1);
            self.sweep_at = 2 * self.texts.len() + 64;
        }
        let text = Arc::from(text);
        self.texts.insert(Arc::clone(&text));
        text
    }

    /// The cursor after the last line.
    pub(super) fn end(&self) -> WatchCursor {
        WatchCursor { after: self.last, missed: self.missed, has_more: false }
    }

    /// The cursor of a watcher that begins `back_ms` ago.
    pub(super) fn cursor_at(&self, now_ms: u64, back_ms: u64) -> WatchCursor {
        let after = if back_ms == 0 { self.last } else { now_ms.saturating_sub(back_ms) * 1000 };
        WatchCursor { after, missed: if self.missed_at > after { 0 } else { self.missed }, has_more: false }
    }

    /// A watcher's cursor. One from the future is from an earlier run, before the clock was set back.
    pub(super) fn resume(&self, cursor: WatchCursor) -> WatchCursor {
        if cursor.after > self.last { WatchCursor::default() } else { cursor }
    }

    /// The time of the last selected line after this number that is no longer remembered.
    pub(super) fn evicted_after(&self, after: u64, is_selected: impl Fn(FlowVerdict) -> bool) -> Option<u64> {
        let selected = self.partitions.iter().zip(CAPACITIES).filter(|(_, (verdict, _))| is_selected(*verdict));
        selected
            .map(|(partition, _)| partition.last_evicted)
            .max()
            .filter(|number| *number > after)
            .map(|number| number / 1000)
    }

    /// The lines after a number, oldest first.
    pub(super) fn after(&self, after: u64) -> Vec<(u64, &LineRecord)> {
        let all = self.partitions.iter().flat_map(|partition| partition.lines.range(after.saturating_add(1)..));
        let mut lines: Vec<_> = all.map(|(number, record)| (*number, &**record)).collect();
        lines.sort_by_key(|(number, _)| *number);
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seen(verdict: FlowVerdict, (src_port, dst_port): (u16, u16), client: Option<&str>) -> NamedFlowEvent {
        let (src, dst) = ([10, 42, 1, 4].into(), [10, 42, 2, 4].into());
        let names = [client.map(|name| (Some(EndKind::Container), name.to_owned())), None];
        let tuple = FlowTuple { src, dst, protocol: 6, src_port, dst_port };
        NamedFlowEvent {
            tuple,
            verdict,
            why: "rule 1".to_owned(),
            count: 1,
            names,
            projects: [None, None],
            service: None,
        }
    }

    #[test]
    fn repeated_flow_is_one_line_until_its_address_goes_to_another_container() {
        let mut log = WatchLog::new(1);
        for (port, client) in [None, Some("web"), None, Some("job")].into_iter().enumerate() {
            log.insert(seen(FlowVerdict::Allowed, (port as u16, 80), client), 10 + port as u64);
        }
        let shown = |(_, it): (u64, &LineRecord)| (it.names[0].clone().unwrap().1, it.count, it.first_ms, it.last_ms);
        let lines: Vec<_> = log.after(0).into_iter().map(shown).collect();
        assert_eq!(lines, [("web".into(), 3, 10, 12), ("job".into(), 1, 13, 13)]);
        assert_eq!([0, 1, 2].map(|back| log.after(log.cursor_at(13, back).after).len()), [0, 1, 2]);
    }

    #[test]
    fn port_scan_takes_bounded_memory_displaces_no_flow_and_is_reported() {
        let mut log = WatchLog::new(1);
        log.insert(seen(FlowVerdict::Allowed, (1, 80), None), 2);
        let before = log.end().after;
        (1..=u16::MAX).for_each(|port| log.insert(seen(FlowVerdict::Denied, (1, port), Some(&port.to_string())), 3));
        assert_eq!((log.after(0).len(), log.partitions[1].numbers.len()), (1025, 1024));
        assert!(log.texts.len() < 2200, "{}", log.texts.len());
        assert!(log.evicted_after(before, |_| true).is_some());
        assert_eq!(log.evicted_after(before, |verdict| verdict == FlowVerdict::Allowed), None);
        assert_eq!(log.evicted_after(log.end().after, |_| true), None);
    }

    #[test]
    fn cursor_of_an_earlier_run_misses_no_line_even_if_the_clock_was_set_back() {
        for start_ms in [50, 200] {
            let (cursor, mut log) = (WatchLog::new(100).end(), WatchLog::new(start_ms));
            log.insert(seen(FlowVerdict::Dropped, (1, 80), None), start_ms);
            assert_eq!(log.after(log.resume(cursor).after).len(), 1);
        }
    }

    #[test]
    fn missed_flows_are_reported_once_and_only_within_the_time_asked_for() {
        let mut log = WatchLog::new(1);
        log.count_missed(7, 100);
        let cursors = [log.cursor_at(200, 150), log.cursor_at(200, 50), log.cursor_at(100, 0), log.end()];
        assert_eq!(cursors.map(|cursor| log.missed_after(cursor)), [Some(100), None, None, None]);
    }
}
