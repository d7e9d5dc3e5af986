//! The packet-filter language: one rule per line, the same in TOML, on the command line and over the control socket.
//!
//! ```text
//! allow|deny|reject PROTOCOL[/PORT[-PORT][,PORT…]] from SELECTOR to SELECTOR [http METHODS [PATHS]] [log] [count] [audit] [name NAME] [renew]
//! ```
//!
//! `PROTOCOL` is `any`, `tcp`, `udp`, `icmp`, `icmpv6` or a number; `SELECTOR` is `any`, a prefix or address,
//! `label=value`, `host:NAME`, `net:NAME`, `service:NAME`, `device:NAME`, `project:NAME[/SERVICE]` or `domain:NAME`.
//! Printing a rule gives the canonical text, which parses back
//! to an equal value. Parsing is total and bounded: a rule holds at most [`MAX_RULE_BYTES`] bytes and [`MAX_PORT_RANGES`]
//! ranges.

pub mod domain;
mod fault;
mod file;
mod parse;
mod print;
pub mod project;
pub mod recorded;
mod requests;
mod set;
#[cfg(test)]
mod tests;
mod warning;
pub mod weak_labels;
mod wrapped;

pub use fault::RuleFault;
pub use file::{PolicyFile, PolicyFileError};
pub use parse::RuleError;
pub use requests::{RequestCheck, RequestMatcher, RequestMatcherError};
pub use set::{DefaultPolicy, DefaultPolicyError, PolicySet, PolicySetError};
pub use warning::RuleWarning;
pub use wrapped::written_text;

use crate::Prefix;

/// The longest text of one rule, in bytes; 64 port ranges and two long selectors fit.
pub const MAX_RULE_BYTES: usize = 2048;
/// The most port ranges in one rule.
pub const MAX_PORT_RANGES: usize = 64;
/// The longest host, service or rule name and label key or value, in bytes (a DNS label has 63).
pub const MAX_NAME_BYTES: usize = 63;
/// The most labels of one container.
pub const MAX_LABELS: usize = 128;
/// The maximum size of one container's labels: keys and values, plus two bytes per label.
pub const MAX_LABELS_BYTES: usize = 8192;

/// The labels of one container, by key. In a daemon's tables it also holds the [weak ones](weak_labels).
pub type LabelSet = std::collections::BTreeMap<String, String>;

/// One line of the packet filter.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct FilterRule {
    /// The action for a matching packet.
    pub action: FilterAction,
    /// The upper-layer protocol that matches.
    pub protocol: RuleProtocol,
    /// Destination ports that match, in the order written; empty matches every port. Only for TCP and UDP.
    pub ports: Vec<PortRange>,
    /// The packet's source.
    pub from: Selector,
    /// The packet's destination.
    pub to: Selector,
    /// The rule's name, and how its matches are recorded.
    pub options: RuleOptions,
}

impl FilterRule {
    /// Whether it only refuses some requests. Later rules then decide about the connection.
    #[must_use]
    pub fn leaves_connections(&self) -> bool {
        self.options.http.is_some() && self.action != FilterAction::Allow
    }

    /// Whether it is the line `published closed`.
    #[must_use]
    pub fn closes_published(&self) -> bool {
        self.to == Selector::Published
    }

    /// Whether one of its selectors is a device.
    #[must_use]
    pub fn names_device(&self) -> bool {
        matches!(self.from, Selector::Device(_)) || matches!(self.to, Selector::Device(_))
    }

    /// Whether one of its selectors is a domain or a project.
    #[must_use]
    pub(crate) fn names_domain_or_project(&self) -> bool {
        self.from.is_domain_or_project() || self.to.is_domain_or_project()
    }
}

/// The action of a rule.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FilterAction {
    /// Lets the packet pass.
    Allow,
    /// Drops the packet silently.
    Deny,
    /// Drops the packet and tells the sender: a TCP reset, or ICMP "administratively prohibited".
    Reject,
}

impl FilterAction {
    /// The word used in a rule.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Allow => "allow",
            Self::Deny => "deny",
            Self::Reject => "reject",
        }
    }
}

