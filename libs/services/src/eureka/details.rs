//! Eureka's fields of an instance besides address, port and metadata: the secure port, virtual host names and page URLs.
//!
//! They are carried as metadata whose keys begin with `eureka.`, which hosts of every release pass on. Eureka's clients
//! see the fields and not these pairs. Only values that differ from the defaults are stored, because a record has
//! little space.

use std::collections::BTreeMap;

use overlay_wire::service::{Instance, Registration, SpecError};
use serde_json::Value;

use crate::registrant::{split_url, url_host};

const PREFIX: &str = "eureka.";
/// Present if the secure port is enabled.
const SECURE_PORT: &str = "securePort";
/// Present if the plain port is not enabled.
const DISABLED_PORT: &str = "disabledPort";
/// The fields with virtual host names: for the plain port, and for the secure one.
pub(super) const VIPS: [&str; 2] = ["vipAddress", "secureVipAddress"];
/// The fields with URLs, the most useful first.
const PAGES: [&str; 4] = ["healthCheckUrl", "secureHealthCheckUrl", "statusPageUrl", "homePageUrl"];
/// Eureka's default secure port.
const USUAL_SECURE_PORT: u16 = 443;

/// A port, and whether it is enabled.
pub(super) type EurekaPort = (u16, bool);

/// The secure port of an instance with this metadata, if it is enabled.
#[must_use]
pub fn secure_port(meta: &BTreeMap<String, String>) -> Option<u16> {
    get(meta, SECURE_PORT)?.parse().ok()
}

/// Whether a key of metadata holds one of the details.
pub(super) fn is_detail(key: &str) -> bool {
    let is_field = |field| [SECURE_PORT, DISABLED_PORT].iter().chain(&VIPS).chain(&PAGES).any(|known| *known == field);
    key.strip_prefix(PREFIX).is_some_and(is_field)
}

/// The plain and the secure port of an instance that listens at `port`.
pub(super) fn ports(instance: &Instance, port: u16) -> [EurekaPort; 2] {
    let disabled = get(&instance.meta, DISABLED_PORT).and_then(|port| port.parse().ok());
    let secure = secure_port(&instance.meta);
    [(disabled.unwrap_or(port), disabled.is_none()), (secure.unwrap_or(USUAL_SECURE_PORT), secure.is_some())]
}

/// One of [`VIPS`].
pub(super) fn vip<'a>(instance: &'a Instance, field: &str) -> &'a str {
    get(&instance.meta, field).unwrap_or(&instance.service)
}

/// The text fields, by name. URLs of the instance itself use its current address.
pub(super) fn texts(instance: &Instance) -> impl Iterator<Item = (&'static str, String)> {
    let page = |field: &'static str| {
        let url = get(&instance.meta, field)?;
        Some(match split_url(url) {
            Some((scheme, "", rest)) => (field, format!("{scheme}{}{rest}", url_host(instance.address))),
            _ => (field, url.to_owned()),
        })
    };
    VIPS.into_iter().map(|field| (field, vip(instance, field).to_owned())).chain(PAGES.into_iter().filter_map(page))
}

/// Takes the ports from a registration's body. The instance is at the plain port unless only the secure one is enabled.
pub(super) fn keep_ports(body: &Value, registration: &mut Registration) -> Result<(), SpecError> {
    let read = |field: &'static str, is_usually_enabled: bool| {
        let value = &body[field];
        let enabled = &value["@enabled"];
        let is_enabled = enabled.as_bool().or_else(|| enabled.as_str()?.parse().ok()).unwrap_or(is_usually_enabled);
        let number = super::number(&value["$"]).or_else(|| super::number(value));
        match number.and_then(|port| u16::try_from(port).ok()).unwrap_or(0) {
            0 if is_enabled => Err(SpecError { field, why: "it must be from 1 to 65535".to_owned() }),
            port => Ok((port, is_enabled)),
        }
    };
    let (secure, is_secure) = read("securePort", false)?;
    let (plain, is_plain) = read("port", !is_secure || !body["port"].is_null())?;
    registration.port = if is_secure && !is_plain { secure } else { plain };
    let kept = [is_secure.then_some((SECURE_PORT, secure)), (!is_plain).then_some((DISABLED_PORT, plain))];
    registration.meta.extend(kept.into_iter().flatten().map(|(field, port)| (key(field), port.to_string())));
    Ok(())
}

/// Adds virtual host names and pages to a complete registration, as far as its record has room for them.
pub(super) fn keep_texts(body: &Value, mut registration: Registration) -> Registration {
    let text = |field: &str| body[field].as_str().filter(|text| !text.is_empty());
    let service = registration.service.clone();
    let vips = VIPS.map(|field| (field, text(field).filter(|vip| **vip != service).map(str::to_owned)));
    let is_own = |host: &str| ["hostName", "ipAddr"].map(text).contains(&Some(host.trim_matches(['[', ']'])));
    let without_own_host = |url: &str| match split_url(url) {
        Some((scheme, host, rest)) if is_own(host) => format!("{scheme}{rest}"),
        _ => url.to_owned(),
    };
    for (field, value) in vips.into_iter().chain(PAGES.map(|field| (field, text(field).map(without_own_host)))) {
        let Some(value) = value.filter(|value| !value.contains(super::is_forbidden)) else { continue };
        let mut more = registration.clone();
        more.meta.insert(key(field), value);
        registration = more.complete().unwrap_or(registration);
    }
    registration
}

fn key(field: &str) -> String {
    format!("{PREFIX}{field}")
}

fn get<'a>(meta: &'a BTreeMap<String, String>, field: &str) -> Option<&'a str> {
    meta.get(&key(field)).map(String::as_str)
}
