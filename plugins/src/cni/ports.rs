//! The `portMappings` capability: the host ports to publish for the container.

use overlay_control::api::PortProtocol;
use serde_json::{Map, Value};

use super::error::{self, CniError};
use crate::link::claims::HostPortMapping;

/// Parses the capability's value. Engines differ in the case of keys. Entries with only a container port are skipped.
pub(super) fn parse(value: Option<&Value>) -> Result<Vec<HostPortMapping>, CniError> {
    let list = match value {
        None | Some(Value::Null) => return Ok(Vec::new()),
        Some(Value::Array(list)) => list,
        Some(_) => return Err(wrong("it is not a list")),
    };
    let mut found = Vec::with_capacity(list.len());
    for entry in list {
        let Value::Object(entry) = entry else { return Err(wrong("an entry is not an object")) };
        found.extend(mapping(entry)?);
    }
    Ok(found)
}

fn mapping(entry: &Map<String, Value>) -> Result<Option<HostPortMapping>, CniError> {
    let field = |key: &str| entry.iter().find(|(name, _)| name.eq_ignore_ascii_case(key)).map(|(_, value)| value);
    let text = |key: &str| match field(key) {
        None | Some(Value::Null) => Ok(""),
        Some(Value::String(text)) => Ok(text.trim()),
        Some(_) => Err(wrong(&format!("{key} is not a string"))),
    };
    let port = |key: &str| match field(key) {
        None | Some(Value::Null) => Ok(0),
        // Some engines write -1 for "none".
        Some(value) if value.as_i64().is_some_and(|number| number <= 0) => Ok(0),
        Some(value) => {
            let number = value.as_u64().and_then(|number| u16::try_from(number).ok());
            number.ok_or_else(|| wrong(&format!("{key} is not a port")))
        }
    };
    let host_port = port("hostPort")?;
    if host_port == 0 {
        return Ok(None);
    }
    let container_port = port("containerPort")?;
    if container_port == 0 {
        return Err(wrong("containerPort is missing"));
    }
    let protocol = match text("protocol")? {
        "" => PortProtocol::Tcp,
        name => name.parse().map_err(|refused| wrong(&format!("{refused}, and this is {}", shown(name))))?,
    };
    let host_ip = match text("hostIP")? {
        "" => None,
        text => Some(text.parse().map_err(|_| wrong(&format!("hostIP {} is not an address", shown(text))))?),
    };
    Ok(Some(HostPortMapping { host_ip, host_port, container_port, protocol }))
}

fn shown(text: &str) -> String {
    format!("{:?}", text.chars().take(64).collect::<String>())
}

fn wrong(why: &str) -> CniError {
    CniError::new(error::CONFIG, "runtimeConfig.portMappings is invalid", why)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn mappings_of_podman_and_of_cri_are_read() {
        let podman = json!([{ "hostPort": 18091, "containerPort": 53, "protocol": "udp", "hostIP": "127.0.0.1" },
            { "hostPort": 18090, "containerPort": 80, "protocol": "tcp" }]);
        let cri = json!([{ "HostPort": 18091, "ContainerPort": 53, "Protocol": "UDP", "HostIP": "127.0.0.1" },
            { "HostPort": 18090, "ContainerPort": 80, "Protocol": "", "HostIP": "" },
            { "HostPort": 0, "ContainerPort": 81, "Protocol": "sctp" }, { "HostPort": -1, "ContainerPort": 81 }]);
        let found = parse(Some(&podman)).unwrap();
        assert_eq!(found, parse(Some(&cri)).unwrap());
        let (udp, loopback) = (PortProtocol::Udp, Some("127.0.0.1".parse().unwrap()));
        assert_eq!(
            found[0],
            HostPortMapping { host_ip: loopback, host_port: 18091, container_port: 53, protocol: udp }
        );
        assert_eq!((found[1].host_ip, found[1].protocol), (None, PortProtocol::Tcp));
        assert_eq!(parse(None).unwrap(), parse(Some(&Value::Null)).unwrap());
    }

    #[test]
    fn wrong_mappings_are_refused_with_the_reason() {
        for bad in [
            json!({}),
            json!([1]),
            json!([{ "hostPort": 8080 }]),
            json!([{ "hostPort": 80_800, "containerPort": 80 }]),
            json!([{ "hostPort": "8080", "containerPort": 80 }]),
            json!([{ "hostPort": 8080, "containerPort": 80, "protocol": "sctp" }]),
            json!([{ "hostPort": 8080, "containerPort": 80, "hostIP": "nowhere" }]),
        ] {
            assert_eq!(parse(Some(&bad)).unwrap_err().code, error::CONFIG, "{bad}");
        }
    }
}
