//! Checks changes of devices.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_control::api::{ChangeSource, DeviceDefinition};
use overlay_control::{ApiError, Code, first_names};
use overlay_forwarder::wireguard::{PublicKeyBytes, is_low_order};
use overlay_routing::networks::ClusterNetworks;
use overlay_routing::ownership::PrefixOwner;
use overlay_routing::rib::Rib;
use overlay_wire::HostId;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::device::DeviceSpec;
use overlay_wire::gossip::networks::DEFAULT_NETWORK;
use overlay_wire::service::{SpecError, is_service_name};

use super::may_assign;
use super::plain::{DeviceHosts, parse_expiry};
use crate::definitions::{Proposal, ProposalReview};
use overlay_definitions::bans::is_banned;
use overlay_definitions::stored::{StoredText as _, malformed};
use overlay_wire::ShellWord;

/// The most devices of a cluster. Each is a peer of its host, and a host is built for as many members.
const MAX_DEVICES: usize = 1024;
const UNCHANGED: &str = "nothing was changed";

/// The state outside the store that a review depends on.
#[derive(Debug)]
pub struct DeviceReviewContext<'a> {
    /// The cluster's hosts.
    pub hosts: DeviceHosts<'a>,
    /// Those that are Kubernetes nodes.
    pub nodes: Vec<HostId>,
    /// The owners of addresses.
    pub rib: &'a Rib,
    /// The networks in effect.
    pub networks: &'a ClusterNetworks,
    /// This host's addresses that something other than a device has.
    pub used_addresses: Vec<IpAddr>,
    /// The WireGuard keys of this host and of its other peers.
    pub used_keys: Vec<PublicKeyBytes>,
}

/// Reviews a proposal's changes of devices.
#[must_use]
pub fn review(proposal: &Proposal, context: &DeviceReviewContext<'_>) -> ProposalReview {
    let Proposal { current, now_ms, .. } = proposal;
    let keys = current.of_kind(DefinitionKind::DEVICE).map(|entry| entry.key());
    let devices = keys.filter_map(|key| Some((key, DeviceSpec::in_force(current, key, *now_ms)?))).collect();
    let mut reviewer =
        DeviceReviewer { proposal, context, devices, changed: Vec::new(), review: ProposalReview::default() };

    for (key, text) in proposal.of_kind(DefinitionKind::DEVICE) {
        let Some(text) = text else {
            reviewer.devices.remove(key);
            reviewer.review.edits.extend(proposal.edit(key, None));
            continue;
        };
        if let Err(error) = reviewer.define(key, text) {
            reviewer.review.refuse(key, Some(error.field), invalid(&error));
        }
    }

    reviewer.check_together();
    reviewer.review
}

/// Checks the name of a new device.
///
/// # Errors
/// When it is not a label of a host name.
pub fn check_name(name: &str) -> Result<(), ApiError> {
    if is_service_name(name) {
        return Ok(());
    }
    Err(ApiError::new(Code::Invalid, UNCHANGED, SpecError::name(name), "choose another name"))
}

fn invalid(error: &SpecError) -> ApiError {
    let next = match error.field {
        "public_key" => "make a key pair on the device with `wg genkey` and `wg pubkey`",
        "addresses" => {
            "choose one that `overlayctl ipam list` on that host does not show, or use `overlayctl device add`"
        }
        _ => "correct the value and try again",
    };
    ApiError::new(Code::Invalid, UNCHANGED, error.to_string(), next)
}

struct DeviceReviewer<'a> {
    proposal: &'a Proposal,
    context: &'a DeviceReviewContext<'a>,
    /// All devices, with the changes that have passed so far.
    devices: BTreeMap<&'a DefinitionId, DeviceSpec>,
    /// The devices that are new, or have another host, key or address.
    changed: Vec<&'a DefinitionId>,
    review: ProposalReview,
}

impl<'a> DeviceReviewer<'a> {
    fn define(&mut self, key: &'a DefinitionId, text: &str) -> Result<(), SpecError> {
        let Some(device) = self.read(key, text)? else { return Ok(()) };
        let Proposal { current, now_ms, .. } = self.proposal;
        let before = self.devices.get(key);

        if is_banned(current, &device.public_key) {
            let why = "`device rm` has banned this key for good, so leave the device out or give it another".to_owned();
            return Err(SpecError { field: "public_key", why });
        }
        if before == Some(&device) {
            // The stored text may have settings of a later release.
            self.review.edits.extend(self.proposal.edit(key, current.text(key, *now_ms).map(str::to_owned)));
            return Ok(());
        }

        let has_moved = before.is_some_and(|old| old.host != device.host || old.addresses != device.addresses);
        if has_moved || before.is_none_or(|old| old.public_key != device.public_key) {
            self.check_key(&device.public_key)?;
            self.check_host(&device)?;
            if let Err(error) = self.check_addresses(&device) {
                // After a rebuild or a replacement, the host may have other subnets than the file assumes.
                let is_on_new_host = before.is_none_or(|old| old.host != device.host);
                if !is_on_new_host || self.proposal.source != ChangeSource::File {
                    return Err(error);
                }

                let next = format!("run `overlayctl device add {}` there, and export again", ShellWord(&key.name));
                self.review.notes.push(format!("{key} is skipped, because {}; {next}", error.why));
                return Ok(());
            }
            self.changed.push(key);
        }

        if has_moved {
            let show = format!("`overlayctl device show {}` on its host has the new values", ShellWord(&key.name));
            self.review.notes.push(format!("the file of {key} no longer fits; {show}"));
        }
        if device.is_expired(*now_ms) {
            self.review.notes.push(format!("{key} has expired, so it cannot connect"));
        }
        self.note_unknown_networks(key, &device);

        self.review.edits.extend(self.proposal.edit(key, Some(device.to_text())));
        self.devices.insert(key, device);
        Ok(())
    }

