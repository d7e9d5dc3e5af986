//! Decides whether this host publishes the labels and names of its containers in records, or shares labels only on request.

use std::collections::BTreeMap;

use overlay_wire::gossip::names::ContainerNames;
use overlay_wire::gossip::{IdentitiesBody, NamesBody, RecordKind};
use overlay_wire::kubernetes::NODE_LABEL;
use overlay_wire::membership::SignedCertificate;

use super::peer::Peer;
use super::sources::TableSources;
use super::store::RecordStore;
use super::view::SharingMode;

/// The cluster size at which nodes start sharing labels on request. With a pod starting and one ending every ten seconds on each node,
/// records would cost every member about 100 kB/s at this size.
const LARGE_CLUSTER: usize = 32;
/// The size below which they publish records again. The gap keeps an autoscaler from switching them back and forth.
const SMALL_CLUSTER: usize = 24;

/// The current sharing mode, and the data needed to switch it.
#[derive(Debug, Default)]
pub(super) struct SharingState {
    pub(super) current: SharingMode,
    /// Whether members or certificates may have changed since the last decision.
    pub(super) is_stale: bool,
    /// The names of this host's containers, as the driver gave them.
    pub(super) names: ContainerNames,
    /// The published shards of names and labels. They change with every container, so they are kept decoded.
    pub(super) name_chunks: BTreeMap<RecordKind, Vec<NamesBody>>,
    pub(super) label_chunks: Vec<IdentitiesBody>,
}

impl SharingState {
    /// Re-evaluates the mode if it is stale. Returns the previous mode if it has changed.
    pub(super) fn decide(&mut self, sources: TableSources<'_>) -> Option<SharingMode> {
        if !std::mem::take(&mut self.is_stale) {
            return None;
        }
        let TableSources { peers, trust, .. } = sources;
        let least = if self.current == SharingMode::Records { LARGE_CLUSTER } else { SMALL_CLUSTER };
        let is_large = is_node(trust.certificate()) && peers.len() + 1 >= least;
        let next = if is_large { SharingMode::OnRequest } else { SharingMode::Records };
        Some(std::mem::replace(&mut self.current, next)).filter(|before| *before != next)
    }
}

/// Whether a member has to be asked for the labels of single addresses. A node that merely has no pods answers too.
pub(super) fn shares_on_request(store: &RecordStore, peer: &Peer) -> bool {
    is_node(peer.authority.certificate())
        && store.of_kind(peer.host, RecordKind::IDENTITIES).all(|record| record.is_withdrawal())
        && peer.channel.is_some()
}

/// Whether a certificate marks its subject as a Kubernetes node.
pub(super) fn is_node(certificate: Option<&SignedCertificate>) -> bool {
    certificate.is_some_and(|signed| signed.certificate.labels.contains_key(NODE_LABEL))
}
