//! `overlayctl cert` and `ca`.

mod recovery;

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{File, OpenOptions};
use std::io::{Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

use overlay_control::api::{ApiError, AuthorityExport, CertificateInfo, SecretText, call};
use overlay_control::codes::{Code, exit};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;

use super::passphrase::{self, PassphraseKind};
use super::{Context, removal};
use crate::args::{CaCommand, CertCommand};
use crate::output::{CliError, CliResult, Output};
use crate::table::TextTable;
use crate::units;

/// The largest export read, in bytes.
const MAX_EXPORT_BYTES: u64 = 1 << 20;
/// The disk space reserved for an export, in bytes. An export lists every revoked host, up to 10,000.
const EXPORT_RESERVE_BYTES: u64 = 256 << 10;
/// Advise against further exports once an issuer can admit no more than this many hosts.
const LOW_CAPACITY: u64 = 32;
/// How many digits of an authority's id the table shows; `cert show` prints all of them.
const AUTHORITY_ID_DIGITS: usize = 8;

pub(super) fn cert(context: &mut Context<'_>, verb: CertCommand) -> CliResult {
    match verb {
        CertCommand::List => {
            let certificates = context.membership(call::membership::CertList)?;
            if context.output.json {
                context.output.object("cert-list", &serde_json::json!({ "certificates": certificates }))?;
            } else {
                context
                    .output
                    .table(&table(&certificates), "no certificates: this cluster is defined by configuration files")?;
            }
            Ok(exit::OK)
        }
        CertCommand::Show { member } => {
            let certificates = context.membership(call::membership::CertList)?;
            let found = match &member {
                Some(member) => CertificateInfo::find(&certificates, member)?,
                None => certificates.iter().find(|certificate| certificate.own),
            };
            let Some(certificate) = found else {
                let name = member.unwrap_or_else(|| "this host".to_owned());
                return Err(ApiError::new(
                    Code::NotFound,
                    format!("there is no certificate of {name}"),
                    "no certificate of this name or host id is known here",
                    "`overlayctl cert list` shows all",
                )
                .into());
            };
            if context.output.json {
                context.output.object("certificate", certificate)?;
            } else {
                show(context.output, certificate)?;
            }
            Ok(exit::OK)
        }
        CertCommand::Renew => context.change_membership(call::membership::CertRenew, "the certificate is renewed"),
        CertCommand::Revoke { member } => {
            removal::revoke(context, &member, call::membership::CertRevoke { member: member.clone() })
        }
    }
}

pub(super) fn ca(context: &mut Context<'_>, verb: CaCommand) -> CliResult {
    match verb {
        CaCommand::Show => show_authority(context),
        CaCommand::Export { file, passphrase } => {
            // Ask before creating the file, so that aborting at the prompt leaves nothing behind.
            let passphrase = passphrase::read(passphrase.path.as_deref(), PassphraseKind::New)?;
            // Create the file before asking the daemon, because the first export takes its half of the pool permanently.
            let out = create(&file)?;
            let AuthorityExport { file: export, room } = context
                .membership(call::membership::CaExport { passphrase })
                .map_err(|failure| remove_failed_export(&file, failure))?;
            write_whole(out, &file, export.reveal())?;
            if context.output.json {
                context.output.object("ca-export", &serde_json::json!({ "file": file, "room": room }))?;
            } else {
                let left = format!("this host can admit {room} more hosts; further backups take nothing from that");
                context.output.note(&format!("the authority's key is in {}", file.display()))?;
                context.output.note(&left)?;
                context.output.note("next: keep it away from this host, and its passphrase elsewhere")?;
            }
            if room <= LOW_CAPACITY {
                context.output.remark(&format!(
                    "this host can admit {room} more hosts; `overlayctl ca import` on another member brings the backups' reserve into use"
                ));
            }
            Ok(exit::OK)
        }
        CaCommand::Import { file, passphrase } => {
            let export = read_export(&file)?;
            let passphrase = passphrase::read(passphrase.path.as_deref(), PassphraseKind::Known)?;
            let request = call::membership::CaImport { export, passphrase };
            context.change_membership(request, "this host is an issuer now")
        }
        CaCommand::RecoveryKey(args) => recovery::new_key(context, &args),
        CaCommand::Pin { fingerprint } => {
            context.change_membership(call::membership::RecoveryKeyPin { key: fingerprint }, "the key is pinned")
        }
        CaCommand::Recover(args) => recovery::recover(context, args),
        CaCommand::Rotate { finish, force } => {
            let done = if finish { "the old key is retired" } else { "the authority has a new key" };
            context.change_membership(call::membership::CaRotate { finish, force }, done)
        }
    }
}

/// Shows the authority as the certificates that are not revoked describe it. It has two keys during a rotation.
fn show_authority(context: &mut Context<'_>) -> CliResult {
    let mut certificates = context.membership(call::membership::CertList)?;
    certificates.retain(|certificate| !certificate.is_revoked());
    let mut keys: BTreeMap<&str, usize> = BTreeMap::new();
    certificates.iter().for_each(|certificate| *keys.entry(&certificate.ca).or_default() += 1);
    let issuers = certificates.iter().filter(|certificate| certificate.rights.iter().any(|right| right == "issuer"));
    let issuers: Vec<&str> = issuers.map(|certificate| certificate.name.as_str()).collect();
    if context.output.json {
        let keys: Vec<_> =
            keys.iter().map(|(id, count)| serde_json::json!({ "id": id, "certificates": count })).collect();
        context.output.object("ca", &serde_json::json!({ "keys": keys, "issuers": issuers }))?;
    } else if keys.is_empty() {
        context.output.note("no authority: this cluster is defined by configuration files")?;
    } else {
        let key = |(id, count): (&&str, &usize)| ("key", format!("{id} (certificates: {count})"));
        let fields: Vec<_> = keys.iter().map(key).chain([("issuers", units::list(&issuers))]).collect();
        context.output.fields("authority", &fields)?;
    }
    Ok(exit::OK)
}

/// Reads a file that `ca export` wrote.
pub(super) fn read_export(file: &Path) -> Result<SecretText, ApiError> {
    let mut export = String::new();
    let read = File::open(file).and_then(|opened| opened.take(MAX_EXPORT_BYTES).read_to_string(&mut export));
    read.map_err(|error| {
        let what = format!("cannot read {}", file.display());
        ApiError::new(Code::Io, what, error.to_string(), "give the file that `overlayctl ca export` wrote")
    })?;
    Ok(SecretText::new(export.trim().to_owned()))
}

/// Creates the file for an export and reserves disk space for it.
fn create(path: &Path) -> Result<File, CliError> {
    let made = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
    let file = made.map_err(|error| cannot_write(path, &error))?;
    match rustix::fs::fallocate(&file, FallocateFlags::KEEP_SIZE, 0, EXPORT_RESERVE_BYTES) {
        Err(error @ (Errno::NOSPC | Errno::DQUOT)) => {
            Err(remove_failed_export(path, cannot_write(path, &error.into()).into()))
        }
        // Some file systems cannot preallocate space.
        _ => Ok(file),
    }
}

/// Writes a line to disk. A file that lacks a part is removed, because it would look like a complete one.
fn write_whole(mut out: File, path: &Path, line: &str) -> Result<(), CliError> {
    let written = out.write_all(line.as_bytes()).and_then(|()| out.write_all(b"\n")).and_then(|()| out.sync_all());
    written.map_err(|error| remove_failed_export(path, cannot_write(path, &error).into()))
}

/// Removes the file of an export that failed or is incomplete.
fn remove_failed_export(path: &Path, failure: CliError) -> CliError {
    // If the removal fails, the original failure is still the one to report.
    let _ = std::fs::remove_file(path);
    failure
}

fn cannot_write(path: &Path, error: &std::io::Error) -> ApiError {
    let next = "choose a path that does not exist yet, in a directory you may write to, on a disk with free space";
    ApiError::new(Code::Io, format!("cannot write {}", path.display()), error.to_string(), next)
}

fn table(certificates: &[CertificateInfo]) -> TextTable {
    let live = certificates.iter().filter(|certificate| !certificate.is_revoked());
    let authorities: BTreeSet<&str> = live.map(|certificate| certificate.ca.as_str()).collect();
    let mut header = vec!["HOST", "SERIAL", "STATE", "EXPIRES", "GRANTS", "PERMISSIONS", "LABELS"];
    // During a rotation of the authority's key, show which key signed each certificate.
    let tells_authority = authorities.len() > 1;
    if tells_authority {
        header.push("AUTHORITY");
    }
    let mut table = TextTable::new(&header).with_optional(&["SERIAL", "LABELS"]);
    for certificate in certificates {
        let own = if certificate.own { " (this host)" } else { "" };
        let mut row = vec![
            format!("{}{own}", certificate.name),
            certificate.serial.clone(),
            certificate.state.clone(),
            certificate.expires.to_short_string(),
            units::list(&certificate.grants),
            units::list(&certificate.rights),
            units::list(&labels(certificate)),
        ];
        if tells_authority {
            row.push(certificate.ca.chars().take(AUTHORITY_ID_DIGITS).collect());
        }
        table.row(row);
    }
    table
}

fn show(output: &mut Output, certificate: &CertificateInfo) -> Result<(), CliError> {
    let own = if certificate.own { ", this host" } else { "" };
    output.line(&format!("{}: {}{own}", certificate.name, certificate.state))?;
    for (name, value) in [
        ("host id", certificate.id.to_string()),
        ("identity", certificate.identity.to_string()),
        ("serial", certificate.serial.clone()),
        ("authority", certificate.ca.clone()),
        ("from", certificate.from.to_short_string()),
        ("expires", certificate.expires.to_short_string()),
        ("grants", units::list(&certificate.grants)),
        ("rights", units::list(&certificate.rights)),
        ("labels", units::list(&labels(certificate))),
    ] {
        output.line(&format!("  {name:<10} {value}"))?;
    }
    Ok(())
}

fn labels(certificate: &CertificateInfo) -> Vec<String> {
    certificate.labels.iter().map(|(key, value)| format!("{key}={value}")).collect()
}
