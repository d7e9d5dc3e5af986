//! Queries to other members about their flows, checks, sites, open ports and the authority's key, and the answers to theirs.
//!
//! Both are JSON, and answers are deflated.

use std::collections::{BTreeMap, HashMap};
use std::io::Read as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use flate2::Compression;
use flate2::read::{DeflateDecoder, DeflateEncoder};
use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use overlay_control::api::{CheckInfo, RecordingAction};
use overlay_control::{ApiError, Code};
use overlay_dataplane::policy::FLOW_EVENT_DELAY;
use overlay_director::exposure::{ExposureReports, HostExposure};
use overlay_routing::gossip::{CertificateStatus, MemberView};
use overlay_wire::gossip::query::{MAX_CHUNK_BYTES, MAX_CHUNKS};
use overlay_wire::membership::{Certificate, MemberRights};
use overlay_wire::service::Health;
use overlay_wire::{HostId, Prefix};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::services::ServiceState;
use crate::flow_watch::{FlowRecorder, FlowWatcher, PageRequest, RecordingReply, WatchPage};
use crate::membership::{AuthorityChunk, MembershipState, RightsWork};
use crate::process::clock::unix_ms;
use crate::requests::lookup::label_lookup;
use crate::requests::traffic::exposure_context::{ExposureReader, ReportPage};
use crate::requests::traffic::site_counters::SiteCounters;
use crate::state::coordinator::SharedCoordinator;
use crate::state::gossip_view::GossipView;

/// The label of a certificate that lets a host watch others, without permission to change the policy.
const WATCH_LABEL: (&str, &str) = ("watch", "flows");
/// The longest deflated answer.
const MAX_ANSWER: usize = MAX_CHUNKS * MAX_CHUNK_BYTES;
/// The JSON that fits it even if it cannot be compressed, beside the answer's other fields.
const SAFE_JSON_BYTES: usize = MAX_ANSWER - MAX_CHUNK_BYTES;
/// The JSON of lines that is tried first. It usually shrinks to a tenth.
const USUAL_JSON_BYTES: usize = 48 << 10;
/// The same for a part of a recording, which has very many lines that are alike.
const LARGE_JSON_BYTES: usize = 384 << 10;
/// Gossip refunds the answers that it has asked for. So one of a recording counts as this many times smaller, and stays within the
/// rate of a relay.
const RECORDING_DISCOUNT: usize = 12;
/// The bytes a second that queries exchange with one member, and how far they may run ahead of that. Gossip accepts four times as
/// much from a member, and beyond that it drops probes too.
const BYTES_PER_SECOND: f64 = 16_384.0;
const BURST: Duration = Duration::from_secs(3);
/// The bytes that gossip adds to a query and to its answer.
const OVERHEAD: usize = 200;
/// How long an answer is waited for, and how often.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const TRIES: usize = 2;
/// The most members that are asked at once for what they have open, and the longest report of one.
const REPORTS_AT_ONCE: usize = 32;
const MAX_REPORT_BYTES: usize = 4 << 20;
/// The time in which a member can read the longest report at its rate.
const REPORT_READING_TIME: Duration = Duration::from_secs(60);
/// The characters of a check's output that other hosts get.
const MAX_OUTPUT: usize = 200;
const ANSWER_CACHE_TIME: Duration = Duration::from_secs(2);

#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum MemberQuery {
    /// The answer is a [`WatchPage`].
    Flows(PageRequest),
    /// The answer is the output of each check that does not pass, by its id.
    FailingChecks,
    /// The answer is an optional [`RecordingReply`], with as large a part of the recording as fits.
    LargeRecording(RecordingAction),
    /// The answer is a [`SiteCounters`].
    SiteCounters,
    /// The answer is a [`ReportPage`] from this offset on.
    Exposure(usize),
    /// An issuer promotes this host. The answer is a `Result<(), ApiError>`.
    AcceptAuthority(AuthorityChunk),
    /// An issuer demotes it. The answer is a `Result` with the free blocks of its slice.
    ResignAuthority,
    /// The answer has the ids of the authority's keys whose rotation this host would not follow.
    ExhaustedKeys,
}

