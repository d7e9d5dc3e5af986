//! Ingresses go through the controller's translation into a proxy, which then gets requests.

mod behaviours;
mod client_certificates;
mod forwarding;
mod hosts;
mod https;
mod logins;
mod namespaces;
mod rewrites;
mod snippets;
mod uploads;
mod verdicts;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use overlay_control::api::GatewayUpdate;
use overlay_routes::gateway::{RuleEntry, SitePlan, TlsCredential};
use overlay_routes::kubernetes::ingress::{
    Annotations, ClusterLookup, IngressCache, IngressFidelity, IngressObject, IngressSpec, IngressTranslation,
    IngressVerdict, SecretError, translate,
};
use overlay_routes::kubernetes::service::{AllowedDomains, PortRef, ServiceError, ServiceSpec, TransportProtocol};
use overlay_routes::kubernetes::{ObjectKey, PlannedPool, lenient};
use overlay_routes::pem;
use overlay_routes::rule::HtpasswdUser;
use serde_json::{Value, json};
use tokio_rustls::TlsConnector;

use crate::serve::ListenerKind;
use crate::testing::{Backend, CLIENT, Kind, Message, OK, Proxy, Wire};
use crate::tls;

/// An Ingress for a place such as `a.test/shop`, as a `Prefix` and without `tls`.
fn ingress(place: &str, annotations: &[(&str, &str)]) -> Value {
    ingress_of_type(place, "Prefix", annotations)
}

fn ingress_of_type(place: &str, path_type: &str, annotations: &[(&str, &str)]) -> Value {
    let mut metadata = json!({ "name": place });
    for &(name, value) in annotations {
        let prefix = if name.contains('/') { "" } else { "nginx.ingress.kubernetes.io/" };
        metadata["annotations"][format!("{prefix}{name}")] = value.into();
    }

    let (host, path) = place.split_at(place.find('/').unwrap());
    let backend = json!({ "service": { "name": "app", "port": { "number": 80 } } });
    let paths = json!([{ "path": path, "pathType": path_type, "backend": backend }]);
    json!({ "metadata": metadata, "spec": { "rules": [{ "host": host, "http": { "paths": paths } }] } })
}

fn with_service(mut ingress: Value, name: &str, port: u16) -> Value {
    ingress["metadata"]["name"] = name.into();
    ingress["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"] =
        json!({ "name": name, "port": { "number": port } });
    ingress
}

async fn assert_statuses(class: &Class, expected: &[(&str, u16)]) {
    for (path, status) in expected {
        assert_eq!(class.http(&format!("a.test{path}"), &[]).await.status(), *status, "{path}");
    }
}

/// The proxy of one class. Every Service leads to the same three backends, unless its name has `auth` or `empty`.
struct Class {
    proxy: Proxy,
    backends: [Backend; 3],
    auth: Backend,
    objects: Objects,
    cache: IngressCache,
    translation: IngressTranslation,
}

impl Class {
    fn plain(ingresses: &[Value]) -> Self {
        Self::new(json!({}), ingresses)
    }

    fn new(settings: Value, ingresses: &[Value]) -> Self {
        let mut proxy = Proxy::start(Kind::Gateway);
        let backends = [(); 3].map(|()| proxy.add_backend("app"));
        let auth = proxy.add_backend("auth");

        let mut class = Self {
            proxy,
            backends,
            auth,
            objects: Objects::default(),
            cache: IngressCache::default(),
            translation: IngressTranslation::default(),
        };
        class.apply(settings, ingresses);
        class
    }

    /// The oldest Ingress comes first.
    fn apply(&mut self, settings: Value, ingresses: &[Value]) {
        let mut parsed: Vec<(ObjectKey, String, Annotations, IngressSpec)> = Vec::new();
        for (age, object) in ingresses.iter().enumerate() {
            let metadata = &object["metadata"];
            let key =
                ObjectKey::new(metadata["namespace"].as_str().unwrap_or("default"), metadata["name"].as_str().unwrap());
            parsed.push((
                key,
                metadata["creationTimestamp"].as_str().map_or_else(|| format!("{age:03}"), str::to_owned),
                lenient::read(&metadata["annotations"]),
                lenient::read(&object["spec"]),
            ));
        }
        let objects = parsed.iter().map(|(key, created, annotations, spec)| IngressObject {
            key,
            created,
            annotations,
            spec,
            was_served: false,
        });
        let settings = serde_json::from_value(settings).unwrap();
        self.cache.forget_references();
        self.translation = translate(&Vec::from_iter(objects), &settings, &mut self.objects, &mut self.cache);

        let plan = &self.translation.plan;
        let instances = |key: &str| match key {
            _ if key.contains("empty") => Vec::new(),
            _ => self.proxy.pools[if key.contains("auth") { "auth" } else { "app" }].clone(),
        };
        let mut update = GatewayUpdate {
            listeners: Some(json!(plan.listeners).to_string()),
            pools: plan.pools.iter().map(|pool| (pool.key.clone(), Some(instances(&pool.key)))).collect(),
            ..GatewayUpdate::default()
        };
        for (listener, sites) in &plan.sites {
            for (host, site) in sites {
                update.sites.push((listener.clone(), host.clone(), Some(site.text().to_owned())));
            }
        }
        assert_eq!(self.proxy.update_gateway(update).first(), None);
    }

    fn trust_client(&mut self) {
        let settings = Some(json!({ "hosts": ["h1"], "trusted": [CLIENT], "keep_forwarded": true }).to_string());
        assert_eq!(self.proxy.update_gateway(GatewayUpdate { settings, ..GatewayUpdate::default() }).first(), None);
    }

