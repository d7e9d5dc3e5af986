//! The driver's interface to this host's keys, and to the proofs of the members' keys.

use overlay_wire::HostId;

use crate::gossip::Gossip;

impl Gossip {
    /// Sets the secret of this host's WireGuard key. Without it, this host neither proves its own key nor checks the members' proofs.
    pub fn set_wireguard_secret(&mut self, secret: [u8; 32]) {
        self.transport.wireguard_keys.set_own_secret(secret.into());
    }

    /// Whether a member has proven that it holds the WireGuard key in its HOST record.
    #[must_use]
    pub fn has_proven_key(&self, member: HostId) -> bool {
        self.transport.wireguard_keys.proven(member).is_some()
    }
}
