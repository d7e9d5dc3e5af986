//! The listeners of a Gateway and of its ListenerSets: their protocols, certificates and conflicts.

use std::collections::BTreeMap;
use std::sync::Arc;

use overlay_routes::gateway::{ANY_HOST, ClientCheck, Credential, Listener, Mode, READY_PORT};
use serde_json::Value;

use super::references::{Referrer, credential, secret_of, trusted};
use crate::gateway::objects::{Key, Kind, Object, Objects, list, text};
use crate::gateway::outcome::{Fault, ListenerVerdict};

/// Checked certificates by their Secrets. Checking a key takes a millisecond, so it is done once.
pub(super) type Credentials = BTreeMap<Key, Result<Arc<Credential>, String>>;

/// One listener of a Gateway or of a ListenerSet.
pub(super) struct Door<'a> {
    pub(super) owner: (Kind, &'a Object),
    pub(super) given: &'a Value,
    /// `None` if its protocol is unknown.
    pub(super) listener: Option<Listener>,
    pub(super) verdict: ListenerVerdict,
}

pub(super) fn checked(objects: &Objects, known: &mut Credentials, secret: Key) -> Result<Arc<Credential>, String> {
    known.entry(secret).or_insert_with_key(|secret| credential(objects, secret).map(Arc::new)).clone()
}

/// The certificate that a reference names. `reason` is that of a fault.
pub(super) fn certificate(
    (objects, known): (&Objects, &mut Credentials),
    from: Referrer<'_>,
    reference: &Value,
    reason: &'static str,
) -> Result<Arc<Credential>, Fault> {
    checked(objects, known, secret_of(objects, from, reference, reason)?).map_err(|why| Fault::new(reason, why))
}

/// Whether `allowedRoutes.namespaces` or `allowedListeners.namespaces` of an owner admits a namespace.
pub(super) fn admits(objects: &Objects, (rule, default): (&Value, &str), owner: &str, namespace: &str) -> bool {
    match rule["from"].as_str().unwrap_or(default) {
        "All" => true,
        "Same" => owner == namespace,
        "Selector" => {
            let found = crate::edge::selector(&rule["selector"]).ok().flatten();
            let found = found.zip(objects.get(Kind::Namespace, &Key::new("", namespace)));
            found.is_some_and(|(selector, namespace)| selector.matches(&namespace.labels))
        }
        _ => false,
    }
}

/// The demand for clients' certificates at a port of a Gateway.
fn validation(gateway: &Object, port: u16) -> &Value {
    let frontend = &gateway.spec["tls"]["frontend"];
    let own = list(&frontend["perPort"]).iter().find(|it| it["port"] == port);
    &own.map_or(&frontend["default"], |it| &it["tls"])["validation"]
}

