//! Decides whether a site lets a client in, apart from logins. The proxy, `trace`, `exposure` and the commands all call [`admit`].
//!
//! `visitors`, `private`, `sources` and `deny_sources` are each a [`ClientList`], and a client has to pass every list of the name and
//! of the rule. A list of the name hides the site, while one of a rule refuses openly.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::service::visitor::VisitorEntry;

use crate::site::SiteSettings;
use crate::values::{Range, is_in};
use crate::{Reason, Rule, Site, closed};

/// Where a site's name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameScope {
    /// In the overlay's domain. Outside clients get only the rules that list them.
    Inner,
    /// Anywhere else.
    Outer,
}

/// The network through which a client has reached a site.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientNetwork {
    /// A port of the host, which anybody may reach.
    Host,
    /// The proxy's own overlay address.
    Overlay,
}

/// The sender of a connection's requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientOrigin {
    /// The connection's peer itself.
    Peer,
    /// The client that a trusted proxy in front has named.
    Forwarded(IpAddr),
    /// A client that such a proxy will name once the handshake is over.
    Unknown,
}

/// A client of a site.
#[derive(Debug, Clone, Copy)]
pub struct SiteClient {
    /// The listener that it has called.
    pub network: ClientNetwork,
    /// The other end of its connection.
    pub peer: IpAddr,
    /// Whether that end speaks for itself.
    pub origin: ClientOrigin,
}

/// Knows which addresses are devices, and which ones a name on a list stands for.
pub trait ClientDirectory {
    /// Whether an address is that of a device in its tunnel.
    fn is_device(&self, peer: IpAddr) -> bool;

    /// Whether an entry other than a range stands for an address.
    fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool;
}

/// The directory of a proxy that knows clients only by their addresses, as in Kubernetes and the mesh.
#[derive(Debug, Clone, Copy)]
pub struct AddressesOnly;

/// One guard that goes by who the client is.
#[derive(Debug, Clone, Copy)]
pub struct ClientList<'a> {
    /// The key that it was written under.
    pub key: &'static str,
    /// Its clients.
    pub entries: ListEntries<'a>,
    /// Whether it refuses these clients. Otherwise it refuses all others.
    pub excludes: bool,
}

/// The clients on a list.
#[derive(Debug, Clone, Copy)]
pub enum ListEntries<'a> {
    /// Those with these addresses, including devices.
    Addresses(&'a [Range]),
    /// These visitors.
    Visitors(&'a [VisitorEntry]),
    /// Those that call the proxy's own overlay address, and speak for themselves.
    Overlay,
}

/// The condition under which an admitted device or container may use a rule's instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PolicyDemand {
    /// There is none.
    Nothing,
    /// No rule of the policy refuses its own calls to them.
    NotRefused,
    /// The policy lets it call them itself.
    Allowed,
}

