//! HTTP/1.1 and HTTP/2, as the connections to clients and to instances both need them.
//!
//! hyper speaks HTTP/1.1. HTTP/2 runs on h2 itself, because hyper hides its windows, resets and interim responses.

pub(crate) mod grpc;
pub(crate) mod http1;
pub(crate) mod http2;
mod inbound;
mod receiver;
mod requester;
mod window;

pub(crate) use self::inbound::InboundBody;
pub(crate) use self::receiver::BodyWatch;
pub(crate) use self::requester::{ClientRequest, RequestBody, Requester};
pub(crate) use self::window::{ReceiveWindow, WindowConsumption};

/// The most fields in a head of HTTP/1.1.
pub(crate) const MAX_FIELDS: usize = 1024;

/// The error of a body.
pub(crate) type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// The error of a body whose instance has ended. Its client gets a reset, as it would without the proxy.
#[derive(Debug, thiserror::Error)]
#[error("the instance has ended")]
pub(crate) struct InstanceEnded;
