//! The steps of a trace that depend on the client: the address that a site's name has for it, and whether the site exists for it.

use std::net::{IpAddr, Ipv4Addr};

use overlay_control::api::{DeviceInfo, ProxyHost, RefusedDevice, SiteDetail, Status, TraceOutcome, call};
use overlay_routes::{Reason, Rule, Site};
use overlay_wire::service::visitor::VisitorEntry;

use super::tracer::RequestTracer;
use crate::command::Context;

/// Stands for the outside address of a device that this host has not heard (RFC 5737).
const EXAMPLE_OUTSIDE_ADDRESS: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

/// The kind of client that looks a site's name up.
pub(super) enum DnsClientKind {
    Device(Box<DeviceInfo>),
    /// A host, which asks the outside DNS.
    Host,
    Container,
}

impl DnsClientKind {
    pub(super) fn find(context: &mut Context<'_>, from: &str, status: &Status) -> Self {
        if from == status.host.name || status.peers.iter().any(|peer| peer.name == from) {
            return Self::Host;
        }
        let name = from.strip_prefix("device:").unwrap_or(from);
        let is_it = |device: &DeviceInfo| {
            device.name == name || name.parse().is_ok_and(|it| device.definition.addresses.contains(&it))
        };
        let devices = context.call(call::device::List).map(|list| list.devices).unwrap_or_default();
        devices.into_iter().find(is_it).map_or(Self::Container, |device| Self::Device(device.into()))
    }

    /// The addresses that the overlay's DNS gives it; `None` if it gets those from outside.
    pub(super) fn resolve(&self, site: Option<&SiteDetail>, proxy: &ProxyHost) -> Option<Vec<IpAddr>> {
        let site = site?;
        match self {
            Self::Host if !site.is_inner => None,
            _ if site.info.is_private => Some(proxy.addresses.clone()),
            Self::Container if !site.entrances.is_empty() => Some(site.entrances.clone()),
            Self::Device(device) if device.definition.addresses.iter().any(|it| site.listed.contains(it)) => {
                Some(proxy.addresses.clone())
            }
            _ => site.is_inner.then(|| proxy.addresses.clone()),
        }
    }
}

/// Shows that a device does not use its tunnel, and returns the address from which it calls.
pub(super) fn leave_tunnel(tracer: &mut RequestTracer, device: &DeviceInfo) -> IpAddr {
    let (address, source) = match device.endpoint {
        Some(endpoint) => (endpoint.ip().to_canonical(), "where it was last seen"),
        None => (EXAMPLE_OUTSIDE_ADDRESS.into(), "for example"),
    };
    let text = format!(
        "device:{} gets the name's outside address, and connects outside its tunnel from {address}, {source}",
        device.name
    );
    tracer.pass("name", text);
    address
}

/// Returns the site that a client outside the overlay gets. `None` ends the trace, because only private sites have the name.
pub(super) fn pass_private_sites(
    context: &mut Context<'_>,
    tracer: &mut RequestTracer,
    mut detail: Option<Box<SiteDetail>>,
) -> Option<Option<Box<SiteDetail>>> {
    while let Some(site) = detail.take_if(|site| site.info.is_private) {
        let name = &site.info.name;
        let parent = name.strip_prefix("*.").unwrap_or(name).split_once('.');
        let wider = parent.map_or("*".to_owned(), |(_, parent)| format!("*.{parent}"));
        detail = context.call(call::site::Show { name: wider }).ok().filter(|wider| wider.info.name != *name);
        detail = detail.filter(|_| site.info.visitors.is_empty());

        let text = format!("{name} is private, so this client is answered as if it did not exist");
        let Some(wider) = &detail else {
            let next = "a device or a container that asks the overlay's DNS for the name".to_owned();
            tracer.add("site", TraceOutcome::Denied, text, Some(next));
            return None;
        };
        tracer.pass("private", format!("{text}, and {} gets the request", wider.info.name));
    }
    Some(detail)
}

/// Ends the trace unless the site's list has the client. Behind a trusted proxy, only ranges count.
pub(super) fn check_visitor_list(
    context: &mut Context<'_>,
    tracer: &mut RequestTracer,
    site: &SiteDetail,
    client: IpAddr,
    is_forwarded: bool,
) -> Option<()> {
    let list = &site.info.visitors;
    if list.is_empty() {
        return Some(());
    }

    let devices = context.call(call::device::List).map(|list| list.devices).unwrap_or_default();
    let device = devices.iter().find(|device| !is_forwarded && device.definition.addresses.contains(&client));
    let is_in_range =
        list.iter().flat_map(|text| text.parse::<VisitorEntry>()).any(|visitor| visitor.has_address(client));
    let name = device.map_or(client.to_string(), |device| format!("device:{}", device.name));
    if !is_forwarded && site.listed.contains(&client) || device.is_none() && is_in_range {
        tracer.pass("visitors", format!("{name} is on the list: {}", list.join(", ")));
        return Some(());
    }

    let text = format!(
        "the proxy answers 404, because {name} is not among the visitors of {}: {}",
        site.info.name,
        list.join(", ")
    );
    tracer.add("visitors", TraceOutcome::Denied, text, Some("an entry for this client in `visitors`".to_owned()));
    None
}

/// The rule of the same site to which a rule sends clients to sign in.
pub(super) fn login_pages<'a>(site: &'a Site, rule: &Rule) -> Option<&'a Rule> {
    let page = rule.forward_auth.as_ref()?.sign_in.as_ref()?.0.as_str();
    let (head, ()) = http::Request::builder().uri(page).body(()).ok()?.into_parts();
    site.rules.get(site.find(&head).ok().filter(|_| head.uri.host().is_none())?)
}

/// Ends the trace if one of the client's `refusals` is about a service of the rule. `role` describes that service.
pub(super) fn check_refusals(
    tracer: &mut RequestTracer,
    rule: &Rule,
    refusals: &[RefusedDevice],
    role: &str,
) -> Option<()> {
    for (target, _) in &rule.to.0 {
        let refusal = refusals.iter().find(|refusal| refusal.service == target.to_string());
        let Some(RefusedDevice { name, addresses, instance, why, .. }) = refusal else { continue };

        let (step, client) = match addresses.first() {
            Some(address) if name.is_empty() => ("policy", address.to_string()),
            _ => ("device", format!("device:{name}")),
        };
        let cause = format!("{client} may not call {target} at {instance}{role}: {why}");
        let selector = if target.is_url() { instance.ip().to_string() } else { format!("service:{}", target.service) };
        let rule = format!("allow tcp/{} from {client} to {selector}", instance.port());
        let permit = format!("the rule `{rule}`, in front of any that refuses it (`overlayctl policy apply FILE`)");
        return tracer.refuse(step, Reason::SourceDenied, &cause, Some(permit));
    }
    Some(())
}
