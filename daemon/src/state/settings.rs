//! The active configuration, and where it came from.

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;

use arc_swap::ArcSwap;
use overlay_config::{CliLayer, Config, MembershipLayer};
use overlay_control::{ApiError, Code};
use overlay_wire::policy::{FilterRule, Selector};
use parking_lot::Mutex;

use crate::process::errors::config_error;

/// Checks a configuration text over a membership.
///
/// # Errors
/// With every problem found.
pub(crate) fn load_text(text: &str, path: &Path, layer: Option<&MembershipLayer>) -> Result<Config, ApiError> {
    let config = Config::load_text(text, path, layer).map_err(|problems| config_error(path, &problems))?;
    check_identities(&config)?;
    Ok(config)
}

/// Refuses member identities that are 32 bytes but no Ed25519 key.
///
/// # Errors
/// With the first such member.
pub(crate) fn check_identities(config: &Config) -> Result<(), ApiError> {
    for member in &config.members {
        if let Err(error) = overlay_routing::identity::IdentityPublic::from_bytes(&member.identity.0) {
            return Err(ApiError::new(
                Code::Config,
                format!("member[{}].identity is not an identity", member.name),
                error.to_string(),
                format!("take what `overlayctl key public` prints on {}", member.name),
            ));
        }
    }
    Ok(())
}

/// Checks a new policy for this host alone.
///
/// # Errors
/// When a rule cannot do what it says, anywhere or with this configuration.
pub(crate) fn check_own_policy(rules: &[FilterRule], config: &Config) -> Result<(), ApiError> {
    overlay_control::check_rules(rules)?;
    check_service_addresses(rules, config)?;
    match domains_without_dns(rules, config).or_else(|| published_closed_on_node(rules, config)) {
        Some(why) => {
            let what = "a rule cannot do what it says on this host";
            Err(ApiError::new(Code::Policy, what, why, "remove the rule; nothing was changed"))
        }
        None => Ok(()),
    }
}

/// Checks the policy of a configuration that replaces the active one. One that stays the same is no reason to refuse other changes.
///
/// # Errors
/// As [`check_own_policy`].
pub(crate) fn check_changed_policy(active: &Config, next: &Config) -> Result<(), ApiError> {
    if active.policy.rules == next.policy.rules { Ok(()) } else { check_own_policy(&next.policy.rules, next) }
}

/// Refuses rules that name addresses of services.
///
/// # Errors
/// When there is one.
pub(crate) fn check_service_addresses(rules: &[FilterRule], config: &Config) -> Result<(), ApiError> {
    let Some(why) = service_addresses_in(rules, config) else { return Ok(()) };
    Err(ApiError::new(Code::Policy, "a rule cannot do what it says", why, "correct the policy; nothing was changed"))
}

/// Describes the first rule that names addresses of services. Rules see a call only once it has been led to an instance.
pub(crate) fn service_addresses_in(rules: &[FilterRule], config: &Config) -> Option<String> {
    // A node has Kubernetes' Services instead.
    let ranges = if config.node.is_kubernetes_node { &[][..] } else { &config.services.cidr };
    let is_virtual =
        |end: &&Selector| matches!(end, Selector::Prefix(named) if ranges.iter().any(|range| range.covers(named)));

    (1..).zip(rules).find_map(|(number, rule)| {
        let end = [&rule.from, &rule.to].into_iter().find(is_virtual)?;
        Some(format!(
            "rule {number}: no flow has the service address {end}; write `service:NAME`, with the instances' port"
        ))
    })
}

/// Says that the rules with a domain cannot work on this host, if that is so.
pub(crate) fn domains_without_dns(rules: &[FilterRule], config: &Config) -> Option<String> {
    (!config.dns.enabled && rules.iter().any(|rule| matches!(rule.to, Selector::Domain(_))))
        .then(|| "rules with a domain match nothing here, because `dns.enabled` is false".to_owned())
}

/// The same for the line `published closed`.
pub(crate) fn published_closed_on_node(rules: &[FilterRule], config: &Config) -> Option<String> {
    (config.node.is_kubernetes_node && rules.iter().any(FilterRule::closes_published)).then(|| {
        "`published closed` has no effect on Kubernetes nodes; a NetworkPolicy closes their hostPorts".to_owned()
    })
}

/// Counts of configuration reloads, by outcome.
#[derive(Debug, Default)]
pub(crate) struct ReloadCounters {
    /// Reloads that were applied, with or without changes.
    pub applied: AtomicU64,
    /// Reloads that were refused.
    pub refused: AtomicU64,
}

/// The active configuration, and its sources.
#[derive(Debug)]
pub(crate) struct DaemonSettings {
    /// The active configuration.
    pub(crate) config: ArcSwap<Config>,
    /// The file it came from.
    pub(crate) path: PathBuf,
    /// The text of the file in effect: changes of the command line are laid over it, not over later edits.
    pub(crate) file_text: Mutex<String>,
    /// The layer of the membership, where this host has one.
    pub(crate) layer: Option<MembershipLayer>,
    /// Serialises writes to the CLI layer's file.
    pub(crate) layer_lock: tokio::sync::Mutex<()>,
    /// The active CLI layer, while a failing disk has an older one.
    pub(crate) unsaved_layer: Mutex<Option<CliLayer>>,
    pub(crate) reloads: ReloadCounters,
}

impl DaemonSettings {
    /// The cluster id.
    #[must_use]
    pub(crate) fn cluster(&self) -> [u8; 32] {
        overlay_routing::gossip::cluster_id(&self.config.load().overlay.cluster)
    }
}
