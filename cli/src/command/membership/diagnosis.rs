//! Explains why a new member got no packets back, by picking the likeliest cause that `status` and `doctor` report,
//! with its remedy.

use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::{
    ApiError, ControlState, DoctorMode, Finding, FindingStatus, Problem, RouteEntry, Status, call,
};
use overlay_control::codes::Code;
use overlay_wire::ShellWord;

use super::{Context, REMOTE_TIMEOUT};

/// The `doctor` checks that say little or nothing about traffic between two hosts, however badly they fail.
const UNRELATED_CHECKS: [&str; 9] = [
    "clock",
    "forward-chain",
    "forwarding-ipv4",
    "forwarding-ipv6",
    "machine-id",
    "mtu",
    "peer-mtu",
    "reachable",
    "status",
];
/// Problems of this host that stop all its packets.
const FATAL: [&str; 2] = [ProblemCode::Revoked.name(), ProblemCode::Plumbing.name()];

struct LikelyCause {
    why: String,
    next: String,
}

impl From<&Problem> for LikelyCause {
    fn from(problem: &Problem) -> Self {
        Self { why: format!("{}: {}", problem.what, problem.why), next: problem.next.clone() }
    }
}

/// The error to report after waiting for `limit` without success.
pub(super) fn explain(context: &mut Context<'_>, limit: Duration, status: Option<&Status>) -> ApiError {
    let LikelyCause { why, next } = status.and_then(|status| cause(context, status)).unwrap_or_else(|| LikelyCause {
        why: "no cause was found; the other host may be slow to answer".to_owned(),
        next: "`overlayctl status` and `overlayctl doctor` show more".to_owned(),
    });
    ApiError::new(Code::NotReady, format!("this host is a member, and no packet came back within {limit:?}"), why, next)
}

fn cause(context: &mut Context<'_>, status: &Status) -> Option<LikelyCause> {
    let fatal = status.problems.iter().find(|problem| FATAL.contains(&problem.code.as_str()));
    let refused = refused_claims(context, status);
    duplicate_subnet(status, &refused).or_else(|| fatal.map(LikelyCause::from)).or_else(|| {
        // A peer that gossip can reach is running, so its answers are more informative.
        let peer = status.peers.iter().min_by_key(|peer| (peer.control != ControlState::Up, peer.id.is_none()))?;
        if let Some(refusal) = peer.problems.iter().find(|it| it.code == ProblemCode::MemberTooOld.name()) {
            return Some(refusal.into());
        }
        let found = likeliest(ask_doctor(context, &peer.name), status.host.listen_port);
        found.or_else(|| peer.problems.first().map(LikelyCause::from))
    })
}

/// The claims on prefixes that this host has refused. The list is empty if the daemon does not answer.
fn refused_claims(context: &mut Context<'_>, status: &Status) -> Vec<RouteEntry> {
    if status.problems.iter().all(|problem| problem.code != ProblemCode::ClaimRefused.name()) {
        return Vec::new();
    }
    let mut routes = context.call(call::RouteList).unwrap_or_default();
    routes.retain(|route| !route.best);
    routes
}

/// Whether another member has, or claims, a subnet of this host.
fn duplicate_subnet(status: &Status, refused: &[RouteEntry]) -> Option<LikelyCause> {
    let why = status.host.prefixes.iter().find_map(|own| {
        if let Some(owner) = status.peers.iter().find(|peer| peer.subnets.contains(own)) {
            return Some(format!("this host was given {own}, which {} has already", owner.name));
        }
        let claimant = &refused.iter().find(|route| route.prefix == *own)?.owner;
        Some(format!("two members claim this host's subnet {own} ({claimant} claims {own}, which changes nothing)"))
    })?;
    let next = format!(
        "run `overlayctl leave` here and `overlayctl node rm {}` on the issuer, then join with a new token",
        ShellWord(&status.host.name)
    );
    Some(LikelyCause { why, next })
}

fn ask_doctor(context: &mut Context<'_>, peer: &str) -> Vec<Finding> {
    let result = context.client().and_then(|client| {
        client.set_timeout(REMOTE_TIMEOUT)?;
        Ok(client.call(call::Doctor { mode: DoctorMode::Check, peer: Some(peer.to_owned()) })?)
    });
    result.unwrap_or_default()
}

/// Picks the likeliest cause. A local fault ranks above the silence that it causes, and a silent port above anything
/// behind it.
fn likeliest(findings: Vec<Finding>, port: u16) -> Option<LikelyCause> {
    let matters = |it: &Finding| it.status == FindingStatus::Bad && !UNRELATED_CHECKS.contains(&it.check.as_str());
    let finding = findings.into_iter().filter(matters).min_by_key(|finding| match finding.check.as_str() {
        "peer-udp" => 1,
        "rp-filter" | "kernel-tunnel" => 2,
        "peer-data" => 3,
        _ => 0,
    })?;
    let mut next = finding.fix?;
    if finding.check == "peer-udp" {
        // The issuer has just answered on its port, so this host's own firewall is the first suspect.
        next = format!("open UDP port {port} in this host's firewall (`ufw allow {port}/udp`); if it is open, {next}");
    }
    Some(LikelyCause { why: finding.why, next })
}
