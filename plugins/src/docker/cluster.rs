//! Maps each Docker network to a cluster network, and joins that network.
//!
//! Drivers are not told the names of Docker networks, and dockerd lists a network only after the driver has accepted
//! it. So the plugin asks for the name right afterwards, or at the latest when the first container needs an address. A
//! container is given nothing until its network is known.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use overlay_control::api::{AddressHold, NetworkCreate};
use overlay_control::{Code, ControlError};
use overlay_wire::gossip::networks::{DEFAULT_NETWORK, is_network_name};

use super::driver::{CallDeadline, DockerDriver};
use super::refusal::CallRefusal;
use super::state::{ClusterMapping, NetworkRecord};
use crate::daemon::DaemonSession;

/// The option that names the network of the cluster, for the address driver and the network driver alike.
pub(super) const NETWORK_OPTION: &str = "network";
/// How long dockerd may take to report a name.
const NAME_TIMEOUT: Duration = Duration::from_millis(800);

impl ClusterMapping {
    /// Interprets the option. Without one, the Docker network's name is used.
    pub(super) fn of(option: Option<&str>) -> Self {
        match option {
            None => Self::OfItsName,
            Some(DEFAULT_NETWORK) => Self::Default,
            Some(name) => Self::Named(name.to_owned()),
        }
    }

    /// The name, unless this is the default network.
    pub(super) fn name(&self) -> Option<&str> {
        match self {
            Self::Named(name) => Some(name),
            Self::Default | Self::OfItsName => None,
        }
    }
}

/// The network of the cluster that IPAM options name.
pub(super) fn parse_cluster_network(options: &BTreeMap<String, String>) -> Result<Option<String>, CallRefusal> {
    if let Some(key) = options.keys().find(|key| *key != NETWORK_OPTION && !key.starts_with("com.docker.")) {
        let shown: String = key.chars().take(64).collect();
        return Err(CallRefusal::new(format!(
            "overlayd: IPAM option {shown:?} is unknown; there is `--ipam-opt {NETWORK_OPTION}=NAME`"
        )));
    }
    let name = options.get(NETWORK_OPTION).filter(|name| !name.is_empty());
    name.map(|name| if name == DEFAULT_NETWORK { Ok(name.clone()) } else { checked(name) }).transpose()
}

/// Checks that a name is valid for a cluster network.
pub(super) fn checked(name: &str) -> Result<String, CallRefusal> {
    if is_network_name(name) {
        return Ok(name.to_owned());
    }
    let shown: String = name.chars().take(64).collect();
    Err(CallRefusal::new(format!(
        "overlayd: no network of the cluster can be called {shown:?}: use letters, digits, dot, dash and underscore, first a \
         letter or digit, at most 63; or name another with `--ipam-opt {NETWORK_OPTION}=NAME`"
    )))
}

impl DockerDriver {
    /// Joins and returns the cluster network for a Docker network; `None` means the default one.
    pub(super) fn bind(&self, network: &str, deadline: &CallDeadline) -> Result<Option<String>, CallRefusal> {
        let unknown =
            || CallRefusal::new("overlayd: this network is not known; remove the Docker network and create it again");
        let current = || self.state.lock().network(network).cloned().ok_or_else(unknown);
        match current()?.cluster {
            ClusterMapping::Default => return Ok(None),
            ClusterMapping::Named(name) => return Ok(Some(name)),
            ClusterMapping::OfItsName => {}
        }
        let name = checked(&self.docker_name(network)?)?;
        // The lock keeps the network from being removed meanwhile.
        let _alone = self.lock_pending(deadline);
        let known = current()?;
        let joined = join(&mut self.daemon(deadline)?, &name, known.internal)?;
        self.state.lock().networks.change(network, |network| {
            network.cluster = ClusterMapping::Named(name.clone());
            network.joined |= joined;
        })?;
        Ok(Some(name))
    }

    fn docker_name(&self, network: &str) -> Result<String, CallRefusal> {
        let failed = |why: String| {
            CallRefusal::new(format!(
                "overlayd: dockerd did not report the name of this network, by which the cluster knows it: {why}; try again, or \
                 create the network with `--ipam-opt {NETWORK_OPTION}=NAME`"
            ))
        };
        match self.dockerd.network(network, NAME_TIMEOUT) {
            Ok(Some(known)) => {
                self.state.lock().set_name(network, &known.name)?;
                Ok(known.name)
            }
            Ok(None) => Err(failed("it does not have it yet".to_owned())),
            Err(error) => Err(failed(error.to_string())),
        }
    }

