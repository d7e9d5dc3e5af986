//! Host information for registrations: this host's names and addresses, and name lookups.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::http::StatusCode;
use overlay_forwarder::netlink;
use overlay_services::registrant::{LocalMachine, Registrant};
use overlay_wire::service::{Registration, SpecError};
use rtnetlink::packet_route::route::{RouteAddress, RouteAttribute, RouteMessage, RouteType};
use rtnetlink::packet_route::{AddressFamily, RouteNetlinkMessage};
use tokio::runtime::Handle;

use super::HttpState;
use super::container_access::RequestClient;
use super::refusal::HttpError;
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::services::UnnamedChecks;
use crate::http_api::HttpParts;
use crate::net::host_names;

/// How long the resolver may take for one name. Clients give up on a registration after 10 s or so.
const RESOLVE_WITHIN: Duration = Duration::from_secs(3);
/// A failure that took this long may be the resolver's own timeout, which can be set as low as 1 s (resolv.conf(5)).
const MIN_TIMEOUT: Duration = Duration::from_millis(950);

/// This host, for the time of one request. Its methods block.
struct ThisHost {
    addresses: Vec<IpAddr>,
    names: [String; 2],
    resolved: RefCell<BTreeMap<String, Option<Vec<IpAddr>>>>,
}

impl ThisHost {
    fn new(parts: &HttpParts) -> Self {
        let kernel = std::fs::read_to_string("/proc/sys/kernel/hostname").unwrap_or_default();
        let names = [parts.settings.config.load().node.name.clone(), kernel.trim().to_owned()];
        Self { addresses: parts.host_info.addresses.clone(), names, resolved: RefCell::default() }
    }
}

impl LocalMachine for ThisHost {
    fn overlay(&self) -> &[IpAddr] {
        &self.addresses
    }

    fn names(&self) -> &[String] {
        &self.names
    }

    fn has(&self, address: IpAddr) -> bool {
        is_local(address)
    }

    fn resolve(&self, name: &str) -> Option<Vec<IpAddr>> {
        let look_up = async {
            let began = Instant::now();
            match tokio::time::timeout(RESOLVE_WITHIN, host_names::lookup(name, 0)).await.ok()? {
                Ok(found) => Some(found.iter().map(|found| found.ip()).collect()),
                Err(_) => (began.elapsed() < MIN_TIMEOUT).then(Vec::new),
            }
        };
        self.resolved.borrow_mut().entry(name.to_owned()).or_insert_with(|| Handle::current().block_on(look_up)).clone()
    }
}

/// Whether the kernel delivers packets for an address to this host.
fn is_local(address: IpAddr) -> bool {
    let (family, bits, destination) = match address {
        IpAddr::V4(address) => (AddressFamily::Inet, 32, RouteAddress::Inet(address)),
        IpAddr::V6(address) => (AddressFamily::Inet6, 128, RouteAddress::Inet6(address)),
    };
    let mut request = RouteMessage::default();
    (request.header.address_family, request.header.destination_prefix_length) = (family, bits);
    request.attributes.push(RouteAttribute::Destination(destination));
    let answer = netlink::ask(RouteNetlinkMessage::GetRoute(request), 0);
    matches!(answer, Ok(Some(RouteNetlinkMessage::NewRoute(route))) if route.header.kind == RouteType::Local)
}

impl HttpState {
    /// Parses a body whose addresses depend on its sender. A host user's may need the resolver, so it is parsed on a blocking thread.
    pub(super) async fn read_body<T: Send + 'static>(
        &self,
        by: &RequestClient,
        read: impl FnOnce(Registrant<'_>) -> Result<T, SpecError> + Send + 'static,
    ) -> Result<T, HttpError> {
        if let Some(own) = by.container() {
            return Ok(read(Registrant::Container(own))?);
        }
        let parts = Arc::clone(&self.parts);
        let read = tokio::task::spawn_blocking(move || read(Registrant::Host(&ThisHost::new(&parts)))).await;
        Ok(read.map_err(|error| HttpError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))??)
    }

    /// Registers what a client of Consul or Eureka sent. A program of the host may use any address that the host has.
    pub(super) async fn register_client(
        &self,
        by: &RequestClient,
        registration: Registration,
        unnamed: UnnamedChecks,
    ) -> Result<(), HttpError> {
        let (parts, address) = (&self.parts, registration.address);
        if by.container().is_some() || !(parts.host_info.addresses.contains(&address) || is_local(address)) {
            return self.register(by, registration, unnamed).await;
        }
        let external = !parts.settings.config.load().node.prefixes.iter().any(|prefix| prefix.contains(address));
        let registration = Registration { external, ..registration };
        self.parts.service_requests.may_register(&registration)?;
        self.parts
            .service_requests
            .in_registry(move |registry| registry.register_on_host(registration, unnamed))
            .await?;
        Ok(self.parts.director.call(DirectorRequest::Services).await?)
    }
}
