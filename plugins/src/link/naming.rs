//! Validates the ids and names that an engine chooses for a link, and derives endpoint names from them.

use std::hash::Hasher as _;

use siphasher::sip128::{Hasher128 as _, SipHasher13};

use super::{LinkError, LinkErrorKind};

/// How much of a container id a person sees in `endpoint list`.
const SHOWN_ID_CHARS: usize = 24;
/// The longest interface name the kernel takes, in bytes.
const IFNAME_MAX: usize = 15;
/// The longest id taken, in bytes.
pub(crate) const ID_MAX: usize = 1024;

/// The name of an endpoint. It is stable across calls and unique to the attachment.
pub(crate) fn endpoint(network: &str, container: &str, interface: &str) -> String {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    for part in [network, container, interface] {
        hasher.write(part.as_bytes());
        hasher.write_u8(0);
    }
    format!("{}{interface}-{:032x}", start(container), hasher.finish128().as_u128())
}

/// The prefix shared by the names of all of a container's endpoints.
pub(crate) fn start(container: &str) -> String {
    container.chars().take(SHOWN_ID_CHARS).chain(['-']).collect()
}

/// Refuses what CNI forbids in ids and names, path characters above all.
pub(crate) fn check_id(what: &str, id: &str) -> Result<(), LinkError> {
    let rest = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-');
    let fine = id.len() <= ID_MAX && id.starts_with(|c: char| c.is_ascii_alphanumeric()) && id.chars().all(rest);
    if fine {
        return Ok(());
    }
    let why = format!(
        "it must start with a letter or digit, contain only letters, digits, `_`, `.` and `-`, and have at most {ID_MAX} bytes"
    );
    let shown: String = id.chars().take(64).collect();
    Err(LinkError::new(LinkErrorKind::Request, format!("{what} {shown:?} is invalid"), why))
}

/// Refuses what cannot name an interface, or could be misread in a command.
pub(crate) fn check_interface(what: &str, name: &str) -> Result<(), LinkError> {
    let wrong = match name {
        "" => "it is not set",
        "." | ".." | "lo" | "all" | "default" => "it is a reserved name",
        _ if name.len() > IFNAME_MAX => "the kernel takes 15 bytes at most",
        _ if name.starts_with('-') => "it starts with `-`",
        _ if !name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '_' | '.' | '-')) => {
            "it has characters other than letters, digits, `-`, `_` and `.`"
        }
        _ => return Ok(()),
    };
    let shown: String = name.chars().take(64).collect();
    Err(LinkError::new(LinkErrorKind::Request, format!("{what} {shown:?} is invalid"), wrong))
}

/// Parses a unicast hardware address and returns it in lower case.
pub(crate) fn mac(text: &str) -> Result<String, LinkError> {
    let octets: Vec<u8> = text
        .split([':', '-'])
        .filter(|part| part.len() == 2)
        .filter_map(|part| u8::from_str_radix(part, 16).ok())
        .collect();
    let why = match octets.as_slice() {
        [first, ..] if octets.len() == 6 && text.len() == 17 => {
            if first & 1 == 0 && octets.iter().any(|octet| *octet != 0) {
                return Ok(octets.iter().map(|octet| format!("{octet:02x}")).collect::<Vec<_>>().join(":"));
            }
            "it must be a unicast address (lowest bit of the first octet 0) and not all zeros"
        }
        _ => "it must be written as 02:00:00:00:00:01",
    };
    let shown: String = text.chars().take(64).collect();
    Err(LinkError::new(LinkErrorKind::Request, format!("{shown:?} is not a hardware address"), why))
}

#[cfg(test)]
mod tests {
    use overlay_control::api::cni_container;

    use super::*;

    #[test]
    fn names_are_stable_and_differ_in_each_part() {
        let name = endpoint("overlay", "abc", "eth0");
        assert_eq!(name, endpoint("overlay", "abc", "eth0"));
        assert!(name.starts_with("abc-eth0-"));
        assert_eq!(cni_container(&endpoint("overlay", "a-b", "e-0"), "e-0"), Some("a-b"));
        assert_eq!(cni_container("web-eth0-1", "eth0"), None);
        for other in [("overlay2", "abc", "eth0"), ("overlay", "abcd", "eth0"), ("overlay", "abc", "eth1")] {
            assert_ne!(name, endpoint(other.0, other.1, other.2));
        }
        // Parts that read the same when joined still give different names.
        assert_ne!(endpoint("a", "b-c", "d"), endpoint("a", "b", "c-d"));
        assert!(endpoint(&"n".repeat(500), &"c".repeat(500), "fifteen-bytes-x").len() <= 128);
    }
}
