//! Checks proposed service definitions, and keeps the virtual addresses of the services that change.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_config::ServicesConfig;
use overlay_control::api::ChangeSource;
use overlay_control::{ApiError, Code};
use overlay_services::Catalogue;
use overlay_services::catalogue::virtual_addresses;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::service::{ServiceDefinition, ServiceMode, SpecError};

use super::export::exported_services;
use crate::definitions::{Proposal, ProposalReview};
use overlay_definitions::stored::{StoredText as _, invalid, malformed};

const UNCHANGED: &str = "the service was not changed";

/// Reviews the services of a proposal on a host with this configuration and catalogue.
#[must_use]
pub fn review_services(proposal: &Proposal, config: &ServicesConfig, catalogue: &Catalogue) -> ProposalReview {
    let mut reviewer = ServiceReviewer {
        proposal,
        config,
        exported: BTreeMap::new(),
        requesters: BTreeMap::new(),
        review: ProposalReview::default(),
    };
    if proposal.source == ChangeSource::File {
        reviewer.exported = exported_services(&proposal.current, &config.cidr, proposal.now_ms);
        reviewer.requesters = requesters(proposal);
    }

    let mut changed = BTreeMap::new();
    for (key, text) in proposal.of_kind(DefinitionKind::SERVICE) {
        match text.map(|text| parse_strictly(key, text)) {
            None => reviewer.remove(key),
            Some(Err(error)) => reviewer.review.refuse(key, Some(error.field), invalid(&error)),
            Some(Ok(definition)) => {
                changed.extend(reviewer.define(key, definition).map(|definition| (key, definition)))
            }
        }
    }

    reviewer.write(changed, catalogue);
    reviewer.review
}

struct ServiceReviewer<'a> {
    proposal: &'a Proposal,
    config: &'a ServicesConfig,
    /// The present services as a file has them; empty for a command.
    exported: BTreeMap<DefinitionId, ServiceDefinition>,
    /// The services that request each address afterwards; empty for a command, which may request an address that is taken.
    requesters: BTreeMap<IpAddr, BTreeSet<&'a str>>,
    review: ProposalReview,
}

