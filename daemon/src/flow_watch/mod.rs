//! The flows and drops that this host remembers for `flow watch` and the status page.
//!
//! Workers only fill their tables of flow events. Names and the text of rules are added here, on a blocking thread.

mod describe;
mod log;
mod naming;
mod recorder;
mod saved_recording;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use overlay_control::Timestamp;
use overlay_control::api::{FlowLine, FlowVerdict, WatchCursor, WatchFilter, WatchedEnd};
use overlay_dataplane::policy::pod_policy::{CompiledPodPolicy, FlowAge};
use overlay_dataplane::policy::{DecidedBy, DefaultReason, FlowDecision, FlowEventBatch, PacketEvent};
use overlay_dataplane::{FlowTuple, PacketTables, trace};
use overlay_dataplane::{OwnerLocation, Party, PartyKind, StepOutcome, explain};
use overlay_director::advice::yields_to_rule;
use overlay_plumbing::ports::table::NAMES_PORT;
use overlay_plumbing::tables::host_policy::{RefusedCall, refused_calls};
use overlay_wire::packet::protocol::{ICMPV6, UDP};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::log::{LineRecord, NamedFlowEvent, WatchLog};
use self::naming::FlowNamer;
pub(crate) use self::recorder::{FlowRecorder, RECORDING_FILE, RecordingReply, SHADOW_FILE};
pub(crate) use self::saved_recording::HostRoster;
use crate::discovery::names::{LookupEvent, NameState};
use crate::process::clock::unix_ms;
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// A name that was unknown is looked up again for this long. Later the address may be another container's.
const LATE_NAME_MS: u64 = 30_000;

/// The kernel counts a refusal's age in ticks. Younger ones wait for the next look, so that none is read twice.
const KERNEL_TICK_MS: u64 = 20;

/// A watcher's query to one host.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct PageRequest {
    pub(crate) filter: WatchFilter,
    pub(crate) cursor: Option<WatchCursor>,
    /// How far to look back without a cursor.
    pub(crate) back_ms: u64,
}

/// One host's answer.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct WatchPage {
    /// Their field `host` is empty: the requester knows whom it has asked.
    pub(crate) lines: Vec<FlowLine>,
    pub(crate) cursor: WatchCursor,
    /// The reasons why lines are missing.
    pub(crate) gaps: Vec<String>,
}

#[derive(Debug)]
pub(crate) struct FlowWatcher {
    gossip_view: Arc<GossipView>,
    name_state: Arc<NameState>,
    packet_path: Arc<PacketPath>,
    /// The configured name of our nft tables.
    nft_table: String,
    /// The time up to which the kernel's refusals are in the log.
    kernel_read_ms: AtomicU64,
    /// Only blocking threads lock it.
    log: Mutex<WatchLog>,
}

impl FlowWatcher {
    pub(crate) fn new(
        gossip_view: Arc<GossipView>,
        name_state: Arc<NameState>,
        packet_path: Arc<PacketPath>,
        nft_table: String,
    ) -> Self {
        let log = Mutex::new(WatchLog::new(unix_ms()));
        Self { gossip_view, name_state, packet_path, nft_table, kernel_read_ms: AtomicU64::new(0), log }
    }

