//! The members' WireGuard keys, and the proofs that a host holds the key which it publishes.
//!
//! A proof is a MAC under the secret that the two hosts' WireGuard keys share. It names both hosts and counts only on its maker's
//! sealed channel, so a copy proves nothing. Every probe and every answer carries it, and none needs an acknowledgement.

use std::collections::BTreeMap;

use overlay_wire::HostId;
use overlay_wire::gossip::key_proof::KeyProof;
use x25519_dalek::{PublicKey, StaticSecret};

use super::local::LocalHost;
use crate::crypto::{diffie_hellman, key_proof};

#[derive(Default)]
pub(super) struct WireguardKeys {
    own_secret: Option<StaticSecret>,
    members: BTreeMap<HostId, MemberKey>,
}

/// The key in a member's HOST record.
struct MemberKey {
    key: [u8; 32],
    is_proven: bool,
    proofs: KeyProofs,
}

/// The proofs between this host and a member. They cost a key agreement, so they are made at the first use.
#[derive(Clone, Copy)]
enum KeyProofs {
    NotMade,
    /// The member's key is a small-order point.
    Impossible,
    Made {
        ours: KeyProof,
        theirs: KeyProof,
    },
}

impl WireguardKeys {
    pub(super) fn set_own_secret(&mut self, secret: StaticSecret) {
        self.own_secret = Some(secret);
        self.members.values_mut().for_each(|member| member.proofs = KeyProofs::NotMade);
    }

    /// Notes the key that a member publishes, and returns whether it has changed. A new key is unproven.
    pub(super) fn set(&mut self, host: HostId, key: Option<[u8; 32]>) -> bool {
        if self.members.get(&host).map(|member| member.key) == key {
            return false;
        }
        match key {
            Some(key) => self.members.insert(host, MemberKey { key, is_proven: false, proofs: KeyProofs::NotMade }),
            None => self.members.remove(&host),
        };
        true
    }

    /// The member's present key, if it has proven it.
    pub(super) fn proven(&self, host: HostId) -> Option<[u8; 32]> {
        self.members.get(&host).filter(|member| member.is_proven).map(|member| member.key)
    }

    /// Takes a predecessor's word that a member has proven this key.
    pub(super) fn assume_proven(&mut self, host: HostId, key: Option<[u8; 32]>) {
        if let Some(member) = self.members.get_mut(&host) {
            member.is_proven = Some(member.key) == key;
        }
    }

    /// This host's proof for a member.
    pub(super) fn proof_for(&mut self, local: &LocalHost, host: HostId) -> Option<KeyProof> {
        match self.proofs(local, host)? {
            KeyProofs::Made { ours, .. } => Some(ours),
            KeyProofs::NotMade | KeyProofs::Impossible => None,
        }
    }

    /// Checks a member's proof, and returns whether its key is newly proven.
    pub(super) fn handle_proof(&mut self, local: &LocalHost, host: HostId, proof: &KeyProof) -> bool {
        let Some(KeyProofs::Made { theirs, .. }) = self.proofs(local, host) else { return false };
        // Numbers are compared at once, so the time does not show where they differ.
        let is_right = u128::from_ne_bytes(theirs) == u128::from_ne_bytes(*proof);
        let Some(member) = self.members.get_mut(&host).filter(|_| is_right) else { return false };
        !std::mem::replace(&mut member.is_proven, true)
    }

    fn proofs(&mut self, local: &LocalHost, host: HostId) -> Option<KeyProofs> {
        let secret = self.own_secret.as_ref()?;
        let member = self.members.get_mut(&host)?;
        if matches!(member.proofs, KeyProofs::NotMade) {
            member.proofs = match diffie_hellman(secret, &PublicKey::from(member.key)) {
                Some(shared) => KeyProofs::Made {
                    ours: key_proof(&shared, &local.cluster, local.host, host),
                    theirs: key_proof(&shared, &local.cluster, host, local.host),
                },
                None => KeyProofs::Impossible,
            };
        }
        Some(member.proofs)
    }
}
