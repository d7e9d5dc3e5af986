//! Sites, their proxies and delegations, as `overlayctl` changes and shows them. Definitions travel as the JSON text that gossip carries.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_wire::HostId;
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::service::visitor::VisitorEntry;
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::gateway::GatewayRouting;
use super::gateway_report::GatewayReport;
use super::proxy::{CertificateState, PoolInstance, ProxyHost, RequestLine, SiteStats, UpstreamFailure};
use super::request_table::requests;
use crate::time::Timestamp;

requests! {
    /// Requests about sites.
    #[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum SiteRequest, mod calls {
        /// All sites, proxies and delegations.
        List => changes: false; answer: SiteList,
        /// The site that serves a host name, or has this name.
        Show {
            /// The name.
            name: String,
        } => changes: false; answer: Box<SiteDetail>,
        /// The same, with the services of a private site that one container may not call.
        ShowTo {
            /// The site's name.
            name: String,
            /// The container's address.
            client: IpAddr,
        } => changes: false; answer: Box<SiteDetail>,
        /// The Gateways and Ingresses of Kubernetes that listen for a request. Only their controller answers with a list.
        Gateways {
            /// The request's host.
            host: String,
            /// Its port.
            port: u16,
            /// Whether it uses TLS.
            is_secure: bool,
        } => changes: true; answer: Option<Vec<GatewayRouting>>,
        /// All their listeners, each with all its sites.
        Listeners => changes: true; answer: Option<Vec<GatewayRouting>>,
        /// The state of the Gateways and Ingresses of Kubernetes. Only their controller answers with one.
        Report => changes: true; answer: Option<GatewayReport>,
        /// The active definitions.
        Read {
            /// Only the one of this kind and name.
            only: Option<(SitesEntryKind, String)>,
        } => changes: false; answer: Vec<SiteDefinition>,
        /// Keeps the changes on trial.
        Confirm => changes: true; answer: Done,
        /// Rolls them back now.
        Rollback => changes: true; answer: Done,
        /// The counters of this host's proxy.
        Figures => changes: false; answer: Vec<SiteStats>,
        /// Waits a moment for requests that this host's proxy finishes. The proxy reports them for as long as somebody asks.
        Tap {
            /// The value of `next` in the last answer.
            from: Option<u64>,
        } => changes: true; answer: TapBatch,
        /// Drops the guards that stopped or displaced containers have left on a name.
        Forget {
            /// The name, or a wildcard for all names below it.
            name: String,
        } => changes: true; answer: Done,
    }
}

/// A definition, or its removal.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteDefinition {
    /// Its kind.
    pub subject: SitesEntryKind,
    /// Its name.
    pub name: String,
    /// Its text; `None` for a removal.
    pub text: Option<String>,
}

/// A site in brief.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteInfo {
    /// Its name.
    pub name: String,
    /// The delegation under which labels have claimed it; absent if it is defined.
    pub claimed_under: Option<String>,
    /// The services that it leads to.
    pub to: Vec<String>,
    /// Their instances that get requests.
    pub instances: u32,
    /// The proxies that serve it.
    pub proxies: Vec<String>,
    /// The source of its certificate: `files`, `acme`, `inner`, `none` or `passthrough`.
    pub certificate: String,
    /// The earliest expiry of that certificate on a running proxy.
    pub expires: Option<Timestamp>,
    /// The end of its trial.
    pub trial_until: Option<Timestamp>,
    /// Its faults.
    pub notes: Vec<String>,
    /// The hosts whose running proxy has no certificate for it: the first three, and how many more there are.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uncertified_on: Option<String>,
    /// Whether it is a claim that no proxy serves yet, because none of its instances has been healthy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_waiting: bool,
    /// Whether only clients inside the overlay reach it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_private: bool,
    /// Its allow-list of clients; everybody if empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub visitors: Vec<String>,
    /// The definitions around it whose guards it has, such as `the site *.example.com`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub guarded_by: Vec<String>,
}

impl SiteInfo {
    /// The one of its notes that names the hosts without a certificate.
    #[must_use]
    pub fn certificate_note(&self) -> Option<String> {
        self.uncertified_on.as_ref().map(|hosts| format!("it has no certificate on {hosts}"))
    }
}

