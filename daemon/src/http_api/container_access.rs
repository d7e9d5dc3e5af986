//! The HTTP rights of containers. A container may find services and, if `services.containers` allows it, register instances at its own
//! address. It may not act on others or make this host act for it, because the host's checks can reach what the container may not.

use std::net::IpAddr;

use axum::http::{Method, StatusCode, Uri};
use overlay_services::consul::{HOST_CHECK, NODE_MAINTENANCE};
use overlay_wire::service::{CheckProbe, CheckSpec, Registration};

use super::HttpState;
use super::refusal::HttpError;
use crate::changes::director_handle::DirectorRequest;
use crate::discovery::services::{OwningEndpoint, RegistrationSource, RegistryActor, UnnamedChecks};

/// Paths that containers may read: the services, but not the host's status, flows or events.
const READABLE: [&str; 10] = [
    "/v1/agent/",
    "/v1/catalog/",
    "/v1/health/",
    "/v1/kv/",
    "/v1/status/",
    "/v1/sd/",
    "/v1/overlay/services",
    "/v1/overlay/instances",
    "/eureka/",
    "/healthz",
];
/// Exceptions to [`READABLE`].
const UNREADABLE: [&str; 2] = ["/v1/agent/metrics", "/v1/agent/maintenance"];
/// Paths that containers may write.
const WRITABLE: [&str; 3] = ["/v1/agent/service/", "/v1/agent/check/", "/eureka/"];

fn is_below(path: &str, prefixes: &[&str]) -> bool {
    prefixes.iter().any(|prefix| path.starts_with(prefix))
}

fn forbidden(why: &str) -> HttpError {
    HttpError::new(StatusCode::FORBIDDEN, why)
}

pub(super) fn may_read(path: &str) -> Result<(), HttpError> {
    if is_below(path, &READABLE) && !is_below(path, &UNREADABLE) {
        return Ok(());
    }
    Err(forbidden("this is open only to users of the host"))
}

pub(super) fn may_write(path: &str, may_register: bool) -> Result<(), HttpError> {
    if !may_register {
        let message = "containers can look up services here but not register them: the host's administrator allows that with \
                    `containers = \"register\"` in [services]";
        return Err(forbidden(message));
    }
    if is_below(path, &WRITABLE) { Ok(()) } else { Err(forbidden("this is open only to users of the host")) }
}

/// The client of a request: a container's address, or `None` for a user of the host.
#[derive(Debug, Clone)]
pub(super) struct RequestClient(pub(super) Option<IpAddr>);

impl RequestClient {
    pub(super) fn container(&self) -> Option<IpAddr> {
        self.0
    }

    pub(super) fn actor(&self) -> RegistryActor {
        self.0.map_or(RegistryActor::Host, RegistryActor::Container)
    }

    /// Refuses checks that would reach anything but the container itself, or pass for checks of the host.
    pub(super) fn check_target(&self, check: &CheckSpec) -> Result<(), HttpError> {
        let Some(own) = self.0 else { return Ok(()) };
        if check.id == NODE_MAINTENANCE || check.id.starts_with(HOST_CHECK) {
            return Err(forbidden("this id is reserved for checks of the host: choose another"));
        }
        let target = match &check.probe {
            CheckProbe::Ttl(_) => return Ok(()),
            CheckProbe::Tcp(address) => Some(address.ip()),
            CheckProbe::Http(url) => url.parse::<Uri>().ok().and_then(|url| {
                let host = url.host()?;
                host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host).parse().ok()
            }),
        };
        if target == Some(own) {
            return Ok(());
        }
        Err(forbidden(&format!("a container can only register checks on itself: use its address, {own}")))
    }
}

