//! Checks proposed public addresses and egress rules against the state after the whole proposal.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use overlay_config::Config;
use overlay_control::api::{ChangeSource, EdgeAddress};
use overlay_control::{ApiError, Code};
use overlay_routing::gossip::MemberView;
use overlay_services::Catalogue;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose, MAX_ADDRESSES};
use overlay_wire::service::{PortProtocol, ServiceDefinition};
use serde_json::Value;

use super::desired::common_hosts;
use crate::address_user;
use crate::definitions::{Proposal, ProposalReview};
use overlay_definitions::stored::{StoredText as _, edge_key, invalid};

/// The most public addresses and egress rules together. Several can share an address.
const MAX_DEFINITIONS: usize = 4 * MAX_ADDRESSES;

const UNCHANGED: &str = "nothing was changed";

/// A proposal, with the state that its edge addresses are checked against.
#[derive(Debug)]
pub struct EdgeReviewer<'a> {
    /// The proposal.
    pub proposal: &'a Proposal,
    /// This host's configuration.
    pub config: &'a Config,
    /// The other members.
    pub members: &'a [MemberView],
    /// The present services.
    pub catalogue: &'a Catalogue,
    /// The edge addresses in use.
    pub in_use: &'a [EdgeAddress],
}

/// The users of each address.
type AddressUsers = BTreeMap<IpAddr, Vec<AddressUser>>;

#[derive(Clone)]
struct AddressUser {
    purpose: EdgePurpose,
    name: String,
    role: AddressUse,
}

#[derive(Clone)]
enum AddressUse {
    /// A service or an egress rule, which can share its address.
    Definition {
        hosts: Vec<String>,
        ports: Vec<(u16, PortProtocol)>,
    },
    Proxy,
    Kubernetes,
}

