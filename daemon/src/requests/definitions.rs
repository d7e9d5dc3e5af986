//! Requests about definitions of every kind: reading, changing, trials (changes that are undone unless confirmed) and lost versions.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_config::CliLayer;
use overlay_control::api::{
    BaseVersion, CNI_OWNER, ChangeReport, ChangeSet, ChangeSource, DOCKER_OWNER, DefinitionChange, DefinitionInfo,
    DefinitionList, DefinitionRequest, Done, LostVersion, PODMAN_OWNER, PublishedPort, Response, VersionSummary,
};
use overlay_control::{ApiError, Timestamp, first_names};
use overlay_definitions::proposal::{ProposalReview, base_of, refusal};
use overlay_definitions::trial::{self, TrialVerdict};
use overlay_director::exposure::ReviewedChange;
use overlay_plumbing::PlumbingHandle;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, EditError};
use overlay_wire::definition::{DefinitionId, DefinitionKind, TrialId, VersionId};

use crate::changes::director_handle::{DirectorHandle, DirectorRequest, StoreRequest};
use crate::process::clock::unix_ms;
use crate::requests::membership::MembershipRequests;
use crate::requests::traffic::assessment::assess_change;
use crate::requests::writing::{DefinitionArea, DefinitionWriter};
use crate::requests::{done, not_found};
use crate::state::gossip_view::GossipView;
use crate::state::settings::DaemonSettings;

#[derive(Debug)]
pub(crate) struct DefinitionRequests {
    pub(crate) areas: Vec<Arc<dyn DefinitionArea>>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) member_requests: Arc<MembershipRequests>,
    pub(crate) plumbing: PlumbingHandle,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) writer: Arc<DefinitionWriter>,
}

impl DefinitionRequests {
    pub(crate) async fn handle(&self, request: DefinitionRequest) -> Result<Response, ApiError> {
        let areas = self.areas();
        let reply = |answer: Done| done(answer.changed, answer.notes);

        match request {
            DefinitionRequest::Read { only } => Ok(Response::Definitions(self.read(only).await)),
            DefinitionRequest::Check(changes) => {
                let current = self.writer.current();
                let ProposalReview { edits, faults, mut notes } =
                    DefinitionWriter::review(&areas, &current, changes).await?;
                if faults.is_empty() {
                    assess_change(&current, || ReviewedChange::Edits(edits.clone())).await?;
                }
                notes.extend(self.reservations(&current));

                let changed = edits.iter().map(|edit| edit.key().clone()).collect();
                Ok(Response::DefinitionChanges(ChangeReport { changed, faults, notes, trial: None }))
            }
            DefinitionRequest::Write(changes) => {
                self.writer.write(&areas, changes).await.map(Response::DefinitionChanges)
            }
            DefinitionRequest::Prune(request) => {
                Ok(Response::DefinitionChanges(self.writer.prune(&areas, request).await?.report))
            }
            DefinitionRequest::Trials => Ok(Response::Trials(trial::running(&self.writer.current(), unix_ms()))),
            DefinitionRequest::Confirm => self.end_trials(TrialVerdict::Confirm, None).await.map(reply),
            DefinitionRequest::Rollback => self.end_trials(TrialVerdict::Rollback, None).await.map(reply),
            DefinitionRequest::ConfirmTrial { id } => self.end_trials(TrialVerdict::Confirm, Some(id)).await.map(reply),
            DefinitionRequest::RollbackTrial { id } => {
                self.end_trials(TrialVerdict::Rollback, Some(id)).await.map(reply)
            }
            DefinitionRequest::Lost => self.lost().await.map(Response::LostVersions),
            DefinitionRequest::Accept { versions } => self.accept(versions.into_iter().collect()).await.map(reply),
            DefinitionRequest::Restore { versions, replaces } => {
                self.restore(versions.into_iter().collect(), replaces.into_iter().collect()).await.map(reply)
            }
        }
    }

