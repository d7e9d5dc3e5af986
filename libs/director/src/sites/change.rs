//! Reviews proposed changes of proxies, sites, delegations and the mesh's definitions.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::ChangeSource;
use overlay_control::{ApiError, Code, first_names};
use overlay_definitions::definition::{key_named, refusal};
use overlay_definitions::http::HttpDefinition;
use overlay_definitions::imported;
use overlay_definitions::trial::possible_texts;
use overlay_routes::compose::{SETTINGS_KEY, SettingSet};
use overlay_routes::site::{self, ALL_HOSTS};
use overlay_routes::{ProxyDefinition, ValidationError};
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_wire::ShellWord;
use overlay_wire::definition::{Content, DefinitionId, DefinitionKind};
use overlay_wire::edge::PublicAddresses;
use serde_json::Value;

use super::definitions::SiteOutline;
use super::{KINDS, SiteContext, exposure, lost_guards, urls, weak_hashes};
use crate::definitions::{Proposal, ProposalReview, TrialVerdict, end_trials};

/// The most definitions.
const MAX_DEFINITIONS: usize = 16_384;
/// The most bytes of all definitions together.
const MAX_BYTES: usize = 4 << 20;
/// The memory that an entry takes beside its name and text.
const ENTRY_BYTES: usize = 64;
const UNCHANGED: &str = "nothing was changed";
const SHRINK: &str = "remove some sites, or use wildcards";

/// Checks a proposal's changes of these kinds, except for the proxies' [`public_addresses`].
#[must_use]
pub fn review(proposal: &Proposal, here: &SiteContext<'_>) -> ProposalReview {
    let mut reviewer = SiteReviewer {
        proposal,
        here,
        definers: here.definer_names(),
        noted: BTreeSet::new(),
        review: ProposalReview::default(),
    };
    for (key, text) in proposal.changes.iter().filter(|(key, _)| key.kind.is_http()) {
        match text {
            Some(text) => reviewer.write(key, text),
            None => reviewer.remove(key),
        }
    }
    reviewer.check_limits();
    reviewer.check_shared_hosts();

    let mut review = reviewer.review;
    if review.faults.is_empty() {
        exposure::check_closed_rules(proposal, &mut review);
        lost_guards::check(proposal, here, &mut review);
    }
    if review.edits.is_empty() {
        review.notes.clear();
        return review;
    }

    review.notes.extend(exposure::notes(&proposal.current, &review.edits, here));
    review.notes.extend(weak_hashes::note(&proposal.current, &review.edits, proposal.now_ms));
    review
}

/// Returns the edits that end the running trials, with warnings about protection that this removes.
#[must_use]
pub fn review_verdict(current: &Definitions, verdict: TrialVerdict, here: &SiteContext<'_>) -> ProposalReview {
    let edits = end_trials(current, &KINDS, verdict, here.now_ms);
    ProposalReview { notes: verdict_notes(current, &edits, here), edits, faults: Vec::new() }
}

/// Returns the warnings about protection that the end of trials removes.
#[must_use]
pub fn verdict_notes(current: &Definitions, edits: &[DefinitionEdit], here: &SiteContext<'_>) -> Vec<String> {
    exposure::notes(current, edits, here)
}

/// Returns the public addresses of the proxies that these edits write.
#[must_use]
pub fn public_addresses(edits: &[DefinitionEdit]) -> BTreeMap<DefinitionId, PublicAddresses> {
    let mut found = BTreeMap::new();
    for (key, content) in written(edits) {
        if key.kind == DefinitionKind::PROXY
            && let Some(Ok(proxy)) = content.text.as_deref().map(ProxyDefinition::parse)
            && !proxy.public.is_empty()
        {
            found.insert(
                key.clone(),
                PublicAddresses { addresses: proxy.public, hosts: proxy.hosts, ..PublicAddresses::default() },
            );
        }
    }
    found
}

struct SiteReviewer<'a> {
    proposal: &'a Proposal,
    here: &'a SiteContext<'a>,
    /// The names of the hosts whose instances serve a site without `hosts`.
    definers: BTreeSet<&'a str>,
    /// The objections to hosts that have a note already.
    noted: BTreeSet<String>,
    review: ProposalReview,
}

impl<'a> SiteReviewer<'a> {
    fn write(&mut self, key: &DefinitionId, text: &str) {
        match self.text_to_store(key, text) {
            Ok(text) => self.review.edits.extend(self.proposal.edit(key, Some(text))),
            Err(fault) => self.refuse(key, &fault),
        }
    }

