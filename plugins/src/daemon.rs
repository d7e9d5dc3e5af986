//! The plugins' client for the daemon.

pub(crate) mod timeouts;

use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use overlay_control::api::{
    AddressHold, AddressInventory, DnsStatus, EndpointInfo, EndpointLease, EndpointRequest, EndpointServices,
    EngineReport, HeldAddress, LabelChange, LimitRate, NetworkCreate, NetworkInfo, OmittedPart, PortSelector,
    PublishRequest, PublishedPort, RememberedAddress, call,
};
use overlay_control::{Call, Code, ControlClient, ControlError};
use overlay_wire::gossip::{LabelSet, WeakLabels};

use crate::attach::{Namespace, RoutePlan, RouteQuery};
use crate::dns_names;
use timeouts::{DaemonTimeouts, POLL_INTERVAL};

/// The control socket unless a network names another.
pub(crate) const SOCKET: &str = "/run/overlay/overlayd.sock";
/// The longest silence from the daemon, chosen so that an engine learns of a hang within 3 s.
pub(crate) const BUDGET: Duration = Duration::from_millis(2500);

/// A connection with time limits.
pub(crate) struct DaemonSession {
    client: ControlClient,
    socket: PathBuf,
    timeouts: DaemonTimeouts,
    /// The sockets that the engine has opened on the ports that it asks for.
    engine_sockets: Vec<u64>,
}

impl DaemonSession {
    pub(crate) fn connect(socket: &Path) -> Result<Self, ControlError> {
        Self::connect_with(socket, DaemonTimeouts::new(BUDGET))
    }

    /// Connects. All calls on the connection share the time limits.
    pub(crate) fn connect_with(socket: &Path, timeouts: DaemonTimeouts) -> Result<Self, ControlError> {
        let mut client = ControlClient::connect(socket)?;
        client.set_timeout(BUDGET)?;
        Ok(Self { client, socket: socket.to_owned(), timeouts, engine_sockets: Vec::new() })
    }

    /// Allows ports to be published even though these sockets, given by inode, are listening on them.
    pub(crate) fn with_engine_sockets(self, engine_sockets: &[u64]) -> Self {
        Self { engine_sockets: engine_sockets.to_vec(), ..self }
    }

    fn call<C: Call>(&mut self, request: C) -> Result<C::Answer, ControlError> {
        let interval = self.timeouts.remaining().clamp(POLL_INTERVAL / 5, POLL_INTERVAL);
        let answer = self.client.call_while(request, interval, || self.timeouts.check_alive(&self.socket));
        match &answer {
            Ok(_) | Err(ControlError::Api(_)) => self.timeouts.note_alive(),
            // A late answer would be taken for that of the next call.
            Err(ControlError::Timeout(_)) => _ = rustix::net::shutdown(&self.client, rustix::net::Shutdown::Both),
            Err(_) => {}
        }
        answer
    }

    /// Sends a report for `status` to show.
    pub(crate) fn report(&mut self, report: EngineReport) -> Result<(), ControlError> {
        self.call(call::Engine(report)).map(drop)
    }

    /// Reports the omitted parts of a container's configuration, if there are any.
    pub(crate) fn omit(
        &mut self,
        endpoint: &str,
        omission: OmittedPart,
        reasons: &[String],
    ) -> Result<(), ControlError> {
        if reasons.is_empty() {
            return Ok(());
        }
        self.report(EngineReport::Omitted { endpoint: endpoint.to_owned(), omission, why: reasons.join("; ") })
    }

    /// Reports why a container is not fit for new connections, or that it is.
    pub(crate) fn set_fitness(&mut self, endpoint: &str, fault: Option<&str>) -> Result<(), ControlError> {
        let (endpoint, fault) = (endpoint.to_owned(), fault.map(str::to_owned));
        self.call(call::service::EndpointFitness { endpoint, fault }).map(drop)
    }

    /// Begins to attach a container. `identity` is needed if the request does not tell it from others: see [`crate::identity`].
    pub(crate) fn prepare(
        &mut self,
        request: EndpointRequest,
        identity: Option<&str>,
    ) -> Result<EndpointLease, ControlError> {
        match identity.map(str::to_owned) {
            Some(identity) => self.call(call::ipam::PrepareFor { endpoint: Box::new(request), identity }),
            None => self.call(call::EndpointPrepare(request)),
        }
    }

    /// Plans how a new link shares routes with the container's existing links.
    pub(crate) fn sharing(
        &mut self,
        route_query: RouteQuery,
        namespace: &Namespace,
        lease: &EndpointLease,
    ) -> Result<RoutePlan, ControlError> {
        RoutePlan::find(route_query, namespace, lease, |request| self.call(request))
    }

    /// Publishes all of the ports or none, and returns them in order. They are removed with the endpoint.
    pub(crate) fn publish(&mut self, requests: Vec<PublishRequest>) -> Result<Vec<PublishedPort>, ControlError> {
        if requests.is_empty() {
            Ok(Vec::new())
        } else if self.engine_sockets.is_empty() {
            self.call(call::nat::PublishAll(requests))
        } else {
            self.call(call::nat::PublishBeside { ports: requests, sockets: self.engine_sockets.clone() })
        }
    }

    /// Gives an endpoint those of the names that DNS can carry, and reports the others. They are removed with the endpoint.
    pub(crate) fn name(&mut self, endpoint: &str, requested: &[String]) -> Result<Vec<String>, ControlError> {
        let (names, left_out) = dns_names::partition(requested.iter().map(String::as_str));
        self.call(call::dns::SetNames { endpoint: endpoint.to_owned(), names: names.clone() })?;
        self.omit(endpoint, OmittedPart::Names, &left_out).map(|()| names)
    }