/// A site in full.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteDetail {
    /// The summary.
    #[serde(flatten)]
    pub info: SiteInfo,
    /// Its definition.
    pub text: String,
    /// Whether it has a name in the overlay's domain.
    pub is_inner: bool,
    /// The instances of each service that it leads to.
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// Its certificate on each host whose proxy has or wants one.
    pub certificates: BTreeMap<String, CertificateState>,
    /// The lasting failures towards its instances, by the host of the proxy.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub failures: BTreeMap<String, Vec<UpstreamFailure>>,
    /// The devices that may not reach one of its services.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub refused_devices: Vec<RefusedDevice>,
    /// One for each rule, if shared settings or labels have shaped the site.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub origins: Vec<RuleOrigin>,
    /// The reason why no instance serves, for each service that has none.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub faults: BTreeMap<String, String>,
    /// The addresses that each entry of its `visitors` stands for, other than a range.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub members: BTreeMap<VisitorEntry, BTreeSet<IpAddr>>,
    /// The guards that it keeps from labels which no longer ask for them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept_guards: Option<String>,
    /// The addresses that listed containers get for its name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub entrances: Vec<IpAddr>,
    /// For a site with `private` or `visitors`, the names that its certificates put into public logs.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub published_names: BTreeSet<String>,
}

/// The shared settings behind one rule of a site.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RuleOrigin {
    /// The names of the sets.
    pub settings: Vec<String>,
    /// The reason why the rule refuses all requests.
    pub closed: Option<String>,
}

/// A device that proxies do not lead to a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefusedDevice {
    /// Its name; empty for a container on the site's list.
    pub name: String,
    /// Its addresses.
    pub addresses: Vec<std::net::IpAddr>,
    /// The service, as the site names it.
    pub service: String,
    /// An instance that it may not call.
    pub instance: std::net::SocketAddr,
    /// The rule or default that refuses it.
    pub why: String,
    /// Whether it was judged as a visitor, whom only a rule refuses. Otherwise it needs access of its own.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_listed: bool,
}

/// The guards that a name keeps from containers which have stopped or lost it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeptGuardInfo {
    /// The name.
    pub name: String,
    /// The guards, with the services that asked for them.
    pub guards: String,
    /// The definitions that give another cluster the same guards. One may replace an active definition.
    pub definitions: Vec<SiteDefinition>,
}

/// A proxy.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ProxyInfo {
    /// Its name.
    pub name: String,
    /// Its hosts.
    pub hosts: Vec<ProxyHost>,
    /// Its public addresses.
    pub public: Vec<IpAddr>,
    /// The directory of its ACME authority.
    pub acme: Option<String>,
    /// The certificates of its authorities for its local domains, in PEM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub local_authority: Option<String>,
    /// The certificates of its authority for inner names, in PEM.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authorities: Vec<String>,
    /// The hosts that may have had the keys which it shares, former ones included.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub key_holders: Vec<HostId>,
    /// The names of the hosts with such a key that no other running host has.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub sole_key_holders: Vec<String>,
    /// The names of the running hosts that have the keys of all its authorities.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub authority_holders: Vec<String>,
    /// The names of the running hosts whose authority is a root without an intermediate.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_authority_holders: Vec<String>,
}

/// All sites, proxies and delegations.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SiteList {
    /// The sites, by name.
    pub sites: Vec<SiteInfo>,
    /// The number of further sites, which `status` leaves out.
    #[serde(default)]
    pub more: usize,
    /// The proxies.
    pub proxies: Vec<ProxyInfo>,
    /// The hosts whose labels may claim each pattern of names.
    pub delegations: BTreeMap<String, Vec<String>>,
    /// In `status`, those of the ports 80 and 443 at which a firewall keeps visitors from this host's proxy.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub blocked_ports: Vec<u16>,
    /// The names that keep guards of labels. `status` leaves them out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub kept_guards: Vec<KeptGuardInfo>,
}

/// Requests that a proxy has finished.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TapBatch {
    /// The requests, the oldest first.
    pub lines: Vec<RequestLine>,
    /// The number of those that were lost before them.
    pub lost: u64,
    /// The position from which to go on.
    pub next: u64,
}
