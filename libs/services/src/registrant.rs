//! Works out which address the *registrant*, the sender of a service registration, means.
//!
//! Clients of Consul and Eureka describe themselves by whatever they find: a host name, a loopback address, or nothing. Others
//! cannot use these, so they stand for the registrant's own address on the overlay. Any other address is returned as it is;
//! whether the registrant may use it is decided afterwards.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

/// The longest host name (RFC 1035 section 2.3.4).
const MAX_NAME_BYTES: usize = 253;

/// The host's own identity, and its name lookups.
pub trait LocalMachine {
    /// Its own addresses on the overlay.
    fn overlay(&self) -> &[IpAddr];
    /// Its own names.
    fn names(&self) -> &[String];
    /// Whether an address is on one of its interfaces.
    fn has(&self, address: IpAddr) -> bool;
    /// The addresses of a name; empty if it is unknown. `None`: the resolver timed out.
    fn resolve(&self, name: &str) -> Option<Vec<IpAddr>>;
}

/// The sender of a registration.
#[derive(Clone, Copy)]
pub enum Registrant<'a> {
    /// A program of the host.
    Host(&'a dyn LocalMachine),
    /// The container at this address. It registers only itself, so no name is looked up for it.
    Container(IpAddr),
}

impl std::fmt::Debug for Registrant<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Host(machine) => f.debug_tuple("Host").field(&machine.names()).finish(),
            Self::Container(address) => f.debug_tuple("Container").field(address).finish(),
        }
    }
}

impl Registrant<'_> {
    /// The address of an instance that was registered at `written`: an address, a name, or nothing.
    ///
    /// # Errors
    /// With the reason, when it is neither, or a name that is unknown.
    pub(crate) fn address(self, written: &str) -> Result<IpAddr, String> {
        let literal = if written.is_empty() { None } else { literal(written)? };
        let machine = match self {
            Self::Container(own) => {
                return Ok(literal.filter(|address| !is_private_to_sender(*address)).unwrap_or(own));
            }
            Self::Host(machine) => machine,
        };
        let found = match literal {
            None if !written.is_empty() => look_up(machine, written)?,
            _ => literal,
        };
        match found {
            Some(address) if !is_private_to_sender(address) => Ok(address),
            _ => {
                let own = machine.overlay();
                let same_family = own.iter().find(|own| found.is_some_and(|found| found.is_ipv4() == own.is_ipv4()));
                same_family.or(own.first()).copied().ok_or_else(|| "this host has no address on the overlay".to_owned())
            }
        }
    }

    /// Where a TCP check of `HOST:PORT` connects to. `instance` is the instance's address as it was written.
    ///
    /// # Errors
    /// As [`Self::address`], and when there is no port.
    pub(crate) fn socket(self, written: &str, instance: &str) -> Result<SocketAddr, String> {
        let parts = written.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let (host, port) = parts.ok_or_else(|| format!("`{}` is not a host with a port", quote_input(written)))?;
        let host = if host.is_empty() { "localhost" } else { host };
        let address = match (self.substitute_address(host, instance), literal(host)?, self) {
            (Some(address), ..) | (None, Some(address), _) => address,
            (None, None, Self::Host(machine)) => look_up(machine, host)?.unwrap_or(Ipv4Addr::LOCALHOST.into()),
            (None, None, Self::Container(own)) => return Err(format!("write the container's own address, {own}")),
        };
        Ok(SocketAddr::new(address, port))
    }

    /// The URL of an HTTP check. Its host is replaced by an address if it would not reach the registrant from here.
    pub(crate) fn url(self, written: String, instance: &str) -> String {
        let Some((scheme, host, rest)) = split_url(&written) else { return written };
        match self.substitute_address(host, instance) {
            Some(address) => format!("{scheme}{}{rest}", url_host(address)),
            None => written,
        }
    }

    /// The address to check when `host` refers to the registrant but would not reach it from here.
    fn substitute_address(self, host: &str, instance: &str) -> Option<IpAddr> {
        let literal = literal(host).ok()?;
        match self {
            Self::Container(own) => {
                let is_own_name = || host == "localhost" || host.eq_ignore_ascii_case(instance);
                literal.map_or_else(is_own_name, is_private_to_sender).then_some(own)
            }
            Self::Host(machine) => {
                let is_unknown = || machine.resolve(host).map_or(is_own(machine, host), |found| found.is_empty());
                (literal.is_none() && shares_first_label(machine, host) && is_unknown())
                    .then(|| self.address("").ok())
                    .flatten()
            }
        }
    }
}

