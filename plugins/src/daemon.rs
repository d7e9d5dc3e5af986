//! A client for the daemon that gives up before the engine does.

use std::net::IpAddr;
use std::path::Path;
use std::time::{Duration, Instant};

use overlay_control::api::{
    AddressBook, AddressHold, CheckInfo, DnsRequest, DnsStatus, EndpointInfo, EndpointLease, EndpointRequest,
    EndpointServices, HeldAddress, LabelChange, LimitRate, LimitRequest, NatRequest, NetworkCreate, NetworkInfo,
    NetworkRequest, PortSelector, PublishRequest, PublishedPort, Request, Response, ServiceInfo, ServiceRequest,
    ServiceResponse,
};
use overlay_control::{Client, Code, ControlError};
use overlay_wire::gossip::Labels;

use crate::attach::{Namespace, RouteQuery, Sharing};

/// The control socket unless a network names another.
pub(crate) const SOCKET: &str = "/run/overlay/overlayd.sock";
/// The total time for all calls to the daemon, so that an engine learns of a hung daemon within 3 s.
pub(crate) const BUDGET: Duration = Duration::from_millis(2500);
/// Up to this many ports are published one at a time, because a daemon still running from before an upgrade does not
/// accept lists.
const FEW: usize = 4;

/// A connection with a deadline.
pub(crate) struct Daemon {
    client: Client,
    deadline: Instant,
    /// The sockets that the engine has opened on the ports that it asks for.
    engine_sockets: Vec<u64>,
}

impl Daemon {
    pub(crate) fn connect(socket: &Path) -> Result<Self, ControlError> {
        Self::connect_until(socket, Instant::now() + BUDGET)
    }

    /// Connects. All calls on the connection share the deadline.
    pub(crate) fn connect_until(socket: &Path, deadline: Instant) -> Result<Self, ControlError> {
        Ok(Self { client: Client::connect(socket)?, deadline, engine_sockets: Vec::new() })
    }

    /// Allows ports to be published even though these sockets, given by inode, are listening on them.
    pub(crate) fn beside(self, engine_sockets: &[u64]) -> Self {
        Self { engine_sockets: engine_sockets.to_vec(), ..self }
    }

