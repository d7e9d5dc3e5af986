//! Decides which certificates to fetch from each peer, from the fingerprints and expiry dates that gossip carries.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use overlay_control::ProblemCode;
use overlay_control::api::{CertificateState, Problem, ProxyPeer};
use tokio::time::Instant;

use super::inner::is_authority;
use super::peers::{self, MAX_NAMES, PEER_PORT};
use super::ranking;
use super::store::CertificateStore;
use crate::status::problem;
use crate::tables::ActiveTables;

/// The delay after a failed fetch.
const RETRY_AFTER: Duration = Duration::from_secs(2);
/// The consecutive failures from which a peer is reported.
const REPORT_AFTER_FAILURES: u32 = 5;

#[derive(Debug, Default)]
pub(super) struct CertificateReplication {
    /// By host name.
    peers: BTreeMap<String, PeerFetchState>,
}

#[derive(Debug, Default)]
struct PeerFetchState {
    is_in_flight: bool,
    /// The fingerprints of certificates that were fetched, and were no better than this host's.
    rejected: BTreeSet<String>,
    failure: Option<FetchFailure>,
}

#[derive(Debug)]
struct FetchFailure {
    count: u32,
    retry_at: Instant,
    why: String,
}

impl CertificateReplication {
    /// Returns the names to fetch from a peer now, if any. The fetch then counts as in flight.
    pub(super) fn start_fetch(
        &mut self,
        peer: &ProxyPeer,
        is_needed: impl Fn(&CertificateState) -> bool,
    ) -> Option<Vec<String>> {
        let state = self.peers.entry(peer.host.name.clone()).or_default();
        state.rejected.retain(|fingerprint| peer.certificates.iter().any(|offer| offer.fingerprint == *fingerprint));

        let names: Vec<String> = peer
            .certificates
            .iter()
            .filter(|offer| !state.rejected.contains(&offer.fingerprint) && is_needed(offer))
            .take(MAX_NAMES)
            .map(|offer| offer.name.clone())
            .collect();
        if names.is_empty() {
            state.failure = None;
            return None;
        }

        let is_backing_off = state.failure.as_ref().is_some_and(|failure| Instant::now() < failure.retry_at);
        if state.is_in_flight || is_backing_off {
            return None;
        }

        state.is_in_flight = true;
        Some(names)
    }

    /// Ends a fetch. Certificates with the `rejected` fingerprints are not fetched again.
    pub(super) fn record_success(&mut self, host: String, rejected: Vec<String>) {
        let state = self.peers.entry(host).or_default();
        state.is_in_flight = false;
        state.failure = None;
        state.rejected.extend(rejected);
    }

    pub(super) fn record_failure(&mut self, host: String, error: &anyhow::Error) {
        let state = self.peers.entry(host).or_default();
        let count = state.failure.as_ref().map_or(0, |failure| failure.count) + 1;

        state.is_in_flight = false;
        state.failure = Some(FetchFailure { count, retry_at: Instant::now() + RETRY_AFTER, why: format!("{error:#}") });
    }

    pub(super) fn forget_stopped_peers(&mut self, tables: &ActiveTables) {
        self.peers
            .retain(|host, state| state.is_in_flight || peers::running(tables).any(|peer| peer.host.name == *host));
    }

    pub(super) fn problems(&self, proxy: &str) -> impl Iterator<Item = Problem> {
        self.peers.iter().filter_map(move |(host, state)| {
            let failure = state.failure.as_ref().filter(|failure| failure.count >= REPORT_AFTER_FAILURES)?;

            let what = format!("certificates cannot be fetched from the proxy on {host}");
            let next = format!("under `default deny`, add `allow tcp/{PEER_PORT} from proxy={proxy} to proxy={proxy}`");
            Some(problem(ProblemCode::ProxyFault, what, &failure.why, next))
        })
    }
}

/// Whether a certificate that a peer offers could replace this host's. Only the certificate itself tells for sure.
pub(super) fn may_be_better(offer: &CertificateState, store: &CertificateStore, tables: &ActiveTables) -> bool {
    let Some(own) = store.shared_certificate(&offer.name) else { return true };
    if own.fingerprint == offer.fingerprint {
        return false;
    }

    // Two certificates of a site that expire together are equally good, but all hosts need the same inner authority.
    let has_same_expiry = offer.expires.is_some_and(|expiry| expiry.unix_ms() == own.valid_ms.end);
    !has_same_expiry || is_authority(&offer.name) || ranking::must_replace(&own, tables)
}
