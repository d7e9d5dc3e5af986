//! Parses the services declared in a container's labels or configuration: `overlay.service.name=web`,
//! `overlay.service.port=8080` and so on. With several services, a number follows `service` (`overlay.service.2.name`).
//!
//! Checks can target only the container's own address, so that someone who can label a container cannot make its host
//! send requests elsewhere.

mod sites;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use overlay_wire::service::claim::FOREIGN_GUARDS_META;
use overlay_wire::service::claim::SiteClaim;
use overlay_wire::service::{CheckProbe, CheckSpec, HTTP2_META, MESH_META, Registration, TimeSpan, UDP_META};

use self::sites::{SiteFields, ValidService};
use crate::foreign_guards;

/// The prefix of the keys.
pub(crate) const PREFIX: &str = "overlay.service.";
/// The recognised fields, beside the [options of a claim](SiteClaim::WORDS).
const KNOWN_FIELDS: [&str; 13] = [
    "name",
    "port",
    "host",
    "protocol",
    "http",
    "tags",
    "weight",
    "check",
    "check.http",
    "check.tcp",
    "check.ttl",
    "check.interval",
    "unguarded",
];
/// The fields without which a site would be more open.
pub(crate) const GUARD_FIELDS: [&str; 5] = ["settings", "path", "except", "private", "visitors"];
/// The key of a note among the labels, which says why one of those fields may have been lost.
pub(crate) const DOUBT_KEY: &str = "overlay.doubt";
/// The maximum number of services per container. Any beyond that are rejected together.
const MAX_SERVICES: usize = 16;
/// The interval and timeout of a container's checks.
const INTERVAL: TimeSpan = TimeSpan::from_secs(2);
const TIMEOUT: TimeSpan = TimeSpan::from_secs(1);

/// The services that a container declares.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DeclaredServices {
    /// Its instances.
    pub(crate) instances: Vec<Registration>,
    /// The rejected declarations, each naming its key.
    pub(crate) refused: Vec<String>,
}

/// Returns the labels that declare services, with notes about the others that concern their sites.
pub(crate) fn select(labels: &BTreeMap<String, String>) -> BTreeMap<String, String> {
    let mut selected = labels.clone();
    selected.retain(|key, _| key.starts_with(PREFIX));
    if selected.is_empty() {
        return selected;
    }

    selected.extend(labels.get(DOUBT_KEY).map(|why| (DOUBT_KEY.to_owned(), why.clone())));
    selected.extend(foreign_guards::summary(labels));
    if let Some(misspelt) = labels.keys().find(|key| is_misspelt_guard(key)) {
        // The first note keeps the container from claiming a name, and the second closes a defined site that has no guard.
        selected.insert(
            DOUBT_KEY.to_owned(),
            format!("the label {} looks like a guard, but lacks {PREFIX}", shown(misspelt)),
        );
        selected.insert(FOREIGN_GUARDS_META.to_owned(), format!("{}, which lacks {PREFIX}", shown(misspelt)));
    }
    selected
}

/// Whether a key looks like one of the [`GUARD_FIELDS`] with a wrong prefix.
fn is_misspelt_guard(key: &str) -> bool {
    let lower = key.trim().to_ascii_lowercase();
    match lower.split('.').collect::<Vec<_>>()[..] {
        _ if key.starts_with(PREFIX) => false,
        ["overlay", "label", ..] => false,
        ["overlay" | "overlayd", .., field] => GUARD_FIELDS.contains(&field),
        [first, "service", .., "settings" | "private" | "visitors"] => first.starts_with('o') && first.contains('y'),
        _ => false,
    }
}

/// Parses the service keys among a container's labels. `container` makes its instance ids unique on the host.
pub(crate) fn read<'w>(
    labels: impl IntoIterator<Item = (&'w String, &'w String)>,
    address: IpAddr,
    container: &str,
) -> DeclaredServices {
    let mut services: BTreeMap<Option<u16>, BTreeMap<&str, &str>> = BTreeMap::new();
    let mut notes = BTreeMap::new();
    for (key, value) in labels {
        match split(key) {
            Some((number, field)) => services.entry(number).or_default().insert(field, value),
            None => notes.insert(key.as_str(), value.as_str()),
        };
    }

    let mut asked = DeclaredServices::default();
    if services.len() > MAX_SERVICES {
        asked.refused.push(format!("{} services; a container has at most {MAX_SERVICES}", services.len()));
    }

    let mut valid = Vec::new();
    let mut refused = Vec::from_iter(services.values().skip(MAX_SERVICES).cloned());
    for (number, fields) in services.into_iter().take(MAX_SERVICES) {
        let parsed = service(&fields, address).and_then(|mut instance| {
            let tail = number.map_or_else(String::new, |number| format!("-{number}"));
            instance.id = format!("{}-{container}{tail}", instance.service);
            instance.clone().complete().map_err(|error| error.to_string())?;
            Ok(ValidService { number, instance, site: SiteFields::parse(&fields)? })
        });
        match parsed {
            Ok(service) => valid.push(service),
            Err(why) => {
                asked.refused.push(refusal(number, &why));
                refused.push(fields);
            }
        }
    }
    sites::declare(&valid, &refused, &notes, &mut asked);
    asked
}

