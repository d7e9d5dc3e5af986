//! `overlayctl init`, `invite`, `join`, `leave` and `token`.

mod diagnosis;
mod engines;

use std::collections::BTreeMap;
use std::io::Read;
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use overlay_control::Call;
use overlay_control::api::{
    ApiError, DataState, Done, InitRequest, InviteRequest, NewMembership, RestoreRequest, SecretText, Status,
    TokenInfo, call,
};
use overlay_control::codes::{Code, exit};
use overlay_definitions::definition::HostDefinition;
use overlay_wire::membership::EPHEMERAL_LABEL;

pub(super) use self::engines::pool_warnings;
use super::authority::read_export;
use super::passphrase::{self, PassphraseKind};
use super::{Context, not_listed, removal};
use crate::args::{InitArgs, InviteArgs, JoinArgs, LeaveArgs, NewMemberArgs, TokenCommand};
use crate::output::{CliError, CliResult};
use crate::table::TextTable;
use crate::units;

/// How often to poll the daemon while this host becomes a member.
const POLL: Duration = Duration::from_millis(50);
/// How long the first host may take to start.
const INIT_TIMEOUT: Duration = Duration::from_secs(10);
/// The timeout for requests that involve other hosts. The daemon's own limit is 25 s.
const REMOTE_TIMEOUT: Duration = Duration::from_secs(30);
/// The largest token file read, in bytes.
const MAX_TOKEN_BYTES: u64 = 4096;

impl Context<'_> {
    /// Sends a membership request.
    pub(super) fn membership<C: Call>(&mut self, request: C) -> Result<C::Answer, CliError> {
        let client = self.client()?;
        client.set_timeout(REMOTE_TIMEOUT)?;
        Ok(client.call(request)?)
    }

    /// Asks for a change of membership and prints what was done.
    pub(super) fn change_membership(&mut self, request: impl Call<Answer = Done>, done: &str) -> CliResult {
        self.client()?.set_timeout(REMOTE_TIMEOUT)?;
        self.change(request, done)
    }
}

pub(super) fn init(context: &mut Context<'_>, args: InitArgs) -> CliResult {
    if let Some(backup) = args.restore.clone() {
        return restore(context, &backup, args);
    }

    let InitArgs { cluster, pool, member: NewMemberArgs { name, force }, underlay, encapsulation, policy, .. } = args;
    let trusted_underlay = underlay.trusted;
    let cluster = cluster.expect("the parser requires a name without --restore");
    let is_named = name.is_some();
    let request = InitRequest { cluster, name, pool: pool.clone(), trusted_underlay, encapsulation, policy, force };
    let joined = joined(context, call::membership::Init(request), is_named)?;
    for own in &joined.prefixes {
        if pool.contains(own) && pool.iter().all(|range| range.is_ipv4() != own.is_ipv4() || range == own) {
            context.output.remark(&format!(
                "the pool {own} has room for this host alone and cannot be changed later; for more hosts, begin again with a larger --pool"
            ));
        }
    }
    engines::pool_warnings(&pool).iter().for_each(|warning| context.output.remark(warning));
    await_member(context, INIT_TIMEOUT, WaitCondition::Ready)?;
    let next =
        "`overlayctl invite` makes a token for the next host, `overlayctl ca export FILE` a backup of the authority";
    report(context, &joined, next)
}

fn restore(context: &mut Context<'_>, backup: &Path, args: InitArgs) -> CliResult {
    let InitArgs { member: NewMemberArgs { name, force }, mut subnets, underlay, passphrase_file, file, .. } = args;
    let recorded = file.zip(name.as_deref()).map(|(path, name)| super::cluster_file::read_host(&path, name));
    let HostDefinition { subnets: recorded_subnets, labels } = recorded.transpose()?.unwrap_or_default();
    subnets.extend(recorded_subnets);

    let trusted_underlay = underlay.trusted;
    let export = read_export(backup)?;
    let passphrase = passphrase::read(passphrase_file.as_deref(), PassphraseKind::Known)?;

    let is_named = name.is_some();
    let request = RestoreRequest { export, passphrase, name, subnets, trusted_underlay, force };
    let joined = if labels.is_empty() {
        joined(context, call::membership::Restore(request), is_named)?
    } else {
        joined(context, call::membership::RestoreLabelled { request, labels }, is_named)?
    };
    await_member(context, INIT_TIMEOUT, WaitCondition::Ready)?;

    let pool = context.call(call::AddressList).map(|book| book.pool).unwrap_or_default();
    engines::pool_warnings(&pool).iter().for_each(|warning| context.output.remark(warning));
    context.output.remark("the lost hosts' certificates still count; `overlayctl ca rotate` and `--finish` end them");
    report(
        context,
        &joined,
        "`overlayctl apply FILE`, then `overlayctl invite --name NAME` for each host, and `overlayctl apply FILE` again",
    )
}

