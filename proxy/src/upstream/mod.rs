//! Calls to instances: connections and their pools, the bodies in both directions, and retries.

mod client_pool;
mod connect;
mod connections;
mod download;
mod exchange;
mod failures;
mod fetch;
mod lease;
mod logins;
mod pool;
mod speak;
mod upload;

pub(crate) use client_pool::ClientPool;
pub(crate) use connect::{Ends, Transport, Transports, dial, secure};
pub(crate) use download::Download;
pub(crate) use exchange::{Attempts, Call, Downstream};
pub(crate) use fetch::{Fetcher, Trust};
pub(crate) use logins::{Logins, Session};
pub(crate) use pool::{Instance, Member, Pool};
pub(crate) use upload::{Content, Upload};

/// The error of a body.
pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;
