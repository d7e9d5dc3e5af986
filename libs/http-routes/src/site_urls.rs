//! Finds the URLs of a site, for the checks that refuse some of them.

use crate::site::Site;
use crate::values::Target;

/// Lists the targets that are URLs, each with its key. The site's own come first, because its rules inherit them.
#[must_use]
pub fn urls_of(site: &Site) -> Vec<(String, &Target)> {
    let mut found = Vec::new();
    for (index, rule) in site.rules.iter().enumerate().rev() {
        let parent = if site.is_default_rule(index) { String::new() } else { format!("rule {}.", index + 1) };

        let mut targets: Vec<_> = rule.to.0.iter().map(|(target, _)| ("to", target)).collect();
        targets.extend(rule.mirror.iter().map(|mirror| ("mirror.to", &mirror.to)));
        targets.extend(rule.forward_auth.iter().map(|auth| ("forward_auth.to", &auth.to)));
        targets.retain(|(_, target)| target.is_url());
        found.extend(targets.into_iter().map(|(key, target)| (format!("{parent}{key}"), target)));
    }
    found
}
