//! `overlayctl site`.

mod claimed;
mod settings;

use std::collections::BTreeSet;
use std::path::Path;

use overlay_control::api::{ApiError, ChangeSource, Done, KeptGuardInfo, ProxyRunState, SiteDetail, SiteList, call};
use overlay_control::codes::{Code, exit};
use overlay_control::first_names;
use overlay_definitions::DefinitionSet;
use overlay_definitions::file::{self, ClusterFile};
use overlay_routes::ValidationError;
use overlay_routes::site::{self, CertificateSource, KeyTable};
use overlay_wire::ShellWord;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use serde_json::{Value, json};

use super::cluster_file::submission::{ActiveDefinitions, FileSubmission, PruneScope, SubmitMode};
use super::definition::{self, EditBase, KeyEdits};
use super::retry::retry_if_stale;
use super::{Context, changes, mesh, not_listed};
use crate::args::{SettingArgs, SiteArgs, SiteCommand, TrialArgs};
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

pub(super) fn run(context: &mut Context<'_>, verb: SiteCommand) -> CliResult {
    match verb {
        SiteCommand::Add(args) => define(context, EditBase::Empty, &args),
        SiteCommand::Set(args) => define(context, EditBase::Active, &args),
        SiteCommand::Rm(args) => definition::remove(context, DefinitionKind::SITE, &args),
        SiteCommand::Allow { name, hosts, settings } => allow(context, &name, &hosts, &settings),
        SiteCommand::Disallow(args) => definition::remove(context, DefinitionKind::DELEGATION, &args),
        SiteCommand::Forget { name } => {
            let done = format!("{name} has only the guards of its definitions and running containers");
            let answer = context.call(call::site::Forget { name })?;
            context.print_change(answer, &done)
        }
        SiteCommand::Settings(verb) => settings::run(context, verb),
        SiteCommand::Apply { file, prune, trial } => apply(context, &read_file(&file)?, prune, &trial),
        SiteCommand::Check { file } => {
            let count = read_file(&file)?.definitions.len();
            if context.output.json {
                context.output.object("site-check", &json!({ "definitions": count }))?;
            }
            context.output.note(&format!("{} is valid: {count} definitions", file.display())).map(|()| exit::OK)
        }
        SiteCommand::Confirm => changes::end_trials(context, call::site::Confirm, "confirmed"),
        SiteCommand::Rollback => changes::end_trials(context, call::site::Rollback, "rolled back"),
        SiteCommand::Export => {
            let mut definitions = definition::read_http(context, None)?;
            for note in definition::add_kept_guards(context, &mut definitions)? {
                context.output.warn(&note);
            }
            let text = file::emit(&definitions);
            if context.output.json {
                context.output.object("site-export", &json!({ "text": text }))
            } else {
                context.output.text(&text)
            }
            .map(|()| exit::OK)
        }
        SiteCommand::List => {
            let list = context.call(call::site::List)?;
            print_list(context.output, &list).map(|()| exit::OK)
        }
        SiteCommand::Show { name } => {
            let detail = context.call(call::site::Show { name: name.trim_end_matches('.').to_ascii_lowercase() })?;
            print_site(context.output, &detail).map(|()| exit::OK)
        }
    }
}

fn allow(context: &mut Context<'_>, name: &str, hosts: &[String], args: &SettingArgs) -> CliResult {
    let key = definition::key(DefinitionKind::DELEGATION, name)?;
    let settings = KeyEdits::parse(DefinitionKind::DELEGATION, &args.set, &args.unset)?;
    let done = format!("labels on {} may claim {}", units::list(hosts), key.name);

    definition::write(context, &key, &args.trial, &settings.named_keys(), &done, |_, current| {
        let mut table = current.parse(&key)?.unwrap_or_default();
        definition::set_list(&mut table, "hosts", hosts);
        Ok(Some(settings.apply(table)))
    })
}

