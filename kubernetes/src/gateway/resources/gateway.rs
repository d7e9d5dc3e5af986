//! GatewayClasses, Gateways and ListenerSets.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::Deserialize;
use serde_json::Value;

use super::reference::ObjectRef;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewayClassSpec {
    pub(crate) controller_name: String,
    pub(crate) parameters_ref: Option<ObjectRef>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewaySpec {
    pub(crate) gateway_class_name: String,
    pub(crate) listeners: Vec<ListenerSpec>,
    pub(crate) addresses: Vec<RequestedAddress>,
    pub(crate) allowed_listeners: AllowedListeners,
    pub(crate) infrastructure: GatewayInfrastructure,
    pub(crate) tls: GatewayTls,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListenerSetSpec {
    pub(crate) parent_ref: ObjectRef,
    pub(crate) listeners: Vec<ListenerSpec>,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct RequestedAddress {
    pub(crate) r#type: Option<AddressType>,
    pub(crate) value: Option<String>,
    /// The scope from which it may be reached, such as `Cluster`. It is empty by default.
    pub(crate) routability: String,
}

impl RequestedAddress {
    pub(crate) fn ip(&self) -> Option<IpAddr> {
        self.value.as_ref()?.parse().ok()
    }

    /// Whether it asks for a certain IP address, or for any.
    pub(crate) fn is_supported(&self) -> bool {
        let is_any = self.value.as_ref().is_none_or(String::is_empty);
        matches!(self.r#type, None | Some(AddressType::IpAddress)) && (is_any || self.ip().is_some())
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, Deserialize)]
pub(crate) enum AddressType {
    #[serde(rename = "IPAddress")]
    IpAddress,
    Hostname,
    #[default]
    #[serde(other)]
    Other,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewayInfrastructure {
    pub(crate) labels: BTreeMap<String, String>,
    pub(crate) annotations: BTreeMap<String, String>,
    pub(crate) parameters_ref: Option<ObjectRef>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListenerSpec {
    pub(crate) name: String,
    pub(crate) port: u16,
    pub(crate) hostname: Option<String>,
    pub(crate) protocol: ListenerProtocol,
    pub(crate) tls: ListenerTls,
    pub(crate) allowed_routes: AllowedRoutes,
    pub(crate) filters: ListenerFilters,
}

/// The filters that run before a route is chosen. None is supported.
#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct ListenerFilters {
    pub(crate) requests: Vec<Value>,
}

#[derive(Debug, PartialEq, Eq, Deserialize)]
#[serde(field_identifier, rename_all = "UPPERCASE")]
pub(crate) enum ListenerProtocol {
    Http,
    Https,
    Tls,
    Tcp,
    Udp,
    Other(String),
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ListenerTls {
    pub(crate) mode: TlsMode,
    pub(crate) certificate_refs: Vec<ObjectRef>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum TlsMode {
    Passthrough,
    #[default]
    #[serde(other)]
    Terminate,
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct AllowedRoutes {
    pub(crate) kinds: Vec<ObjectRef>,
    pub(crate) namespaces: AllowedNamespaces,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct AllowedListeners {
    pub(crate) namespaces: AllowedNamespaces,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct AllowedNamespaces {
    pub(crate) from: Option<FromNamespaces>,
    /// It is parsed strictly by [`crate::edge::selector`], so that an invalid one selects nothing.
    pub(crate) selector: Value,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum FromNamespaces {
    All,
    Same,
    Selector,
    #[default]
    #[serde(other)]
    None,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct GatewayTls {
    pub(crate) frontend: FrontendTls,
    pub(crate) backend: GatewayBackendTls,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct GatewayBackendTls {
    pub(crate) client_certificate_ref: Option<ObjectRef>,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct FrontendTls {
    pub(crate) default: TlsConfig,
    pub(crate) per_port: Vec<TlsPortConfig>,
}

impl FrontendTls {
    /// The validation of clients' certificates at a port.
    pub(crate) fn validation(&self, port: u16) -> Option<&ClientValidation> {
        let own = self.per_port.iter().find(|config| config.port == port);
        own.map_or(&self.default, |config| &config.tls).validation.as_ref()
    }
}

#[derive(Debug, PartialEq, Deserialize)]
pub(crate) struct TlsPortConfig {
    pub(crate) port: u16,
    pub(crate) tls: TlsConfig,
}

#[derive(Debug, Default, PartialEq, Deserialize)]
pub(crate) struct TlsConfig {
    pub(crate) validation: Option<ClientValidation>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClientValidation {
    pub(crate) ca_certificate_refs: Vec<ObjectRef>,
    pub(crate) mode: ValidationMode,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize)]
pub(crate) enum ValidationMode {
    AllowInsecureFallback,
    #[default]
    #[serde(other)]
    AllowValidOnly,
}