impl HttpState {
    /// Registers an instance; a container's ends with the container.
    pub(super) async fn register(
        &self,
        by: &RequestClient,
        registration: Registration,
        unnamed: UnnamedChecks,
    ) -> Result<(), HttpError> {
        let mut attachment = None;
        if let Some(own) = by.container() {
            if registration.address != own || registration.external {
                return Err(forbidden(&format!("a container can only register itself: its address is {own}")));
            }
            registration.checks.iter().try_for_each(|check| by.check_target(check))?;
            attachment = Some(self.attachment_at(own).await?);
            // It may have had another address before it was restarted.
            self.remove_orphaned_instances();
        }
        self.parts.service_requests.may_register(&registration)?;
        let register = self.parts.service_requests.in_registry(move |registry| match attachment {
            Some(attachment) => registry.register_guest(attachment, registration, unnamed),
            None => registry.register(registration, RegistrationSource::Http, unnamed).map(drop),
        });
        register.await?;
        if by.container().is_some() {
            // The container may have gone meanwhile, and nothing else would remove the instance.
            self.remove_orphaned_instances();
        }
        Ok(self.parts.director.call(DirectorRequest::Services).await?)
    }

    /// The endpoint that has an address.
    async fn attachment_at(&self, address: IpAddr) -> Result<OwningEndpoint, HttpError> {
        let leases = self.parts.plumbing.read(|plumber| plumber.endpoints()).await;
        let leases = leases.map_err(|error| HttpError::new(StatusCode::SERVICE_UNAVAILABLE, error.to_string()))?;
        let lease = leases.into_iter().find(|lease| lease.addresses.contains(&address));
        let lease = lease.ok_or_else(|| forbidden("this container is no longer attached to the overlay"))?;
        Ok(OwningEndpoint { endpoint: lease.name, lease: lease.id })
    }

    /// Removes the instances of containers that are gone.
    fn remove_orphaned_instances(&self) {
        let parts = &self.parts;
        let attachments = parts.plumbing.local_attachments().borrow().clone();
        parts.service_state.registry.retain_attached(&attachments);
    }
}

pub(super) fn is_read(method: &Method) -> bool {
    [Method::GET, Method::HEAD].contains(method)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containers_see_services_and_nothing_of_the_host() {
        for open in
            ["/v1/health/service/web", "/v1/catalog/services", "/v1/agent/self", "/eureka/apps", "/v1/sd/prometheus"]
        {
            assert!(may_read(open).is_ok(), "{open}");
        }
        for closed in [
            "/",
            "/metrics",
            "/v1/agent/metrics",
            "/v1/overlay/flows",
            "/v1/overlay/mesh",
            "/v1/overlay/sites/shop.example.com",
            "/v1/overlay/status",
            "/v1/overlay/events",
            "/page.js",
        ] {
            assert!(may_read(closed).is_err(), "{closed}");
        }
        assert!(may_write("/v1/agent/service/register", true).is_ok());
        assert!(may_write("/v1/agent/service/register", false).is_err());
        for closed in
            ["/v1/agent/maintenance", "/v1/overlay/services/web", "/v1/catalog/register", "/v1/overlay/policies"]
        {
            assert!(may_write(closed, true).is_err(), "{closed}");
        }
    }

    #[test]
    fn container_lets_the_host_reach_itself_alone() {
        let own: IpAddr = "10.42.1.7".parse().expect("an address");
        let (container_access, user) = (RequestClient(Some(own)), RequestClient(None));
        let http = |url: &str| CheckSpec::new(CheckProbe::Http(url.to_owned()));
        assert!(container_access.check_target(&http("http://10.42.1.7:8080/healthz")).is_ok());
        assert!(container_access.check_target(&CheckSpec::new(CheckProbe::Tcp((own, 80).into()))).is_ok());
        for url in
            ["http://127.0.0.1:8500/v1/overlay/status", "http://10.42.1.7@127.0.0.1/", "http://localhost/", "http://a/"]
        {
            assert!(container_access.check_target(&http(url)).is_err(), "{url}");
            assert!(user.check_target(&http(url)).is_ok(), "{url}");
        }
        assert!(
            RequestClient(Some("fd42::7".parse().expect("an address")))
                .check_target(&http("http://[fd42::7]:80/"))
                .is_ok()
        );
    }
}
