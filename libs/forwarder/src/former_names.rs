//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod aes {
    pub use crate::aes::{
        AesParties as Parties, AesParty as Party, AgreementDatagram as Transmit, CompletedHandshake as Handshake,
        CounterRange as Run, CounterReservation as Reservation, KeyAgreement as Agreement, LocalParty as Own,
        OpenedAesPacket as Opened, ReservationRequest as Load,
    };
}

pub(crate) mod capture {
    pub use crate::capture::{
        CaptureHandle as Capture, CaptureRecord as Packet, CaptureSelector as Choice, CaptureSet as Captures,
        CaptureTap as Tap, ObservedPacket as Observation,
    };
}

pub(crate) mod device {
    pub use crate::device::{OffloadMode as Offload, SourceCredits as Credits, TunQueue as Queue};
}

pub(crate) mod fast_path {
    pub use crate::fast_path::{FastPathDevice as Device, FastPathPrograms as Programs, FastPathStats as Figures};
}

pub(crate) mod flow_events {
    pub use crate::flow_events::FlowEventQueue as SightingQueue;
}

pub(crate) mod kernel {
    pub use crate::kernel::KernelRelease as Release;
}

pub(crate) mod neighbours {
    pub use crate::neighbours::EthernetInterface as Interface;
}

pub(crate) mod offers {
    pub use crate::offers::OfferQueue as Offers;
}

pub(crate) mod peers {
    pub use crate::peers::{
        PresharedKeyError as Unread, SendPath as Way, TunnelPeer as Peer, TunnelPeerKind as PeerKind,
    };
}

pub(crate) mod ping {
    pub use crate::ping::PingTable as Pings;
}

pub(crate) mod probe {
    pub use crate::probe::DataPathState as DataState;
}

pub(crate) mod root {
    pub use crate::flow_events as sightings;
}

pub(crate) mod shared {
    pub use crate::shared::{
        ForwarderState as Shared, LoopCounters as TurnCounters, ReceivedDatagram as Datagram, RelayedTraffic as Relayed,
    };
}

pub(crate) mod sibling {
    pub use crate::sibling::SiblingConnection as Sibling;
}

pub(crate) mod snapshot {
    pub use crate::snapshot::{RelaySnapshot as Relaying, SendMode as Sending};
}

pub(crate) mod underlay {
    pub use crate::underlay::{
        FlushOutcome as Flushed, ListenPort as Port, OuterDestination as Destination, SocketMessage as Received,
        UnderlayFamily as Family,
    };
}

pub(crate) mod underlay_receive {
    pub use crate::underlay::receive::SocketMessage as Received;
}

pub(crate) mod underlay_route {
    pub use crate::underlay::route::{AddressLocation as Whereabouts, locate as whereabouts};
}

pub(crate) mod underlay_send {
    pub use crate::underlay::send::{FlushOutcome as Flushed, OuterDestination as Destination};
}

pub(crate) mod underlay_socket {
    pub use crate::underlay::socket::{ListenPort as Port, UnderlayFamily as Family};
}

pub(crate) mod wireguard {
    pub use crate::wireguard::{
        HandshakeGuard as Front, HandshakeVerdict as Admission, OpenedPacket as Opened, RetryPace as Pace,
        WireguardKeyPair as Keys, WireguardOpenError as OpenError, WireguardTunnel as Tunnel,
    };
}

pub(crate) mod wireguard_order {
    pub use crate::wireguard::order::{FlushPublisher as Sender, SendOrder as Order, WorkerBatch as Batch};
}

pub(crate) mod worker {
    pub use crate::worker::{OutgoingPackets as Outgoing, ReceiveProgress as Progress, WorkerPool as Workers};
}

impl crate::aes::KeyAgreement {
    #[doc(hidden)]
    #[must_use]
    pub fn is_wanted(&self) -> bool {
        self.is_requested()
    }
}

impl crate::peers::PeerState {
    #[doc(hidden)]
    #[must_use]
    pub fn way(&self) -> Option<crate::peers::SendPath> {
        self.send_path()
    }
}
