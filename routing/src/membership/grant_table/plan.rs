//! Checks several changes of grants against the state after all of them, and turns them into edits.

use std::collections::{BTreeMap, BTreeSet};

use overlay_wire::definition::{Content, EntryTrial};
use overlay_wire::gossip::Grant;
use overlay_wire::membership::{Certificate, GrantAction};
use overlay_wire::{HostId, Prefix};

use super::{GrantName, GrantTable, MemberGrants, widest};
use crate::definitions::DefinitionEdit;
use crate::membership::grants::{GrantRefusal, TakenRanges, check_network, grants_after};

/// The effect of some changes.
#[derive(Debug, Default)]
pub struct GrantPlan {
    /// The edits that carry them out.
    pub edits: Vec<DefinitionEdit>,
    /// The grants that are not given.
    pub obstacles: Vec<(GrantName, GrantObstacle)>,
}

/// The reason why a grant is not given.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GrantObstacle {
    /// No member has the name.
    NoMember,
    /// Several members have it.
    AmbiguousName,
    /// The member has picked the name itself, and gets no rights by it.
    NameWithheld,
    /// The member has a wider grant.
    Covered,
    /// No issuer would sign it.
    Refused(GrantRefusal),
}

/// The changes that concern one member.
type MemberChanges = BTreeMap<Prefix, GrantAction>;

impl GrantTable {
    /// Plans changes, with a trial of `trial_ms` if that is given. New grants must not overlap the ranges in `overlay`.
    #[must_use]
    pub fn plan(
        &self,
        changes: &BTreeMap<GrantName, GrantAction>,
        overlay: &[Prefix],
        trial_ms: Option<u64>,
    ) -> GrantPlan {
        let mut plan = GrantPlan::default();
        let mut by_member: BTreeMap<HostId, MemberChanges> = BTreeMap::new();
        for (name, &action) in changes {
            match self.target_member(name, action, overlay) {
                Ok(host) => _ = by_member.entry(host).or_default().insert(name.prefix, action),
                // There is nothing to end.
                Err(_) if action == GrantAction::End => {}
                Err(obstacle) => plan.obstacles.push((name.clone(), obstacle)),
            }
        }

        // These certificates have only the grants that stay. The new ones are then added one by one, as an issuer would do.
        let mut certificates = BTreeMap::new();
        let mut additions = Vec::new();
        for (&host, member) in &self.members {
            let changes = by_member.remove(&host).unwrap_or_default();
            let granted = member.granted();
            let desired = networks_after(&granted, &changes);
            certificates.insert(host, certificate_with(member, &(&granted & &desired)));
            plan.edits.extend(edits(member, &changes, trial_ms, self.now_ms));

            for (&prefix, _) in changes.iter().filter(|(_, action)| **action == GrantAction::Give) {
                let name = GrantName { prefix, member: member.certificate.name.clone() };
                if !desired.contains(&prefix) {
                    plan.obstacles.push((name, GrantObstacle::Covered));
                } else if !granted.contains(&prefix) {
                    additions.push((host, name));
                }
            }
        }

        for (host, name) in additions {
            if let Err(refusal) = add_grant(&mut certificates, host, name.prefix) {
                plan.obstacles.push((name, GrantObstacle::Refused(refusal)));
            }
        }
        plan
    }

    /// Returns the member that a change applies to.
    fn target_member(
        &self,
        name: &GrantName,
        action: GrantAction,
        overlay: &[Prefix],
    ) -> Result<HostId, GrantObstacle> {
        let named: Vec<_> = self.members.values().filter(|member| member.certificate.name == name.member).collect();
        if let Some(grantee) = named.iter().find(|member| member.granted().contains(&name.prefix)) {
            return Ok(grantee.host);
        }

        check_network(name.prefix, action, overlay).map_err(GrantObstacle::Refused)?;
        match named[..] {
            [] => Err(GrantObstacle::NoMember),
            [member] if member.certificate.is_name_withheld() => Err(GrantObstacle::NameWithheld),
            [member] => Ok(member.host),
            _ => Err(GrantObstacle::AmbiguousName),
        }
    }
}

fn networks_after(granted: &BTreeSet<Prefix>, changes: &MemberChanges) -> BTreeSet<Prefix> {
    let all = granted.iter().chain(changes.keys()).copied();
    widest(all.filter(|prefix| changes.get(prefix) != Some(&GrantAction::End)))
}

/// Returns a member's certificate with other networks.
fn certificate_with(member: &MemberGrants, networks: &BTreeSet<Prefix>) -> Certificate {
    let mut certificate = member.certificate.clone();
    certificate.grants.retain(|grant| !member.certified.contains(&grant.prefix()));
    certificate.grants.extend(networks.iter().copied().map(Grant::explicit));
    certificate
}

/// Adds a grant to one of the certificates.
fn add_grant(
    certificates: &mut BTreeMap<HostId, Certificate>,
    host: HostId,
    prefix: Prefix,
) -> Result<(), GrantRefusal> {
    let taken = TakenRanges { overlay: Vec::new(), certificates: certificates.values().collect() };
    let grants = grants_after(&certificates[&host], prefix, GrantAction::Give, &taken)?;
    certificates.entry(host).and_modify(|certificate| certificate.grants = grants);
    Ok(())
}

/// Returns the edits for one member. Networks that a wider one replaces are removed, so that they do not return when it ends.
fn edits(member: &MemberGrants, changes: &MemberChanges, trial_ms: Option<u64>, now_ms: u64) -> Vec<DefinitionEdit> {
    let granted = member.granted();
    let desired = networks_after(&granted, changes);
    let is_inside_change = |prefix: &Prefix| granted.symmetric_difference(&desired).any(|wider| wider.covers(prefix));
    let current = &(&member.certified - &member.removed) | &member.given;

    let mut edits = Vec::new();
    for prefix in current.iter().chain(changes.keys()).collect::<BTreeSet<_>>() {
        let running = member.trial(*prefix, now_ms);
        let is_changed = current.contains(prefix) != desired.contains(prefix) && is_inside_change(prefix);
        // A grant that is only on trial must be written again, to confirm it or to make it part of this trial.
        let is_repeated = changes.contains_key(prefix) && running.is_some();
        if !is_changed && !is_repeated {
            continue;
        }

        let text_in = |networks: &BTreeSet<Prefix>| networks.contains(prefix).then(|| member.host.to_string());
        let before = running.map_or_else(|| text_in(&current), |trial| trial.before.clone());
        let trial = trial_ms.map(|trial_ms| EntryTrial { until_ms: now_ms.saturating_add(trial_ms), before });
        edits.push(member.write(*prefix, Content { text: text_in(&desired), trial }));
    }
    edits
}
