//! From a [`FilterRule`] to its canonical text, and the text form in serde.

use std::fmt;

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{FilterAction, FilterRule, PortRange, RuleProtocol, Selector};

impl fmt::Display for FilterAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl fmt::Display for RuleProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {
            Self::Any => f.pad("any"),
            Self::TCP => f.pad("tcp"),
            Self::UDP => f.pad("udp"),
            Self::ICMP => f.pad("icmp"),
            Self::ICMPV6 => f.pad("icmpv6"),
            Self::Number(number) => fmt::Display::fmt(&number, f),
        }
    }
}

impl fmt::Display for PortRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.first() == self.last() {
            write!(f, "{}", self.first())
        } else {
            write!(f, "{}-{}", self.first(), self.last())
        }
    }
}

impl fmt::Display for Selector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Any => f.write_str("any"),
            Self::Published => f.write_str("published"),
            Self::Prefix(prefix) => write!(f, "{prefix}"),
            Self::Label { key, value } => match super::project::named_by(self) {
                Some((project, Some(service))) => write!(f, "project:{project}/{service}"),
                Some((project, None)) => write!(f, "project:{project}"),
                None => write!(f, "{key}={value}"),
            },
            Self::Domain(pattern) => write!(f, "domain:{pattern}"),
            Self::Host(name) => write!(f, "host:{name}"),
            Self::Network(name) => write!(f, "net:{name}"),
            Self::Service(name) => write!(f, "service:{name}"),
            Self::Device(name) => write!(f, "device:{name}"),
        }
    }
}

impl fmt::Display for FilterRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.closes_published() {
            return f.write_str("published closed");
        }
        write!(f, "{} {}", self.action, self.protocol)?;
        for (index, range) in self.ports.iter().enumerate() {
            write!(f, "{}{range}", if index == 0 { '/' } else { ',' })?;
        }
        write!(f, " from {} to {}", self.from, self.to)?;
        self.options.http.iter().try_for_each(|requests| write!(f, " http {requests}"))?;
        for (word, set) in [("log", self.options.log), ("count", self.options.count), ("audit", self.options.audit)] {
            if set {
                write!(f, " {word}")?;
            }
        }
        self.options.name.iter().try_for_each(|name| write!(f, " name {name}"))?;
        f.write_str(if self.options.renew { " renew" } else { "" })
    }
}

impl Serialize for FilterRule {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for FilterRule {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
