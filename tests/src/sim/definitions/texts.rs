//! One valid definition of each kind. Its text holds a number, which commands read and increase.

use std::net::IpAddr;

use overlay_director::StoredText;
use overlay_routing::definitions::{DefinitionEntry, Definitions};
use overlay_routing::policy::stored;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;
use overlay_wire::edge::{EgressDefinition, EgressSpec, PublicAddresses};
use overlay_wire::gossip::NetworkOptions;
use overlay_wire::membership::document::PreviousPolicy;
use overlay_wire::membership::{PolicyDocument, PolicyTrial, RevisionOrigin};
use overlay_wire::service::ServiceDefinition;
use overlay_wire::{HostId, Prefix};
use serde::Serialize;
use serde_json::json;

use crate::sim::cast;

/// Numbers wrap around here, so that they are valid as percentages and in addresses.
pub(super) const MODULUS: u8 = 100;

pub(crate) fn key_of(kind: DefinitionKind) -> DefinitionId {
    match kind {
        DefinitionKind::POLICY => DefinitionId::new(kind, ""),
        DefinitionKind::MESH => DefinitionId::new(kind, "mesh"),
        DefinitionKind::GRANT => DefinitionId::new(kind, "192.168.7.0/24 to h2"),
        DefinitionKind::SITE => DefinitionId::new(kind, "shop.test"),
        DefinitionKind::DELEGATION => DefinitionId::new(kind, "*.apps.test"),
        _ => DefinitionId::new(kind, "shop"),
    }
}

/// Returns the text that holds a number. A grant has no settings, so its text is always the same.
pub(super) fn text_of(kind: DefinitionKind, number: u8) -> String {
    let hosts = vec![cast::own_host(0).name];
    match kind {
        DefinitionKind::POLICY => policy_text(number, None),
        DefinitionKind::NETWORK => {
            to_json(&NetworkOptions { pool: vec![network_pool(number)], ..NetworkOptions::default() })
        }
        DefinitionKind::SERVICE => {
            to_json(&ServiceDefinition { panic_threshold: number, ..ServiceDefinition::default() })
        }
        DefinitionKind::PUBLIC_ADDRESS => to_json(&PublicAddresses {
            addresses: vec![edge_address(kind, number)],
            hosts,
            ..PublicAddresses::default()
        }),
        DefinitionKind::EGRESS => to_json(&EgressDefinition {
            labels: [("team".to_owned(), "shop".to_owned())].into(),
            exit: EgressSpec { addresses: vec![edge_address(kind, number)], gateways: hosts, ..EgressSpec::default() },
        }),
        DefinitionKind::DEVICE => StoredText::to_text(&DeviceSpec {
            host: HostId([1; 16]),
            public_key: device_key(number),
            addresses: vec![network_pool(number).host_address()],
            networks: ["shop".to_owned()].into(),
            expires_unix: None,
        }),
        DefinitionKind::GRANT => "{}".to_owned(),
        DefinitionKind::PROXY | DefinitionKind::DELEGATION => {
            json!({ "hosts": [cast::own_host(number.into()).name] }).to_string()
        }
        DefinitionKind::SITE => json!({ "hosts": "all", "to": format!("shop-{number}") }).to_string(),
        DefinitionKind::SERVICE_RULES => json!({ "to": format!("shop-{number}") }).to_string(),
        DefinitionKind::SETTINGS => json!({ "max_requests": 1 + number }).to_string(),
        _ => json!({ "max_connections": 1000 + u16::from(number) }).to_string(),
    }
}

/// Returns the number in effect of a definition.
pub(super) fn number_at(definitions: &Definitions, key: &DefinitionId, now_ms: u64) -> Option<u8> {
    number_of(definitions.current(key)?, now_ms)
}

/// Returns the number that a version has at a time.
pub(super) fn number_of(entry: &DefinitionEntry, now_ms: u64) -> Option<u8> {
    let key = entry.key();
    let text = entry.text_at(now_ms)?;
    if key.kind != DefinitionKind::POLICY {
        return Some(number_that(|number| text_of(key.kind, number) == text));
    }

    let document = PolicyDocument::parse(&stored::read(entry).text).expect("a command wrote it");
    let rules = match document.trial {
        Some(trial) if entry.has_lapsed(now_ms) => trial.previous?.rules,
        _ => document.rules?,
    };
    Some(number_that(|number| policy_rules(number) == rules))
}

/// Returns the text of a policy on trial. It has the rules to which it goes back inside it.
pub(super) fn policy_on_trial(number: u8, current: &Definitions, now_ms: u64, end_ms: u64) -> String {
    let revision = current.current(&stored::key()).map_or(0, |entry| entry.version().rank);
    let before = number_at(current, &stored::key(), u64::MAX);
    let previous = before.map(|number| PreviousPolicy { revision, rules: policy_rules(number) });

    let written = now_ms.div_ceil(1000);
    policy_text(number, Some(PolicyTrial { seconds: (end_ms / 1000 - written) as u32, written, previous }))
}

fn number_that(fits: impl Fn(u8) -> bool) -> u8 {
    (0..MODULUS).find(|number| fits(*number)).expect("hosts hold only texts that commands wrote")
}

pub(super) fn device_key(number: u8) -> [u8; 32] {
    [number; 32]
}

pub(super) fn network_pool(number: u8) -> Prefix {
    cast::subnet(number.into())
}

pub(super) fn edge_address(kind: DefinitionKind, number: u8) -> IpAddr {
    [198, 18, 200 + kind.0, 1 + number].into()
}

pub(super) fn denied_port(number: u8) -> u16 {
    1000 + u16::from(number)
}

fn policy_rules(number: u8) -> String {
    format!("default members\ndeny tcp/{} from any to any\n", denied_port(number))
}

fn policy_text(number: u8, trial: Option<PolicyTrial>) -> String {
    let document = PolicyDocument { made: RevisionOrigin::Applied, rules: Some(policy_rules(number)), trial };
    stored::content(&document.emit().expect("the rules are short")).text.expect("a document is not a removal")
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("definitions are JSON")
}
