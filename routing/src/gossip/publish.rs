//! This host's own records: their contents and versions, and what to do when one from an earlier run comes back.
//!
//! A *run* is the time from one start of gossip to the next. A take-over continues it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_wire::gossip::body::{
    BodyError, CONSTANT_FEATURES, FEATURE_NAT, MAX_CERTIFIED_HOST_BODY_BYTES, MAX_ENDPOINTS, MAX_ROUTES_PER_RECORD,
};
use overlay_wire::gossip::{HostBody, Record, RecordKey, RecordKind, RouteAnnouncement, RoutesBody};
use overlay_wire::membership::SignedCertificate;

use super::PROTOCOL_VERSIONS;
use super::config::{GossipError, OwnHost};
use super::local::LocalHost;
use super::outbox::Outbox;
use super::reflexive::ReflexiveAddresses;
use super::store::{MAX_RECORDS_PER_OWNER, RecordStore, record_hash};
use super::validation::is_valid_body;
use super::view::GossipEvent;

/// The minimum interval between two responses to one of our records coming back newer than our copy.
const OVERRULE_GAP: Duration = Duration::from_secs(10);

/// Signs this host's records with ever higher versions.
pub(super) struct RecordPublisher {
    local: Arc<LocalHost>,
    own: OwnHost,
    box_key: [u8; 32],
    announced: Vec<RouteAnnouncement>,
    /// Records of ours that were signed in this run.
    published_in_this_run: BTreeSet<RecordKey>,
    /// When a record of ours that came back was last overruled.
    overruled_at: BTreeMap<RecordKey, Instant>,
    next_version: u64,
}

/// The next step after one of our records has come back from the network.
pub(super) enum ReturnedRecordAction {
    Done,
    /// It is a kind that outlives a run, so it was stored and takes effect like any new record.
    Restored,
    /// This body must be published with a higher version.
    Overrule(Vec<u8>),
}

impl RecordPublisher {
    pub(super) fn new(local: Arc<LocalHost>, own: OwnHost, box_key: [u8; 32]) -> Self {
        Self {
            next_version: local.boot_epoch.max(1),
            local,
            own,
            box_key,
            announced: Vec::new(),
            published_in_this_run: BTreeSet::new(),
            overruled_at: BTreeMap::new(),
        }
    }

    pub(super) fn next_version(&self) -> u64 {
        self.next_version
    }

    /// Gives the next record this version.
    pub(super) fn continue_from(&mut self, version: u64) {
        self.next_version = version;
    }

    /// Stores a record that a predecessor has published in this run, unless a newer one is held.
    pub(super) fn adopt(&mut self, store: &mut RecordStore, record: Record) {
        self.published_in_this_run.insert(record.key);
        store.merge(record);
    }

    pub(super) fn own(&self) -> &OwnHost {
        &self.own
    }

    pub(super) fn set_own(&mut self, own: OwnHost) {
        self.own = own;
    }

    pub(super) fn set_box_key(&mut self, box_key: [u8; 32]) {
        self.box_key = box_key;
    }

    pub(super) fn announced(&self) -> &[RouteAnnouncement] {
        &self.announced
    }

    /// Whether this host claims any prefix.
    pub(super) fn has_claims(&self) -> bool {
        !self.own.prefixes.is_empty() || !self.announced.is_empty()
    }

    /// Replaces the announced prefixes and returns the body of the ROUTES record; nothing changes on an error.
    pub(super) fn announce(&mut self, mut routes: Vec<RouteAnnouncement>) -> Result<Vec<u8>, GossipError> {
        routes.sort_by_key(|route| (route.prefix, route.metric));
        routes.dedup_by_key(|route| route.prefix);
        let body = routes_body(&routes)?;
        self.announced = routes;
        Ok(body)
    }

    /// The body of our HOST record.
    ///
    /// Addresses at which members see this host are listed after its own, as many as fit.
    pub(super) fn host_body(
        &self,
        own: &OwnHost,
        reflexive: &ReflexiveAddresses,
        certificate: Option<&SignedCertificate>,
    ) -> Result<Vec<u8>, GossipError> {
        let outside = reflexive.endpoints();
        let mut endpoints = own.endpoints.clone();
        if !outside.is_empty() {
            endpoints.retain(|endpoint| !outside.contains(endpoint));
            endpoints.truncate(MAX_ENDPOINTS - outside.len());
            endpoints.extend(outside);
        }
        match self.host_body_with(own, reflexive, certificate, endpoints) {
            Err(GossipError::OwnRecord(BodyError::TooLarge { .. })) if !outside.is_empty() => {
                self.host_body_with(own, reflexive, certificate, own.endpoints.clone())
            }
            other => other,
        }
    }

