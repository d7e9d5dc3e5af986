//! Explains `site set` on a name whose keys come from a delegation.

use overlay_control::api::{ApiError, SiteList, call};
use overlay_control::codes::Code;
use overlay_wire::ShellWord;

use crate::args::{SettingArgs, SiteArgs};
use crate::command::Context;
use crate::output::CliError;

/// The error with the command that works, if the name is claimed or is that of a delegation.
pub(super) fn refusal(context: &mut Context<'_>, args: &SiteArgs) -> Result<Option<ApiError>, CliError> {
    let name = args.name.trim_end_matches('.').to_ascii_lowercase();
    let SiteList { sites, delegations, .. } = &context.call(call::site::List)?;
    let claimed_under = sites.iter().find(|site| site.name == name).and_then(|site| site.claimed_under.as_ref());
    let delegation = claimed_under.unwrap_or(&name);
    let Some(hosts) = delegations.get(delegation) else { return Ok(None) };

    let hosts = if args.hosts.is_empty() { hosts } else { &args.hosts };
    let options = options(hosts, &args.settings);
    let next = if !args.to.is_empty() {
        let command =
            format!("overlayctl site add {} --to {} {options}", ShellWord(&name), ShellWord(args.to.join(",")));
        format!("`{command}` defines a site in its place, with only the guards of the delegation")
    } else {
        format!("`overlayctl site allow {} {options}` changes every name claimed under it", ShellWord(delegation))
    };

    let what = format!("the site `{name}` has no definition of its own");
    let why = format!("labels claim it, so its keys come from the delegation {delegation}");
    Ok(Some(ApiError::new(Code::NotFound, what, why, next)))
}

fn options(hosts: &[String], settings: &SettingArgs) -> String {
    let mut options = vec![format!("--hosts {}", ShellWord(hosts.join(",")))];
    options.extend(settings.set.iter().map(|setting| format!("--set {}", ShellWord(setting))));
    options.extend(settings.unset.iter().map(|key| format!("--unset {}", ShellWord(key))));
    options.extend(settings.trial.confirm.map(|time| format!("--confirm {}s", time.as_secs())));
    options.join(" ")
}
