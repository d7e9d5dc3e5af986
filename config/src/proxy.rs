//! The address of an HTTP proxy. Its password is never shown.

use std::fmt;
use std::str::FromStr;

/// An HTTP proxy that takes CONNECT requests (RFC 9110, section 9.3.6).
#[derive(Clone, PartialEq, Eq)]
pub struct HttpProxy {
    /// Its name or address, and its port, as in `proxy.example.com:3128`.
    pub authority: String,
    /// `USER:PASSWORD` as it was written.
    credentials: Option<String>,
}

/// Why a text is not the address of a proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ProxyError {
    /// It has another scheme.
    #[error("only http:// proxies are supported")]
    Scheme,
    /// Its host or port is not valid.
    #[error("it is not of the form http://[USER:PASSWORD@]HOST[:PORT]")]
    Form,
}

impl HttpProxy {
    /// The proxy that `HTTPS_PROXY` or `https_proxy` names. A value of another kind is meant for other programs.
    #[must_use]
    pub fn from_environment() -> Option<Self> {
        ["HTTPS_PROXY", "https_proxy"].into_iter().find_map(|name| std::env::var(name).ok()?.parse().ok())
    }

    /// The status code in the head of a proxy's answer, if that is HTTP.
    #[must_use]
    pub fn status_of(head: &[u8]) -> Option<u16> {
        str::from_utf8(head.strip_prefix(b"HTTP/1.")?.get(2..5)?).ok()?.parse().ok()
    }

    /// The whole URL, with the password.
    #[must_use]
    pub fn reveal(&self) -> String {
        let credentials = self.credentials.as_ref().map(|it| format!("{it}@")).unwrap_or_default();
        format!("http://{credentials}{}", self.authority)
    }

    /// `USER:PASSWORD` with its percent escapes decoded.
    #[must_use]
    pub fn credentials(&self) -> Option<Vec<u8>> {
        let mut parts = self.credentials.as_ref()?.split('%');
        let mut bytes = parts.next()?.as_bytes().to_vec();
        for part in parts {
            match part.split_at_checked(2).and_then(|(hex, rest)| Some((u8::from_str_radix(hex, 16).ok()?, rest))) {
                Some((byte, rest)) => bytes.extend([&[byte], rest.as_bytes()].concat()),
                None => bytes.extend([b"%", part.as_bytes()].concat()),
            }
        }
        bytes.extend((!bytes.contains(&b':')).then_some(b':'));
        Some(bytes)
    }
}

impl FromStr for HttpProxy {
    type Err = ProxyError;

    fn from_str(text: &str) -> Result<Self, ProxyError> {
        let rest = match text.trim().split_once("://") {
            Some((scheme, _)) if !scheme.eq_ignore_ascii_case("http") => return Err(ProxyError::Scheme),
            Some((_, rest)) => rest,
            None => text.trim(),
        };
        let (credentials, rest) = rest.rsplit_once('@').map_or((None, rest), |(who, rest)| (Some(who), rest));
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let (host, port) = rest.rsplit_once(':').filter(|_| !rest.ends_with(']')).unwrap_or((rest, "80"));
        let is_host = match host.strip_prefix('[').and_then(|host| host.strip_suffix(']')) {
            Some(address) => address.parse::<std::net::Ipv6Addr>().is_ok(),
            None => !host.is_empty() && host.chars().all(|c| c.is_ascii_alphanumeric() || "-._".contains(c)),
        };
        let port = port.parse::<u16>().ok().filter(|port| is_host && *port != 0).ok_or(ProxyError::Form)?;
        Ok(Self { authority: format!("{host}:{port}"), credentials: credentials.map(str::to_owned) })
    }
}

impl fmt::Display for HttpProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "http://{}{}", if self.credentials.is_some() { "***@" } else { "" }, self.authority)
    }
}

impl fmt::Debug for HttpProxy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn usual_forms_are_read_and_the_password_is_not_shown() {
        for (text, shown) in [
            ("proxy:3128", "http://proxy:3128"),
            ("HTTP://proxy.example.com/", "http://proxy.example.com:80"),
            ("http://[2001:db8::1]", "http://[2001:db8::1]:80"),
            ("http://ann:p%40ss%zz@192.0.2.1:8080/", "http://***@192.0.2.1:8080"),
        ] {
            let proxy: HttpProxy = text.parse().unwrap();
            assert_eq!((format!("{proxy:?}").as_str(), proxy.reveal().parse()), (shown, Ok(proxy)));
        }
        let proxy: HttpProxy = "ann:p%40ss%zz@proxy".parse().unwrap();
        assert_eq!(proxy.credentials().unwrap(), b"ann:p@ss%zz");
        assert_eq!("socks5://proxy:1080".parse::<HttpProxy>(), Err(ProxyError::Scheme));
        for text in ["", "http://", "proxy:0", "proxy:port", "a b:80", "proxy/path", "proxy\r\nX: y:80"] {
            assert_eq!(text.parse::<HttpProxy>(), Err(ProxyError::Form), "{text}");
        }
    }
}
