//! The requests that other tasks send to the director, and the handle that they send them with.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use overlay_config::Config;
use overlay_control::ApiError;
use overlay_director::DirectorInput;
use overlay_director::coordinator::SitePublication;
pub(crate) use overlay_director::sites::GossipInputs;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, EditError};
use overlay_routing::gossip::DeliveryOutcome;
use overlay_routing::gossip::{MemberIntroduction, MemberView, PastMember};
use overlay_wire::HostId;
use overlay_wire::definition::DefinitionId;
use overlay_wire::gossip::{LabelSet, QueryMessage, Record, TraceAnswer, TracedPacket};
use overlay_wire::membership::{CaId, IssuerBody, RegrantRequest, SignedCertificate};
use tokio::sync::{Notify, mpsc, oneshot};

use crate::changes::member_probes::{MemberAnswer, MemberProbe};
use crate::changes::saved_driver::{SaveReason, SavedDriver};
use crate::process::errors::ended;

/// A request to the director.
#[derive(Debug)]
pub(crate) enum DirectorRequest {
    /// Read file and CLI layer again and apply the result.
    Reload(oneshot::Sender<Result<Vec<overlay_config::ConfigChange>, ApiError>>),
    /// Apply this configuration, read already.
    Apply(Box<Config>, oneshot::Sender<Result<Vec<overlay_config::ConfigChange>, ApiError>>),
    /// Ask members something by gossip. Answers are delivered until the receiver is dropped. Changes nothing.
    Ask(Vec<HostId>, MemberProbe, mpsc::Sender<MemberAnswer>),
    /// Get the current view of a member. Changes nothing.
    Member(HostId, oneshot::Sender<Option<MemberView>>),
    /// Ask a member what it would do with a packet; `None` when it cannot be asked. Changes nothing.
    AskTrace(HostId, Box<TracedPacket>, oneshot::Sender<Option<TraceAnswer>>),
    /// Send the answer to a member's trace request.
    AnswerTrace(HostId, u64, TraceAnswer),
    /// Send a member's daemon a query, once. Changes nothing.
    AskQuery(HostId, Vec<u8>, oneshot::Sender<Vec<u8>>),
    /// Send the chunks of the answer to a member's query.
    AnswerQuery(HostId, Vec<QueryMessage>),
    /// Rebuild the packet path's snapshot from the limits and from what the plumbing has reported.
    Rebuild(oneshot::Sender<()>),
    /// A request about membership.
    Membership(MembershipChange),
    /// A request about the cluster's definitions.
    Definitions(StoreRequest),
    /// Pass an input on.
    Input(Box<DirectorInput>),
    /// Announce the networks that the plumbing has now.
    Networks(oneshot::Sender<Result<(), ApiError>>),
    /// Publish the services registered here, and reply once this host uses them.
    Services(oneshot::Sender<()>),
    /// Apply the definitions of edge addresses, and reply once this host has acted on them.
    Edge(oneshot::Sender<()>),
    /// Apply the inputs that have changed.
    Turn(oneshot::Sender<()>),
    /// Read these members' documents about sites. Changes nothing.
    ReadSites(BTreeSet<HostId>, oneshot::Sender<GossipInputs>),
    /// Publish this host's document about sites. The reply comes once the proxies' requirements are active.
    PublishSites(SitePublication, oneshot::Sender<()>),
    /// Apply the Kubernetes tables, and reply once the packet path has them.
    Kubernetes(oneshot::Sender<()>),
    /// Apply the compiled network policies. The reply is as for `LabelSet`.
    Gates(oneshot::Sender<Option<u64>>),
    /// Ask other nodes which pods have these addresses. The answers show up in the snapshot's pod policies.
    AskPods(Vec<IpAddr>),
    /// Publish the plumbing's current labels. The reply is the resulting policy's number, if the plumbing got it.
    Labels(oneshot::Sender<Option<u64>>),
    /// Fetch labels that these addresses' owners send only on request. The reply lists the addresses asked for.
    AskLabels(Vec<IpAddr>, oneshot::Sender<Vec<IpAddr>>),
    /// Ask such owners for their addresses with these labels. The reply is the number of owners asked.
    SearchLabels(LabelSet, oneshot::Sender<usize>),
    /// Save the driver's state for a successor.
    Save(SaveReason, oneshot::Sender<Box<SavedDriver>>),
}

