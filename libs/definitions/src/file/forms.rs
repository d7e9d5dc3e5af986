//! Converts between a definition's table in the file and its plain text.
//!
//! Tables use the words of the commands' options, and leave default values out. The table of a site is its plain text already.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_wire::Prefix;
use overlay_wire::definition::{Key, Kind};
use overlay_wire::edge::{EdgeDefinition, Egress, Exit, MAX_RANGES, Public, TrafficPolicy};
use overlay_wire::gossip::NetworkMode;
use overlay_wire::policy::is_name;
use overlay_wire::service::{Definition, ServicePort, SpecError};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::policy::RULES;
use overlay_routes::site::{self, ALL_HOSTS, Table};
use overlay_routes::values::{Invalid, read};

/// The word between the prefix and the member in the name of a grant.
const GRANTED_TO: &str = " to ";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct NetworkTable {
    mode: NetworkMode,
    internal: bool,
    pool: Vec<Prefix>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PublicTable {
    address: Vec<IpAddr>,
    hosts: Vec<String>,
    traffic: TrafficPolicy,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct EgressTable {
    labels: BTreeMap<String, String>,
    address: Vec<IpAddr>,
    via: Vec<String>,
    to: Vec<Prefix>,
    except: Vec<Prefix>,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct GrantTable {
    prefix: Option<Prefix>,
    member: String,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct DeviceTable {
    host: String,
    public_key: String,
    addresses: BTreeSet<IpAddr>,
    networks: BTreeSet<String>,
    expires: Option<String>,
}

/// Checks the table of any definition but the policy, and returns its plain text or its first fault.
pub(super) fn to_plain(key: &Key, table: Value) -> Result<String, Invalid> {
    let Value::Object(table) = table else { return Err(Invalid::new("", "this must be a table")) };

    match key.kind {
        Kind::NETWORK => Ok(json!(read_with_lists::<NetworkTable>(table, &["pool"])?).to_string()),
        Kind::SERVICE => read_service(table),
        Kind::PUBLIC_ADDRESS => read_public(key, table),
        Kind::EGRESS => read_egress(key, table),
        Kind::GRANT => grant_name(table.into()).map(|_| "{}".to_owned()),
        Kind::DEVICE => read_device(table),
        kind => {
            if kind == Kind::SERVICE_RULES {
                refuse_service_definition(&table)?;
            }
            let text = site::text(table);
            super::check(kind.subject().ok_or_else(unknown_kind)?, &key.name, &text)?;
            Ok(text)
        }
    }
}

/// Returns the table for a plain text.
pub(super) fn to_table(key: &Key, text: &str) -> Result<Table, Invalid> {
    match key.kind {
        Kind::POLICY => Ok(Table::from_iter([(RULES.to_owned(), text.into())])),
        Kind::NETWORK => Ok(without_defaults(&parse::<NetworkTable>(text)?)),
        Kind::SERVICE => Ok(service_table(&parse(text)?)),
        Kind::PUBLIC_ADDRESS => {
            let Public { addresses, hosts, traffic } = parse(text)?;
            Ok(without_defaults(&PublicTable { address: addresses, hosts, traffic }))
        }
        Kind::EGRESS => {
            let Egress { labels, exit } = parse(text)?;
            let Exit { addresses, gateways, to, except } = exit;
            Ok(without_defaults(&EgressTable { labels, address: addresses, via: gateways, to, except }))
        }
        Kind::GRANT => {
            let (prefix, member) = key.name.split_once(GRANTED_TO).unwrap_or_default();
            Ok(without_defaults(&GrantTable { prefix: read(prefix.into())?, member: member.to_owned() }))
        }
        Kind::DEVICE => Ok(without_defaults(&parse::<DeviceTable>(text)?)),
        kind if kind.subject().is_some() => {
            let mut table = site::table(text)?;
            table.values_mut().for_each(round_percentages);
            Ok(table)
        }
        _ => Err(unknown_kind()),
    }
}

/// Returns the file's key for the field that a [`SpecError`] names.
pub(super) fn key_of_field(kind: Kind, field: &str) -> &str {
    match (kind, field) {
        (_, "definition") => "",
        (Kind::EGRESS, "gateways" | "hosts") => "via",
        _ => field,
    }
}

/// Checks the table of a grant, and returns the grant's name.
pub(super) fn grant_name(table: Value) -> Result<String, Invalid> {
    let GrantTable { prefix, member } = read(table)?;

    let prefix = prefix.ok_or_else(|| Invalid::new("prefix", "give the network, as in 192.168.7.0/24"))?;
    if !is_name(&member) {
        return Err(Invalid::new("member", "give the name of the host that may announce the network"));
    }
    Ok(format!("{prefix}{GRANTED_TO}{member}"))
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

fn read_service(mut table: Table) -> Result<String, Invalid> {
    complete_lists(&mut table, &["ports", "vip"]);
    if let Some(Value::Array(ports)) = table.get_mut("ports") {
        for (index, port) in ports.iter_mut().enumerate() {
            expand_port(port).map_err(|error| Invalid::new(format!("ports[{index}]"), error.why))?;
        }
    }

    // These short forms are the values of `--affinity` and `--locality`.
    if let Some(timeout @ Value::String(_)) = table.get_mut("affinity") {
        *timeout = json!({ "timeout": timeout });
    }
    if let Some(mode @ Value::String(_)) = table.get_mut("locality") {
        *mode = json!({ "mode": mode });
    }

    let definition: Definition = read(table.into())?;
    definition.check().map_err(|error| fault(Kind::SERVICE, error))?;
    // The default values of the most services would not fit into one request.
    Ok(site::text(without_defaults(&definition)))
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

fn service_table(definition: &Definition) -> Table {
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
fn refuse_service_definition(rules: &Table) -> Result<(), Invalid> {
    const OWN_KEYS: [&str; 7] = ["mode", "vip", "lb", "locality", "drain", "limits", "on_fail"];
    const WHY: &str = "this table has the rules for requests; define the service in [service_definition.NAME]";

    if let Some(key) = OWN_KEYS.into_iter().find(|key| rules.contains_key(*key)) {
        return Err(Invalid::new(key, WHY));
    }
    if rules.get("ports").and_then(|ports| ports.get(0)).is_some_and(|port| !port.is_number()) {
        return Err(Invalid::new("ports", format!("give numbers, because {WHY}")));
    }
    Ok(())
}

fn read_public(key: &Key, mut table: Table) -> Result<String, Invalid> {
    if table.get("hosts").is_some_and(|hosts| hosts == ALL_HOSTS) {
        table.remove("hosts");
    }
    let PublicTable { address, hosts, traffic } = read_with_lists(table, &["address", "hosts"])?;

    let public = Public { addresses: address, hosts, traffic };
    let text = json!(public).to_string();
    EdgeDefinition::Public(public).check(&key.name).map_err(|error| fault(key.kind, error))?;
    Ok(text)
}

fn read_egress(key: &Key, table: Table) -> Result<String, Invalid> {
    let EgressTable { labels, address, via, to, except } = read_with_lists(table, &["address", "via", "to", "except"])?;
    if except.len() > MAX_RANGES {
        return Err(Invalid::new("except", format!("a list has at most {MAX_RANGES} ranges")));
    }

    let egress = Egress { labels, exit: Exit { addresses: address, gateways: via, to, except } };
    let text = json!(egress).to_string();
    EdgeDefinition::Egress(egress).check(&key.name).map_err(|error| fault(key.kind, error))?;
    Ok(text)
}

fn read_device(table: Table) -> Result<String, Invalid> {
    const KEY_BYTES: usize = 32;

    let device: DeviceTable = read_with_lists(table, &["addresses", "networks"])?;
    if !is_name(&device.host) {
        return Err(Invalid::new("host", "give the name of the host that the device connects to"));
    }
    if device.addresses.is_empty() {
        return Err(Invalid::new("addresses", "give the device's addresses, from its host's subnet"));
    }
    if !STANDARD.decode(&device.public_key).is_ok_and(|key| key.len() == KEY_BYTES) {
        return Err(Invalid::new("public_key", "give the 44 characters that `wg pubkey` prints"));
    }
    Ok(json!(device).to_string())
}

fn read_with_lists<T: DeserializeOwned>(mut table: Table, lists: &[&str]) -> Result<T, Invalid> {
    complete_lists(&mut table, lists);
    read(table.into())
}

/// Puts brackets around single values. Unlike in a site, these lists may be empty.
fn complete_lists(table: &mut Table, lists: &[&str]) {
    for (key, value) in table {
        if lists.contains(&key.as_str()) && !value.is_array() {
            *value = Value::Array(vec![value.take()]);
        }
    }
}

fn parse<T: DeserializeOwned>(text: &str) -> Result<T, Invalid> {
    read(site::table(text)?.into())
}

fn without_defaults<T: Default + Serialize>(value: &T) -> Table {
    let Value::Object(mut table) = json!(value) else { return Table::new() };
    remove_defaults(&mut table, &json!(T::default()));
    table
}

fn remove_defaults(table: &mut Table, defaults: &Value) {
    table.retain(|key, value| *value != defaults[key]);
    for (key, value) in table {
        if let Value::Object(inner) = value {
            remove_defaults(inner, &defaults[key]);
        }
    }
}

fn fault(kind: Kind, error: SpecError) -> Invalid {
    Invalid::new(key_of_field(kind, error.field), error.why)
}

fn unknown_kind() -> Invalid {
    Invalid::new("", "this release does not know its kind")
}
