//! The first issuer after a recovery, whose ledger is rebuilt from the members that are kept.

use overlay_wire::HostId;
use overlay_wire::membership::MemberRights;

use super::authority::add_revoked;
use super::{Issuer, IssuerError, MAX_REVOKED};
use crate::membership::state::IssuerConfig;
use crate::membership::{COOLDOWN_SECS, CaKey, RecoveryPlan};
use crate::past_member::PastMember;

impl Issuer {
    /// The most revocations that a recovery carries over. A thief may have filled the list, and the owner needs space in it.
    pub const MAX_RECOVERED_REVOCATIONS: usize = MAX_REVOKED * 9 / 10;

    /// Makes an issuer with the whole pool, and certifies a plan's members as they were. Only the recovering host is an issuer.
    ///
    /// `after_generation` is the version of this host's last ISSUER record. Save [`Self::state_bytes`] before using the result.
    ///
    /// # Errors
    /// When the settings are not valid, or `revoked` is too long.
    pub fn recovered(
        ca: CaKey,
        config: IssuerConfig,
        plan: &RecoveryPlan,
        revoked: &[HostId],
        after_generation: u64,
        unix_now: u64,
    ) -> Result<Self, IssuerError> {
        let issuer = Self::found(ca, config)?;
        let mut state = issuer.state.clone();
        state.generation = after_generation.saturating_add(1);
        // Old serials counted up from 1, so the time is above all of them. Removals name hosts by their first serial.
        state.next_serial = unix_now;
        add_revoked(&mut state, revoked)?;

        for member in plan.members() {
            let mut certificate = member.certificate.certificate.clone();
            certificate.rights = if plan.own.as_ref().is_some_and(|own| own.host == member.host) {
                certificate.rights | MemberRights::ISSUER | MemberRights::POLICY
            } else {
                MemberRights(certificate.rights.0 & !MemberRights::ISSUER.0)
            };
            let mut given: Vec<_> = member.subnets().collect();
            given.retain(|subnet| state.slice.exclude(subnet));
            state.given.insert(member.host, given);
            issuer.reissue_in(&mut state, member.host, certificate, unix_now)?;
        }

        // Rules may still name the subnets of rightful hosts, so those are held back as after `node rm`. The thief's are free at once.
        let free_from = unix_now.saturating_add(state.config.validity_secs).saturating_add(COOLDOWN_SECS);
        let rightful = plan.left_out.iter().filter(|member| member.admitted_at.is_none());
        for subnet in rightful.flat_map(PastMember::subnets) {
            if state.slice.exclude(&subnet) {
                state.freeing.push((free_from, subnet));
            }
        }

        // A thief may have written the old ledger, so it cannot hold a subnet back for longer than `node rm` does.
        for (until, held) in plan.held_back.iter().filter(|(until, _)| *until > unix_now) {
            let parts = state.slice.take_overlap(held);
            state.freeing.extend(parts.into_iter().map(|part| (free_from.min(*until), part)));
        }
        Ok(Self::new(*state))
    }
}
