//! Creates or removes one link of a container in a single call, for the short-lived CNI and podman plugins.
//!
//! The daemon owns the addresses, the veth pair and the host's routes. The container's end is configured here, because
//! this process has the privileges to do so. If a step fails, all earlier steps are undone.

pub(crate) mod claims;
mod error;
pub(crate) mod handover;
pub(crate) mod inspect;
pub(crate) mod naming;

use std::path::Path;
use std::time::Duration;

use overlay_control::api::{
    DnsStatus, EndpointInfo, EndpointLease, EndpointRequest, EndpointServices, EndpointState, EngineKind, LimitRate,
    OmittedPart, link_alias,
};
use overlay_control::{Code, ControlError};

pub(crate) use error::{LinkError, LinkErrorKind};

use crate::attach::{self, Namespace, NamespaceLock, OtherDefaultRoutes, RoutePlan, RouteQuery};
use crate::daemon::timeouts::DaemonTimeouts;
use crate::daemon::{BUDGET, DaemonSession};
use claims::{ClaimFiles, LinkClaims};
use handover::ArrivalError;
use inspect::InterfaceDetails;

/// How long a removal waits for other calls about the same container before it goes ahead.
const REMOVAL_LOCK_TIMEOUT: Duration = Duration::from_secs(3);

/// A link as the engine requested it.
#[derive(Debug)]
pub(crate) struct LinkSpec {
    pub(crate) request: EndpointRequest,
    /// The container's [identity](crate::identity), if it outlives the container's id.
    pub(crate) identity: Option<String>,
    /// Its ports and services.
    pub(crate) claims: LinkClaims,
    /// The hardware address of the container's end.
    pub(crate) mac: Option<String>,
    /// Its names in DNS.
    pub(crate) names: Vec<String>,
    /// The reasons why some of its labels are only weak.
    pub(crate) labels_left_out: Vec<String>,
    /// The container's limits on sending and receiving.
    pub(crate) limits: Option<(LimitRate, LimitRate)>,
}

/// A link that carries packets.
#[derive(Debug)]
pub(crate) struct AttachedLink {
    pub(crate) lease: EndpointLease,
    /// The host's end.
    pub(crate) host: InterfaceDetails,
    /// The container's end.
    pub(crate) inside: InterfaceDetails,
    /// The server that knows the container's names.
    pub(crate) dns: DnsStatus,
}

/// How a plugin reaches the daemon.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DaemonAccess<'a> {
    /// The daemon's control socket.
    pub(crate) socket: &'a Path,
    /// The inodes of the sockets that the engine uses to reserve the container's ports.
    pub(crate) engine_sockets: &'a [u64],
    /// How long the daemon may give no sign of life.
    pub(crate) budget: Duration,
}

impl<'a> DaemonAccess<'a> {
    /// Uses the default time limit, for an engine that opens no sockets beforehand.
    pub(crate) fn at(socket: &'a Path) -> Self {
        Self { socket, engine_sockets: &[], budget: BUDGET }
    }

    fn connect(self) -> Result<DaemonSession, ControlError> {
        Ok(DaemonSession::connect_with(self.socket, DaemonTimeouts::new(self.budget))?
            .with_engine_sockets(self.engine_sockets))
    }
}

/// Creates a link with its ports, services and names. On failure, nothing is left behind.
pub(crate) fn make(control: DaemonAccess<'_>, spec: &LinkSpec) -> Result<AttachedLink, LinkError> {
    let LinkSpec { request, identity, claims, mac, names, labels_left_out, limits } = spec;
    let namespace = Namespace::named(&request.netns);
    let _lock =
        NamespaceLock::take(&namespace).map_err(|error| LinkError::from_api(LinkErrorKind::Temporary, &error))?;
    let mut daemon = control.connect()?;
    let known = daemon.endpoints()?;
    ClaimFiles::default().prune(&known);
    let lease = prepare(&mut daemon, request, identity.as_deref(), &known)?;
    // Read the routes only now, because removing a leftover link removes its routes.
    let route_query = RouteQuery::run(&namespace).with_other_defaults(OtherDefaultRoutes::of(request.owner.as_deref()));
    let link =
        EndpointInfo { netns: request.netns.clone(), owner: request.owner.clone(), ..attach::endpoint_of(&lease) };
    let complete = || {
        // Before the first packet: a limit that cannot be set fails the call.
        if let Some((from, to)) = limits {
            daemon.limit(lease.name.clone(), *from, *to)?;
        }
        let sharing = daemon.sharing(route_query, &namespace, &lease)?;
        let (host, inside) = configure(&namespace, &lease, mac.as_deref(), &sharing)?;
        claim(&mut daemon, link.clone(), claims, &known)?;
        daemon.name(&lease.name, names)?;
        daemon.omit(&lease.name, OmittedPart::Labels, labels_left_out)?;
        let dns = daemon.dns()?;
        daemon.commit(lease.lease)?;
        Ok(AttachedLink { lease: lease.clone(), host, inside, dns })
    };
    complete().inspect_err(|_| {
        // The daemon removes the veth pair. If it is unreachable, we remove the pair and it notices later.
        handover::leave(&mut daemon, &ClaimFiles::default(), &lease.name, |daemon| {
            if daemon.abort(lease.lease).is_err() {
                attach::remove_link(&lease);
            }
        });
        clean(&link, &known);
    })
}

