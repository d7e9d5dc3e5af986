//! The reasons why an order fails (RFC 8555, section 6.7), and the advice for each.

use instant_acme::Problem;
use overlay_routes::proxy::AcmeChallenge;
use serde::{Deserialize, Serialize};

/// The longest cause that is kept. It may quote the authority.
pub(super) const MAX_CAUSE_CHARS: usize = 600;

#[derive(Debug, Clone, thiserror::Error)]
#[error("{why}")]
pub(super) struct OrderError {
    pub(super) kind: ErrorKind,
    pub(super) why: String,
    /// Advice that is more exact than that of the kind.
    pub(super) advice: Option<&'static str>,
    pub(super) wait: Option<RetryAfter>,
}

/// A `Retry-After` of the authority.
#[derive(Debug, Clone, Copy)]
pub(super) struct RetryAfter {
    /// A Unix time.
    pub(super) until_ms: u64,
    pub(super) scope: WaitScope,
}

/// The orders that a wait holds up.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitScope {
    Name,
    NewNamesInDomain,
    NewNames,
    All,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum ErrorKind {
    RateLimited,
    /// The authority is overloaded, broken or slow.
    Busy,
    Unreachable,
    NotFound,
    /// The authority has not seen the response to its challenge.
    Validation,
    Lookup,
    Caa,
    RejectedName,
    /// The record of the DNS challenge could not be published.
    DnsProvider,
    Account,
    UnknownAccount,
    Storage,
    BadCertificate,
    #[default]
    #[serde(other)]
    Other,
}

impl OrderError {
    pub(super) fn new(kind: ErrorKind, why: impl ToString) -> Self {
        let why = why.to_string();
        let printable = why.chars().map(|letter| if letter.is_control() { ' ' } else { letter });
        Self { kind, why: printable.take(MAX_CAUSE_CHARS).collect(), advice: None, wait: None }
    }
}

impl From<&Problem> for OrderError {
    fn from(problem: &Problem) -> Self {
        // An order has one name, so its first subproblem is the cause.
        let subproblem = problem.subproblems.first();
        let urn = subproblem.and_then(|first| first.r#type.as_deref()).or(problem.r#type.as_deref());
        let detail = subproblem.and_then(|first| first.detail.as_deref()).or(problem.detail.as_deref());

        let kind = match urn.unwrap_or_default().trim_start_matches("urn:ietf:params:acme:error:") {
            "rateLimited" => ErrorKind::RateLimited,
            "serverInternal" | "badNonce" => ErrorKind::Busy,
            "connection" | "tls" | "incorrectResponse" => ErrorKind::Validation,
            "dns" => ErrorKind::Lookup,
            "caa" => ErrorKind::Caa,
            "rejectedIdentifier" | "unsupportedIdentifier" => ErrorKind::RejectedName,
            "accountDoesNotExist" => ErrorKind::UnknownAccount,
            // Let's Encrypt has no type for a deactivated account.
            "unauthorized" if detail.is_some_and(|detail| detail.contains("Account is not valid")) => {
                ErrorKind::UnknownAccount
            }
            _ => ErrorKind::Other,
        };
        Self::new(kind, detail.or(urn).unwrap_or("the authority gives no reason"))
    }
}

impl From<instant_acme::Error> for OrderError {
    fn from(error: instant_acme::Error) -> Self {
        match error {
            instant_acme::Error::Api(problem) => Self::from(&problem),
            instant_acme::Error::Other(other) => match other.downcast::<Self>() {
                Ok(from_transport) => *from_transport,
                Err(other) => Self::new(ErrorKind::Other, other),
            },
            instant_acme::Error::Json(why) => {
                Self::new(ErrorKind::Unreachable, format!("the response is not that of an ACME authority: {why}"))
            }
            other => Self::new(ErrorKind::Other, other),
        }
    }
}

impl ErrorKind {
    /// Whether the same request may succeed later.
    pub(super) fn is_transient(self) -> bool {
        matches!(self, Self::RateLimited | Self::Busy | Self::Unreachable)
    }

    /// Whether another name may succeed where this one has failed.
    pub(super) fn depends_on_name(self) -> bool {
        matches!(
            self,
            Self::Validation | Self::Lookup | Self::Caa | Self::RejectedName | Self::DnsProvider | Self::Other
        )
    }

    pub(super) fn advice(self, challenge: AcmeChallenge) -> &'static str {
        match (self, challenge) {
            (Self::RateLimited, AcmeChallenge::Dns) => "wait until the authority's rate limit allows it",
            (Self::RateLimited, _) => {
                "wait until the authority's rate limit allows it; with `--acme-dns`, many names share one certificate"
            }
            (Self::Busy, _) => "wait, and see the authority's status page if this lasts",
            (Self::Unreachable | Self::NotFound, _) => {
                "check `acme.directory` and `acme.ca`, and that the policy lets the proxy reach the authority"
            }
            (Self::Validation, AcmeChallenge::Http) => {
                "check that the name leads to the proxy's port 80 from the internet"
            }
            (Self::Validation, AcmeChallenge::TlsAlpn) => {
                "check that the name leads to the proxy's port 443 from the internet, and that nothing in front of it terminates TLS"
            }
            (Self::Validation | Self::Lookup, AcmeChallenge::Dns) => {
                "check that the DNS provider serves the zone that the authority sees; if it is slow, set `acme.dns_delay`"
            }
            (Self::Lookup, _) => "give the name a public address in DNS, or use `--acme-dns`",
            (Self::Caa, _) => "allow the authority in the domain's CAA records",
            (Self::RejectedName, _) => "use another name, or give the site a certificate file",
            (Self::DnsProvider, _) => "check the DNS provider's credentials in acme.env",
            (Self::Account, _) => {
                "check `acme.email`; for external account binding, put LEGO_EAB_KID and LEGO_EAB_HMAC into \
                 /etc/overlay-proxy/acme.env"
            }
            (Self::UnknownAccount, _) => "nothing; the proxy registers a new account",
            (Self::Storage, _) => "free up space in the proxy's state directory",
            (Self::BadCertificate, _) => "check this host's clock, and `acme.profile`",
            (Self::Other, _) => "follow the authority's message, and check the proxy's `acme` keys",
        }
    }
}
