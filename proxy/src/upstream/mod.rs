//! Calls to instances: connections and their pools, the bodies in both directions, and retries.
//!
//! An [`UpstreamCall`] is the way in; start reading in `exchange`. Each attempt of a call goes through these parts:
//!
//! 1. The service's [`InstancePool`] chooses an [`UpstreamInstance`], unless a login or affinity has chosen one.
//! 2. A `lease` counts the request as in flight there.
//! 3. The attempt reuses one of the open `connections`, or the [`UpstreamTransport`] opens a new one.
//! 4. The request's body streams out as an [`Upload`], and the response's comes back as a [`DownloadBody`].
//!
//! The owner of a connection decides which requests may reuse it. The first row that fits applies:
//!
//! | The connection | belongs to | and serves |
//! | --- | --- | --- |
//! | carries a login such as NTLM | [`BoundLogins`] | one client on one client connection |
//! | is in the mesh | a [`ClientPool`] | one ticket, because it bears that client's address |
//! | is any other | the [`UpstreamInstance`] | all clients |
//!
//! # Invariants
//!
//! - The [`DownloadBody`] owns the lease, so a request stays in flight for as long as its response streams.
//! - An HTTP/1.1 connection returns to its pool only after both bodies have ended.
//! - A request with a body is sent again only if all that was read of it can be replayed.
//! - A [`ClientPool`] is locked before the connection pools inside it.

mod client_pool;
mod connect;
mod connections;
mod download;
mod drain_limits;
mod exchange;
mod failures;
mod fetch;
mod http1;
mod http2;
mod lease;
mod local_pools;
mod logins;
mod loopback;
mod pool;
mod spool;
mod task;
mod upload;

pub(crate) use client_pool::ClientPool;
pub(crate) use connect::{SocketAddresses, TransportCache, UpstreamTransport, dial, secure};
pub(crate) use download::DownloadBody;
pub(crate) use drain_limits::DrainLimits;
pub(crate) use exchange::{AttemptSummary, Downstream, UpstreamCall};
pub(crate) use failures::printable;
pub(crate) use fetch::{FetchTrust, HttpFetcher};
pub(crate) use local_pools::LocalPools;
pub(crate) use logins::{BoundLogins, LoginSession};
pub(crate) use loopback::reach_loopback_through;
pub(crate) use pool::{InstancePool, PoolMember, UpstreamInstance};
pub(crate) use spool::{SpoolFailure, UploadSpool};
pub(crate) use upload::{RequestContent, Upload};

/// The most bytes of a response's head, and of one read of its body.
const MAX_HEAD_BYTES: usize = 128 * 1024;
