//! `overlayctl ca recovery-key` and `ca recover`. They sign with the recovery key here, so that no daemon sees it.

use std::path::Path;
use std::time::SystemTime;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use getrandom::SysRng;
use overlay_control::Timestamp;
use overlay_control::api::{
    ApiError, RecoverRequest, RecoveredAuthority, RecoveryHost, RecoveryKeyInfo, SecretText, call,
};
use overlay_control::codes::{Code, exit};
use overlay_routing::gossip::cluster_id;
use overlay_routing::membership::{CaKey, ExportError, KdfCost, RecoveryKey};
use overlay_wire::codec::Reader;
use overlay_wire::gossip::Record;
use rand_core::{Rng as _, UnwrapErr};

use super::{create, read_export, remove_failed_export, write_whole};
use crate::args::{RecoverArgs, RecoveryKeyArgs};
use crate::command::Context;
use crate::command::passphrase::{self, PassphraseKind};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

const KEY_FILE_HINT: &str = "give the file that `overlayctl ca recovery-key` wrote";

pub(super) fn new_key(context: &mut Context<'_>, args: &RecoveryKeyArgs) -> CliResult {
    let pinned = context.membership(call::membership::RecoveryKeyShow)?;
    // Typing a passphrase may take longer than the daemon keeps an idle connection.
    context.disconnect();
    let old = match (&args.replace, pinned.key) {
        (Some(file), _) => Some(open(context, file, args.old_passphrase_file.as_deref(), &pinned)?),
        (None, Some(key)) if !args.force => {
            let why = "only that key can name its replacement";
            let next = "add `--replace FILE` with its file; if that is lost or not yours, add --force";
            return Err(
                ApiError::new(Code::Conflict, format!("the cluster has the recovery key {key}"), why, next).into()
            );
        }
        (None, _) => None,
    };

    if args.passphrase.path.is_none() {
        context.output.remark(&format!("choose a passphrase for {}", args.file.display()));
    }
    let passphrase = passphrase::read(args.passphrase.path.as_deref(), PassphraseKind::New)?;
    let key = RecoveryKey::generate(&mut UnwrapErr(SysRng));
    let mut random = [0; 40];
    UnwrapErr(SysRng).fill_bytes(&mut random);
    let sealed = key.seal(passphrase.reveal().as_bytes(), KdfCost::RECOMMENDED, &random).map_err(|error| {
        ApiError::new(Code::Invalid, "the recovery key cannot be encrypted", error.to_string(), "try again")
    })?;
    // The file comes first: a key that hosts have pinned must never be lost.
    write_whole(create(&args.file)?, &args.file, &STANDARD.encode(sealed))?;

    let cluster = cluster_id(&pinned.cluster);
    let last = old.as_ref().and_then(|_| last_statement(&pinned));
    let request = call::membership::RecoveryKeyAnnounce {
        statement: encode(&key.announce(&cluster, last.as_ref())),
        replacement: old.map(|old| encode(&old.replace(&cluster, &key))),
    };
    let is_refusal = |error: &ApiError| {
        [Code::NotIssuer, Code::Conflict, Code::NotReady].iter().any(|code| error.code == code.name())
    };
    let mut notes = match context.membership(request) {
        Ok(answer) => answer.notes,
        Err(CliError::Api(error)) if is_refusal(&error) => {
            return Err(remove_failed_export(&args.file, CliError::Api(error)));
        }
        // The daemon may have announced the key all the same.
        Err(failure) => {
            context.output.warn(&format!(
                "keep {} if `overlayctl status` shows the key {}",
                args.file.display(),
                key.id()
            ));
            return Err(failure);
        }
    };
    if args.force && pinned.key.is_some() {
        notes.push(format!("run `overlayctl ca pin {}` on every other host", key.id()));
    }

    if context.output.json {
        let answer = serde_json::json!({ "file": args.file, "fingerprint": key.id(), "notes": notes });
        context.output.object("ca-recovery-key", &answer)?;
        return Ok(exit::OK);
    }
    context.output.note(&format!("the recovery key {} is in {}", key.id(), args.file.display()))?;
    notes.iter().try_for_each(|note| context.output.note(note))?;
    context.output.note("next: move the file off all hosts, and keep its passphrase elsewhere")?;
    Ok(exit::OK)
}

