//! Leads containers that call a site to its proxy on another host, through the overlay.
//!
//! By the underlay they would arrive with their host's address, and pass rules about their own.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_dataplane::service::{Backend, Frontend, FrontendClients, FrontendOptions, UnlistedAction};
use overlay_wire::packet::protocol;

use crate::proxy_requirements::PUBLIC_PORTS;
use crate::{ProxyListener, ProxyRequirements, address_user};

#[derive(Debug, Default)]
pub(crate) struct ProxyFrontends(BTreeMap<SocketAddr, Arc<Frontend>>);

/// The proxy behind an address, and its ports on the hosts that can answer.
type ProxyTarget<'a> = (&'a str, Vec<(&'a ProxyListener, SocketAddr)>);

impl ProxyFrontends {
    pub(crate) fn all(&self) -> impl Iterator<Item = &Arc<Frontend>> {
        self.0.values()
    }

    /// Builds them for the host `own`. `usable` are the public addresses that belong to their proxies.
    pub(crate) fn update(&mut self, requirements: &ProxyRequirements, own: &str, usable: &[IpAddr]) {
        let mut before = std::mem::take(&mut self.0);
        for (called, (proxy, hosts)) in targets(requirements, own, usable) {
            let has_running = hosts.iter().any(|(listener, _)| listener.is_running);
            let chosen = hosts.into_iter().filter(|(listener, _)| listener.is_running || !has_running);
            let backends = chosen.map(|(listener, address)| Backend {
                id: listener.host.as_str().into(),
                address,
                weight: 1,
                draining: false,
                drained_at: 0,
                bridged: None,
                host: Some(address.ip()),
                state: Arc::default(),
            });

            let options = FrontendOptions {
                clients: FrontendClients::InsideAtProxy,
                unlisted: UnlistedAction::Keep,
                ..FrontendOptions::default()
            };
            let next = Frontend::new(
                address_user(proxy).into(),
                called,
                protocol::TCP,
                &options,
                backends.collect(),
                Arc::default(),
            );
            let known = before.remove(&called).filter(|known| known.is_alike(&next));
            self.0.insert(called, known.unwrap_or_else(|| Arc::new(next)));
        }
    }
}

fn targets<'a>(
    requirements: &'a ProxyRequirements,
    own: &str,
    usable: &[IpAddr],
) -> BTreeMap<SocketAddr, ProxyTarget<'a>> {
    let mut targets = BTreeMap::<SocketAddr, ProxyTarget<'a>>::new();
    for proxy in &requirements.public {
        // A proxy none of whose listeners runs is still reached by the underlay.
        if proxy.is_served
            && !requirements.listeners.iter().any(|listener| listener.proxy == proxy.name && listener.is_running)
        {
            continue;
        }
        for address in proxy.public.addresses.iter().filter(|address| usable.contains(address)) {
            targets
                .extend(PUBLIC_PORTS.map(|port| (SocketAddr::new(*address, port), (proxy.name.as_str(), Vec::new()))));
        }
    }

    // The kernel leads containers to the proxy of their own host.
    for listener in requirements.listeners.iter().filter(|listener| listener.host != own) {
        for port in requirements.ports_of(listener) {
            let public = port.public.filter(|public| targets.contains_key(public) && !port.on_host.contains(public));
            for called in port.on_host.into_iter().chain(public) {
                targets.entry(called).or_insert((&listener.proxy, Vec::new())).1.push((listener, port.at));
            }
        }
    }
    targets
}
