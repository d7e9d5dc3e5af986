//! Plumbing errors, with their consequences and next steps.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;

use overlay_control::api::{ApiError, PortProtocol, Problem};
use overlay_control::codes::Code;
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use overlay_wire::gossip::identities::LabelError;

use crate::ipam_owner::{AddressCounts, ExhaustionCause};

/// A failed step of the host plumbing.
#[derive(Debug, thiserror::Error)]
pub enum PlumbingError {
    /// The kernel refused a netlink request.
    #[error("the kernel refused to {what}: {source}")]
    Netlink {
        /// A description of the request.
        what: String,
        /// The kernel's answer.
        source: Box<rtnetlink::Error>,
    },
    /// The netlink socket could not be opened.
    #[error("cannot open a netlink socket: {0}")]
    NetlinkSocket(#[source] io::Error),
    /// An XFRM policy or a filter on a link could not be removed.
    #[error("cannot remove what keeps the host closed without its nft tables: {0}")]
    FailClosed(#[source] io::Error),
    /// The TUN device does not exist.
    #[error("interface {0} does not exist")]
    InterfaceMissing(String),
    /// The `nft` program could not be run.
    #[error("cannot run `nft`: {0}")]
    NftMissing(#[source] io::Error),
    /// `nft` refused a script.
    #[error("nft refused to {what}: {stderr}")]
    Nft {
        /// The operation.
        what: &'static str,
        /// The error output of `nft`.
        stderr: String,
    },
    /// `nft` died.
    #[error("nft was killed by signal {signal} while trying to {what}")]
    NftCrashed {
        /// The operation.
        what: &'static str,
        /// The signal's number.
        signal: i32,
    },
    /// The host end of a new interface is not ready.
    #[error("the new interface could not be bound to its endpoint: {}", .0.what)]
    NotBound(Problem),
    /// Links are not set up, because nothing would bind and filter their containers.
    #[error("{0} container link(s) stay down: the tables that bind and filter them are not active")]
    Unguarded(usize),
    /// A file of ours could not be read or written.
    #[error("cannot {what} {}: {source}", path.display())]
    File {
        /// The operation.
        what: &'static str,
        /// The file.
        path: PathBuf,
        /// The system's answer.
        source: io::Error,
    },
    /// A state file was written by a newer release or is damaged.
    #[error("{} is not a lease file of this release: {why}", path.display())]
    StateFormat {
        /// The file.
        path: PathBuf,
        /// The fault in it.
        why: String,
    },
    /// Every address of a network in a prefix is in use or cooling down.
    #[error("no free address for network {network} in {prefix}: {counts}{shortage}")]
    PrefixExhausted {
        /// The network.
        network: String,
        /// The prefix.
        prefix: Prefix,
        /// Its taken addresses, counted by reason.
        counts: AddressCounts,
        /// Why it cannot get more.
        shortage: ExhaustionCause,
    },
    /// No own prefix lies in the network's pool.
    #[error("network {network} is confined to {}, and no prefix of this host lies there", list(pool))]
    OutsidePool {
        /// The network.
        network: String,
        /// The network's pool.
        pool: Vec<Prefix>,
    },
    /// The network does not exist.
    #[error("there is no network {0}")]
    NetworkUnknown(String),
    /// The network is in use.
    #[error("network {name} is used by {}", endpoints.join(", "))]
    NetworkUsed {
        /// The network.
        name: String,
        /// Its endpoints on this host.
        endpoints: Vec<String>,
    },
    /// More networks or blocks than can be announced.
    #[error("too many networks: {0}")]
    TooManyNetworks(String),
    /// A prefix asked for is not of this host.
    #[error("{0} does not lie in a prefix of this host")]
    NotOwnPrefix(Prefix),
    /// The requested address is not this host's.
    #[error("address {address} cannot be assigned: it is outside this host's prefixes{}", owner.as_ref().map_or_else(String::new, |owner| format!(", and {owner} owns it")))]
    AddressElsewhere {
        /// The address asked for.
        address: IpAddr,
        /// Its owner, if known.
        owner: Option<String>,
    },
    /// Nothing holds the address.
    #[error("nothing holds {0}")]
    AddressFree(IpAddr),
    /// This host has no prefix to take container addresses from.
    #[error("this host has no prefix of its own")]
    NoOwnPrefix,
    /// The requested address cannot be given.
    #[error("address {address} cannot be assigned: {why}")]
    AddressRefused {
        /// The address asked for.
        address: IpAddr,
        /// Why not.
        why: String,
    },
    /// Labels are not acceptable.
    #[error(transparent)]
    Labels(#[from] LabelError),
    /// An endpoint of that name is attached.
    #[error("endpoint {0} exists already")]
    EndpointExists(String),
    /// The lease is committed and cannot be aborted.
    #[error("lease {0} is committed already")]
    LeaseCommitted(u64),
    /// There is no such lease, or it expired.
    #[error("there is no lease {0}")]
    LeaseUnknown(u64),
    /// There is no such endpoint.
    #[error("there is no endpoint {0}")]
    EndpointUnknown(String),
    /// An endpoint or interface name that would not be safe in a rule or a file name.
    #[error("`{name}` is not a usable name: {why}")]
    BadName {
        /// The name.
        name: String,
        /// The reason.
        why: &'static str,
    },
    /// A name that the DNS cannot answer for.
    #[error("`{name}` is not a usable name: {why}")]
    BadDnsName {
        /// The name.
        name: String,
        /// The reason.
        why: &'static str,
    },
    /// A port cannot be published because it is in use.
    #[error("port {port}/{protocol} is in use: {by}")]
    PortHeld {
        /// The port.
        port: u16,
        /// Its protocol.
        protocol: PortProtocol,
        /// Its current user.
        by: String,
    },
    /// The target of a port is not acceptable.
    #[error("a port cannot be forwarded to {target}: {why}")]
    PortTarget {
        /// The target asked for.
        target: SocketAddr,
        /// Why not.
        why: &'static str,
    },
    /// A port cannot be published on an address.
    #[error("a port cannot be published on {address}: {why}")]
    PortAddress {
        /// The address asked for.
        address: IpAddr,
        /// Why not.
        why: &'static str,
    },
    /// The limit on published ports is reached.
    #[error("no port is left: this host publishes at most {0}")]
    TooManyPorts(usize),
    /// A request to unpublish ports selects none.
    #[error("the request names no port and no owner")]
    NoSelector,
    /// The plumbing thread has ended.
    #[error("the host plumbing has stopped")]
    Stopped,
}

impl PlumbingError {
    pub(crate) fn netlink(what: impl Into<String>) -> impl FnOnce(rtnetlink::Error) -> Self {
        move |source| Self::Netlink { what: what.into(), source: Box::new(source) }
    }

    pub(crate) fn file(what: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::File { what, path: path.into(), source }
    }

    /// The cause or consequence, for the user.
    #[must_use]
    pub fn why(&self) -> &'static str {
        match self {
            Self::PrefixExhausted { .. } | Self::NoOwnPrefix | Self::NotOwnPrefix(_) | Self::OutsidePool { .. } => {
                "containers get their addresses from this host's prefixes"
            }
            Self::PortHeld { .. } => "packets to a port go to one place",
            Self::TooManyPorts(_) => "every port is a rule that each new connection may be checked against",
            Self::NetworkUsed { .. } => "a network is left only when nothing on this host needs it",
            Self::NetworkUnknown(_) => "no host of the cluster has announced a network of this name",
            Self::AddressFree(_) => "only an allocated address can be released",
            Self::AddressElsewhere { .. } => "a host assigns addresses only from its own prefixes",
            Self::TooManyNetworks(_) => "what a host announces of its networks must fit into a few records",
            Self::AddressRefused { .. }
            | Self::BadName { .. }
            | Self::BadDnsName { .. }
            | Self::PortTarget { .. }
            | Self::PortAddress { .. }
            | Self::NoSelector => "the request cannot be carried out as it is",
            Self::EndpointExists(_) => "a name identifies one endpoint of this host",
            Self::EndpointUnknown(_) | Self::LeaseUnknown(_) => "it was never created, was removed, or expired",
            Self::LeaseCommitted(_) => "only a lease that is not yet in use can be aborted",
            Self::Unguarded(_) => "their containers could send from any address and reach whatever they like",
            Self::Stopped => "the daemon is stopping, or its plumbing thread failed",
            _ => "container packets may not reach the overlay, or not be filtered",
        }
    }

    /// The next step for the user.
    #[must_use]
    pub fn next(&self) -> String {
        match self {
            Self::Netlink { source, .. } if errno(source) == Some(libc::EPERM) => {
                "give overlayd CAP_NET_ADMIN (the shipped overlayd.service does) and restart it".into()
            }
            Self::Netlink { .. } | Self::NetlinkSocket(_) | Self::FailClosed(_) => {
                "see `journalctl -u overlayd`; run `overlayctl doctor`".into()
            }
            Self::InterfaceMissing(_) => {
                "overlayd recreates it automatically; if this persists, restart overlayd".into()
            }
            Self::NftMissing(_) => "install the package `nftables`".into(),
            Self::NotBound(problem) => problem.next.clone(),
            Self::Unguarded(_) => {
                "fix what `overlayctl status` reports about `nft`; the links then come up by themselves".into()
            }
            Self::NftCrashed { .. } => {
                "nft 1.1.1 and older crash on sets that nft 1.1.2 or later has written, for example from a container: \
                                        upgrade the host's nft, or delete that program's table with its own nft"
                    .into()
            }
            Self::Nft { .. } => "run `nft list ruleset` as root to see what is in the way".into(),
            Self::File { path, .. } => format!("check space and permissions of {}", path.display()),
            Self::StateFormat { path, .. } => {
                format!("install the release that wrote it, or remove {}", path.display())
            }
            Self::PrefixExhausted { .. } => {
                "see who has them with `overlayctl ipam show` and `overlayctl ipam list`; remove unused containers or \
                 networks, or use another host"
                    .into()
            }
            Self::OutsidePool { .. } => "use another network here, or recreate it with a wider --pool".into(),
            Self::NetworkUnknown(name) => format!("create it first: `overlayctl network add {}`", ShellWord(&name)),
            Self::NetworkUsed { .. } => "remove them first: `overlayctl endpoint rm NAME`".into(),
            Self::TooManyNetworks(_) => "remove networks that are not used: `overlayctl network list`".into(),
            Self::AddressElsewhere { .. } => "leave the address out to get a free one".into(),
            Self::AddressFree(_) => "see `overlayctl ipam list`".into(),
            Self::NotOwnPrefix(_) => "choose a part of one of the host's prefixes (`overlayctl status`)".into(),
            Self::NoOwnPrefix => "set `prefixes` under [node] in the configuration".into(),
            Self::PortHeld { port, .. } => format!(
                "choose another port; `overlayctl nat list` shows what is published, `ss -tulnp sport = :{port}` who listens"
            ),
            Self::PortTarget { .. } => "name a container of `overlayctl endpoint list`, or an overlay address".into(),
            Self::PortAddress { .. } => "leave the address out to publish on every address of the host".into(),
            Self::TooManyPorts(_) => "unpublish ports: `overlayctl nat rm PORT`".into(),
            Self::NoSelector => "name a port or an owner; `overlayctl nat list` shows them".into(),
            Self::AddressRefused { .. } => "leave the address out to get a free one".into(),
            Self::EndpointExists(name) => format!("remove it first: `overlayctl endpoint rm {}`", ShellWord(&name)),
            Self::LeaseCommitted(_) => "remove the endpoint: `overlayctl endpoint rm NAME`".into(),
            Self::LeaseUnknown(_) => "start again with `overlayctl endpoint add`".into(),
            Self::EndpointUnknown(_) => "see `overlayctl endpoint list`".into(),
            Self::Labels(_) => "give fewer or shorter labels, as in role=web".into(),
            Self::BadName { .. } => "use letters, digits, `-`, `_` and `.`".into(),
            Self::BadDnsName { .. } => "give up to 16 names such as `web-front` or `api.example.com`".into(),
            Self::Stopped => "restart overlayd".into(),
        }
    }
}

/// The positive errno inside a netlink error, if it is one.
pub(crate) fn errno(error: &rtnetlink::Error) -> Option<i32> {
    match error {
        rtnetlink::Error::NetlinkError(message) => Some(-message.code),
        _ => None,
    }
}

/// Every step of a teardown that failed; the other steps were done.
#[derive(Debug, thiserror::Error)]
#[error("{} step(s) of the teardown failed: {}", .0.len(), .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct TeardownErrors(pub Vec<PlumbingError>);

impl From<PlumbingError> for ApiError {
    fn from(error: PlumbingError) -> Self {
        let code = match &error {
            PlumbingError::EndpointUnknown(_)
            | PlumbingError::LeaseUnknown(_)
            | PlumbingError::NetworkUnknown(_)
            | PlumbingError::AddressFree(_) => Code::NotFound,
            PlumbingError::EndpointExists(_)
            | PlumbingError::LeaseCommitted(_)
            | PlumbingError::NetworkUsed { .. }
            | PlumbingError::PortHeld { .. }
            | PlumbingError::AddressElsewhere { .. }
            | PlumbingError::AddressRefused { .. } => Code::Conflict,
            PlumbingError::BadName { .. }
            | PlumbingError::BadDnsName { .. }
            | PlumbingError::PortTarget { .. }
            | PlumbingError::PortAddress { .. }
            | PlumbingError::TooManyPorts(_)
            | PlumbingError::NoSelector
            | PlumbingError::PrefixExhausted { .. }
            | PlumbingError::OutsidePool { .. }
            | PlumbingError::NoOwnPrefix
            | PlumbingError::NotOwnPrefix(_)
            | PlumbingError::TooManyNetworks(_) => Code::Invalid,
            PlumbingError::StateFormat { .. } => Code::StateNewer,
            PlumbingError::File { .. } => Code::Io,
            _ => Code::Plumbing,
        };
        let next = error.next();
        Self::new(code, error.to_string(), error.why(), next)
    }
}

impl From<&PlumbingError> for Problem {
    fn from(error: &PlumbingError) -> Self {
        problem("PLUMBING", error.to_string(), error.why(), error.next())
    }
}

pub(crate) fn problem(code: &str, what: impl Into<String>, why: impl Into<String>, next: impl Into<String>) -> Problem {
    Problem { code: code.to_owned(), what: what.into(), why: why.into(), next: next.into() }
}

fn list(prefixes: &[Prefix]) -> String {
    prefixes.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