    fn naming(&self) -> FlowNamer<'_> {
        let (shared, identities) = (&*self.packet_path.shared, Arc::clone(&self.gossip_view.view.load().identities));
        FlowNamer { zone: self.name_state.zone.load_full(), identities, services: shared.services.load_full(), shared }
    }

    /// Remembers the workers' flow events, and counts `lost` flows that did not fit a table or queue on their way here.
    pub(crate) fn record(&self, batches: &[FlowEventBatch], lost: u64, tables: &PacketTables) {
        let (naming, now_ms, mut log) = (self.naming(), unix_ms(), self.log.lock());
        let seen = |tuple: &FlowTuple, verdict, why, count: u32| NamedFlowEvent {
            tuple: *tuple,
            verdict,
            why,
            count: count.into(),
            names: [naming.name(tuple.src), naming.name(tuple.dst).or_else(|| FlowNamer::domain(tables, tuple))],
            projects: [tuple.src, tuple.dst].map(|address| naming.project(address)),
            service: naming.service(tuple),
        };
        log.count_missed(lost, now_ms);
        for batch in batches {
            log.count_missed(batch.missed + batch.missed_drops, now_ms);
            // The daemons' own probes are left out, and so is the inner leg of a call that the mesh carries.
            let is_inner = |by| matches!(by, DecidedBy::Default(DefaultReason::Hosts | DefaultReason::Mesh));
            for flow in batch.sightings.iter().filter(|it| !is_inner(it.fate.decision.by)) {
                let verdict = if flow.fate.decision.allows() { FlowVerdict::Allowed } else { FlowVerdict::Denied };
                let mut why = describe_rules(tables, batch.gates.as_deref(), flow);
                if verdict == FlowVerdict::Denied {
                    why += &self.advice(tables, &flow.tuple, flow.fate.decision.by);
                }
                log.insert(seen(&flow.tuple, verdict, why, flow.count), now_ms);
            }
            // Every new link announces itself to such groups.
            let is_announcement = |tuple: &FlowTuple| tuple.protocol == ICMPV6 && tuple.dst.is_multicast();
            for drop in batch.drops.iter().filter(|it| !is_announcement(&it.tuple)) {
                log.insert(seen(&drop.tuple, FlowVerdict::Dropped, drop.fate.name().to_owned(), drop.count), now_ms);
            }
        }
    }

    /// The end of a line about a refusal by the default: the rule that allows the flow.
    fn advice(&self, tables: &PacketTables, tuple: &FlowTuple, by: DecidedBy) -> String {
        match by {
            DecidedBy::Default(reason) if yields_to_rule(reason) => {
                format!("; permitted by `{}`", self.gossip_view.view.load().allowing_rule(tables, tuple))
            }
            _ => String::new(),
        }
    }

    /// Remembers the calls that the default has refused in the kernel since the last look.
    fn record_kernel_refusals(&self) -> io::Result<()> {
        let (calls, now_ms) = (refused_calls(&self.nft_table)?, unix_ms());
        let until_ms = now_ms - KERNEL_TICK_MS;
        let since_ms = self.kernel_read_ms.swap(until_ms, Ordering::Relaxed);

        let (naming, snapshot) = (self.naming(), self.packet_path.shared.snapshot.load());
        let tables = &snapshot.tables;
        let is_own =
            |address| tables.party(address) == Party { kind: PartyKind::Host, location: Some(OwnerLocation::Local) };
        for RefusedCall { from, to, protocol, age } in calls {
            let at_ms = now_ms.saturating_sub(age.as_millis() as u64);
            if at_ms <= since_ms || at_ms > until_ms {
                continue;
            }
            // A container sees a call to 127.0.0.1 come from the host's overlay address.
            let src = tables.host_address(from).filter(|_| from.is_loopback()).unwrap_or(from);
            let tuple = FlowTuple { src, dst: to.ip(), protocol, src_port: 0, dst_port: to.port() };

            let step = explain(tables, &tuple, is_own).pop().filter(|step| step.outcome != StepOutcome::Pass);
            let why = match step.and_then(|step| step.decided_by) {
                Some(by) => trace::describe_policy(tables, &tuple, by) + &self.advice(tables, &tuple, by),
                None => "the default of an earlier policy".to_owned(),
            };
            let names = [naming.name(src), naming.name(tuple.dst)];
            let projects = [src, tuple.dst].map(|address| naming.project(address));
            let event =
                NamedFlowEvent { tuple, verdict: FlowVerdict::Denied, why, count: 1, names, projects, service: None };
            self.log.lock().insert(event, at_ms);
        }
        Ok(())
    }

    /// Remembers the queries that the policy has refused, as flows to this host's DNS server.
    pub(crate) fn record_refusals(&self, lookups: &[LookupEvent], tables: &PacketTables) {
        let (naming, now_ms, mut log) = (self.naming(), unix_ms(), self.log.lock());
        for LookupEvent { client, name, refused_by, .. } in lookups {
            let (Some(by), Some(dst)) = (refused_by, tables.host_address(*client)) else { continue };
            let tuple = FlowTuple { src: *client, dst, protocol: UDP, src_port: 0, dst_port: NAMES_PORT };
            let names = [naming.name(*client), Some((None, format!("domain:{name}")))];
            let why = format!("DNS gives no answer for {name}; {by}");
            let projects = [naming.project(*client), None];
            log.insert(
                NamedFlowEvent { tuple, verdict: FlowVerdict::Denied, why, count: 1, names, projects, service: None },
                now_ms,
            );
        }
    }

    /// The lines after a cursor, as far as their JSON fits into `max_bytes`. It blocks.
    pub(crate) fn page(&self, request: &PageRequest, max_bytes: usize) -> WatchPage {
        let unread = self.record_kernel_refusals().err();
        let (naming, now_ms, log) = (self.naming(), unix_ms(), self.log.lock());
        let cursor = request.cursor.map_or_else(|| log.cursor_at(now_ms, request.back_ms), |it| log.resume(it));
        let mut gaps =
            Vec::from_iter(unread.map(|error| format!("the refusals of the kernel cannot be read: {error}")));
        if let Some(until) = log.missed_after(cursor) {
            gaps.push(format!("some flows up to {} came too fast to be recorded", Timestamp::from_unix_ms(until)));
        }
        let is_selected = |verdict| request.filter.verdicts.is_empty() || request.filter.verdicts.contains(&verdict);
        if let Some(until) = log.evicted_after(cursor.after, is_selected) {
            gaps.push(format!("lines up to {} are no longer remembered", Timestamp::from_unix_ms(until)));
        }
        let mut page = WatchPage { lines: Vec::new(), cursor: log.end(), gaps };
        let mut bytes = 0;
        for (number, record) in log.after(cursor.after) {
            let line = line(record, &naming, now_ms);
            if request.filter.matches(&line, |word| naming.zone.addresses_of(word)) {
                bytes += serde_json::to_vec(&line).map_or(0, |text| text.len() + 1);
                if bytes > max_bytes && !page.lines.is_empty() {
                    (page.cursor.after, page.cursor.has_more) = (number - 1, true);
                    break;
                }
                page.lines.push(line);
            }
        }
        page
    }
}

