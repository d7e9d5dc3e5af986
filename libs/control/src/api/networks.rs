//! Networks of the cluster, and the addresses of this host.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::gossip::NetworkMode;
use serde::{Deserialize, Serialize};

use super::address::{AddressHold, HeldAddress};
use super::answer::Done;
use super::endpoint::{EndpointLease, EndpointRequest};
use super::request_table::requests;

requests! {
    /// Requests about networks.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum NetworkRequest, mod calls {
        /// Makes a network, or takes part in one that others made.
        Create(request: NetworkCreate) => changes: true; answer: Done,
        /// Like `Create`, for an administrator: the network is also defined for the cluster, if this host can do that.
        Define(request: NetworkCreate) => changes: true; answer: Done,
        /// Like `Remove`, for an administrator: the last host also removes the definition.
        Delete {
            /// Its name.
            name: String,
        } => changes: true; answer: Done,
        /// Every network of the cluster.
        List => changes: false; answer: Vec<NetworkInfo>,
        /// One network.
        Show {
            /// Its name.
            name: String,
        } => changes: false; answer: Vec<NetworkInfo>,
        /// Takes this host out of a network; the last host ends it, unless it is defined.
        Remove {
            /// Its name.
            name: String,
        } => changes: true; answer: Done,
    }
}

/// A network to create. If it exists already, omitted settings are taken from it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NetworkCreate {
    /// Its name.
    pub name: String,
    /// Its blocks lie inside these prefixes; empty: anywhere in the hosts' prefixes.
    #[serde(default)]
    pub pool: Vec<Prefix>,
    /// Whether there is no way to the outside.
    #[serde(default)]
    pub internal: bool,
    /// How its containers are linked; absent: routed.
    #[serde(default)]
    pub mode: Option<NetworkMode>,
}

/// One network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkInfo {
    /// Its name.
    pub name: String,
    /// How its containers are linked.
    pub mode: NetworkMode,
    /// Whether there is no way to the outside.
    pub internal: bool,
    /// The ranges that its blocks must lie in; empty: no restriction.
    pub pool: Vec<Prefix>,
    /// Whether this host takes part.
    pub here: bool,
    /// The participating hosts; empty for the default network, which all hosts are in.
    pub hosts: Vec<NetworkHost>,
    /// Its endpoints on this host.
    pub endpoints: Vec<String>,
    /// Notes for the user: hosts that disagree, missing filters.
    pub notes: Vec<String>,
}

/// One host of a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkHost {
    /// The host's name.
    pub host: String,
    /// Its blocks there.
    pub blocks: Vec<Prefix>,
    /// The options that this host wants for the network.
    pub wants: String,
}

requests! {
    /// Requests about this host's addresses.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum IpamRequest, mod ipam_calls {
        /// How full each block is.
        Show => changes: false; answer: Vec<IpamUsage>,
        /// Every address that is held.
        List => changes: false; answer: Vec<IpamAddress>,
        /// Compares leases, links and addresses.
        Check {
            /// Whether to repair what is found.
            fix: bool,
        } => changes: *fix; answer: Vec<IpamFinding>,
        /// The free addresses that wait for a container.
        Remembered => changes: false; answer: Vec<RememberedAddress>,
        /// Begins to attach a container that gets back the addresses it had.
        PrepareFor {
            /// The endpoint.
            endpoint: Box<EndpointRequest>,
            /// A text that stays the same when the container is started or created again.
            identity: String,
        } => changes: true; answer: EndpointLease,
        /// Holds an address for a plugin: the one that a container had, if that is still free.
        HoldFor {
            /// The address or range.
            hold: AddressHold,
            /// The container, as in `PrepareFor`.
            identity: String,
        } => changes: true; answer: HeldAddress,
        /// Releases a held address, and remembers it for the container that used it.
        ReleaseFor {
            /// The owner that it was held for.
            owner: String,
            /// The address.
            address: IpAddr,
            /// The container, as in `PrepareFor`.
            identity: String,
        } => changes: true; answer: Done,
        /// Frees an address that is in cooldown, remembered or reserved.
        Release {
            /// The address.
            address: IpAddr,
        } => changes: true; answer: Done,
        /// Keeps an address from being given.
        Reserve {
            /// The address.
            address: IpAddr,
        } => changes: true; answer: Done,
    }
}

/// The answers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum IpamResponse {
    /// How full each block is.
    Usage(Vec<IpamUsage>),
    /// Every address that is held.
    Addresses(Vec<IpamAddress>),
    /// The inconsistencies found.
    Findings(Vec<IpamFinding>),
    /// The free addresses that wait for a container.
    Remembered(Vec<RememberedAddress>),
}

/// A free address that waits for the container that had it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RememberedAddress {
    /// The address.
    pub address: IpAddr,
    /// The container's network.
    pub network: String,
    /// The container, by a text that stays the same when it is started or created again.
    pub identity: String,
    /// The time since the container released it, in seconds.
    pub age_s: u64,
}

/// How full one prefix or block is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamUsage {
    /// The network.
    pub network: String,
    /// The block. For the default network it is the host's prefix, excluding other networks' blocks.
    pub prefix: Prefix,
    /// Addresses that endpoints have.
    pub used: u64,
    /// Addresses in cooldown.
    pub resting: u64,
    /// Addresses reserved by hand.
    pub reserved: u64,
    /// Free addresses, saturating at `u64::MAX`.
    pub free: u64,
}

/// How an address is held.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AddressState {
    /// An endpoint has it.
    Used,
    /// In cooldown after use.
    Resting,
    /// It is reserved by hand.
    Reserved,
}

/// One address that is held.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamAddress {
    /// The address.
    pub address: IpAddr,
    /// The network whose block it lies in.
    pub network: String,
    /// How it is held.
    pub state: AddressState,
    /// The endpoint that has or had it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,
    /// The endpoint's owner.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<String>,
    /// The remaining cooldown, in seconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seconds: Option<u64>,
}

/// One thing that `ipam check` found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IpamFinding {
    /// A summary of the fault.
    pub what: String,
    /// Whether it was fixed.
    pub fixed: bool,
    /// The error, if a fix was tried and failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub why: Option<String>,
}
