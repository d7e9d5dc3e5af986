//! Converts between a definition and its table in the cluster's file.
//!
//! Tables use the names of the commands' options, and leave default values out.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_control::api::{DeviceDefinition, NetworkDefinition};
use overlay_routes::site::{ALL_HOSTS, KeyTable};
use overlay_routes::values::{ValidationError, read};
use overlay_wire::Prefix;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EgressDefinition, EgressSpec, MAX_RANGES, PublicAddresses, TrafficPolicy};
use overlay_wire::gossip::NetworkMode;
use overlay_wire::policy::is_name;
use overlay_wire::service::{self, MAX_PORTS, ServicePort, SpecError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{Definition, HostDefinition, misplaced_key};

/// The one key of the policy's table.
pub(crate) const POLICY_RULES: &str = "rules";
/// The word between the prefix and the member in the name of a grant.
const GRANTED_TO: &str = " to ";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NetworkToml {
    mode: NetworkMode,
    internal: bool,
    pool: Vec<Prefix>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PublicToml {
    address: Vec<IpAddr>,
    hosts: Vec<String>,
    traffic: TrafficPolicy,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct EgressToml {
    labels: BTreeMap<String, String>,
    address: Vec<IpAddr>,
    via: Vec<String>,
    to: Vec<Prefix>,
    except: Vec<Prefix>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrantToml {
    prefix: Option<Prefix>,
    member: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeviceToml {
    host: String,
    public_key: String,
    addresses: BTreeSet<IpAddr>,
    networks: BTreeSet<String>,
    expires: Option<String>,
}

impl Definition {
    /// Reads and checks the table of any definition but the policy.
    pub(crate) fn from_table(key: &DefinitionId, table: Value) -> Result<Self, ValidationError> {
        let Value::Object(table) = table else { return Err(ValidationError::new("", "this must be a table")) };
        let definition = match key.kind {
            DefinitionKind::HOST => Self::Host(read_with_lists(table, &["subnets"])?),
            DefinitionKind::NETWORK => Self::Network(read_network(table)?),
            DefinitionKind::SERVICE => Self::Service(read_service(table)?),
            DefinitionKind::PUBLIC_ADDRESS => Self::PublicAddress(read_public(table)?),
            DefinitionKind::EGRESS => Self::Egress(read_egress(table)?),
            DefinitionKind::GRANT => grant_name(table.into()).map(|_| Self::Grant)?,
            DefinitionKind::DEVICE => Self::Device(read_device(table)?),
            DefinitionKind::SERVICE_RULES => refuse_service_definition(&table).map(|()| Self::ServiceRules(table))?,
            kind => Self::with_keys(kind, table)?,
        };

        definition.check(key)?;
        Ok(definition)
    }

    /// Returns its table.
    pub(crate) fn to_table(&self, key: &DefinitionId) -> KeyTable {
        match self.clone() {
            Self::Policy(rules) => KeyTable::from_iter([(POLICY_RULES.to_owned(), rules.into())]),
            Self::Host(host) => without_defaults(&host),
            Self::Network(network) => without_defaults(&network),
            Self::Service(service) => service_table(&service),
            Self::PublicAddress(PublicAddresses { addresses, hosts, traffic }) => {
                without_defaults(&PublicToml { address: addresses, hosts, traffic })
            }
            Self::Egress(EgressDefinition { labels, exit: EgressSpec { addresses, gateways, to, except } }) => {
                without_defaults(&EgressToml { labels, address: addresses, via: gateways, to, except })
            }
            Self::Grant => {
                let (prefix, member) = split_grant(key).unzip();
                without_defaults(&GrantToml { prefix, member: member.unwrap_or_default().to_owned() })
            }
            Self::Device(DeviceDefinition { host, public_key, addresses, networks, expires }) => {
                let addresses = addresses.into_iter().collect();
                without_defaults(&DeviceToml { host, public_key: public_key.to_string(), addresses, networks, expires })
            }
            Self::Proxy(mut table)
            | Self::Site(mut table)
            | Self::Delegation(mut table)
            | Self::ServiceRules(mut table)
            | Self::Mesh(mut table)
            | Self::Settings(mut table) => {
                table.values_mut().for_each(round_percentages);
                table
            }
        }
    }
}

/// Checks a definition that is not of sites or the mesh, and names a fault by the key of its table.
pub(super) fn check(key: &DefinitionId, definition: &Definition) -> Result<(), ValidationError> {
    let checked = match definition {
        Definition::Host(host) => return check_host(host),
        Definition::Service(service) => service.check(),
        Definition::PublicAddress(public) => EdgeDefinition::Public(public.clone()).check(&key.name),
        Definition::Egress(egress) => EdgeDefinition::Egress(egress.clone()).check(&key.name),
        _ => Ok(()),
    };
    checked.map_err(|error| ValidationError::new(key_of_field(key.kind, error.field), error.why))
}

/// Returns the file's key for the field that a [`SpecError`] names.
pub(crate) fn key_of_field(kind: DefinitionKind, field: &str) -> &str {
    match (kind, field) {
        (_, "definition") => "",
        (DefinitionKind::EGRESS, "gateways" | "hosts") => "via",
        _ => field,
    }
}

/// Checks the table of a grant, and returns the grant's name.
pub(crate) fn grant_name(table: Value) -> Result<String, ValidationError> {
    let GrantToml { prefix, member } = read(table)?;

    let prefix = prefix.ok_or_else(|| ValidationError::new("prefix", "give the network, as in 192.168.7.0/24"))?;
    if !is_name(&member) {
        return Err(ValidationError::new("member", "give the name of the host that may announce the network"));
    }
    Ok(format!("{prefix}{GRANTED_TO}{member}"))
}

/// Returns the prefix and the member in a grant's key.
pub(super) fn split_grant(key: &DefinitionId) -> Option<(Prefix, &str)> {
    let (prefix, member) = key.name.split_once(GRANTED_TO).filter(|_| key.kind == DefinitionKind::GRANT)?;
    Some((prefix.parse().ok()?, member))
}

/// Rounds to 12 decimal places. `serde_json` reads longer numbers inexactly, so they could change with each export.
fn round_percentages(value: &mut Value) {
    const SCALE: f64 = 1e12;

    match value {
        Value::Number(number) if number.is_f64() => {
            *value = json!(number.as_f64().map(|percent| (percent * SCALE).round() / SCALE))
        }
        Value::Array(items) => items.iter_mut().for_each(round_percentages),
        Value::Object(table) => table.values_mut().for_each(round_percentages),
        _ => {}
    }
}

fn check_host(host: &HostDefinition) -> Result<(), ValidationError> {
    let ipv4_count = host.subnets.iter().filter(|subnet| subnet.is_ipv4()).count();
    if ipv4_count > 1 || host.subnets.len() - ipv4_count > 1 {
        return Err(ValidationError::new("subnets", "a host has at most one subnet of each family"));
    }
    Ok(())
}

pub(super) fn read_network(table: KeyTable) -> Result<NetworkDefinition, ValidationError> {
    let NetworkToml { mode, internal, pool } = read_with_lists(table, &["pool"])?;
    Ok(NetworkDefinition { mode, internal, pool })
}

fn read_service(mut table: KeyTable) -> Result<service::ServiceDefinition, ValidationError> {
    complete_lists(&mut table, &["ports", "vip"]);
    if let Some(Value::Array(ports)) = table.get_mut("ports") {
        // A port takes far more memory as a table, so this cannot wait for the check.
        if ports.len() > MAX_PORTS {
            return Err(ValidationError::new(
                "ports",
                format!("{} ports; a service has at most {MAX_PORTS}", ports.len()),
            ));
        }
        for (index, port) in ports.iter_mut().enumerate() {
            expand_port(port).map_err(|error| ValidationError::new(format!("ports[{index}]"), error.why))?;
        }
    }

    // These short forms are the values of `--affinity` and `--locality`.
    if let Some(timeout @ Value::String(_)) = table.get_mut("affinity") {
        *timeout = json!({ "timeout": timeout });
    }
    if let Some(mode @ Value::String(_)) = table.get_mut("locality") {
        *mode = json!({ "mode": mode });
    }

    read(table.into())
}

/// Turns a port that is written as for `--port` into its table.
fn expand_port(port: &mut Value) -> Result<(), SpecError> {
    let parsed: ServicePort = match port {
        Value::Object(_) => return Ok(()),
        Value::String(text) => text.parse()?,
        _ => port.to_string().parse()?,
    };
    *port = json!(parsed);
    Ok(())
}

fn service_table(definition: &service::ServiceDefinition) -> KeyTable {
    let mut table = without_defaults(definition);
    if let Some(ports) = table.get_mut("ports") {
        *ports = definition.ports.iter().map(port_value).collect();
    }
    table
}

fn port_value(port: &ServicePort) -> Value {
    // The short form would lose a target that repeats the port, and applying it would then count as a change.
    if port.target == port.port { json!(port) } else { port.to_string().trim_end_matches("/tcp").into() }
}

/// Explains the likely confusion of a service's two tables.
fn refuse_service_definition(rules: &KeyTable) -> Result<(), ValidationError> {
    const WHY: &str = "this table has the rules for requests; define the service in [service_definition.NAME]";

    if let Some(key) = misplaced_key(rules) {
        return Err(ValidationError::new(key, WHY));
    }
    if rules.get("ports").and_then(|ports| ports.get(0)).is_some_and(|port| !port.is_number()) {
        return Err(ValidationError::new("ports", format!("give numbers, because {WHY}")));
    }
    Ok(())
}

fn read_public(mut table: KeyTable) -> Result<PublicAddresses, ValidationError> {
    if table.get("hosts").is_some_and(|hosts| hosts == ALL_HOSTS) {
        table.remove("hosts");
    }

    let PublicToml { address, hosts, traffic } = read_with_lists(table, &["address", "hosts"])?;
    Ok(PublicAddresses { addresses: address, hosts, traffic })
}

fn read_egress(table: KeyTable) -> Result<EgressDefinition, ValidationError> {
    let EgressToml { labels, address, via, to, except } = read_with_lists(table, &["address", "via", "to", "except"])?;
    if except.len() > MAX_RANGES {
        return Err(ValidationError::new("except", format!("a list has at most {MAX_RANGES} ranges")));
    }
    Ok(EgressDefinition { labels, exit: EgressSpec { addresses: address, gateways: via, to, except } })
}

pub(super) fn read_device(table: KeyTable) -> Result<DeviceDefinition, ValidationError> {
    let DeviceToml { host, public_key, addresses, networks, expires } =
        read_with_lists(table, &["addresses", "networks"])?;
    if !is_name(&host) {
        return Err(ValidationError::new("host", "give the name of the host that the device connects to"));
    }
    if addresses.is_empty() {
        return Err(ValidationError::new("addresses", "give the device's addresses, from its host's subnet"));
    }

    let public_key = public_key
        .parse()
        .map_err(|_| ValidationError::new("public_key", "give the 44 characters that `wg pubkey` prints"))?;
    Ok(DeviceDefinition { host, public_key, addresses: addresses.into_iter().collect(), networks, expires })
}

fn read_with_lists<T: DeserializeOwned>(mut table: KeyTable, lists: &[&str]) -> Result<T, ValidationError> {
    complete_lists(&mut table, lists);
    read(table.into())
}

/// Puts brackets around single values. Unlike in a site, these lists may be empty.
fn complete_lists(table: &mut KeyTable, lists: &[&str]) {
    for (key, value) in table {
        if lists.contains(&key.as_str()) && !value.is_array() {
            *value = Value::Array(vec![value.take()]);
        }
    }
}

pub(super) fn without_defaults<T: Default + Serialize>(value: &T) -> KeyTable {
    let Value::Object(mut table) = json!(value) else { return KeyTable::new() };
    remove_defaults(&mut table, &json!(T::default()));
    table
}

fn remove_defaults(table: &mut KeyTable, defaults: &Value) {
    table.retain(|key, value| *value != defaults[key]);
    for (key, value) in table {
        if let Value::Object(inner) = value {
            remove_defaults(inner, &defaults[key]);
        }
    }
}