/// Why a client is not let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ClientRefusal {
    /// The site is private, and the next wider one takes the request.
    Absent,
    /// The name's list with this key lacks the client. No wider site takes the request, since it may lead to the same application.
    Hidden(&'static str),
    /// The name lies in the overlay's domain, and none of its rules lists clients outside.
    InnerName,
    /// The same for one rule.
    InnerRule,
    /// The rule's list with this key refuses the client.
    Denied(&'static str),
    /// The rule refuses everybody.
    Closed,
}

/// Judges a client at a site, and at one of its rules if that is known already.
///
/// # Errors
/// When it is not let in.
pub fn admit(
    site: &Site,
    scope: NameScope,
    rule: Option<&Rule>,
    client: &SiteClient,
    directory: &impl ClientDirectory,
) -> Result<PolicyDemand, ClientRefusal> {
    let settings = &site.settings;
    if let Some(list) = settings.client_lists().find(|list| !list.passes(client, directory)) {
        return Err(if settings.visitors.is_empty() { ClientRefusal::Absent } else { ClientRefusal::Hidden(list.key) });
    }

    let needs_list = scope == NameScope::Inner && client.network == ClientNetwork::Host && settings.visitors.is_empty();
    if needs_list && !site.rules.iter().any(Rule::lists_clients) {
        return Err(ClientRefusal::InnerName);
    }
    let Some(rule) = rule else { return Ok(PolicyDemand::Nothing) };

    if let Some(list) = rule.client_lists().find(|list| !list.passes(client, directory)) {
        return Err(if closed::is_refusing(rule) { ClientRefusal::Closed } else { ClientRefusal::Denied(list.key) });
    }
    if needs_list && !rule.lists_clients() {
        return Err(ClientRefusal::InnerRule);
    }
    Ok(policy_demand(site, scope, rule, client.peer, directory))
}

/// The policy is about the connection's peer, not about a client that the peer names.
fn policy_demand(
    site: &Site,
    scope: NameScope,
    rule: &Rule,
    peer: IpAddr,
    directory: &impl ClientDirectory,
) -> PolicyDemand {
    if site.settings.private {
        return PolicyDemand::Allowed;
    }
    if !site.settings.visitors.is_empty() || !rule.visitors.is_empty() {
        return PolicyDemand::NotRefused;
    }
    if !directory.is_device(peer) {
        return PolicyDemand::Nothing;
    }

    // A list on one path draws a device into its tunnel for the whole name. It must not lose the paths that anybody may open.
    let is_public = scope == NameScope::Outer && !rule.lists_clients();
    if is_public && site.visitors().any(|entry| directory.is_member(entry, peer)) {
        PolicyDemand::NotRefused
    } else {
        PolicyDemand::Allowed
    }
}

impl SiteClient {
    /// A client that calls a host's port from this address.
    #[must_use]
    pub fn outside(address: IpAddr) -> Self {
        Self { network: ClientNetwork::Host, peer: address, origin: ClientOrigin::Peer }
    }

    /// The address that lists of addresses see.
    #[must_use]
    pub fn address(&self) -> IpAddr {
        match self.origin {
            ClientOrigin::Forwarded(address) => address,
            ClientOrigin::Peer | ClientOrigin::Unknown => self.peer,
        }
    }
}

impl ClientDirectory for AddressesOnly {
    fn is_device(&self, _: IpAddr) -> bool {
        false
    }

    fn is_member(&self, _: &VisitorEntry, _: IpAddr) -> bool {
        false
    }
}

impl ClientList<'_> {
    /// Whether it lets a client through.
    #[must_use]
    pub fn passes(&self, client: &SiteClient, directory: &impl ClientDirectory) -> bool {
        let is_listed = match self.entries {
            ListEntries::Addresses(ranges) => is_in(ranges, client.address()),
            ListEntries::Overlay => client.network == ClientNetwork::Overlay && client.origin == ClientOrigin::Peer,
            // No range matches a device, and no forwarded address makes a client a device or a container.
            ListEntries::Visitors(visitors) => visitors.iter().any(|visitor| match (visitor, client.origin) {
                (VisitorEntry::Range(_), ClientOrigin::Unknown) => true,
                (VisitorEntry::Range(range), _) => {
                    range.contains(client.address()) && !directory.is_device(client.peer)
                }
                (named, ClientOrigin::Peer) => directory.is_member(named, client.peer),
                (_, ClientOrigin::Forwarded(_) | ClientOrigin::Unknown) => false,
            }),
        };
        is_listed != self.excludes
    }

    /// The ranges among its entries.
    #[must_use]
    pub fn ranges(&self) -> Vec<Prefix> {
        match self.entries {
            ListEntries::Addresses(ranges) => ranges.iter().map(|range| range.0).collect(),
            ListEntries::Visitors(visitors) => visitors.iter().filter_map(VisitorEntry::range).collect(),
            ListEntries::Overlay => Vec::new(),
        }
    }

    fn is_set(&self) -> bool {
        !matches!(self.entries, ListEntries::Addresses([]) | ListEntries::Visitors([]))
    }
}

impl SiteSettings {
    /// The lists of the whole name.
    pub fn client_lists(&self) -> impl Iterator<Item = ClientList<'_>> {
        let private = ClientList { key: "private", entries: ListEntries::Overlay, excludes: false };
        let visitors = ClientList { key: "visitors", entries: ListEntries::Visitors(&self.visitors), excludes: false };
        self.private.then_some(private).into_iter().chain([visitors]).filter(ClientList::is_set)
    }
}