    async fn end_trials(&self, verdict: TrialVerdict, id: Option<TrialId>) -> Result<Done, ApiError> {
        self.writer.end_trials(&self.areas(), verdict, id).await?.report.into_done()
    }

    async fn read(&self, only: Option<Vec<DefinitionId>>) -> DefinitionList {
        let current = self.writer.current();
        let now_ms = unix_ms();
        let mut texts = BTreeMap::new();
        let mut notes = Vec::new();
        let mut on_trial = Vec::new();
        let mut rights = BTreeMap::new();

        if let Some(keys) = only {
            let keys: BTreeSet<DefinitionId> = keys.into_iter().collect();
            for entry in keys.iter().filter_map(|key| current.current(key)) {
                texts.extend(self.plain_text(entry).map(|text| (entry.key().clone(), text)));
            }
        } else {
            for area in &self.areas {
                texts.extend(area.export(&current, now_ms));
                notes.extend(area.export_notes(&current, now_ms));
            }
            notes.extend(self.note_on_own_settings().await);
            notes.extend(self.reservations(&current));
            on_trial.extend(trial::running(&current, now_ms).into_iter().flat_map(|trial| trial.keys));
            on_trial.sort();
            on_trial.dedup();
            rights = self.member_requests.rights();
        }

        let definitions = texts.into_iter().map(|(key, text)| {
            // A member's subnets and labels come from its certificate, whatever the store has.
            let entry = current
                .current(&key)
                .filter(|entry| key.kind != DefinitionKind::HOST || self.plain_text(entry).is_some());
            let base = entry.map_or(BaseVersion::Absent, |entry| base_of(entry, now_ms));
            DefinitionInfo { key, text, base }
        });
        DefinitionList { definitions: definitions.collect(), notes, on_trial, rights }
    }

    /// Names the settings that commands have made on this host alone. They are not definitions.
    async fn note_on_own_settings(&self) -> Option<String> {
        let published = self.plumbing.read(|plumber| plumber.published()).await.unwrap_or_default();
        let is_forward = |port: &&PublishedPort| {
            ![CNI_OWNER, DOCKER_OWNER, PODMAN_OWNER].iter().any(|engine| port.owner.starts_with(engine))
        };
        let forwards = published.iter().filter(is_forward).map(|port| format!("the forward {port}"));

        let layer = CliLayer::load(&self.settings.config.load().paths.cli_layer()).unwrap_or_default();
        let peers = layer.peers.iter().map(|peer| format!("the peer {}", peer.name));
        let routes = layer.announce.iter().map(|prefix| format!("the route {prefix}"));
        let policy = layer.policy.as_ref().map(|_| "its own policy".to_owned());

        let names = first_names(forwards.chain(peers).chain(routes).chain(policy));
        (!names.is_empty()).then(|| format!("these settings of this host are left out: {names}"))
    }

    /// Returns the reasons why this host's definitions may not be those that the cluster ends up with.
    fn reservations(&self, current: &Definitions) -> Vec<String> {
        let mut notes: Vec<String> = trial::running(current, unix_ms()).iter().map(trial::describe).collect();

        let view = self.gossip_view.view.load();
        let unreachable = view.members.iter().filter(|member| !member.state.is_reachable());
        let hosts = first_names(unreachable.map(|member| &member.name));
        notes.extend(
            (!hosts.is_empty()).then(|| format!("could not reach {hosts}, so this host may lack newer changes")),
        );
        notes
    }

    async fn lost(&self) -> Result<Vec<LostVersion>, ApiError> {
        let unconfirmed = self.unconfirmed().await?;
        let current = self.writer.current();

        let describe = |entry: &Arc<DefinitionEntry>| {
            let winner = current.current(entry.key()).filter(|winner| winner.id() != entry.id());
            LostVersion {
                key: entry.key().clone(),
                lost: self.summary(entry),
                overwritten_by: winner.map(|winner| self.summary(winner)),
            }
        };
        let local: BTreeSet<VersionId> = unconfirmed.iter().map(|entry| entry.id()).collect();
        let shared = current.lost(unix_ms()).filter(|entry| !local.contains(&entry.id()));
        Ok(shared.chain(&unconfirmed).map(describe).collect())
    }

