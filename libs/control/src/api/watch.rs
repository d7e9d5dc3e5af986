//! `flow watch`: the flows and drops that hosts remember, and how they are selected.

use std::net::IpAddr;

use overlay_wire::Prefix;
use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// One round of watching. The daemon keeps nothing between two rounds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchRequest {
    /// The selection.
    pub filter: WatchFilter,
    /// The hosts to ask.
    pub hosts: WatchedHosts,
    /// How far to look back on a host that has no cursor yet, in milliseconds.
    pub back_ms: u64,
    /// Those of the last answer, in their order.
    pub cursors: Vec<(String, WatchCursor)>,
}

/// The hosts whose flows are watched.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WatchedHosts {
    /// This host.
    #[default]
    Local,
    /// Every member. A host that may not watch others gets its own flows, and a gap.
    All,
    /// These.
    Named(Vec<String>),
}

/// How far a watcher has read on one host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchCursor {
    /// The number of the last line.
    pub after: u64,
    /// How many flows and packets the host had left out by then.
    pub missed: u64,
    /// Whether lines were waiting after it.
    pub has_more: bool,
}

/// A selection of lines; every field that is given must match. Of a list, one entry must.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct WatchFilter {
    /// Names of either end or of the service, addresses or prefixes. A name may end in `*`.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub names: Vec<String>,
    /// The same for the source.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub from: Vec<String>,
    /// The same for the destination and the service.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub to: Vec<String>,
    /// The Kubernetes namespace of either end or of the Service.
    pub namespace: Option<String>,
    /// The network of either end.
    pub network: Option<String>,
    /// The protocol's number.
    pub protocol: Option<u8>,
    /// The destination port, or the service's.
    pub port: Option<u16>,
    /// The verdicts.
    pub verdicts: Vec<FlowVerdict>,
}

/// The verdict on a flow or a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FlowVerdict {
    /// The policy has let a new flow pass.
    Allowed,
    /// The policy has refused a new flow.
    Denied,
    /// A packet was dropped for another reason.
    Dropped,
}

/// The kinds of things that have names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EndKind {
    /// A container.
    Container,
    /// A pod, named `NAMESPACE/NAME`.
    Pod,
    /// A member.
    Host,
}

/// One end of a flow.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchedEnd {
    /// Its address.
    pub address: IpAddr,
    /// Its port, if the protocol has ports. Of a source, the one of a recent flow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// Its name at the time, if one is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// The kind of thing that has this name. A device has none; its name is `device:NAME`.
    /// Likewise an address that the source has looked up is named `domain:NAME`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kind: Option<EndKind>,
    /// The network of a container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub network: Option<String>,
    /// The compose project of a container, as `PROJECT/SERVICE` or `PROJECT`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<String>,
}

/// Flows or packets that differ only in their source ports, and had the same verdict on one host.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FlowLine {
    /// The time of the latest, by that host's clock.
    pub time: Timestamp,
    /// The time of the first.
    pub first: Timestamp,
    /// How many there have been since.
    pub count: u64,
    /// The host that decided.
    pub host: String,
    /// Their verdict.
    pub verdict: FlowVerdict,
    /// The rule or default that decided, or the name of the drop reason.
    pub why: String,
    /// The protocol's number.
    pub protocol: u8,
    /// The end that opened the flow, or sent the packet.
    pub source: WatchedEnd,
    /// The other end.
    pub destination: WatchedEnd,
    /// The service that the client called, and its port. Only the client's host knows them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service: Option<(String, u16)>,
}

/// Lines that a round lacks.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct FlowGap {
    /// The host whose lines are missing.
    pub host: String,
    /// The reason.
    pub why: String,
}

/// The result of one round.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct WatchBatch {
    /// The lines that are new or have grown, oldest first.
    pub lines: Vec<FlowLine>,
    /// The lines that are missing.
    pub gaps: Vec<FlowGap>,
    /// The cursors for the next round.
    pub cursors: Vec<(String, WatchCursor)>,
    /// Whether more lines wait, so that the next round should begin at once.
    pub has_more: bool,
}

