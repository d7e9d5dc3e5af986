//! The settings: environment variables from the ConfigMap `overlay-settings` and from the downward API.
//!
//! An empty variable counts as absent. Checking reports every error at once.

use std::net::IpAddr;
use std::path::PathBuf;

use overlay_control::{ApiError, Code};
use overlay_wire::Prefix;

/// The namespace of the manifest.
const NAMESPACE: &str = "overlay-system";
/// The default DNS domain of Kubernetes.
const CLUSTER_DOMAIN: &str = "cluster.local";

/// The checked settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct EnvSettings {
    /// `NODE_NAME`: the name of this node's Node object.
    pub(crate) node_name: String,
    /// `NODE_IP`: the node's primary address.
    pub(crate) node_ip: Option<IpAddr>,
    /// `POD_NAME`: the name of this pod.
    pub(crate) pod_name: Option<String>,
    /// `OVERLAY_POD`: the id of this pod, which its overlayd has too.
    pub(crate) pod_id: Option<String>,
    /// `POD_NAMESPACE`: the namespace of the overlay's own objects.
    pub(crate) namespace: String,
    /// `OVERLAY_API_SERVER`: the API server's URL.
    pub(crate) api_server: Option<String>,
    /// `OVERLAY_POD_RANGES`: the ranges that podCIDRs come from; empty to discover them.
    pub(crate) pod_ranges: Vec<Prefix>,
    /// `OVERLAY_SERVICE_RANGES`: the ranges that ClusterIPs come from; empty to discover them.
    pub(crate) service_ranges: Vec<Prefix>,
    /// `OVERLAY_NODE_PORT_RANGES`: NodePorts are served at the node's addresses in these ranges; empty for those of its Node.
    pub(crate) node_port_ranges: Vec<Prefix>,
    /// `OVERLAY_OUTSIDE_POOL`: the ranges for members outside the cluster; empty for the issuer's default.
    pub(crate) outside_pool: Vec<Prefix>,
    /// `OVERLAY_CLUSTER_DOMAIN`: the cluster's DNS domain, in lower case and without a final dot.
    pub(crate) cluster_domain: String,
    /// `OVERLAY_SOCKET`: overlayd's control socket.
    pub(crate) socket: PathBuf,
}

impl EnvSettings {
    /// Reads the settings from the environment.
    ///
    /// # Errors
    /// When `NODE_NAME` is missing, a value is malformed, or ranges overlap.
    pub(crate) fn from_environment() -> Result<Self, ApiError> {
        Self::parse(environment)
    }

    /// Reads the settings from a function that gives each variable's value.
    ///
    /// # Errors
    /// As [`EnvSettings::from_environment`].
    pub(crate) fn parse(variable: impl Fn(&str) -> Option<String>) -> Result<Self, ApiError> {
        let mut reader = EnvReader { variable, errors: Vec::new() };
        if reader.text("NODE_NAME").is_none() {
            reader.errors.push("NODE_NAME is not set; the manifest takes it from spec.nodeName".to_owned());
        }
        let settings = Self {
            node_name: reader.checked("NODE_NAME", parse_domain).unwrap_or_default(),
            node_ip: reader.checked("NODE_IP", |text| text.parse().map_err(|_| "it is not an address".to_owned())),
            pod_name: reader.text("POD_NAME"),
            pod_id: reader.text("OVERLAY_POD"),
            namespace: reader.checked("POD_NAMESPACE", parse_domain).unwrap_or_else(|| NAMESPACE.to_owned()),
            api_server: reader.checked("OVERLAY_API_SERVER", parse_server),
            pod_ranges: reader.checked("OVERLAY_POD_RANGES", parse_ranges).unwrap_or_default(),
            service_ranges: reader.checked("OVERLAY_SERVICE_RANGES", parse_ranges).unwrap_or_default(),
            node_port_ranges: reader.checked("OVERLAY_NODE_PORT_RANGES", parse_node_port_ranges).unwrap_or_default(),
            outside_pool: reader.checked("OVERLAY_OUTSIDE_POOL", parse_ranges).unwrap_or_default(),
            cluster_domain: (reader.checked("OVERLAY_CLUSTER_DOMAIN", parse_domain))
                .unwrap_or_else(|| CLUSTER_DOMAIN.to_owned()),
            socket: reader.socket(),
        };
        let errors = [reader.errors, settings.overlaps()].concat();
        if errors.is_empty() {
            return Ok(settings);
        }
        let next = format!(
            "correct the chart's values and run `helm upgrade`; or use `kubectl -n {0} edit configmap overlay-settings`, then \
             `kubectl -n {0} rollout restart daemonset/overlayd deployment/overlay-issuer`",
            settings.namespace
        );
        Err(ApiError::new(Code::Config, "the settings cannot be used", errors.join("; "), next))
    }

