//! A podman network's options, and the handling of `podman network create`.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use overlay_control::api::NetworkInfo;
use overlay_wire::Prefix;
use overlay_wire::gossip::LabelSet;
use overlay_wire::gossip::identities::check_labels;
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, is_network_name};
use serde_json::Value;

use super::membership::NetworkMemberships;
use super::message::{self, PodmanNetwork, cluster_name};
use crate::daemon::timeouts::DaemonTimeouts;
use crate::daemon::{self, DaemonSession};
use crate::link::{LinkError, LinkErrorKind};
use crate::{container_labels, service_labels};

/// The longest silence before the daemon's first answer, chosen so that podman reports a hang within 3 s.
const FIRST_ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// The smallest MTU that IPv6 allows, in bytes.
const MIN_MTU: u16 = 1280;

/// The parsed options of a network.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct DriverOptions {
    /// The network of the cluster.
    pub(super) cluster: String,
    /// The daemon's control socket.
    pub(super) socket: PathBuf,
    pub(super) mtu: Option<u16>,
    /// The options for all its containers.
    pub(super) declared: DeclaredOptions,
}

/// Labels and services that are given as options, of a network or of one container in it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DeclaredOptions {
    pub(super) labels: LabelSet,
    pub(super) services: BTreeMap<String, String>,
}

impl DeclaredOptions {
    /// Reads options that must all be labels or services; `others` names those that the caller has taken out.
    pub(super) fn of(options: &BTreeMap<String, String>, others: &str) -> Result<Self, LinkError> {
        let mut declared = Self::default();
        for (key, value) in options {
            if let Some(label) = key.strip_prefix(container_labels::OPTION_PREFIX) {
                declared.labels.insert(label.to_owned(), value.clone());
            } else if key.starts_with(service_labels::PREFIX) {
                declared.services.insert(key.clone(), value.clone());
            } else {
                let shown: String = key.chars().take(64).collect();
                let why = format!("there are {others}, overlay.label.KEY and overlay.service.WORD");
                return Err(refused(format!("the option {shown:?} is unknown"), why));
            }
        }
        check_labels(&declared.labels).map_err(|why| refused("the labels are invalid", why.to_string()))?;
        Ok(declared)
    }
}

impl DriverOptions {
    /// Parses the options, and rejects any other request that an overlay network cannot meet.
    pub(super) fn of(network: &PodmanNetwork) -> Result<Self, LinkError> {
        check_flags(network)?;
        let mut options = network.options.clone();
        let cluster = cluster_name(network).to_owned();
        if cluster != DEFAULT_NETWORK && !is_network_name(&cluster) {
            let shown: String = cluster.chars().take(64).collect();
            let why = "use at most 63 letters, digits, dots, dashes and underscores, or name another with `--opt network=NAME`";
            return Err(refused(format!("no network of the cluster can be called {shown:?}"), why));
        }
        let socket = socket(network);
        let mtu = [options.remove("mtu"), options.remove("com.docker.network.driver.mtu")].into_iter().flatten().next();
        let read = |text: String| text.parse().ok().filter(|mtu| *mtu >= MIN_MTU);
        let too_small = || refused("the option mtu is invalid", format!("it is a number from {MIN_MTU} to 65535"));
        let mtu = mtu.map(|text| read(text).ok_or_else(too_small)).transpose()?;
        // Networks of the overlay are always isolated from each other.
        options.retain(|key, _| !matches!(key.as_str(), "network" | "socket" | "isolate"));
        Ok(Self { cluster, socket, mtu, declared: DeclaredOptions::of(&options, "network, mtu, socket")? })
    }

    /// Looks up the cluster network at the daemon. Every call starts with this read-only request, because a hung daemon
    /// would apply a change later, when it is no longer needed.
    pub(super) fn look_up(&self) -> Result<Option<NetworkInfo>, LinkError> {
        Ok(DaemonSession::connect_with(&self.socket, DaemonTimeouts::new(FIRST_ANSWER_TIMEOUT))?
            .show_network(&self.cluster)?)
    }
}

/// The control socket of a network's daemon.
pub(super) fn socket(network: &PodmanNetwork) -> PathBuf {
    network.options.get("socket").map_or(daemon::SOCKET, String::as_str).into()
}