pub(super) fn join(context: &mut Context<'_>, args: JoinArgs) -> CliResult {
    let JoinArgs { token, member: NewMemberArgs { name, force }, underlay, at, proxy, timeout } = args;
    let trusted_underlay = underlay.trusted;
    let token = read_token(&token)?;
    let at = at.iter().map(|text| addresses_of(text)).collect::<Result<Vec<_>, _>>()?.concat();
    let proxy = proxy.or_else(overlay_config::HttpProxy::from_environment).map(|it| SecretText::new(it.reveal()));
    let is_named = name.is_some();
    let joined = joined(context, call::membership::Join { token, name, trusted_underlay, force, at, proxy }, is_named)?;
    await_member(context, timeout, WaitCondition::Packets)?;
    let pool = context.call(call::AddressList).map(|book| book.pool).unwrap_or_default();
    engines::pool_warnings(&pool).iter().for_each(|warning| context.output.remark(warning));
    report(context, &joined, engines::next_step(context))
}

/// The addresses that a value of `--at` stands for. Their port is 0 unless it names one.
pub(super) fn addresses_of(text: &str) -> Result<Vec<SocketAddr>, ApiError> {
    let found = text.to_socket_addrs().or_else(|_| (text.trim_matches(['[', ']']), 0).to_socket_addrs());
    found.map(|all| all.take(4).collect()).map_err(|error| {
        let next = "write --at 192.0.2.1, --at 192.0.2.1:51821, or a name that resolves";
        ApiError::new(Code::Usage, format!("`{text}` is not an address"), error.to_string(), next)
    })
}

pub(super) fn leave(context: &mut Context<'_>, args: &LeaveArgs) -> CliResult {
    let code = removal::leave(context, args)?;
    if let Some(warning) = engines::warning_after_leave() {
        context.output.remark(warning);
    }
    Ok(code)
}

/// The most hosts of one token that stay in the issuer's ledger.
const MAX_PERMANENT_HOSTS: u32 = 1024;

pub(super) fn invite(context: &mut Context<'_>, args: InviteArgs) -> CliResult {
    let InviteArgs { uses, ephemeral, ttl, labels, subnets, name, allow_policy } = args;
    if uses > MAX_PERMANENT_HOSTS && ephemeral.is_none() {
        let why = format!("a token admits at most {MAX_PERMANENT_HOSTS} lasting hosts");
        return Err(ApiError::new(Code::Usage, "--uses is too large", why, "lower it, or add --ephemeral").into());
    }

    let mut request = InviteRequest {
        uses,
        ttl_s: ttl.seconds,
        labels: labels.iter().map(|text| label(text)).collect::<Result<BTreeMap<_, _>, _>>()?,
        subnets,
        name,
        may_change_policy: allow_policy,
    };
    if let Some(silence) = ephemeral {
        request.labels.insert(EPHEMERAL_LABEL.to_owned(), silence.as_secs().to_string());
    }

    let invitation = context.membership(call::membership::Invite(request))?;
    if context.output.json {
        context.output.object("invitation", &invitation)?;
    } else {
        // The token alone on standard output, so that it can be piped.
        context.output.line(invitation.token.reveal())?;
        context.output.flush()?;
        let seconds = ttl.seconds;
        context.output.remark(&format!(
            "the token is valid for {}, until {}",
            units::age(seconds * 1000),
            invitation.expires.to_short_string()
        ));
        if !ttl.has_unit {
            context.output.remark(&format!(
                "--expires {seconds} means {seconds} seconds; add m, h or d for minutes, hours or days"
            ));
        }
        invitation.notes.iter().for_each(|note| context.output.remark(note));
    }
    Ok(exit::OK)
}

pub(super) fn token(context: &mut Context<'_>, verb: TokenCommand) -> CliResult {
    match verb {
        TokenCommand::List => {
            let tokens = context.membership(call::membership::TokenList)?;
            if context.output.json {
                context.output.object("token-list", &serde_json::json!({ "tokens": tokens }))?;
            } else {
                context.output.table(&table(&tokens), "no tokens: `overlayctl invite` makes one")?;
            }
            Ok(exit::OK)
        }
        TokenCommand::Show { id } => {
            let token = context.membership(call::membership::TokenList)?.into_iter().find(|token| token.id == id);
            let token = token.ok_or_else(|| not_listed("token", &id))?;
            if context.output.json {
                context.output.object("token", &token)?;
            } else {
                let fields = [
                    ("uses left", token.uses_left.to_string()),
                    ("expires", token.expires.to_short_string()),
                    ("name", units::or_dash(token.name.as_ref())),
                    ("labels", units::pairs(&token.labels)),
                    ("admitted", units::list(&token.redeemed_by)),
                ];
                context.output.fields(&format!("token {id}: {}", token.state), &fields)?;
            }
            Ok(exit::OK)
        }
        TokenCommand::Revoke { id } => {
            let done = format!("token {id} is withdrawn");
            context.change_membership(call::membership::TokenRevoke { id }, &done)
        }
    }
}

