//! Resolves the backend of a path: the Service's port, and TLS to it.

use std::sync::Arc;

use super::{HostBuilder, IngressLocation};
use crate::gateway::{BackendTrust, RouteBackend, ServiceTls};
use crate::kubernetes::ingress::settings::UpstreamTls;
use crate::kubernetes::ingress::verdict::{IngressRefusal, IngressWarning};
use crate::kubernetes::service::{PortRef, ServiceError};
use crate::kubernetes::{ObjectKey, PlannedPool};
use crate::names::is_host_name;
use crate::rule::UpstreamProtocol;

impl<'a> HostBuilder<'a> {
    /// The Service of a location, with the protocol and TLS settings of `main`.
    pub(super) fn backend(
        &mut self,
        location: &IngressLocation<'_>,
        main: &IngressLocation<'_>,
    ) -> Result<RouteBackend, IngressRefusal> {
        let settings = &main.ingress.settings;
        let mut backend = RouteBackend { weight: 1, protocol: settings.protocol, ..RouteBackend::default() };
        match self.pool(location) {
            Ok(pool) => backend.pool = Some(self.insert_pool(pool)),
            Err(error) => self.warn(location, IngressWarning::Backend(error)),
        }

        if let Some(own) = &settings.tls {
            let tls = self.inherited_tls(main, own).transpose()?;
            backend.tls = Some(self.backend_tls(main, tls.unwrap_or(own))?);
        }
        Ok(backend)
    }

    pub(super) fn insert_pool(&mut self, pool: PlannedPool) -> String {
        let key = pool.key.clone();
        self.pools.insert(Arc::new(pool));
        key
    }

    fn pool(&mut self, location: &IngressLocation<'_>) -> Result<PlannedPool, ServiceError> {
        let service = ObjectKey::new(&location.object.key.namespace, &location.path.service);
        let port = &location.path.port;
        let by_target = |error| self.cluster.pool(&service, &PortRef::Target(port.clone().into())).map_err(|_| error);
        let pool = self.cluster.pool(&service, port).or_else(by_target)?;

        let Some(spec) = self.cluster.service(&service) else { return Ok(pool) };
        let pool = spec.follow_target_port(&service, port, pool);
        if spec.has_other_port_in_nginx(port) {
            self.warn(location, IngressWarning::OtherPort { service, port: port.to_string() });
        }
        Ok(pool)
    }

    /// The location whose `proxy-ssl-*` ingress-nginx gives to the whole host: the oldest whose Secret has authorities.
    pub(super) fn tls_source(&self) -> Option<&'a IngressLocation<'a>> {
        let has_authorities = |location: &&IngressLocation<'_>| match &location.ingress.settings.tls_for_host {
            None => false,
            Some(Ok(UpstreamTls { secret: Some(secret), verified_name: None, .. })) => {
                location.secret(secret).is_ok_and(|secret| self.cluster.authorities(&secret).is_ok())
            }
            // A requirement to verify holds even if it cannot be met.
            Some(_) => true,
        };
        let with_paths = self.locations.iter().filter(|location| location.has_backend());
        with_paths.filter(has_authorities).min_by_key(|location| location.object.order_in_nginx())
    }

    /// The settings that a location without a Secret of its own takes from its host.
    fn inherited_tls(
        &mut self,
        main: &IngressLocation<'_>,
        own: &UpstreamTls,
    ) -> Option<Result<&'a UpstreamTls, IngressRefusal>> {
        // nginx's `proxy_ssl_*` do not apply to gRPC.
        let source = self.tls_source.filter(|_| main.ingress.settings.protocol == UpstreamProtocol::Http1)?;
        let shared = source.ingress.settings.tls_for_host.as_ref()?;
        let holder = source.object.key.clone();

        if let Some(secret) = &own.secret {
            // nginx would show the host's certificate if this Secret has none.
            if holder != *main.object.key && main.secret(secret).is_ok_and(|secret| self.cluster.lacks_key(&secret)) {
                let name = "proxy-ssl-secret".to_owned();
                self.warn(main, IngressWarning::UncomparedPair { scope: "its host".to_owned(), other: holder, name });
            }
            return None;
        }
        // A namespace that shares the host must not get the owner's client certificate.
        if holder.namespace != main.object.key.namespace {
            let consequence = "applies to its whole host in ingress-nginx, but here only in its own namespace";
            self.warn(main, IngressWarning::DiffersByOther { name: "proxy-ssl-secret", holder, consequence });
            return None;
        }
        Some(shared.as_ref().map_err(Clone::clone))
    }

    fn backend_tls(
        &mut self,
        location: &IngressLocation<'_>,
        settings: &UpstreamTls,
    ) -> Result<ServiceTls, IngressRefusal> {
        let mut tls = ServiceTls {
            server_name: settings.server_name.clone(),
            trust: BackendTrust::Anybody,
            names: Vec::from_iter(settings.verified_name.clone()),
            client: None,
        };

        if let Some(secret) = &settings.secret {
            let secret = location.secret(secret)?;
            if settings.verified_name.is_some() {
                tls.trust = BackendTrust::Given(self.cluster.authorities(&secret)?);
            }
            if !self.cluster.lacks_key(&secret) {
                tls.client = Some(self.cluster.certificate(&secret)?);
            }
        }

        match &settings.server_name {
            Some(name) if !is_host_name(name) => Err(IngressRefusal::InvalidServerName(name.clone())),
            _ => Ok(tls),
        }
    }
}
