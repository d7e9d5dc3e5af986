//! The network configuration: what an engine writes to standard input.

use std::net::IpAddr;
use std::path::PathBuf;

use overlay_control::api::LimitRate;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::environment::CniEnvironment;
use super::error::{self, CniError};
use super::ports;
use crate::link::claims::HostPortMapping;
use crate::link::naming::{check_id, mac};

/// Versions of the specification, oldest first.
pub(crate) const SUPPORTED: &[&str] = &["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
/// Describes the expected bandwidth settings, for error messages.
const BANDWIDTH: &str = "it holds ingressRate, ingressBurst, egressRate and egressBurst, in bits";
/// A burst of this size or larger means that none was set.
const NO_BURST: u64 = i32::MAX as u64;

/// The parts of a configuration that this plugin reads. Everything else is ignored.
#[derive(Debug, Clone, Default, Deserialize)]
pub(super) struct NetworkConfig {
    /// Version of the specification that the result must have.
    #[serde(rename = "cniVersion", default)]
    pub(super) version: String,
    /// The network's name.
    #[serde(default)]
    pub(super) name: String,
    /// The name of the plugin that the configuration is meant for.
    #[serde(rename = "type", default)]
    pub(super) plugin: Option<String>,
    /// Whether this is the network of a Kubernetes cluster, written by `overlay-kubernetes`.
    #[serde(default)]
    pub(super) kubernetes: bool,
    /// Passed through to the result.
    #[serde(default)]
    pub(super) dns: Option<Map<String, Value>>,
    /// Values the engine fills in per container; keys differ in case between engines.
    #[serde(rename = "runtimeConfig", default, deserialize_with = "or_default")]
    runtime: Map<String, Value>,
    /// The result of the previous plugin in the chain; for CHECK and DEL, the result of ADD.
    #[serde(rename = "prevResult", default)]
    pub(super) previous: Option<Value>,
    /// Attachments that GC must keep; absent means that nothing is known.
    #[serde(rename = "cni.dev/valid-attachments", default, deserialize_with = "listed")]
    pub(super) valid: Option<Vec<ValidAttachment>>,
    /// The daemon's control socket.
    #[serde(default)]
    socket: Option<PathBuf>,
    /// Labels of all its containers.
    #[serde(default)]
    pub(super) labels: Option<Map<String, Value>>,
    /// Further overlay settings for all its containers, namely a service.
    #[serde(default)]
    pub(super) overlay: Option<Map<String, Value>>,
    /// Arguments that engines and callers add for one container.
    #[serde(default)]
    pub(super) args: Option<Map<String, Value>>,
    /// The containers' overlay network. It does not default to the name of this list.
    #[serde(default)]
    network: Option<String>,
}

/// One attachment that an engine knows.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
pub(super) struct ValidAttachment {
    #[serde(rename = "containerID")]
    pub(super) container: String,
    #[serde(rename = "ifname")]
    pub(super) interface: String,
}

/// `null` counts as absent.
fn or_default<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Map<String, Value>, D::Error> {
    Ok(Option::deserialize(deserializer)?.unwrap_or_default())
}

/// `null` is how Go writes an empty list.
fn listed<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Vec<ValidAttachment>>, D::Error> {
    Ok(Some(Option::deserialize(deserializer)?.unwrap_or_default()))
}

/// The version that a body specifies, or the newest if it has none.
pub(super) fn version_of(bytes: &[u8]) -> String {
    let body: Option<Value> = serde_json::from_slice(bytes).ok();
    let version = body.as_ref().and_then(|body| body.get("cniVersion")).and_then(Value::as_str);
    version.map_or_else(|| SUPPORTED[SUPPORTED.len() - 1].to_owned(), |text| text.chars().take(32).collect())
}

impl NetworkConfig {
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, CniError> {
        let config: Self = serde_json::from_slice(bytes).map_err(|error| {
            CniError::new(error::DECODE, "the network configuration cannot be read", error.to_string())
        })?;
        if !SUPPORTED.contains(&config.version.as_str()) {
            let shown: String = config.version.chars().take(32).collect();
            let why = format!("this plugin knows {}", SUPPORTED.join(", "));
            return Err(CniError::new(error::VERSION, format!("cniVersion {shown:?} is not supported"), why));
        }
        check_id("name", &config.name)?;
        Ok(config)
    }

    /// Whether the version asked for is at least the given one.
    pub(super) fn is_at_least(&self, version: &str) -> bool {
        let position = |text: &str| SUPPORTED.iter().position(|known| *known == text);
        position(&self.version) >= position(version)
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.socket.clone().unwrap_or_else(|| crate::daemon::SOCKET.into())
    }

    /// The overlay network, or `None` for the default one.
    pub(super) fn network(&self) -> Result<Option<String>, CniError> {
        if let Some(network) = &self.network {
            check_id("network", network)?;
        }
        Ok(self.network.clone())
    }

    pub(super) fn runtime(&self, key: &str) -> Option<&Value> {
        self.runtime.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value)
    }

    /// The requested addresses, taken from the capability, `args` or `CNI_ARGS`, in that order. A prefix length is
    /// optional.
    pub(super) fn addresses(&self, environment: &CniEnvironment) -> Result<Vec<IpAddr>, CniError> {
        let list = |key: &str, value: Option<&Value>| match value {
            None | Some(Value::Null) => Ok(Vec::new()),
            Some(value) => serde_json::from_value::<Vec<String>>(value.clone()).map_err(|error| {
                CniError::new(error::CONFIG, format!("{key} is not a list of addresses"), error.to_string())
            }),
        };
        let mut texts = list("runtimeConfig.ips", self.runtime("ips"))?;
        if texts.is_empty() {
            texts = list("args.cni.ips", self.args.as_ref().and_then(|args| args.get("cni")?.get("ips")))?;
        }
        if texts.is_empty()
            && let Some(text) = environment.argument("IP")
        {
            texts = text.split(',').map(str::to_owned).collect();
        }
        let parse = |text: &String| {
            let address = text.split('/').next().unwrap_or_default().trim().parse();
            address.map_err(|error| {
                let shown: String = text.chars().take(64).collect();
                CniError::new(error::CONFIG, format!("{shown:?} is not an address"), format!("{error}"))
            })
        };
        texts.iter().filter(|text| !text.trim().is_empty()).map(parse).collect()
    }

    /// The requested limits on traffic from and to the container, in bits and bits per second. Engines write a burst of
    /// 2^31 - 1 or more when none was requested.
    pub(super) fn bandwidth(&self) -> Result<Option<(LimitRate, LimitRate)>, CniError> {
        let value = match self.runtime("bandwidth") {
            None | Some(Value::Null) => return Ok(None),
            Some(Value::Object(value)) => value,
            Some(_) => return Err(CniError::new(error::CONFIG, "runtimeConfig.bandwidth is not an object", BANDWIDTH)),
        };
        let number = |key: &str| match value.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)) {
            None | Some((_, Value::Null)) => Ok(0),
            Some((name, number)) => number.as_u64().ok_or_else(|| {
                CniError::new(error::CONFIG, format!("runtimeConfig.bandwidth.{name} is not a number"), BANDWIDTH)
            }),
        };
        let rate = |rate: u64, burst: u64| {
            let asked = (1..NO_BURST).contains(&burst) && rate > 0;
            LimitRate { bits: (rate > 0).then_some(rate), burst: asked.then(|| burst.div_ceil(8)), packets: None }
        };
        let from = rate(number("egressRate")?, number("egressBurst")?);
        let to = rate(number("ingressRate")?, number("ingressBurst")?);
        Ok(if from.bits.is_none() && to.bits.is_none() { None } else { Some((from, to)) })
    }

    /// The ports asked for by capability.
    pub(super) fn mappings(&self) -> Result<Vec<HostPortMapping>, CniError> {
        ports::parse(self.runtime("portMappings"))
    }

    /// The hardware address asked for by capability or argument, in lower case.
    pub(super) fn mac(&self, environment: &CniEnvironment) -> Result<Option<String>, CniError> {
        let text = match self.runtime("mac") {
            Some(Value::String(text)) if !text.is_empty() => Some(text.as_str()),
            None | Some(Value::Null | Value::String(_)) => environment.argument("MAC").filter(|text| !text.is_empty()),
            Some(_) => {
                return Err(CniError::new(
                    error::CONFIG,
                    "runtimeConfig.mac is not a string",
                    "write it as 02:00:00:00:00:01",
                ));
            }
        };
        Ok(text.map(mac).transpose()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(text: &str) -> NetworkConfig {
        NetworkConfig::parse(text.as_bytes()).unwrap()
    }

    fn code(text: &str) -> u32 {
        NetworkConfig::parse(text.as_bytes()).unwrap_err().code
    }

    #[test]
    fn keys_of_capabilities_are_found_in_any_case() {
        for key in ["ips", "Ips", "IPs"] {
            let config = config(&format!(
                r#"{{"cniVersion":"1.0.0","name":"n","runtimeConfig":{{"{key}":["10.42.1.9/24","fd42::9"],"Mac":"02-AA-00-00-00-01"}}}}"#
            ));
            let environment = CniEnvironment::default();
            assert_eq!(config.addresses(&environment).unwrap().len(), 2);
            assert_eq!(config.mac(&environment).unwrap().as_deref(), Some("02:aa:00:00:00:01"));
        }
    }

    #[test]
    fn bandwidth_is_read_as_engines_write_it() {
        let of = |bandwidth: &str| {
            let body = format!(r#"{{"cniVersion":"1.0.0","name":"n","runtimeConfig":{{"bandwidth":{bandwidth}}}}}"#);
            config(&body).bandwidth()
        };
        let cri =
            r#"{"IngressRate":10000000,"IngressBurst":4294967295,"EgressRate":20000000,"EgressBurst":2147483647}"#;
        let rate = |bits, burst| LimitRate { bits: Some(bits), burst, packets: None };
        assert_eq!(of(cri).unwrap(), Some((rate(20_000_000, None), rate(10_000_000, None))));
        let low = r#"{"ingressRate":8000,"ingressBurst":4000}"#;
        assert_eq!(of(low).unwrap(), Some((LimitRate::default(), rate(8000, Some(500)))));
        for none in ["null", "{}", r#"{"ingressRate":0,"egressRate":0,"ingressBurst":5}"#] {
            assert_eq!(of(none).unwrap(), None, "{none}");
        }
        for wrong in ["3", "[]", r#"{"ingressRate":"10M"}"#, r#"{"egressRate":-1}"#] {
            assert_eq!(of(wrong).unwrap_err().code, error::CONFIG, "{wrong}");
        }
    }

    #[test]
    fn network_is_what_the_key_says_and_not_the_lists_name() {
        assert_eq!(config(r#"{"cniVersion":"1.0.0","name":"web"}"#).network(), Ok(None));
        let named = config(r#"{"cniVersion":"1.0.0","name":"n","network":"web"}"#);
        assert_eq!(named.network(), Ok(Some("web".to_owned())));
        let bad = config(r#"{"cniVersion":"1.0.0","name":"n","network":"../web"}"#);
        assert_eq!(bad.network().unwrap_err().code, error::CONFIG);
        assert_eq!(code(r#"{"cniVersion":"1.0.0","name":"n","network":5}"#), error::DECODE);
    }

    #[test]
    fn capability_goes_before_the_argument() {
        let environment = CniEnvironment {
            arguments: vec![("IP".into(), "10.42.1.8".into()), ("MAC".into(), "02:00:00:00:00:08".into())],
            ..CniEnvironment::default()
        };
        let both = config(r#"{"cniVersion":"1.0.0","name":"n","runtimeConfig":{"ips":["10.42.1.9"]}}"#);
        assert_eq!(both.addresses(&environment).unwrap(), ["10.42.1.9".parse::<IpAddr>().unwrap()]);
        let alone = config(r#"{"cniVersion":"1.0.0","name":"n","runtimeConfig":null}"#);
        assert_eq!(alone.addresses(&environment).unwrap(), ["10.42.1.8".parse::<IpAddr>().unwrap()]);
        assert_eq!(alone.mac(&environment).unwrap().as_deref(), Some("02:00:00:00:00:08"));
    }

    #[test]
    fn addresses_in_args_come_between_capability_and_argument() {
        let environment =
            CniEnvironment { arguments: vec![("IP".into(), "10.42.1.8".into())], ..CniEnvironment::default() };
        let of = |keys: &str| config(&format!(r#"{{"cniVersion":"1.0.0","name":"n",{keys}}}"#)).addresses(&environment);
        let args = r#""args":{"cni":{"ips":["10.42.1.7/24"]}}"#;
        assert_eq!(of(args).unwrap(), [IpAddr::from([10, 42, 1, 7])]);
        let both = format!(r#"{args},"runtimeConfig":{{"ips":["10.42.1.9"]}}"#);
        assert_eq!(of(&both).unwrap(), [IpAddr::from([10, 42, 1, 9])]);
        assert_eq!(of(r#""args":{"cni":{}}"#).unwrap(), [IpAddr::from([10, 42, 1, 8])]);
        assert!(of(r#""args":{"cni":{"ips":7}}"#).unwrap_err().message.contains("args.cni.ips"));
    }

    #[test]
    fn wrong_bodies_have_their_codes() {
        assert_eq!(code(""), error::DECODE);
        assert_eq!(code("[1,2]"), error::DECODE);
        assert_eq!(code(r#"{"cniVersion":1}"#), error::DECODE);
        assert_eq!(code(r#"{"cniVersion":"0.2.0","name":"n"}"#), error::VERSION);
        assert_eq!(code(r#"{"cniVersion":"9.0.0","name":"n"}"#), error::VERSION);
        assert_eq!(code(r#"{"cniVersion":"1.0.0"}"#), error::CONFIG);
        assert_eq!(code(r#"{"cniVersion":"1.0.0","name":"../n"}"#), error::CONFIG);
        let unknown = r#"{"cniVersion":"1.0.0","name":"n","future":{"a":[1]},"ipam":{},"plugins":3}"#;
        assert!(NetworkConfig::parse(unknown.as_bytes()).is_ok());
    }

    #[test]
    fn wrong_addresses_are_refused_with_the_word() {
        let none = CniEnvironment::default();
        let bad = config(
            r#"{"cniVersion":"1.0.0","name":"n","runtimeConfig":{"ips":["10.42.1"],"mac":"01:00:00:00:00:00"}}"#,
        );
        assert!(bad.addresses(&none).unwrap_err().message.contains("10.42.1"));
        assert_eq!(bad.mac(&none).unwrap_err().code, error::CONFIG);
        for text in ["02:00:00:00:00", "02:00:00:00:00:0g", "00:00:00:00:00:00", "020000000001"] {
            assert!(mac(text).is_err(), "{text}");
        }
    }

    #[test]
    fn versions_are_ordered() {
        let old = config(r#"{"cniVersion":"0.3.1","name":"n"}"#);
        let new = config(r#"{"cniVersion":"1.1.0","name":"n"}"#);
        assert!(!old.is_at_least("0.4.0") && new.is_at_least("1.1.0") && new.is_at_least("0.4.0"));
    }

    #[test]
    fn version_is_told_from_any_body() {
        assert_eq!(version_of(b"rubbish"), "1.1.0");
        assert_eq!(version_of(br#"{"cniVersion":"0.4.0","name":5}"#), "0.4.0");
    }
}