    fn remove(&mut self, key: &DefinitionId) {
        // A definition whose removal is on trial would come back, so it can be removed for good.
        let exists = possible_texts(&self.proposal.current, key, self.proposal.now_ms).next().is_some();
        if exists || self.proposal.source == ChangeSource::File {
            self.review.edits.extend(self.proposal.edit(key, None));
            return;
        }

        let what = format!("there is no {} `{}`", key.kind.noun(), key.name);
        let why = "nothing of this name is defined; a claimed name is removed with its label";
        let next = "`overlayctl site export` shows all definitions";
        self.review.refuse(key, None, ApiError::new(Code::NotFound, what, why, next));
    }

    fn text_to_store(&mut self, key: &DefinitionId, text: &str) -> Result<String, ValidationError> {
        // An exported text passes even if a later release wrote it.
        if self.proposal.source == ChangeSource::File && self.proposal.current_text(key).as_deref() == Some(text) {
            return Ok(text.to_owned());
        }

        let DefinitionId { kind, name } = key_named(key.kind, &key.name)?;
        if name != key.name {
            return Err(ValidationError::new("", format!("write its name as {name}")));
        }
        let definition = HttpDefinition::parse(key, text)?;
        if let HttpDefinition::ServiceRules(rules) = &definition {
            rules.check_guards()?;
        }
        let before = self.current_text(key).and_then(|text| HttpDefinition::parse(key, text).ok());
        self.check_sets(&definition, before.as_ref())?;
        self.check_hosts(key, &definition, before.as_ref());

        // The keys are stored as they were written, with those that the cluster supplies.
        let mut table = site::table(text)?;
        let Proposal { current, now_ms, .. } = self.proposal;
        let inherited = imported::inherit(current, key, &mut table, *now_ms);
        self.review.notes.extend(urls::record_loopback_host(self.proposal, key, &mut table, self.here)?);
        if matches!(kind, DefinitionKind::SITE | DefinitionKind::SETTINGS)
            && !table.contains_key("hosts")
            && let Some(hosts) = self.implied_hosts(key, text)?
        {
            table.insert("hosts".to_owned(), hosts);
        }

        let text = site::text(table);
        if self.proposal.current_text(key).as_deref() != Some(&text) {
            self.review.notes.extend(inherited);
        }
        Ok(text)
    }

    /// Refuses a command that would close a site by naming a set that does not exist. A cluster file only gets a warning.
    fn check_sets(&self, definition: &HttpDefinition, before: Option<&HttpDefinition>) -> Result<(), ValidationError> {
        let named = definition.sets();
        if named.is_empty() || self.proposal.source == ChangeSource::File {
            return Ok(());
        }

        let known = before.map(HttpDefinition::sets).unwrap_or_default();
        let defined = self.proposal.outcome(DefinitionKind::SETTINGS);
        match named.difference(&known).find(|set| !defined.contains_key(set.as_str())) {
            Some(set) => {
                let why = format!("there is no set {set}; `overlayctl site settings list` shows them");
                Err(ValidationError::new(SETTINGS_KEY, why))
            }
            None => Ok(()),
        }
    }

    /// Returns the `hosts` for a site that names none. A command keeps those that it had, or takes those of a new site's
    /// instances. A file counts as it is.
    fn implied_hosts(&mut self, key: &DefinitionId, text: &str) -> Result<Option<Value>, ValidationError> {
        let DefinitionId { kind, name } = key;
        if self.proposal.source == ChangeSource::Command
            && let Some(Ok(mut before)) = self.current_text(key).map(site::table)
        {
            return Ok(before.remove("hosts"));
        }

        let targets = match *kind {
            DefinitionKind::SETTINGS => SettingSet::parse(name, text)?.targets(),
            _ => SiteOutline::parse(name, text)?.services(self.here),
        };
        let services = targets.iter().filter_map(|target| self.here.catalogue.services.get(target.service.as_str()));
        let mut hosts: BTreeSet<&str> =
            services.flat_map(|service| &service.members).map(|member| &*member.node).collect();
        hosts.remove(ALL_HOSTS);
        if hosts.is_subset(&self.definers) {
            return Ok(None);
        }

        if self.proposal.source == ChangeSource::File {
            let ignored = first_names(hosts.difference(&self.definers));
            self.review.notes.push(format!("instances on {ignored} get no requests for {name}; set its `hosts`"));
            return Ok(None);
        }

        let hosts = Vec::from_iter(hosts);
        self.review.notes.push(format!("instances on {} may serve {name}; change that with --hosts", hosts.join(", ")));
        Ok(Some(hosts.into()))
    }