    fn call(&mut self, request: Request) -> Result<Response, ControlError> {
        let left = self.deadline.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return Err(ControlError::Timeout(BUDGET));
        }
        self.client.set_timeout(left)?;
        // The last call had only the rest of the budget.
        let whole =
            |error| if matches!(error, ControlError::Timeout(_)) { ControlError::Timeout(BUDGET) } else { error };
        self.client.call(request).map_err(whole)
    }

    pub(crate) fn prepare(&mut self, request: EndpointRequest) -> Result<EndpointLease, ControlError> {
        match self.call(Request::EndpointPrepare(request))? {
            Response::Lease(lease) => Ok(lease),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Plans how a new link shares routes with the container's existing links.
    pub(crate) fn sharing(
        &mut self,
        route_query: RouteQuery,
        namespace: &Namespace,
        lease: &EndpointLease,
    ) -> Result<Sharing, ControlError> {
        Sharing::find(route_query, namespace, lease, |request| self.call(request))
    }

    /// Publishes all of the ports or none, and returns them in order. They are removed with the endpoint.
    pub(crate) fn publish(&mut self, requests: Vec<PublishRequest>) -> Result<Vec<PublishedPort>, ControlError> {
        if !requests.is_empty() && !self.engine_sockets.is_empty() {
            return self.ports(NatRequest::PublishBeside { ports: requests, sockets: self.engine_sockets.clone() });
        }
        if requests.len() > FEW {
            return self.ports(NatRequest::PublishAll(requests));
        }
        let mut ports = Vec::with_capacity(requests.len());
        for request in requests {
            ports.extend(self.ports(NatRequest::Publish(request))?);
        }
        Ok(ports)
    }

    fn ports(&mut self, request: NatRequest) -> Result<Vec<PublishedPort>, ControlError> {
        match self.call(Request::Nat(request))? {
            Response::PublishedPorts(ports) => Ok(ports),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Sets an endpoint's names. They are removed with the endpoint.
    pub(crate) fn name(&mut self, endpoint: &str, names: Vec<String>) -> Result<(), ControlError> {
        let endpoint = endpoint.to_owned();
        self.call(Request::Dns(DnsRequest::SetNames { endpoint, names })).map(drop)
    }

    /// The status of the DNS server.
    pub(crate) fn dns(&mut self) -> Result<DnsStatus, ControlError> {
        match self.call(Request::Dns(DnsRequest::Status))? {
            Response::Dns(status) => Ok(status),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Creates or joins a cluster network. Returns whether it is new to this host.
    pub(crate) fn create_network(&mut self, create: NetworkCreate) -> Result<bool, ControlError> {
        match self.call(Request::Network(NetworkRequest::Create(create)))? {
            Response::Done { changed, .. } => Ok(changed),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Takes this host out of a network. Succeeds even if the host is not in it or others on the host still use it.
    pub(crate) fn leave_network(&mut self, name: &str) -> Result<(), ControlError> {
        let fine = [Code::NotFound.name(), Code::Conflict.name()];
        match self.call(Request::Network(NetworkRequest::Remove { name: name.to_owned() })) {
            Err(ControlError::Api(error)) if fine.contains(&error.code.as_str()) => Ok(()),
            other => other.map(drop),
        }
    }

    /// Every network of the cluster.
    pub(crate) fn networks(&mut self) -> Result<Vec<NetworkInfo>, ControlError> {
        match self.call(Request::Network(NetworkRequest::List))? {
            Response::Networks(networks) => Ok(networks),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Looks up a cluster network; `None` if it is unknown.
    pub(crate) fn show_network(&mut self, name: &str) -> Result<Option<NetworkInfo>, ControlError> {
        match self.call(Request::Network(NetworkRequest::Show { name: name.to_owned() })) {
            Ok(Response::Networks(mut networks)) => Ok(networks.pop()),
            Ok(other) => Err(ControlError::Unexpected(other.name())),
            Err(ControlError::Api(error)) if error.code.as_str() == Code::NotFound.name() => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Gives an endpoint the labels that it was prepared without.
    pub(crate) fn label(&mut self, endpoint: &str, labels: Labels) -> Result<(), ControlError> {
        let change = LabelChange { endpoint: endpoint.to_owned(), set: labels, remove: Vec::new() };
        self.call(Request::EndpointLabel(change)).map(drop)
    }

    /// Registers the service instances that run in a container. They are removed with its endpoint. The daemon reports
    /// any that it rejects.
    pub(crate) fn serve(&mut self, services: EndpointServices) -> Result<(), ControlError> {
        self.call(Request::Service(ServiceRequest::Attach(Box::new(services)))).map(drop)
    }

    /// Every service of the cluster, with its instances.
    pub(crate) fn services(&mut self) -> Result<Vec<ServiceInfo>, ControlError> {
        match self.ask_services(ServiceRequest::List)? {
            ServiceResponse::Services(services) => Ok(services),
            _ => Err(ControlError::Unexpected("service")),
        }
    }

    /// The checks of this host's instances.
    pub(crate) fn checks(&mut self) -> Result<Vec<CheckInfo>, ControlError> {
        match self.ask_services(ServiceRequest::Checks)? {
            ServiceResponse::Checks(checks) => Ok(checks),
            _ => Err(ControlError::Unexpected("service")),
        }
    }

    fn ask_services(&mut self, request: ServiceRequest) -> Result<ServiceResponse, ControlError> {
        match self.call(Request::Service(request))? {
            Response::Service(answer) => Ok(*answer),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    /// Lets an endpoint's services finish their existing connections.
    pub(crate) fn drain(&mut self, endpoint: &str) -> Result<(), ControlError> {
        let endpoint = endpoint.to_owned();
        self.call(Request::Service(ServiceRequest::DrainEndpoint { endpoint })).map(drop)
    }

    /// Unpublishes all of an owner's ports.
    pub(crate) fn unpublish(&mut self, owner: &str) -> Result<(), ControlError> {
        let selector = PortSelector { owner: Some(owner.to_owned()), ..PortSelector::default() };
        self.call(Request::Nat(NatRequest::Unpublish(selector))).map(drop)
    }

    pub(crate) fn published(&mut self) -> Result<Vec<PublishedPort>, ControlError> {
        match self.call(Request::Nat(NatRequest::List))? {
            Response::PublishedPorts(ports) => Ok(ports),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    pub(crate) fn commit(&mut self, lease: u64) -> Result<(), ControlError> {
        self.call(Request::EndpointCommit { lease }).map(drop)
    }

    /// Limits the rates at which an endpoint sends and receives.
    pub(crate) fn limit(&mut self, selector: String, from: LimitRate, to: LimitRate) -> Result<(), ControlError> {
        self.call(Request::Limit(LimitRequest::Set { selector, from: Some(from), to: Some(to) })).map(drop)
    }

    pub(crate) fn abort(&mut self, lease: u64) -> Result<(), ControlError> {
        self.call(Request::EndpointAbort { lease }).map(drop)
    }

    /// Removes an endpoint; false when there was none.
    pub(crate) fn remove(&mut self, name: &str) -> Result<bool, ControlError> {
        match self.call(Request::EndpointRemove { name: name.to_owned() }) {
            Ok(_) => Ok(true),
            Err(ControlError::Api(error)) if error.code.as_str() == Code::NotFound.name() => Ok(false),
            Err(error) => Err(error),
        }
    }

    pub(crate) fn endpoints(&mut self) -> Result<Vec<EndpointInfo>, ControlError> {
        match self.call(Request::EndpointList)? {
            Response::Endpoints(endpoints) => Ok(endpoints),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    pub(crate) fn hold(&mut self, wanted: AddressHold) -> Result<HeldAddress, ControlError> {
        match self.call(Request::AddressHold(wanted))? {
            Response::Held(held) => Ok(held),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }

    pub(crate) fn release(&mut self, owner: &str, address: IpAddr) -> Result<(), ControlError> {
        self.call(Request::AddressRelease { owner: owner.to_owned(), address }).map(drop)
    }

    pub(crate) fn addresses(&mut self) -> Result<AddressBook, ControlError> {
        match self.call(Request::AddressList)? {
            Response::Addresses(book) => Ok(book),
            other => Err(ControlError::Unexpected(other.name())),
        }
    }
}
