//! Looks up the Secrets and the services behind the logins of one host.

use std::cmp::Reverse;

use super::{HostBuilder, IngressLocation};
use crate::gateway::{
    ANY_HOST, AuthSubrequest, BackendTrust, ClientCertificates, IngressLogin, RouteBackend, RouteRule, ServiceTls,
};
use crate::kubernetes::ingress::annotations::auth::snippet::set_header;
use crate::kubernetes::ingress::logins::{AuthUrlService, BasicAuthSettings, UserFormat};
use crate::kubernetes::ingress::snippet::{OverridePrecedence, PathOverride};
use crate::kubernetes::ingress::{IngressRefusal, IngressWarning};
use crate::kubernetes::service::{PortRef, ServiceError};
use crate::kubernetes::{InstanceSource, ObjectKey, PlannedPool};
use crate::rule::HtpasswdUser;

/// The requirement for client certificates that the oldest Ingress with `auth-tls-secret` sets for its host.
pub(super) struct HostCertRequirement {
    ingress: ObjectKey,
    /// `None` if it cannot be used, which closes the host.
    pub(super) clients: Option<ClientCertificates>,
}

impl<'a> HostBuilder<'a> {
    pub(super) fn host_requirement(&mut self) -> Option<HostCertRequirement> {
        let mut named =
            self.locations.iter().filter(|location| location.path.host != ANY_HOST && location.has_backend());
        let oldest = named.find(|location| location.ingress.settings.logins.clients.is_some())?;
        let clients = self.own_requirement(oldest);
        Some(HostCertRequirement {
            ingress: oldest.object.key.clone(),
            clients: self.accept(oldest, clients).flatten(),
        })
    }

    /// Adds the logins of a path to its rule. It returns `None` if any is refused, after reporting all.
    pub(super) fn add_logins(&mut self, main: &IngressLocation<'_>, route: &mut RouteRule) -> Option<()> {
        let logins = &main.ingress.settings.logins;
        let fits_host = self.check_requirement(main);
        let fits_host = self.accept(main, fits_host);

        if main.path.is_challenge() {
            route.login.get_or_insert_default().is_challenge = true;
        }
        if !logins.protects(&main.path.path) {
            return fits_host;
        }

        let users = logins.passwords.as_ref().map(|passwords| self.users(main, passwords)).transpose();
        let users = self.accept(main, users);
        let backend = logins.service.as_ref().map(|service| self.auth_backend(main, service)).transpose();
        let backend = self.accept(main, backend);
        let subrequest = logins.service.as_ref().map(|service| self.subrequest(main, service)).transpose();

        route.login = Some(Box::new(IngressLogin {
            subrequest: self.accept(main, subrequest)?,
            realm: logins.passwords.as_ref().and_then(|passwords| passwords.realm.clone()),
            satisfy_any: logins.satisfies_any.then(|| route.rule.sources.clone()),
            is_challenge: main.path.is_challenge(),
        }));
        route.rule.basic_auth = users?.unwrap_or_default();
        route.rule.forward_auth = logins.service.as_ref().map(|service| service.rule.clone().into());
        route.auth = backend?.map(Box::new);
        fits_host
    }

    /// The requirement of a location's own Ingress, if it has one with valid annotations.
    fn own_requirement(&self, location: &IngressLocation<'_>) -> Result<Option<ClientCertificates>, IngressRefusal> {
        let Some(requirement) = &location.ingress.settings.logins.clients else { return Ok(None) };
        let secret = requirement.secret.key(location.object.key)?;
        let ca = self.cluster.authorities(&secret)?;
        let crl = self.cluster.revocations(&secret)?;
        Ok(requirement.settings.clone().map(|settings| ClientCertificates {
            origin: secret.to_string(),
            ca,
            crl,
            ..settings
        }))
    }