/// Describes a decision. `gates` are those at the start of its batch: policies may have changed since, or a pod may have ended.
fn describe_rules(
    tables: &PacketTables,
    pod_policy: Option<&CompiledPodPolicy>,
    flow: &PacketEvent<FlowDecision>,
) -> String {
    let (tuple, FlowDecision { decision, list, .. }) = (&flow.tuple, flow.fate);
    let earlier = |is_closed: bool| {
        let passage = pod_policy?.judge(tuple, FlowAge::New);
        (passage.obstacle().is_some() == is_closed).then_some(pod_policy?.describe_verdicts(tuple, &passage))
    };
    let texts = match decision.by {
        DecidedBy::Rule(place) if list != tables.policy.list() => {
            Some(vec![format!("rule {} of the previous policy", place + 1)])
        }
        DecidedBy::Gate(_) => earlier(true),
        DecidedBy::Default(DefaultReason::Hosts | DefaultReason::Node | DefaultReason::Internal) => None,
        DecidedBy::Default(reason) => earlier(false).map(|texts| [texts, vec![reason.to_string()]].concat()),
        _ => None,
    };
    texts.map_or_else(|| trace::describe_policy(tables, tuple, decision.by), |texts| texts.join("; "))
}

fn line(record: &LineRecord, naming: &FlowNamer<'_>, now_ms: u64) -> FlowLine {
    let (tuple, is_recent) = (&record.tuple, now_ms.saturating_sub(record.last_ms) < LATE_NAME_MS);
    let end = |address, port, side: usize| {
        let name = record.names[side].as_ref().map(|(kind, name)| (*kind, name.to_string()));
        let end =
            naming.end(address, (tuple.protocol, port), name.or_else(|| naming.name(address).filter(|_| is_recent)));
        let project = record.projects[side].as_deref().map(str::to_owned);
        WatchedEnd { project: project.or_else(|| naming.project(address).filter(|_| is_recent)), ..end }
    };
    FlowLine {
        time: Timestamp::from_unix_ms(record.last_ms),
        first: Timestamp::from_unix_ms(record.first_ms),
        count: record.count,
        host: String::new(),
        verdict: record.verdict,
        why: record.why.to_string(),
        protocol: tuple.protocol,
        source: end(tuple.src, tuple.src_port, 0),
        destination: end(tuple.dst, tuple.dst_port, 1),
        service: record.service.as_ref().map(|(name, port)| (name.to_string(), *port)),
    }
}
