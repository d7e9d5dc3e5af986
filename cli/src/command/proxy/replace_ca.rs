//! `overlayctl proxy replace-ca`. It sets a key of the proxy's definition, so that a host that is away follows when it returns.

use std::time::{Duration, Instant};

use overlay_control::api::{ApiError, Done, ProxyInfo, ProxyRunState, call};
use overlay_control::codes::{Code, exit};
use overlay_control::first_names;
use overlay_routes::{ProxyDefinition, site};
use overlay_wire::definition::{DefinitionId, DefinitionKind};

use crate::command::definition::{self, UpdateOutcome};
use crate::command::{Context, not_listed};
use crate::output::{CliError, CliResult};

/// The time that the running hosts get to create and share the new authorities. They need a few seconds.
const TIMEOUT: Duration = Duration::from_secs(60);
const POLL: Duration = Duration::from_millis(250);
/// The start of the releases that cannot read a proxy with the key, and would lose it at their next start.
const UNAWARE_RELEASES: &str = "0.6.";

pub(super) fn run(context: &mut Context<'_>, name: &str) -> CliResult {
    let key = definition::key(DefinitionKind::PROXY, name)?;
    let name = &key.name;
    let proxy = find_proxy(context, name)?;
    check_running(&proxy)?;
    check_releases(context)?;
    if proxy.old_authority_holders.is_empty() {
        return context.print_change(Done { changed: false, notes: Vec::new() }, "");
    }

    let updated = request_replacement(context, &key)?;
    let requested = ProxyDefinition::parse(updated.requested_text(&key).unwrap_or_default())
        .map_err(|fault| definition::usage(key.kind, fault))?;
    let is_finished = await_replacement(context, name, &requested)?;

    let done = if is_finished {
        format!("the proxy {name} has replaced its old authorities")
    } else {
        format!("the proxy {name} is still replacing its old authorities; see `overlayctl status` on its hosts")
    };
    let mut notes = vec![done];
    notes.extend(updated.notes);
    notes.push(
        "warning: clients must install the new root, which `overlayctl proxy ca` prints, and remove the old one"
            .to_owned(),
    );

    context.print_change(Done { changed: true, notes }, "")?;
    Ok(if is_finished { exit::OK } else { exit::DEGRADED })
}

fn find_proxy(context: &mut Context<'_>, name: &str) -> Result<ProxyInfo, CliError> {
    let proxies = context.call(call::site::List)?.proxies;
    proxies.into_iter().find(|proxy| proxy.name == name).ok_or_else(|| not_listed("proxy", name))
}

fn check_running(proxy: &ProxyInfo) -> Result<(), ApiError> {
    if proxy.hosts.iter().any(|host| host.state == ProxyRunState::Running) {
        return Ok(());
    }

    let why = format!("the proxy {} runs on none of its hosts, so its authorities are not known", proxy.name);
    Err(ApiError::new(Code::Invalid, "nothing was changed", why, "start it; `overlayctl proxy list` shows its hosts"))
}

fn check_releases(context: &mut Context<'_>) -> Result<(), CliError> {
    let mut unaware = context.call(call::PeerList)?;
    unaware.retain(|peer| peer.version.as_ref().is_some_and(|version| version.starts_with(UNAWARE_RELEASES)));
    if unaware.is_empty() {
        return Ok(());
    }

    let hosts = first_names(unaware.iter().map(|peer| &peer.name));
    let why = format!("the release on {hosts} cannot replace an authority");
    Err(ApiError::new(Code::Invalid, "nothing was changed", why, "upgrade all hosts first").into())
}

fn request_replacement(context: &mut Context<'_>, key: &DefinitionId) -> Result<UpdateOutcome, CliError> {
    definition::update(context, std::slice::from_ref(key), None, |_, current| {
        let mut table: site::KeyTable = current.parse(key)?.ok_or_else(|| not_listed("proxy", &key.name))?;
        table.insert("replace_old_authorities".to_owned(), true.into());
        Ok(vec![current.change(key, Some(site::text(table)))])
    })
}

/// Waits until no running host has an old authority, and `proxy ca` prints all new roots. Returns false if that takes too long.
fn await_replacement(context: &mut Context<'_>, name: &str, requested: &ProxyDefinition) -> Result<bool, CliError> {
    let deadline = Instant::now() + TIMEOUT;

    while Instant::now() < deadline {
        let proxy = find_proxy(context, name)?;
        let local_roots = proxy.local_authority.unwrap_or_default().matches("-----BEGIN").count();
        let has_all_roots = proxy.authorities.len() == 1 && local_roots == requested.local_authorities().len();
        if has_all_roots && proxy.old_authority_holders.is_empty() {
            return Ok(true);
        }
        std::thread::sleep(POLL);
    }
    Ok(false)
}