pub(super) fn recover(context: &mut Context<'_>, args: RecoverArgs) -> CliResult {
    let mut request = RecoverRequest { since: args.since, keep: args.keep, without: args.without, authority: None };
    let mut recovery = context.membership(call::membership::CaRecover(request.clone()))?;

    let pinned = context.membership(call::membership::RecoveryKeyShow)?;
    context.disconnect();
    // A dry run opens it too, so that a rehearsal finds a lost file or a forgotten passphrase.
    let key = open(context, &args.file, args.passphrase.path.as_deref(), &pinned)?;

    if !args.dry_run {
        let authority = CaKey::generate(&mut UnwrapErr(SysRng));
        let now_ms = Timestamp::from(SystemTime::now()).unix_ms();
        let last = last_statement(&pinned);
        let statement = key.recover(&cluster_id(&pinned.cluster), &authority.public(), last.as_ref(), now_ms);
        let secret = SecretText::new(STANDARD.encode(*authority.to_bytes()));
        request.authority = Some(RecoveredAuthority { key: secret, statement: encode(&statement) });
        recovery = context.membership(call::membership::CaRecover(request))?;
    }

    if context.output.json {
        let answer = serde_json::json!({ "changed": !args.dry_run, "hosts": recovery.hosts, "notes": recovery.notes });
        context.output.object("ca-recover", &answer)?;
        return Ok(exit::OK);
    }
    context.output.table(&table(&recovery.hosts), "no hosts")?;
    recovery.notes.iter().for_each(|note| context.output.warn(note));
    if args.dry_run {
        context.output.note("nothing was changed")?;
    } else {
        context.output.note("the authority is replaced, and this host is its only issuer")?;
        context.output.note(
            "next: the thief's definitions remain, so compare them with `overlayctl diff FILE`; make a new backup",
        )?;
    }
    Ok(exit::OK)
}

/// Opens the file of the key that this host has pinned.
fn open(
    context: &Context<'_>,
    file: &Path,
    passphrase_file: Option<&Path>,
    pinned: &RecoveryKeyInfo,
) -> Result<RecoveryKey, CliError> {
    let text = read_export(file).map_err(|error| ApiError { next: KEY_FILE_HINT.to_owned(), ..error })?;
    let what = format!("cannot open {}", file.display());
    let not_a_key = || ApiError::new(Code::Invalid, &what, "it is not a recovery key", KEY_FILE_HINT);
    // Mail and editors break long lines and add byte order marks.
    let digits: String = text.reveal().chars().filter(|c| !c.is_whitespace() && *c != '\u{feff}').collect();
    let sealed = STANDARD.decode(digits).map_err(|_| not_a_key())?;

    if passphrase_file.is_none() {
        context.output.remark(&format!("type the passphrase of {}", file.display()));
    }
    let passphrase = passphrase::read(passphrase_file, PassphraseKind::Known)?;
    let key = RecoveryKey::open(&sealed, passphrase.reveal().as_bytes()).map_err(|error| match error {
        ExportError::Malformed => not_a_key(),
        ExportError::Sealed => {
            ApiError::new(Code::Passphrase, &what, error.to_string(), "try again, or use another copy of the file")
        }
        _ => ApiError::new(Code::Invalid, &what, error.to_string(), KEY_FILE_HINT),
    })?;

    if pinned.key != Some(key.id()) {
        let why = format!("the file has the key {}, and this host has pinned {}", key.id(), units::or_dash(pinned.key));
        let next = format!("give the newest file; if this is it, run `overlayctl ca pin {}` first", key.id());
        return Err(ApiError::new(Code::Conflict, "this is another recovery key", why, next).into());
    }
    Ok(key)
}

fn table(hosts: &[RecoveryHost]) -> TextTable {
    let mut table = TextTable::new(&["HOST", "ID", "SUBNETS", "OUTCOME", "HISTORY"]).with_optional(&["SUBNETS"]);
    for host in hosts {
        let mut history = Vec::from_iter(host.was_issuer.then(|| "issuer".to_owned()));
        history.extend(host.admitted.map(|time| format!("admitted {}", time.to_short_string())));
        history.extend(host.cut_off.map(|time| format!("cut off {}", time.to_short_string())));
        let outcome = if host.kept { "kept" } else { "revoked" };
        let subnets = units::list(&host.subnets);
        table.row(vec![host.name.clone(), host.id.to_string(), subnets, outcome.to_owned(), units::list(&history)]);
    }
    table
}

fn last_statement(pinned: &RecoveryKeyInfo) -> Option<Record> {
    Record::decode(&mut Reader::new(pinned.statement.as_ref()?)).ok()
}

fn encode(record: &Record) -> Vec<u8> {
    let mut bytes = Vec::new();
    record.encode(&mut bytes);
    bytes
}
