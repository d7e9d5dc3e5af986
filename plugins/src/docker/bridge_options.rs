//! The options of Docker's bridge driver, which a network may keep when its driver changes.
//!
//! Each is honoured, or refused by name. None is ignored, unless it has the value that describes the overlay anyway.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde_json::{Map, Value};

use super::refusal::CallRefusal;

pub(super) const HOST_BINDING: &str = "com.docker.network.bridge.host_binding_ipv4";
const ICC: &str = "com.docker.network.bridge.enable_icc";
const INTERFACE_PREFIX: &str = "com.docker.network.container_iface_prefix";
/// The longest prefix that leaves room for a number in an interface's name.
const MAX_PREFIX_BYTES: usize = 13;

/// The options that the overlay honours.
#[derive(Debug, Default)]
pub(super) struct BridgeOptions {
    pub(super) host_binding: Option<IpAddr>,
    pub(super) interface_prefix: Option<String>,
}

/// dockerd's settings for all of its bridge networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct BridgeDefaults {
    options: BTreeMap<String, String>,
    /// Whether `userland-proxy` is off, so that a container without IPv6 gets no IPv6 clients.
    pub(super) lacks_proxy: bool,
}

impl BridgeDefaults {
    /// Reads `daemon.json` and the command line.
    pub(super) fn of(file: &Map<String, Value>, arguments: &[String]) -> Self {
        let written = file.get("default-network-opts").and_then(|drivers| drivers["bridge"].as_object());
        let text = |(key, value): (&String, &Value)| Some((key.clone(), value.as_str()?.to_owned()));
        let mut options: BTreeMap<String, String> = written.into_iter().flatten().filter_map(text).collect();
        let mut lacks_proxy = file.get("userland-proxy") == Some(&Value::Bool(false));

        let mut arguments = arguments.iter().map(String::as_str);
        while let Some(argument) = arguments.next() {
            let option = match argument.split_once('=') {
                Some(("--userland-proxy", value)) => {
                    lacks_proxy = boolean(value) == Some(false);
                    None
                }
                Some(("--default-network-opt", option)) => Some(option),
                None if argument == "--default-network-opt" => arguments.next(),
                _ => None,
            };
            let pair = option.and_then(|option| option.strip_prefix("bridge=")?.split_once('='));
            options.extend(pair.map(|(key, value)| (key.to_owned(), value.to_owned())));
        }
        Self { options, lacks_proxy }
    }

    /// The address for ports that name none.
    pub(super) fn host_binding(&self) -> Option<IpAddr> {
        self.options.get(HOST_BINDING)?.parse().ok()
    }

    /// Refuses a network that would lose an isolation which it had as a bridge. `own` are its own options.
    pub(super) fn check(&self, own: Option<&Map<String, Value>>) -> Result<(), CallRefusal> {
        let is_isolating = self.options.get(ICC).is_some_and(|value| boolean(value) == Some(false));
        if is_isolating && own.is_none_or(|own| !own.contains_key(ICC)) {
            return Err(CallRefusal::new(format!(
                "overlayd: dockerd's `default-network-opts` has {ICC}=false, but containers in an overlay network reach each other; \
                 keep them apart with the overlay's policy, and add `-o {ICC}=true`"
            )));
        }
        Ok(())
    }
}

