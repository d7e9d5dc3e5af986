//! The parameters of a call: `CNI_CONTAINERID`, `CNI_NETNS`, `CNI_IFNAME`, `CNI_ARGS`.

use super::error::{self, CniError};
use crate::link::{LinkError, naming};

/// The environment of one call.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(super) struct CniEnvironment {
    /// The container's id, validated unless it is empty.
    pub(super) container: String,
    /// The path of the namespace; empty if the engine no longer has one.
    pub(super) netns: String,
    /// The interface inside the container.
    pub(super) interface: String,
    /// The pairs of `CNI_ARGS`, in the order given.
    pub(super) arguments: Vec<(String, String)>,
}

impl CniEnvironment {
    pub(super) fn read(variable: &dyn Fn(&str) -> Option<String>) -> Result<Self, CniError> {
        let value = |name: &str| variable(name).unwrap_or_default();
        let container = value("CNI_CONTAINERID");
        if !container.is_empty() {
            naming::check_id("CNI_CONTAINERID", &container).map_err(unacceptable)?;
        }
        Ok(Self {
            container,
            netns: value("CNI_NETNS"),
            interface: value("CNI_IFNAME"),
            arguments: arguments(&value("CNI_ARGS"))?,
        })
    }

    /// Container and interface, both needed by ADD, DEL and CHECK.
    pub(super) fn attachment(&self) -> Result<(&str, &str), CniError> {
        if self.container.is_empty() {
            return Err(missing("CNI_CONTAINERID"));
        }
        naming::check_interface("CNI_IFNAME", &self.interface).map_err(unacceptable)?;
        Ok((&self.container, &self.interface))
    }

    /// The namespace, needed by ADD and CHECK.
    pub(super) fn namespace(&self) -> Result<&str, CniError> {
        if self.netns.is_empty() { Err(missing("CNI_NETNS")) } else { Ok(&self.netns) }
    }

    /// The value of a key of `CNI_ARGS`.
    pub(super) fn argument(&self, key: &str) -> Option<&str> {
        self.arguments.iter().find(|(name, _)| name == key).map(|(_, value)| value.as_str())
    }
}

fn unacceptable(error: LinkError) -> CniError {
    CniError { code: error::ENVIRONMENT, ..error.into() }
}

fn missing(name: &str) -> CniError {
    CniError::new(error::ENVIRONMENT, format!("{name} is not set"), "the engine sets it for every call of a plugin")
}

fn arguments(text: &str) -> Result<Vec<(String, String)>, CniError> {
    let pairs = text.split(';').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| match pair.split_once('=') {
            Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
            None => Err(CniError::new(
                error::ENVIRONMENT,
                "CNI_ARGS is invalid",
                format!("{:?} is not KEY=VALUE", pair.chars().take(64).collect::<String>()),
            )),
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(pairs: &[(&str, &str)]) -> Result<CniEnvironment, CniError> {
        let pairs: Vec<(String, String)> = pairs.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned())).collect();
        CniEnvironment::read(&|name| pairs.iter().find(|(key, _)| key == name).map(|(_, value)| value.clone()))
    }

    #[test]
    fn arguments_come_in_any_order_with_strangers_between() {
        let arguments = "K8S_POD_UID=1-2;IgnoreUnknown=1;MAC=02:00:00:00:00:01;IP=10.42.1.9";
        let environment = read(&[("CNI_CONTAINERID", "c1"), ("CNI_IFNAME", "eth0"), ("CNI_ARGS", arguments)]).unwrap();
        assert_eq!(environment.argument("IP"), Some("10.42.1.9"));
        assert_eq!(environment.argument("K8S_POD_NAME"), None);
        assert_eq!(environment.attachment().unwrap(), ("c1", "eth0"));
        assert_eq!(environment.namespace().unwrap_err().code, error::ENVIRONMENT);
    }

    #[test]
    fn path_characters_and_other_dangers_are_refused() {
        for id in ["../../etc", "a/b", "-rf", "a b", "a\nb", "ü", ".hidden", &"a".repeat(naming::ID_MAX + 1)] {
            assert_eq!(read(&[("CNI_CONTAINERID", id)]).unwrap_err().code, error::ENVIRONMENT, "{id:?}");
        }
        for interface in ["", "..", "lo", "a/b", "-x", "eth0;reboot", "sixteen-bytes-xx"] {
            let environment = read(&[("CNI_CONTAINERID", "c1"), ("CNI_IFNAME", interface)]).unwrap();
            assert_eq!(environment.attachment().unwrap_err().code, error::ENVIRONMENT, "{interface:?}");
        }
        assert_eq!(read(&[("CNI_ARGS", "IP")]).unwrap_err().code, error::ENVIRONMENT);
    }
}
