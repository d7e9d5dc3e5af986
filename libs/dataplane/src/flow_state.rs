//! The state of a tracked flow, as listings, traces and captures show it.

/// The state of a flow.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum FlowState {
    /// TCP: SYN sent.
    SynSent,
    /// TCP: SYN answered.
    SynReceived,
    /// TCP and SCTP: open.
    Established,
    /// TCP: one side has closed.
    FinWait,
    /// TCP: both sides have closed, not all acknowledged.
    LastAck,
    /// TCP: closed.
    TimeWait,
    /// TCP: reset. SCTP: aborted or shut down.
    Closed,
    /// Other protocols, and SCTP's handshake: nothing came back yet.
    Unreplied,
    /// Other protocols, and SCTP's handshake: packets were seen in both directions.
    Replied,
}

impl FlowState {
    /// The stable name used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::SynSent => "syn-sent",
            Self::SynReceived => "syn-received",
            Self::Established => "established",
            Self::FinWait => "fin-wait",
            Self::LastAck => "last-ack",
            Self::TimeWait => "time-wait",
            Self::Closed => "closed",
            Self::Unreplied => "unreplied",
            Self::Replied => "replied",
        }
    }
}

impl std::fmt::Display for FlowState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.pad(self.name())
    }
}