/// Applies one of Docker's own options to a network.
pub(super) fn apply(network: &mut BridgeOptions, key: &str, value: &str) -> Result<(), CallRefusal> {
    let advice = match (key.strip_prefix("com.docker.network.").unwrap_or(key), boolean(value)) {
        _ if key == HOST_BINDING => match value.parse() {
            Ok(address) => {
                network.host_binding = Some(address);
                return Ok(());
            }
            Err(_) => "it takes an address",
        },
        _ if key == INTERFACE_PREFIX => {
            if (1..=MAX_PREFIX_BYTES).contains(&value.len())
                && value.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:".contains(&byte))
            {
                network.interface_prefix = Some(value.to_owned());
                return Ok(());
            }
            "it takes the start of an interface's name, of at most 13 characters"
        }
        // dockerd acts on these itself.
        ("enable_ipv4" | "enable_ipv6", _) => return Ok(()),
        ("bridge.enable_icc" | "bridge.enable_ip_masquerade", Some(true)) => return Ok(()),
        ("bridge.inhibit_ipv4" | "bridge.default_bridge", Some(false)) => return Ok(()),
        ("bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6", _) if value == "nat" => return Ok(()),

        ("bridge.enable_icc", _) => {
            "containers in an overlay network reach each other; keep them apart with the overlay's policy"
        }
        ("bridge.enable_ip_masquerade", _) => {
            "use `--internal` to close the way out, or `plumbing.masquerade` in overlayd.toml"
        }
        ("bridge.gateway_mode_ipv4" | "bridge.gateway_mode_ipv6" | "bridge.trusted_host_interfaces", _) => {
            "direct routes into the overlay are set for the whole host, by `plumbing.trusted_sources` and `trusted_interfaces` in overlayd.toml"
        }
        ("bridge.inhibit_ipv4", _) => {
            "the host is the gateway of every overlay network; its ports are closed to containers anyway"
        }
        ("bridge.name", _) => {
            "an overlay network has no such interface, so firewall rules that name it would stop matching; use the overlay's policy"
        }
        ("host_ipv4" | "host_ipv6", _) => "choose the source address with `overlayctl egress`",
        _ => "the overlay does not know it",
    };
    let shown: String = format!("{key}={value}").chars().take(128).collect();
    Err(CallRefusal::new(format!("overlayd: the option {shown:?} cannot be honoured, so remove it: {advice}")))
}

/// Reads a value as Go's `strconv.ParseBool` does.
fn boolean(text: &str) -> Option<bool> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Some(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Some(false),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_documented_option_is_honoured_or_refused_by_name() {
        for (key, accepted, refused) in [
            ("bridge.name", None, "br-private"),
            ("bridge.enable_ip_masquerade", Some("true"), "false"),
            ("bridge.enable_icc", Some("1"), "false"),
            ("bridge.gateway_mode_ipv4", Some("nat"), "isolated"),
            ("bridge.gateway_mode_ipv6", Some("nat"), "routed"),
            ("bridge.host_binding_ipv4", Some("127.0.0.1"), "localhost"),
            ("bridge.inhibit_ipv4", Some("false"), "true"),
            ("bridge.trusted_host_interfaces", None, "eth1"),
            ("bridge.of_a_later_release", None, "true"),
            ("container_iface_prefix", Some("net"), "a/b"),
            ("host_ipv4", None, "192.0.2.1"),
            ("host_ipv6", None, "2001:db8::1"),
        ] {
            let key = format!("com.docker.network.{key}");
            let applied = |value| apply(&mut BridgeOptions::default(), &key, value);
            assert!(accepted.is_none_or(|value| applied(value).is_ok()), "{key}");
            assert!(applied(refused).unwrap_err().to_string().contains(&key), "{key}");
        }
    }

    #[test]
    fn defaults_are_read_from_the_file_and_the_command_line() {
        let of = |file: Value, line: &str| {
            BridgeDefaults::of(file.as_object().unwrap(), &Vec::from_iter(line.split(' ').map(str::to_owned)))
        };
        let file = json!({ "userland-proxy": false, "default-network-opts": { "bridge": { HOST_BINDING: "127.0.0.1", ICC: "false" } } });
        let line = format!(
            "dockerd --userland-proxy=false --default-network-opt bridge={HOST_BINDING}=127.0.0.1 --default-network-opt=bridge={ICC}=false"
        );

        for defaults in [of(file, "dockerd"), of(json!({}), &line)] {
            assert_eq!((defaults.host_binding(), defaults.lacks_proxy), (Some([127, 0, 0, 1].into()), true));
            assert!(defaults.check(None).is_err() && defaults.check(json!({ ICC: "true" }).as_object()).is_ok());
        }
        assert_eq!(of(json!({}), "dockerd --userland-proxy"), BridgeDefaults::default());
    }
}
