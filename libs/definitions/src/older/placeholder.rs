//! Placeholders for the definitions that a host or a proxy of 0.3.0 cannot read.
//!
//! That release keeps the previous version of such a definition, which may lack an access restriction. So it gets a *placeholder*:
//! a substitute that uses only keys it knows, and carries the original along if that fits. The placeholder of
//! a site is [closed](overlay_routes::closed): it refuses all requests.

mod known_keys;

use overlay_routes::closed::closed_table;
use overlay_routes::placeholder::carrier_key;
pub(super) use overlay_routes::placeholder::original;
use overlay_routes::site;
use overlay_wire::gossip::sites::{MAX_TEXT_BYTES, SitesEntryKind};
use serde_json::json;

/// Returns the first key that keeps 0.3.0 from serving a definition.
pub(crate) fn newer_key(subject: SitesEntryKind, name: &str, text: &str) -> Option<String> {
    let mut table = site::table(text).ok()?;
    match subject {
        SitesEntryKind::Site | SitesEntryKind::Delegation | SitesEntryKind::Service => {
            known_keys::reduce_site(&mut table);
            known_keys::first_newer(subject, name, &table)
        }
        _ => None,
    }
}

/// Returns the text for 0.3.0, unless that release reads the definition as it is.
pub(super) fn for_older(subject: SitesEntryKind, name: &str, text: &str) -> Option<String> {
    let carrier = carrier_key(subject)?;
    let written = site::table(text).ok()?;

    let mut table = written.clone();
    if subject == SitesEntryKind::Proxy {
        known_keys::reduce_proxy(&mut table);
    } else {
        known_keys::reduce_site(&mut table);
        if known_keys::first_newer(subject, name, &table).is_some() {
            table = closed_table(&table);
        }
    }
    if table == written {
        return None;
    }

    // Of two equal keys, 0.3.0 reads the second. The first carries the definition, for the day that host is upgraded.
    table.entry(carrier).or_insert(json!([]));
    let placeholder = site::text(table);
    let carrying = format!(r#"{{"{carrier}":{},{}"#, text.trim_start(), placeholder.strip_prefix('{')?);
    Some(if carrying.len() <= MAX_TEXT_BYTES { carrying } else { placeholder })
}

#[cfg(test)]
mod tests;
