//! The conversation between the proxies of a Kubernetes Gateway and their controller, and what `overlayctl trace` learns of a Gateway.
//!
//! A proxy sends [`GatewayHello`] over TLS, and then [`GatewayProxyReport`] and [`GatewayUpdate`] take turns. Each is a frame. The proxy sends
//! its report once the last update is active, and the controller answers when something has changed or a heartbeat is due.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::error::Problem;
use super::proxy::{PoolInstance, RequestLine, SiteStats, UpstreamFailure};

/// The name in the controller's certificate, and the audience of the proxies' tokens.
pub const GATEWAY_CONTROLLER: &str = "overlay-gateway";
/// The largest update, in bytes. The first has all routes and keys of a Gateway.
pub const MAX_UPDATE_BYTES: usize = 256 << 20;
/// The largest report of a proxy, in bytes.
pub const MAX_PROXY_REPORT_BYTES: usize = 4 << 20;

/// The first message of a proxy.
#[derive(Clone, Serialize, Deserialize)]
pub struct GatewayHello {
    /// The token of its service account, which says whose proxy it is.
    pub token: super::secret::SecretText,
}

/// A report from a proxy.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayProxyReport {
    /// The parts of the updates so far that it cannot honour.
    pub problems: Vec<Problem>,
    /// Its lasting failures towards instances.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<UpstreamFailure>,
    /// Its metrics: the increase of each counter, while somebody watches them.
    pub figures: Vec<SiteStats>,
    /// The requests for a tap.
    pub lines: Vec<RequestLine>,
    /// The number of those that it had no room for.
    pub lost_lines: u64,
}

/// The changes since the last update of a connection. The first one replaces everything that the proxy has.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GatewayUpdate {
    /// Why the proxy gets nothing. The connection then ends.
    pub refusal: Option<String>,
    /// The definition of the proxy, as on plain hosts.
    pub settings: Option<String>,
    /// All listeners, as JSON. They include keys.
    pub listeners: Option<String>,
    /// Sites by their listener and name, each with its text, or without one if it is gone.
    pub sites: Vec<(String, String, Option<String>)>,
    /// The instances of pools, or `None` for those that are gone.
    pub pools: BTreeMap<String, Option<Vec<PoolInstance>>>,
    /// Whether somebody waits for its requests.
    pub is_tapped: bool,
    /// Whether somebody watches its counters.
    pub is_counted: bool,
    /// The silence after which the proxy should look for another controller.
    pub max_silence_ms: Option<u64>,
}

/// The listener and the sites for one host and port, at a Gateway or at the proxies of the Ingresses.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayRouting {
    /// A description of the Gateway.
    pub gateway: String,
    /// Its addresses.
    pub addresses: Vec<String>,
    /// Its proxies that are connected to the controller.
    pub proxies: usize,
    /// The listener's name.
    pub listener: String,
    /// Its port.
    #[serde(default)]
    pub port: u16,
    /// Whether its clients must show a certificate.
    #[serde(default)]
    pub demands_certificate: bool,
    /// The Secrets with the listener's certificates for the host.
    pub secrets: Vec<String>,
    /// Whether the instances end TLS.
    pub is_passthrough: bool,
    /// Whether its proxies have `normalise_paths`.
    #[serde(default)]
    pub normalises_paths: bool,
    /// The names and texts of the sites that cover the host, the narrowest first.
    pub sites: Vec<(String, String)>,
    /// The instances of their pools.
    pub pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The lasting failures of its proxies towards instances.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub failures: Vec<UpstreamFailure>,
}
