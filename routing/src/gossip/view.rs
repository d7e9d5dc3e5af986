//! The output of the gossip state machine: events, counters, and the state of each member.

use std::net::{IpAddr, SocketAddr};
use std::time::{Duration, Instant};

use overlay_wire::HostId;
use overlay_wire::gossip::{HostBody, PlainStatus, QueryMessage, Record, RecordKey, TraceAnswer, TracedPacket};
use overlay_wire::membership::{CaId, MemberRights, RegrantRequest, SignedCertificate};
use serde::{Deserialize, Serialize};

use super::indirect_state::IndirectPath;
use super::join_origin::JoinOrigin;
use crate::identity::IdentityPublic;
use crate::policy::ClusterPolicy;
use crate::rib::RefusedClaim;

/// A member's state, as seen from this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum MemberState {
    /// Not heard from in this run.
    New,
    /// Answers.
    Up,
    /// Stopped answering; being verified.
    Suspect,
    /// Does not answer this host, but answers others.
    Degraded,
    /// Left, or failed every verification round.
    Down,
}

impl MemberState {
    /// The word used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::New => "new",
            Self::Up => "up",
            Self::Suspect => "suspect",
            Self::Degraded => "degraded",
            Self::Down => "down",
        }
    }

    /// Whether the member's records are in use.
    #[must_use]
    pub fn is_reachable(self) -> bool {
        matches!(self, Self::Up | Self::Suspect | Self::Degraded)
    }
}

/// Why a member is down.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum DownReason {
    /// All of this host's verification rounds failed, both direct and indirect.
    NoAnswer,
    /// The member said that it is stopping.
    Left,
}

impl DownReason {
    /// The description used in output.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::NoAnswer => "no answer to probes",
            Self::Left => "left",
        }
    }
}

/// The basis of a host's membership.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum MemberAuthority {
    /// This host's configuration.
    Static,
    /// A certificate.
    Certificate(Box<SignedCertificate>),
}

impl MemberAuthority {
    /// The certificate, if the membership is based on one.
    #[must_use]
    pub fn certificate(&self) -> Option<&SignedCertificate> {
        match self {
            Self::Static => None,
            Self::Certificate(held) => Some(held),
        }
    }

    /// Whether a certificate names these rights, valid or not.
    #[must_use]
    pub fn has(&self, rights: MemberRights) -> bool {
        self.certificate().is_some_and(|held| held.certificate.rights.contains(rights))
    }
}

/// The current status of a member's certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub enum CertificateStatus {
    /// The member is configured here, or its certificate is valid.
    #[default]
    Full,
    /// Its certificate has expired. It keeps its path and prefixes, but loses its rights and may not announce anything
    /// new.
    Expired,
    /// Its certificate is not valid yet; treated as expired.
    NotYet,
}

/// The state of the authority's keys and of the recovery key, as this host sees it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AuthorityView {
    /// The successors that compete to replace a key. All are trusted until one of them retires it.
    pub competing_keys: Vec<CaId>,
    /// The trusted keys whose rotation this host would not follow, because they have named too many successors.
    pub exhausted_keys: Vec<CaId>,
    /// The pinned recovery key.
    pub recovery_key: Option<CaId>,
    /// That key's newest statement.
    pub recovery_statement: Option<Record>,
    /// The issuers that announce another recovery key, each with that key.
    pub competing_recovery_keys: Vec<(HostId, CaId)>,
}

/// How other members learn about this host's containers.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum SharingMode {
    /// Every member gets their labels and names in records.
    #[default]
    Records,
    /// Members ask for the labels that they need, and get no names.
    OnRequest,
}