impl Rule {
    /// Its own lists.
    pub fn client_lists(&self) -> impl Iterator<Item = ClientList<'_>> {
        let lists = [
            ClientList { key: "visitors", entries: ListEntries::Visitors(&self.visitors), excludes: false },
            ClientList { key: "sources", entries: ListEntries::Addresses(&self.sources), excludes: false },
            ClientList { key: "deny_sources", entries: ListEntries::Addresses(&self.deny_sources), excludes: true },
        ];
        lists.into_iter().filter(ClientList::is_set)
    }

    /// Whether it names the clients that may use it.
    #[must_use]
    pub fn lists_clients(&self) -> bool {
        self.client_lists().any(|list| !list.excludes)
    }

    /// Whether its own lists let through a client that is known only by its address.
    #[must_use]
    pub fn admits(&self, client: IpAddr) -> bool {
        self.client_lists().all(|list| list.passes(&SiteClient::outside(client), &AddressesOnly))
    }
}

impl Site {
    /// The entries of `visitors`, at the name and in all rules.
    pub fn visitors(&self) -> impl Iterator<Item = &VisitorEntry> {
        self.settings.visitors.iter().chain(self.rules.iter().flat_map(|rule| &rule.visitors))
    }
}

impl From<ClientRefusal> for Reason {
    fn from(refusal: ClientRefusal) -> Self {
        match refusal {
            ClientRefusal::Absent | ClientRefusal::Hidden(_) | ClientRefusal::InnerName => Self::NoSite,
            ClientRefusal::InnerRule | ClientRefusal::Denied(_) => Self::SourceDenied,
            ClientRefusal::Closed => Self::Closed,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::normalise::tests::head;

    const PHONE: [u8; 4] = [10, 42, 1, 7];
    const LAPTOP: [u8; 4] = [10, 42, 1, 8];
    const CONTAINER: [u8; 4] = [10, 42, 1, 9];
    const LAN: [u8; 4] = [192, 168, 1, 5];
    const STRANGER: [u8; 4] = [203, 0, 113, 9];

    struct TwoDevices;

    impl ClientDirectory for TwoDevices {
        fn is_device(&self, peer: IpAddr) -> bool {
            [PHONE, LAPTOP].map(IpAddr::from).contains(&peer)
        }

        fn is_member(&self, entry: &VisitorEntry, peer: IpAddr) -> bool {
            entry.has_device("phone") && peer == IpAddr::from(PHONE)
        }
    }

    fn judge(keys: &serde_json::Value, path: &str, peer: [u8; 4]) -> Result<PolicyDemand, ClientRefusal> {
        let site = Site::parse("a.test", &keys.to_string()).unwrap();
        let rule = &site.rules[site.find(&head(&format!("GET {path}"), &[])).unwrap()];
        let network = if peer[0] == 10 { ClientNetwork::Overlay } else { ClientNetwork::Host };
        let client = SiteClient { network, peer: peer.into(), origin: ClientOrigin::Peer };
        admit(&site, NameScope::Outer, Some(rule), &client, &TwoDevices)
    }

    #[test]
    fn list_on_a_path_guards_only_that_path() {
        let site = json!({ "to": "a", "rule": [{ "path": "/admin", "visitors": "device:phone, 192.168.1.0/24" }] });
        let denied = Err(ClientRefusal::Denied("visitors"));
        for (client, at_root, at_admin) in [
            (STRANGER, Ok(PolicyDemand::Nothing), denied),
            (LAN, Ok(PolicyDemand::Nothing), Ok(PolicyDemand::NotRefused)),
            (PHONE, Ok(PolicyDemand::NotRefused), Ok(PolicyDemand::NotRefused)),
            (LAPTOP, Ok(PolicyDemand::Allowed), denied),
        ] {
            assert_eq!(
                [judge(&site, "/", client), judge(&site, "/admin/x", client)],
                [at_root, at_admin],
                "{client:?}"
            );
        }
    }

    #[test]
    fn list_on_a_path_never_widens_that_of_the_name() {
        let site = json!({ "to": "a", "visitors": "devices", "rule": [{ "path": "/a", "visitors": "0.0.0.0/0" }] });
        assert_eq!(judge(&site, "/a", STRANGER), Err(ClientRefusal::Hidden("visitors")));
    }

    #[test]
    fn private_site_asks_the_policy_about_containers_too() {
        let site = json!({ "to": "a", "private": true });
        assert_eq!(judge(&site, "/", CONTAINER), Ok(PolicyDemand::Allowed));
        assert_eq!(judge(&site, "/", LAN), Err(ClientRefusal::Absent));
        assert_eq!(judge(&json!({ "to": "a" }), "/", CONTAINER), Ok(PolicyDemand::Nothing));
    }
}
