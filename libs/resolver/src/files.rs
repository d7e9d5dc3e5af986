//! The formats of hosts(5) and resolv.conf(5), with the defaults and limits of the GNU C library.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

const PORT: u16 = 53;
/// Further `nameserver` lines are ignored.
const MAX_SERVERS: usize = 3;

/// The contents of `/etc/resolv.conf`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ResolverSettings {
    /// Never empty.
    pub(crate) servers: Vec<SocketAddr>,
    /// The domains that are appended to a name.
    pub(crate) search: Vec<String>,
    /// The number of dots from which a name is first tried without a search domain.
    pub(crate) ndots: usize,
    /// How long one server may take for one query.
    pub(crate) timeout: Duration,
    /// How often each server is asked.
    pub(crate) attempts: usize,
}

impl ResolverSettings {
    /// Reads the file's text. Without a search list, the domain in `own_name` is searched.
    pub(crate) fn parse(text: &str, own_name: &str) -> Self {
        let search = own_name.split_once('.').map(|(_, domain)| domain.to_owned()).into_iter().collect();
        let mut settings = Self { servers: Vec::new(), search, ndots: 1, timeout: Duration::from_secs(5), attempts: 2 };
        for line in text.lines() {
            let mut fields = line.split(['#', ';']).next().unwrap_or_default().split_ascii_whitespace();
            match fields.next() {
                Some("nameserver") => settings.servers.extend(fields.next().and_then(|field| literal(field, PORT))),
                Some("search" | "domain") => settings.search = fields.map(str::to_owned).collect(),
                Some("options") => fields.for_each(|option| settings.set(option)),
                _ => {}
            }
        }
        settings.servers.truncate(MAX_SERVERS);
        if settings.servers.is_empty() {
            settings.servers.push((Ipv4Addr::LOCALHOST, PORT).into());
        }
        settings
    }

    fn set(&mut self, option: &str) {
        match option.split_once(':').map(|(name, value)| (name, value.parse::<u16>())) {
            Some(("ndots", Ok(dots))) => self.ndots = dots.min(15).into(),
            Some(("timeout", Ok(seconds))) => self.timeout = Duration::from_secs(seconds.clamp(1, 30).into()),
            Some(("attempts", Ok(attempts))) => self.attempts = attempts.clamp(1, 5).into(),
            _ => {}
        }
    }

    /// The full names that `name` may stand for, in the order in which they are tried.
    pub(crate) fn candidates(&self, name: &str) -> Vec<String> {
        if let Some(absolute) = name.strip_suffix('.') {
            return vec![absolute.to_owned()];
        }
        let domains = self.search.iter().map(|domain| domain.trim_matches('.')).filter(|domain| !domain.is_empty());
        let mut names: Vec<String> = domains.map(|domain| format!("{name}.{domain}")).collect();
        let place = if name.matches('.').count() >= self.ndots { 0 } else { names.len() };
        names.insert(place, name.to_owned());
        names
    }
}

/// The addresses that the text of `/etc/hosts` gives a name.
pub(crate) fn in_hosts(text: &str, name: &str) -> Vec<IpAddr> {
    let address = |line: &str| {
        let mut fields = line.split('#').next()?.split_ascii_whitespace();
        let address = fields.next()?.parse().ok()?;
        fields.any(|field| field.eq_ignore_ascii_case(name)).then_some(address)
    };
    text.lines().filter_map(address).collect()
}

/// Reads an address, which may have a zone as in `fe80::1%eth0` (RFC 4007, section 11).
pub(crate) fn literal(text: &str, port: u16) -> Option<SocketAddr> {
    let Some((address, _)) = text.split_once('%') else { return Some(SocketAddr::new(text.parse().ok()?, port)) };
    address.parse::<Ipv6Addr>().ok()?;
    // For an address the C library only looks up the interface, and loads no module.
    (text, port).to_socket_addrs().ok()?.next()
}