fn define(context: &mut Context<'_>, start: EditBase, args: &SiteArgs) -> CliResult {
    let key = definition::key(DefinitionKind::SITE, &args.name)?;
    let settings = KeyEdits::parse(DefinitionKind::SITE, &args.settings.set, &args.settings.unset)?;
    let name = &key.name;
    let done = format!("the site {name} is active");

    let mut named = settings.named_keys();
    named.set.extend((!args.to.is_empty()).then(|| "to".to_owned()));

    let code = definition::write(context, &key, &args.settings.trial, &named, &done, |context, current| {
        let mut table = match start {
            EditBase::Empty => KeyTable::new(),
            EditBase::Active => current.parse(&key)?.ok_or_else(|| undefined(context, args))?,
        };
        if let Some(targets) = targets(&args.to) {
            table.insert("to".to_owned(), targets);
        }
        definition::set_list(&mut table, "hosts", &args.hosts);
        Ok(Some(settings.apply(table)))
    })?;

    if let Ok(SiteDetail { info, refused_devices, .. }) =
        context.call(call::site::Show { name: name.clone() }).map(|it| *it)
    {
        // A new site has no certificate yet, which is not worth a remark.
        let expected = info.certificate_note();
        for note in info.notes.iter().filter(|note| Some(*note) != expected.as_ref()) {
            context.output.remark(note);
        }
        let refused: BTreeSet<&String> =
            refused_devices.iter().map(|device| &device.name).filter(|name| !name.is_empty()).collect();
        if info.is_private && !refused.is_empty() {
            context.output.remark(&format!(
                "{name} refuses the devices that may not call its servers themselves: {}; `visitors` in place of `private` lets them in",
                first_names(refused)
            ));
        }
        if info.certificate == CertificateSource::None.name() {
            context.output.remark(&format!(
                "{name} speaks plain HTTP, because its proxy has neither --acme nor a certificate for it"
            ));
        }
    }
    Ok(code)
}

/// The error of `site set` for a name without a definition.
fn undefined(context: &mut Context<'_>, args: &SiteArgs) -> CliError {
    match claimed::refusal(context, args) {
        Ok(Some(refusal)) => refusal.into(),
        Ok(None) => not_listed("site", &args.name),
        Err(failure) => failure,
    }
}

/// The value of the key `to`, if `--to` is given.
fn targets(args: &[String]) -> Option<Value> {
    let weighted = |word: &String| {
        let (service, weight) = word.split_once('=').unwrap_or((word, "1"));
        (service.to_owned(), weight.parse::<u64>().map_or_else(|_| Value::from(weight), Value::from))
    };
    match args {
        [] => None,
        [one] if !one.contains('=') => Some(one.as_str().into()),
        several => Some(several.iter().map(weighted).collect::<KeyTable>().into()),
    }
}

fn read_file(path: &Path) -> Result<ClusterFile, ApiError> {
    let file = ClusterFile::parse_site_file(&definition::read_text(path)?);
    let refused = |why: &str, next| ApiError::new(Code::Invalid, format!("{} was refused", path.display()), why, next);

    if !file.mistakes.is_empty() {
        let mut faults: Vec<_> =
            file.mistakes.iter().take(5).map(|it| ValidationError::from(it.clone()).to_string()).collect();
        faults.extend((file.mistakes.len() > 5).then(|| format!("and {} more", file.mistakes.len() - 5)));
        return Err(refused(&faults.join("; "), "correct it; docs/reference/sites.md describes every key"));
    }
    if file.definitions.is_empty() {
        let why = "it has no definition, and a failed export would look the same";
        return Err(refused(why, "remove single sites with `overlayctl site rm`"));
    }
    Ok(file)
}

/// Sites and the rules of services may be kept in separate files, and one must not remove the contents of the other.
fn kinds_to_prune(desired: &DefinitionSet) -> Vec<DefinitionKind> {
    let has = |kinds: &[DefinitionKind]| desired.keys().any(|key| kinds.contains(&key.kind));
    let sites =
        has(&[DefinitionKind::PROXY, DefinitionKind::SITE, DefinitionKind::DELEGATION]).then_some(DefinitionKind::SITE);
    sites.into_iter().chain(has(&[DefinitionKind::SERVICE_RULES]).then_some(DefinitionKind::SERVICE_RULES)).collect()
}

