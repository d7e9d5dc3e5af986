//! Certificate-based membership: the saved state, creating and joining a cluster, and the issuer, which makes every
//! change durable before announcing it.

mod backup;
pub(crate) mod copies;
mod create;
mod issuer;
pub(crate) mod issuer_state;
mod join;
mod join_calls;
mod leave;
mod loan;
mod messages;
mod name;
mod named_hosts;
mod refusals;
mod saved;
mod saver;
mod state;
mod store;
mod token_ends;
mod token_names;

pub(crate) use backup::decode_export;
pub(crate) use create::{create, restore};
pub(crate) use issuer::EphemeralWatch;
pub(crate) use issuer::IssuerTask;
pub(crate) use join::{JoinFallbacks, is_refusal, join};
pub(crate) use leave::leave;
pub(crate) use messages::{
    AuthorityChunk, IssuerRequest, IssuerView, IssuerWork, RecoveryOrder, RightsWork, UnrenewedPolicy,
};
pub(crate) use name::{host_name, identity_or_new};
pub(crate) use named_hosts::NamedHosts;
pub(crate) use saved::{EncodedBytes, SavedMemberEndpoints, SavedMembership};
pub(crate) use saver::{keep, save_epoch};
pub(crate) use state::MembershipState;
pub(crate) use store::MembershipStore;
pub(crate) use token_ends::{ended_issuer_note, ended_tokens_note};