    /// Converts a plain text. A device whose host is unknown only causes a note.
    fn read(&mut self, key: &DefinitionId, text: &str) -> Result<Option<DeviceSpec>, SpecError> {
        check_name(&key.name).map_err(|error| SpecError { field: "definition", why: error.why })?;
        let definition = serde_json::from_str(text).map_err(|error| malformed(&error))?;
        let DeviceDefinition { host: host_name, public_key, mut addresses, networks, expires } = definition;
        addresses.sort_unstable();

        let no_time = || SpecError { field: "expires", why: "expected a time such as 2027-01-31T12:00:00Z".to_owned() };
        let expires_unix = expires.map(|text| parse_expiry(&text).ok_or_else(no_time)).transpose()?;

        let hosts = &self.context.hosts;
        let same_host = self.devices.get(key).map(|old| old.host).filter(|old| hosts.name_or_id(*old) == host_name);
        let Some(host) = same_host.or_else(|| hosts.find(&host_name)) else {
            let next = "apply the file again once it has joined";
            self.review.notes.push(format!("{key} is skipped, because {host_name:.64} is not a member; {next}"));
            return Ok(None);
        };

        let device = DeviceSpec { host, public_key: public_key.0, addresses, networks, expires_unix };
        device.check(&key.name)?;
        Ok(Some(device))
    }

    fn check_key(&self, public_key: &PublicKeyBytes) -> Result<(), SpecError> {
        // X25519 never sets the last bit (RFC 7748, section 5).
        let why = if is_low_order(public_key) || public_key[31] & 0x80 != 0 {
            "no private key has this public key"
        } else if self.context.used_keys.contains(public_key) {
            "this host or one of its peers has that key"
        } else {
            return Ok(());
        };
        Err(SpecError { field: "public_key", why: why.to_owned() })
    }

    fn check_host(&self, device: &DeviceSpec) -> Result<(), SpecError> {
        let DeviceReviewContext { hosts, nodes, .. } = self.context;
        let host = hosts.name_or_id(device.host);

        if nodes.contains(&device.host) {
            return Err(SpecError {
                field: "host",
                why: format!("{host} is a Kubernetes node, and does not accept devices"),
            });
        }
        Ok(())
    }

    fn check_addresses(&self, device: &DeviceSpec) -> Result<(), SpecError> {
        let DeviceReviewContext { hosts, rib, used_addresses, .. } = self.context;
        let host = hosts.name_or_id(device.host);
        let owner = if device.host == hosts.own { PrefixOwner::Local } else { PrefixOwner::Member(device.host) };
        for address in &device.addresses {
            let why = if !may_assign(rib, owner, *address) {
                format!("{address} is not among the addresses that {host} gives out")
            } else if used_addresses.contains(address) {
                format!("{address} is in use on {host}")
            } else {
                continue;
            };
            return Err(SpecError { field: "addresses", why });
        }
        Ok(())
    }

    /// Checks the number of devices, and that none of the changed ones shares a key or an address.
    fn check_together(&mut self) {
        let count = self.devices.len();
        if let Some(key) = self.changed.last().filter(|_| count > MAX_DEVICES) {
            let why = format!("that would be {count} devices, and a cluster can have {MAX_DEVICES}");
            let next = "remove those that `overlayctl device list` shows as expired or unused";
            return self.review.refuse(key, None, ApiError::new(Code::Invalid, UNCHANGED, why, next));
        }

        for key in &self.changed {
            let mut others = self.devices.iter().filter(|(other_key, _)| *other_key != key);
            let device = &self.devices[key];
            if let Some(error) = others.find_map(|(other_key, other)| collision(device, other_key, other)) {
                self.review.refuse(key, Some(error.field), invalid(&error));
            }
        }
    }

    fn note_unknown_networks(&mut self, key: &DefinitionId, device: &DeviceSpec) {
        let exists = |name: &str| {
            name == DEFAULT_NETWORK
                || self.context.networks.get(name).is_some()
                || self
                    .proposal
                    .changes
                    .get(&DefinitionId::new(DefinitionKind::NETWORK, name))
                    .is_some_and(Option::is_some)
        };

        let unknown = first_names(device.networks.iter().filter(|name| !exists(name)));
        if !unknown.is_empty() {
            let note = format!("{key} names networks that do not exist yet: {unknown}; see `overlayctl network list`");
            self.review.notes.push(note);
        }
    }
}

fn collision(device: &DeviceSpec, other_key: &DefinitionId, other: &DeviceSpec) -> Option<SpecError> {
    if device.public_key == other.public_key {
        return Some(SpecError { field: "public_key", why: format!("{other_key} has the same key") });
    }
    let shared = device.addresses.iter().find(|address| other.addresses.contains(address))?;
    Some(SpecError { field: "addresses", why: format!("{other_key} has {shared} too") })
}