/// The upper-layer protocol a rule matches: an IP protocol number after extension headers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum RuleProtocol {
    /// Every protocol.
    Any,
    /// One protocol number.
    Number(u8),
}

impl RuleProtocol {
    /// ICMP for IPv4.
    pub const ICMP: Self = Self::Number(1);
    /// TCP.
    pub const TCP: Self = Self::Number(6);
    /// UDP.
    pub const UDP: Self = Self::Number(17);
    /// ICMP for IPv6.
    pub const ICMPV6: Self = Self::Number(58);

    /// Whether packets of this protocol carry ports that a rule may name.
    #[must_use]
    pub fn has_ports(self) -> bool {
        self == Self::TCP || self == Self::UDP
    }

    /// Whether `number` matches.
    #[must_use]
    pub fn matches(self, number: u8) -> bool {
        match self {
            Self::Any => true,
            Self::Number(own) => own == number,
        }
    }
}

/// Destination ports from `first` to `last`, both included; 1 to 65,535.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct PortRange {
    first: u16,
    last: u16,
}

impl PortRange {
    /// Builds a range; `None` when `first` is 0 or above `last`.
    #[must_use]
    pub fn new(first: u16, last: u16) -> Option<Self> {
        (first != 0 && first <= last).then_some(Self { first, last })
    }

    /// The lowest port.
    #[must_use]
    pub fn first(self) -> u16 {
        self.first
    }

    /// The highest port.
    #[must_use]
    pub fn last(self) -> u16 {
        self.last
    }

    /// Whether `port` lies inside.
    #[must_use]
    pub fn contains(self, port: u16) -> bool {
        self.first <= port && port <= self.last
    }
}

/// The addresses that a rule matches at one end of a packet.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Selector {
    /// Every address.
    Any,
    /// The addresses of a prefix.
    Prefix(Prefix),
    /// Containers that carry a label. A [`project`] is one too.
    Label {
        /// The label's key.
        key: String,
        /// The label's value.
        value: String,
    },
    /// Every prefix of a member host.
    Host(String),
    /// The containers of a network, on all hosts.
    Network(String),
    /// The backends of a service.
    Service(String),
    /// A laptop or phone.
    Device(String),
    /// The addresses that DNS has given the source for the names of a [pattern](domain). Only a destination can be one.
    Domain(String),
    /// The published ports that no rule opens. Only the line `published closed` has it, and its place among the rules does not matter.
    Published,
}

impl Selector {
    fn is_domain_or_project(&self) -> bool {
        matches!(self, Self::Domain(_)) || project::named_by(self).is_some()
    }
}

/// The options after a rule's selectors.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct RuleOptions {
    /// Log new flows that match.
    pub log: bool,
    /// Count packets that match.
    pub count: bool,
    /// Write new flows that match to the audit record. A rule about requests then only reports what it would refuse.
    pub audit: bool,
    /// The rule's name in output.
    pub name: Option<String>,
    /// The HTTP requests to which the rule is limited.
    pub http: Option<Box<RequestMatcher>>,
    /// Keep a domain's addresses open while they are in use, for clients that look a name up only once.
    pub renew: bool,
}

/// Whether `text` may be a host, service or rule name: letters, digits, `.`, `_`, `-`, first a letter or digit.
#[must_use]
pub fn is_name(text: &str) -> bool {
    text.len() <= MAX_NAME_BYTES
        && text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-'))
}

/// Whether `text` may be a label key or value: a name that may also hold `/`.
#[must_use]
pub fn is_label(text: &str) -> bool {
    text.len() <= MAX_NAME_BYTES
        && text.bytes().next().is_some_and(|b| b.is_ascii_alphanumeric())
        && text.bytes().all(|b| b.is_ascii_alphanumeric() || matches!(b, b'.' | b'_' | b'-' | b'/'))
}

/// Up to 64 characters of untrusted text, without control characters, for an error message.
fn excerpt(text: &str) -> String {
    text.chars().take(64).flat_map(char::escape_debug).collect()
}
