//! Completes a service that has only the label `overlay.service.host`, from what the engine knows about its container.
//!
//! A service with `overlay.service.name` is left alone: without a port it takes those of its definition.
//! The implied name must be the same on every host and in every release, or replicas would compete for their site.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;

use overlay_wire::gossip::names::MAX_LABEL_BYTES;
use overlay_wire::service::is_service_name;
use siphasher::sip::SipHasher13;

use crate::service_labels::{DOUBT_KEY, GUARD_FIELDS, key_of, split};

/// The prefix of the labels that Docker's compose and podman-compose set.
const COMPOSE: &str = "com.docker.compose.";
/// The hexadecimal digits that tell altered names apart.
const HASH_DIGITS: usize = 6;
/// The most ports that a refusal lists.
const MAX_PORTS_SHOWN: usize = 8;

/// The properties of a container that supply defaults for missing labels.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct ServiceDefaults {
    pub(crate) origin: ContainerOrigin,
    /// Its exposed and published TCP ports.
    pub(crate) ports: BTreeSet<u16>,
    /// In a pod, the ports of the container that declared a service, by the service's number.
    pub(crate) member_ports: BTreeMap<Option<u16>, BTreeSet<u16>>,
}

/// How a container was made.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum ContainerOrigin {
    /// Without compose.
    #[default]
    Plain,
    /// By `compose up`.
    Compose { project: String, service: String },
    /// By `compose run`, which copies a service's labels to a container that does something else.
    OneOff,
}

impl ServiceDefaults {
    /// Adds the name and the port to each service that has a site and no name. One whose port cannot be chosen is removed,
    /// and the reason is returned.
    pub(crate) fn complete(&self, labels: &mut BTreeMap<String, String>) -> Vec<String> {
        let mut refused = Vec::new();
        for (number, hosts) in unnamed_sites(labels) {
            let name = match &self.origin {
                ContainerOrigin::Plain => {
                    match labels.get(&key_of(number, "path")).map(|path| path.trim_end_matches('/')) {
                        None | Some("") => name_after_site(&hosts),
                        Some(path) => altered(&format!("{}{path}", name_after_site(&hosts))),
                    }
                }
                ContainerOrigin::Compose { project, service } => name_after_compose(project, service, number),
                ContainerOrigin::OneOff => {
                    remove_service(labels, number);
                    continue;
                }
            };
            labels.insert(key_of(number, "name"), name);

            let port_key = key_of(number, "port");
            if labels.contains_key(&port_key) {
                continue;
            }
            let ports = self.member_ports.get(&number).unwrap_or(&self.ports);
            match ports.first() {
                Some(port) if ports.len() == 1 => _ = labels.insert(port_key, port.to_string()),
                _ => {
                    if GUARD_FIELDS.iter().any(|word| labels.contains_key(&key_of(number, word))) {
                        labels.insert(DOUBT_KEY.to_owned(), format!("the service that lacks {port_key} may guard it"));
                    }
                    remove_service(labels, number);
                    refused.push(port_refusal(&port_key, ports));
                }
            }
        }
        refused
    }
}

impl ContainerOrigin {
    /// Reads a container's name and all its labels, including those of its image.
    pub(crate) fn of(name: &str, labels: &BTreeMap<String, String>) -> Self {
        let label = |word: &str| labels.get(&format!("{COMPOSE}{word}"));
        let (Some(project), Some(service)) = (label("project"), label("service")) else { return Self::Plain };

        // podman-compose marks a one-off only by its name.
        let is_temporary =
            name.strip_prefix(&format!("{project}_{service}_tmp")).is_some_and(|rest| rest.parse::<u16>().is_ok());
        if is_temporary || label("oneoff").is_some_and(|value| value.eq_ignore_ascii_case("true")) {
            return Self::OneOff;
        }

        // An image that compose has built names the project and the service too, whoever runs it.
        match label("container-number") {
            Some(_) => Self::Compose { project: project.clone(), service: service.clone() },
            None => Self::Plain,
        }
    }
}

