//! `overlayctl site`.

mod claimed;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use overlay_control::api::{ApiError, ProxyRun, SiteDetail, SiteList, call};
use overlay_control::codes::{Code, exit};
use overlay_control::first_names;
use overlay_definitions::file::{self, Definitions};
use overlay_routes::site::{self, Source, Table as Keys};
use overlay_wire::gossip::sites::Subject;
use serde_json::{Value, json};

use super::definition::{self, Settings, Start};
use super::{Context, mesh, not_listed};
use crate::args::{RemovalWords, SettingWords, Site, SiteWords, TrialWords};
use crate::output::{Failure, Outcome, Output};
use crate::table::Table;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: Site) -> Outcome {
    match verb {
        Site::Add(words) => define(context, Start::Empty, &words),
        Site::Set(words) => define(context, Start::InForce, &words),
        Site::Rm(RemovalWords { name, trial }) => definition::remove(context, Subject::Site, &name, &trial),
        Site::Allow { name, hosts, settings } => allow(context, &name, &hosts, &settings),
        Site::Disallow(RemovalWords { name, trial }) => definition::remove(context, Subject::Delegation, &name, &trial),
        Site::Settings(verb) => settings::run(context, verb),
        Site::Apply { file, prune, trial } => {
            let wanted = read_file(&file)?;
            let pruned = if prune { kinds_to_prune(&wanted) } else { Vec::new() };
            apply(context, &wanted, &pruned, &trial)
        }
        Site::Check { file } => {
            let count = read_file(&file)?.len();
            if context.output.json {
                context.output.object("site-check", &json!({ "definitions": count }))?;
            }
            context.output.note(&format!("{} is valid: {count} definitions", file.display())).map(|()| exit::OK)
        }
        Site::Confirm => context.change(call::site::Confirm, "confirmed"),
        Site::Rollback => context.change(call::site::Rollback, "taken back"),
        Site::Export => {
            let all = context.call(call::site::Read { only: None })?.into_iter();
            let text = file::emit(&all.filter_map(|it| Some(((it.subject, it.name), it.text?))).collect());
            if context.output.json {
                context.output.object("site-export", &json!({ "text": text }))
            } else {
                context.output.text(&text)
            }
            .map(|()| exit::OK)
        }
        Site::List => {
            let list = context.call(call::site::List)?;
            print_list(context.output, &list).map(|()| exit::OK)
        }
        Site::Show { name } => {
            let detail = context.call(call::site::Show { name: name.trim_end_matches('.').to_ascii_lowercase() })?;
            print_site(context.output, &detail).map(|()| exit::OK)
        }
    }
}

fn allow(context: &mut Context<'_>, name: &str, hosts: &[String], words: &SettingWords) -> Outcome {
    let key = definition::key(Subject::Delegation, name)?;
    let settings = Settings::parse(Subject::Delegation, &words.set, &words.unset)?;
    let done = format!("labels on {} may claim {}", units::list(hosts), key.name);

    definition::write(context, &key, &words.trial, &done, |_, current| {
        let mut table = current.parse(&key)?.unwrap_or_default();
        definition::set_list(&mut table, "hosts", hosts);
        Ok(Some(settings.apply(table)))
    })
}

fn define(context: &mut Context<'_>, start: Start, words: &SiteWords) -> Outcome {
    let key = definition::key(Subject::Site, &words.name)?;
    let settings = Settings::parse(Subject::Site, &words.settings.set, &words.settings.unset)?;
    let name = &key.name;
    let done = format!("the site {name} is in force");

    let code = definition::write(context, &key, &words.settings.trial, &done, |context, current| {
        let mut table = match start {
            Start::Empty => Keys::new(),
            Start::InForce => current.parse(&key)?.ok_or_else(|| undefined(context, words))?,
        };
        if let Some(targets) = targets(&words.to) {
            table.insert("to".to_owned(), targets);
        }
        definition::set_list(&mut table, "hosts", &words.hosts);
        Ok(Some(settings.apply(table)))
    })?;

    if let Ok(SiteDetail { info, .. }) = context.call(call::site::Show { name: name.clone() }).map(|it| *it) {
        // A new site has no certificate yet, which is not worth a remark.
        let expected = info.certificate_note();
        for note in info.notes.iter().filter(|note| Some(*note) != expected.as_ref()) {
            context.output.remark(note);
        }
        if info.certificate == Source::None.name() {
            context.output.remark(&format!(
                "{name} speaks plain HTTP, because its proxy has neither --acme nor a certificate for it"
            ));
        }
    }
    Ok(code)
}

