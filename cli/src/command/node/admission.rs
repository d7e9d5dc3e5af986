//! The issuer's side of `node add`: one token for one attempt, after which the host is a working member or none.

use std::collections::BTreeMap;
use std::thread;
use std::time::{Duration, Instant};

use overlay_control::Call;
use overlay_control::api::{ApiError, DataState, InviteRequest, PeerStatus, call};
use overlay_control::codes::Code;
use overlay_wire::HostId;

use super::plan::ClusterHosts;
use super::target::{SetupReport, TargetHost};
use crate::command::Context;
use crate::output::CliError;

/// The end of an error after which the host stays a member.
pub(super) const UNFINISHED: &str = "the host has joined, but its setup is not finished";
/// The lifetime of the token, which is made after the installation and used at once.
const TOKEN_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// How long an admitted host that cannot be asked has to get a packet through.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
const CONTACT_POLL: Duration = Duration::from_millis(200);

/// Fails unless this host is an issuer.
pub(super) fn cluster_hosts(context: &mut Context<'_>) -> Result<ClusterHosts, CliError> {
    let tokens = ask(context, call::membership::TokenList)?;
    let status = ask(context, call::Status)?;
    Ok(ClusterHosts {
        cluster: status.host.cluster,
        answering: status.peers.iter().filter(|peer| peer.data == DataState::Up).filter_map(|peer| peer.id).collect(),
        has_proxy: !ask(context, call::site::List)?.proxies.is_empty(),
        certificates: ask(context, call::membership::CertList)?,
        admitted: tokens.into_iter().flat_map(|token| token.redeemed_by).collect(),
    })
}

/// Has the host join, with these flags for `setup`. A `vouched_name` brings the rights that go by that name.
pub(super) fn admit(
    context: &mut Context<'_>,
    target: &mut TargetHost,
    vouched_name: Option<&str>,
    flags: &[&str],
) -> Result<SetupReport, CliError> {
    let port = ask(context, call::Status)?.host.listen_port;
    let request = InviteRequest {
        uses: 1,
        ttl_s: TOKEN_LIFETIME.as_secs(),
        labels: BTreeMap::new(),
        subnets: Vec::new(),
        name: vouched_name.map(str::to_owned),
        may_change_policy: false,
    };
    let invitation = ask(context, call::membership::Invite(request))?;

    let joined = target.join(&invitation.token, flags);
    let admitted = withdraw(context, &invitation.id);
    let mut error = match joined {
        Ok(report) => return admitted.map(|_| report),
        Err(error) => error,
    };

    if error.code == Code::JoinTimeout.name() {
        error.next = format!(
            "open UDP port {port} on both, also at your provider, and run the command again; if this host is behind \
             NAT, give its public address with --at"
        );
    } else if error.code == Code::NotReady.name() {
        error.what = "no packet from the new host gets through the overlay".to_owned();
        error.next = format!("let all UDP on port {port} pass both ways, see `overlayctl doctor`, and try again");
    }

    let result = admitted
        .and_then(|host| clean_up(context, target, host))
        .unwrap_or("this host's daemon could not clean up, so see `overlayctl token list` and `overlayctl cert list`");
    Err(ApiError { what: format!("{}; {result}", error.what), ..error }.into())
}

/// Withdraws a token, and returns the host that it has admitted. In this order, no host slips in between.
fn withdraw(context: &mut Context<'_>, id: &str) -> Result<Option<HostId>, CliError> {
    ask(context, call::membership::TokenRevoke { id: id.to_owned() })?;
    let token = ask(context, call::membership::TokenList)?.into_iter().find(|token| token.id == id);
    Ok(token.and_then(|token| token.redeemed_by.first().copied()))
}

/// After a failure, forgets a host that was admitted and does not work. Returns a description of the result.
fn clean_up(
    context: &mut Context<'_>,
    target: &mut TargetHost,
    admitted: Option<HostId>,
) -> Result<&'static str, CliError> {
    let Some(host) = admitted else { return Ok("the host has not joined, and its token is withdrawn") };

    let is_member = match target.membership() {
        Ok(membership) => membership.is_some(),
        Err(_) => await_contact(context, host)?,
    };
    if is_member {
        return Ok(UNFINISHED);
    }

    ask(context, call::membership::NodeForget { member: host.to_string() })?;
    Ok("the host was admitted, and is removed again")
}

fn await_contact(context: &mut Context<'_>, host: HostId) -> Result<bool, CliError> {
    context.output.remark("the host was admitted; checking whether it works");
    let has_contact = |peer: &PeerStatus| peer.id == Some(host) && (peer.data == DataState::Up || peer.rx_packets > 0);

    let deadline = Instant::now() + CONTACT_TIMEOUT;
    while Instant::now() < deadline {
        if ask(context, call::Status)?.peers.iter().any(has_contact) {
            return Ok(true);
        }
        thread::sleep(CONTACT_POLL);
    }
    Ok(false)
}

/// Uses a connection once. The daemon would close it during a long step on the other host.
fn ask<C: Call>(context: &mut Context<'_>, request: C) -> Result<C::Answer, CliError> {
    let answer = context.membership(request);
    context.disconnect();
    answer
}
