//! Checks a request to change definitions, and works out the versions to write.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::SiteDefinition;
use overlay_control::{ApiError, Code, Timestamp, first_names};
use overlay_routes::site::{self, ALL_HOSTS};
use overlay_routes::{Invalid, ProxyDefinition, file};
use overlay_wire::edge::Public;
use overlay_wire::gossip::body::FEATURE_DOCUMENTS;
use overlay_wire::gossip::sites::{EntryKey, Subject, Trial, Version};

use super::definitions::Outline;
use super::{SiteBook, Surroundings, exposure};
pub use crate::definitions::Verdict;

/// The most bytes of all definitions together. Three hosts publish them all, and every host stores those copies.
const MAX_BYTES: usize = 4 << 20;
/// The memory that an entry takes beside its name and text.
const ENTRY_BYTES: usize = 64;
/// The shortest and the longest trial, in milliseconds.
const TRIAL_MS: (u64, u64) = (1000, 24 * 3600 * 1000);
const UNCHANGED: &str = "nothing was changed";

/// The versions to write for a request.
#[derive(Debug, Default)]
pub struct Decision {
    /// The versions, without those that are in force already.
    pub versions: BTreeMap<EntryKey, Option<Version>>,
    /// The public addresses of the proxies among them, which still have to be checked.
    pub public: Vec<(String, Public)>,
    /// Messages for the user.
    pub notes: Vec<String>,
}

/// A request's view of the definitions.
#[derive(Debug, Clone, Copy)]
pub struct Writing<'a> {
    /// The definitions.
    pub book: &'a SiteBook,
    /// The cluster.
    pub here: &'a Surroundings<'a>,
}

