//! Fetches a container's labels, which dockerd does not pass to drivers. They supply its policy labels and services.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::time::{Duration, Instant};

use overlay_wire::gossip::{LabelSet, WeakLabels};
use serde_json::Value;

use super::dockerd::{DockerContainer, bad, pairs, read};
use super::driver::DockerDriver;
use super::images::read_image;
use super::inventory_entry::identity_of;
use super::state::NetworkRecord;
use super::store::is_id;
use crate::container_labels::{for_rules, is_relevant, of_project, remove_image_labels};
use crate::service_labels;

/// The shortest prefix of a network's id that is accepted in its place.
const SHORT_ID: usize = 12;
/// The most networks of a container that are read.
const MAX_NETWORKS_READ: usize = 1024;

impl DockerDriver {
    /// Looks up a container by name; `None` if dockerd has none. This works even while the container is starting.
    pub(super) fn container(&self, name: &str, timeout: Duration) -> io::Result<Option<DockerContainer>> {
        let end = Instant::now() + timeout;
        if name.is_empty() || !name.chars().all(|c| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.')) {
            return Err(bad("an invalid container name"));
        }
        // {"name":["^/NAME$"]}
        let path = format!("/containers/json?all=1&filters=%7B%22name%22%3A%5B%22%5E%2F{name}%24%22%5D%7D");
        let Some((mut container, image)) = read_list(&self.dockerd.get(&path, timeout)?, name)? else {
            return Ok(None);
        };
        let has_own = container.labels.iter().flatten().any(|(key, _)| is_relevant(key));
        if has_own || container.labels.as_ref().is_some_and(|labels| !of_project(labels).is_empty()) {
            let brought = self.image_labels(&image, end.saturating_duration_since(Instant::now()))?;
            // A lost image does not make a project's labels unknown.
            if has_own || brought.is_some() {
                container.leave_out(brought.as_ref());
            }
        }
        Ok(Some(container))
    }
}

impl DockerContainer {
    /// Its `gw-priority` in a network; `None` where it is not in that one.
    pub(super) fn priority_in(&self, id: &str, network: &NetworkRecord) -> Option<i64> {
        self.networks.iter().find(|(key, _)| refers_to(key, id, network)).map(|(_, priority)| *priority)
    }

    /// Makes the labels that the image has too weak ones. Without the image's, the container's own are unknown.
    fn leave_out(&mut self, brought: Option<&BTreeMap<String, String>>) {
        match (&mut self.labels, brought) {
            (Some(labels), Some(brought)) => self.weak_labels = remove_image_labels(labels, brought),
            _ => self.labels = None,
        }
    }
}

/// Whether a key among a container's networks means this network. It is the name or the id that the user gave.
pub(super) fn refers_to(key: &str, id: &str, network: &NetworkRecord) -> bool {
    // The present engine may have a network of the same name as an absent one's.
    (network.name.as_deref() == Some(key) && network.dormant_since.is_none())
        || (key.len() >= SHORT_ID && id.starts_with(key))
}

/// Finds the named container and its image in a list that may include other containers.
fn read_list(answer: &[u8], name: &str) -> io::Result<Option<(DockerContainer, String)>> {
    let Some(body) = read(answer)? else { return Ok(None) };
    let list = body.as_array().ok_or_else(|| bad("no list"))?;
    let is_it = |one: &&Value| {
        let names = one["Names"].as_array().into_iter().flatten().filter_map(Value::as_str);
        names.map(|own| own.trim_start_matches('/')).any(|own| own == name)
    };
    let Some(one) = list.iter().find(is_it) else { return Ok(None) };
    let id = one["Id"].as_str().filter(|id| is_id(id)).ok_or_else(|| bad("a container without an id"))?;
    let image = one["ImageID"].as_str().unwrap_or_default().to_owned();
    let networks = one["NetworkSettings"]["Networks"].as_object().into_iter().flatten().take(MAX_NETWORKS_READ);
    let networks =
        networks.map(|(key, place)| (key.clone(), place["GwPriority"].as_i64().unwrap_or_default())).collect();
    let identity = identity_of(id, &name.into(), &one["Labels"]);
    let labels = Some(pairs(&one["Labels"]));
    let container =
        DockerContainer { id: id.to_owned(), identity, labels, weak_labels: WeakLabels::default(), networks };
    Ok(Some((container, image)))
}

