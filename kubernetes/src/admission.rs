//! The protocol between a node and the issuer: the ConfigMap by which the node finds the issuer, and their messages.

pub(crate) mod node;
pub(crate) mod tls;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use k8s_openapi::api::core::v1::ConfigMap;
use overlay_control::api::{MemberContact, NodeMembershipRequest, NodeMembershipResponse, Problem, SecretText, call};
use overlay_control::{ApiError, ControlError, ProblemCode};
use overlay_wire::HostId;
use serde::{Deserialize, Serialize};

use crate::daemon::DaemonClient;

/// The name of the issuer's ConfigMap.
pub(crate) const CONFIG_MAP: &str = "overlay-issuer";
/// How long overlayd may take. It gives up on a request about membership after 25 s.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(30);

/// A node's request to the issuer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeJoinRequest {
    /// The projected token of its pod. Nothing else says which node it is.
    pub(crate) token: SecretText,
    /// The host id under which it is a member, if it is one.
    pub(crate) host: Option<HostId>,
}

/// The issuer's answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum NodeJoinResponse {
    /// The node must give up any membership it has, and join with this token.
    Invitation {
        token: SecretText,
        /// The subnets that it will get.
        subnets: Vec<overlay_wire::Prefix>,
    },
    /// Its membership is in order, and this is where gossip finds the issuer.
    Member(MemberContact),
    /// It is not admitted at present.
    Refused(ApiError),
}

/// The content of the issuer's ConfigMap.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct IssuerConfigMap {
    /// Where it listens.
    pub(crate) address: SocketAddr,
    /// Its TLS certificate, in DER.
    pub(crate) certificate: Vec<u8>,
    /// The host id of its node; absent until the cluster is created.
    pub(crate) host: Option<HostId>,
    /// The ids of the trusted authorities; empty until the cluster is created.
    pub(crate) authorities: Vec<String>,
}

impl IssuerConfigMap {
    /// Parses the ConfigMap; `None` if no issuer has filled it in.
    pub(crate) fn parse(object: &ConfigMap) -> Option<Self> {
        let value = |key: &str| object.data.as_ref()?.get(key);
        Some(Self {
            address: value("address")?.parse().ok()?,
            certificate: STANDARD.decode(value("certificate")?).ok()?,
            host: value("host").and_then(|text| text.parse().ok()),
            authorities: value("authorities")
                .into_iter()
                .flat_map(|ids| ids.split_whitespace())
                .map(Into::into)
                .collect(),
        })
    }

    /// The ConfigMap's data. Unknown values are left out.
    pub(crate) fn emit(&self) -> BTreeMap<String, String> {
        let entries = [
            ("address", self.address.to_string()),
            ("certificate", STANDARD.encode(&self.certificate)),
            ("host", self.host.map(|host| host.to_string()).unwrap_or_default()),
            ("authorities", self.authorities.join(" ")),
        ];
        entries.into_iter().filter(|(_, value)| !value.is_empty()).map(|(key, value)| (key.to_owned(), value)).collect()
    }
}

/// Sends a request about membership to overlayd.
///
/// # Errors
/// When the daemon refuses or does not answer.
pub(crate) async fn call_daemon(
    daemon: &DaemonClient,
    request: NodeMembershipRequest,
) -> Result<NodeMembershipResponse, ApiError> {
    daemon.call_within(call::membership::Custody(request), DAEMON_TIMEOUT).await
}

/// The error for an answer of the daemon that does not fit the request.
pub(crate) fn unexpected() -> ApiError {
    let next = "use the same image for all containers of overlayd.yaml".to_owned();
    ApiError { next, ..ControlError::Unexpected("custody".to_owned()).to_api() }
}

/// The problem that an error causes for as long as it lasts.
pub(crate) fn problem(ApiError { what, why, next, .. }: ApiError) -> Problem {
    Problem { code: ProblemCode::KubernetesJoin.into(), what, why, next }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_map_is_parsed_as_it_was_emitted() {
        let object = |published: &IssuerConfigMap| ConfigMap { data: Some(published.emit()), ..ConfigMap::default() };
        let address = "[2001:db8::1]:51821".parse().unwrap();
        let early = IssuerConfigMap { address, certificate: vec![1, 2], host: None, authorities: Vec::new() };
        let full =
            IssuerConfigMap { host: Some(HostId([7; 16])), authorities: vec!["a".into(), "b".into()], ..early.clone() };
        assert_eq!(early.emit().len(), 2, "what an earlier issuer has published stays");
        for published in [early, full] {
            assert_eq!(IssuerConfigMap::parse(&object(&published)), Some(published));
        }
        assert_eq!(IssuerConfigMap::parse(&ConfigMap::default()), None);
    }
}