impl ServiceReviewer<'_> {
    fn remove(&mut self, key: &DefinitionId) {
        let Proposal { current, changes, now_ms, .. } = self.proposal;
        self.review.edits.extend(self.proposal.edit(key, None));
        if current.text(key, *now_ms).is_none() {
            return;
        }
        self.refuse_if_configured(key);

        let public = DefinitionId::new(DefinitionKind::PUBLIC_ADDRESS, &key.name);
        if changes.get(&public).map_or(current.text(&public, *now_ms), Option::as_deref).is_some() {
            self.review.notes.push(format!("{public} stays, and opens the instances' own ports"));
        }
    }

    /// Checks a definition. Returns it if it differs from the active one.
    fn define(&mut self, key: &DefinitionId, mut definition: ServiceDefinition) -> Option<ServiceDefinition> {
        let Proposal { current, source, now_ms, .. } = self.proposal;
        let known = ServiceDefinition::in_force(current, key, *now_ms);
        let is_as_exported = self.exported.get(key) == Some(&definition);
        if !is_as_exported {
            self.check_addresses(key, &mut definition, known.as_ref().map_or(&[], |known| &known.vip));
        }

        if !is_as_exported && known.as_ref() != Some(&definition) {
            self.refuse_if_configured(key);
            return Some(definition);
        }

        if *source == ChangeSource::Command && self.config.definitions.get(&key.name) != Some(&definition) {
            self.refuse_if_configured(key);
        }
        // The same text is an edit only if it confirms a trial.
        self.review.edits.extend(self.proposal.edit(key, current.text(key, *now_ms).map(str::to_owned)));
        None
    }

    /// Checks the addresses that a definition requests. `before` has those of the definition in effect.
    fn check_addresses(&mut self, key: &DefinitionId, definition: &mut ServiceDefinition, before: &[IpAddr]) {
        let is_inside = |address: &IpAddr| self.config.cidr.iter().any(|range| range.contains(*address));
        let other_requester = |address: &IpAddr| self.requesters.get(address)?.iter().find(|name| **name != key.name);

        if self.proposal.source == ChangeSource::Command {
            // A change to another setting repeats the address, which may date from before the ranges changed.
            definition.vip.retain(|address| is_inside(address) || !before.contains(address));
        } else if definition.vip.is_empty() && definition.mode == ServiceMode::Vip {
            definition.vip.extend(before.iter().filter(|address| other_requester(address).is_none()));
        }

        for address in definition.vip.iter().filter(|address| !before.contains(address)) {
            let why = if !is_inside(address) {
                format!("{address} is outside services.cidr")
            } else if let Some(other_requester) = other_requester(address) {
                format!("{address} is also the address of {other_requester}")
            } else {
                continue;
            };
            let next = "omit the address to have one assigned, or take one from `overlayctl config show`";
            self.review.refuse(key, Some("vip"), ApiError::new(Code::Invalid, UNCHANGED, why, next));
        }
    }

    fn refuse_if_configured(&mut self, key: &DefinitionId) {
        if self.config.definitions.contains_key(&key.name) {
            let why = format!("service `{}` is set by the configuration file", key.name);
            let next = "change the file and run `overlayctl config reload`";
            self.review.refuse(key, None, ApiError::new(Code::ReadOnly, "nothing was changed", why, next));
        }
    }

    /// Makes the edits. A service that would lose its address by becoming the newest requests that address.
    fn write(&mut self, mut changed: BTreeMap<&DefinitionId, ServiceDefinition>, catalogue: &Catalogue) {
        match self.proposal.source {
            ChangeSource::Command => {
                for (key, definition) in &mut changed {
                    *definition = catalogue.with_stable_vips(&key.name, definition.clone(), &self.config.cidr);
                }
            }
            // A pinned address can displace another service, which is pinned in the next round.
            ChangeSource::File => while self.pin_moved(&mut changed, catalogue) {},
        }

        for (key, definition) in changed {
            self.review.edits.extend(self.proposal.edit(key, Some(definition.to_text())));
        }
    }

    /// Has the services that would move request their present addresses. Returns whether there were any.
    fn pin_moved(&self, changed: &mut BTreeMap<&DefinitionId, ServiceDefinition>, catalogue: &Catalogue) -> bool {
        let present = catalogue.services.values().map(|service| {
            (&*service.name, &service.definition, service.author.as_ref().map_or(u64::MAX, |author| author.at_ms))
        });
        // Only services without a definition come behind these.
        let proposed = changed.iter().map(|(key, definition)| (key.name.as_str(), definition, u64::MAX - 1));
        let afterwards = virtual_addresses(present.chain(proposed), &self.config.cidr);

        let mut has_pinned = false;
        for (key, definition) in changed.iter_mut().filter(|(_, definition)| definition.vip.is_empty()) {
            let Some(service) = catalogue.services.get(key.name.as_str()) else { continue };
            let would_move = !service.vips.is_empty() && service.vips != afterwards[&service.name];
            let is_given_away = service.vips.iter().any(|address| self.requesters.contains_key(address));

            let pinned = ServiceDefinition { vip: service.vips.clone(), ..definition.clone() };
            if would_move && !is_given_away && pinned.check().is_ok() {
                *definition = pinned;
                has_pinned = true;
            }
        }
        has_pinned
    }
}

/// Parses a proposed text, in which an unknown field is an error.
fn parse_strictly(key: &DefinitionId, text: &str) -> Result<ServiceDefinition, SpecError> {
    serde_json::from_str::<ServiceDefinition>(text).map_err(|error| malformed(&error))?;
    ServiceDefinition::parse(key, text)
}

fn requesters(proposal: &Proposal) -> BTreeMap<IpAddr, BTreeSet<&str>> {
    let mut requesters: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
    for (name, text) in proposal.outcome(DefinitionKind::SERVICE) {
        let Ok(definition) = ServiceDefinition::parse(&DefinitionId::new(DefinitionKind::SERVICE, name), text) else {
            continue;
        };
        for address in definition.vip {
            requesters.entry(address).or_default().insert(name);
        }
    }
    requesters
}

#[cfg(test)]
mod tests;
