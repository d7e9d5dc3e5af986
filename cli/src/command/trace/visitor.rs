//! The steps of a trace that depend on the client: the address that a site's name has for it, and whether the site exists for it.

use std::net::{IpAddr, Ipv4Addr};

use overlay_control::api::{DeviceInfo, ProxyHost, RefusedDevice, SiteDetail, SiteInfo, Status, TraceOutcome, call};
use overlay_routes::admission::{
    ClientDirectory, ClientNetwork, ClientRefusal, NameScope, PolicyDemand, SiteClient, admit,
};
use overlay_routes::{Reason, Rule, Site};
use overlay_wire::ShellWord;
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
            Self::Device(device)
                if device.definition.addresses.iter().any(|it| site.members.values().any(|all| all.contains(it))) =>
            {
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

/// A site as it exists for one client.
pub(super) struct VisitedSite {
    pub(super) detail: Box<SiteDetail>,
    pub(super) site: Site,
    client: SiteClient,
    /// The name of the device that the client is.
    device: Option<String>,
}

impl ClientDirectory for VisitedSite {
    fn is_device(&self, _: IpAddr) -> bool {
        self.device.is_some()
    }

    fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool {
        self.detail.members.get(entry).is_some_and(|all| all.contains(&peer))
    }
}

impl VisitedSite {
    /// Finds the site that a client gets, beginning with the narrowest. `None` ends the trace, because it gets none.
    pub(super) fn find(
        context: &mut Context<'_>,
        tracer: &mut RequestTracer,
        mut detail: Box<SiteDetail>,
        client: SiteClient,
    ) -> Option<Self> {
        let devices = context.call(call::device::List).map(|list| list.devices).unwrap_or_default();
        let device = devices.into_iter().find(|it| it.definition.addresses.contains(&client.peer)).map(|it| it.name);

        loop {
            let name = detail.info.name.clone();
            if detail.info.is_private && client.network == ClientNetwork::Overlay {
                detail = context.call(call::site::ShowTo { name: name.clone(), client: client.peer }).unwrap_or(detail);
            }
            let unread = |fault| {
                tracer.add("site", TraceOutcome::Dropped, format!("this overlayctl cannot read it: {fault}"), None)
            };
            let site = Site::parse(&name, &detail.text).map_err(unread).ok()?;
            let visited = Self { detail, site, client, device: device.clone() };

            match visited.admit(None) {
                // The rule tells more about an inner name.
                Ok(_) | Err(ClientRefusal::InnerName) => {
                    visited.show_list(tracer);
                    return Some(visited);
                }
                Err(ClientRefusal::Absent) => detail = pass_private_site(context, tracer, &name)?,
                Err(ClientRefusal::Hidden("private")) => return end_at_private_site(tracer, &name),
                Err(_) => return visited.end_at_list(tracer),
            }
        }
    }

    /// Ends the trace unless a rule's lists admit the client, and the policy lets it through to the rule's services.
    pub(super) fn check_rule(&self, tracer: &mut RequestTracer, rule: &Rule, role: &str) -> Option<()> {
        let demand = match self.admit(Some(rule)) {
            Ok(PolicyDemand::Nothing) => return Some(()),
            Ok(demand) => demand,
            Err(refusal) => return tracer.deny(rule, refusal, self.client.address()),
        };

        let is_relevant = |refusal: &&RefusedDevice| {
            refusal.addresses.contains(&self.client.peer) && refusal.is_listed == (demand == PolicyDemand::NotRefused)
        };
        check_refusals(tracer, rule, &Vec::from_iter(self.detail.refused_devices.iter().filter(is_relevant)), role)
    }

    fn admit(&self, rule: Option<&Rule>) -> Result<PolicyDemand, ClientRefusal> {
        let scope = if self.detail.is_inner { NameScope::Inner } else { NameScope::Outer };
        admit(&self.site, scope, rule, &self.client, self)
    }

    fn client_name(&self) -> String {
        self.device.as_ref().map_or(self.client.address().to_string(), |name| format!("device:{name}"))
    }

    fn show_list(&self, tracer: &mut RequestTracer) {
        let list = &self.detail.info.visitors;
        if !list.is_empty() {
            tracer.pass("visitors", format!("{} is on the list: {}", self.client_name(), list.join(", ")));
        }
    }

    fn end_at_list(&self, tracer: &mut RequestTracer) -> Option<Self> {
        let SiteInfo { name, visitors, guarded_by, .. } = &self.detail.info;
        let text = format!(
            "the proxy answers 404, because {} is not among the visitors of {name}: {}",
            self.client_name(),
            visitors.join(", ")
        );

        let mut permit = "an entry for this client in `visitors`".to_owned();
        if !guarded_by.is_empty() {
            permit += &format!(", also in that of {}", guarded_by.join(" and "));
        }
        if let Some(kept) = &self.detail.kept_guards {
            permit =
                format!("`overlayctl site forget {}`, because the name keeps {kept}; and {permit}", ShellWord(&name));
        }
        tracer.add("visitors", TraceOutcome::Denied, text, Some(permit));
        None
    }
}

/// Returns the wider site that a client outside the overlay gets in place of a private one.
fn pass_private_site(context: &mut Context<'_>, tracer: &mut RequestTracer, name: &str) -> Option<Box<SiteDetail>> {
    let parent = name.strip_prefix("*.").unwrap_or(name).split_once('.');
    let wider = parent.map_or("*".to_owned(), |(_, parent)| format!("*.{parent}"));
    let Some(wider) = context.call(call::site::Show { name: wider }).ok().filter(|wider| wider.info.name != name)
    else {
        return end_at_private_site(tracer, name);
    };

    tracer.pass("private", format!("{}, and {} gets the request", private_text(name), wider.info.name));
    Some(wider)
}

fn end_at_private_site<T>(tracer: &mut RequestTracer, name: &str) -> Option<T> {
    let next = "a device or a container that asks the overlay's DNS for the name".to_owned();
    tracer.add("site", TraceOutcome::Denied, private_text(name), Some(next));
    None
}

fn private_text(name: &str) -> String {
    format!("{name} is private, so this client is answered as if it did not exist")
}

/// The rule of the same site to which a rule sends clients to sign in.
pub(super) fn login_pages<'a>(site: &'a Site, rule: &Rule) -> Option<&'a Rule> {
    let page = rule.forward_auth.as_ref()?.sign_in.as_ref()?.0.as_str();
    let (head, ()) = http::Request::builder().uri(page).body(()).ok()?.into_parts();
    site.rules.get(site.find(&head).ok().filter(|_| head.uri.host().is_none())?)
}

/// Ends the trace if one of the client's `refusals` is about a service of the rule. `role` describes that service.
fn check_refusals(tracer: &mut RequestTracer, rule: &Rule, refusals: &[&RefusedDevice], role: &str) -> Option<()> {
    for (target, _) in &rule.to.0 {
        let refusal = refusals.iter().copied().find(|refusal| refusal.service == target.to_string());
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