#[derive(Debug)]
pub(crate) struct MemberQueries {
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) flow_watch: Arc<FlowWatcher>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) member_state: Arc<MembershipState>,
    pub(crate) recorder: Arc<FlowRecorder>,
    pub(crate) exposure_reader: Arc<ExposureReader>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) pacer: QueryPacer,
    pub(crate) outputs: AnswerCache<CheckOutputs>,
    pub(crate) counters: AnswerCache<SiteCounters>,
    /// This host's report, as each member has last begun to read it.
    pub(crate) reports_being_read: Mutex<HashMap<HostId, (Instant, Arc<str>)>>,
}

/// The latest answers to a query that every local user can ask. The lock keeps one such query in flight at most.
type AnswerCache<T> = tokio::sync::Mutex<HashMap<HostId, (Instant, Result<T, String>)>>;

/// The output of a member's failing checks, by their ids.
type CheckOutputs = BTreeMap<String, String>;

/// By member, the time until which the queries so far have used up its rate.
#[derive(Debug, Default)]
pub(crate) struct QueryPacer(Mutex<HashMap<HostId, Instant>>);

impl QueryPacer {
    /// Counts bytes that are exchanged with a member, and returns how long to wait before sending it more.
    fn charge(&self, host: HostId, bytes: usize, now: Instant) -> Duration {
        let mut all = self.0.lock();
        all.retain(|_, until| *until > now);
        let until = all.entry(host).or_insert(now);
        *until += Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND);
        until.duration_since(now).saturating_sub(BURST)
    }
}

fn may_watch(certificate: &Certificate) -> bool {
    let (key, value) = WATCH_LABEL;
    certificate.rights.contains(MemberRights::POLICY) || certificate.labels.get(key).is_some_and(|own| own == value)
}

impl MemberQueries {
    /// Whether other hosts would answer this one. In a cluster without certificates, all members are equal.
    pub(crate) fn has_right(&self) -> bool {
        self.member_state.certificate().is_none_or(|own| may_watch(&own.certificate))
    }

    fn may_query(&self, member: &MemberView) -> bool {
        match member.authority.certificate() {
            Some(held) => member.standing == CertificateStatus::Full && may_watch(&held.certificate),
            None => self.member_state.certificate().is_none(),
        }
    }

    /// Asks a member. An error says why there is no answer.
    pub(crate) async fn ask<T: DeserializeOwned>(&self, member: &MemberView, query: &MemberQuery) -> Result<T, String> {
        if !member.state.is_reachable() {
            return Err("it is down".to_owned());
        }
        let discount = if matches!(query, MemberQuery::LargeRecording(_)) { RECORDING_DISCOUNT } else { 1 };
        let query = json(query);
        for _ in 0..TRIES {
            tokio::time::sleep(self.pacer.charge(member.host, query.len() + OVERHEAD, Instant::now())).await;
            let (done, answer) = oneshot::channel();
            let _ = self.director.changes.send(DirectorRequest::AskQuery(member.host, query.clone(), done)).await;
            if let Ok(Ok(bytes)) = tokio::time::timeout(ANSWER_TIMEOUT, answer).await {
                self.pacer.charge(member.host, bytes.len() / discount, Instant::now());
                let text = DeflateDecoder::new(&bytes[..]).take((LARGE_JSON_BYTES + MAX_CHUNK_BYTES) as u64);
                let answer: Result<T, String> = serde_json::from_reader(std::io::BufReader::new(text))
                    .map_err(|error| format!("its answer cannot be read: {error}"))?;
                return answer.map_err(|why| why.chars().take(MAX_OUTPUT).collect());
            }
        }
        Err("it did not answer".to_owned())
    }