/// The service's number and the field in a key, if it is a key about services.
pub(crate) fn split(key: &str) -> Option<(Option<u16>, &str)> {
    let field = key.strip_prefix(PREFIX)?;
    let numbered = field.split_once('.').and_then(|(number, rest)| Some((number.parse().ok()?, rest)));
    Some(numbered.map_or((None, field), |(number, rest)| (Some(number), rest)))
}

/// The key for a field of the service with this number.
pub(crate) fn key_of(number: Option<u16>, field: &str) -> String {
    let number = number.map_or_else(String::new, |number| format!("{number}."));
    format!("{PREFIX}{number}{field}")
}

/// `why` begins with the field that it is about.
fn refusal(number: Option<u16>, why: &str) -> String {
    key_of(number, why)
}

fn service(fields: &BTreeMap<&str, &str>, address: IpAddr) -> Result<Registration, String> {
    let known = [&KNOWN_FIELDS[..], SiteClaim::WORDS].concat();
    if let Some(field) = fields.keys().find(|field| !known.contains(*field)) {
        return Err(format!("{}: unknown key; the valid keys are {}", shown(field), known.join(", ")));
    }
    let name = fields.get("name").ok_or("name is missing: it says which service this is")?;
    let (port, is_tcp) = match fields.get("port").map(|text| text.split_once('/').unwrap_or((text, "tcp"))) {
        None => (0, false),
        Some((port, protocol @ ("tcp" | "udp"))) => (number(fields, "port", port)?, protocol == "tcp"),
        Some(_) => return Err(bad(fields, "port", "write it as 8080 or 53/udp")),
    };
    let mut instance = Registration::new(name, address, port);
    if port != 0 && !is_tcp {
        instance.meta.insert(UDP_META.0.to_owned(), UDP_META.1.to_owned());
    }
    if let Some(weight) = fields.get("weight") {
        instance.weight = number(fields, "weight", weight)?;
    }
    match fields.get("protocol") {
        None | Some(&"http1") => {}
        Some(&("http2" | "grpc")) => _ = instance.meta.insert(HTTP2_META.0.to_owned(), HTTP2_META.1.to_owned()),
        Some(_) => return Err(bad(fields, "protocol", "it must be http1, http2 or grpc")),
    }
    match fields.get("http") {
        None | Some(&"false") => {}
        Some(&"true") if port != 0 && !is_tcp => return Err(bad(fields, "http", "a UDP port cannot speak HTTP")),
        Some(&"true") => _ = instance.meta.insert(MESH_META.0.to_owned(), MESH_META.1.to_owned()),
        Some(_) => return Err(bad(fields, "http", "it must be true or false")),
    }
    let tags = fields.get("tags").into_iter().flat_map(|tags| tags.split(',')).map(str::trim);
    instance.tags = tags.filter(|tag| !tag.is_empty()).map(str::to_owned).collect();
    instance.checks = checks(fields, SocketAddr::new(address, port), is_tcp)?;
    Ok(instance)
}

/// The requested checks. The default for a TCP port is to connect to it.
fn checks(fields: &BTreeMap<&str, &str>, at: SocketAddr, is_tcp: bool) -> Result<Vec<CheckSpec>, String> {
    let at_port = |key, port: &str| match port {
        "" => Ok(at),
        port => Ok::<_, String>(SocketAddr::new(at.ip(), number(fields, key, port)?)),
    };
    let mut probes = Vec::new();
    if let Some(page) = fields.get("check.http") {
        let (port, path) =
            page.split_once('/').ok_or_else(|| bad(fields, "check.http", "write it as /healthz or 8081/healthz"))?;
        probes.push(CheckProbe::Http(format!("http://{}/{path}", at_port("check.http", port)?)));
    }
    if let Some(port) = fields.get("check.tcp") {
        probes.push(CheckProbe::Tcp(at_port("check.tcp", if *port == "true" { "" } else { port })?));
    }
    if let Some(ttl) = fields.get("check.ttl") {
        probes.push(CheckProbe::Ttl(span(fields, "check.ttl", ttl)?));
    }
    match fields.get("check") {
        None if probes.is_empty() && is_tcp => probes.push(CheckProbe::Tcp(at)),
        None => {}
        Some(&"none") if probes.is_empty() => {}
        Some(_) => return Err(bad(fields, "check", "it is `none`, without any other check, or left out")),
    }
    let interval = fields.get("check.interval").map_or(Ok(INTERVAL), |text| span(fields, "check.interval", text))?;
    let check = |probe| CheckSpec { interval, timeout: TIMEOUT.min(interval), rise: 1, ..CheckSpec::new(probe) };
    Ok(probes.into_iter().map(check).collect())
}

