//! `overlayctl exposure`, and the events about entry points that open on this host.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{ExposureReport, ExposureRequest};
use overlay_control::{ApiError, Code};
use overlay_director::exposure::{self, ExposureContext, ExposureWatcher};
use overlay_wire::policy::{Selector, project};
use tokio::sync::{Mutex, watch};

use super::not_found;
use super::trace::PacketTracer;
use super::traffic::exposure_context::{ExposureReader, on_thread};
use super::traffic::queries::MemberQueries;
use crate::health::events::EventLog;

/// How long other hosts may take to report.
const REPORT_TIME: Duration = Duration::from_secs(6);
/// The time for which changes are gathered before the next scan for new entry points.
const DEBOUNCE: Duration = Duration::from_secs(1);
/// The most entry points of one scan that get an event each.
const MAX_EVENTS: usize = 20;

#[derive(Debug)]
pub(crate) struct ExposureRequests {
    pub(crate) events: EventLog,
    pub(crate) member_queries: Arc<MemberQueries>,
    pub(crate) exposure_reader: Arc<ExposureReader>,
    pub(crate) tracer: Arc<PacketTracer>,
    /// A survey can take a core for seconds, so only one runs at a time.
    pub(crate) survey_lock: Arc<Mutex<()>>,
}

impl ExposureRequests {
    pub(crate) async fn handle(&self, request: ExposureRequest) -> Result<ExposureReport, ApiError> {
        let survey_lock = Arc::clone(&self.survey_lock).lock_owned().await;
        let context = self.exposure_reader.exposure_context();
        let sources = match request {
            ExposureRequest::List => None,
            ExposureRequest::Reach { from } => Some(self.sources(&from, &context).await?),
        };

        let mut reports = self.exposure_reader.report(context.clone()).await?.alone(&context);
        self.member_queries.add_reports(&mut reports, REPORT_TIME).await;
        on_thread(move || {
            let _guard = survey_lock;
            match sources {
                None => exposure::list(&context, &reports),
                Some(sources) => exposure::reach(&context, &reports, &sources),
            }
        })
        .await
    }

    /// The addresses that a word stands for: whatever `trace` takes, or else a project.
    async fn sources(&self, word: &str, context: &ExposureContext) -> Result<Vec<IpAddr>, ApiError> {
        match self.tracer.all_addresses(word).await {
            Ok(addresses) => {
                let links = addresses.iter().flat_map(|address| context.zone.links_of(address));
                return Ok(BTreeSet::from_iter(links.copied()).into_iter().collect());
            }
            Err(error) if error.code != Code::NotFound.name() || word.starts_with("device:") => return Err(error),
            Err(_) => {}
        }

        let name = word.strip_prefix("project:").unwrap_or(word);
        let (name, service) = name.split_once('/').map_or((name, None), |(name, service)| (name, Some(service)));
        let addresses: Vec<IpAddr> = match project::selector(name, service) {
            Some(Selector::Label { key, value }) => context.host.view.identities.carrying(&key, &value).collect(),
            _ => Vec::new(),
        };
        if addresses.is_empty() {
            return Err(not_found("container, project or device", word, "overlayctl container list"));
        }
        Ok(addresses)
    }

    /// Records an event for each entry point that opens to this host's containers, or through its proxy.
    pub(crate) async fn watch(self: Arc<Self>, mut stopped: watch::Receiver<bool>) {
        let reader = &self.exposure_reader;
        let mut changes = reader.host_reader.subscribe();
        let mut openings = reader.host_reader.plumbing.host_boundary();

        let follow = async {
            let mut known = ExposureWatcher::default();
            loop {
                let started = Instant::now();
                let is_planned = reader.sites.tables.borrow().revision != 0;
                known = self.scan(known, is_planned).await.unwrap_or_default();
                // In a large cluster this takes at most a twentieth of a core.
                tokio::time::sleep(started.elapsed() * 20).await;

                tokio::select! {
                    _ = changes.next() => {}
                    Ok(()) = openings.changed() => {}
                    () = reader.sites.planned.notified() => {}
                }
                tokio::time::sleep(DEBOUNCE).await;
            }
        };
        tokio::select! {
            () = follow => {}
            _ = stopped.changed() => {}
        }
    }

    async fn scan(&self, mut known: ExposureWatcher, is_planned: bool) -> Result<ExposureWatcher, ApiError> {
        let context = self.exposure_reader.exposure_context();
        let report = self.exposure_reader.report(context.clone()).await?;
        let (opened, known) = on_thread(move || (known.update(&context, report, is_planned), known)).await?;

        for entry_point in opened.iter().take(MAX_EVENTS) {
            self.events.info("way-opened", Some(&entry_point.name), format!("it opens {entry_point}"));
        }
        if let Some(more) = opened.len().checked_sub(MAX_EVENTS).filter(|more| *more > 0) {
            self.events.info(
                "way-opened",
                None,
                format!("{more} more entry points have opened; see `overlayctl exposure`"),
            );
        }
        Ok(known)
    }
}
