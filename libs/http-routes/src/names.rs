//! The names of sites: exact ones, wildcards such as `*.example.com`, and `*` for all others.
//!
//! A wildcard site covers any number of labels, as in the Gateway API. A wildcard in a certificate covers one (RFC 9525, section 6.3).

use std::collections::BTreeMap;

use crate::values::{ValidationError, quoted};

/// The longest name (RFC 1035, section 2.3.4).
pub const MAX_NAME_BYTES: usize = 253;

/// Whether a text is a host name in lower case, and not an address.
#[must_use]
pub fn is_host_name(text: &str) -> bool {
    let is_label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    let is_numeric = text.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
    text.len() <= MAX_NAME_BYTES && text.split('.').all(is_label) && !is_numeric
}

/// The name of a site in the form in which it is stored.
///
/// # Errors
/// When it is no such name.
pub fn site_name(text: &str) -> Result<String, ValidationError> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    if name == "*" || is_host_name(name.strip_prefix("*.").unwrap_or(&name)) {
        return Ok(name);
    }
    let how = if name.is_ascii() {
        "write it as shop.example.com or *.example.com, without a scheme, port or path"
    } else {
        "write an international name in its ASCII form, which begins with xn--"
    };
    Err(ValidationError::new("", format!("{} is not the name of a site: {how}", quoted(text))))
}

/// The names in a certificate that would cover a host, the better first.
pub fn certificate_names(host: &str) -> impl Iterator<Item = String> {
    std::iter::once(host.to_owned()).chain(host.split_once('.').map(|(_, parent)| format!("*.{parent}")))
}

/// Whether a name in a certificate covers a host.
#[must_use]
pub fn covers(name: &str, host: &str) -> bool {
    name == host || name.strip_prefix("*.").is_some_and(|parent| host.split_once('.').is_some_and(|it| it.1 == parent))
}

/// Whether a name lies below a domain.
#[must_use]
pub fn is_below(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|start| start.ends_with('.'))
}

/// Values by the name of a site.
#[derive(Debug)]
pub struct HostNameMap<T> {
    exact: BTreeMap<Box<str>, T>,
    /// By the part after `*`.
    wildcards: BTreeMap<Box<str>, T>,
}

impl<T> Default for HostNameMap<T> {
    fn default() -> Self {
        Self { exact: BTreeMap::new(), wildcards: BTreeMap::new() }
    }
}

impl<T> HostNameMap<T> {
    /// Adds a value, or replaces it.
    pub fn insert(&mut self, name: &str, value: T) {
        match name.strip_prefix('*') {
            Some(suffix) => self.wildcards.insert(suffix.into(), value),
            None => self.exact.insert(name.into(), value),
        };
    }

    /// The value with this very name.
    #[must_use]
    pub fn get(&self, name: &str) -> Option<&T> {
        name.strip_prefix('*').map_or_else(|| self.exact.get(name), |suffix| self.wildcards.get(suffix))
    }

    /// The value with the most specific name that covers a host.
    #[must_use]
    pub fn find(&self, host: &str) -> Option<&T> {
        self.covering(host).next()
    }

    /// The values whose names cover a host, the most specific first.
    pub fn covering<'a>(&'a self, host: &str) -> impl Iterator<Item = &'a T> {
        let suffixes = host.match_indices('.').map(move |(at, _)| &host[at..]).chain([""]);
        self.exact.get(host).into_iter().chain(suffixes.filter_map(|suffix| self.wildcards.get(suffix)))
    }

    /// All names, each with its value.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (String, &T)> {
        let exact = self.exact.iter().map(|(name, value)| (name.to_string(), value));
        exact.chain(self.wildcards.iter().map(|(suffix, value)| (format!("*{suffix}"), value)))
    }

    /// All values.
    pub fn values(&self) -> impl Iterator<Item = &T> {
        self.exact.values().chain(self.wildcards.values())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn most_specific_name_wins() {
        let mut names = HostNameMap::default();
        ["a.example.com", "*.example.com", "*.b.example.com"].into_iter().for_each(|name| names.insert(name, name));
        let found = ["a.example.com", "x.a.example.com", "x.b.example.com", "example.com", "xexample.com"];
        let expected = [Some("a.example.com"), Some("*.example.com"), Some("*.b.example.com"), None, None];
        assert_eq!(found.map(|host| names.find(host).copied()), expected);
        names.insert("*", "*");
        assert_eq!(names.find("192.0.2.1"), Some(&"*"));
    }

    #[test]
    fn name_is_stored_in_lower_case_and_odd_ones_are_refused() {
        assert_eq!(site_name("Shop.Example.com.").unwrap(), "shop.example.com");
        for bad in ["", "https://a.com", "a.com:443", "a..com", "a.*.com", "192.0.2.1", "bücher.de", "../x", "-a.com"]
        {
            assert!(site_name(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn wildcard_certificate_covers_one_label() {
        assert!(covers("*.a.com", "x.a.com") && !covers("*.a.com", "y.x.a.com") && !covers("*.a.com", "a.com"));
    }
}
