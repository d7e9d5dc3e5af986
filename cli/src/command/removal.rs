//! The removal of a host, and its effect on the keys that the hosts of a proxy share.

use std::path::{Path, PathBuf};
use std::{fs, io};

use overlay_control::Call;
use overlay_control::api::{ApiError, CertificateInfo, Done, ProxyInfo, call};
use overlay_control::codes::Code;
use overlay_wire::HostId;
use overlay_wire::ShellWord;

use super::Context;
use crate::args::LeaveArgs;
use crate::output::{CliError, CliResult};

const LEFT: &str = "this host is no longer a member";

/// Revokes a member with this request, after a warning about the keys that will be replaced.
pub(super) fn revoke(context: &mut Context<'_>, member: &str, request: impl Call<Answer = Done>) -> CliResult {
    let mut warnings = Vec::new();
    for proxy in KeyOwner::find(context, Some(member)).proxies {
        warnings.push(format!("{member} has had its proxy's keys, so once it is revoked, {}", replacement(&proxy)));
    }
    change_after_warnings(context, warnings, request, &format!("{member} is permanently revoked"))
}

pub(super) fn leave(context: &mut Context<'_>, args: &LeaveArgs) -> CliResult {
    if args.retire {
        // Keys are deleted next, so a failure must not pass for "no proxies".
        let own = match KeyOwner::ask_daemon(context, None) {
            Err(CliError::Api(error)) if error.code == Code::NotMember.name() => KeyOwner::default(),
            found => found?,
        };
        return retire(context, &own, &args.proxy_state);
    }

    let own = KeyOwner::find(context, None);
    let mut warnings = Vec::new();
    for proxy in own.proxies.iter().filter(|_| !args.keep_identity) {
        let remedy = if proxy.sole_key_holders.contains(&own.name) {
            format!("no other running host has them all, so keep {}", args.proxy_state.display())
        } else {
            format!("to avoid that, run `overlayctl leave --retire` here, and {}", own.forget_advice())
        };
        warnings
            .push(format!("this host keeps its proxy's keys, so once it is revoked, {}; {remedy}", replacement(proxy)));
    }
    change_after_warnings(context, warnings, call::membership::Leave { keep_identity: args.keep_identity }, LEFT)
}

/// A host with the proxies whose keys it has had.
#[derive(Default)]
struct KeyOwner {
    /// Empty if no member has its id.
    name: String,
    proxies: Vec<ProxyInfo>,
}

impl KeyOwner {
    /// Looks up a member, or else this host. A failure yields no proxies, because it must not hold up a revocation.
    fn find(context: &mut Context<'_>, member: Option<&str>) -> Self {
        Self::ask_daemon(context, member).unwrap_or_else(|_| {
            context.disconnect();
            Self::default()
        })
    }

    fn ask_daemon(context: &mut Context<'_>, member: Option<&str>) -> Result<Self, CliError> {
        let certificates = context.call(call::membership::CertList)?;
        let certificate = match member {
            Some(member) => CertificateInfo::find(&certificates, member)?,
            None => certificates.iter().find(|certificate| certificate.own),
        };
        let id: Option<HostId> = certificate.map(|found| found.id).or_else(|| member?.parse().ok());
        let name = certificate.filter(|found| !found.is_revoked()).map(|found| found.name.clone()).unwrap_or_default();

        let mut proxies = context.call(call::site::List)?.proxies;
        proxies.retain(|proxy| proxy.acme.is_some() || !proxy.authorities.is_empty());
        proxies.retain(|proxy| {
            id.is_some_and(|id| proxy.key_holders.contains(&id)) || proxy.hosts.iter().any(|host| host.name == name)
        });
        Ok(Self { name, proxies })
    }

    fn forget_advice(&self) -> String {
        let name = if self.name.is_empty() { "NAME" } else { &self.name };
        format!("`overlayctl node rm {} --retired` on an issuer", ShellWord(&name))
    }
}

fn replacement(proxy: &ProxyInfo) -> String {
    let mut effects = Vec::new();
    if proxy.acme.is_some() {
        effects.push("orders its public certificates again");
    }
    if !proxy.authorities.is_empty() {
        effects.push("replaces its inner authority, and clients must trust the new one");
    }
    format!("the proxy {} {}", proxy.name, effects.join(" and "))
}

fn change_after_warnings(
    context: &mut Context<'_>,
    warnings: Vec<String>,
    request: impl Call<Answer = Done>,
    done: &str,
) -> CliResult {
    if context.output.json {
        let mut answer = context.membership(request)?;
        answer.notes.extend(warnings);
        return context.print_change(answer, done);
    }

    for warning in &warnings {
        context.output.warn(warning);
    }
    context.change_membership(request, done)
}

/// Leaves, unless this host has done so already, and deletes its proxies' keys.
fn retire(context: &mut Context<'_>, own: &KeyOwner, proxy_state: &Path) -> CliResult {
    if let Some(proxy) = own.proxies.iter().find(|proxy| proxy.sole_key_holders.contains(&own.name)) {
        let name = &proxy.name;
        let why = format!("it has keys of the proxy {name} that no other running host has");
        let next = format!(
            "add a host with `overlayctl proxy set {} --hosts`, and try again when its proxy runs",
            ShellWord(&name)
        );
        return Err(ApiError::new(Code::Conflict, "this host was not retired", why, next).into());
    }

    let not_deleted = |error: io::Error| {
        let what = format!("cannot delete the keys in {}", proxy_state.display());
        ApiError::new(Code::Io, what, error.to_string(), "run this again as root")
    };
    let directories = key_directories(proxy_state).map_err(not_deleted)?;

    let mut answer = match context.membership(call::membership::Leave { keep_identity: false }) {
        Err(CliError::Api(error)) if error.code == Code::NotMember.name() => Done { changed: false, notes: Vec::new() },
        answer => answer?,
    };
    for directory in &directories {
        fs::remove_dir_all(directory).map_err(not_deleted)?;
        answer.changed = true;
        answer.notes.push(format!("the keys in {} are deleted", directory.display()));
    }

    if directories.is_empty() && !own.proxies.is_empty() {
        let place = proxy_state.display();
        context.output.warn(&format!("there are no keys in {place}; repeat this with the right --proxy-state"));
    }
    answer.notes.push(format!("next: delete your own files in /etc/overlay-proxy, and run {}", own.forget_advice()));
    context.print_change(answer, LEFT)
}

/// The state of each proxy that this host has run.
fn key_directories(proxy_state: &Path) -> io::Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(proxy_state) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };

    let mut directories = Vec::new();
    for entry in entries {
        let entry = entry?;
        let path = entry.path();
        let is_named = entry.file_name().to_string_lossy().starts_with("proxy-") && path.is_dir();

        // A mistyped option must not cost another program its files.
        if is_named && (path.join("identity.json").try_exists()? || path.join("shared").try_exists()?) {
            directories.push(path);
        }
    }
    Ok(directories)
}