    fn overlaps(&self) -> Vec<String> {
        let named = [
            ("OVERLAY_POD_RANGES", &self.pod_ranges),
            ("OVERLAY_SERVICE_RANGES", &self.service_ranges),
            ("OVERLAY_OUTSIDE_POOL", &self.outside_pool),
        ];
        let all: Vec<_> =
            named.iter().flat_map(|(name, ranges)| ranges.iter().map(move |range| (name, range))).collect();
        let mut found = Vec::new();
        for (index, (name, range)) in all.iter().enumerate() {
            for (other_name, other) in all.iter().take(index).filter(|(_, other)| other.overlaps(range)) {
                found.push(format!("{range} of {name} overlaps {other} of {other_name}"));
            }
        }
        found
    }
}

/// The agent's socket, beside overlayd's. It is named after the pod, because a node has two during a rollout.
pub(crate) fn agent_socket() -> PathBuf {
    let reader = EnvReader { variable: environment, errors: Vec::new() };
    let pod = reader.text("OVERLAY_POD").map(|pod| format!("-{pod}")).unwrap_or_default();
    reader.socket().with_file_name(format!("agent{pod}.sock"))
}

fn environment(name: &str) -> Option<String> {
    std::env::var_os(name).map(|value| value.to_string_lossy().into_owned())
}

/// Reads variables and collects their errors.
struct EnvReader<F> {
    variable: F,
    errors: Vec<String>,
}

impl<F: Fn(&str) -> Option<String>> EnvReader<F> {
    fn text(&self, name: &str) -> Option<String> {
        (self.variable)(name).map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
    }

    fn socket(&self) -> PathBuf {
        self.text("OVERLAY_SOCKET").unwrap_or_else(|| overlay_config::defaults::SOCKET.to_owned()).into()
    }

    fn checked<T>(&mut self, name: &str, parse: impl Fn(&str) -> Result<T, String>) -> Option<T> {
        let text = self.text(name)?;
        parse(&text).map_err(|why| self.errors.push(format!("{name} is {text:?}, but {why}"))).ok()
    }
}

/// Parses ranges that are separated by commas or spaces.
///
/// # Errors
/// With the reason, when one is not a prefix or cannot be given out.
pub(crate) fn parse_ranges(text: &str) -> Result<Vec<Prefix>, String> {
    let parse = |word: &str| match word.parse::<Prefix>() {
        Ok(range) if range.is_reserved() || range.is_default_route() => {
            Err(format!("{range} includes reserved addresses"))
        }
        Ok(range) => Ok(range),
        Err(error) => Err(format!("{word} is not a range like 10.96.0.0/12 ({error})")),
    };
    list_items(text).map(parse).collect()
}

/// As [`parse_ranges`], but `0.0.0.0/0` and `::/0` are allowed: they stand for all addresses of the node.
fn parse_node_port_ranges(text: &str) -> Result<Vec<Prefix>, String> {
    let parse = |word: &str| match word.parse::<Prefix>() {
        // The node itself always reaches them at 127.0.0.1.
        Ok(range) if range.is_reserved() && !(range.is_ipv4() && range.addr().is_loopback()) => {
            Err(format!("NodePorts are never served at addresses such as {range}"))
        }
        Ok(range) => Ok(range),
        Err(error) => Err(format!("{word} is not a range like 192.0.2.0/24 ({error})")),
    };
    list_items(text).map(parse).collect()
}

