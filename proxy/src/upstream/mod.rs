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
pub(crate) use connect::{Ends, Transport, Transports, dial, secure};
pub(crate) use download::Download;
pub(crate) use drain_limits::Ending;
pub(crate) use exchange::{Attempts, Call, Downstream};
pub(crate) use failures::printable;
pub(crate) use fetch::{Fetcher, Trust};
pub(crate) use local_pools::LocalPools;
pub(crate) use logins::{Logins, Session};
pub(crate) use loopback::reach_loopback_through;
pub(crate) use pool::{Instance, Member, Pool};
pub(crate) use spool::{Spool, SpoolFailure};
pub(crate) use upload::{Content, Upload};

/// The most bytes of a response's head, and of one read of its body.
const MAX_HEAD_BYTES: usize = 128 * 1024;