/// A change or request that the driver may need to act on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GossipEvent {
    /// A member answered for the first time, or again.
    MemberUp {
        /// The member.
        host: HostId,
    },
    /// A member is unreachable from here, though others reach it.
    MemberDegraded {
        /// The member.
        host: HostId,
    },
    /// A member was declared down. It is still retried.
    MemberDown {
        /// The member.
        host: HostId,
        /// The reason.
        reason: DownReason,
    },
    /// A record was stored, replaced or withdrawn.
    RecordChanged {
        /// The record.
        key: RecordKey,
    },
    /// A member's keys changed: its WireGuard key, its box key, and with it the GRE key.
    KeysChanged {
        /// The member.
        host: HostId,
    },
    /// The replacement of a box key has advanced, here or at a member. This changes [`super::Gossip::gre_keys`],
    /// [`super::Gossip::relay_table`] and [`MemberView::plain_heard`].
    ChannelsChanged,
    /// A member has proven that it has an underlay address: [`super::Gossip::prove_addresses`].
    AddressProven {
        /// The member.
        host: HostId,
    },
    /// A member has proven that it holds its WireGuard key: [`super::Gossip::has_proven_key`].
    WireguardKeyProven {
        /// The member.
        host: HostId,
    },
    /// A member is reached at another address.
    EndpointChanged {
        /// The member.
        host: HostId,
        /// The address now in use.
        endpoint: SocketAddr,
    },
    /// A member whose address is unchanged now sends to a different address of this host:
    /// [`super::Gossip::source_towards`].
    OwnAddressChanged {
        /// The member.
        host: HostId,
    },
    /// A member is reached through a relay or a stream, through another one, or directly again.
    PathChanged {
        /// The member.
        host: HostId,
        /// The indirect path now in use.
        bypass: Option<IndirectPath>,
    },
    /// A member's indirect path has stopped answering, and nothing replaces it.
    BypassLost {
        /// The member.
        host: HostId,
    },
    /// A direct path to a member with an indirect path has begun to answer, which changes [`super::Gossip::relay_table`].
    DirectPathAnswers {
        /// The member.
        host: HostId,
    },
    /// A sealed probe was answered from exactly this source.
    SourceValidated {
        /// The member.
        host: HostId,
        /// The source.
        source: SocketAddr,
    },
    /// The member's willingness to carry our packets unencrypted has changed.
    PlainStatusChanged {
        /// The member.
        host: HostId,
        /// Its new status.
        plain: PlainStatus,
    },
    /// The member answered a probe that carried a change in our plain status.
    PlainStatusHeard {
        /// The member.
        host: HostId,
    },
    /// [`super::Gossip::rib`] changed.
    RoutesChanged,
    /// [`super::Gossip::networks`] changed.
    NetworksChanged,
    /// This host changed how it shares its containers' labels and names.
    SharingChanged(SharingMode),
    /// [`super::Gossip::address_labels`] changed.
    LabelsChanged,
    /// [`super::Gossip::pods`] or [`super::Gossip::node_prefixes`] changed.
    PodsChanged,
    /// A member labelled addresses that it does not own, or its own host addresses. The labels are ignored.
    LabelsRefused {
        /// The member.
        host: HostId,
        /// One of the addresses.
        address: IpAddr,
        /// How many there are.
        count: usize,
    },
    /// A claim was newly refused.
    RouteRefused(Box<RefusedClaim>),
    /// A member sent its verdicts on our announced prefixes.
    VerdictsReceived {
        /// The member.
        from: HostId,
    },
    /// An owner signed two different records with one version.
    Equivocation {
        /// The record.
        key: RecordKey,
        /// The version.
        version: u64,
    },
    /// A cloned machine has this host's identity. It has asked whether this host runs, or has signed a record in a run that is not older.
    OwnIdentityElsewhere {
        /// The boot epoch of the other run.
        boot_epoch: u64,
    },
    /// An older run of a member tries first contact while a newer one is known: a cloned machine, or a boot epoch that
    /// went backwards. Reported at most once a minute per member.
    IdentityInUseTwice {
        /// The member.
        host: HostId,
        /// Where the older run's first contact came from.
        from: SocketAddr,
    },
    /// Members see this host at an address that is not its own, and it is published.
    ReflexiveAddress {
        /// The address.
        address: SocketAddr,
    },
    /// A host became a member by its certificate.
    MemberAdded {
        /// The member.
        host: HostId,
    },
    /// A host was revoked or its authority retired, so it is no longer a member. Close its sessions and flows.
    MemberRevoked {
        /// The host.
        host: HostId,
    },
    /// A short-lived member was removed. [`Self::MemberRevoked`] follows at once.
    EphemeralRemoved {
        /// The member.
        host: HostId,
    },
    /// This host was revoked. The other members ignore it permanently.
    OwnIdentityRevoked,
    /// A member's certificate expired or became valid again.
    StandingChanged {
        /// The member, which may be this host.
        host: HostId,
        /// The certificate's new status.
        standing: CertificateStatus,
    },
    /// Authority records changed: store [`super::Gossip::records_to_save`] and [`super::Gossip::trusted`].
    TrustChanged,
    /// This host has pinned a recovery key: its first, or a replacement. Save as after [`Self::TrustChanged`].
    RecoveryKeyPinned {
        /// The key.
        key: CaId,
    },
    /// The recovery key has replaced the authority. All members are excluded, and return with new certificates.
    AuthorityRecovered {
        /// The new authority.
        authority: CaId,
    },
    /// A member was cut off because its certificate has expired. Close its flows.
    ExpiredMemberCutOff {
        /// The member.
        host: HostId,
    },
    /// A host asks to join; pass it to [`crate::membership::Issuer::handle_join`]. It has already passed the rate
    /// limit.
    JoinReceived {
        /// Where the answer goes; see [`super::Gossip::answer_join`].
        from: JoinOrigin,
        /// The whole datagram.
        datagram: Vec<u8>,
    },
    /// A member asks for a new certificate; answer by [`super::Gossip::answer_certificate_request`].
    CertificateRequested {
        /// The member.
        host: HostId,
        /// Must be echoed in the answer.
        nonce: u64,
        /// The certificate it has now.
        held: Box<SignedCertificate>,
    },
    /// A member with the `policy` permission asks this issuer to change a member's grants.
    RegrantRequested {
        /// The member that asks.
        host: HostId,
        /// The change.
        request: RegrantRequest,
    },
    /// This host has a new certificate, which is already published. Save it.
    CertificateRenewed {
        /// The certificate.
        certificate: Box<SignedCertificate>,
    },
    /// The cluster's policy changed.
    PolicyChanged(Box<ClusterPolicy>),
    /// The cluster's definitions have changed.
    DefinitionsChanged,
    /// This host started or stopped suspecting its clock, which it does when too many certificates are invalid at once.
    ClockSuspected {
        /// Whether the clock is now suspect.
        suspected: bool,
    },
    /// A probe asked for by [`super::Gossip::check`] was answered.
    CheckAnswered {
        /// The member.
        host: HostId,
        /// How long the answer took.
        round_trip: Duration,
    },
    /// A member asks for this host's wall clock; answer with [`super::Gossip::answer_clock`].
    ClockAsked {
        /// The member.
        host: HostId,
        /// The request's nonce.
        nonce: u64,
    },
    /// A member answered [`super::Gossip::ask_clock`].
    ClockAnswered {
        /// The member.
        host: HostId,
        /// Its wall clock when it answered, in milliseconds since 1970.
        unix_ms: u64,
        /// How long the answer took.
        round_trip: Duration,
    },
    /// A member asks what this host would do with a packet; answer with [`super::Gossip::tell_trace`], or not at all.
    TraceAsked {
        /// The member.
        host: HostId,
        /// The request's nonce.
        nonce: u64,
        /// The packet.
        packet: TracedPacket,
    },
    /// A member sent a query or a chunk of an answer with [`super::Gossip::send_query`].
    Query {
        /// The member.
        host: HostId,
        /// Its message.
        message: QueryMessage,
    },
    /// A member answered [`super::Gossip::ask_trace`].
    TraceAnswered {
        /// The request's nonce.
        nonce: u64,
        /// The member's answer.
        answer: TraceAnswer,
    },
}