/// A request to the store of definitions.
#[derive(Debug)]
pub(crate) enum StoreRequest {
    /// Take the cluster's write lock, and reply with the newest definitions.
    Lock(oneshot::Sender<Definitions>),
    /// Give the lock up.
    Unlock,
    /// Sign edits. Changes nothing.
    Sign(Vec<DefinitionEdit>, oneshot::Sender<Result<Vec<Arc<DefinitionEntry>>, EditError>>),
    /// Store signed versions, and reply once the director has acted on them.
    Commit(Vec<Arc<DefinitionEntry>>, oneshot::Sender<()>),
    /// Wait for the members' acknowledgements, and reply with notes about those that are missing.
    AwaitReceipts(oneshot::Sender<BTreeMap<HostId, DeliveryOutcome>>),
    /// Give these members more time to acknowledge the last commit.
    OfferAgain(BTreeSet<HostId>),
    /// This generation is on disk.
    Saved(u64),
    /// This generation could not be written.
    Unsaved(u64),
    /// Get the versions that only this host has. Changes nothing.
    Unconfirmed(oneshot::Sender<Vec<Arc<DefinitionEntry>>>),
    /// Drop such versions.
    Discard(Vec<DefinitionId>, oneshot::Sender<()>),
}

/// A request about membership, from the issuer or the API.
#[derive(Debug)]
pub(crate) enum MembershipChange {
    /// Publish records of the authority.
    PublishAuthority(Vec<Record>),
    /// Give a member the certificate it asked for.
    AnswerCertificate {
        /// The member.
        host: HostId,
        /// The nonce of its request.
        nonce: u64,
        /// The certificate.
        certificate: Box<SignedCertificate>,
    },
    /// This host has a new certificate.
    OwnCertificate(Box<SignedCertificate>),
    /// This host holds the authority's key now.
    BecomeIssuer,
    /// This host no longer holds it.
    StopIssuing,
    /// Contact a member at these addresses.
    Introduce(Box<MemberIntroduction>),
    /// Ask an issuer for a new certificate now.
    RenewNow,
    /// Get the members' records that an issuer has to respect. Changes nothing.
    Hear(oneshot::Sender<overlay_routing::membership::ClusterState>),
    /// Asks for the members as they are now. The published view does not follow each sign of life.
    Members(oneshot::Sender<Vec<MemberView>>),
    /// Publish the version and state of this host's ledger.
    PublishIssuer(u64, IssuerBody),
    /// Publish the ids of this issuer's newest tokens.
    Tokens(Vec<[u8; 8]>),
    /// Answer a request to join, with the joiner's certificate if it has one.
    AnswerJoin(overlay_routing::gossip::JoinOrigin, Vec<u8>, Option<Box<SignedCertificate>>),
    /// Apply a member's changed certificate.
    Reissued(Box<SignedCertificate>),
    /// Get the hosts that have been members since a Unix time, or the time at which the history begins. Changes nothing.
    MembersSince(u64, oneshot::Sender<Result<Vec<PastMember>, Option<u64>>>),
    /// Change the recovery key, or follow it. The reply numbers the change, for waiting until it is saved.
    Recovery(Box<RecoveryChange>, oneshot::Sender<u64>),
    /// Ask another issuer to change a member's grants.
    RequestRegrant {
        /// The change.
        request: RegrantRequest,
        /// The number of earlier attempts.
        attempt: usize,
        /// Receives whether there was an issuer to ask.
        sent: oneshot::Sender<bool>,
    },
}

/// A change that concerns the recovery key. Its parts are applied in this order, and saved together.
#[derive(Debug, Default)]
pub(crate) struct RecoveryChange {
    /// The key to pin.
    pub pin: Option<CaId>,
    /// Statements of the recovery key, and records of a recovered authority.
    pub records: Vec<Record>,
    /// After a recovery: this host's new certificate, and the members that are kept.
    pub recovered: Option<(SignedCertificate, Vec<MemberIntroduction>)>,
}

/// A handle for sending requests to the director.
#[derive(Debug)]
pub(crate) struct DirectorHandle {
    pub(crate) changes: mpsc::Sender<DirectorRequest>,
    /// Notified when the underlay should be scanned again.
    pub(crate) underlay_changed: Arc<Notify>,
}

impl DirectorHandle {
    /// Asks for a change and waits for its outcome.
    pub(crate) async fn call<T>(
        &self,
        change: impl FnOnce(oneshot::Sender<T>) -> DirectorRequest,
    ) -> Result<T, ApiError> {
        let (done, outcome) = oneshot::channel();
        self.changes.send(change(done)).await.map_err(|_| ended("director"))?;
        outcome.await.map_err(|_| ended("director"))
    }
}