fn list_items(text: &str) -> impl Iterator<Item = &str> {
    text.split(|c: char| c == ',' || c.is_whitespace()).filter(|word| !word.is_empty())
}

/// Parses the API server's URL. `HOST:PORT` stands for `https://HOST:PORT`.
///
/// # Errors
/// With the reason, when it is malformed or would send the account's token unencrypted.
pub(crate) fn parse_server(text: &str) -> Result<String, String> {
    let rest = match text.split_once("://") {
        Some(("https", rest)) => rest,
        Some(_) => return Err("it must begin with https://".to_owned()),
        None => text,
    };
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || ".-_:[]/".contains(c);
    if rest.is_empty() || rest.starts_with([':', '/']) || !rest.chars().all(is_allowed) {
        return Err("it is not a URL like https://192.0.2.1:6443".to_owned());
    }
    Ok(format!("https://{}", rest.trim_end_matches('/')))
}

/// Parses a DNS name (RFC 1123, section 2.1).
fn parse_domain(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_label = |label: &str| !label.is_empty() && label.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    if name.len() <= 253 && name.split('.').all(is_label) { Ok(name) } else { Err("it is not a DNS name".to_owned()) }
}

#[cfg(test)]
impl EnvSettings {
    /// The default settings of a node with this name.
    pub(crate) fn of_node(node_name: &str) -> Self {
        Self::parse(|name| (name == "NODE_NAME").then(|| node_name.to_owned())).unwrap()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(variables: &[(&str, &str)]) -> Result<EnvSettings, ApiError> {
        EnvSettings::parse(|name| variables.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned()))
    }

    #[test]
    fn empty_variables_give_the_defaults() {
        let settings = parse(&[("NODE_NAME", "n1"), ("OVERLAY_POD_RANGES", ""), ("OVERLAY_API_SERVER", " ")]).unwrap();
        assert_eq!(settings, EnvSettings::of_node("n1"));
        assert_eq!((&*settings.namespace, &*settings.cluster_domain), ("overlay-system", "cluster.local"));
    }

    #[test]
    fn values_are_normalised() {
        let settings = parse(&[
            ("NODE_NAME", "n1"),
            ("OVERLAY_API_SERVER", "[2001:db8::1]:6443/"),
            ("OVERLAY_SERVICE_RANGES", "10.96.0.0/12, fd00:96::/108"),
            ("OVERLAY_CLUSTER_DOMAIN", "Shop.Example."),
        ])
        .unwrap();
        assert_eq!(settings.api_server.as_deref(), Some("https://[2001:db8::1]:6443"));
        assert_eq!(settings.service_ranges.len(), 2);
        assert_eq!(settings.cluster_domain, "shop.example");
    }

    #[test]
    fn node_ports_may_be_served_everywhere_but_not_at_link_local_addresses() {
        let ranges =
            |text| parse(&[("NODE_NAME", "n1"), ("OVERLAY_NODE_PORT_RANGES", text)]).map(|it| it.node_port_ranges);
        assert_eq!(ranges("0.0.0.0/0, ::/0").unwrap().len(), 2);
        assert!(ranges("192.0.2.0/24,127.0.0.0/8").is_ok());
        assert!(ranges("192.0.2.0/24,169.254.0.0/16").unwrap_err().why.contains("never served"));
    }

    #[test]
    fn several_mistakes_are_all_named() {
        let error = parse(&[
            ("OVERLAY_API_SERVER", "http://192.0.2.1"),
            ("OVERLAY_SERVICE_RANGES", "0.0.0.0/0"),
            ("OVERLAY_POD_RANGES", "10.42.0.0/16"),
            ("OVERLAY_OUTSIDE_POOL", "10.42.128.0/17"),
        ])
        .unwrap_err();
        for list_items in
            ["NODE_NAME is not set", "https://", "reserved", "10.42.128.0/17 of OVERLAY_OUTSIDE_POOL overlaps"]
        {
            assert!(error.why.contains(list_items), "{list_items} is not in {}", error.why);
        }
    }
}
