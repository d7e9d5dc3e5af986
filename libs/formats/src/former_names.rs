//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod objects {
    pub use crate::objects::{
        PolicyDiagnostic as Flaw, PolicyFallback as Fallback, PolicyFault as Fault, PolicyMetadata as Metadata,
        PolicyPart as Part, ReducedPolicy as Reduced,
    };
}

pub(crate) mod ruleset {
    pub use crate::ruleset::{
        ConntrackState as Tracking, NftChain as Chain, NftRule as Rule, NftTable as Table,
        PacketDestination as Destination, PacketInterface as Link, PacketPattern as Packet,
        PossibleVerdicts as Outcomes,
    };
}

impl crate::ruleset::NftTable<'_> {
    #[doc(hidden)]
    #[must_use]
    pub fn fates(&self, chain: &str, packet: &crate::ruleset::PacketPattern<'_>) -> crate::ruleset::PossibleVerdicts {
        self.udp_verdicts(chain, packet)
    }

    #[doc(hidden)]
    #[must_use]
    pub fn tcp_fates(
        &self,
        chain: &str,
        packet: &crate::ruleset::PacketPattern<'_>,
    ) -> crate::ruleset::PossibleVerdicts {
        self.tcp_verdicts(chain, packet)
    }
}
