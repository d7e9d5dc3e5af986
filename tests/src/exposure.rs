//! Reads the lists of `overlayctl exposure`.

use overlay_control::api::{EntryPoint, Openness};

/// Whether a row is open to somebody, and leads to one of these names.
#[must_use]
pub fn leads_to(way: &EntryPoint, names: &[&str]) -> bool {
    way.openness != Openness::Nobody && way.leads_to.iter().any(|name| names.contains(&name.as_str()))
}

/// Whether a row's traffic includes a TCP port.
#[must_use]
pub fn carries(way: &EntryPoint, port: u16) -> bool {
    let has_port = |traffic: &String| {
        let Some(range) = traffic.strip_prefix("tcp/") else { return traffic == "tcp" };
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        matches!((first.parse::<u16>(), last.parse()), (Ok(first), Ok(last)) if (first..=last).contains(&port))
    };
    way.traffic.is_empty() || way.traffic.iter().any(has_port)
}
