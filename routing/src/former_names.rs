//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod address_labels {
    pub use crate::address_labels::AddressLabels as Identities;
}

pub(crate) mod definitions {
    pub use crate::definitions::{
        DefinitionEdit as Edit, DefinitionEntry as Entry, DefinitionFileError as FileError, ImportedVersion as Import,
        VersionRegister as Register,
    };
}

pub(crate) mod gossip {
    pub use crate::gossip::{
        AbsenceTracker as Absences, CertificateStatus as Standing, DeliveryOutcome as Delivery,
        GossipShortfalls as Shortfalls, IndirectPath as Bypass, MemberAuthority as Authority, MemberBudgets as Shares,
        MemberIntroduction as Introduction, MembershipConfig as Membership, MirrorScope as Mirror,
        OverdueMembers as Overdue, PresenceReport as Presence, PresenceTarget as Witness, SharingMode as Sharing,
    };
}

pub(crate) mod membership {
    pub use crate::membership::{
        AddressFamily as Family, ForgetOutcome as Forgotten, GatewayAssignment as Gateways, GrantRemedy as Remedy,
        LedgerFindings as Noticed, LedgerStateError as StateError, NodeAttributes as Node, PendingChange as Pending,
        PoolSlice as Slice, SlidingWindowLimit as Quota, TakenRanges as Taken,
    };
}

pub(crate) mod networks {
    pub use crate::networks::{
        ClusterNetwork as Network, ClusterNetworks as Networks, NetworkAnnouncement as Announcement,
    };
}

pub(crate) mod ownership {
    pub use crate::ownership::PrefixOwner as Owner;
}

pub(crate) mod peering {
    pub use crate::peering::{
        EncapsulationChoice as Choice, KeyOwners as KeyHolders, PlainNegotiation as Negotiation,
        ServiceGateway as Gateway, UnderlayInfo as Underlay,
    };
}

pub(crate) mod policy {
    pub use crate::policy::PolicyRules as Rules;
}

pub(crate) mod relay {
    pub use crate::relay::{RelayHop as Hop, RelayNeighbour as Neighbour};
}

pub(crate) mod rib {
    pub use crate::rib::{
        ClaimRefusal as Refusal, ConflictRule as Rule, RefusedClaim as Refused, RouteClaim as Claim,
        RouteExplanation as Why,
    };
}

pub(crate) mod root {
    pub use crate::address_labels as identities;
}

impl crate::definitions::VersionRegister {
    #[doc(hidden)]
    #[must_use]
    pub fn in_force(&self, now_ms: u64) -> &std::sync::Arc<crate::definitions::DefinitionEntry> {
        self.active_at(now_ms)
    }
}

impl crate::gossip::Gossip {
    #[doc(hidden)]
    #[must_use]
    pub fn own_standing(&self) -> crate::gossip::CertificateStatus {
        self.own_certificate_status()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn identities(&self) -> std::sync::Arc<crate::address_labels::AddressLabels> {
        self.address_labels()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn wanted_streams(&self) -> &[crate::gossip::StreamTarget] {
        self.desired_streams()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn bypass_route(
        &self,
        member: overlay_wire::HostId,
    ) -> Option<(crate::relay::RelayHop, Option<overlay_wire::relay::RelayHeader>)> {
        self.indirect_route(member)
    }
}

impl crate::membership::Issuer {
    #[doc(hidden)]
    #[must_use]
    pub fn room(&self) -> u64 {
        self.remaining_capacity()
    }
}

impl<'a> crate::peering::KeyOwners<'a> {
    #[doc(hidden)]
    #[must_use]
    pub fn other_holder(&self, key: &crate::peering::WireguardKey, member: overlay_wire::HostId) -> Option<&'a str> {
        self.other_owner(key, member)
    }
}

impl crate::policy::PolicyTracker {
    #[doc(hidden)]
    pub fn follow(&mut self, policy: &crate::gossip::ClusterPolicy, unix_now: u64, now: std::time::Instant) -> bool {
        self.sync_from(policy, unix_now, now)
    }

    #[doc(hidden)]
    pub fn follow_entry(
        &mut self,
        policy: &crate::gossip::ClusterPolicy,
        entry: &crate::definitions::DefinitionEntry,
        now_ms: u64,
        now: std::time::Instant,
    ) -> bool {
        self.sync_from_entry(policy, entry, now_ms, now)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn in_force(&self) -> Option<&crate::policy::PolicyRules> {
        self.active_rules()
    }
}
