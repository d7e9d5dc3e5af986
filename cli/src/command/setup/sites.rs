//! The proxy and the delegations that `setup --domain` makes, and their extension to the hosts that `node add` adds.
//!
//! Only a definition that is still as those commands wrote it, on any host, is ever changed. Any other belongs to the administrator.

mod changes;
mod record;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use overlay_control::api::{ApiError, Done, Status, call};
use overlay_control::codes::Code;
use overlay_definitions::Definition;
use overlay_routes::site::{self, KeyTable};
use overlay_wire::definition::DefinitionId;

use self::changes::SiteChanges;
pub(super) use self::changes::{DelegatedDomain, SitesSurvey, WEB_PORTS};
pub(crate) use self::record::SiteRole;
use self::record::{SetupRecord, SharedRecord};
use crate::command::{Context, definition};
use crate::output::CliError;

/// Adds a member to the definitions that `setup` has made, or will make. It prints nothing, and is safe to repeat.
pub(crate) fn extend_sites(context: &mut Context<'_>, host: &str, role: SiteRole) -> Result<Done, CliError> {
    let _lock = record::lock()?;
    let mut sites = current(context)?;

    let role = sites.assign_role(host, role);
    let changes = sites.changes_for_member(host, role);
    let remarks = write(context, sites, &changes)?;
    Ok(Done { changed: !changes.edits.is_empty(), notes: [changes.summaries(), changes.notes, remarks].concat() })
}

/// The role that an earlier `node add` has given a member.
pub(crate) fn recorded_role(context: &mut Context<'_>, host: &str) -> Result<Option<SiteRole>, CliError> {
    Ok(current(context)?.role_of(host))
}

/// Whether a proxy's definition lists the host.
pub(crate) fn runs_proxy(context: &mut Context<'_>, host: &str) -> Result<bool, CliError> {
    Ok(current(context)?.proxy_of(host).is_some())
}

/// Hands the cluster the parts of the record that only this host has. Returns a note if that fails.
pub(crate) fn share_earlier_record(context: &mut Context<'_>) -> Option<String> {
    record::exists().then(|| share(context))?
}

/// Makes the definitions that a domain still lacks, and returns the daemon's notes.
pub(super) fn serve(context: &mut Context<'_>, domain: &DelegatedDomain) -> Result<Vec<String>, CliError> {
    let _lock = record::lock()?;
    let sites = current(context)?;

    let changes = sites.changes_for_domain(domain)?;
    write(context, sites, &changes)
}

impl SitesSurvey {
    pub(super) fn read(context: &mut Context<'_>, status: &Status) -> Result<Self, CliError> {
        let members = status.peers.iter().filter_map(|peer| Some((peer.name.clone(), peer.id?.to_string())));
        let mut record = SetupRecord::load(&status.host.id.to_string())?;

        // Definitions that an unreadable record covers count as the administrator's, and get advice.
        let key = SharedRecord::key();
        let shared = definition::read_current(context, std::slice::from_ref(&key))?.parse(&key);
        record.merge(shared.ok().flatten().unwrap_or_default());

        Ok(Self {
            host: Some(status.host.name.clone()),
            members: members.collect(),
            definitions: read_definitions(context)?,
            record,
        })
    }
}

fn current(context: &mut Context<'_>) -> Result<SitesSurvey, CliError> {
    let status = context.call(call::Status)?;
    SitesSurvey::read(context, &status)
}

fn read_definitions(context: &mut Context<'_>) -> Result<BTreeMap<DefinitionId, KeyTable>, CliError> {
    let all = definition::read_http(context, None)?.into_iter();
    let own_kinds = all.filter_map(|(key, definition)| match definition {
        Definition::Proxy(table) | Definition::Delegation(table) => Some((key, table)),
        _ => None,
    });
    Ok(own_kinds.collect())
}

/// Makes all changes or none. Meanwhile the record has both versions, so an interruption leaves either one recognisable.
fn write(context: &mut Context<'_>, sites: SitesSurvey, changes: &SiteChanges) -> Result<Vec<String>, CliError> {
    let SitesSurvey { definitions, mut record, .. } = sites;
    record.written.extend(changes.edits.iter().map(|edit| (edit.key.clone(), edit.table.clone())));
    record.save()?;

    let keys: Vec<DefinitionId> = changes.edits.iter().map(|edit| edit.key.clone()).collect();
    let updated = definition::update(context, &keys, None, |_, current| {
        for key in &keys {
            if current.parse::<KeyTable>(key)?.as_ref() != definitions.get(key) {
                let why = "another command changed it in the meantime";
                return Err(ApiError::new(Code::Stale, format!("{key} was left alone"), why, "try again").into());
            }
        }
        Ok(changes.edits.iter().map(|edit| current.change(&edit.key, Some(site::text(edit.table.clone())))).collect())
    })?;

    record.written.retain(|(key, table)| match changes.edits.iter().find(|edit| edit.key == *key) {
        Some(edit) => edit.table == *table,
        None => definitions.get(key) == Some(table),
    });
    record.save()?;
    Ok(updated.notes.into_iter().chain(share(context)).collect())
}

/// Adds this host's record to the cluster's. A failure leaves the definitions as they are, so it is only a note.
fn share(context: &mut Context<'_>) -> Option<String> {
    let key = SharedRecord::key();
    let outcome = definition::update(context, std::slice::from_ref(&key), None, |context, stored| {
        let before: SharedRecord = stored.parse(&key)?.unwrap_or_default();
        let next = current(context)?.shared_record();
        Ok(Vec::from_iter((next != before).then(|| stored.change(&key, Some(definition::to_json(&next))))))
    });

    let why = match outcome {
        Ok(_) => return None,
        Err(CliError::Api(error)) => error.why,
        Err(_) => "the command was cut short".to_owned(),
    };
    context.disconnect();
    Some(format!(
        "`node add` on other hosts will leave the proxy and the domains alone until you repeat `node add` or `node promote` here, \
         because the cluster did not accept the record of them: {why}"
    ))
}