/// Joins the cluster network, and returns the network definition for podman to store.
pub(super) fn create(input: &[u8]) -> Result<String, LinkError> {
    let (network, mut kept): (PodmanNetwork, serde_json::Map<String, Value>) =
        (message::parse(input)?, message::parse(input)?);
    let options = DriverOptions::of(&network)?;
    options.look_up()?;
    let mut daemon = DaemonSession::connect(&options.socket)?;
    let memberships = NetworkMemberships::default();
    // Do this first, so that a network can be removed and then recreated with different settings.
    memberships.leave_unused(&mut daemon)?;
    let known = daemon.show_network(&options.cluster)?;
    let pool = known.as_ref().map(|known| known.pool.as_slice()).unwrap_or_default();
    let is_usable = |own: &Prefix| !own.is_ipv4() && (pool.is_empty() || pool.iter().any(|part| part.overlaps(own)));
    let has_ipv6 = daemon.addresses()?.own.iter().any(is_usable);
    if network.ipv6_enabled && !has_ipv6 {
        let why =
            "this host has no IPv6 prefix for it (`overlayctl status`, `overlayctl network list`); leave out --ipv6";
        return Err(refused(format!("the network {} has no IPv6", options.cluster), why));
    }
    if options.cluster != DEFAULT_NETWORK {
        memberships.join(&mut daemon, &options.cluster, &network, known.as_ref())?;
    }
    let is_internal = known.is_some_and(|known| known.internal);
    if is_internal && !network.internal {
        eprintln!("note: {} is an internal network of the cluster, and so is this one", options.cluster);
    }
    kept.insert("internal".to_owned(), (is_internal || network.internal).into());
    kept.insert("ipv6_enabled".to_owned(), has_ipv6.into());
    Ok(Value::Object(kept).to_string())
}

fn check_flags(network: &PodmanNetwork) -> Result<(), LinkError> {
    let addresses = "the overlay gives each host's containers addresses of that host's prefix, and `podman run --ip` needs no \
                     subnet; to confine them, run `overlayctl network add NAME --pool PREFIX` first";
    let has_ipam = network.ipam_options.iter().any(|(key, value)| key != "driver" || value == "dhcp");
    let flags = [
        (!network.subnets.is_empty(), "--subnet", addresses),
        (has_ipam, "this --ipam-driver", addresses),
        (!network.routes.is_empty(), "--route", "the host routes for its containers; see `overlayctl route add`"),
        (!network.network_interface.is_empty(), "--interface-name", "the network has no interface on the host"),
    ];
    let found = flags.into_iter().find(|(is_given, ..)| *is_given);
    found.map_or(Ok(()), |(_, flag, why)| Err(refused(format!("an overlay network cannot have {flag}"), why)))
}

fn refused(what: impl Into<String>, why: impl Into<String>) -> LinkError {
    LinkError::new(LinkErrorKind::Request, what, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn options(fields: &str) -> Result<DriverOptions, String> {
        let network = message::parse(format!(r#"{{"name":"front"{fields}}}"#).as_bytes()).unwrap();
        DriverOptions::of(&network).map_err(|error| error.to_string())
    }

    #[test]
    fn network_is_the_clusters_of_its_name_unless_an_option_names_another() {
        assert_eq!(options(r#","options":null,"ipam_options":{"driver":"host-local"}"#).unwrap().cluster, "front");
        let given = r#","options":{"network":"web","mtu":"1300","overlay.label.a":"b","overlay.service.name":"c"}"#;
        let DriverOptions { cluster, mtu, declared, .. } = options(given).unwrap();
        assert_eq!((cluster.as_str(), mtu, declared.labels["a"].as_str()), ("web", Some(1300), "b"));
        assert_eq!(declared.services["overlay.service.name"], "c");
    }

    #[test]
    fn what_an_overlay_network_cannot_do_is_refused_by_name() {
        for (fields, said) in [
            (r#","subnets":[{"subnet":"10.1.0.0/24"}]"#, "--subnet"),
            (r#","routes":[{}]"#, "--route"),
            (r#","network_interface":"br0""#, "--interface-name"),
            (r#","ipam_options":{"driver":"dhcp"}"#, "--ipam-driver"),
            (r#","options":{"vlan":"5"}"#, "\"vlan\" is unknown"),
            (r#","options":{"mtu":"576"}"#, "1280"),
            (r#","options":{"network":"../x"}"#, "network=NAME"),
            (r#","options":{"overlay.label.role":"a b"}"#, "labels"),
        ] {
            let error = options(fields).unwrap_err();
            assert!(error.contains(said), "{fields}: {error}");
        }
    }
}