fn table(tokens: &[TokenInfo]) -> TextTable {
    let mut table = TextTable::new(&["TOKEN", "STATE", "USES LEFT", "EXPIRES", "NAME", "LABELS", "ADMITTED"]);
    for token in tokens {
        table.row(vec![
            token.id.clone(),
            token.state.clone(),
            token.uses_left.to_string(),
            token.expires.to_short_string(),
            units::or_dash(token.name.as_ref()),
            units::pairs(&token.labels),
            token.redeemed_by.len().to_string(),
        ]);
    }
    table
}

fn label(text: &str) -> Result<(String, String), CliError> {
    match text.split_once('=') {
        Some((key, value)) if !key.is_empty() && !value.is_empty() => Ok((key.to_owned(), value.to_owned())),
        _ => Err(ApiError::new(
            Code::Usage,
            format!("`{text}` is not a label"),
            "a label is KEY=VALUE",
            "write `--label role=web`",
        )
        .into()),
    }
}

pub(super) fn read_token(text: &str) -> Result<SecretText, CliError> {
    let mut token = Vec::new();
    let read = match (text, text.strip_prefix('@')) {
        ("-", _) => std::io::stdin().take(MAX_TOKEN_BYTES).read_to_end(&mut token),
        (_, Some(path)) => {
            std::fs::File::open(path).and_then(|file| file.take(MAX_TOKEN_BYTES).read_to_end(&mut token))
        }
        _ => {
            token.extend(text.bytes());
            Ok(0)
        }
    };
    read.map_err(|error| {
        let what = format!("cannot read the token from {}", text.trim_start_matches('@'));
        ApiError::new(Code::Io, what, error.to_string(), "check the path, or give the token itself")
    })?;
    Ok(SecretText::new(clean_token(&token)))
}

/// Strips what editors, mail and terminals add to a token: a byte order mark, UTF-16 zero bytes, line breaks, quotes, and
/// the notes that `invite` prints. The token's checksum catches any other damage.
fn clean_token(bytes: &[u8]) -> String {
    let marks: [&[u8]; 3] = [b"\xef\xbb\xbf", b"\xff\xfe", b"\xfe\xff"];
    let bytes = marks.iter().find_map(|mark| bytes.strip_prefix(*mark)).unwrap_or(bytes);
    let text = String::from_utf8_lossy(bytes).replace('\0', "");
    let token: String =
        text.lines().filter(|line| !line.starts_with("note: ")).flat_map(str::split_whitespace).collect();
    token.trim_matches(|c| "\"'`‘’‚“”„«»‹›".contains(c)).to_owned()
}

/// Makes this host a member. `is_named` says whether the user chose its name.
pub(super) fn joined(
    context: &mut Context<'_>,
    request: impl Call<Answer = NewMembership>,
    is_named: bool,
) -> Result<NewMembership, CliError> {
    let joined = context.membership(request)?;
    if !is_named && joined.name == "localhost" {
        context.output.remark(
            "this host is called localhost in the cluster too; to rename it, leave and repeat the command with --name",
        );
    }
    Ok(joined)
}

fn report(context: &mut Context<'_>, joined: &NewMembership, next: &str) -> CliResult {
    if context.output.json {
        context.output.object("joined", joined)?;
    } else {
        let NewMembership { cluster, name, prefixes, .. } = joined;
        context.output.note(&format!("{name} is a member of {cluster} with {}", units::list(prefixes)))?;
        context.output.note(&format!("next: {next}"))?;
    }
    Ok(exit::OK)
}

/// The condition to wait for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitCondition {
    /// The host is ready.
    Ready,
    /// A packet came back from at least one member.
    Packets,
}

/// Waits until this host carries packets, or else reports what is preventing it.
pub(super) fn await_member(context: &mut Context<'_>, limit: Duration, wait: WaitCondition) -> Result<(), CliError> {
    let end = Instant::now() + limit;
    let mut last: Option<Box<Status>> = None;
    loop {
        match context.call(call::Status) {
            Ok(status) => {
                let done = match wait {
                    WaitCondition::Ready => status.ready,
                    WaitCondition::Packets => status.peers.iter().any(|peer| peer.data == DataState::Up),
                };
                if done {
                    return Ok(());
                }
                last = Some(status);
            }
            // During the switch from standby to member, the connection is closed or the request arrives slightly too
            // early.
            Err(CliError::Api(error)) if is_transient(&error) => context.disconnect(),
            Err(other) => return Err(other),
        }
        if Instant::now() >= end {
            break;
        }
        thread::sleep(POLL);
    }
    Err(diagnosis::explain(context, limit, last.as_deref()).into())
}

fn is_transient(error: &ApiError) -> bool {
    matches!(Code::from_name(&error.code), Some(Code::NotRunning | Code::NotMember | Code::Timeout))
}
