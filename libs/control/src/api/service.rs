//! Services, their instances and checks.

use std::net::{IpAddr, SocketAddr};

use overlay_wire::service::{CheckSpec, Health, Instance, Registration, ServiceDefinition, ServicePort};
use serde::{Deserialize, Serialize};

use super::answer::Done;
use super::request_table::requests;

requests! {
    /// Requests about services.
    #[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
    #[serde(rename_all = "snake_case")]
    pub enum ServiceRequest, mod calls {
        /// Every service.
        List => changes: false; answer: Vec<ServiceInfo>,
        /// One service.
        Show {
            /// Its name.
            name: String,
        } => changes: false; answer: Vec<ServiceInfo>,
        /// Defines a service for the whole cluster.
        Define {
            /// Its name.
            name: String,
            /// Its definition.
            definition: Box<ServiceDefinition>,
        } => changes: true; answer: Done,
        /// Removes a service's definition; its instances stay registered.
        Remove {
            /// Its name.
            name: String,
        } => changes: true; answer: Done,
        /// Registers an instance on this host, or replaces it whole.
        Register(request: Box<Registration>) => changes: true; answer: Done,
        /// Registers the instances that run in a container. The answer has a note for each that was refused.
        Attach(request: Box<EndpointServices>) => changes: true; answer: Done,
        /// Lets the instances in a container finish what they have.
        DrainEndpoint {
            /// The endpoint's name.
            endpoint: String,
        } => changes: true; answer: Done,
        /// Reports whether the engine considers a container fit for new connections.
        EndpointFitness {
            /// The endpoint's name.
            endpoint: String,
            /// Why it is not, such as `unhealthy`; absent: it is fit.
            fault: Option<String>,
        } => changes: true; answer: Done,
        /// Takes an instance of this host away.
        Deregister {
            /// Its id.
            id: String,
        } => changes: true; answer: Done,
        /// Sets the share of new connections of an instance of this host.
        Weight {
            /// Its id.
            id: String,
            /// 0 to 256.
            weight: u16,
        } => changes: true; answer: Done,
        /// Lets an instance of this host finish what it has, or gives it new connections again.
        Drain {
            /// Its id.
            id: String,
            /// Whether to drain it.
            draining: bool,
        } => changes: true; answer: Done,
        /// Puts an instance, or this host, in maintenance, or back.
        Maintenance {
            /// The instance's id; absent: the whole host.
            id: Option<String>,
            /// Why; absent: it is back.
            reason: Option<String>,
        } => changes: true; answer: Done,
        /// The checks of this host.
        Checks => changes: false; answer: Vec<CheckInfo>,
        /// Reports the result of a TTL check.
        TellCheck {
            /// Its id.
            id: String,
            /// How it is.
            health: Health,
            /// A human-readable note.
            note: String,
        } => changes: true; answer: Done,
        /// The instance that a client would get, and why.
        Explain {
            /// The service.
            name: String,
            /// The client.
            client: IpAddr,
        } => changes: false; answer: Vec<BalancerChoice>,
    }
}

/// The engine that runs a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum EngineKind {
    /// Docker.
    Docker,
    /// An engine that calls a plugin for each link: a CNI runtime, or podman with netavark.
    Cni,
}

/// The instances that run in one container, replacing any earlier list. They are removed with its endpoint, however
/// that ends.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EndpointServices {
    /// The endpoint's name.
    pub endpoint: String,
    /// The reporting engine.
    pub engine: EngineKind,
    /// The complete list of instances.
    #[serde(default)]
    pub instances: Vec<Registration>,
    /// Messages about declarations that were refused. Each becomes an event.
    #[serde(default)]
    pub refused: Vec<String>,
}

/// The author of a service's definition.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DefinitionAuthor {
    /// The host.
    pub host: String,
    /// The time of the definition, in Unix milliseconds.
    pub at_ms: u64,
}

/// One instance, and what this host's packet path does with it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceInfo {
    /// Its host.
    pub host: String,
    /// The instance as its host announces it.
    #[serde(flatten)]
    pub instance: Instance,
    /// Whether its host answers.
    pub reachable: bool,
    /// Connections that this host gave to it, since the start.
    pub picked: u64,
    /// Connections from this host to it now.
    pub active: u64,
    /// Whether this host gives it no connections because connects to it failed.
    pub ejected: bool,
}

/// One service as this host sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceInfo {
    /// Its name.
    pub name: String,
    /// Its own addresses.
    pub vips: Vec<IpAddr>,
    /// Its public addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub public: Option<overlay_wire::edge::PublicAddresses>,
    /// Its ports.
    pub ports: Vec<ServicePort>,
    /// Its definition.
    pub definition: ServiceDefinition,
    /// The definition's author; absent if the service has only instances.
    pub defined_by: Option<DefinitionAuthor>,
    /// The authors of conflicting definitions, which are ignored.
    pub conflicts: Vec<DefinitionAuthor>,
    /// Its instances.
    pub instances: Vec<InstanceInfo>,
    /// Connections opened from this host, since the start.
    pub opened: u64,
    /// Connections from this host now.
    pub active: u64,
    /// Connects that were tried at another instance.
    pub retried: u64,
    /// Connections refused by a limit.
    pub limited: u64,
    /// Connections refused because no instance was left.
    pub refused: u64,
}

/// One check of this host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckInfo {
    /// Its id.
    pub id: String,
    /// Its display name.
    pub name: String,
    /// The instance's id.
    pub instance: String,
    /// The service.
    pub service: String,
    /// Its health.
    pub health: Health,
    /// Its latest output.
    pub output: String,
    /// Its definition.
    pub spec: CheckSpec,
}

/// One instance as the balancing of this host sees it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerCandidate {
    /// Host and id.
    pub id: String,
    /// Where it listens.
    pub address: SocketAddr,
    /// Its share of new connections, in thousandths.
    pub share: u32,
    /// Why it gets none, or another remark.
    pub note: String,
}

/// The instance that a client would get.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BalancerChoice {
    /// The service's address and port.
    pub vip: SocketAddr,
    /// The balancing algorithm.
    pub algorithm: String,
    /// The one that the client's next connection gets, where that can be predicted.
    pub chosen: Option<String>,
    /// All candidate instances.
    pub candidates: Vec<BalancerCandidate>,
}

/// Answers about services.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServiceResponse {
    /// Services.
    Services(Vec<ServiceInfo>),
    /// Checks.
    Checks(Vec<CheckInfo>),
    /// Choices, one for each port and address.
    Choice(Vec<BalancerChoice>),
}