/// The TCP ports among entries such as `80`, `53/udp` and `8000-8010/tcp`. A range is represented by its ends.
pub(crate) fn tcp_ports<'a>(exposed: impl IntoIterator<Item = &'a String>) -> BTreeSet<u16> {
    let mut ports = BTreeSet::new();
    for entry in exposed {
        let (range, protocols) = entry.split_once('/').unwrap_or((entry, ""));
        if has_tcp(protocols) {
            ports.extend(range.split('-').filter_map(|port| port.parse::<u16>().ok()).filter(|port| *port != 0));
        }
    }
    ports
}

/// Whether a list of protocols with commas includes TCP, which is the default.
pub(crate) fn has_tcp(protocols: &str) -> bool {
    protocols.split(',').any(|protocol| protocol.is_empty() || protocol.eq_ignore_ascii_case("tcp"))
}

/// The value of `host` for each service without a name.
fn unnamed_sites(labels: &BTreeMap<String, String>) -> BTreeMap<Option<u16>, String> {
    let mut sites = BTreeMap::new();
    let mut named = BTreeSet::new();
    for (key, value) in labels {
        match split(key) {
            Some((number, "host")) => _ = sites.insert(number, value.clone()),
            Some((number, "name")) => _ = named.insert(number),
            _ => {}
        }
    }
    sites.retain(|number, _| !named.contains(number));
    sites
}

fn remove_service(labels: &mut BTreeMap<String, String>, number: Option<u16>) {
    labels.retain(|key, _| split(key).is_none_or(|(other, _)| other != number));
}

fn name_after_compose(project: &str, service: &str, number: Option<u16>) -> String {
    let name = match number {
        Some(number) => format!("{project}-{service}-{number}"),
        None => format!("{project}-{service}"),
    };
    if is_service_name(&name) { name } else { altered(&name) }
}

/// The container's own name would not do: it differs between replicas, and may be random.
fn name_after_site(hosts: &str) -> String {
    let site = hosts.split(',').next().unwrap_or_default().trim().trim_end_matches('.').to_ascii_lowercase();
    let name = site.replace('.', "-");
    // `a-b.example` must not become the service of `a.b.example`.
    if is_service_name(&name) && !site.contains('-') { name } else { altered(&site) }
}

/// Makes a service name of any text. It ends with a hash of the text, so that `my_app` and `My.App` stay apart.
fn altered(text: &str) -> String {
    let mut hasher = SipHasher13::new_with_keys(0, 0);
    hasher.write(text.as_bytes());
    let hash = format!("{:016x}", hasher.finish());

    let parts: Vec<&str> = text.split(|c: char| !c.is_ascii_alphanumeric()).filter(|word| !word.is_empty()).collect();
    let mut readable = parts.join("-").to_ascii_lowercase();
    readable.truncate(MAX_LABEL_BYTES - HASH_DIGITS - 1);
    format!("{}-{hash:.HASH_DIGITS$}", readable.trim_end_matches('-')).trim_start_matches('-').to_owned()
}

