//! Divides a claimed name among services by their paths.
//!
//! The name has one *owner*. Another service gets a path only if the two name each other, or the delegation says so.
//! Consent is mutual so that the outcome does not depend on which of them starts first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use overlay_services::catalogue::ServiceMember;
use overlay_wire::service::claim::ClaimOptions;

use super::SiteContext;
use super::name_owners::{ClaimingInstance, ClaimsByName, ClaimsByService, NameOwner, speak_http2};
use super::proxies::PlannedProxy;

/// The most paths of one name.
pub(super) const MAX_PATHS: usize = 64;

/// A path with its service.
#[derive(Debug, Default)]
pub(super) struct ClaimedPath {
    pub(super) path: String,
    pub(super) service: String,
    pub(super) speaks_http2: bool,
    pub(super) options: ClaimOptions,
    /// The ids of the instances that serve it, by host.
    pub(super) instances: BTreeMap<Arc<str>, BTreeSet<String>>,
}

/// The valid claims to one name.
pub(super) struct NameClaims<'a> {
    pub(super) name: &'a str,
    pub(super) services: &'a ClaimsByService<'a>,
    /// Whether the delegation consents for all.
    pub(super) is_shared: bool,
}

impl<'a> NameClaims<'a> {
    /// Updates the owners of the paths.
    pub(super) fn update_owners(&self, owner: &mut NameOwner, proxies: &[PlannedProxy], here: &SiteContext<'_>) {
        self.hand_over(owner);

        let partners = self.invited_by(owner);
        let mut paths = std::mem::take(&mut owner.paths);
        paths.0.retain(|_, path_owner| self.admits(&owner.service, &partners, &path_owner.service));

        let claims_by_path = self.claims_by_path(owner, &partners, &paths.0);
        paths.update(&claims_by_path, proxies, here);
        for (key, path_owner) in &mut paths.0 {
            if let Some(claimants) =
                claims_by_path.get(key).and_then(|services| services.get(path_owner.service.as_str()))
            {
                path_owner.options = merged_options(claimants);
            }
        }
        owner.paths = paths;
    }

    /// Returns the paths of the name. One whose service is starting or has just gone is among them, without instances that serve.
    pub(super) fn paths(&self, owner: &NameOwner) -> Vec<ClaimedPath> {
        let held = &owner.paths.0;
        let claims_by_path = self.claims_by_path(owner, &self.invited_by(owner), held);

        let mut paths = Vec::new();
        for key in held.keys().chain(claims_by_path.keys()).collect::<BTreeSet<_>>() {
            let (path_owner, services) = (held.get(key), claims_by_path.get(key));
            let first = services.and_then(|services| services.keys().next().copied());
            let Some(service) = path_owner.map(|path_owner| path_owner.service.as_str()).or(first) else { continue };

            let path = key.strip_prefix(self.name).unwrap_or_default().trim_end_matches('/').to_owned();
            let mut claimed = ClaimedPath { path, service: service.to_owned(), ..ClaimedPath::default() };
            if let Some(claimants) = services.and_then(|services| services.get(service)) {
                claimed.add_instances(claimants);
            } else if let Some(path_owner) = path_owner {
                claimed.speaks_http2 = path_owner.speaks_http2;
                claimed.options = path_owner.options.clone();
            }
            paths.push(claimed);
        }

        // An owner without recorded paths has the whole name.
        if paths.is_empty() {
            let (service, speaks_http2) = (owner.service.clone(), owner.speaks_http2);
            paths.push(ClaimedPath { service, speaks_http2, ..ClaimedPath::default() });
        }
        paths
    }

    /// The services that the owner names, or named before it went.
    pub(super) fn invited_by(&self, owner: &NameOwner) -> BTreeSet<String> {
        match self.services.get(owner.service.as_str()) {
            Some(claimants) => claimants.iter().flat_map(|claimant| &claimant.claim.options.share).cloned().collect(),
            None => {
                let own = owner.paths.0.values().filter(|path_owner| path_owner.service == owner.service);
                own.flat_map(|path_owner| &path_owner.options.share).cloned().collect()
            }
        }
    }