    /// Joins the cluster network that `CreateNetwork` names. Returns whether it is new to this host.
    pub(super) fn join_named(&self, network: &NetworkRecord, deadline: &CallDeadline) -> Result<bool, CallRefusal> {
        match network.cluster.name() {
            None => Ok(false),
            Some(name) => join(&mut self.daemon(deadline)?, name, network.internal),
        }
    }

    /// Reserves an address for a container in a Docker network.
    pub(super) fn reserve_for_container(
        &self,
        network: &str,
        mut hold: AddressHold,
        identity: Option<&str>,
        deadline: &CallDeadline,
    ) -> Result<IpAddr, CallRefusal> {
        let name = self.bind(network, deadline)?;
        hold.network = Some(name.clone().unwrap_or_else(|| DEFAULT_NETWORK.to_owned()));
        let mut daemon = self.daemon(deadline)?;
        match (daemon.hold(hold.clone(), identity), name) {
            (Err(ControlError::Api(api)), Some(name)) if api.code.as_str() == Code::NotFound.name() => {
                // Someone has taken this host out of the network in the meantime.
                let internal = self.state.lock().network(network).is_some_and(|network| network.internal);
                let joined = join(&mut daemon, &name, internal)?;
                self.state.lock().networks.change(network, |network| network.joined |= joined)?;
                Ok(daemon.hold(hold, identity)?.address)
            }
            (held, _) => Ok(held?.address),
        }
    }

    /// Asks for the network names that are still unknown. Returns whether all are now known.
    pub(super) fn bind_all(&self) -> bool {
        let is_unknown =
            |one: &NetworkRecord| !one.deleted && (one.cluster == ClusterMapping::OfItsName || one.name.is_none());
        let unknown: Vec<(String, ClusterMapping)> = {
            let state = self.state.lock();
            let unknown = state.networks.iter().filter(|(_, one)| is_unknown(one));
            unknown.map(|(id, one)| (id.clone(), one.cluster.clone())).collect()
        };
        // A refusal is reported to whoever starts the first container.
        let failed = unknown.iter().filter(|(network, cluster)| match cluster {
            ClusterMapping::OfItsName => self.bind(network, &CallDeadline::for_attempt()).is_err(),
            ClusterMapping::Default | ClusterMapping::Named(_) => self.docker_name(network).is_err(),
        });
        failed.count() == 0
    }

    /// Forgets a network that dockerd removed. If it was the last with that name, this host leaves the cluster network.
    pub(super) fn leave_cluster(&self, daemon: &mut DaemonSession, network: &str) -> Result<(), CallRefusal> {
        let (name, joined, heir) = {
            let state = self.state.lock();
            let Some(gone) = state.networks.get(network).filter(|one| one.deleted) else { return Ok(()) };
            let is_heir = |one: &NetworkRecord| !one.deleted && one.cluster == gone.cluster;
            let heir = state.networks.iter().find(|(_, one)| is_heir(one)).map(|(id, _)| id.clone());
            (gone.cluster.name().map(str::to_owned), gone.joined, heir)
        };
        match (name, heir) {
            (Some(_), Some(heir)) => {
                self.state.lock().networks.change(&heir, |network| network.joined |= joined)?;
            }
            (Some(name), None) if joined => daemon.leave_network(&name)?,
            _ => {}
        }
        self.state.lock().networks.remove(network)?;
        Ok(())
    }
}

fn join(daemon: &mut DaemonSession, name: &str, internal: bool) -> Result<bool, CallRefusal> {
    let create = NetworkCreate { name: name.to_owned(), internal, ..NetworkCreate::default() };
    Ok(daemon.create_network(create)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_name_a_network_or_are_refused() {
        let options =
            |key: &str, value: &str| parse_cluster_network(&BTreeMap::from([(key.to_owned(), value.to_owned())]));
        assert_eq!(options("network", "web").unwrap(), Some("web".to_owned()));
        assert_eq!(options("network", "default").unwrap(), Some("default".to_owned()));
        assert_eq!(options("network", "").unwrap(), None);
        assert_eq!(options("com.docker.network.x", "y").unwrap(), None);
        assert_eq!(parse_cluster_network(&BTreeMap::new()).unwrap(), None);
        for (key, value) in [("network", "../x"), ("network", "a b"), ("colour", "red")] {
            assert!(options(key, value).unwrap_err().to_string().contains("network=NAME"), "{key}={value}");
        }
        assert_eq!(ClusterMapping::of(Some("default")), ClusterMapping::Default);
        assert_eq!(ClusterMapping::of(None), ClusterMapping::OfItsName);
        assert_eq!(ClusterMapping::of(Some("web")).name(), Some("web"));
    }
}