fn port_refusal(key: &str, ports: &BTreeSet<u16>) -> String {
    let shown: Vec<String> = ports.iter().take(MAX_PORTS_SHOWN).map(u16::to_string).collect();
    let exposed = match ports.len() {
        0 => "no TCP port".to_owned(),
        1..=MAX_PORTS_SHOWN => format!("several TCP ports ({})", shown.join(", ")),
        _ => format!("several TCP ports ({} and more)", shown.join(", ")),
    };
    format!("the container exposes {exposed}, so add the label {key}=PORT with the port that serves its site")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service_labels::PREFIX;

    fn labels(prefix: &str, parts: &str) -> BTreeMap<String, String> {
        let pairs = parts.split_whitespace().map(|word| word.split_once('=').unwrap());
        pairs.map(|(key, value)| (format!("{prefix}{key}"), value.to_owned())).collect()
    }

    fn blog() -> ContainerOrigin {
        ContainerOrigin::Compose { project: "blog".to_owned(), service: "web".to_owned() }
    }

    /// Returns the refusals.
    #[track_caller]
    fn assert_completed(origin: ContainerOrigin, exposed: &str, given: &str, expected: &str) -> Vec<String> {
        let exposed: Vec<String> = exposed.split_whitespace().map(str::to_owned).collect();
        let defaults = ServiceDefaults { origin, ports: tcp_ports(&exposed), ..ServiceDefaults::default() };
        let mut given = labels(PREFIX, given);
        let refused = defaults.complete(&mut given);
        assert_eq!(given, labels(PREFIX, expected));
        refused
    }

    #[test]
    fn site_alone_implies_the_name_and_the_only_tcp_port() {
        for (origin, exposed, given, implied) in [
            (blog(), "80/tcp", "host=a.test", "name=blog-web port=80"),
            (blog(), "80 80/tcp 443/udp 9/sctp", "host=a.test", "name=blog-web port=80"),
            (blog(), "80 443", "host=a.test port=81", "name=blog-web"),
            (blog(), "80", "name=own 2.host=a.test", "2.name=blog-web-2 2.port=80"),
            (ContainerOrigin::Plain, "80", "host=A.test.,b.test", "name=a-test port=80"),
        ] {
            assert!(assert_completed(origin, exposed, given, &format!("{given} {implied}")).is_empty());
        }
    }

    #[test]
    fn service_with_a_name_or_without_a_site_is_unchanged() {
        for given in ["name=own host=a.test", "name=own", "port=80", "01.name=own 1.host=a.test", ""] {
            for origin in [blog(), ContainerOrigin::Plain, ContainerOrigin::OneOff] {
                assert!(assert_completed(origin, "80", given, given).is_empty());
            }
        }
    }

    #[test]
    fn unclear_port_is_refused_with_the_label_to_add_and_spares_other_services() {
        for (exposed, said) in [("", "no TCP"), ("53/udp", "no TCP"), ("443 80", "(80, 443)"), ("80-90/tcp", "several")]
        {
            let refused = assert_completed(blog(), exposed, "name=own 1.host=a.test 1.tags=a", "name=own");
            assert!(refused[0].contains(said) && refused[0].contains("overlay.service.1.port=PORT"), "{refused:?}");
        }
    }

    #[test]
    fn one_off_serves_no_site_and_a_built_image_is_no_project() {
        let origin =
            |name, more| ContainerOrigin::of(name, &labels(COMPOSE, &format!("project=blog service=web {more}")));
        assert_eq!(origin("blog-web-2", "container-number=2 oneoff=False"), blog());
        assert_eq!(origin("blog-web-run-1f", "oneoff=True"), ContainerOrigin::OneOff);
        assert_eq!(origin("blog_web_tmp4711", "container-number=1"), ContainerOrigin::OneOff);
        assert_eq!(origin("mine", ""), ContainerOrigin::Plain);
        assert!(assert_completed(ContainerOrigin::OneOff, "", "host=a.test", "").is_empty());
    }

    #[test]
    fn altered_names_are_valid_distinct_and_stable() {
        let long = "a".repeat(70);
        let services = ["my-app", "my_app", "My-App", "my.app", "my__app", "_", "é", &long, &format!("{long}b")];
        let sites = ["a.b.test", "a-b.test", "a.b-test", "*.b.test", "b.test", "", &long];
        let of_services = services.iter().map(|service| name_after_compose("blog", service, None));
        let names: BTreeSet<String> = of_services.chain(sites.map(name_after_site)).collect();
        assert_eq!(names.len(), services.len() + sites.len());
        assert!(names.iter().all(|name| is_service_name(name)), "{names:?}");
        assert_eq!(name_after_compose("my_blog", "web", None), "my-blog-web-f8e594");
    }
}