/// Applies a site file as `apply` would, but reports as the commands for single sites do.
fn apply(context: &mut Context<'_>, file: &ClusterFile, prune: bool, trial: &TrialArgs) -> CliResult {
    let pruned = PruneScope::Kinds(if prune { kinds_to_prune(&file.definitions) } else { Vec::new() });
    let submission =
        FileSubmission { action: SubmitMode::Write, pruned, trial: trial.confirm, source: ChangeSource::Command };
    let warnings = mesh::warnings_for_file(context, &file.definitions)?;

    let report = retry_if_stale(context, |context| {
        let active = ActiveDefinitions::read(context)?;
        submission.send(context, &active, file)
    })?;
    if let Some(fault) = report.faults.into_iter().next() {
        return Err(fault.error.into());
    }

    let done = "the file is active";
    let changed = !report.changed.is_empty();
    let notes = changed.then(|| done.to_owned()).into_iter().chain(report.notes).chain(warnings).collect();
    context.print_change(Done { changed, notes }, done)
}

fn print_list(output: &mut Output, list: &SiteList) -> Result<(), CliError> {
    if output.json {
        let mut object = json!({ "sites": list.sites, "delegations": list.delegations });
        if !list.kept_guards.is_empty() {
            object["kept_guards"] =
                list.kept_guards.iter().map(|kept| (kept.name.clone(), json!(kept.guards))).collect();
        }
        return output.object("site-list", &object);
    }
    let mut table = TextTable::new(&["SITE", "TO", "INSTANCES", "FROM", "CERTIFICATE", "EXPIRES", "NOTE"])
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
    let listed: BTreeSet<&String> = list.sites.iter().map(|site| &site.name).collect();
    for KeptGuardInfo { name, guards, .. } in list.kept_guards.iter().filter(|kept| !listed.contains(&kept.name)) {
        output.note(&format!(
            "{name} is not served, and keeps {guards} until `overlayctl site forget {}`",
            ShellWord(&name)
        ))?;
    }
    list.delegations
        .iter()
        .try_for_each(|(name, hosts)| output.note(&format!("labels on {} may claim {name}", units::list(hosts))))
}

fn print_site(output: &mut Output, site: &SiteDetail) -> Result<(), CliError> {
    let SiteDetail { info, text, pools, certificates, .. } = site;
    let sets: BTreeSet<&str> = site.origins.iter().flat_map(|origin| &origin.settings).map(String::as_str).collect();
    if output.json {
        let definition = site::table(text).unwrap_or_default();
        return output.object(
            "site",
            &json!({
                "site": info, "definition": definition, "pools": pools, "certificates": certificates, "settings": sets,
                "published_names": site.published_names,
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
    fields.extend(site.published_names.iter().map(|name| ("in public logs", name.clone())));
    fields.extend(info.claimed_under.iter().map(|name| ("claimed under", name.clone())));
    fields.extend(info.guarded_by.iter().map(|definition| ("guarded by", definition.clone())));
    fields.extend(sets.iter().map(|set| ("settings", (*set).to_owned())));
    fields.extend(info.trial_until.map(|until| ("on trial until", until.to_short_string())));
    for (target, it) in pools.iter().flat_map(|(target, pool)| pool.iter().map(move |it| (target, it))) {
        let draining = if it.weight == 0 { ", draining" } else { "" };
        fields.push(("instance", format!("{target}: {} on {} at {}{draining}", it.id, it.host, it.address)));
    }
    fields.extend(info.notes.iter().map(|note| ("note", note.clone())));
    output.fields(&format!("site {}", info.name), &fields)?;
    output.text(&format!("\n{}", definition::to_toml(&DefinitionId::new(DefinitionKind::SITE, &info.name), text)))
}

/// The sites and proxies in one line, for `status`.
pub(super) fn summary(list: &SiteList) -> String {
    let faulty = list.sites.iter().filter(|site| !site.notes.is_empty()).count();
    let faulty = if faulty > 0 { format!(", {faulty} with a note") } else { String::new() };
    let waiting = first_names(list.sites.iter().filter(|site| site.is_waiting).map(|site| site.name.as_str()));
    let waiting = if waiting.is_empty() { waiting } else { format!("; waiting: {waiting}") };
    let proxies = list.proxies.iter().map(|proxy| {
        let running = proxy.hosts.iter().filter(|host| host.state == ProxyRunState::Running).count();
        format!("; proxy {} runs on {running} of {} hosts", proxy.name, proxy.hosts.len())
    });
    format!("{}{faulty}{waiting}{}", list.sites.len() + list.more, proxies.collect::<String>())
}
