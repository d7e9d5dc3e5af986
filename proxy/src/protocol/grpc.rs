//! The parts of gRPC over HTTP/2 that a proxy has to know: deadlines and statuses.

use std::time::Duration;

use hyper::header::{self, HeaderMap, HeaderValue};
use hyper::http::request::Parts;
use hyper::{StatusCode, Version};
use overlay_routes::Reason;

pub(crate) const CONTENT_TYPE: &str = "application/grpc";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum GrpcStatus {
    DeadlineExceeded = 4,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    Unauthenticated = 16,
}

impl GrpcStatus {
    /// The status for one of the proxy's own errors.
    pub(crate) fn of(status: StatusCode, reason: Reason) -> Self {
        if matches!(reason, Reason::Timeout | Reason::ClientSlow) {
            return Self::DeadlineExceeded;
        }
        match status.as_u16() {
            401 => Self::Unauthenticated,
            403 => Self::PermissionDenied,
            404 | 405 => Self::Unimplemented,
            413 | 414 | 431 => Self::ResourceExhausted,
            421 | 429 | 500.. => Self::Unavailable,
            _ => Self::Internal,
        }
    }

    /// The fields that end a call with this status.
    pub(crate) fn trailers(self, message: &str) -> HeaderMap {
        let mut escaped = String::new();
        for byte in message.bytes() {
            match byte {
                b' '..=b'~' if byte != b'%' => escaped.push(byte.into()),
                _ => escaped.push_str(&format!("%{byte:02X}")),
            }
        }

        let mut fields = HeaderMap::new();
        fields.insert("grpc-status", HeaderValue::from(self as u16));
        fields.insert("grpc-message", HeaderValue::try_from(escaped).expect("it is printable ASCII"));
        fields
    }
}

pub(crate) fn is_call(request: &Parts) -> bool {
    request.version == Version::HTTP_2 && has_content_type(&request.headers)
}

/// Whether a message is gRPC. gRPC-Web is not, because it has its trailers in the body.
pub(crate) fn has_content_type(headers: &HeaderMap) -> bool {
    let Some(value) = headers.get(header::CONTENT_TYPE) else { return false };
    matches!(value.as_bytes().strip_prefix(CONTENT_TYPE.as_bytes()), Some([] | [b'+' | b';', ..]))
}

/// The time that the client has given its call.
pub(crate) fn timeout(headers: &HeaderMap) -> Option<Duration> {
    let (unit, digits) = headers.get("grpc-timeout")?.as_bytes().split_last()?;
    let unit = match unit {
        b'H' => Duration::from_secs(3600),
        b'M' => Duration::from_secs(60),
        b'S' => Duration::from_secs(1),
        b'm' => Duration::from_millis(1),
        b'u' => Duration::from_micros(1),
        b'n' => Duration::from_nanos(1),
        _ => return None,
    };
    unit.checked_mul(std::str::from_utf8(digits).ok()?.parse().ok()?)
}