/// Gives the labels and services of `spec` to a link that was created with its labels pending. A missing link is
/// fine. Invalid services are reported as an event, because the container is already running.
pub(crate) fn supply(control: DaemonAccess<'_>, spec: &LinkSpec) -> Result<(), LinkError> {
    let LinkSpec { request, claims, .. } = spec;
    let namespace = Namespace::named(&request.netns);
    let _lock =
        NamespaceLock::take(&namespace).map_err(|error| LinkError::from_api(LinkErrorKind::Temporary, &error))?;
    let mut daemon = control.connect()?;
    let known = daemon.endpoints()?;
    let Some(link) = known.iter().find(|one| one.name == request.name && one.netns == request.netns) else {
        return Ok(());
    };
    daemon.label(&link.name, request.labels.clone(), request.weak_labels.clone().unwrap_or_default())?;
    daemon.omit(&link.name, OmittedPart::Labels, &spec.labels_left_out)?;
    let refused = claims.instances(&link.addresses).refused;
    if !refused.is_empty() {
        let endpoint = link.name.clone();
        return Ok(daemon.serve(EndpointServices {
            endpoint,
            engine: EngineKind::Cni,
            instances: Vec::new(),
            refused,
        })?);
    }
    // Its ports stay as they were granted.
    let claims = LinkClaims { ports: ClaimFiles::default().read(&link.name).ports, ..claims.clone() };
    claim(&mut daemon, link.clone(), &claims, &known)
}

/// Detaches the container in every case. If the daemon is unreachable, the link is removed here, and the daemon
/// releases the addresses once it notices.
pub(crate) fn remove(
    control: DaemonAccess<'_>,
    endpoint: &str,
    interface: &str,
    namespace: Option<&Namespace>,
) -> Result<(), LinkError> {
    let _lock = namespace.map(|namespace| NamespaceLock::take_within(namespace, REMOVAL_LOCK_TIMEOUT));
    let removed = control.connect().and_then(|mut daemon| {
        let known = daemon.endpoints()?;
        let Some(link) = known.iter().find(|one| one.name == endpoint) else {
            handover::leave(&mut daemon, &ClaimFiles::default(), endpoint, |_| ());
            return Ok(false);
        };
        detach(&mut daemon, link, &known).map(|()| true)
    });
    match removed {
        Ok(true) => Ok(()),
        Err(ControlError::Api(api)) if api.code.as_str() != Code::NotMember.name() => {
            Err(ControlError::Api(api).into())
        }
        // The link is already gone, or the daemon is unreachable.
        Ok(false) | Err(_) => {
            ClaimFiles::default().remove(endpoint);
            inspect::remove_link(&link_alias(endpoint, interface))
        }
    }
}

/// Removes an endpoint, and lets the container's other links take over.
pub(crate) fn detach(
    daemon: &mut DaemonSession,
    link: &EndpointInfo,
    known: &[EndpointInfo],
) -> Result<(), ControlError> {
    handover::leave(daemon, &ClaimFiles::default(), &link.name, |daemon| daemon.remove(&link.name))?;
    clean(link, known);
    Ok(())
}

/// Removes the rules of a deleted link. They matter only if the container had other links.
fn clean(link: &EndpointInfo, known: &[EndpointInfo]) {
    if !Namespace::named(&link.netns).is_bare() {
        attach::clean(link, known);
    }
}

/// Prepares an endpoint. Anything left by an earlier call for the same attachment is replaced, unless a container is
/// using it.
fn prepare(
    daemon: &mut DaemonSession,
    request: &EndpointRequest,
    identity: Option<&str>,
    known: &[EndpointInfo],
) -> Result<EndpointLease, LinkError> {
    if let Some(known) = known.iter().find(|one| one.name == request.name) {
        let there = Namespace::named(&known.netns);
        let used = known.state == EndpointState::Attached
            && there.check().is_ok()
            && InterfaceDetails::of(Some(&there), &known.interface)?.is_some();
        if used {
            let why = format!("it has {} in {}; the engine must detach it first", list(&known.addresses), known.netns);
            return Err(LinkError::new(LinkErrorKind::Refused, "the container is attached already", why));
        }
        daemon.remove(&request.name)?;
    }
    Ok(daemon.prepare(request.clone(), identity)?)
}

/// Configures the container's end and reads back both ends.
fn configure(
    namespace: &Namespace,
    lease: &EndpointLease,
    mac: Option<&str>,
    sharing: &RoutePlan,
) -> Result<(InterfaceDetails, InterfaceDetails), LinkError> {
    attach::configure(namespace, lease, mac, sharing)
        .map_err(|error| LinkError::from_api(LinkErrorKind::Namespace, &error))?;
    let gone = |name: &str| {
        LinkError::new(LinkErrorKind::Namespace, format!("{name} is gone again"), "somebody else removed it")
    };
    let host = InterfaceDetails::of(None, &lease.host_interface)?.ok_or_else(|| gone(&lease.host_interface))?;
    let inside = InterfaceDetails::of(Some(namespace), &lease.interface)?.ok_or_else(|| gone(&lease.interface))?;
    Ok((host, inside))
}

/// Checks what a new link claims, and gives it its share.
fn claim(
    daemon: &mut DaemonSession,
    link: EndpointInfo,
    claims: &LinkClaims,
    known: &[EndpointInfo],
) -> Result<(), LinkError> {
    if let Some(why) = claims.instances(&link.addresses).refused.first() {
        return Err(LinkError::new(LinkErrorKind::Request, "the service cannot be registered", why.clone()));
    }
    handover::arrive(daemon, link, claims, known).map_err(|error| match error {
        ArrivalError::Daemon(error) => error.into(),
        ArrivalError::Record(error) => {
            let why = format!("{error}; the plugin must be able to write there");
            LinkError::new(LinkErrorKind::Io, "the container's ports and services cannot be recorded", why)
        }
    })
}

fn list(addresses: &[std::net::IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
