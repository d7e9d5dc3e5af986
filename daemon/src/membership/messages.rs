//! The requests that other tasks send to the issuer, and the view that it publishes for them.

use std::sync::Arc;

use overlay_control::ApiError;
use overlay_control::api::{InviteRequest, NodeMembershipRequest, Problem, Response, SecretText};
use overlay_director::revocation::RevocationReason;
use overlay_routing::membership::{CaKey, RecoveryPlan};
use overlay_routing::membership::{TokenInUse, TokenView};
use overlay_wire::gossip::Record;
use overlay_wire::membership::{MemberRights, RegrantRequest, SignedCertificate, TokenId};
use overlay_wire::{HostId, Prefix};
use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::loan::IssuerLoan;
use super::token_ends;

/// A snapshot of the issuer for other tasks, replaced after every change.
#[derive(Debug, Clone)]
pub(crate) struct IssuerView {
    /// How often the authority was exported from here.
    pub(crate) exports: u32,
    /// How many hosts it can still admit.
    pub(crate) capacity: u64,
    /// The newest certificate of each host that it signed.
    pub(crate) issued: Vec<SignedCertificate>,
    pub(crate) tokens: Vec<TokenView>,
    pub(crate) tokens_in_use: Vec<TokenInUse>,
    pub(crate) problems: Vec<Problem>,
    /// The loan, if its state is lent.
    pub(crate) loan: Option<Arc<IssuerLoan>>,
}

impl IssuerView {
    pub(crate) fn usable_tokens(&self, unix_now: u64) -> Vec<overlay_wire::membership::TokenId> {
        token_ends::usable_tokens(&self.tokens, unix_now)
    }

    pub(crate) fn token_warnings(&self, unix_now: u64) -> Vec<Problem> {
        self.tokens_in_use.iter().filter_map(|token| token_ends::warning(token, unix_now)).collect()
    }

    /// Whether this issuer knows of no copy of the authority's key but its own.
    pub(crate) fn lacks_backup(&self) -> bool {
        self.exports == 0 && self.loan.is_none()
    }
}

/// A request to the issuer from the control socket.
#[derive(Debug)]
pub(crate) enum IssuerRequest {
    /// Make a token.
    Invite(InviteRequest),
    Tokens,
    RevokeToken(TokenId),
    /// A new certificate for this host.
    RenewOwn,
    Revoke(HostId),
    /// Revoke a host and release its subnets.
    Forget(HostId, RevocationReason),
    /// The authority's key, encrypted.
    Export(SecretText),
    /// Become an issuer.
    Import(Vec<u8>, SecretText),
    /// Replace the authority's key.
    Rotate,
    /// Retire the previous key.
    FinishRotation(UnrenewedPolicy),
    /// Become the issuer of a recovered authority.
    Recover(Box<RecoveryOrder>),
    /// Change a member's grants at the request of a host.
    Regrant(HostId, RegrantRequest),
    /// Give a member the rights that go by its name.
    GrantName(HostId),
    /// A request of the issuer's pod.
    IssuerState(NodeMembershipRequest),
}

/// A recovery whose statement has been verified.
#[derive(Debug)]
pub(crate) struct RecoveryOrder {
    pub(crate) authority: CaKey,
    /// `None` for a rehearsal, which changes nothing.
    pub(crate) statement: Option<Record>,
    pub(crate) plan: RecoveryPlan,
    /// The Unix time since which this host remembers former members.
    pub(crate) history_began: u64,
    /// The new authority's list of revoked ids.
    pub(crate) revoked: Vec<HostId>,
}

/// The treatment of hosts that still depend on the old key when a rotation finishes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum UnrenewedPolicy {
    /// Refuse to retire the old key.
    Refuse,
    /// Retire it, which ends their membership.
    CutOff,
}

/// An item in the issuer's queue.
#[derive(Debug)]
pub(crate) enum IssuerWork {
    /// A datagram of a host that wants to become a member.
    Join { from: overlay_routing::gossip::JoinOrigin, datagram: Vec<u8> },
    /// A member asks for a new certificate to replace `held`. The answer echoes `nonce`.
    Renew { host: HostId, nonce: u64, held: Box<SignedCertificate> },
    /// A member with the `policy` permission asks to change a member's grants.
    Regrant(HostId, RegrantRequest),
    /// A step in promoting or demoting a member.
    Rights(RightsWork),
    /// A request from the control socket.
    Ask(IssuerRequest, oneshot::Sender<Result<Response, ApiError>>),
}

pub(crate) type IssuerReply<T> = oneshot::Sender<Result<T, ApiError>>;

/// A step in promoting or demoting a member.
#[derive(Debug)]
pub(crate) enum RightsWork {
    /// Check that this host can sign certificates now.
    Check(IssuerReply<()>),
    /// Split off an issuer for a member. Until it has got the `issuer` permission, the reply stays the same.
    Split(HostId, IssuerReply<Vec<AuthorityChunk>>),
    /// Add rights to a member's certificate.
    Add(HostId, MemberRights, IssuerReply<()>),
    /// Take the rights `policy` and `issuer` from a member, and the free blocks that it has given up.
    Withdraw(HostId, Vec<Prefix>, IssuerReply<()>),
    /// Accept a chunk from another issuer. The last one makes this host an issuer.
    Accept(HostId, AuthorityChunk, IssuerReply<()>),
    /// Delete the authority's key, and reply with the free blocks.
    Resign(HostId, IssuerReply<Vec<Prefix>>),
}

/// A part of a new issuer's state that fits into a query.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct AuthorityChunk {
    pub(crate) index: u8,
    pub(crate) count: u8,
    /// The bytes, in base64.
    pub(crate) data: SecretText,
}