    /// Checks that the host's requirement protects a path at least as its own Ingress asks.
    fn check_requirement(&self, main: &IngressLocation<'_>) -> Result<(), IngressRefusal> {
        let own = self.own_requirement(main)?;
        let Some(HostCertRequirement { ingress, clients }) = &self.cert_requirement else {
            return if own.is_some() { Err(IngressRefusal::CertificatesWithoutHost) } else { Ok(()) };
        };

        match (clients, own) {
            _ if main.ingress.settings.is_passthrough => Err(IngressRefusal::PassthroughWithAuth),
            // The Ingress at fault is refused already.
            (None, _) if main.path.is_challenge() || ingress == main.object.key => Ok(()),
            (None, _) => Err(IngressRefusal::UnusableCertificates(ingress.clone())),
            (Some(clients), Some(own)) if own.is_required() && !own.trusts_like(clients) => {
                Err(IngressRefusal::OtherCertificates(ingress.clone()))
            }
            (Some(_), _) => Ok(()),
        }
    }

    /// Warns if a path that is not redirected needs a client certificate.
    pub(super) fn warn_of_plain_http(&mut self, main: &IngressLocation<'_>) {
        let clients = self.cert_requirement.as_ref().and_then(|requirement| requirement.clients.as_ref());
        if clients.is_some_and(ClientCertificates::is_required) && !main.path.is_challenge() {
            let consequence = "closes plain HTTP too, which ingress-nginx serves without a certificate";
            self.warn(main, IngressWarning::Differs { name: "auth-tls-secret".to_owned(), consequence });
        }
    }

    fn users(
        &self,
        main: &IngressLocation<'_>,
        passwords: &BasicAuthSettings,
    ) -> Result<Vec<HtpasswdUser>, IngressRefusal> {
        let secret = passwords.secret.key(main.object.key)?;
        Ok(match passwords.format {
            UserFormat::File => self.cluster.users(&secret)?,
            UserFormat::Map => self.cluster.user_map(&secret)?,
        })
    }

    fn subrequest(
        &self,
        main: &IngressLocation<'_>,
        service: &AuthUrlService,
    ) -> Result<AuthSubrequest, IngressRefusal> {
        let mut subrequest = service.subrequest.clone();
        if let Some(config_map) = &service.header_map {
            for (name, value) in self.cluster.header_map(&config_map.key(main.object.key)?)? {
                set_header(&mut subrequest, &name, &value)
                    .map_err(|why| IngressRefusal::login("auth-proxy-set-headers", why))?;
            }
        }

        // The request skips the Ingress that serves its path, so it gets that one's changes here.
        if let Some(serving) = self.serving_location(main, service) {
            let settings = &serving.ingress.settings;
            let edits = settings.location.request_edits();
            subrequest.headers.extend(edits.map(|edit| (edit.name.clone(), edit.value.clone())));
            subrequest.host = settings.location.host.clone().or(subrequest.host).or(settings.extras.host.clone());
        }
        Ok(subrequest)
    }

    fn auth_backend(
        &mut self,
        main: &IngressLocation<'_>,
        service: &AuthUrlService,
    ) -> Result<RouteBackend, IngressRefusal> {
        match service.other_host(&main.path.host) {
            Some(host) => self.auth_on_other_host(main, host, service),
            None => self.auth_on_same_host(main, service),
        }
    }

    /// The backend of an `auth-url` that another path of this host serves.
    fn auth_on_same_host(
        &mut self,
        main: &IngressLocation<'_>,
        service: &AuthUrlService,
    ) -> Result<RouteBackend, IngressRefusal> {
        // Its Service is asked directly, so the Ingress must add nothing to the decision. A page for all paths would admit everybody.
        let is_fit = |location: &&IngressLocation<'_>| {
            let path = &location.path.path;
            path != "/" && location.settings().is_some_and(|own| own.only_forwards(path, &main.ingress.settings))
        };
        let Some(location) = self.serving_location(main, service).filter(is_fit) else {
            return Err(IngressRefusal::NoAuthIngress(service.path.clone()));
        };
        if self.snippets_interfere(main, location, &service.path) {
            return Err(IngressRefusal::SnippetOnAuthPath(service.path.clone()));
        }