/// The error of `site set` for a name without a definition.
fn undefined(context: &mut Context<'_>, words: &SiteWords) -> Failure {
    match claimed::refusal(context, words) {
        Ok(Some(refusal)) => refusal.into(),
        Ok(None) => not_listed("site", &words.name),
        Err(failure) => failure,
    }
}

/// The value of the key `to`, if `--to` is given.
fn targets(words: &[String]) -> Option<Value> {
    let weighted = |word: &String| {
        let (service, weight) = word.split_once('=').unwrap_or((word, "1"));
        (service.to_owned(), weight.parse::<u64>().map_or_else(|_| Value::from(weight), Value::from))
    };
    match words {
        [] => None,
        [one] if !one.contains('=') => Some(one.as_str().into()),
        several => Some(several.iter().map(weighted).collect::<Keys>().into()),
    }
}

fn read_file(path: &Path) -> Result<Definitions, ApiError> {
    let read = file::parse(&definition::read_text(path)?).map_err(|faults| {
        let more = if faults.len() > 5 { format!("; and {} more", faults.len() - 5) } else { String::new() };
        let why = faults.iter().take(5).map(ToString::to_string).collect::<Vec<_>>().join("; ") + &more;
        ApiError::new(
            Code::Invalid,
            format!("{} was refused", path.display()),
            why,
            "correct it; docs/reference/sites.md describes every key",
        )
    })?;
    if read.is_empty() {
        let (what, why) = (
            format!("{} was refused", path.display()),
            "it has no definition, and a failed export would look the same",
        );
        return Err(ApiError::new(Code::Invalid, what, why, "remove single sites with `overlayctl site rm`"));
    }
    Ok(read)
}

/// Sites and the rules of services may be kept in separate files, and one must not remove the contents of the other.
fn kinds_to_prune(wanted: &Definitions) -> Vec<Subject> {
    let has_edge =
        wanted.keys().any(|(subject, _)| !matches!(subject, Subject::Service | Subject::Mesh | Subject::Settings));
    let has_services = wanted.keys().any(|(subject, _)| *subject == Subject::Service);
    has_edge.then_some(Subject::Site).into_iter().chain(has_services.then_some(Subject::Service)).collect()
}

/// Applies a file, and removes the definitions of the `pruned` kinds that it lacks.
fn apply(context: &mut Context<'_>, wanted: &Definitions, pruned: &[Subject], trial: &TrialWords) -> Outcome {
    let mut texts = BTreeMap::new();
    if !pruned.is_empty() {
        for known in context.call(call::site::Read { only: None })? {
            if pruned.contains(&known.subject) {
                texts.insert(definition::key(known.subject, &known.name)?, None);
            }
        }
    }
    for ((subject, name), text) in wanted {
        texts.insert(definition::key(*subject, name)?, Some(text));
    }
    let warnings = mesh::warnings_for_file(context, wanted)?;

    let keys: Vec<_> = texts.keys().cloned().collect();
    let updated = definition::update(context, &keys, trial.confirm, |_, current| {
        // Another command may have removed a definition meanwhile.
        let needed = texts.iter().filter(|(key, text)| text.is_some() || current.text(key).is_some());
        Ok(needed.map(|(key, text)| current.change(key, text.cloned())).collect())
    })?;

    let done = "the file is in force";
    let mut answer = updated.into_done(done);
    answer.notes.extend(warnings);
    context.print_change(answer, done)
}

