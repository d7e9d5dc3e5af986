//! Route grants in the cluster's file.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use overlay_control::{ApiError, Code, first_names};
use overlay_director::definitions::{Proposal, ProposalReview};
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::membership::{GrantDifference, GrantName, GrantObstacle, GrantTable};
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::membership::GrantAction;

use super::{no_authority, refused};
use crate::process::clock::unix_ms;
use crate::requests::membership::MembershipRequests;
use crate::requests::traffic::assessment::shortfall;
use crate::requests::writing::{AreaFuture, DefinitionArea};

/// A grant has no settings beside its name.
const PLAIN_TEXT: &str = "{}";
/// The longest that a request waits for new certificates. The reconciler carries on afterwards.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(8);

#[derive(Debug)]
pub(crate) struct GrantArea {
    pub(crate) member_requests: Arc<MembershipRequests>,
}

impl DefinitionArea for GrantArea {
    fn kinds(&self) -> &'static [DefinitionKind] {
        &[DefinitionKind::GRANT]
    }

    fn review<'a>(&'a self, proposal: &'a Proposal) -> AreaFuture<'a, ProposalReview> {
        Box::pin(async { Ok(self.check(proposal)) })
    }

    fn settle<'a>(&'a self, changed: &'a [DefinitionId]) -> AreaFuture<'a, Vec<String>> {
        Box::pin(async {
            let reissuing = async {
                for GrantDifference { request, .. } in self.differences(changed) {
                    // The note below names it, and the reconciler reports the cause.
                    let _ =
                        self.member_requests.change_certificate(request.member, request.prefix, request.action).await;
                }
            };
            if self.member_requests.reaches_issuer() {
                let _ = tokio::time::timeout(SETTLE_TIMEOUT, reissuing).await;
            }

            let pending = self.differences(changed);
            if pending.is_empty() {
                return Ok(Vec::new());
            }
            let names = first_names(pending.iter().map(|difference| difference.version.key().name.clone()));
            Ok(vec![shortfall(format!("these route grants change as soon as an issuer signs them: {names}"))])
        })
    }

    fn plain_text(&self, entry: &DefinitionEntry, now_ms: u64) -> Option<String> {
        entry.text_at(now_ms)?;
        let current = self.member_requests.writer.current();
        if current.current(entry.key()).is_none_or(|winner| winner.id() != entry.id()) {
            return Some(PLAIN_TEXT.to_owned());
        }

        // The active version counts for nothing if its member is gone, or has a wider grant.
        let name = GrantName::parse(entry.key())?;
        let mut certificates = self.member_requests.active_certificates();
        certificates.retain(|(_, certificate)| certificate.name == name.member);
        let config = self.member_requests.settings.config.load();
        let table = GrantTable::new(&current, certificates, &config.overlay.pool, now_ms);
        table.keys().any(|key| key == *entry.key()).then(|| PLAIN_TEXT.to_owned())
    }

    fn export(&self, current: &Definitions, now_ms: u64) -> BTreeMap<DefinitionId, String> {
        self.member_requests.grant_table(current, now_ms).keys().map(|key| (key, PLAIN_TEXT.to_owned())).collect()
    }

    fn export_notes(&self, current: &Definitions, now_ms: u64) -> Vec<String> {
        let table = self.member_requests.grant_table(current, now_ms);
        table.unreadable().iter().map(|key| format!("{key} is left out, because this release cannot read it")).collect()
    }
}

impl GrantArea {
    fn check(&self, proposal: &Proposal) -> ProposalReview {
        let requests = &self.member_requests;
        let mut review = ProposalReview::default();
        let mut changes = BTreeMap::new();
        for (key, text) in proposal.of_kind(DefinitionKind::GRANT) {
            let action = if text.is_some() { GrantAction::Give } else { GrantAction::End };
            match self.parse(key, text) {
                Ok(name) => _ = changes.insert(name, action),
                Err(error) => review.refuse(key, None, error),
            }
        }

        let config = requests.settings.config.load();
        let overlay: Vec<_> = config.overlay.pool.iter().chain(&config.services.cidr).copied().collect();
        let trial_ms = proposal.trial_end_ms().map(|end_ms| end_ms - proposal.now_ms);
        let plan = requests.grant_table(&proposal.current, proposal.now_ms).plan(&changes, &overlay, trial_ms);
        review.edits = plan.edits;

        for (name, obstacle) in plan.obstacles {
            match explain(&name, &obstacle) {
                Ok(cause) => review.notes.push(format!("{} is not given: {cause}", name.key())),
                Err(error) => review.refuse(&name.key(), None, error),
            }
        }
        review
    }

    fn parse(&self, key: &DefinitionId, text: Option<&str>) -> Result<GrantName, ApiError> {
        if self.member_requests.member_state.certificate().is_none() {
            return Err(no_authority());
        }

        match GrantName::parse(key) {
            Some(name) if text.is_none_or(|text| text == PLAIN_TEXT) => Ok(name),
            _ => Err(ApiError::new(
                Code::Invalid,
                format!("{key} is not valid"),
                "a grant has a prefix and the name of a host, and nothing else",
                "write it as `overlayctl export` does",
            )),
        }
    }

    /// Returns the changed grants that their certificates do not follow yet.
    fn differences(&self, changed: &[DefinitionId]) -> Vec<GrantDifference> {
        let changed: BTreeSet<&DefinitionId> = changed.iter().collect();
        let current = self.member_requests.writer.current();
        let mut differences = self.member_requests.grant_table(&current, unix_ms()).differences();
        differences.retain(|difference| changed.contains(difference.version.key()));
        differences
    }
}

/// Returns the cause for a note, or an error if the grant is invalid.
fn explain(name: &GrantName, obstacle: &GrantObstacle) -> Result<String, ApiError> {
    let GrantName { prefix, member } = name;
    match obstacle {
        GrantObstacle::NoMember => Ok(format!("{member} is not a member; apply the file again when it has joined")),
        GrantObstacle::AmbiguousName => {
            Ok(format!("several hosts have that name; use `overlayctl route grant {prefix} ID`"))
        }
        GrantObstacle::NameWithheld => {
            Ok(format!("run `overlayctl node grant {}`, and apply the file again", ShellWord(&member)))
        }
        GrantObstacle::Covered => Ok(format!("{member} has a wider grant")),
        GrantObstacle::Refused(why) => Err(refused(*prefix, member, GrantAction::Give, why)),
    }
}
