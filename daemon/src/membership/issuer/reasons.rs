//! Saves the reason for a revocation. The revocation that follows publishes both.

use overlay_control::{ApiError, Code, first_names};
use overlay_director::revocation::RevocationReason;
use overlay_wire::HostId;
use overlay_wire::gossip::body::FEATURE_DEFINITIONS;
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
            RevocationReason::Retired => self.check_proxy_releases(host)?,
            // An issuer always gets the mark, because it could still declare itself retired.
            RevocationReason::Compromised if before == RevocationReason::Compromised && !self.is_issuer(host) => {
                return Ok(());
            }
            RevocationReason::Compromised => {}
        }

        let pending = self.trusted_issuer()?.revoke(reason.mark(host)).map_err(|error| refused(&error))?;
        self.commit(pending).await.map(drop)
    }

    fn is_issuer(&self, host: HostId) -> bool {
        let held = self.member_state.certificate_of(host, &self.gossip_view);
        held.is_some_and(|held| held.certificate.rights.contains(MemberRights::ISSUER))
    }

    /// Checks that the proxies' remaining hosts know the reasons for revocations.
    fn check_proxy_releases(&self, retired: HostId) -> Result<(), ApiError> {
        let plan = self.named_hosts.sites.plan.load();
        let with_keys = plan.list.proxies.iter().filter(|proxy| !proxy.key_holders.is_empty());
        let mut older: Vec<&str> = with_keys.flat_map(|proxy| &proxy.hosts).map(|host| host.name.as_str()).collect();

        let view = self.gossip_view.view.load();
        older.retain(|name| {
            let member = view.members.iter().find(|member| member.name == *name);
            member.is_some_and(|member| member.host != retired && member.lacks(FEATURE_DEFINITIONS))
        });
        if older.is_empty() {
            return Ok(());
        }

        Err(ApiError::new(
            Code::Conflict,
            "the host was not retired",
            format!("a release before 0.4.0 would replace its proxy's keys all the same, on {}", first_names(older)),
            "upgrade there first, or leave out --retired",
        ))
    }
}