    fn first_entry(&self, host: &str) -> RuleEntry {
        let (mut plan, _) = SitePlan::parse(self.translation.plan.sites["https"][host].text()).unwrap();
        plan.entries.remove(0)
    }

    fn verdict(&self, name: &str) -> &IngressVerdict {
        &self.translation.verdicts[&ObjectKey::new("default", name)]
    }

    async fn http(&self, place: &str, headers: &[&str]) -> Message {
        self.proxy
            .connect_to(ListenerKind::Gateway { port: 80 }, CLIENT)
            .request(&format!("GET {place}"), headers)
            .await
    }

    async fn https(&self, place: &str, headers: &[&str]) -> Message {
        let (mut wire, _) = self.handshake(place.split('/').next().unwrap()).await;
        wire.request(&format!("GET {place}"), headers).await
    }

    /// Returns a connection, and the Secret whose certificate it was shown.
    async fn handshake(&self, host: &str) -> (Wire, &str) {
        let plain = self.proxy.connect_to(ListenerKind::Gateway { port: 443 }, CLIENT);
        let connector = TlsConnector::from(tls::for_any_server(tls::HTTP1));
        let stream = connector.connect(host.to_owned().try_into().unwrap(), plain.0).await.unwrap();

        let shown = pem::encode("CERTIFICATE", &stream.get_ref().1.peer_certificates().unwrap()[0]);
        let mut all = self.translation.plan.listeners.iter().flat_map(|listener| &listener.certificates);
        (Wire::new(stream), &all.find(|credential| credential.chain == shown).unwrap().origin)
    }
}

/// A cluster with every Service and Secret, except the Secret `absent`. A certificate covers the name of its Secret.
#[derive(Default)]
struct Objects {
    /// The `ca.crt` of the Secret `ca`.
    ca: String,
    crl: Option<String>,
}

static ODD_SERVICES: LazyLock<BTreeMap<String, ServiceSpec>> = LazyLock::new(|| {
    let ports =
        json!([{ "name": "web", "port": 80, "targetPort": 8096 }, { "name": "x", "port": 81, "targetPort": "x" }]);
    lenient::read(&json!({
        "nas": { "type": "ExternalName", "externalName": "nas.test", "ports": ports },
        "crossed": { "ports": [{ "name": "a", "port": 8080, "targetPort": 80 }, { "name": "b", "port": 80, "targetPort": 90 }] },
    }))
});

fn self_signed(name: &str) -> TlsCredential {
    let made = rcgen::generate_simple_self_signed([name.to_owned()]).unwrap();
    let key = pem::encode("PRIVATE KEY", &made.signing_key.serialize_der());
    TlsCredential { origin: name.to_owned(), chain: pem::encode("CERTIFICATE", made.cert.der()), key, hosts: None }
}

impl ClusterLookup for Objects {
    fn classes(&self) -> BTreeSet<&str> {
        BTreeSet::new()
    }

    fn service(&self, service: &ObjectKey) -> Option<&ServiceSpec> {
        ODD_SERVICES.get(&service.name)
    }

    fn pool(&self, service: &ObjectKey, port: &PortRef) -> Result<PlannedPool, ServiceError> {
        if let Some(spec) = self.service(service) {
            let domains = AllowedDomains { external_names: vec!["*".to_owned()], ..AllowedDomains::default() };
            return Ok(spec.resolve(service, port, TransportProtocol::Tcp, &domains)?.pool);
        }

        let ports = json!([{ "port": 80, "targetPort": 8080 }, { "port": 443, "targetPort": "web" }]);
        let kind = if service.name == "external-auth" { "ExternalName" } else { "ClusterIP" };
        let spec: ServiceSpec = lenient::read(&json!({ "ports": ports, "type": kind, "externalName": "sso.test" }));
        Ok(spec.resolve(service, port, TransportProtocol::Tcp, &AllowedDomains::default())?.pool)
    }

    fn users(&self, secret: &ObjectKey) -> Result<Vec<HtpasswdUser>, SecretError> {
        if secret.name == "apr1" {
            return Ok(vec!["a:$apr1$s1avf6ge$pF4A6tPX5Ly7Rxm1k/ltq/".to_owned().try_into().unwrap()]);
        }
        Ok(serde_json::from_value(json!(["ann:$2y$04$abcdefghijklmnopqrstuu/LVz6MZlItEy42I2juLihZ66HnQx/cy"])).unwrap())
    }

    fn authorities(&self, secret: &ObjectKey) -> Result<String, SecretError> {
        match secret.name.as_str() {
            "ca" => Ok(self.ca.clone()),
            "absent" => Err(SecretError::NotPem(secret.clone())),
            _ => Ok(include_str!("../../../../libs/http-routes/src/authority.test.pem").to_owned()),
        }
    }

    fn revocations(&self, _: &ObjectKey) -> Result<Option<String>, SecretError> {
        Ok(self.crl.clone())
    }

    fn certificate(&mut self, secret: &ObjectKey) -> Result<TlsCredential, SecretError> {
        if secret.name == "absent" { Err(SecretError::NotPem(secret.clone())) } else { Ok(self_signed(&secret.name)) }
    }

    fn header_map(&self, config_map: &ObjectKey) -> Result<Vec<(String, String)>, SecretError> {
        Ok(vec![("X-Map".to_owned(), config_map.name.clone())])
    }

    fn lacks_key(&self, _: &ObjectKey) -> bool {
        false
    }

    fn fallback_certificate(&self) -> TlsCredential {
        self_signed("fallback")
    }
}
