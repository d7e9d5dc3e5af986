//! From text to a [`FilterRule`]: one pass over the words, each error naming the word and what was expected in its place.

use std::net::IpAddr;
use std::str::FromStr;

use super::requests::{EXPECTED_METHODS, EXPECTED_PATHS, RequestMatcher};
use super::{
    FilterAction, FilterRule, MAX_PORT_RANGES, MAX_RULE_BYTES, PortRange, RuleOptions, RuleProtocol, Selector, excerpt,
    is_label, is_name,
};
use super::{domain, project};
use crate::Prefix;
use crate::prefix::PrefixError;

const SELECTOR: &str = "any, a prefix, an address, label=value, host:NAME, net:NAME, service:NAME, device:NAME, project:NAME or domain:NAME";
const DOMAIN: &str = "domain:NAME, domain:*.NAME or domain:*, with letters, digits, dot, dash and underscore";
const PROJECT: &str = "project:NAME or project:NAME/SERVICE, where a project with a service has up to 47 characters";
const PROTOCOL: &str = "any, tcp, udp, icmp, icmpv6 or a protocol number from 0 to 255";
const OPTION: &str = "http METHODS, log, count, audit, name NAME, renew or the end of the rule";

/// Why a rule was refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum RuleError {
    /// A word is not what the grammar expects at that position.
    #[error("word {position}: found `{found}`, expected {expected}")]
    Unexpected {
        /// The word's position, counted from 1.
        position: usize,
        /// The word, cut to 64 characters.
        found: String,
        /// The expected input.
        expected: &'static str,
    },
    /// The rule ends too early.
    #[error("the rule ends after word {position}, expected {expected}")]
    Incomplete {
        /// How many words there are.
        position: usize,
        /// The expected input.
        expected: &'static str,
    },
    /// A selector looks like a prefix but is not a valid one.
    #[error("word {position}: {source}")]
    Prefix {
        /// The word's position, counted from 1.
        position: usize,
        /// The cause.
        source: PrefixError,
    },
    /// A port or port range is malformed.
    #[error("word {position}: `{found}` is not a port or range; expected PORT or PORT-PORT from 1 to 65535, low first")]
    Port {
        /// The word's position, counted from 1.
        position: usize,
        /// The part that is wrong, cut to 64 characters.
        found: String,
    },
    /// Ports were given for a protocol that has none.
    #[error("word {position}: `{found}` takes no ports; ports go with tcp or udp, as in tcp/443")]
    NoPorts {
        /// The word's position, counted from 1.
        position: usize,
        /// The protocol.
        found: String,
    },
    /// More than [`MAX_PORT_RANGES`] port ranges.
    #[error("word {position}: {count} port ranges, at most {MAX_PORT_RANGES} are possible; split the rule")]
    TooManyPorts {
        /// The word's position, counted from 1.
        position: usize,
        /// How many were given.
        count: usize,
    },
    /// A rule about requests does not say where HTTP is spoken.
    #[error("word {position}: `http` needs the ports that speak it, as in tcp/8080")]
    HttpWithoutPort {
        /// The word's position, counted from 1.
        position: usize,
    },
    /// An option appears twice.
    #[error("word {position}: `{found}` is given twice")]
    Repeated {
        /// The word's position, counted from 1.
        position: usize,
        /// The option.
        found: &'static str,
    },
    /// The text is longer than [`MAX_RULE_BYTES`].
    #[error("the rule has {length} bytes, at most {MAX_RULE_BYTES} are possible")]
    TooLong {
        /// The length in bytes.
        length: usize,
    },
    /// Source and destination are of different families, so nothing could match.
    #[error("`from` and `to` are of different address families; no packet can match")]
    Families,
}

struct WordReader<'a> {
    rest: std::str::SplitAsciiWhitespace<'a>,
    position: usize,
}