/// The state of one member.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct MemberView {
    /// The member.
    pub host: HostId,
    /// Its name in the configuration.
    pub name: String,
    /// Its identity key.
    pub identity: IdentityPublic,
    /// Its state, as seen from this host.
    pub state: MemberState,
    /// When it entered that state.
    pub since: Instant,
    /// The reason, if it is down.
    pub down_reason: Option<DownReason>,
    /// Its address for a direct path; learned from the newest authenticated datagram, else configured.
    pub endpoint: Option<SocketAddr>,
    /// The relay or stream in use, while there is no direct path.
    pub bypass: Option<IndirectPath>,
    /// The TCP port at which it accepts streams; 0 for none.
    pub stream_port: u16,
    /// Every address at which it is tried, starting with the one in use.
    pub candidates: Vec<SocketAddr>,
    /// The most recent address that answered a sealed probe sent to that same address.
    pub validated_source: Option<SocketAddr>,
    /// The address at which it sees this host.
    pub observed: Option<SocketAddr>,
    /// Smoothed round trip of probes.
    pub rtt: Option<Duration>,
    /// Lost direct probes among the last 64, in percent.
    pub loss_percent: u8,
    /// When something authenticated last came from it directly.
    pub last_heard: Option<Instant>,
    /// Its willingness to carry our packets unencrypted.
    pub plain: PlainStatus,
    /// Our willingness to carry its packets unencrypted, as it last heard it. It is unknown while a replacement of the box key
    /// may make the member forget it.
    pub plain_heard: PlainStatus,
    /// Its HOST record, or `None` until that arrives. In each family, the prefix that holds its own address comes
    /// first.
    pub host_record: Option<HostBody>,
    /// Its release, if that is too old. This host then exchanges nothing with it, and shows no HOST record.
    pub refused_release: Option<String>,
    /// The basis of its membership.
    pub authority: MemberAuthority,
    /// The current status of that membership.
    pub standing: CertificateStatus,
}

impl MemberView {
    /// The silence after which it is removed, if it is short-lived.
    #[must_use]
    pub fn ephemeral_timeout(&self) -> Option<Duration> {
        self.authority
            .certificate()?
            .certificate
            .ephemeral_timeout()
            .filter(|_| !self.authority.has(MemberRights::ISSUER))
    }

    /// Whether its HOST record is known, and lacks this feature bit.
    #[must_use]
    pub fn lacks(&self, feature: u64) -> bool {
        self.host_record.as_ref().is_some_and(|record| record.features & feature == 0)
    }
}

/// Datagram counts by outcome. Datagrams in all but the first two counters got no reply.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounters {
    /// Datagrams accepted.
    pub received: u64,
    /// Datagrams handed out for sending.
    pub sent: u64,
    /// Not an envelope of a known kind and version.
    pub malformed: u64,
    /// Not sealed for this host, or sealed with a key that is no longer in use.
    pub unknown_sender: u64,
    /// The seal, a signature or an inner length is wrong.
    pub unauthenticated: u64,
    /// Seen before, or older than the window.
    pub replayed: u64,
    /// Over the rate limit of a source or a peer.
    pub rate_limited: u64,
    /// Authentic, but of a kind this version does not know.
    pub unknown_message: u64,
    /// Records refused: unknown owner, signature, limits or body.
    pub records_refused: u64,
    /// Labels refused because the signer does not own the address, because it is a host's own address, or for lack of space.
    pub identities_refused: u64,
    /// Datagrams dropped because the send queue was full.
    pub queue_full: u64,
}
