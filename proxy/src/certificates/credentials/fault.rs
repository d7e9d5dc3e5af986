//! The faults of `acme.env`. They name lines and known variables, and cannot hold text from the file.

use std::io;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CredentialsFault {
    #[error("the file is missing")]
    Missing,
    #[error("the file cannot be read: {0}")]
    Unreadable(ReadError),
    #[error("line {line}: the file that it names cannot be read: {cause}")]
    UnreadableValue { line: usize, cause: ReadError },
    #[error("line {line}: {why}")]
    Line { line: usize, why: &'static str },
    #[error("{0} is missing or empty")]
    Lacks(&'static str),
    #[error("it has none of CF_DNS_API_TOKEN, CF_API_KEY, RFC2136_NAMESERVER and HTTPREQ_ENDPOINT")]
    NoProvider,
    #[error("it names several DNS providers, and a proxy uses only one")]
    SeveralProviders,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ReadError {
    #[error("{0}")]
    Io(io::ErrorKind),
    #[error("it does not exist")]
    Absent,
    #[error("it is not a regular file of at most 64 KiB")]
    NoSmallFile,
    #[error("it is neither UTF-8 nor UTF-16")]
    NoText,
}

impl CredentialsFault {
    pub(crate) fn advice(&self) -> &'static str {
        match self {
            Self::Missing => {
                "put your DNS provider's credentials there, as docs/guide/certificates.md shows; \
                 until then, only hosts that have the file order and renew"
            }
            Self::Unreadable(ReadError::Io(_) | ReadError::Absent)
            | Self::UnreadableValue { cause: ReadError::Io(_) | ReadError::Absent, .. } => {
                "give the file the group overlay-proxy and the mode 0640; the proxy cannot see /home, /root and /tmp"
            }
            _ => "correct the file, which needs no restart; docs/reference/dns-challenge.md lists its variables",
        }
    }
}

impl From<io::Error> for ReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::NotFound => Self::Absent,
            kind => Self::Io(kind),
        }
    }
}