impl Writing<'_> {
    /// Checks changes.
    ///
    /// # Errors
    /// For the first that is refused.
    pub fn write(self, changes: Vec<SiteDefinition>, trial_ms: Option<u64>) -> Result<Decision, ApiError> {
        if trial_ms.is_some_and(|ms| !(TRIAL_MS.0..=TRIAL_MS.1).contains(&ms)) {
            return Err(ApiError::new(
                Code::Invalid,
                UNCHANGED,
                "a trial lasts from 1 second to 24 hours",
                "give --confirm such a time",
            ));
        }
        let (now_ms, mut decision, definers) = (self.here.now_ms, Decision::default(), self.here.definer_names());
        for SiteDefinition { subject, name, text } in changes {
            let refuse = |fault: Invalid| {
                let what = format!("the {} {name} was refused, and nothing was changed", subject.noun());
                ApiError::new(
                    Code::Invalid,
                    what,
                    fault.to_string(),
                    "correct it; docs/reference/sites.md describes every key",
                )
            };
            let key = (subject, file::name(subject, &name).map_err(refuse)?);
            let known = self.book.definition(&key);
            let (current, running) =
                (known.and_then(|it| it.text_at(now_ms)), known.and_then(|it| it.trial_at(now_ms)));
            let text = match text {
                Some(text) => Some(self.complete(&key, (&text, current), &definers, &mut decision).map_err(refuse)?),
                None if current.is_none() => {
                    let (what, next) = (
                        format!("there is no {} `{name}`", subject.noun()),
                        "`overlayctl site export` shows all definitions",
                    );
                    return Err(ApiError::new(
                        Code::NotFound,
                        what,
                        "nothing of this name is defined; a claimed name goes with its label",
                        next,
                    ));
                }
                None => None,
            };
            if text.as_deref() == current && (running.is_none() || trial_ms.is_some()) {
                continue;
            }
            let before = running.map_or_else(|| current.map(str::to_owned), |trial| trial.before.clone());
            let trial = trial_ms.map(|ms| Trial { until_ms: now_ms + ms, before });
            decision.versions.insert(key, (text.is_some() || trial.is_some()).then_some(Version { text, trial }));
        }
        if !decision.versions.is_empty() {
            // A new definition whose trial has run out would otherwise take room for ever.
            let is_void = |it: &Version| {
                it.text_at(now_ms).is_none() && it.trial.as_ref().is_some_and(|it| it.until_ms + TRIAL_MS.1 < now_ms)
            };
            for (key, ..) in self.book.definitions().filter(|(_, version, _)| is_void(version)) {
                decision.versions.entry(key.clone()).or_default();
            }
        }
        self.check_whole(&mut decision)?;
        decision.notes.extend(exposure::notes(self.book, &decision.versions, self.here));
        if let Some(ms) = trial_ms.filter(|_| !decision.versions.is_empty()) {
            let until = Timestamp::from_unix_ms(now_ms + ms).to_short_string();
            decision.notes.push(format!("this is taken back at {until} unless you run `overlayctl site confirm`"));
        }
        Ok(decision)
    }

    /// Ends all trials.
    ///
    /// # Errors
    /// When there is none, perhaps because it has run out.
    pub fn end_trials(self, verdict: Verdict) -> Result<Decision, ApiError> {
        let mut decision = Decision::default();
        for (key, version, _) in self.book.definitions() {
            let Some(trial) = version.trial_at(self.here.now_ms) else { continue };
            let text = if verdict == Verdict::Confirm { &version.text } else { &trial.before };
            decision.versions.insert(key.clone(), text.clone().map(|text| Version { text: Some(text), trial: None }));
        }
        if decision.versions.is_empty() {
            let why = "no change is on trial; one whose time has run out was taken back";
            return Err(ApiError::new(
                Code::Conflict,
                UNCHANGED,
                why,
                "see what is in force with `overlayctl site export`",
            ));
        }
        let done = if verdict == Verdict::Confirm { "confirmed" } else { "taken back" };
        decision.notes.push(format!("{done}: {}", first_names(decision.versions.keys().map(|(_, name)| name))));
        decision.notes.extend(exposure::notes(self.book, &decision.versions, self.here));
        Ok(decision)
    }

    /// Checks a definition, and returns the text to store. A site without `hosts` keeps those that it had.
    fn complete(
        self,
        (subject, name): &EntryKey,
        (text, current): (&str, Option<&str>),
        definers: &BTreeSet<&str>,
        decision: &mut Decision,
    ) -> Result<String, Invalid> {
        file::check(*subject, name, text)?;
        let (mut table, before) = (site::table(text)?, current.and_then(|text| site::table(text).ok()));
        if *subject == Subject::Site && !table.contains_key("hosts") {
            match before {
                Some(mut before) => table.extend(before.remove_entry("hosts")),
                None => {
                    let targets = Outline::parse(name, text)?.services(self.here);
                    let services =
                        targets.iter().filter_map(|it| self.here.catalogue.services.get(it.service.as_str()));
                    let hosts: BTreeSet<&str> = services
                        .flat_map(|it| &it.members)
                        .map(|member| &*member.node)
                        .filter(|host| *host != ALL_HOSTS)
                        .collect();
                    if !hosts.is_subset(definers) {
                        let list = hosts.iter().copied().collect::<Vec<_>>();
                        decision.notes.push(format!(
                            "instances on {} may serve {name}; change that with --hosts",
                            list.join(", ")
                        ));
                        table.insert("hosts".to_owned(), list.into());
                    }
                }
            }
        } else {
            let listed = |table: &site::Table| match table.get("hosts") {
                Some(serde_json::Value::Array(hosts)) => hosts.clone(),
                other => other.into_iter().cloned().collect(),
            };
            // A host that has left the cluster must not block other changes.
            let known = before.as_ref().map(listed).unwrap_or_default();
            let hosts = listed(&table);
            for host in
                hosts.iter().filter_map(|host| host.as_str()).filter(|host| self.here.view.withheld.contains(*host))
            {
                decision.notes.push(format!("{host} counts for {name} only after `overlayctl node grant {host}`"));
            }
            let mut new = hosts.iter().filter(|host| !known.contains(host)).filter_map(|host| host.as_str());
            new.try_for_each(|host| self.check_host(*subject, host))?;
        }
        Ok(site::text(table))
    }

    fn check_host(self, subject: Subject, host: &str) -> Result<(), Invalid> {
        let why = match self.here.view.members.iter().find(|member| member.name == host) {
            None if host == self.here.config.node.name || host == ALL_HOSTS && subject != Subject::Proxy => {
                return Ok(());
            }
            None => format!("no member is called {host}; `overlayctl peer list` shows them"),
            Some(member) if subject == Subject::Proxy && member.lacks(FEATURE_DOCUMENTS) => {
                format!("{host} runs a release without the proxy; upgrade it first")
            }
            Some(_) => return Ok(()),
        };
        Err(Invalid::new("hosts", why))
    }

    /// Checks all definitions together, as they would be.
    fn check_whole(self, decision: &mut Decision) -> Result<(), ApiError> {
        let kept = self.book.definitions().filter(|(key, ..)| !decision.versions.contains_key(*key));
        let written = decision.versions.iter().filter_map(|(key, version)| Some((key, version.as_ref()?)));
        let all: Vec<(&EntryKey, &Version)> = kept.map(|(key, version, _)| (key, version)).chain(written).collect();
        let bytes: usize = all.iter().map(|((_, name), version)| ENTRY_BYTES + name.len() + version.bytes()).sum();
        if bytes > MAX_BYTES && decision.versions.values().any(Option::is_some) {
            let why = format!("all definitions would take {bytes} bytes, and a cluster has room for {MAX_BYTES}");
            return Err(ApiError::new(Code::Busy, UNCHANGED, why, "remove some sites, or use wildcards"));
        }
        let mut runs = BTreeMap::new();
        for (key @ (_, name), version) in all.into_iter().filter(|((subject, _), _)| *subject == Subject::Proxy) {
            let Some(Ok(proxy)) = version.text_at(self.here.now_ms).map(ProxyDefinition::parse) else { continue };
            let is_written = decision.versions.contains_key(key);
            for host in &proxy.hosts {
                if let Some(other) = runs.insert(host.clone(), name).filter(|_| is_written) {
                    let why = format!("{host} runs the proxy {other}, and a host has one port 443");
                    return Err(ApiError::new(
                        Code::Conflict,
                        UNCHANGED,
                        why,
                        format!("choose other hosts, or change it with `overlayctl proxy set {other}`"),
                    ));
                }
            }
            if is_written && !proxy.public.is_empty() {
                decision
                    .public
                    .push((name.clone(), Public { addresses: proxy.public, hosts: proxy.hosts, ..Public::default() }));
            }
        }
        Ok(())
    }
}