impl WatchFilter {
    /// Whether a line is selected. `addresses_of` finds the addresses of a container's other names.
    pub fn matches(&self, line: &FlowLine, addresses_of: impl Fn(&str) -> Vec<IpAddr>) -> bool {
        let (ends, service) = ([&line.source, &line.destination], line.service.as_ref().map(|(name, _)| name));
        let is_end = |word: &String, end: &WatchedEnd| {
            end.name.as_ref().is_some_and(|name| is_named(name, word))
                || word.parse() == Ok(end.address)
                || word.parse::<Prefix>().is_ok_and(|prefix| prefix.contains(end.address))
                || addresses_of(word).contains(&end.address)
        };
        let is_source = |word: &String| is_end(word, &line.source);
        let is_target = |word: &String| is_end(word, &line.destination) || service.is_some_and(|it| is_named(it, word));
        let namespaces = || {
            let names = ends.into_iter().filter_map(|end| end.name.as_ref()).chain(service);
            names.filter_map(|name| Some(name.split_once('/')?.0))
        };
        let ports = [line.destination.port, line.service.as_ref().map(|(_, port)| *port)];
        (self.verdicts.is_empty() || self.verdicts.contains(&line.verdict))
            && self.protocol.is_none_or(|protocol| protocol == line.protocol)
            && (self.port.is_none() || ports.contains(&self.port))
            && (self.network.is_none() || ends.iter().any(|end| end.network == self.network))
            && self.namespace.as_ref().is_none_or(|requested| namespaces().any(|namespace| namespace == requested))
            && (self.from.is_empty() || self.from.iter().any(is_source))
            && (self.to.is_empty() || self.to.iter().any(is_target))
            && (self.names.is_empty() || self.names.iter().any(|word| is_source(word) || is_target(word)))
    }
}

/// Whether a word is a name, with or without its namespace or `device:`, or begins like it and ends in `*`.
fn is_named(name: &str, word: &str) -> bool {
    let fits = |name: &str| match word.strip_suffix('*') {
        Some(start) => name.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start)),
        None => name.eq_ignore_ascii_case(word),
    };
    fits(name) || name.split_once(['/', ':']).is_some_and(|(_, short)| fits(short))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_field_of_a_filter_selects_by_itself_and_all_must_match() {
        let line: FlowLine = serde_json::from_value(json!({
            "time": "2026-01-01T00:00:00.000Z", "first": "2026-01-01T00:00:00.000Z", "count": 1, "host": "h1",
            "verdict": "denied", "why": "rule 1", "protocol": 6, "service": ["bank/db", 5432],
            "source": { "address": "10.42.1.4", "port": 4000, "name": "shop-web-1", "network": "front" },
            "destination": { "address": "10.42.2.4", "port": 6432, "name": "vault/db-0" },
        }))
        .unwrap();
        let alias = |word: &str| Vec::from_iter((word == "web").then_some(line.source.address));
        let selects = |filter| serde_json::from_value::<WatchFilter>(filter).unwrap().matches(&line, alias);
        for word in ["Shop-Web-1", "shop*", "web", "db-0", "vault/db-0", "bank/db", "10.42.2.4", "10.42.1.0/24"] {
            assert!(selects(json!({ "names": ["other", word] })), "{word}");
        }
        for word in ["shop", "bank/db-0", "10.42.3.0/24", "\u{e9}*"] {
            assert!(!selects(json!({ "names": [word] })), "{word}");
        }
        for (field, fits, other) in [
            ("from", json!(["web"]), json!(["db"])),
            ("to", json!(["db"]), json!(["web"])),
            ("namespace", json!("bank"), json!("db")),
            ("network", json!("front"), json!("back")),
            ("protocol", json!(6), json!(17)),
            ("port", json!(5432), json!(4000)),
            ("verdicts", json!(["denied", "dropped"]), json!(["allowed"])),
        ] {
            assert!(selects(json!({ field: fits })), "{field}");
            assert!(!selects(json!({ field: other, "names": ["web"] })), "{field}");
        }
    }
}
