//! The identity of a container: the text by which the daemon recognises it when it comes back, and returns its addresses.
//!
//! An id will do for a container that is only stopped and started. Compose and systemd create theirs again, with a new id.
//! These texts are stored, so they must be the same in every release.

use std::collections::BTreeMap;

use crate::implied_service::ContainerOrigin;

/// The label that podman puts on everything it creates for a systemd unit.
pub(crate) const PODMAN_UNIT: &str = "PODMAN_SYSTEMD_UNIT";
/// The label with the number of a service's replica, from Docker's compose and podman-compose.
const REPLICA: &str = "com.docker.compose.container-number";
/// The most characters taken from a label or name. Anything longer is not the work of compose or systemd.
const MAX_PART: usize = 200;

/// The identity of a container that is created again and again, from its name and all its labels.
pub(crate) fn of_recreated(name: &str, labels: &BTreeMap<String, String>) -> Option<String> {
    let parts = match ContainerOrigin::of(name, labels) {
        ContainerOrigin::Compose { project, service } => {
            vec!["compose".to_owned(), project, service, labels.get(REPLICA)?.clone()]
        }
        ContainerOrigin::OneOff => return None,
        ContainerOrigin::Plain => vec!["unit".to_owned(), labels.get(PODMAN_UNIT)?.clone(), name.to_owned()],
    };
    parts.iter().all(|part| part.len() <= MAX_PART).then(|| parts.join("/"))
}

/// The identity of a container of which only the name is known, as with podman under CNI.
pub(crate) fn of_name(list: &str, name: &str, interface: &str) -> Option<String> {
    (list.len().max(name.len()) <= MAX_PART).then(|| format!("cni/{list}/{name}/{interface}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identity(name: &str, pairs: &[(&str, &str)]) -> Option<String> {
        let key = |word: &str| if word == PODMAN_UNIT { word.to_owned() } else { format!("com.docker.compose.{word}") };
        of_recreated(name, &pairs.iter().map(|(word, value)| (key(word), (*value).to_owned())).collect())
    }

    #[test]
    fn replica_and_unit_are_known_again_and_other_containers_are_not() {
        let built = [("project", "shop"), ("service", "api")];
        let replica = [built[0], built[1], ("container-number", "2")];
        assert_eq!(identity("3f2a_shop-api-2", &replica).as_deref(), Some("compose/shop/api/2"));
        assert_eq!(identity("web", &[(PODMAN_UNIT, "web.service")]).as_deref(), Some("unit/web.service/web"));

        assert_eq!(identity("shop-api-run-1", &[&replica[..], &[("oneoff", "True")]].concat()), None);
        assert_eq!(identity("api", &built), None, "these labels come from an image");
        assert_eq!(identity("web", &[(PODMAN_UNIT, &"x".repeat(2000))]), None);
    }
}