/// A URL as its scheme with `://`, its host, and the rest from the port on.
#[must_use]
pub fn split_url(url: &str) -> Option<(&str, &str, &str)> {
    let (scheme, rest) = url.split_at(url.find("://")? + 3);
    let end =
        if rest.starts_with('[') { rest.find(']')? + 1 } else { rest.find([':', '/', '?', '#']).unwrap_or(rest.len()) };
    let (host, rest) = rest.split_at(end);
    Some((scheme, host, rest))
}

/// An address as the host of a URL (RFC 3986 section 3.2.2).
#[must_use]
pub fn url_host(address: IpAddr) -> String {
    if address.is_ipv4() { address.to_string() } else { format!("[{address}]") }
}

/// Whether an address is meaningful only on the sender or on its link.
fn is_private_to_sender(address: IpAddr) -> bool {
    let is_of_link = matches!(address, IpAddr::V6(address) if address.is_unicast_link_local());
    address.is_loopback() || address.is_unspecified() || is_of_link
}

/// The address that a text spells; `None` for a host name.
fn literal(text: &str) -> Result<Option<IpAddr>, String> {
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    // Java appends the interface to an IPv6 address.
    let bare = bare.split_once('%').map_or(bare, |(address, _)| address);
    if let Ok(address) = bare.parse::<IpAddr>() {
        return Ok(Some(address.to_canonical()));
    }
    let is_name = text.len() <= MAX_NAME_BYTES
        && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte))
        // A mistyped address is not a name. One label of digits can be the id of a container.
        && (text.bytes().any(|byte| byte.is_ascii_alphabetic()) || !text.contains('.'));
    if is_name { Ok(None) } else { Err(format!("`{}` is neither an IP address nor a host name", quote_input(text))) }
}

/// Resolves a name, preferring this host's addresses. `None` if it names this host but resolves to none of them.
fn look_up(machine: &dyn LocalMachine, name: &str) -> Result<Option<IpAddr>, String> {
    if name.eq_ignore_ascii_case("localhost") {
        return Ok(None);
    }
    let is_own = is_own(machine, name);
    // Without an answer, a name that only begins like this host's may well be another machine's.
    let mut found = machine.resolve(name).or(is_own.then(Vec::new)).ok_or_else(|| {
        format!("the look-up of `{}` timed out: try again, or write an IP address", quote_input(name))
    })?;
    found.sort_by_key(|address| (is_private_to_sender(*address), address.is_ipv6()));
    if let Some(own) = found.iter().find(|address| machine.has(**address)) {
        return Ok(Some(*own));
    }
    // In a cloud the host's name may lead to a public address that is on none of its interfaces.
    match found.first() {
        Some(address) if !is_own => Ok(Some(*address)),
        _ if shares_first_label(machine, name) => Ok(None),
        _ => Err(format!(
            "this host finds no address for `{}`: correct the name, or write an IP address",
            quote_input(name)
        )),
    }
}

/// Whether a name is one of the host's.
fn is_own(machine: &dyn LocalMachine, name: &str) -> bool {
    machine.names().iter().any(|own| own.eq_ignore_ascii_case(name.trim_end_matches('.')))
}

/// Whether a name begins with the same label as one of the host's.
fn shares_first_label(machine: &dyn LocalMachine, name: &str) -> bool {
    let first = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    machine.names().iter().any(|own| first(own) == first(name))
}