impl<'a> WordReader<'a> {
    fn next(&mut self, expected: &'static str) -> Result<&'a str, RuleError> {
        let word = self.rest.next().ok_or(RuleError::Incomplete { position: self.position, expected })?;
        self.position += 1;
        Ok(word)
    }

    fn unexpected(&self, found: &str, expected: &'static str) -> RuleError {
        RuleError::Unexpected { position: self.position, found: excerpt(found), expected }
    }

    fn keyword(&mut self, keyword: &str, expected: &'static str) -> Result<(), RuleError> {
        let word = self.next(expected)?;
        if word == keyword { Ok(()) } else { Err(self.unexpected(word, expected)) }
    }
}

impl FromStr for FilterRule {
    type Err = RuleError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.len() > MAX_RULE_BYTES {
            return Err(RuleError::TooLong { length: text.len() });
        }
        let mut words = WordReader { rest: text.split_ascii_whitespace(), position: 0 };
        if words.rest.clone().next() == Some("published") {
            return published(&mut words);
        }
        let action = action(&mut words)?;
        let (protocol, ports) = traffic(&mut words)?;
        words.keyword("from", "from SELECTOR")?;
        let from = selector(&mut words)?;
        if let Selector::Domain(_) = from {
            return Err(words.unexpected(&from.to_string(), "another source; a domain can only follow `to`"));
        }
        words.keyword("to", "to SELECTOR")?;
        let to = selector(&mut words)?;
        let options = options(&mut words, protocol == RuleProtocol::TCP && !ports.is_empty())?;
        if matches!(to, Selector::Domain(_)) && options.http.is_some() {
            let expected = "no `http`, because requests to a domain do not go through a proxy";
            return Err(RuleError::Unexpected { position: 6, found: excerpt(&to.to_string()), expected });
        }
        if options.renew && (action != FilterAction::Allow || !matches!(to, Selector::Domain(_))) {
            return Err(words.unexpected("renew", "it only in a rule that allows a domain"));
        }
        if let (Selector::Prefix(a), Selector::Prefix(b)) = (&from, &to)
            && a.is_ipv4() != b.is_ipv4()
        {
            return Err(RuleError::Families);
        }
        Ok(Self { action, protocol, ports, from, to, options })
    }
}

/// The line `published closed`.
fn published(words: &mut WordReader<'_>) -> Result<FilterRule, RuleError> {
    words.keyword("published", "published")?;
    words.keyword("closed", "closed; without this line, published ports are open")?;
    if let Ok(word) = words.next("") {
        return Err(
            words.unexpected(word, "the end of the line; write `allow` rules for the ports that are to be open")
        );
    }
    Ok(FilterRule {
        action: FilterAction::Deny,
        protocol: RuleProtocol::Any,
        ports: Vec::new(),
        from: Selector::Any,
        to: Selector::Published,
        options: RuleOptions::default(),
    })
}

fn action(words: &mut WordReader<'_>) -> Result<FilterAction, RuleError> {
    const EXPECTED: &str = "allow, deny or reject";
    let word = words.next(EXPECTED)?;
    [FilterAction::Allow, FilterAction::Deny, FilterAction::Reject]
        .into_iter()
        .find(|action| action.name() == word)
        .ok_or_else(|| words.unexpected(word, EXPECTED))
}

fn traffic(words: &mut WordReader<'_>) -> Result<(RuleProtocol, Vec<PortRange>), RuleError> {
    let word = words.next(PROTOCOL)?;
    let (name, list) = word.split_once('/').map_or((word, None), |(name, list)| (name, Some(list)));
    let protocol = protocol(name).ok_or_else(|| words.unexpected(name, PROTOCOL))?;
    let Some(list) = list else { return Ok((protocol, Vec::new())) };
    let position = words.position;
    if !protocol.has_ports() {
        return Err(RuleError::NoPorts { position, found: excerpt(name) });
    }
    let count = list.split(',').count();
    if count > MAX_PORT_RANGES {
        return Err(RuleError::TooManyPorts { position, count });
    }
    let ports = list
        .split(',')
        .map(|part| range(part).ok_or_else(|| RuleError::Port { position, found: excerpt(part) }))
        .collect::<Result<_, _>>()?;
    Ok((protocol, ports))
}

fn protocol(name: &str) -> Option<RuleProtocol> {
    match name {
        "any" => Some(RuleProtocol::Any),
        "tcp" => Some(RuleProtocol::TCP),
        "udp" => Some(RuleProtocol::UDP),
        "icmp" => Some(RuleProtocol::ICMP),
        "icmpv6" => Some(RuleProtocol::ICMPV6),
        _ => number(name, 3)?.try_into().ok().map(RuleProtocol::Number),
    }
}

fn range(text: &str) -> Option<PortRange> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    PortRange::new(number(first, 5)?.try_into().ok()?, number(last, 5)?.try_into().ok()?)
}