/// Parses an answer both as a container list and as an image, and processes the labels as it would a container's.
pub(super) fn check_parsing(answer: &[u8]) {
    let listed = read_list(answer, "web").ok().flatten().and_then(|(container, _)| container.labels);
    for labels in listed.into_iter().chain(read_image(answer).ok().flatten()) {
        let _ = for_rules(&LabelSet::new(), &labels, WeakLabels::default());
        let _ = service_labels::read(&service_labels::select(&labels), IpAddr::V4(Ipv4Addr::LOCALHOST), "look");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn map(pairs: &[(&str, &str)]) -> BTreeMap<String, String> {
        pairs.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect()
    }

    #[test]
    fn container_is_found_by_its_whole_name() {
        let answer = |body: &str| format!("HTTP/1.0 200 OK\r\n\r\n{body}").into_bytes();
        let list = answer(
            r#"[{"Id":"c2","Names":["/web2"],"Labels":{}},
                {"Id":"c1","Names":["/other/web","/web"],"ImageID":"sha256:ab","Labels":{"role":"web","odd":7}}]"#,
        );
        let (container, image) = read_list(&list, "web").unwrap().unwrap();
        assert_eq!((container.id.as_str(), image.as_str()), ("c1", "sha256:ab"));
        assert_eq!(container.labels, Some(map(&[("role", "web")])));
        assert_eq!(read_list(&list, "we").unwrap(), None);
        assert!(read_list(&answer("{}"), "web").is_err());
        assert!(read_list(&answer(r#"[{"Id":"../x","Names":["/web"]}]"#), "web").is_err());
        let image = answer(r#"{"Config":{"Labels":{"maintainer":"somebody"}}}"#);
        assert_eq!(read_image(&image).unwrap(), Some(map(&[("maintainer", "somebody")])));
        assert_eq!(read_image(b"HTTP/1.0 404 Not Found\r\n\r\n{}").unwrap(), None);
    }

    #[test]
    fn networks_are_found_by_name_or_id_with_their_gateway_priority() {
        let list = br#"HTTP/1.0 200 OK

[{"Id":"c1","Names":["/web"],"NetworkSettings":{"Networks":{"front":{"GwPriority":-3},"0123456789ab":{}}}}]"#;
        let list = String::from_utf8_lossy(list).replace('\n', "\r\n");
        let (container, _) = read_list(list.as_bytes(), "web").unwrap().unwrap();
        let named = |name: &str| NetworkRecord { name: Some(name.to_owned()), ..NetworkRecord::default() };
        assert_eq!(container.priority_in("ffff", &named("front")), Some(-3));
        assert_eq!(container.priority_in("0123456789abcdef", &named("back")), Some(0));
        assert_eq!(container.priority_in("ffff", &named("back")), None);
    }

    #[test]
    fn labels_of_an_image_are_not_real_and_without_them_the_own_are_unknown() {
        let left = |brought: Option<&[(&str, &str)]>| {
            let labels = Some(map(&[("role", "web"), ("tier", "1")]));
            let mut container = DockerContainer { id: "c1".to_owned(), labels, ..DockerContainer::default() };
            container.leave_out(brought.map(map).as_ref());
            container.labels
        };
        assert_eq!(left(Some(&[("role", "web"), ("tier", "2")])), Some(map(&[("tier", "1")])));
        assert_eq!(left(Some(&[])), Some(map(&[("role", "web"), ("tier", "1")])));
        assert_eq!(left(None), None);
    }

    #[test]
    fn label_is_read_however_many_the_image_puts_before_it() {
        let many: String = (0..2000).map(|n| format!(r#""a{n}":"v","#)).collect();
        let list = format!(
            "HTTP/1.0 200 OK\r\n\r\n[{{\"Id\":\"c1\",\"Names\":[\"/web\"],\"Labels\":{{{many}\"role\":\"agent\"}}}}]"
        );
        let (container, _) = read_list(list.as_bytes(), "web").unwrap().unwrap();
        assert!(container.labels.unwrap().contains_key("role"));
    }
}