    fn host_body_with(
        &self,
        own: &OwnHost,
        reflexive: &ReflexiveAddresses,
        certificate: Option<&SignedCertificate>,
        endpoints: Vec<SocketAddr>,
    ) -> Result<Vec<u8>, GossipError> {
        let nat = if reflexive.is_behind_nat() { FEATURE_NAT } else { 0 };
        let body = HostBody {
            name: own.name.clone(),
            boot_epoch: self.local.boot_epoch,
            box_key: self.box_key,
            wireguard_key: own.wireguard_key,
            encapsulation: own.encapsulation,
            mtu: own.mtu,
            versions: PROTOCOL_VERSIONS,
            features: own.features | nat | CONSTANT_FEATURES,
            software: own.software.clone(),
            endpoints,
            prefixes: own.prefixes.clone(),
            extension: Vec::new(),
        };
        let body = body.encode()?;
        if certificate.is_some() && body.len() > MAX_CERTIFIED_HOST_BODY_BYTES {
            return Err(BodyError::TooLarge { bytes: body.len(), max: MAX_CERTIFIED_HOST_BODY_BYTES }.into());
        }
        Ok(body)
    }

    /// Signs and stores a record unless this run has already published the same body. Returns its version.
    pub(super) fn publish(&mut self, store: &mut RecordStore, key: RecordKey, body: Vec<u8>) -> Option<u64> {
        #[cfg(test)]
        assert!(body.len() <= overlay_wire::gossip::record::MAX_BODY_BYTES);
        if self.published_in_this_run.contains(&key) && store.get(&key).is_some_and(|held| held.body == body) {
            return None;
        }
        let held = store.get(&key).map_or(0, |held| held.version);
        let version = self.next_version.max(held.saturating_add(1));
        self.next_version = version.saturating_add(1);
        store.merge(self.local.sign(key, version, body));
        self.published_in_this_run.insert(key);
        Some(version)
    }

    /// The records of this run that the store has dropped, because this host has too many.
    pub(super) fn displaced<'a>(&'a self, store: &'a RecordStore) -> impl Iterator<Item = RecordKey> + 'a {
        self.published_in_this_run.iter().copied().filter(|key| store.get(key).is_none())
    }

    /// Handles a record of ours that came from the network. One that we do not hold is from an earlier run, so our
    /// versions continue above it.
    pub(super) fn handle_returned(
        &mut self,
        store: &mut RecordStore,
        outbox: &mut Outbox,
        record: Record,
        now: Instant,
    ) -> ReturnedRecordAction {
        let key = record.key;
        let held = store.get(&key).map(|held| (held.version, record_hash(held)));
        if held.is_some_and(|held| (record.version, record_hash(&record)) <= held) {
            return ReturnedRecordAction::Done;
        }
        let signed = record.signed_bytes(&self.local.cluster);
        if self.local.identity.public().verify(&signed, &record.signature).is_err() {
            outbox.counters.records_refused += 1;
            return ReturnedRecordAction::Done;
        }
        let outlives_a_run = matches!(key.kind, RecordKind::ISSUER | RecordKind::REISSUED);
        if outlives_a_run && is_valid_body(&record) {
            // Cluster-wide records that this host published in an earlier run stay published.
            self.next_version = self.next_version.max(record.version.saturating_add(1));
            store.merge(record);
            return ReturnedRecordAction::Restored;
        }
        if held.is_none() && record.is_withdrawal() {
            self.next_version = self.next_version.max(record.version.saturating_add(1));
            store.merge(record);
            return ReturnedRecordAction::Done;
        }
        // A clone would overrule us in turn, so do this at most once every ten seconds.
        let recent = self.overruled_at.get(&key).is_some_and(|at| now.saturating_duration_since(*at) < OVERRULE_GAP);
        if recent || self.overruled_at.len() > MAX_RECORDS_PER_OWNER {
            return ReturnedRecordAction::Done;
        }
        self.overruled_at.insert(key, now);
        if let Ok(body) = HostBody::decode(&record.body)
            && key.kind == RecordKind::HOST
            && body.boot_epoch >= self.local.boot_epoch
            && body.box_key != self.box_key
        {
            outbox.emit(GossipEvent::OwnIdentityElsewhere { boot_epoch: body.boot_epoch });
        }
        let body = store.get(&key).map(|held| held.body.clone()).unwrap_or_default();
        self.next_version = self.next_version.max(record.version.saturating_add(1));
        self.published_in_this_run.remove(&key);
        ReturnedRecordAction::Overrule(body)
    }
}

/// The body of our ROUTES record: empty, which withdraws it, when nothing is announced.
fn routes_body(routes: &[RouteAnnouncement]) -> Result<Vec<u8>, GossipError> {
    if routes.len() > MAX_ROUTES_PER_RECORD {
        return Err(GossipError::TooManyRoutes { count: routes.len(), max: MAX_ROUTES_PER_RECORD });
    }
    if routes.is_empty() {
        return Ok(Vec::new());
    }
    Ok(RoutesBody { routes: routes.to_vec(), extension: Vec::new() }.encode()?)
}