    /// Asks all members what they have open, and gives up on those that have not answered in time.
    pub(crate) async fn add_reports(&self, reports: &mut ExposureReports, timeout: Duration) {
        let view = self.gossip_view.view.load_full();
        let deadline = tokio::time::Instant::now() + timeout;

        let mut answers = stream::iter(0..view.members.len())
            .map(|at| {
                let member = &view.members[at];
                async move { (at, tokio::time::timeout_at(deadline, self.report_of(member)).await) }
            })
            .buffer_unordered(REPORTS_AT_ONCE);
        while let Some((at, report)) = answers.next().await {
            let report = report.unwrap_or_else(|_| Err("it did not answer in time".to_owned()));
            reports.insert(view.members[at].name.clone(), report);
        }
    }

    async fn report_of(&self, member: &MemberView) -> Result<HostExposure, String> {
        let mut whole: ReportPage = self.ask(member, &MemberQuery::Exposure(0)).await?;
        if whole.total_bytes > MAX_REPORT_BYTES {
            return Err("it has too many ports to send; run the command there".to_owned());
        }

        while whole.text.len() < whole.total_bytes {
            let page: ReportPage = self.ask(member, &MemberQuery::Exposure(whole.text.len())).await?;
            if page.hash != whole.hash || page.text.is_empty() {
                return Err("its ports changed while it answered".to_owned());
            }
            whole.text += &page.text;
        }
        serde_json::from_str(&whole.text).map_err(|error| format!("its answer cannot be read: {error}"))
    }

    /// Asks a member why its checks fail.
    pub(crate) async fn failing_checks(&self, host: &str) -> Result<CheckOutputs, String> {
        self.ask_cached(host, &MemberQuery::FailingChecks, &self.outputs).await
    }

    /// Asks a member for the counters of its proxy.
    pub(crate) async fn site_counters(&self, host: &str) -> Result<SiteCounters, String> {
        self.ask_cached(host, &MemberQuery::SiteCounters, &self.counters).await
    }

    pub(crate) fn own_site_counters(&self) -> SiteCounters {
        let figures = self.coordinator.read().site_metrics().cloned().collect();
        SiteCounters { at_ms: unix_ms(), figures, more: 0 }
    }

    /// Asks a member, unless that was done a moment ago.
    async fn ask_cached<T: Clone + DeserializeOwned>(
        &self,
        host: &str,
        query: &MemberQuery,
        cache: &AnswerCache<T>,
    ) -> Result<T, String> {
        let view = self.gossip_view.view.load_full();
        let member = view.members.iter().find(|member| member.name == host).ok_or("no member has this name")?;

        let mut known = cache.lock().await;
        known.retain(|_, (asked, _)| asked.elapsed() < ANSWER_CACHE_TIME);
        if let Some((_, answer)) = known.get(&member.host) {
            return answer.clone();
        }

        let answer = self.ask::<T>(member, query).await;
        known.insert(member.host, (Instant::now(), answer.clone()));
        answer
    }

    /// Answers a member's query, or refuses it.
    pub(crate) fn answer(self: &Arc<Self>, host: HostId, query: &[u8]) -> Result<BoxFuture<'static, Vec<u8>>, Vec<u8>> {
        let refusal = |why: &str| deflated(&Err::<(), _>(why), Compression::none());
        if !self.gossip_view.view.load().member(host).is_some_and(|member| self.may_query(member)) {
            return Err(refusal("it does not let this host watch it"));
        }
        let query = serde_json::from_slice(query).map_err(|_| refusal("its release does not support this request"))?;
        let is_issuer =
            self.gossip_view.view.load().member(host).is_some_and(|member| member.authority.has(MemberRights::ISSUER));
        if matches!(query, MemberQuery::AcceptAuthority(_) | MemberQuery::ResignAuthority) && !is_issuer {
            return Err(refusal("it does not know this host as an issuer"));
        }