fn print_list(output: &mut Output, list: &SiteList) -> Result<(), Failure> {
    if output.json {
        return output.object("site-list", &json!({ "sites": list.sites, "delegations": list.delegations }));
    }
    let mut table = Table::new(&["SITE", "TO", "INSTANCES", "FROM", "CERTIFICATE", "EXPIRES", "NOTE"])
        .with_optional(&["FROM", "EXPIRES"]);
    for site in &list.sites {
        let trial = site.trial_until.map(|until| format!("on trial until {}", until.to_short_string()));
        table.row(vec![
            site.name.clone(),
            units::list(&site.to),
            site.instances.to_string(),
            if site.claimed_under.is_some() { "labels" } else { "definition" }.to_owned(),
            site.certificate.clone(),
            site.expires.map(|at| at.to_short_string()).unwrap_or_default(),
            trial.iter().chain(&site.notes).cloned().collect::<Vec<_>>().join("; "),
        ]);
    }
    output.table(&table, "no sites")?;
    list.delegations
        .iter()
        .try_for_each(|(name, hosts)| output.note(&format!("labels on {} may claim {name}", units::list(hosts))))
}

fn print_site(output: &mut Output, site: &SiteDetail) -> Result<(), Failure> {
    let SiteDetail { info, text, pools, certificates, .. } = site;
    let sets: BTreeSet<&str> = site.origins.iter().flat_map(|origin| &origin.settings).map(String::as_str).collect();
    if output.json {
        let definition = site::table(text).unwrap_or_default();
        return output.object(
            "site",
            &json!({
                "site": info, "definition": definition, "pools": pools, "certificates": certificates, "settings": sets,
            }),
        );
    }
    let mut fields = vec![
        ("proxies", units::list(&info.proxies)),
        ("certificate", units::or_dash(Some(&info.certificate).filter(|it| !it.is_empty()))),
    ];
    fields.extend(certificates.iter().map(|(host, it)| {
        let held = it
            .expires
            .map_or("none yet".to_owned(), |at| format!("{}, expires {}", it.fingerprint, at.to_short_string()));
        let failures = if it.failures > 0 {
            format!("; {} orders have failed, see `overlayctl status` there", it.failures)
        } else {
            String::new()
        };
        let wildcard = if it.name.starts_with("*.") { format!(", for {}", it.name) } else { String::new() };
        ("", format!("on {host}: {held}{wildcard}{failures}"))
    }));
    fields.extend(info.claimed_under.iter().map(|name| ("claimed under", name.clone())));
    fields.extend(sets.iter().map(|set| ("settings", (*set).to_owned())));
    fields.extend(info.trial_until.map(|until| ("on trial until", until.to_short_string())));
    for (target, it) in pools.iter().flat_map(|(target, pool)| pool.iter().map(move |it| (target, it))) {
        let draining = if it.weight == 0 { ", draining" } else { "" };
        fields.push(("instance", format!("{target}: {} on {} at {}{draining}", it.id, it.host, it.address)));
    }
    fields.extend(info.notes.iter().map(|note| ("note", note.clone())));
    output.fields(&format!("site {}", info.name), &fields)?;
    output.text(&format!("\n{}", file::emit(&[((Subject::Site, info.name.clone()), text.clone())].into())))
}

/// The sites and proxies in one line, for `status`.
pub(super) fn summary(list: &SiteList) -> String {
    let faulty = list.sites.iter().filter(|site| !site.notes.is_empty()).count();
    let faulty = if faulty > 0 { format!(", {faulty} with a note") } else { String::new() };
    let waiting = first_names(list.sites.iter().filter(|site| site.is_waiting).map(|site| site.name.as_str()));
    let waiting = if waiting.is_empty() { waiting } else { format!("; waiting: {waiting}") };
    let proxies = list.proxies.iter().map(|proxy| {
        let running = proxy.hosts.iter().filter(|host| host.state == ProxyRun::Running).count();
        format!("; proxy {} runs on {running} of {} hosts", proxy.name, proxy.hosts.len())
    });
    format!("{}{faulty}{waiting}{}", list.sites.len() + list.more, proxies.collect::<String>())
}