impl EdgeReviewer<'_> {
    /// Reviews the proposal's public addresses and egress rules.
    #[must_use]
    pub fn review(&self) -> ProposalReview {
        let Proposal { current, source, now_ms, .. } = self.proposal;
        let users = self.users();
        let count: usize = EdgeDefinition::KINDS.iter().map(|kind| self.proposal.outcome(*kind).len()).sum();
        let mut review = ProposalReview::default();

        for (key, text) in EdgeDefinition::KINDS.iter().flat_map(|kind| self.proposal.of_kind(*kind)) {
            let definition = match text.map(|text| EdgeDefinition::parse(key, text)) {
                Some(Ok(definition)) => definition,
                Some(Err(error)) => {
                    review.refuse(key, Some(error.field), invalid(&error));
                    continue;
                }
                None => {
                    review.edits.extend(self.proposal.edit(key, None));
                    continue;
                }
            };

            let known = EdgeDefinition::in_force(current, key, *now_ms);
            let is_same = known.as_ref() == Some(&definition);
            if known.is_none() && count > MAX_DEFINITIONS {
                review.refuse(key, None, too_many());
            } else if !is_same || *source == ChangeSource::Command {
                self.check_hosts(key, &definition, &mut review);
                match self.check_among(&users, &key.name, &definition) {
                    Ok(notes) => review.notes.extend(notes),
                    Err(error) => review.refuse(key, Some("address"), error),
                }
            }

            let text = if is_same { current.text(key, *now_ms).map(str::to_owned) } else { Some(definition.to_text()) };
            review.edits.extend(self.proposal.edit(key, text));
        }
        review
    }

    /// Checks the addresses of a valid definition. The name of a proxy is its [`address_user`].
    ///
    /// # Errors
    /// When an address belongs to the overlay or cannot be shared, or the cluster would have too many.
    pub fn check_addresses(&self, name: &str, definition: &EdgeDefinition) -> Result<(), ApiError> {
        self.check_among(&self.users(), name, definition).map(drop)
    }

    fn check_hosts(&self, key: &DefinitionId, definition: &EdgeDefinition, review: &mut ProposalReview) {
        let Proposal { current, source, now_ms, .. } = self.proposal;
        let is_member =
            |host: &String| *host == self.config.node.name || self.members.iter().any(|member| member.name == *host);
        // A host that has left the cluster must not block other changes.
        let is_listed = |host: &String| {
            let keys = EdgeDefinition::KINDS.iter().map(|kind| DefinitionId::new(*kind, &key.name));
            keys.filter_map(|key| EdgeDefinition::in_force(current, &key, *now_ms))
                .any(|known| known.hosts().contains(host))
        };

        for host in definition.hosts().iter().filter(|host| !is_member(host) && !is_listed(host)) {
            if *source == ChangeSource::File {
                review.notes.push(format!("{key} names {host}, which is not a member"));
                continue;
            }
            let what = format!("there is no member `{host}`");
            let next = "name other hosts, as with --hosts; `overlayctl peer list` shows the members";
            review.refuse(
                key,
                Some("hosts"),
                ApiError::new(Code::NotFound, what, "no member of this name is known here", next),
            );
        }
    }

    /// Checks a definition against the other users of its addresses, and returns notes.
    fn check_among(
        &self,
        users: &AddressUsers,
        name: &str,
        definition: &EdgeDefinition,
    ) -> Result<Vec<String>, ApiError> {
        let Config { overlay, node, services, .. } = self.config;
        let user = self.user(name, definition);
        let mut notes = Vec::new();

        for address in definition.addresses() {
            let mut ranges = overlay.pool.iter().chain(&node.prefixes).chain(&services.cidr);
            if let Some(range) = ranges.find(|range| range.contains(*address)) {
                return Err(unusable(format!("{address} lies in {range}, which belongs to the overlay")));
            }
            notes.extend(self.check_sharing(*address, &user, definition.hosts(), users)?);
        }

        let is_new = |address: &IpAddr| self.in_use.iter().all(|used| used.address != *address);
        let all: BTreeSet<&IpAddr> = users.keys().chain(definition.addresses()).collect();
        if all.len() > MAX_ADDRESSES && definition.addresses().iter().any(is_new) { Err(too_many()) } else { Ok(notes) }
    }

    /// Checks that a user with these hosts can share an address. Returns a note if a file has one port twice.
    fn check_sharing(
        &self,
        address: IpAddr,
        user: &AddressUser,
        hosts: &[String],
        users: &AddressUsers,
    ) -> Result<Option<String>, ApiError> {
        let owners: BTreeSet<_> = self
            .in_use
            .iter()
            .filter(|used| used.address == address)
            .map(|used| (used.purpose, used.name.as_str()))
            .collect();
        let mut hosts = hosts.to_vec();
        let mut note = None;

        for other in users.get(&address).into_iter().flatten() {
            // The loser of an earlier conflict must not block the winner. If it changes, it gets its own check.
            let has_lost = owners.contains(&user.id()) && !owners.contains(&other.id());
            if other.id() == user.id() || has_lost {
                continue;
            }

            let explain =
                |why: &str| format!("{address} is the {} address of {}, and {why}", other.purpose, other.name);
            let their_hosts = self.hosts_to_share(user, other).map_err(|why| unusable(explain(&why)))?;
            if let Some(port) = user.common_port(other) {
                let clash = explain(&format!("both services have port {port}"));
                // A service can get such a port later, so an exported file may have it.
                if self.proposal.source == ChangeSource::Command {
                    return Err(unusable(clash));
                }
                note = Some(format!("{} may not get all its ports: {clash}", user.name));
            }
            hosts = common_hosts(&hosts, their_hosts).ok_or_else(|| unusable(explain("no host is named for both")))?;
        }
        Ok(note)
    }

    /// Returns the hosts of the other user, or the reason why such users cannot share an address.
    fn hosts_to_share<'u>(&self, user: &AddressUser, other: &'u AddressUser) -> Result<&'u [String], String> {
        let hosts = match (&user.role, &other.role) {
            (AddressUse::Proxy, _) | (_, AddressUse::Proxy) => return Err("a proxy cannot share an address".to_owned()),
            (_, AddressUse::Kubernetes) => return Err("Kubernetes cannot share an address".to_owned()),
            (_, AddressUse::Definition { hosts, .. }) => hosts,
        };

        if user.purpose == EdgePurpose::Egress && other.purpose == EdgePurpose::Egress {
            return Err("an address has one egress rule".to_owned());
        }
        Ok(hosts)
    }

    /// Returns the users of all addresses after the proposal.
    fn users(&self) -> AddressUsers {
        let mut users = AddressUsers::new();
        let mut insert = |addresses: &[IpAddr], user: AddressUser| {
            for address in addresses {
                users.entry(*address).or_default().push(user.clone());
            }
        };

        for used in self.in_use {
            if !is_proxy(&used.name) && self.proposal.current.current(&edge_key(used.purpose, &used.name)).is_none() {
                insert(
                    &[used.address],
                    AddressUser { purpose: used.purpose, name: used.name.clone(), role: AddressUse::Kubernetes },
                );
            }
        }
        for kind in EdgeDefinition::KINDS {
            for (name, text) in self.proposal.outcome(*kind) {
                if let Ok(definition) = EdgeDefinition::parse(&DefinitionId::new(*kind, name), text) {
                    insert(definition.addresses(), self.user(name, &definition));
                }
            }
        }
        for (name, text) in self.proposal.outcome(DefinitionKind::PROXY) {
            insert(
                &proxy_addresses(text),
                AddressUser { purpose: EdgePurpose::Public, name: address_user(name), role: AddressUse::Proxy },
            );
        }
        users
    }

    fn user(&self, name: &str, definition: &EdgeDefinition) -> AddressUser {
        let purpose = definition.purpose();
        let hosts = definition.hosts().to_vec();
        let role = match purpose {
            EdgePurpose::Public if is_proxy(name) => AddressUse::Proxy,
            EdgePurpose::Public => AddressUse::Definition { hosts, ports: self.ports(name) },
            EdgePurpose::Egress => AddressUse::Definition { hosts, ports: Vec::new() },
        };
        AddressUser { purpose, name: name.to_owned(), role }
    }

    /// Returns the ports of a service after the proposal.
    fn ports(&self, name: &str) -> Vec<(u16, PortProtocol)> {
        let Proposal { current, changes, now_ms, .. } = self.proposal;
        let key = DefinitionId::new(DefinitionKind::SERVICE, name);
        let text = changes.get(&key).map_or(current.text(&key, *now_ms), Option::as_deref);
        let mut ports = text.and_then(|text| ServiceDefinition::parse(&key, text).ok()).unwrap_or_default().ports;

        if ports.is_empty()
            && let Some(service) = self.catalogue.services.get(name)
        {
            ports = service.ports_of_instances();
        }
        ports.iter().map(|port| (port.port, port.protocol)).collect()
    }
}