        let may_change = |member: &MemberView| {
            member.authority.certificate().is_none() || member.authority.has(MemberRights::POLICY)
        };
        if let MemberQuery::LargeRecording(action) = query
            && matches!(action, RecordingAction::Start(_) | RecordingAction::Stop | RecordingAction::Delete)
            && !self.gossip_view.view.load().member(host).is_some_and(may_change)
        {
            return Err(refusal("this host lacks permission to change the policy"));
        }

        let this = Arc::clone(self);
        Ok(Box::pin(async move {
            match query {
                MemberQuery::Flows(request) => {
                    let answer = deflated(&this.own_page(request.clone(), USUAL_JSON_BYTES).await, Compression::fast());
                    if answer.len() <= MAX_ANSWER {
                        return answer;
                    }
                    deflated(&this.own_page(request, SAFE_JSON_BYTES).await, Compression::none())
                }
                MemberQuery::LargeRecording(action) => this.recording_answer(action, LARGE_JSON_BYTES).await,
                MemberQuery::AcceptAuthority(chunk) => {
                    let outcome = this.member_state.change_rights(|reply| RightsWork::Accept(host, chunk, reply)).await;
                    deflated(&Ok::<_, ()>(outcome), Compression::none())
                }
                MemberQuery::ResignAuthority => deflated(&Ok::<_, ()>(this.resign(host).await), Compression::fast()),
                MemberQuery::ExhaustedKeys => {
                    deflated(&Ok::<_, ()>(&this.member_state.authority.load().exhausted_keys), Compression::none())
                }
                MemberQuery::Exposure(offset) => report_answer(this.report_for(host, offset).await, offset),
                MemberQuery::SiteCounters => counters_answer(this.own_site_counters()),
                MemberQuery::FailingChecks => {
                    deflated(&Ok::<_, ()>(failing(this.service_state.registry.checks())), Compression::fast())
                }
            }
        }))
    }

    /// The report of which a member reads a page. Its later pages come from the text of its first.
    async fn report_for(&self, reader: HostId, offset: usize) -> Result<Arc<str>, String> {
        let known = {
            let mut reports = self.reports_being_read.lock();
            reports.retain(|_, (made, _)| made.elapsed() < REPORT_READING_TIME);
            reports.get(&reader).filter(|_| offset > 0).map(|(_, text)| Arc::clone(text))
        };
        if let Some(text) = known {
            return Ok(text);
        }

        let text: Arc<str> = self.exposure_reader.report_text().await?.into();
        self.reports_being_read.lock().insert(reader, (Instant::now(), Arc::clone(&text)));
        Ok(text)
    }

    /// A deflated answer with up to `max_bytes` bytes of JSON, or as many as fit. It is made on a blocking thread.
    async fn recording_answer(&self, action: RecordingAction, max_bytes: usize) -> Vec<u8> {
        let answer = self.with_recorder(action, move |recorder| {
            let mut max_bytes = max_bytes;
            loop {
                let answer = deflated(&recorder.handle(action, max_bytes), Compression::new(3));
                if answer.len() <= MAX_ANSWER || max_bytes <= SAFE_JSON_BYTES / 2 {
                    return answer;
                }
                max_bytes = max_bytes / 10 * 9 * MAX_ANSWER / answer.len();
            }
        });
        answer.await.unwrap_or_else(|why| deflated(&Err::<(), _>(why), Compression::none()))
    }

    async fn resign(&self, requester: HostId) -> Result<Vec<Prefix>, ApiError> {
        // Two issuers that demote each other at once would both delete the key.
        let Ok(_guard) = self.member_state.rights_change.try_lock() else {
            let why = "it is promoting or demoting a member itself";
            return Err(ApiError::new(Code::Busy, "it keeps the authority's key", why, "run the command again"));
        };
        self.member_state.change_rights(|reply| RightsWork::Resign(requester, reply)).await
    }

    /// Passes an action to this host's recording.
    pub(crate) async fn own_recording(
        &self,
        action: RecordingAction,
        max_bytes: usize,
    ) -> Result<Option<RecordingReply>, String> {
        self.with_recorder(action, move |recorder| recorder.handle(action, max_bytes)).await?
    }

    /// Works on a blocking thread, once the flow events that an action needs have arrived.
    async fn with_recorder<T: Send + 'static>(
        &self,
        action: RecordingAction,
        work: impl FnOnce(&FlowRecorder) -> T + Send + 'static,
    ) -> Result<T, String> {
        if matches!(action, RecordingAction::Status | RecordingAction::ShadowStatus | RecordingAction::Stop) {
            tokio::time::sleep(2 * FLOW_EVENT_DELAY).await;
        }
        let recorder = Arc::clone(&self.recorder);
        tokio::task::spawn_blocking(move || work(&recorder)).await.map_err(|_| "it is stopping".to_owned())
    }

    /// A page of this host's own flows.
    pub(crate) async fn own_page(&self, request: PageRequest, max_bytes: usize) -> Result<WatchPage, String> {
        let flow_watch = Arc::clone(&self.flow_watch);
        let page = tokio::task::spawn_blocking(move || flow_watch.page(&request, max_bytes));
        let page = page.await.map_err(|_| "it is stopping")?;
        // The nodes of a large cluster send a pod's labels only on request. Later lines then have its name.
        let ends = page.lines.iter().flat_map(|line| [&line.source, &line.destination]);
        let unnamed: Vec<_> = ends.filter(|end| end.name.is_none()).map(|end| end.address).collect();
        if !unnamed.is_empty() {
            label_lookup::prefetch(&self.director, unnamed);
        }
        Ok(page)
    }
}

