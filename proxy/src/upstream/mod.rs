//! Calls to instances: connections and their pools, the bodies in both directions, and retries.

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