impl AddressUser {
    fn id(&self) -> (EdgePurpose, &str) {
        (self.purpose, &self.name)
    }

    fn ports(&self) -> &[(u16, PortProtocol)] {
        match &self.role {
            AddressUse::Definition { ports, .. } => ports,
            AddressUse::Proxy | AddressUse::Kubernetes => &[],
        }
    }

    fn common_port(&self, other: &Self) -> Option<u16> {
        self.ports().iter().find(|port| other.ports().contains(port)).map(|(number, _)| *number)
    }
}

fn is_proxy(user: &str) -> bool {
    user.starts_with(&address_user(""))
}

/// Returns the public addresses in a proxy's text, which has one or a list. The review of sites names any errors.
fn proxy_addresses(text: &str) -> Vec<IpAddr> {
    let proxy: Value = serde_json::from_str(text).unwrap_or_default();
    let values = match &proxy["public"] {
        Value::Array(list) => list.as_slice(),
        single => std::slice::from_ref(single),
    };
    values.iter().filter_map(|value| value.as_str()?.parse().ok()).collect()
}

fn unusable(why: String) -> ApiError {
    let next = "choose a free address in the hosts' own network; `overlayctl edge list` shows those in use";
    ApiError::new(Code::Invalid, UNCHANGED, why, next)
}