fn number<T: FromStr>(fields: &BTreeMap<&str, &str>, key: &str, text: &str) -> Result<T, String> {
    text.parse().map_err(|_| bad(fields, key, "there is no such number"))
}

fn span(fields: &BTreeMap<&str, &str>, key: &str, text: &str) -> Result<TimeSpan, String> {
    text.parse().map_err(|_| bad(fields, key, "write it as 500ms, 2s or 1m"))
}

fn bad(fields: &BTreeMap<&str, &str>, key: &str, why: &str) -> String {
    format!("{key}={}: {why}", shown(fields.get(key).copied().unwrap_or_default()))
}

fn shown(text: &str) -> String {
    text.chars().take(64).flat_map(char::escape_debug).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn asked(fields: &[(&str, &str)]) -> DeclaredServices {
        let labels: BTreeMap<String, String> =
            fields.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        read(&labels, "10.42.1.4".parse().unwrap(), "c0ffee")
    }

    #[test]
    fn name_and_port_make_a_service_with_a_check() {
        let found = asked(&[("overlay.service.name", "web"), ("overlay.service.port", "8080"), ("other", "x")]);
        let [web] = &found.instances[..] else { panic!("{found:?}") };
        assert_eq!((web.service.as_str(), web.id.as_str(), web.port, web.weight), ("web", "web-c0ffee", 8080, 1));
        assert_eq!(web.checks[0].probe, CheckProbe::Tcp("10.42.1.4:8080".parse().unwrap()));
        assert_eq!(asked(&[("role", "web")]), DeclaredServices::default());
    }

    #[test]
    fn several_services_have_numbers_and_every_word_counts() {
        let found = asked(&[
            ("overlay.service.1.name", "web"),
            ("overlay.service.1.port", "8080/tcp"),
            ("overlay.service.1.tags", "v1, blue,"),
            ("overlay.service.1.weight", "5"),
            ("overlay.service.1.check.http", "/healthz"),
            ("overlay.service.1.check.interval", "500ms"),
            ("overlay.service.2.name", "dns"),
            ("overlay.service.2.port", "53/udp"),
            ("overlay.service.3.name", "job"),
            ("overlay.service.3.check.ttl", "30s"),
        ]);
        let [web, dns, job] = &found.instances[..] else { panic!("{found:?}") };
        assert_eq!((web.id.as_str(), web.weight, web.tags.join("+").as_str()), ("web-c0ffee-1", 5, "v1+blue"));
        assert_eq!(web.checks[0].probe, CheckProbe::Http("http://10.42.1.4:8080/healthz".into()));
        assert_eq!(web.checks[0].timeout, TimeSpan::from_millis(500));
        assert!(dns.checks.is_empty() && dns.port == 53);
        assert_eq!(job.checks[0].probe, CheckProbe::Ttl(TimeSpan::from_secs(30)));
    }

    #[test]
    fn what_cannot_be_is_refused_with_its_word_and_spares_the_others() {
        let good = [("overlay.service.9.name", "good")];
        for (key, value, field) in [
            ("overlay.service.port", "80", "name is missing"),
            ("overlay.service.name", "We b", "overlay.service.service"),
            ("overlay.service.1.port", "http", "overlay.service.1.port=http"),
            ("overlay.service.http", "yes", "http=yes: it must be true or false"),
            ("overlay.service.colour", "red", "colour"),
            ("overlay.service.check.http", "http://192.0.2.1/", "check.http"),
            ("overlay.service.check", "all", "check=all"),
        ] {
            let mut fields = vec![(key, value)];
            if key != "overlay.service.name" && field != "name is missing" {
                fields.push(if key.contains(".1.") {
                    ("overlay.service.1.name", "web")
                } else {
                    ("overlay.service.name", "web")
                });
            }
            fields.extend(good);
            let found = asked(&fields);
            assert_eq!(found.instances.len(), 1, "{key}={value}: {found:?}");
            assert!(found.refused.len() == 1 && found.refused[0].contains(field), "{key}={value}: {found:?}");
        }
    }

    #[test]
    fn http_puts_a_tcp_port_into_the_mesh() {
        let declared = |port, http| {
            let found = asked(&[
                ("overlay.service.name", "api"),
                ("overlay.service.port", port),
                ("overlay.service.http", http),
            ]);
            found.instances.first().map(|it| it.meta.get(MESH_META.0).cloned())
        };
        assert_eq!(declared("80", "true"), Some(Some(MESH_META.1.to_owned())));
        assert_eq!(declared("80", "false"), Some(None));
        assert_eq!(declared("53/udp", "true"), None);
    }
}