/// Outside input as an error message quotes it.
pub(crate) fn quote_input(text: &str) -> String {
    text.chars().take(64).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    /// The host `h1` at 192.0.2.1.
    pub(crate) struct H1([IpAddr; 2], [String; 2]);

    impl H1 {
        pub(crate) fn new() -> Self {
            Self(["10.42.1.1", "fd42::1"].map(|it| it.parse().unwrap()), ["h1", "cloud"].map(str::to_owned))
        }
    }

    impl LocalMachine for H1 {
        fn overlay(&self) -> &[IpAddr] {
            &self.0
        }

        fn names(&self) -> &[String] {
            &self.1
        }

        fn has(&self, address: IpAddr) -> bool {
            address.is_loopback() || address == IpAddr::from([192, 0, 2, 1])
        }

        fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
            let found: &[&str] = match name {
                "h1.slow.example" | "h1." => return None,
                "h1" => &["127.0.1.1"],
                "alias.example" => &["192.0.2.9", "127.0.1.1", "192.0.2.1"],
                "cloud" | "h1.other.example" => &["198.51.100.7"],
                _ => &[],
            };
            Some(found.iter().map(|address| address.parse().unwrap()).collect())
        }
    }

    #[test]
    fn host_means_itself_by_loopback_and_by_its_names() {
        let h1 = H1::new();
        for (written, expected) in [
            ("", "10.42.1.1"),
            ("127.0.0.1", "10.42.1.1"),
            ("::ffff:127.0.0.1", "10.42.1.1"),
            ("0.0.0.0", "10.42.1.1"),
            ("::1", "fd42::1"),
            ("fe80::1%eth0", "fd42::1"),
            ("localhost", "10.42.1.1"),
            ("h1", "10.42.1.1"),
            ("H1.example", "10.42.1.1"),
            ("cloud", "10.42.1.1"),
            ("192.0.2.1", "192.0.2.1"),
            ("alias.example", "192.0.2.1"),
            ("h1.other.example", "198.51.100.7"),
        ] {
            assert_eq!(Registrant::Host(&h1).address(written), Ok(expected.parse().unwrap()), "{written}");
        }
        for wrong in ["h2.example", "10.42.1.256", "a b", "h1\0", "[h1]", &"a".repeat(254)] {
            assert!(Registrant::Host(&h1).address(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn checks_of_the_host_stay_as_written_unless_its_name_is_unknown() {
        let h1 = H1::new();
        let host = Registrant::Host(&h1);
        for (written, expected) in [
            ("localhost:80", "127.0.0.1:80"),
            (":80", "127.0.0.1:80"),
            ("[::1]:80", "[::1]:80"),
            ("alias.example:80", "192.0.2.1:80"),
            ("h1.example:80", "10.42.1.1:80"),
        ] {
            assert_eq!(host.socket(written, ""), Ok(expected.parse().unwrap()), "{written}");
        }
        assert_eq!(host.url("http://h1.example:80/up".into(), ""), "http://10.42.1.1:80/up");
        assert_eq!(host.url("http://h1:80/up".into(), ""), "http://h1:80/up");
    }

    #[test]
    fn container_means_itself_and_other_addresses_are_not_disguised() {
        let own: IpAddr = "fd42::7".parse().unwrap();
        let container = Registrant::Container(own);
        for written in ["", "127.0.0.1", "3f2a9c1b7d4e", "web.example"] {
            assert_eq!(container.address(written), Ok(own), "{written}");
        }
        assert_eq!(container.address("10.42.1.1"), Ok([10, 42, 1, 1].into()));
        assert_eq!(container.url("http://web:80/up".into(), "web"), "http://[fd42::7]:80/up");
        assert_eq!(container.url("http://db/".into(), "web"), "http://db/");
        assert_eq!(container.socket("127.0.0.1:80", ""), Ok((own, 80).into()));
        assert!(container.socket("db:80", "web").is_err());
    }

    #[test]
    fn name_that_timed_out_is_not_taken_for_the_host_unless_it_is_exactly_its_own() {
        let h1 = H1::new();
        let host = Registrant::Host(&h1);
        assert!(host.address("h1.slow.example").unwrap_err().contains("timed out"));
        assert!(host.socket("h1.slow.example:80", "").is_err());
        assert_eq!(host.url("http://h1.slow.example/".into(), ""), "http://h1.slow.example/");
        assert_eq!(host.address("h1."), Ok([10, 42, 1, 1].into()));
        assert_eq!(host.url("http://h1./".into(), ""), "http://10.42.1.1/");
    }
}
