//! Requests about public addresses and egress rules.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use overlay_control::ApiError;
use overlay_control::api::{ChangeSource, EdgeAddress, EdgeReport, EdgeRequest, LocalEdgeRole, Response};
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_director::{EdgeReviewer, StoredText as _};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::EdgeDefinition;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::discovery::services::ServiceState;
use crate::edge::EdgeState;
use crate::process::clock::unix_ms;
use crate::requests::writing::{AreaFuture, DefinitionArea, DefinitionWriter};
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

/// The timeout and poll interval for the election of a new address.
const ELECTION_TIMEOUT: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug)]
pub(crate) struct EdgeRequests {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) service_state: Arc<ServiceState>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) state: Arc<EdgeState>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl EdgeRequests {
    pub(crate) fn handle(&self, EdgeRequest::List: EdgeRequest) -> Response {
        Response::Edge(EdgeReport::clone(&self.state.report.load()))
    }

    /// Checks a valid definition against the cluster's other addresses after a proposal. A proxy goes by its `address_user`.
    pub(crate) fn check_addresses(
        &self,
        proposal: &Proposal,
        name: &str,
        definition: &EdgeDefinition,
    ) -> Result<(), ApiError> {
        self.with_reviewer(proposal, |reviewer| reviewer.check_addresses(name, definition))
    }

    fn with_reviewer<T>(&self, proposal: &Proposal, check: impl FnOnce(EdgeReviewer<'_>) -> T) -> T {
        check(EdgeReviewer {
            proposal,
            config: &self.settings.config.load(),
            members: &self.gossip_view.view.load().members,
            catalogue: &self.service_state.catalogue.load().catalogue,
            in_use: &self.state.report.load().addresses,
        })
    }

    /// Waits until the addresses are announced or blocked, and says what has become of each.
    async fn await_election(&self, addresses: &[IpAddr]) -> Vec<String> {
        let is_decided = |address: &EdgeAddress| address.announcer.is_some() || address.here == LocalEdgeRole::Blocked;
        let elected = async {
            while !self.reported(addresses).iter().all(is_decided) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let _ = tokio::time::timeout(ELECTION_TIMEOUT, elected).await;
        self.reported(addresses).iter().map(election_note).collect()
    }

    fn reported(&self, addresses: &[IpAddr]) -> Vec<EdgeAddress> {
        let report = self.state.report.load();
        report.addresses.iter().filter(|reported| addresses.contains(&reported.address)).cloned().collect()
    }
}

impl DefinitionArea for EdgeRequests {
    fn kinds(&self) -> &'static [DefinitionKind] {
        EdgeDefinition::KINDS
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        let mut review = self.with_reviewer(proposal, |reviewer| reviewer.review());

        // A command that repeats an address also learns where it is.
        if proposal.source == ChangeSource::Command && review.edits.is_empty() {
            let keys = proposal.changes.keys().filter(|key| self.kinds().contains(&key.kind));
            review.notes.extend(self.reported(&addresses_of(&proposal.current, keys)).iter().map(election_note));
        }
        Box::pin(async { Ok(review) })
    }

    fn settle<'a>(&'a self, changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async {
            self.director.call(DirectorRequest::Edge).await?;
            let addresses = addresses_of(&self.writer.current(), changed.iter());
            Ok(self.await_election(&addresses).await)
        })
    }

    fn export(&self, current: &Definitions, now_ms: u64) -> BTreeMap<DefinitionId, String> {
        let keys = self.kinds().iter().flat_map(|kind| current.of_kind(*kind)).map(|entry| entry.key());
        keys.filter_map(|key| Some((key.clone(), EdgeDefinition::in_force(current, key, now_ms)?.to_text()))).collect()
    }

    fn is_exported(&self, entry: &DefinitionEntry, now_ms: u64) -> bool {
        entry.text_at(now_ms).is_some_and(|text| EdgeDefinition::parse(entry.key(), text).is_ok())
    }

    fn export_notes(&self, current: &Definitions, now_ms: u64) -> Vec<String> {
        Vec::from_iter(EdgeDefinition::unreadable_note(current, now_ms))
    }
}

fn addresses_of<'a>(current: &Definitions, keys: impl Iterator<Item = &'a DefinitionId>) -> Vec<IpAddr> {
    let definitions = keys.filter_map(|key| EdgeDefinition::in_force(current, key, unix_ms()));
    definitions.flat_map(|definition| definition.addresses().to_vec()).collect()
}

fn election_note(reported: &EdgeAddress) -> String {
    let EdgeAddress { address, purpose, name, announcer, note, .. } = reported;
    match announcer {
        Some(host) => format!("{host} announces {address}, the {purpose} address of {name}"),
        None => format!("{address} is the {purpose} address of {name}, but no host announces it: {note}"),
    }
}
