//! Describes for the exposure report who may use each rule of a site, from the keys that restrict access to it.
//! Sites and Kubernetes' Gateways share this.

use overlay_control::api::{EntryPoint, EntryPointKind, Openness};
use overlay_control::first_names;
use overlay_routes::admission::ListEntries;
pub use overlay_routes::admission::NameScope;
use overlay_routes::matching::describe;
use overlay_routes::site::SiteSettings;
use overlay_routes::values::Range;
use overlay_routes::{Rule, Site};

/// The description of the clients that reach a proxy at its own address.
const OVERLAY_CLIENTS: &str = "net:default and permitted devices";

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
    let mut admitted = Vec::new();
    let mut excepted = String::new();
    entry_point.openness = Openness::Anybody;

    if scope == NameScope::Inner && !settings.is_hidden() && !rule.lists_clients() {
        entry_point.decided_by.push("an inner name".to_owned());
        admitted.push(OVERLAY_CLIENTS.to_owned());
        entry_point.openness = Openness::Restricted;
    }
    for list in settings.client_lists().chain(rule.client_lists()) {
        let key = format!("`{}`", list.key);
        if !entry_point.decided_by.contains(&key) {
            entry_point.decided_by.push(key);
        }
        let clients = match list.entries {
            ListEntries::Addresses(addresses) => ranges(addresses),
            ListEntries::Visitors(visitors) => first_names(visitors.iter().map(ToString::to_string)),
            ListEntries::Overlay => OVERLAY_CLIENTS.to_owned(),
        };

        if list.excludes {
            excepted = format!(" except {clients}");
            continue;
        }
        admitted.push(clients);
        if !list.ranges().iter().any(|range| range.is_default_route()) {
            entry_point.openness = Openness::Restricted;
        }
    }
    entry_point.who = if admitted.is_empty() { "anybody".to_owned() } else { admitted.join(" within ") } + &excepted;
}

/// Adds the proxies in front to a rule's entry point. They name the client themselves, and so pass every list of addresses.
pub fn add_forwarders(entry_point: &mut EntryPoint, site: &Site, rule: &Rule, forwarders: &[Range]) {
    if forwarders.is_empty() || entry_point.openness == Openness::Nobody || !trusts_addresses(site, rule) {
        return;
    }

    entry_point.decided_by.push("the proxy's `trusted` or `proxy_protocol`".to_owned());
    entry_point.who += &format!("; {} may claim any address", ranges(forwarders));
    if covers_all_addresses(forwarders) {
        let needs_login = site.settings.client_ca.is_some() || rule.authenticates() && rule.skip_login.is_empty();
        entry_point.openness = if needs_login { Openness::Authenticated } else { Openness::Anybody };
    }
}

/// Whether a client outside gains anything at a rule by claiming another address.
#[must_use]
pub fn trusts_addresses(site: &Site, rule: &Rule) -> bool {
    let lists: Vec<_> = site.settings.client_lists().chain(rule.client_lists()).collect();
    let skips_login = rule.authenticates() && !rule.skip_login.is_empty();
    (skips_login || !lists.is_empty()) && lists.iter().all(|list| !list.ranges().is_empty())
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
