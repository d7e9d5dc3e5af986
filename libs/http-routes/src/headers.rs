//! Reads lists in headers, and removes headers without reordering the others.

use std::collections::BTreeSet;

use http::header::{self, Entry, HeaderMap, HeaderName};

/// The elements of a header that is a list.
pub fn tokens(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim).filter(|token| !token.is_empty())
}

/// Whether such a list has an element, in any case.
#[must_use]
pub fn has_token(headers: &HeaderMap, name: HeaderName, token: &str) -> bool {
    tokens(headers, name).any(|listed| listed.eq_ignore_ascii_case(token))
}

/// Removes the chosen headers, and keeps the others in their order.
pub fn remove_where(headers: &mut HeaderMap, is_removed: impl Fn(&HeaderName) -> bool) {
    let Some(first) = headers.keys().position(&is_removed) else { return };

    // `HeaderMap::remove` moves the last header into the gap, which is harmless only among the last two.
    if first + 2 >= headers.keys_len() {
        while let Some(name) = headers.keys().skip(first).find(|name| is_removed(name)).cloned() {
            headers.remove(name);
        }
        return;
    }

    let all = std::mem::replace(headers, HeaderMap::with_capacity(headers.capacity()));
    let mut current = None;
    for (name, value) in all {
        match name {
            Some(name) if is_removed(&name) => current = None,
            Some(name) => {
                current = match headers.entry(name) {
                    Entry::Vacant(entry) => Some(entry.insert_entry(value)),
                    Entry::Occupied(_) => None,
                };
            }
            // A further line of the same header.
            None => {
                if let Some(entry) = &mut current {
                    entry.append(value);
                }
            }
        }
    }
}

/// Removes the headers that concern one connection only, and those that `Connection` names (RFC 9110, section 7.6.1).
pub fn remove_connection_headers(headers: &mut HeaderMap) {
    remove_connection_headers_except(headers, &[]);
}

pub(crate) fn remove_connection_headers_except(headers: &mut HeaderMap, kept: &[HeaderName]) {
    // Nearly every response has this line, or none.
    if headers.get_all(header::CONNECTION).iter().all(|line| line == "keep-alive") {
        return remove_where(headers, |name| is_about_connection(name) && !kept.contains(name));
    }

    let mut named = BTreeSet::new();
    for token in tokens(headers, header::CONNECTION) {
        if !token.eq_ignore_ascii_case("keep-alive") && headers.contains_key(token) {
            named.insert(token.to_ascii_lowercase());
        }
    }

    remove_where(headers, |name| (is_about_connection(name) || named.contains(name.as_str())) && !kept.contains(name));
}

pub(crate) fn is_about_connection(name: &HeaderName) -> bool {
    matches!(name.as_str(), "connection" | "te" | "transfer-encoding" | "upgrade" | "keep-alive" | "proxy-connection")
}

/// Whether a header belongs to the login at a forward proxy.
pub(crate) fn is_proxy_login(name: &HeaderName) -> bool {
    matches!(name.as_str(), "proxy-authorization" | "proxy-authenticate" | "proxy-authentication-info")
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn removal_keeps_the_order_of_the_rest(names in proptest::collection::vec("[a-f]", 0..8)) {
            let mut headers = HeaderMap::new();
            for (number, name) in names.iter().enumerate() {
                headers.append(name.parse::<HeaderName>().unwrap(), number.into());
            }
            let before = headers.clone();

            remove_where(&mut headers, |name| name.as_str() < "c");
            prop_assert!(headers.iter().eq(before.iter().filter(|(name, _)| name.as_str() >= "c")));
        }
    }
}
