//! The reasons why an attempt can fail, and what each means for the client and for the instance.

use hyper::Response;

use overlay_routes::Reason;
use overlay_routes::balance::AttemptOutcome;

use crate::protocol::InboundBody;

/// The response is boxed, because it is returned through many futures.
pub(super) type AttemptResult = Result<Box<Response<InboundBody>>, AttemptFailure>;

/// The end of an attempt without a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AttemptFailure {
    /// No connection could be opened.
    Unreachable(Reason),
    /// The connection ended before the instance began the request.
    Unsent,
    /// The connection ended after the request was sent.
    Broken,
    /// The same, through no fault of the instance: it may have closed an idle connection, or it has been removed.
    Stale,
    /// The same on a connection that was idle for long enough to meet the instance's timeout.
    Expired,
    /// The instance has reset the request's stream.
    Reset(h2::Reason),
    /// The attempt has used up its own time.
    AttemptTimeout,
    /// The whole request has.
    RequestTimeout,
    InvalidResponse,
    /// The client's request is at fault.
    Client(Reason),
}

impl AttemptFailure {
    pub(super) fn reason(self) -> Reason {
        match self {
            Self::Unreachable(reason) | Self::Client(reason) => reason,
            Self::Unsent | Self::Broken | Self::Stale | Self::Expired | Self::Reset(_) => Reason::BackendClosed,
            Self::AttemptTimeout | Self::RequestTimeout => Reason::Timeout,
            Self::InvalidResponse => Reason::BackendInvalid,
        }
    }
}

/// How an attempt counts for the instance's health; `None` if it says nothing about it.
pub(super) fn outcome(result: &AttemptResult) -> Option<AttemptOutcome> {
    match result {
        Ok(response) if matches!(response.status().as_u16(), 502..=504) => Some(AttemptOutcome::Failed),
        Ok(_) => Some(AttemptOutcome::Answered),
        // One rule's wrong TLS settings or protocol must not take the instance from the others.
        Err(AttemptFailure::Unreachable(Reason::BackendTls | Reason::BackendClosed | Reason::Timeout)) => {
            Some(AttemptOutcome::Failed)
        }
        Err(AttemptFailure::Unreachable(_)) => Some(AttemptOutcome::Unreachable),
        Err(AttemptFailure::Unsent | AttemptFailure::Stale | AttemptFailure::Expired | AttemptFailure::Client(_)) => {
            None
        }
        // A gRPC server cancels a call at the client's own deadline.
        Err(AttemptFailure::Reset(h2::Reason::CANCEL)) => None,
        Err(
            AttemptFailure::Broken
            | AttemptFailure::Reset(_)
            | AttemptFailure::AttemptTimeout
            | AttemptFailure::RequestTimeout
            | AttemptFailure::InvalidResponse,
        ) => Some(AttemptOutcome::Failed),
    }
}
