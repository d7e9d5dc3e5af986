//! The state files of a membership: `membership`, which every member has, `issuer`, which holds an issuer's ledger and the authority's
//! secret key, and `stream`, for a host that has joined over TCP. During a recovery, `next-issuer` has the new ledger.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use overlay_config::MembershipLayer;
use overlay_routing::membership::Issuer;
use parking_lot::Mutex;

use super::saved::SavedMembership;
use crate::storage::{LoadedState, StateDir, StateFileError, TwoSlotFile};

/// The version of the member's file.
const MEMBERSHIP_VERSION: u16 = 1;
/// The version of the issuer's file; its content has a version of its own.
const ISSUER_VERSION: u16 = 1;
const MEMBERSHIP: &str = "membership";
const ISSUER: &str = "issuer";
const NEXT_ISSUER: &str = "next-issuer";
const STREAM: &str = "stream";
const STREAM_VERSION: u16 = 1;

#[derive(Debug)]
struct StoreFiles {
    directory: Arc<StateDir>,
    membership: Mutex<(TwoSlotFile, Option<SavedMembership>)>,
    issuer: Mutex<TwoSlotFile>,
    /// Set while that file exists. It is locked after `issuer`.
    next_issuer: Mutex<Option<TwoSlotFile>>,
    stream: Mutex<TwoSlotFile>,
    /// Damage that was found and repaired at the start.
    damage: Vec<String>,
    /// Set after leaving, so that tasks that are still running write nothing.
    is_closed: AtomicBool,
    /// Whether it was given up for another one with the same subnets.
    keeps_plumbing: AtomicBool,
}

/// The state files, shared by all that change them. Writing blocks until it is on disk.
#[derive(Debug, Clone)]
pub(crate) struct MembershipStore(Arc<StoreFiles>);

impl MembershipStore {
    /// Opens the files.
    ///
    /// # Errors
    /// When one is damaged beyond repair, newer, foreign or unreadable.
    pub(crate) fn open(directory: &Arc<StateDir>) -> Result<Self, StateFileError> {
        let (membership, loaded) = TwoSlotFile::open(directory, MEMBERSHIP, MEMBERSHIP_VERSION)?;
        let mut damage: Vec<String> = loaded.iter().filter_map(|loaded| loaded.damage.clone()).collect();
        let mut saved = loaded.map(|loaded| decode(directory, &loaded)).transpose()?;
        let (stream, loaded) = TwoSlotFile::open(directory, STREAM, STREAM_VERSION)?;
        if let (Some(saved), Some(loaded)) = (&mut saved, loaded) {
            let damaged = |why: String| StateFileError::Damaged { path: directory.path().join(STREAM), why };
            saved.stream = serde_json::from_slice(&loaded.payload).map_err(|error| damaged(error.to_string()))?;
            damage.extend(loaded.damage);
        }
        let (issuer, loaded) = TwoSlotFile::open(directory, ISSUER, ISSUER_VERSION)?;
        damage.extend(loaded.and_then(|loaded| loaded.damage));
        let (next_issuer, loaded) = TwoSlotFile::open(directory, NEXT_ISSUER, ISSUER_VERSION)?;
        Ok(Self(Arc::new(StoreFiles {
            directory: Arc::clone(directory),
            membership: Mutex::new((membership, saved)),
            issuer: Mutex::new(issuer),
            next_issuer: Mutex::new(loaded.map(|_| next_issuer)),
            stream: Mutex::new(stream),
            damage,
            is_closed: AtomicBool::new(false),
            keeps_plumbing: AtomicBool::new(false),
        })))
    }

    pub(crate) fn directory(&self) -> &Arc<StateDir> {
        &self.0.directory
    }

