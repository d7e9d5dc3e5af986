//! Reads what this host has open, and hands it to other members in pages.

use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use overlay_control::ApiError;
use overlay_director::exposure::{ExposureContext, HostExposure, KernelPorts};
use serde::{Deserialize, Serialize};

use crate::coordinator::HostReader;
use crate::discovery::names::NameState;
use crate::edge::EdgeState;
use crate::process::clock::unix_ms;
use crate::process::errors::ended;
use crate::sites::SiteState;
use crate::state::cluster_policy::ClusterPolicyState;
use crate::state::definitions::DefinitionState;

#[derive(Debug)]
pub(crate) struct ExposureReader {
    pub(crate) definitions: Arc<DefinitionState>,
    pub(crate) edge: Arc<EdgeState>,
    pub(crate) host_reader: Arc<HostReader>,
    pub(crate) name_state: Arc<NameState>,
    pub(crate) policy_state: Arc<ClusterPolicyState>,
    pub(crate) sites: Arc<SiteState>,
}

/// A part of the JSON of a [`HostExposure`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ReportPage {
    pub(crate) text: String,
    /// The length of the whole text.
    pub(crate) total_bytes: usize,
    /// Its hash, by which the reader notices a change between two pages.
    pub(crate) hash: u64,
}

impl ExposureReader {
    /// Takes a snapshot. That only counts references.
    pub(crate) fn exposure_context(&self) -> ExposureContext {
        ExposureContext {
            host: self.host_reader.read(),
            zone: self.name_state.zone.load_full(),
            plan: self.sites.plan.load_full(),
            definitions: self.definitions.current(),
            policy: self.policy_state.active(&self.host_reader.settings),
            edge: self.edge.report.load_full(),
            now_ms: unix_ms(),
        }
    }

    pub(crate) async fn report(&self, exposure_context: ExposureContext) -> Result<HostExposure, ApiError> {
        let kernel = self.host_reader.plumbing.read(|plumber| KernelPorts {
            published: plumber.published(),
            entrances: plumber.external_ports(),
            servers: plumber.servers().iter().map(|server| (server.protocol.number(), server.asked)).collect(),
        });
        let kernel = kernel.await?;
        let services = self.host_reader.packet_path.shared.services.load_full();
        on_thread(move || HostExposure::new(&exposure_context, kernel, &services)).await
    }

    /// The JSON of this host's report.
    pub(crate) async fn report_text(&self) -> Result<String, String> {
        let report = self.report(self.exposure_context()).await.map_err(|error| error.why)?;
        serde_json::to_string(&report).map_err(|error| error.to_string())
    }
}

impl ReportPage {
    /// Takes about `max_bytes` bytes from an offset on. It is empty if the text has changed so that no character begins there.
    pub(crate) fn of(whole: &str, offset: usize, max_bytes: usize) -> Self {
        let rest = whole.get(offset..).unwrap_or_default();
        let end = (max_bytes..rest.len()).find(|end| rest.is_char_boundary(*end)).unwrap_or(rest.len());

        let mut hasher = DefaultHasher::new();
        whole.hash(&mut hasher);
        Self { text: rest[..end].to_owned(), total_bytes: whole.len(), hash: hasher.finish() }
    }
}

/// Runs a survey on a blocking thread.
pub(crate) async fn on_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    tokio::task::spawn_blocking(work).await.map_err(|_| ended("survey of entry points"))
}
