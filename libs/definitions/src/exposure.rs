//! Describes for the exposure report who may use each rule of a site, from the keys that restrict access to it.
//! Sites and Kubernetes' Gateways share this.

use overlay_control::api::{EntryPoint, EntryPointKind, Openness};
use overlay_control::first_names;
use overlay_routes::matching::describe;
use overlay_routes::site::SiteSettings;
use overlay_routes::values::Range;
use overlay_routes::{Rule, Site};
use overlay_wire::service::visitor::VisitorEntry;

/// The description of the clients that reach a proxy at its own address.
const OVERLAY_CLIENTS: &str = "net:default and permitted devices";

/// Where a site's name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameScope {
    /// In the overlay's domain. Outside clients get only the rules that list them.
    Inner,
    /// Anywhere else.
    Outer,
}

/// One entry point for each rule of a site, in their order. It has no hosts, and its destinations are as the rule names them.
#[must_use]
pub fn site_entry_points(name: &str, site: &Site, scope: NameScope) -> Vec<EntryPoint> {
    let entry_point = |rule: &Rule| {
        let mut entry_point =
            EntryPoint { kind: EntryPointKind::Site, name: rule_name(name, rule), ..EntryPoint::default() };
        entry_point.leads_to = rule.to.0.iter().map(|(target, _)| target.to_string()).collect();

        match &rule.respond {
            Some(response) if response.is_refusal() => {
                entry_point.leads_to.push(format!("status {}", response.status.as_u16()));
                entry_point.decided_by.push("`respond`".to_owned());
                return EntryPoint { openness: Openness::Nobody, who: "nobody".to_owned(), ..entry_point };
            }
            Some(_) => entry_point.leads_to.push("a fixed response".to_owned()),
            None => entry_point.leads_to.extend(rule.redirect.as_ref().map(|_| "a redirect".to_owned())),
        }

        add_address_restrictions(&mut entry_point, &site.settings, rule, scope);
        add_login_requirements(&mut entry_point, &site.settings, rule);
        entry_point
    };
    site.rules.iter().map(entry_point).collect()
}

/// The host name with the rule's path, and any other conditions.
fn rule_name(site: &str, rule: &Rule) -> String {
    let has_only_prefix = rule.exact.is_none()
        && rule.regex.is_none()
        && rule.method.is_empty()
        && rule.header.is_empty()
        && rule.query.is_empty();
    if has_only_prefix { format!("{site}{}", rule.prefix()) } else { format!("{site} ({})", describe(rule)) }
}

fn add_address_restrictions(entry_point: &mut EntryPoint, settings: &SiteSettings, rule: &Rule, scope: NameScope) {
    let visitors = first_names(settings.visitors.iter().map(ToString::to_string));
    let lists_everybody = settings
        .visitors
        .iter()
        .any(|visitor| matches!(visitor, VisitorEntry::Range(range) if range.is_default_route()));

    (entry_point.openness, entry_point.who) = if settings.private {
        entry_point.decided_by.push("`private`".to_owned());
        (Openness::Restricted, OVERLAY_CLIENTS.to_owned())
    } else if !visitors.is_empty() {
        entry_point.decided_by.push("`visitors`".to_owned());
        (if lists_everybody { Openness::Anybody } else { Openness::Restricted }, visitors)
    } else if scope == NameScope::Inner && rule.sources.is_empty() {
        entry_point.decided_by.push("an inner name".to_owned());
        (Openness::Restricted, OVERLAY_CLIENTS.to_owned())
    } else {
        (Openness::Anybody, "anybody".to_owned())
    };

    if !rule.sources.is_empty() {
        entry_point.decided_by.push("`sources`".to_owned());
        let sources = ranges(&rule.sources);
        entry_point.who = if !settings.is_hidden() { sources } else { format!("{} within {sources}", entry_point.who) };
        if !covers_all_addresses(&rule.sources) {
            entry_point.openness = Openness::Restricted;
        }
    }
    if !rule.deny_sources.is_empty() {
        entry_point.decided_by.push("`deny_sources`".to_owned());
        entry_point.who += &format!(" except {}", ranges(&rule.deny_sources));
    }
}

fn add_login_requirements(entry_point: &mut EntryPoint, settings: &SiteSettings, rule: &Rule) {
    let logins = [
        ("client_ca", "a certificate", settings.client_ca.is_some()),
        ("basic_auth", "a password", !rule.basic_auth.is_empty()),
        ("jwt", "a token", rule.jwt.is_some()),
        ("forward_auth", "a login", rule.forward_auth.is_some()),
    ];
    let mut requirements = Vec::new();
    for (key, requirement, _) in logins.into_iter().filter(|(_, _, is_set)| *is_set) {
        entry_point.decided_by.push(format!("`{key}`"));
        requirements.push(requirement);
    }
    if requirements.is_empty() {
        return;
    }

    entry_point.who += &format!(" with {}", requirements.join(" and "));
    if rule.authenticates() && !rule.skip_login.is_empty() {
        entry_point.decided_by.push("`skip_login`".to_owned());
        entry_point.who += &format!("; {} without a login", ranges(&rule.skip_login));
    }
    if settings.client_ca.is_some() || !covers_all_addresses(&rule.skip_login) {
        entry_point.openness = entry_point.openness.max(Openness::Authenticated);
    }
}

fn ranges(ranges: &[Range]) -> String {
    first_names(ranges.iter().map(|range| range.0.to_string()))
}

fn covers_all_addresses(ranges: &[Range]) -> bool {
    ranges.iter().any(|range| range.0.is_default_route())
}