    /// The configuration layer of the membership in a state directory; nothing is written.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(crate) fn peek_layer(directory: &Arc<StateDir>) -> Result<Option<MembershipLayer>, StateFileError> {
        let Some(loaded) = TwoSlotFile::peek(directory, MEMBERSHIP, MEMBERSHIP_VERSION)? else { return Ok(None) };
        Ok(decode(directory, &loaded)?.layer(directory.path().join(MEMBERSHIP).display().to_string()))
    }

    pub(crate) fn saved_membership(&self) -> Option<SavedMembership> {
        self.0.membership.lock().1.clone()
    }

    /// Whether a revision of the cluster's policy would outlive a restart.
    pub(crate) fn has_policy(&self, revision: u64, hash: &[u8; 32]) -> bool {
        let membership = self.0.membership.lock();
        let newest = membership.1.as_ref().and_then(|saved| saved.cluster_policy.newest.as_ref());
        newest.is_some_and(|newest| (newest.revision, &newest.hash) == (revision, hash))
    }

    /// The number of this run's changes about recovery that would outlive a restart.
    pub(crate) fn saved_recovery_changes(&self) -> u64 {
        self.0.membership.lock().1.as_ref().map_or(0, |saved| saved.recovery_changes)
    }

    /// The configuration layer of the membership.
    pub(crate) fn layer(&self) -> Option<MembershipLayer> {
        self.layer_of(self.0.membership.lock().1.as_ref()?)
    }

    /// The configuration layer that a membership would produce.
    pub(crate) fn layer_of(&self, saved: &SavedMembership) -> Option<MembershipLayer> {
        saved.layer(self.0.directory.path().join(MEMBERSHIP).display().to_string())
    }

    /// Damage that was found and repaired at the start.
    pub(crate) fn damage(&self) -> &[String] {
        &self.0.damage
    }

    /// The issuer of this host, from its file.
    ///
    /// # Errors
    /// When the file cannot be read or does not hold an issuer.
    pub(crate) fn issuer(&self) -> Result<Option<Issuer>, StateFileError> {
        // After a crash during a recovery, the saved membership says whether that has happened.
        let trusted = self.saved_membership().map(|saved| saved.authorities).unwrap_or_default();
        let is_trusted =
            |issuer: &Issuer| issuer.trusted().iter().any(|key| trusted.iter().any(|saved| saved.0 == *key.as_bytes()));
        match self.read_issuer(NEXT_ISSUER)?.filter(is_trusted) {
            Some(recovered) => Ok(Some(recovered)),
            None => self.read_issuer(ISSUER),
        }
    }

    fn read_issuer(&self, name: &'static str) -> Result<Option<Issuer>, StateFileError> {
        let loaded = TwoSlotFile::peek(&self.0.directory, name, ISSUER_VERSION)?;
        let Some(loaded) = loaded else { return Ok(None) };
        Issuer::restore(&loaded.payload).map(Some).map_err(|error| match error {
            overlay_routing::membership::LedgerStateError::Newer(version) => {
                StateFileError::Newer { path: self.0.directory.path().join(name), version: version.into(), known: 2 }
            }
            overlay_routing::membership::LedgerStateError::Damaged => StateFileError::Damaged {
                path: self.0.directory.path().join(name),
                why: "its checksum matches, but its content is invalid".to_owned(),
            },
        })
    }

    /// Makes the issuer's state durable.
    ///
    /// # Errors
    /// When it cannot be written.
    pub(crate) fn save_issuer(&self, state: &[u8]) -> Result<(), StateFileError> {
        let mut issuer = self.0.issuer.lock();
        if self.is_closed() {
            return Ok(());
        }
        issuer.store(state)?;
        self.erase_next_issuer()
    }

    /// Saves the ledger of a recovered authority beside the present one, until [`Self::save_issuer`].
    ///
    /// # Errors
    /// When it cannot be written.
    pub(crate) fn stage_issuer(&self, state: &[u8]) -> Result<(), StateFileError> {
        let (file, _) = TwoSlotFile::open(&self.0.directory, NEXT_ISSUER, ISSUER_VERSION)?;
        self.0.next_issuer.lock().insert(file).store(state)
    }

    /// Checks that the disk takes the copies that a recovery makes of a ledger.
    ///
    /// # Errors
    /// When it does not.
    pub(crate) fn check_space(&self, ledger_bytes: usize) -> Result<(), StateFileError> {
        const COPIES: usize = 4;
        const SCRATCH: &str = "rehearsal";
        self.0.directory.replace(SCRATCH, &vec![0; COPIES * ledger_bytes])?;
        self.0.directory.remove(SCRATCH)
    }

    fn erase_next_issuer(&self) -> Result<(), StateFileError> {
        let mut next = self.0.next_issuer.lock();
        next.as_mut().map(TwoSlotFile::erase).transpose()?;
        *next = None;
        Ok(())
    }

    /// Removes the issuer's state, and with it the authority's key.
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn erase_issuer(&self) -> Result<(), StateFileError> {
        self.0.issuer.lock().erase()?;
        self.erase_next_issuer()
    }

    /// Saves the membership durably, if it has changed.
    ///
    /// # Errors
    /// When it cannot be written; the previous version stays.
    pub(crate) fn save(&self, saved: SavedMembership) -> Result<(), StateFileError> {
        let mut membership = self.0.membership.lock();
        if self.is_closed() || membership.1.as_ref() == Some(&saved) {
            return Ok(());
        }
        if let Some(stream) = saved.stream.as_ref().filter(|_| membership.1.is_none()) {
            self.0.stream.lock().store(&serde_json::to_vec(stream).expect("plain values serialise"))?;
        }
        let bytes = serde_json::to_vec(&saved).expect("plain values serialise");
        membership.0.store(&bytes)?;
        membership.1 = Some(saved);
        self.0.keeps_plumbing.store(false, Ordering::Release);
        Ok(())
    }

    fn is_closed(&self) -> bool {
        self.0.is_closed.load(Ordering::Acquire)
    }

    /// Notes that the membership was given up for another one with the same subnets.
    pub(crate) fn keep_plumbing(&self) {
        self.0.keeps_plumbing.store(true, Ordering::Release);
    }

    /// Whether the plumbing is to stay for the next membership.
    pub(crate) fn keeps_plumbing(&self) -> bool {
        self.0.keeps_plumbing.load(Ordering::Acquire)
    }

    /// Lets a new membership be written after one was given up.
    pub(crate) fn reopen(&self) {
        self.0.is_closed.store(false, Ordering::Release);
    }

    /// Forgets the membership and the issuer; nothing is written before [`Self::reopen`].
    ///
    /// # Errors
    /// When a file cannot be removed.
    pub(crate) fn erase(&self) -> Result<(), StateFileError> {
        let mut membership = self.0.membership.lock();
        let mut issuer = self.0.issuer.lock();
        // The authority's key first: if it stays, this host is still a member and can leave again.
        issuer.erase()?;
        self.erase_next_issuer()?;
        self.0.stream.lock().erase()?;
        membership.0.erase()?;
        membership.1 = None;
        // Last, so that a member that failed to leave keeps saving its state.
        self.0.is_closed.store(true, Ordering::Release);
        Ok(())
    }
}

