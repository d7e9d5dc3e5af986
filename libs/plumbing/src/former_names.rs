//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod attachment {
    pub use crate::attachment::{LocalAttachment as Resident, LocalAttachments as Residents};
}

pub(crate) mod desired {
    pub use crate::desired::{
        IpFamily as Family, IpRouteSpec as RouteSpec, IpRouteTarget as Target, IpRuleMatch as Selector,
        IpRuleSpec as RuleSpec, PacketMark as Mark, VethAttachment as Attachment,
    };
}

pub(crate) mod firewall_forward {
    pub use crate::firewall::forward::{
        BlockingChain as Obstacle, FirewallRemedy as Remedy, blocking_chains as obstacles,
    };
}

pub(crate) mod interfaces {
    pub use crate::interfaces::{HostInterface as Interface, conflicting_tunnels as tunnels_in_the_way};
}

pub(crate) mod ipam {
    pub use crate::ipam::{
        AddressCounts as Counts, AddressGrant as Grant, AddressSpace as Space, BlockSupply as Supply,
        ExhaustionCause as Shortage, IpamOwner as Holder,
    };
}

pub(crate) mod network_store {
    pub use crate::network_store::NetworkStore as Ledger;
}

pub(crate) mod nft {
    pub use crate::nft::{NftTableSet as Installation, TableVerification as Verification};
}

pub(crate) mod nft_script {
    pub use crate::nft::script::NftScript as Script;
}

pub(crate) mod ports {
    pub use crate::ports::{
        EndedPort as Ended, KernelFlow as Flow, PortPublication as Publication, PortStore as Ports,
        RecentPorts as Recent,
    };
}

pub(crate) mod ports_listeners {
    pub use crate::ports::listeners::ListeningSocket as Listener;
}

pub(crate) mod remembered {
    pub use crate::remembered::AddressAssignee as Tenant;
}

pub(crate) mod reservations {
    pub use crate::reservations::AddressReservation as Reservation;
}

pub(crate) mod root {
    pub use crate::{
        BorderExceptions as Border, DesiredState as Desired, HostBoundary as Openings, MasqueradeMode as Masquerade,
        PlumbingStartMode as Beginning, ReconcileOutcome as Reconciled, RoutingTables as Tables,
        attachment as resident, network_store as ledger,
    };
}

pub(crate) mod tables_edge {
    pub use crate::tables::edge::EgressSnat as Translation;
}

pub(crate) mod tables_external_ports {
    pub use crate::tables::external_ports::{ExternalPort as Entrance, ExternalPortTarget as Destination};
}

pub(crate) mod tables_shortcut {
    pub use crate::tables::shortcut::ShortcutInputs as Host;
}

pub(crate) mod uplinks {
    pub use crate::uplinks::{OverlayResources as Ours, UplinkScanner as Uplinks};
}

impl crate::lease::Lease {
    #[doc(hidden)]
    #[must_use]
    pub fn holder(&self, now: std::time::SystemTime) -> crate::ipam::IpamOwner {
        self.ipam_owner(now)
    }
}

impl crate::Plumber {
    #[doc(hidden)]
    #[must_use]
    pub fn residents(&self) -> crate::attachment::LocalAttachments {
        self.local_attachments()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn entrance(
        &self,
        protocol: overlay_wire::kubernetes::ServiceProtocol,
        to: std::net::SocketAddr,
    ) -> Option<crate::tables::external_ports::ExternalPortTarget> {
        self.external_port_target(protocol, to)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn entrances(&self) -> std::sync::Arc<crate::tables::external_ports::ExternalPorts> {
        self.external_ports()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn openings(&self) -> overlay_dataplane::PublishedPortTable {
        self.published_port_table()
    }
}

impl crate::ports::PortStore {
    #[doc(hidden)]
    #[must_use]
    pub fn holder(
        &self,
        host_ip: Option<std::net::IpAddr>,
        ipv4: bool,
        protocol: overlay_control::api::PortProtocol,
        number: u16,
    ) -> Option<&overlay_control::api::PublishedPort> {
        self.conflicting_port(host_ip, ipv4, protocol, number)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn openings(&self, config: &crate::PlumbingConfig) -> overlay_dataplane::PublishedPortTable {
        self.published_port_table(config)
    }
}

impl crate::PlumbingHandle {
    #[doc(hidden)]
    #[must_use]
    pub fn openings(&self) -> tokio::sync::watch::Receiver<crate::HostBoundary> {
        self.host_boundary()
    }

    #[doc(hidden)]
    #[must_use]
    pub fn residents(&self) -> tokio::sync::watch::Receiver<crate::attachment::LocalAttachments> {
        self.local_attachments()
    }
}
