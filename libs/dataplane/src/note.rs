//! Records how the packet path reached its decisions. Without an observer, this code is compiled out.

use std::fmt;

use overlay_wire::Mtu;

use crate::end::EndClass;
use crate::flow_state::FlowState;
use crate::path::{PathExit, ResolvedPath};
use crate::policy::FilterDecision;
use crate::tables::OwnerLocation;

/// One check of the packet path, in the order in which packets pass them.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub enum PacketStage {
    /// Addresses, options and messages that never belong on the overlay.
    #[default]
    Early,
    /// The owners of source and destination.
    Path,
    /// Fragments of a datagram.
    Fragment,
    /// The flow the packet belongs to.
    Flow,
    /// The packet filter.
    Policy,
    /// Capacity in the flow table.
    Table,
    /// The peer's MTU.
    Size,
    /// Limits on rates.
    Rate,
}

impl fmt::Display for PacketStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Early => "addresses",
            Self::Path => "path",
            Self::Fragment => "fragment",
            Self::Flow => "flow",
            Self::Policy => "policy",
            Self::Table => "table",
            Self::Size => "size",
            Self::Rate => "rate",
        })
    }
}

/// The flow that a packet was found to belong to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct FlowNote {
    /// Its state before the packet.
    pub state: FlowState,
    /// Whether the packet is in the reply direction.
    pub is_reply: bool,
}

/// A packet's size and its peer's MTU.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SizeNote {
    /// The largest IP packet after segmentation.
    pub size: usize,
    /// The peer's MTU.
    pub mtu: Mtu,
}

/// The packet path's findings about one packet. Every check before [`reached`](Self::reached) let it pass; the verdict
/// tells how that one ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct TraceNotes {
    /// The last check that was made.
    pub reached: PacketStage,
    /// The owner of the source, once looked up.
    pub source: Option<Option<OwnerLocation>>,
    /// The owner of the destination, once looked up.
    pub target: Option<Option<OwnerLocation>>,
    /// The spoke that sent it, or else the one that it is for.
    pub spoke: Option<overlay_wire::PeerIndex>,
    /// The classes of source and destination, if there is a path.
    pub ends: Option<(EndClass, EndClass)>,
    /// The flow it belongs to; `None` for the first packet of a flow.
    pub flow: Option<FlowNote>,
    /// The filter's decision on its flow.
    pub decision: Option<FilterDecision>,
    /// The result of the MTU check; `None` if the packet is not encapsulated.
    pub size: Option<SizeNote>,
    /// The index in [`RateTable`](crate::RateTable) of the limit that refused it.
    pub limit: Option<u32>,
}

impl TraceNotes {
    pub(crate) fn set_path(&mut self, path: &ResolvedPath) {
        self.ends = Some((path.from, path.to));
        if let PathExit::Peer(peer) = path.exit {
            self.target = Some(Some(OwnerLocation::Peer(peer)));
        }
    }
}

/// Observes the packet path.
pub(crate) trait DecisionRecorder {
    /// Whether the packet is real: rules count it and limits are charged.
    const IS_REAL: bool;

    /// Lets `write` record its findings.
    fn note(&mut self, write: impl FnOnce(&mut TraceNotes));
}

/// Records nothing.
pub(crate) struct NoopRecorder;

impl DecisionRecorder for NoopRecorder {
    const IS_REAL: bool = true;

    #[inline(always)]
    fn note(&mut self, _write: impl FnOnce(&mut TraceNotes)) {}
}

impl DecisionRecorder for TraceNotes {
    const IS_REAL: bool = true;

    #[inline]
    fn note(&mut self, write: impl FnOnce(&mut TraceNotes)) {
        write(self);
    }
}

/// Observes the decision about a packet that is not really sent.
#[derive(Default)]
pub(crate) struct TraceRecorder(pub(crate) TraceNotes);

impl DecisionRecorder for TraceRecorder {
    const IS_REAL: bool = false;

    #[inline]
    fn note(&mut self, write: impl FnOnce(&mut TraceNotes)) {
        write(&mut self.0);
    }
}
