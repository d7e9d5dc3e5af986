//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod assembly {
    pub use crate::assembly::{CatalogueAssembler as Assembler, CatalogueInput as Input};
}

pub(crate) mod catalogue {
    pub use crate::catalogue::{
        CatalogueNode as Node, CatalogueService as Service, HostDistance as Distance, HostPresence as Presence,
        HostPublication as HostReport, ServiceAuthor as Author, ServiceMember as Member,
    };
}

pub(crate) mod consul {
    pub use crate::consul::{
        ConsulCatalogService as CatalogService, ConsulCheck as Check, ConsulFilter as Filter, ConsulNode as Node,
        ConsulService as Service, ConsulView as Reader, ConsulWeights as Weights,
    };
}

pub(crate) mod edge {
    pub use crate::edge::{
        AddressCandidacy as Candidacy, AnnouncerStatus as Standing, EdgeAnnouncer as Announcer,
        EdgeCandidate as Candidate, EdgePlacement as Placement, LegacyEdgeStore as Book,
    };
}

pub(crate) mod eureka {
    pub use crate::eureka::{EurekaInstance as Found, VipKind as Vip};
}

pub(crate) mod health {
    pub use crate::health::HealthChange as Change;
}

pub(crate) mod kubernetes {
    pub use crate::kubernetes::{
        FlowEligibility as Share, KubernetesTables as Tables, PortTarget as Target, TableReceiver as Receiver,
    };
}

pub(crate) mod legacy_store {
    pub use crate::legacy_store::{LegacyDefinition as Definable, LegacyEntry as Saved, LegacyStore as Book};
}

pub(crate) mod lifecycle {
    pub use crate::lifecycle::{InstancePhase as Phase, InstanceTimers as Timers};
}

pub(crate) mod prometheus {
    pub use crate::prometheus::{TargetFilter as Wanted, TargetGroup as Group};
}

pub(crate) mod registrant {
    pub use crate::registrant::LocalMachine as Machine;
}

pub(crate) mod root {
    pub use crate::{
        DnsQuestion as Question, DnsTransport as Transport, DnsZone as Zone, IndexedCatalogue as Watched,
        NameAddresses as Addresses, QueryClient as Asker, QueryOutcome as Answered, ServiceDnsData as Record,
        SrvTarget as Target, WatchScope as Part, ZoneLookup as Found, legacy_store as book, query_key as essence,
    };
}

impl crate::edge::EdgeAnnouncer {
    #[doc(hidden)]
    pub fn standings(&self) -> impl Iterator<Item = (std::net::IpAddr, crate::edge::AnnouncerStatus)> {
        self.statuses()
    }
}

impl crate::kubernetes::TableReceiver {
    #[doc(hidden)]
    pub fn handle_piece(
        &mut self,
        position: overlay_wire::kubernetes::SyncPosition,
        changes: overlay_wire::kubernetes::TableChanges,
    ) -> Result<(), crate::kubernetes::ReceiveError> {
        self.handle_chunk(position, changes)
    }

    #[doc(hidden)]
    pub fn handle_last_piece(
        &mut self,
        position: overlay_wire::kubernetes::SyncPosition,
        changes: overlay_wire::kubernetes::TableChanges,
    ) -> Result<(), crate::kubernetes::ReceiveError> {
        self.handle_last_chunk(position, changes)
    }
}

impl crate::edge::LegacyEdgeStore {
    #[doc(hidden)]
    #[must_use]
    pub fn in_force(&self) -> Vec<(String, overlay_wire::edge::EdgeDefinition)> {
        self.active()
    }
}