        let backend = self.backend(location, location)?;
        if backend.pool.is_none() {
            let key = ObjectKey::new(&location.object.key.namespace, &location.path.service);
            self.cluster.pool(&key, &location.path.port)?;
        }
        Ok(backend)
    }

    /// Whether snippets do something to the path of `auth-url` that a direct request to its Service cannot repeat.
    fn snippets_interfere(&self, main: &IngressLocation<'_>, serving: &IngressLocation<'_>, path: &str) -> bool {
        let snippet = &serving.ingress.settings.location;
        let beats_path = |path_override: &&PathOverride| match path_override.precedence {
            OverridePrecedence::Prefix { length, .. } => length >= serving.path.path.len(),
            _ => true,
        };
        let mut of_server = self.server.iter().flat_map(|server| &server.path_overrides).filter(beats_path);
        if snippet.closes(path) || of_server.any(|path_override| path_override.matches(path)) {
            return true;
        }

        // Variables get their values from the protected request, so they suit only headers that it has too, such as the class's.
        let mut with_variables = snippet.request_edits().filter(|edit| edit.value.variables().next().is_some());
        with_variables.any(|edit| main.ingress.settings.location.request_edits().all(|own| own != edit))
    }

    /// The backend of an `auth-url` with a Service of the same namespace, or with a name that the controller looks up.
    fn auth_on_other_host(
        &mut self,
        main: &IngressLocation<'_>,
        host: &str,
        service: &AuthUrlService,
    ) -> Result<RouteBackend, IngressRefusal> {
        let port = service.port;
        let by_name =
            || PlannedPool { key: format!("{host}:{port}"), source: InstanceSource::Name(host.to_owned(), port) };
        let labels: Vec<&str> = host.split('.').collect();
        let pool = match labels[..] {
            [name, namespace, "svc", ..] if namespace == main.object.key.namespace => {
                match self.cluster.pool(&ObjectKey::new(namespace, name), &PortRef::Number(port)) {
                    // The URL could have had the external name itself.
                    Err(ServiceError::ForbiddenName { .. }) => by_name(),
                    pool => pool?,
                }
            }
            // Another namespace's Service is called at its ClusterIP, as by ingress-nginx. Clients see only its refusals.
            _ => by_name(),
        };

        let name = host.trim_end_matches('.');
        let may_fail = service.verify.is_none_or(|verifies| verifies && is_private(name));
        if service.is_secure && may_fail {
            let consequence =
                "needs a certificate from a public authority, or every request gets 503; see auth-url-verify";
            self.warn(main, IngressWarning::Differs { name: "auth-url".to_owned(), consequence });
        }
        let tls = service.is_secure.then(|| ServiceTls {
            server_name: Some(name.to_owned()),
            trust: if service.verify == Some(false) { BackendTrust::Anybody } else { BackendTrust::System },
            names: vec![name.to_owned()],
            client: None,
        });
        Ok(RouteBackend {
            pool: Some(self.insert_pool(pool)),
            host: Some(host.to_owned()),
            tls,
            ..RouteBackend::default()
        })
    }

    /// The path of this host that a request for `auth-url` would take.
    fn serving_location(
        &self,
        main: &IngressLocation<'_>,
        service: &AuthUrlService,
    ) -> Option<&'a IngressLocation<'a>> {
        if service.other_host(&main.path.host).is_some() {
            return None;
        }

        let candidates =
            self.locations.iter().filter(|location| location.path.covers(&service.path) && !location.is_canary());
        candidates.min_by_key(|location| Reverse(location.path.path.len()))
    }
}

/// Whether a host is an address or a name for which public authorities issue no certificates.
fn is_private(host: &str) -> bool {
    host.rsplit_once('.').is_none_or(|(_, top)| {
        matches!(top, "svc" | "local" | "internal" | "lan" | "arpa") || top.parse::<u8>().is_ok()
    })
}