    pub(super) fn admits(&self, owner: &str, partners: &BTreeSet<String>, service: &str) -> bool {
        let is_gone = !self.services.contains_key(service);
        self.is_shared || service == owner || partners.contains(service) && (is_gone || self.invites(service, owner))
    }

    fn invites(&self, service: &str, partner: &str) -> bool {
        self.claimants(service).any(|claimant| claimant.claim.options.share.contains(partner))
    }

    fn claimants(&self, service: &str) -> impl Iterator<Item = &'a ClaimingInstance<'a>> + use<'a> {
        self.services.get(service).into_iter().flatten().copied()
    }

    /// An owner that has only a path gives way to a partner that has the rest, as if that one had started first.
    fn hand_over(&self, owner: &mut NameOwner) {
        let has_root = |service: &str| self.claimants(service).any(|claimant| claimant.claim.path.is_empty());
        if has_root(&owner.service) {
            return;
        }

        let is_partner = |service: &str| self.invites(&owner.service, service) && self.invites(service, &owner.service);
        if let Some(heir) = self.services.keys().find(|service| has_root(service) && is_partner(service)) {
            owner.service = (*heir).to_owned();
        }
    }

    /// The admitted claims to each path, under keys such as `shop.example.com/api/`.
    fn claims_by_path(
        &self,
        owner: &NameOwner,
        partners: &BTreeSet<String>,
        held: &BTreeMap<String, NameOwner>,
    ) -> ClaimsByName<'a> {
        let mut claims_by_path = ClaimsByName::new();
        for (service, claimants) in
            self.services.iter().filter(|(service, _)| self.admits(&owner.service, partners, service))
        {
            for claimant in claimants {
                let services = claims_by_path.entry(format!("{}{}/", self.name, claimant.claim.path)).or_default();
                services.entry(service).or_default().push(claimant);
            }
        }

        let capacity = MAX_PATHS.saturating_sub(held.len());
        let beyond: BTreeSet<String> =
            claims_by_path.keys().filter(|key| !held.contains_key(*key)).skip(capacity).cloned().collect();
        claims_by_path.retain(|key, _| !beyond.contains(key));
        claims_by_path
    }
}

impl ClaimedPath {
    pub(super) fn is_served_by(&self, member: &ServiceMember) -> bool {
        self.instances.get(&member.node).is_some_and(|ids| ids.contains(&member.instance.id))
    }

    fn add_instances(&mut self, claimants: &[&ClaimingInstance<'_>]) {
        self.options = merged_options(claimants);
        self.speaks_http2 = speak_http2(claimants);

        for claimant in
            claimants.iter().filter(|claimant| transport(&claimant.claim.options) == transport(&self.options))
        {
            let member = claimant.member;
            self.instances.entry(Arc::clone(&member.node)).or_default().insert(member.instance.id.clone());
        }
    }
}

/// The options in which instances must agree to share one rule.
fn transport(options: &ClaimOptions) -> (bool, bool) {
    (options.is_https, options.strips)
}

/// Instances differ during a rollout. A guard that any of them asks for holds for all, whatever its health.
fn merged_options(claimants: &[&ClaimingInstance<'_>]) -> ClaimOptions {
    let mut joint = ClaimOptions::default();
    for options in claimants.iter().map(|claimant| &claimant.claim.options) {
        joint.add_guards(options);
        joint.share.extend(options.share.iter().cloned());
        joint.except.extend(options.except.iter().cloned());
        joint.timeout = joint.timeout.max(options.timeout);
        joint.fault = joint.fault.or_else(|| options.fault.clone());
    }
    if joint.except.len() > MAX_PATHS {
        joint.except.clear();
        joint.fault = Some(format!("its instances have more than {MAX_PATHS} paths in `except`"));
    }

    let transports = claimants.iter().map(|claimant| (claimant.member.is_usable(), transport(&claimant.claim.options)));
    (_, (joint.is_https, joint.strips)) = transports.max().unwrap_or_default();
    joint
}