    /// The status of the DNS server.
    pub(crate) fn dns(&mut self) -> Result<DnsStatus, ControlError> {
        self.call(call::dns::Status)
    }

    /// Has an endpoint's queries for outside names forwarded to these servers.
    pub(crate) fn set_dns_servers(&mut self, endpoint: &str, servers: Vec<IpAddr>) -> Result<(), ControlError> {
        self.call(call::dns::SetServers { endpoint: endpoint.to_owned(), servers }).map(drop)
    }

    /// Creates or joins a cluster network. Returns whether it is new to this host.
    pub(crate) fn create_network(&mut self, create: NetworkCreate) -> Result<bool, ControlError> {
        Ok(self.call(call::network::Create(create))?.changed)
    }

    /// Takes this host out of a network. Succeeds even if the host is not in it or others on the host still use it.
    pub(crate) fn leave_network(&mut self, name: &str) -> Result<(), ControlError> {
        let fine = [Code::NotFound.name(), Code::Conflict.name()];
        match self.call(call::network::Remove { name: name.to_owned() }) {
            Err(ControlError::Api(error)) if fine.contains(&error.code.as_str()) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Every network of the cluster.
    pub(crate) fn networks(&mut self) -> Result<Vec<NetworkInfo>, ControlError> {
        self.call(call::network::List)
    }

    /// Looks up a cluster network; `None` if it is unknown.
    pub(crate) fn show_network(&mut self, name: &str) -> Result<Option<NetworkInfo>, ControlError> {
        match self.call(call::network::Show { name: name.to_owned() }) {
            Ok(mut networks) => Ok(networks.pop()),
            Err(ControlError::Api(error)) if error.code.as_str() == Code::NotFound.name() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives an endpoint the labels that it was prepared without.
    pub(crate) fn label(&mut self, endpoint: &str, labels: LabelSet, weak: WeakLabels) -> Result<(), ControlError> {
        let change =
            LabelChange { endpoint: endpoint.to_owned(), set: labels, remove: Vec::new(), weak_labels: Some(weak) };
        self.call(call::EndpointLabel(change)).map(drop)
    }

    /// Registers the service instances that run in a container. They are removed with its endpoint. Those that the
    /// daemon rejects are reported.
    pub(crate) fn serve(&mut self, services: EndpointServices) -> Result<(), ControlError> {
        let endpoint = services.endpoint.clone();
        let notes = self.call(call::service::Attach(Box::new(services)))?.notes;
        self.omit(&endpoint, OmittedPart::Services, &notes)
    }

    /// Lets an endpoint's services finish their existing connections.
    pub(crate) fn drain(&mut self, endpoint: &str) -> Result<(), ControlError> {
        let endpoint = endpoint.to_owned();
        self.call(call::service::DrainEndpoint { endpoint }).map(drop)
    }

    /// Unpublishes all of an owner's ports.
    pub(crate) fn unpublish(&mut self, owner: &str) -> Result<(), ControlError> {
        let selector = PortSelector { owner: Some(owner.to_owned()), ..PortSelector::default() };
        self.call(call::nat::Unpublish(selector)).map(drop)
    }

    pub(crate) fn published(&mut self) -> Result<Vec<PublishedPort>, ControlError> {
        self.call(call::nat::List)
    }

    /// Whether the daemon takes relayed ports. The last release stays in charge if its take-over fails, and refuses them.
    pub(crate) fn takes_relayed_ports(&mut self) -> Result<bool, ControlError> {
        Ok(!self.call(call::Version)?.version.starts_with("0.6."))
    }

    pub(crate) fn commit(&mut self, lease: u64) -> Result<(), ControlError> {
        self.call(call::EndpointCommit { lease }).map(drop)
    }

    /// Limits the rates at which an endpoint sends and receives.
    pub(crate) fn limit(&mut self, selector: String, from: LimitRate, to: LimitRate) -> Result<(), ControlError> {
        self.call(call::limit::Set { selector, from: Some(from), to: Some(to) }).map(drop)
    }

    pub(crate) fn abort(&mut self, lease: u64) -> Result<(), ControlError> {
        self.call(call::EndpointAbort { lease }).map(drop)
    }

    /// Removes an endpoint; false when there was none.
    pub(crate) fn remove(&mut self, name: &str) -> Result<bool, ControlError> {
        match self.call(call::EndpointRemove { name: name.to_owned() }) {
            Ok(_) => Ok(true),
            Err(ControlError::Api(error)) if error.code.as_str() == Code::NotFound.name() => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn endpoints(&mut self) -> Result<Vec<EndpointInfo>, ControlError> {
        self.call(call::EndpointList)
    }

    pub(crate) fn hold(&mut self, requested: AddressHold, identity: Option<&str>) -> Result<HeldAddress, ControlError> {
        match identity.map(str::to_owned) {
            Some(identity) => self.call(call::ipam::HoldFor { hold: requested, identity }),
            None => self.call(call::AddressHold(requested)),
        }
    }

    pub(crate) fn release(&mut self, owner: &str, address: IpAddr, identity: Option<&str>) -> Result<(), ControlError> {
        let owner = owner.to_owned();
        match identity.map(str::to_owned) {
            Some(identity) => self.call(call::ipam::ReleaseFor { owner, address, identity }).map(drop),
            None => self.call(call::AddressRelease { owner, address }).map(drop),
        }
    }

    /// The addresses that wait for a container.
    pub(crate) fn remembered(&mut self) -> Result<Vec<RememberedAddress>, ControlError> {
        self.call(call::ipam::Remembered)
    }

    pub(crate) fn addresses(&mut self) -> Result<AddressInventory, ControlError> {
        self.call(call::AddressList)
    }
}
