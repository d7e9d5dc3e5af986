//! Saves the reason for a revocation. The revocation that follows publishes both.

use overlay_control::{ApiError, Code};
use overlay_director::revocation::RevocationReason;
use overlay_wire::HostId;
use overlay_wire::membership::MemberRights;

use super::IssuerTask;
use crate::membership::refusals::refused;

impl IssuerTask {
    pub(super) async fn save_reason(&mut self, host: HostId, reason: RevocationReason) -> Result<(), ApiError> {
        let own = self.trusted_issuer()?.revoked().to_vec();
        let revoked = self.revoked().into_iter().chain(own).collect();
        let before = RevocationReason::of(host, &revoked);

        match reason {
            RevocationReason::Retired if before == RevocationReason::Compromised && revoked.contains(&host) => {
                return Err(ApiError::new(
                    Code::Conflict,
                    "the host can no longer be retired",
                    "it is revoked already, so the proxies have given up the keys that it had",
                    "leave out --retired",
                ));
            }
            RevocationReason::Retired => {}
            // An issuer always gets the mark, because it could still declare itself retired.
            RevocationReason::Compromised if before == RevocationReason::Compromised && !self.is_issuer(host) => {
                return Ok(());
            }
            RevocationReason::Compromised => {}
        }

        let pending = self.trusted_issuer()?.revoke(reason.mark(host)).map_err(|error| refused(&error))?;
        self.commit_revocation(pending).await.map(drop)
    }

    fn is_issuer(&self, host: HostId) -> bool {
        let held = self.member_state.certificate_of(host, &self.gossip_view);
        held.is_some_and(|held| held.certificate.rights.contains(MemberRights::ISSUER))
    }
}
