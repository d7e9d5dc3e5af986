//! The names that public items had in earlier releases. Each module re-exports its part, hidden, so that outside programs keep compiling.
//! A method keeps its old name as a wrapper.

pub(crate) mod device {
    pub use crate::device::DeviceSpec as Device;
}

pub(crate) mod edge {
    pub use crate::edge::{
        EdgePurpose as Purpose, EdgeRole as Stance, EgressDefinition as Egress, EgressSpec as Exit,
        PublicAddresses as Public,
    };
}

pub(crate) mod envelope {
    pub use crate::envelope::DatagramKind as Datagram;
}

pub(crate) mod gossip {
    pub use crate::gossip::{GossipMessage as Message, LabelSet as Labels, chunks as pieces};
}

pub(crate) mod gossip_body {
    pub use crate::gossip::body::FEATURE_INDIRECT_PATHS as FEATURE_BYPASS;
}

pub(crate) mod gossip_chunks {
    pub use crate::gossip::chunks::{ChunkLimits as Room, ChunkPlacement as Placed};
}

pub(crate) mod gossip_definition {
    pub use crate::gossip::definition::{
        DefinitionId as Key, DefinitionKind as Kind, DefinitionVersion as Version, EntryTrial as Trial,
        VersionAuthor as Author, VersionBranch as Branch, VersionSignature as Signature,
    };
}

pub(crate) mod gossip_definition_message {
    pub use crate::gossip::definition::message::{
        IdSubtree as Subtree, OfferAck as Receipt, OfferReply as Reply, SyncRequest as Request,
        SyncResponse as Response, VersionDigest as Digest,
    };
}

pub(crate) mod gossip_document {
    pub use crate::gossip::document::{ChunkHash as PieceHash, ChunkMessage as PieceMessage, ShardLimits as Shards};
}

pub(crate) mod gossip_edge {
    pub use crate::gossip::edge::{EdgeRoles as Stances, PublishedTable as Table};
}

pub(crate) mod gossip_envelope {
    pub use crate::gossip::envelope::SealedContent as Content;
}

pub(crate) mod gossip_identities {
    pub use crate::gossip::identities::{LabelSet as Labels, LabelsByAddress as Identities};
}

pub(crate) mod gossip_message {
    pub use crate::gossip::message::{GossipMessage as Message, MAX_REQUESTED_KEYS as MAX_WANTED};
}

pub(crate) mod gossip_pod_message {
    pub use crate::gossip::pod_message::{
        CHUNK_BYTES as PIECE_BYTES, MAX_CHUNKS as MAX_PIECES, PodRecordChunk as Piece, SendReason as Occasion,
    };
}

pub(crate) mod gossip_pods {
    pub use crate::gossip::pods::{decode_workload as decode_occupant, encode_workload as encode_occupant};
}

pub(crate) mod gossip_presence {
    pub use crate::gossip::presence::PresenceQuery as PresenceQuestion;
}

pub(crate) mod gossip_query {
    pub use crate::gossip::query::{MAX_CHUNK_BYTES as MAX_PIECE_BYTES, MAX_CHUNKS as MAX_PIECES};
}

pub(crate) mod gossip_reach {
    pub use crate::gossip::reach::PayloadHalf as Half;
}

pub(crate) mod gossip_services {
    pub use crate::gossip::services::TimedVersion as Timed;
}

pub(crate) mod gossip_sites {
    pub use crate::gossip::sites::{
        EntryParts as Parts, EntryTrial as Trial, EntryVersion as Version, SitesEntries as Entries,
        SitesEntryKind as Subject, SitesTable as Sites,
    };
}

pub(crate) mod icmp {
    pub use crate::icmp::{QuotedPacket as Quote, tcp_ack_probe as tcp_prompt};
}

pub(crate) mod ipip {
    pub use crate::ipip::OuterHeader as Outer;
}

pub(crate) mod kubernetes {
    pub use crate::kubernetes::{
        ClusterInfo as Cluster, ExternalAccess as External, KubernetesPort as Port, SyncPosition as Position,
        TopologyHint as Hint, TopologyHints as Hints,
    };
}

pub(crate) mod kubernetes_policy {
    pub use crate::kubernetes::policy::{
        KubernetesPolicy as Policy, LabelOperator as Operator, LabelRequirement as Requirement,
        NamespaceSelector as Namespaces, PolicyDirection as Gate, PolicyPeer as Party, PolicyPorts as Ports,
        PolicyTier as Tier, Workload as Occupant,
    };
}

pub(crate) mod lanes {
    pub use crate::lanes::KeyShare as Share;
}

pub(crate) mod membership {
    pub use crate::membership::{
        JoinAdmission as Admission, MemberLabels as Labels, MemberRights as Rights, RegrantRequest as Regrant,
        RevisionOrigin as PolicyMade, SerialNumber as Serial,
    };
}

pub(crate) mod membership_certificate {
    pub use crate::membership::certificate::{MemberLabels as Labels, MemberRights as Rights, SerialNumber as Serial};
}

pub(crate) mod membership_document {
    pub use crate::membership::document::RevisionOrigin as PolicyMade;
}

pub(crate) mod membership_join {
    pub use crate::membership::join::JoinAdmission as Admission;
}

pub(crate) mod membership_policy {
    pub use crate::membership::policy::POLICY_CHUNK_BYTES as POLICY_PIECE_BYTES;
}

pub(crate) mod membership_regrant {
    pub use crate::membership::regrant::RegrantRequest as Regrant;
}

pub(crate) mod mesh {
    pub use crate::mesh::MeshSide as Side;
}

pub(crate) mod neighbour {
    pub use crate::neighbour::{
        ElectionRole as Role, ElectionTag as Tag, FrameKind as Kind, MacAddress as Mac, NeighbourFrame as Frame,
    };
}

pub(crate) mod offload {
    pub use crate::offload::CoalescedPacket as Entry;
}

pub(crate) mod offload_coalesce {
    pub use crate::offload::coalesce::{ChecksumTrust as Trust, CoalesceMode as Joining, CoalescedPacket as Entry};
}

pub(crate) mod packet {
    pub use crate::packet::{
        FragmentInfo as Fragment, IcmpHeader as Icmp, SctpHeader as Sctp, TcpHeader as Tcp, UdpHeader as Udp,
    };
}

pub(crate) mod policy {
    pub use crate::policy::{
        FilterAction as Action, FilterRule as Rule, RequestMatcher as Requests, RequestMatcherError as RequestsError,
        RuleProtocol as Protocol, RuleWarning as Doubt,
    };
}

pub(crate) mod policy_recorded {
    pub use crate::policy::recorded::{
        RecordedEndKind as Role, RecordedOutcome as Fate, RecordingCoverage as Coverage, RecordingData as Recorded,
    };
}

pub(crate) mod relay {
    pub use crate::relay::RelayLeg as Leg;
}

pub(crate) mod rewrite {
    pub use crate::rewrite::{AddressRewrite as Ends, ChecksumState as Sums};
}

pub(crate) mod service {
    pub use crate::service::{
        BalancingAlgorithm as Algorithm, CheckProbe as Probe, LocalityLevel as Nearness, LocalityPolicy as Locality,
        OutlierPolicy as Outlier, OverLimitAction as Over, OverprovisionFactor as Factor,
        ServiceDefinition as Definition, SessionAffinity as Affinity, TimeSpan as Span, TimeSpanError as SpanError,
    };
}

impl crate::policy::recorded::RecordedOutcome {
    #[doc(hidden)]
    #[must_use]
    pub fn is_wanted(self) -> bool {
        self.should_be_allowed()
    }
}