impl<'a> Door<'a> {
    pub(super) fn read(
        (objects, known): (&Objects, &mut Credentials),
        gateway: &Object,
        owner: (Kind, &'a Object),
        given: &'a Value,
    ) -> Self {
        let mut verdict = ListenerVerdict { name: text(&given["name"]).to_owned(), ..ListenerVerdict::default() };
        let (mode, kinds): (_, &[Kind]) = match text(&given["protocol"]) {
            "HTTP" => (Mode::Http, &[Kind::HttpRoute, Kind::GrpcRoute]),
            "HTTPS" => (Mode::Https, &[Kind::HttpRoute, Kind::GrpcRoute]),
            "TLS" if given["tls"]["mode"] == "Passthrough" => (Mode::Passthrough, &[Kind::TlsRoute]),
            "TLS" => (Mode::Terminate, &[Kind::TlsRoute]),
            "TCP" => (Mode::Tcp, &[Kind::TcpRoute]),
            "UDP" => (Mode::Udp, &[Kind::UdpRoute]),
            other => {
                let why = format!("the protocol {other} is none of HTTP, HTTPS, TLS, TCP and UDP");
                verdict.refusal = Some(Fault::new("UnsupportedProtocol", why));
                return Self { owner, given, listener: None, verdict };
            }
        };
        let asked = list(&given["allowedRoutes"]["kinds"]);
        let is_asked = |kind: &Kind| asked.is_empty() || asked.iter().any(|it| kind.is_named_by(it, *kind));
        verdict.kinds = kinds.iter().copied().filter(is_asked).collect();
        let unknown = asked.iter().find(|it| !kinds.iter().any(|kind| kind.is_named_by(it, *kind)));
        let unknown = unknown.map(|it| format!("a {} cannot attach to this protocol", text(&it["kind"])));
        let has_no_crd = verdict.kinds.iter().all(|kind| objects.version(*kind).is_none());
        let no_crd =
            verdict.kinds.first().filter(|_| has_no_crd).map(|it| format!("the CRD {} is not installed", it.name()));
        verdict.references = unknown.or(no_crd).map(|why| Fault::new("InvalidRouteKinds", why));
        let mut listener = Listener {
            name: if owner.0 == Kind::Gateway {
                verdict.name.clone()
            } else {
                format!("{}/{}", owner.1.key, verdict.name)
            },
            port: given["port"].as_u64().and_then(|port| port.try_into().ok()).unwrap_or_default(),
            hostname: given["hostname"].as_str().filter(|_| mode < Mode::Tcp).unwrap_or(ANY_HOST).to_owned(),
            mode,
            certificates: Vec::new(),
            clients: None,
        };
        if listener.port == READY_PORT && mode != Mode::Udp {
            verdict.refusal =
                Some(Fault::new("PortUnavailable", format!("the proxies need the port {READY_PORT} themselves")));
        }
        if matches!(mode, Mode::Https | Mode::Terminate) {
            let (from, mut fault) = ((owner.0, owner.1.key.namespace.as_str()), None);
            for reference in list(&given["tls"]["certificateRefs"]) {
                match certificate((objects, known), from, reference, "InvalidCertificateRef") {
                    Ok(found) => listener.certificates.push(Credential::clone(&found)),
                    Err(found) => _ = fault.get_or_insert(found),
                }
            }
            let none = listener
                .certificates
                .is_empty()
                .then(|| Fault::new("InvalidCertificateRef", "no certificate is named"));
            verdict.references = fault.or(none).or(verdict.references);
            let demand = validation(gateway, listener.port);
            let from = (Kind::Gateway, gateway.key.namespace.as_str());
            match demand
                .as_object()
                .map(|_| trusted(objects, from, &demand["caCertificateRefs"], "InvalidCACertificateKind"))
            {
                None => {}
                Some(Ok(ca)) => {
                    listener.clients = Some(ClientCheck { ca, is_optional: demand["mode"] == "AllowInsecureFallback" })
                }
                Some(Err(fault)) => {
                    verdict.refusal = Some(Fault::new("NoValidCACertificate", fault.message.clone()));
                    verdict.references = Some(fault);
                }
            }
        }
        Self { owner, given, listener: Some(listener), verdict }
    }

    pub(super) fn is_of(&self, kind: Kind, key: &Key) -> bool {
        self.owner.0 == kind && self.owner.1.key == *key
    }
}

/// A listener that takes the same hosts, and completes no handshake.
pub(super) fn without_keys(listener: &Listener) -> Listener {
    let Listener { name, port, hostname, mode, .. } = listener;
    Listener {
        name: name.clone(),
        port: *port,
        hostname: hostname.clone(),
        mode: *mode,
        certificates: Vec::new(),
        clients: None,
    }
}

/// Refuses the listeners that clash, and decides which are served. One of an earlier owner wins, and two of the same owner both lose.
pub(super) fn settle(doors: &mut [Door<'_>]) {
    let clash = |a: &Listener, b: &Listener| {
        if a.port != b.port || (a.mode == Mode::Udp) != (b.mode == Mode::Udp) {
            None
        } else if a.mode != b.mode && !(a.mode.is_tls() && b.mode.is_tls()) {
            Some(Fault::new("ProtocolConflict", format!("the listener {} has the port with another protocol", b.name)))
        } else {
            let why = || format!("the listener {} has the same port and host name", b.name);
            (a.hostname == b.hostname).then(|| Fault::new("HostnameConflict", why()))
        }
    };
    let mut winners: Vec<Listener> = Vec::new();
    for own in doors.chunk_by_mut(|a, b| a.is_of(b.owner.0, &b.owner.1.key)) {
        let with_earlier = |door: &Door<'_>| winners.iter().find_map(|winner| clash(door.listener.as_ref()?, winner));
        let lost: Vec<_> = own.iter().map(with_earlier).collect();
        let with_own = |at: usize| {
            let mut rivals = (0..own.len()).filter(|other| *other != at && lost[*other].is_none());
            rivals.find_map(|other| clash(own[at].listener.as_ref()?, own[other].listener.as_ref()?))
        };
        let conflicts: Vec<_> = (0..own.len()).map(|at| lost[at].clone().or_else(|| with_own(at))).collect();
        for (door, conflict) in own.iter_mut().zip(conflicts) {
            winners.extend(door.listener.as_ref().filter(|_| conflict.is_none()).map(without_keys));
            door.verdict.refusal = door.verdict.refusal.take().or(conflict);
        }
    }
    for Door { listener, verdict, .. } in doors {
        let has_keys = |it: &Listener| !it.certificates.is_empty() || !matches!(it.mode, Mode::Https | Mode::Terminate);
        verdict.is_served =
            verdict.refusal.is_none() && !verdict.kinds.is_empty() && listener.as_ref().is_some_and(has_keys);
    }
}
