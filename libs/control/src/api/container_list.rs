//! The containers of all hosts, as one host knows them.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// The containers of all hosts.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerList {
    /// Every host by name, including those of which no container is known.
    pub hosts: Vec<ContainerHost>,
    /// The containers, by host and name.
    pub containers: Vec<ContainerInfo>,
}

/// A host, and how far its part of the list can be trusted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerHost {
    /// Its name.
    pub name: String,
    /// The reason why its containers may be missing or out of date; absent if they are neither.
    pub incomplete: Option<String>,
}

/// One container with all its links.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerInfo {
    /// Its host.
    pub host: String,
    /// The name to show.
    pub name: String,
    /// All its DNS names, in alphabetical order.
    pub names: Vec<String>,
    /// Its addresses.
    pub addresses: Vec<IpAddr>,
    /// Its networks.
    pub networks: Vec<String>,
    /// The services of which it is an instance.
    pub services: Vec<String>,
    /// The sites that send it requests.
    pub sites: Vec<String>,
    /// The sites that its labels claim or that name one of its services, but which send it no requests.
    pub unserved_sites: Vec<String>,
    /// The worst health among its instances.
    pub health: ContainerHealth,
}

/// The health of a container, from the best to the worst.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum ContainerHealth {
    /// It has no instance with a check.
    Unchecked,
    /// All its checks pass.
    Passing,
    /// A check warns.
    Warning,
    /// It is finishing its connections, and gets no new ones.
    Draining,
    /// A check fails or has not passed yet, or it is in maintenance.
    Critical,
    /// Its host does not answer.
    #[serde(other)]
    Unknown,
}

impl ContainerHealth {
    /// The word used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Unchecked => "unchecked",
            Self::Passing => "passing",
            Self::Warning => "warning",
            Self::Draining => "draining",
            Self::Critical => "critical",
            Self::Unknown => "unknown",
        }
    }
}
