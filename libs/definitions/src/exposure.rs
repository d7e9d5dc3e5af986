//! Says who may use each rule of a site, by the keys that guard it. Sites and Kubernetes' Gateways share this.

use overlay_control::api::{ExposedWay, Openness, WayKind};
use overlay_control::first_names;
use overlay_routes::matching::describe;
use overlay_routes::site::Settings;
use overlay_routes::values::Range;
use overlay_routes::{Rule, Site};
use overlay_wire::service::visitor::Visitor;

/// Those who reach a proxy at its own address.
const INSIDERS: &str = "net:default and permitted devices";

/// Where a site's name exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameScope {
    /// In the overlay's domain. Outside clients get only the rules that list them.
    Inner,
    /// Anywhere else.
    Outer,
}

/// One way for each rule of a site, in their order. It has no hosts, and its destinations are as the rule names them.
#[must_use]
pub fn site_ways(name: &str, site: &Site, scope: NameScope) -> Vec<ExposedWay> {
    let way = |rule: &Rule| {
        let mut way = ExposedWay { kind: WayKind::Site, name: rule_name(name, rule), ..ExposedWay::default() };
        way.leads_to = rule.to.0.iter().map(|(target, _)| target.to_string()).collect();

        match &rule.respond {
            Some(response) if response.is_refusal() => {
                way.leads_to.push(format!("status {}", response.status.as_u16()));
                way.decided_by.push("`respond`".to_owned());
                return ExposedWay { openness: Openness::Nobody, who: "nobody".to_owned(), ..way };
            }
            Some(_) => way.leads_to.push("a fixed response".to_owned()),
            None => way.leads_to.extend(rule.redirect.as_ref().map(|_| "a redirect".to_owned())),
        }

        add_addresses(&mut way, &site.settings, rule, scope);
        add_logins(&mut way, &site.settings, rule);
        way
    };
    site.rules.iter().map(way).collect()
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

fn add_addresses(way: &mut ExposedWay, settings: &Settings, rule: &Rule, scope: NameScope) {
    let visitors = first_names(settings.visitors.iter().map(ToString::to_string));
    let lists_everybody =
        settings.visitors.iter().any(|visitor| matches!(visitor, Visitor::Range(range) if range.is_default_route()));

    (way.openness, way.who) = if settings.private {
        way.decided_by.push("`private`".to_owned());
        (Openness::Restricted, INSIDERS.to_owned())
    } else if !visitors.is_empty() {
        way.decided_by.push("`visitors`".to_owned());
        (if lists_everybody { Openness::Anybody } else { Openness::Restricted }, visitors)
    } else if scope == NameScope::Inner && rule.sources.is_empty() {
        way.decided_by.push("an inner name".to_owned());
        (Openness::Restricted, INSIDERS.to_owned())
    } else {
        (Openness::Anybody, "anybody".to_owned())
    };

    if !rule.sources.is_empty() {
        way.decided_by.push("`sources`".to_owned());
        let sources = ranges(&rule.sources);
        way.who = if !settings.is_hidden() { sources } else { format!("{} within {sources}", way.who) };
        if !has_everybody(&rule.sources) {
            way.openness = Openness::Restricted;
        }
    }
    if !rule.deny_sources.is_empty() {
        way.decided_by.push("`deny_sources`".to_owned());
        way.who += &format!(" except {}", ranges(&rule.deny_sources));
    }
}

fn add_logins(way: &mut ExposedWay, settings: &Settings, rule: &Rule) {
    let logins = [
        ("client_ca", "a certificate", settings.client_ca.is_some()),
        ("basic_auth", "a password", !rule.basic_auth.is_empty()),
        ("jwt", "a token", rule.jwt.is_some()),
        ("forward_auth", "a login", rule.forward_auth.is_some()),
    ];
    let mut demands = Vec::new();
    for (key, demand, _) in logins.into_iter().filter(|(_, _, is_set)| *is_set) {
        way.decided_by.push(format!("`{key}`"));
        demands.push(demand);
    }
    if demands.is_empty() {
        return;
    }

    way.who += &format!(" with {}", demands.join(" and "));
    if rule.authenticates() && !rule.skip_login.is_empty() {
        way.decided_by.push("`skip_login`".to_owned());
        way.who += &format!("; {} without a login", ranges(&rule.skip_login));
    }
    if settings.client_ca.is_some() || !has_everybody(&rule.skip_login) {
        way.openness = way.openness.max(Openness::Authenticated);
    }
}

fn ranges(ranges: &[Range]) -> String {
    first_names(ranges.iter().map(|range| range.0.to_string()))
}

fn has_everybody(ranges: &[Range]) -> bool {
    ranges.iter().any(|range| range.0.is_default_route())
}
