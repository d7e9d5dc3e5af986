//! References to Services, with the protocol that each port declares and the BackendTLSPolicy that it has.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_routes::gateway::{Backend, BackendTls, Credential, Trust};
use overlay_routes::names::{is_below, is_host_name};
use overlay_routes::rule::Protocol;
use serde_json::{Value, json};

use super::references::{Referrer, check_grant, trusted};
use crate::gateway::objects::{GROUP, Key, Kind, Object, Objects, list, text};
use crate::gateway::outcome::{AncestorVerdict, Fault, Pool, Source};
use crate::gateway::settings::GatewaySettings;

/// The most ancestors that the status of a policy can have.
pub(super) const MAX_ANCESTORS: usize = 16;

/// A Service, and the name of one of its ports or none for all.
type Section = (Key, Option<String>);

/// Resolves references to Services.
pub(super) struct Backends<'a> {
    pub(super) objects: &'a Objects,
    pub(super) settings: &'a GatewaySettings,
    /// The oldest BackendTLSPolicy of each.
    policies: BTreeMap<Section, &'a Object>,
}

/// The pools that some rules use.
pub(super) type Used = BTreeSet<Arc<Pool>>;

fn sections(policy: &Object) -> impl Iterator<Item = Section> {
    let services = list(&policy.spec["targetRefs"]).iter().filter(|it| Kind::Service.is_named_by(it, Kind::Service));
    services
        .map(|it| (Key::new(&policy.key.namespace, text(&it["name"])), it["sectionName"].as_str().map(str::to_owned)))
}

/// Whether a Service has a ClusterIP. The nodes know nothing of the others.
pub(super) fn has_cluster_ip(service: &Object) -> bool {
    !matches!(text(&service.spec["clusterIP"]), "" | "None")
}

/// Lets a backend that declares no HTTP/2 be spoken to as its clients do.
pub(super) fn for_mesh(backend: Backend) -> Backend {
    Backend { protocol: if backend.protocol == Protocol::Http2 { Protocol::Http2 } else { Protocol::Same }, ..backend }
}

impl<'a> Backends<'a> {
    pub(super) fn new(objects: &'a Objects, settings: &'a GatewaySettings) -> Self {
        let newest_first = objects.by_age(Kind::BackendTlsPolicy).into_iter().rev();
        let policies = newest_first.flat_map(|policy| sections(policy).map(move |section| (section, policy)));
        Self { objects, settings, policies: policies.collect() }
    }

    /// The backend that a reference of a route or a policy names. It has no TLS settings and no weight yet.
    pub(super) fn resolve(&self, from: Referrer<'_>, reference: &Value) -> Result<(Backend, Pool), Fault> {
        let key = Key::named_by(reference, from.1);
        if !Kind::Service.is_named_by(reference, Kind::Service) {
            let kind = text(&reference["kind"]);
            return Err(Fault::new("InvalidKind", format!("{key} is a {kind}, and only a Service can be a backend")));
        }
        check_grant(self.objects, from, (Kind::Service, &key))?;
        let protocol = if from.0 == Kind::UdpRoute { "UDP" } else { "TCP" };
        self.service(&key, (&reference["port"], protocol)).map_err(|why| Fault::new("BackendNotFound", why))
    }

    /// The same for a route whose parent is a Service.
    pub(super) fn resolve_in_mesh(&self, from: Referrer<'_>, reference: &Value) -> Result<(Backend, Pool), Fault> {
        let ((backend, pool), key) = (self.resolve(from, reference)?, Key::named_by(reference, from.1));
        if !self.objects.get(Kind::Service, &key).is_some_and(has_cluster_ip) {
            return Err(Fault::new(
                "BackendNotFound",
                format!("the Service {key} has no ClusterIP, which the mesh needs"),
            ));
        }
        Ok((for_mesh(backend), pool))
    }