/// A decimal number of at most `digits` digits: no sign, no spaces.
fn number(text: &str, digits: usize) -> Option<u32> {
    let valid = !text.is_empty() && text.len() <= digits && text.bytes().all(|b| b.is_ascii_digit());
    valid.then(|| text.parse().ok()).flatten()
}

fn selector(words: &mut WordReader<'_>) -> Result<Selector, RuleError> {
    let word = words.next(SELECTOR)?;
    if word == "any" {
        return Ok(Selector::Any);
    }
    if let Some(name) = word.strip_prefix("host:") {
        return named(words, name, "host:NAME with letters, digits, dot, dash and underscore").map(Selector::Host);
    }
    if let Some(name) = word.strip_prefix("net:") {
        return named(words, name, "net:NAME with letters, digits, dot, dash and underscore").map(Selector::Network);
    }
    if let Some(name) = word.strip_prefix("service:") {
        return named(words, name, "service:NAME with letters, digits, dot, dash and underscore")
            .map(Selector::Service);
    }
    if let Some(name) = word.strip_prefix("device:") {
        return named(words, name, "device:NAME with letters, digits, dot, dash and underscore").map(Selector::Device);
    }
    if let Some(pattern) = word.strip_prefix("domain:") {
        return domain::parse(pattern).map(Selector::Domain).ok_or_else(|| words.unexpected(word, DOMAIN));
    }
    if let Some(name) = word.strip_prefix("project:") {
        let (name, service) = name.split_once('/').map_or((name, None), |(name, service)| (name, Some(service)));
        return project::selector(name, service).ok_or_else(|| words.unexpected(word, PROJECT));
    }
    if let Some((key, value)) = word.split_once('=') {
        if !is_label(key) || !is_label(value) {
            return Err(words.unexpected(word, "label=value with letters, digits, dot, dash, underscore and slash"));
        }
        return Ok(Selector::Label { key: key.to_owned(), value: value.to_owned() });
    }
    if let Ok(address) = word.parse::<IpAddr>() {
        return Ok(Selector::Prefix(Prefix::host(address)));
    }
    if word.contains('/') {
        return word
            .parse()
            .map(Selector::Prefix)
            .map_err(|source| RuleError::Prefix { position: words.position, source });
    }
    Err(words.unexpected(word, SELECTOR))
}

fn named(words: &WordReader<'_>, name: &str, expected: &'static str) -> Result<String, RuleError> {
    if is_name(name) { Ok(name.to_owned()) } else { Err(words.unexpected(name, expected)) }
}

fn requests(words: &mut WordReader<'_>) -> Result<RequestMatcher, RuleError> {
    let word = words.next(EXPECTED_METHODS)?;
    let requests = RequestMatcher::with_methods(word).ok_or_else(|| words.unexpected(word, EXPECTED_METHODS))?;
    if !words.rest.clone().next().is_some_and(|word| word.contains('/')) {
        return Ok(requests);
    }
    let word = words.next(EXPECTED_PATHS)?;
    requests.with_paths(word).ok_or_else(|| words.unexpected(word, EXPECTED_PATHS))
}

fn options(words: &mut WordReader<'_>, has_tcp_ports: bool) -> Result<RuleOptions, RuleError> {
    let mut options = RuleOptions::default();
    while let Some(word) = words.rest.next() {
        words.position += 1;
        let position = words.position;
        let (flag, found) = match word {
            _ if options.renew => return Err(words.unexpected(word, "the end of the rule, because `renew` comes last")),
            "renew" => (&mut options.renew, "renew"),
            "log" => (&mut options.log, "log"),
            "count" => (&mut options.count, "count"),
            "audit" => (&mut options.audit, "audit"),
            "http" if !has_tcp_ports => return Err(RuleError::HttpWithoutPort { position }),
            "http" => {
                if options.http.replace(Box::new(requests(words)?)).is_some() {
                    return Err(RuleError::Repeated { position, found: "http" });
                }
                continue;
            }
            "name" => {
                const EXPECTED: &str = "a name with letters, digits, dot, dash and underscore";
                let name = words.next(EXPECTED)?;
                let name = named(words, name, EXPECTED)?;
                if options.name.replace(name).is_some() {
                    return Err(RuleError::Repeated { position, found: "name" });
                }
                continue;
            }
            _ => return Err(words.unexpected(word, OPTION)),
        };
        if std::mem::replace(flag, true) {
            return Err(RuleError::Repeated { position, found });
        }
    }
    Ok(options)
}