    /// Accepts losses. Dropping a version that only this host has needs no right in the cluster.
    async fn accept(&self, mut versions: BTreeSet<VersionId>) -> Result<Done, ApiError> {
        let mut local = self.unconfirmed().await?;
        local.retain(|entry| versions.remove(&entry.id()));
        let mut answer = Done { changed: !local.is_empty(), notes: Vec::new() };

        if !versions.is_empty() {
            let transaction = self.writer.begin().await?;
            let edits = find_lost(&transaction.current, versions)?.iter().map(|entry| dismissal(entry)).collect();
            answer = self
                .writer
                .commit(transaction, &[], ProposalReview { edits, ..ProposalReview::default() })
                .await?
                .into_done()?;
        }

        let keys = local.iter().map(|entry| entry.key().clone()).collect();
        self.director.call(|done| DirectorRequest::Definitions(StoreRequest::Discard(keys, done))).await?;
        Ok(answer)
    }

    /// Writes lost versions again. They pass the same checks as any change.
    async fn restore(&self, versions: BTreeSet<VersionId>, replaces: BTreeSet<VersionId>) -> Result<Done, ApiError> {
        let areas = self.areas();
        let transaction = self.writer.begin().await?;
        let lost = find_lost(&transaction.current, versions)?;

        let mut active = lost.iter().filter_map(|entry| transaction.current.current(entry.key()));
        if let Some(unseen) = active.find(|entry| !replaces.contains(&entry.id())) {
            return Err(refusal(&EditError::Stale(unseen.key().clone())));
        }

        let changes = lost.iter().map(|entry| DefinitionChange {
            key: entry.key().clone(),
            base: BaseVersion::Any,
            text: self.plain_text(entry),
        });
        let request =
            ChangeSet { changes: changes.collect(), trial_ms: None, source: ChangeSource::File, named_keys: None };
        let mut review = DefinitionWriter::review(&areas, &transaction.current, request).await?;
        review.edits.extend(lost.iter().map(|entry| dismissal(entry)));

        self.writer.commit(transaction, &areas, review).await?.into_done()
    }

    async fn unconfirmed(&self) -> Result<Vec<Arc<DefinitionEntry>>, ApiError> {
        self.director.call(|done| DirectorRequest::Definitions(StoreRequest::Unconfirmed(done))).await
    }

    fn summary(&self, entry: &DefinitionEntry) -> VersionSummary {
        VersionSummary {
            id: entry.id(),
            author: entry.version().author.name.clone(),
            written: Timestamp::from_unix_ms(entry.version().at_ms),
            text: self.plain_text(entry),
        }
    }

    fn plain_text(&self, entry: &DefinitionEntry) -> Option<String> {
        match self.areas.iter().find(|area| area.kinds().contains(&entry.key().kind)) {
            Some(area) => area.plain_text(entry, unix_ms()),
            None => entry.text_at(unix_ms()).map(str::to_owned),
        }
    }

    fn areas(&self) -> Vec<&dyn DefinitionArea> {
        self.areas.iter().map(Arc::as_ref).collect()
    }
}

fn find_lost(current: &Definitions, mut versions: BTreeSet<VersionId>) -> Result<Vec<Arc<DefinitionEntry>>, ApiError> {
    let found = current.lost(unix_ms()).filter(|entry| versions.remove(&entry.id())).cloned().collect();
    match versions.first() {
        Some(unknown) => Err(not_found("overwritten version", &unknown.to_string(), "overlayctl changes lost")),
        None => Ok(found),
    }
}

fn dismissal(entry: &DefinitionEntry) -> DefinitionEdit {
    DefinitionEdit::Dismiss { key: entry.key().clone(), version: entry.id() }
}
