//! One valid definition of each kind. Its text holds a number, which commands read and increase.

use std::net::IpAddr;

use overlay_director::StoredText;
use overlay_routing::policy::stored;
use overlay_wire::definition::{Key, Kind};
use overlay_wire::device::Device;
use overlay_wire::edge::{Egress, Exit, Public};
use overlay_wire::gossip::NetworkOptions;
use overlay_wire::membership::{PolicyDocument, PolicyMade};
use overlay_wire::service::Definition;
use overlay_wire::{HostId, Prefix};
use serde::Serialize;
use serde_json::json;

use crate::sim::cast;

/// Numbers wrap around here, so that they are valid as percentages and in addresses.
pub(super) const MODULUS: u8 = 100;

pub(crate) fn key_of(kind: Kind) -> Key {
    match kind {
        Kind::POLICY => Key::new(kind, ""),
        Kind::MESH => Key::new(kind, "mesh"),
        Kind::GRANT => Key::new(kind, "192.168.7.0/24 to h2"),
        Kind::SITE => Key::new(kind, "shop.test"),
        Kind::DELEGATION => Key::new(kind, "*.apps.test"),
        _ => Key::new(kind, "shop"),
    }
}

/// Returns the text that holds a number. A grant has no settings, so its text is always the same.
pub(super) fn text_of(kind: Kind, number: u8) -> String {
    let hosts = vec![cast::own_host(0).name];
    match kind {
        Kind::POLICY => policy_text(number),
        Kind::NETWORK => to_json(&NetworkOptions { pool: vec![network_pool(number)], ..NetworkOptions::default() }),
        Kind::SERVICE => to_json(&Definition { panic_threshold: number, ..Definition::default() }),
        Kind::PUBLIC_ADDRESS => {
            to_json(&Public { addresses: vec![edge_address(kind, number)], hosts, ..Public::default() })
        }
        Kind::EGRESS => to_json(&Egress {
            labels: [("team".to_owned(), "shop".to_owned())].into(),
            exit: Exit { addresses: vec![edge_address(kind, number)], gateways: hosts, ..Exit::default() },
        }),
        Kind::DEVICE => StoredText::to_text(&Device {
            host: HostId([1; 16]),
            public_key: [9; 32],
            addresses: vec![network_pool(number).host_address()],
            networks: ["shop".to_owned()].into(),
            expires_unix: None,
        }),
        Kind::GRANT => "{}".to_owned(),
        Kind::PROXY | Kind::DELEGATION => json!({ "hosts": [cast::own_host(number.into()).name] }).to_string(),
        Kind::SITE => json!({ "hosts": "all", "to": format!("shop-{number}") }).to_string(),
        Kind::SERVICE_RULES => json!({ "to": format!("shop-{number}") }).to_string(),
        Kind::SETTINGS => json!({ "max_requests": 1 + number }).to_string(),
        _ => json!({ "max_connections": 1000 + u16::from(number) }).to_string(),
    }
}

/// Returns the number that a text holds.
pub(super) fn number_in(kind: Kind, text: &str) -> u8 {
    (0..MODULUS).find(|number| text_of(kind, *number) == text).expect("hosts hold only texts that commands wrote")
}

pub(super) fn network_pool(number: u8) -> Prefix {
    cast::subnet(number.into())
}

pub(super) fn edge_address(kind: Kind, number: u8) -> IpAddr {
    [198, 18, 200 + kind.0, 1 + number].into()
}

pub(super) fn denied_port(number: u8) -> u16 {
    1000 + u16::from(number)
}

fn policy_text(number: u8) -> String {
    let rules = format!("default members\ndeny tcp/{} from any to any\n", denied_port(number));
    let document = PolicyDocument { made: PolicyMade::Applied, rules: Some(rules), trial: None };
    stored::content(&document.emit().expect("the rules are short")).text.expect("a document is no removal")
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("definitions are JSON")
}