    fn check_hosts(&mut self, key: &DefinitionId, definition: &HttpDefinition, before: Option<&HttpDefinition>) {
        let DefinitionId { kind, name } = key;
        let known: BTreeSet<&String> = before.into_iter().flat_map(HttpDefinition::hosts).collect();

        for host in definition.hosts() {
            if self.here.view.withheld.contains(host) {
                self.review
                    .notes
                    .push(format!("{host} counts for {name} only after `overlayctl node grant {}`", ShellWord(&host)));
            }

            // A host that has left the cluster must not block other changes.
            if !known.contains(host)
                && let Some(why) = self.why_unfit(*kind, host)
            {
                match self.proposal.source {
                    ChangeSource::Command => self.refuse(key, &ValidationError::new("hosts", why)),
                    ChangeSource::File => self.note_unfit_host(key, why),
                }
            }
        }
    }

    /// Thousands of sites may name the same host, so only the first gets a note.
    fn note_unfit_host(&mut self, key: &DefinitionId, why: String) {
        let note = format!("in the hosts of {key}, {why}");
        if self.noted.insert(why) {
            self.review.notes.push(note);
        }
    }

    fn why_unfit(&self, kind: DefinitionKind, host: &str) -> Option<String> {
        match self.here.view.members.iter().find(|member| member.name == host) {
            None if host == self.here.config.node.name || host == ALL_HOSTS && kind != DefinitionKind::PROXY => None,
            None => Some(format!("no member is called {host}; `overlayctl peer list` shows them")),
            Some(_) => None,
        }
    }

    /// Checks the number and size of all definitions, as they would be. Removals always pass.
    fn check_limits(&mut self) {
        let now_ms = self.proposal.now_ms;
        let takes_space = |content: &Content| content.text_at(now_ms).is_some() || content.trial_at(now_ms).is_some();
        let written = written(&self.review.edits);
        let Some((last, _)) = written.iter().rfind(|(_, content)| takes_space(content)) else { return };
        let last = DefinitionId::clone(last);

        let current = overlay_definitions::http_entries(&self.proposal.current)
            .map(|entry| (entry.key(), &entry.version().content));
        let mut all: BTreeMap<&DefinitionId, &Content> = current.filter(|(_, content)| takes_space(content)).collect();
        let count_before = all.len();
        all.extend(written);
        all.retain(|_, content| takes_space(content));

        let bytes: usize = all.iter().map(|(key, content)| ENTRY_BYTES + key.name.len() + content.bytes()).sum();
        let why = if bytes > MAX_BYTES {
            format!("all definitions would take {bytes} bytes, and a cluster can store at most {MAX_BYTES}")
        } else if all.len() > MAX_DEFINITIONS.max(count_before) {
            "a cluster has at most 16,384 sites, proxies and delegations".to_owned()
        } else {
            return;
        };
        self.review.refuse(&last, None, ApiError::new(Code::Busy, UNCHANGED, why, SHRINK));
    }

    /// Looks for hosts that two proxies name. Such a host runs the first by name, so a cluster and its file can have them.
    fn check_shared_hosts(&mut self) {
        let proxies = self.review.edits.iter().map(DefinitionEdit::key).filter(|key| key.kind == DefinitionKind::PROXY);
        let changed: BTreeSet<String> = proxies.map(|key| key.name.clone()).collect();
        if changed.is_empty() {
            return;
        }

        let mut proxy_by_host = BTreeMap::new();
        for (name, text) in self.proposal.outcome(DefinitionKind::PROXY) {
            let Ok(proxy) = ProxyDefinition::parse(text) else { continue };
            for host in proxy.hosts {
                let first = *proxy_by_host.entry(host.clone()).or_insert(name);
                if first == name {
                    continue;
                }

                let why = format!("{host} runs the proxy {first}, and a host has one port 443");
                if changed.contains(name) && self.proposal.source == ChangeSource::Command {
                    let next =
                        format!("choose other hosts, or change it with `overlayctl proxy set {}`", ShellWord(&first));
                    let error = ApiError::new(Code::Conflict, UNCHANGED, why, next);
                    self.review.refuse(&DefinitionId::new(DefinitionKind::PROXY, name), Some("hosts"), error);
                } else if changed.contains(name) || changed.contains(first) {
                    self.review.notes.push(format!("warning: {why}, so {name} does not run there"));
                }
            }
        }
    }

    fn current_text(&self, key: &DefinitionId) -> Option<&'a str> {
        self.proposal.current.text(key, self.proposal.now_ms)
    }

    fn refuse(&mut self, key: &DefinitionId, fault: &ValidationError) {
        let field = Some(fault.key.as_str()).filter(|field| !field.is_empty());
        self.review.refuse(key, field, refusal(key, fault));
    }
}

fn written(edits: &[DefinitionEdit]) -> BTreeMap<&DefinitionId, &Content> {
    edits.iter().filter_map(|edit| Some((edit.key(), edit.content()?))).collect()
}