fn decode(directory: &StateDir, loaded: &LoadedState) -> Result<SavedMembership, StateFileError> {
    let damaged = |why: String| StateFileError::Damaged { path: directory.path().join(MEMBERSHIP), why };
    let mut saved: SavedMembership =
        serde_json::from_slice(&loaded.payload).map_err(|error| damaged(error.to_string()))?;
    if saved.certificate().is_none() {
        return Err(damaged("its certificate is none".to_owned()));
    }
    crate::migration::drop_policy_notice(&mut saved.cluster_policy);
    Ok(saved)
}

#[cfg(test)]
mod tests {
    use overlay_config::PublicKey;
    use overlay_routing::identity::IdentityKey;
    use overlay_routing::membership::{CaKey, DEFAULT_VALIDITY_SECS, IssuerConfig, TokenRequest};
    use overlay_wire::Encapsulation;
    use overlay_wire::membership::{ClusterSettings, MemberLabels, MemberRights};
    use overlay_wire::policy::DefaultPolicy;

    use super::*;

    /// An issuer, and the membership of a host that trusts it.
    fn authority(seed: u8) -> (Issuer, SavedMembership) {
        let settings = ClusterSettings {
            name: "prod".to_owned(),
            pool: vec!["10.42.0.0/16".parse().unwrap()],
            encapsulation: Encapsulation::Wireguard,
            listen_port: 51821,
            policy_default: DefaultPolicy::Members,
            mtu: None,
        };
        let config = IssuerConfig { settings, subnet_v4: 24, subnet_v6: 64, validity_secs: DEFAULT_VALIDITY_SECS };
        let key = CaKey::from_bytes(&[seed; 32]);
        let trusted = vec![PublicKey(*key.public().as_bytes())];
        let mut issuer = Issuer::found(key, config).unwrap();

        let request = TokenRequest {
            uses: 1,
            ttl_secs: 60,
            labels: MemberLabels::new(),
            rights: MemberRights::ISSUER,
            name: None,
            subnets: Vec::new(),
            allow: Vec::new(),
        };
        let pending = issuer.admit(&IdentityKey::from_bytes(&[7; 32]).public(), "h1", &request, 1_800_000_000).unwrap();
        let certificate = issuer.commit(pending).unwrap();
        let membership = SavedMembership::new(issuer.settings(), trusted, &certificate);
        (issuer, membership)
    }

    #[test]
    fn crash_at_any_step_of_a_recovery_leaves_the_key_that_the_host_trusts() {
        let place = tempfile::tempdir().unwrap();
        let directory = Arc::new(StateDir::open(place.path()).unwrap());
        let restart = || MembershipStore::open(&directory).unwrap();
        let key_after_crash = || restart().issuer().unwrap().unwrap().ca();
        let (old, old_membership) = authority(1);
        let (new, new_membership) = authority(2);
        restart().save(old_membership).unwrap();
        restart().save_issuer(&old.state_bytes()).unwrap();

        restart().stage_issuer(&new.state_bytes()).unwrap();
        assert_eq!(key_after_crash(), old.ca());
        restart().save(new_membership).unwrap();
        assert_eq!(key_after_crash(), new.ca());
        restart().save_issuer(&new.state_bytes()).unwrap();
        assert_eq!(key_after_crash(), new.ca());
        assert!(!place.path().join("next-issuer.a").exists());
    }
}