    /// One port of a Service, by its number or name and its protocol.
    pub(super) fn service(&self, key: &Key, (port, protocol): (&Value, &str)) -> Result<(Backend, Pool), String> {
        let service =
            self.objects.get(Kind::Service, key).ok_or_else(|| format!("the Service {key} does not exist"))?;
        let is_meant = |it: &&Value| {
            (it["port"] == *port || port.is_string() && it["name"] == *port)
                && it["protocol"].as_str().unwrap_or("TCP") == protocol
        };
        let found = list(&service.spec["ports"]).iter().find(is_meant);
        let number = found.map_or(port, |it| &it["port"]).as_u64().and_then(|number| u16::try_from(number).ok());
        let no_port = || format!("the Service {key} has no {protocol} port {port}");
        let number = number.ok_or_else(no_port)?;
        let source = if service.spec["type"] == "ExternalName" {
            let name = text(&service.spec["externalName"]).trim_end_matches('.');
            let is_allowed = |domain: &String| domain == "*" || domain == name || is_below(name, domain);
            if !self.settings.external_names.iter().chain([&self.settings.overlay_domain]).any(is_allowed) {
                return Err(format!(
                    "the Service {key} leads to {name}, which the chart's gateway.externalNames does not allow"
                ));
            }
            Source::Name(name.to_owned(), number)
        } else {
            Source::Service(key.clone(), text(&found.ok_or_else(no_port)?["name"]).to_owned())
        };
        let speaks_http2 =
            found.is_some_and(|it| matches!(text(&it["appProtocol"]), "kubernetes.io/h2c" | "http2" | "grpc"));
        let pool = Pool { key: format!("{key}:{number}{}", if protocol == "UDP" { "/udp" } else { "" }), source };
        let protocol = if speaks_http2 { Protocol::Http2 } else { Protocol::Http1 };
        Ok((Backend { pool: Some(pool.key.clone()), protocol, ..Backend::default() }, pool))
    }

    /// Adds the TLS settings that a Service's policy demands. If that is not valid, nothing is sent to the backend.
    pub(super) fn secure(&self, backend: &mut Backend, (service, pool): (Key, &Pool), client: Option<&Credential>) {
        let ports = self.objects.get(Kind::Service, &service).map_or(&[][..], |it| list(&it.spec["ports"]));
        let port = match &pool.source {
            Source::Service(_, port) => Some(port.clone()),
            Source::Name(_, number) => {
                ports.iter().find(|it| it["port"] == *number).map(|it| text(&it["name"]).to_owned())
            }
        };
        let policy = self.policies.get(&(service.clone(), port)).or_else(|| self.policies.get(&(service, None)));
        match policy.map(|policy| self.tls(policy)) {
            None => {}
            Some(Ok(tls)) => backend.tls = Some(BackendTls { client: client.cloned(), ..tls }),
            Some(Err(_)) => backend.pool = None,
        }
    }

    fn tls(&self, policy: &Object) -> Result<BackendTls, Fault> {
        let (given, from) = (&policy.spec["validation"], (Kind::BackendTlsPolicy, policy.key.namespace.as_str()));
        let trust = match given["wellKnownCACertificates"].as_str() {
            Some("System") => Trust::System,
            _ => Trust::Given(trusted(self.objects, from, &given["caCertificateRefs"], "InvalidKind")?),
        };
        let other_names =
            list(&given["subjectAltNames"]).iter().filter_map(|it| it["hostname"].as_str().or(it["uri"].as_str()));
        let (mut names, host): (Vec<String>, _) = (other_names.map(str::to_owned).collect(), text(&given["hostname"]));
        if !is_host_name(host) {
            return Err(Fault::new("Invalid", format!("{host} is no host name")));
        }
        if names.is_empty() {
            names.push(host.to_owned());
        }
        Ok(BackendTls { server_name: Some(host.to_owned()), trust, names, client: None })
    }

    /// The verdict on a BackendTLSPolicy, for each Gateway that leads to one of its Services.
    pub(super) fn judge(&self, policy: &Object, gateways: &[(&Key, &Used)]) -> Vec<AncestorVerdict> {
        let references = self.tls(policy).err();
        let older = sections(policy).find_map(|it| self.policies.get(&it).filter(|winner| winner.key != policy.key));
        let conflict =
            older.map(|it| Fault::new("Conflicted", format!("the older policy {} has the same target", it.key)));
        let refusal = conflict.or(references.as_ref().map(|it| Fault::new("NoValidCACertificate", it.message.clone())));
        let starts: Vec<String> = sections(policy).map(|(service, _)| format!("{service}:")).collect();
        let uses = |pools: &Used| pools.iter().any(|pool| starts.iter().any(|start| pool.key.starts_with(start)));
        let verdict = |(gateway, _): &(&Key, &Used)| AncestorVerdict {
            ancestor: json!({ "group": GROUP, "kind": "Gateway", "namespace": gateway.namespace, "name": gateway.name }),
            refusal: refusal.clone(),
            references: references.clone(),
        };
        gateways.iter().filter(|(_, pools)| uses(pools)).take(MAX_ANCESTORS).map(verdict).collect()
    }
}
