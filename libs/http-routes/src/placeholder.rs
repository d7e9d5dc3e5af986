//! Reads a definition out of the placeholder in which 0.6.0's daemon sends it, and in which a proxy may have saved it.

use overlay_wire::gossip::sites::SitesEntryKind;
use serde::de::IgnoredAny;
use serde_json::Deserializer;

/// Returns the definition that a placeholder carries.
#[must_use]
pub fn original(subject: SitesEntryKind, text: &str) -> Option<&str> {
    let rest = text.strip_prefix(&format!(r#"{{"{}":"#, carrier_key(subject)?))?;
    if !rest.starts_with('{') {
        return None;
    }

    let mut values = Deserializer::from_str(rest).into_iter::<IgnoredAny>();
    values.next()?.ok()?;
    rest.get(..values.byte_offset())
}

/// Returns the key under which a placeholder carries its definition. Its real value is never a table.
#[must_use]
pub(crate) fn carrier_key(subject: SitesEntryKind) -> Option<&'static str> {
    match subject {
        SitesEntryKind::Site | SitesEntryKind::Delegation | SitesEntryKind::Service => Some("rule"),
        SitesEntryKind::Proxy => Some("hosts"),
        _ => None,
    }
}