/// A deflated answer with as much of a report as fits.
fn report_answer(text: Result<Arc<str>, String>, offset: usize) -> Vec<u8> {
    let mut max_bytes = LARGE_JSON_BYTES / 2;
    loop {
        let answer = deflated(&text.as_ref().map(|text| ReportPage::of(text, offset, max_bytes)), Compression::new(3));
        if answer.len() <= MAX_ANSWER {
            return answer;
        }
        max_bytes /= 2;
    }
}

/// A deflated answer with as many counters as fit.
fn counters_answer(mut counters: SiteCounters) -> Vec<u8> {
    counters.truncate(USUAL_JSON_BYTES);
    let answer = deflated(&Ok::<_, ()>(&counters), Compression::fast());
    if answer.len() <= MAX_ANSWER {
        return answer;
    }

    counters.truncate(SAFE_JSON_BYTES);
    deflated(&Ok::<_, ()>(&counters), Compression::none())
}

/// The outputs of the checks that do not pass, as many as fit an answer.
fn failing(checks: Vec<CheckInfo>) -> BTreeMap<String, String> {
    let failing = checks.into_iter().filter(|check| check.health != Health::Passing);
    let outputs = failing.map(|check| (check.id, check.output.chars().take(MAX_OUTPUT).collect()));
    let mut bytes = 0;
    let fits = |entry: &(String, String)| {
        bytes += json(entry).len();
        bytes <= SAFE_JSON_BYTES
    };
    outputs.take_while(fits).collect()
}

fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).expect("questions and answers have only text for keys")
}

fn deflated(value: &impl Serialize, level: Compression) -> Vec<u8> {
    let mut bytes = Vec::new();
    DeflateEncoder::new(&json(value)[..], level).read_to_end(&mut bytes).expect("reading from memory cannot fail");
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_to_one_member_wait_once_its_burst_is_used_and_leave_others_alone() {
        let (pacer, now, [busy, other]) = (QueryPacer::default(), Instant::now(), [1, 2].map(|it| HostId([it; 16])));
        let waits = [0; 5].map(|_| pacer.charge(busy, MAX_ANSWER, now).as_secs());
        assert_eq!((waits, pacer.charge(other, 1, now)), ([0, 0, 0, 1, 2], Duration::ZERO));
        assert_eq!(pacer.charge(busy, 1, now + Duration::from_secs(3)), Duration::ZERO);
    }
}