fn too_many() -> ApiError {
    let why = format!("a cluster has at most {MAX_ADDRESSES} edge addresses");
    ApiError::new(Code::Busy, UNCHANGED, why, "remove some that are not used; `overlayctl edge list` shows them")
}

#[cfg(test)]
mod tests {
    use overlay_routing::definitions::{Definitions, ImportedVersion};
    use overlay_wire::HostId;
    use overlay_wire::definition::{Content, VersionAuthor};
    use overlay_wire::edge::PublicAddresses;

    use super::*;

    fn public(name: &str, last: u8, hosts: &[&str]) -> (DefinitionId, Option<String>) {
        let hosts = hosts.iter().map(|host| (*host).to_owned()).collect();
        let public = PublicAddresses { addresses: vec![[192, 0, 2, last].into()], hosts, ..PublicAddresses::default() };
        (edge_key(EdgePurpose::Public, name), Some(EdgeDefinition::Public(public).to_text()))
    }

    fn service(name: &str, port: u16) -> (DefinitionId, Option<String>) {
        (DefinitionId::new(DefinitionKind::SERVICE, name), Some(format!(r#"{{"ports":[{{"port":{port}}}]}}"#)))
    }

    /// Reviews changes to a cluster in which `a` and `b` have port 80, each at its own address.
    fn review(source: ChangeSource, changes: &[(DefinitionId, Option<String>)]) -> ProposalReview {
        let mut current = Definitions::default();
        for (key, text) in [service("a", 80), service("b", 80), public("a", 1, &[]), public("b", 2, &[])] {
            let author = VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() };
            current.import([ImportedVersion { key, rank: 1, content: Content { text, trial: None }, author }], 1);
        }

        let proposal = Proposal {
            current,
            changes: changes.iter().cloned().collect(),
            trial_ms: None,
            source,
            named_keys: None,
            now_ms: 2,
        };
        let config = Config::parse("", "empty").unwrap();
        EdgeReviewer {
            proposal: &proposal,
            config: &config,
            members: &[],
            catalogue: &Catalogue::default(),
            in_use: &[],
        }
        .review()
    }

    #[test]
    fn taken_address_is_accepted_if_the_same_proposal_makes_room() {
        let alone = review(ChangeSource::Command, &[public("a", 2, &[])]);
        assert_eq!(alone.faults[0].error.why, "192.0.2.2 is the public address of b, and both services have port 80");

        for other in [public("b", 1, &[]), service("a", 81), (edge_key(EdgePurpose::Public, "b"), None)] {
            assert_eq!(review(ChangeSource::Command, &[public("a", 2, &[]), other]).faults, []);
        }
    }

    #[test]
    fn one_address_for_a_proxy_and_a_service_is_refused() {
        for text in [r#"{"public":"192.0.2.3"}"#, r#"{"public":["192.0.2.3"]}"#] {
            let proxy = (DefinitionId::new(DefinitionKind::PROXY, "edge"), Some(text.to_owned()));
            let faults = review(ChangeSource::File, &[public("a", 3, &[]), proxy]).faults;
            assert!(faults[0].error.why.ends_with("a proxy cannot share an address"));
        }
    }

    #[test]
    fn missing_host_or_shared_port_is_only_a_note_in_a_file() {
        for change in [public("a", 1, &["gone"]), public("a", 2, &[])] {
            let changes = [change];
            assert_eq!(review(ChangeSource::Command, &changes).faults.len(), 1);

            let of_file = review(ChangeSource::File, &changes);
            assert_eq!(of_file.faults, []);
            assert_eq!(of_file.notes.len(), 1);
        }
    }

    #[test]
    fn unchanged_address_makes_no_edit() {
        assert_eq!(review(ChangeSource::File, &[public("a", 1, &[])]).edits, []);
    }
}
