//! Puts answers into a form that the client's release can read.
//!
//! A client skips the fields that it does not know, but fails on an unknown variant, or on a text in a grammar that has grown. So
//! whatever adds one of those to an answer converts it here.

use overlay_control::api::{MeshRules, Response};
use overlay_wire::policy::{PolicySet, Selector, project};

use super::keys::without_keys_of_0_5;

/// Converts an answer for a client of a release. Those before 0.5.0 name none, so they all get the same.
pub fn adapt(response: &mut Response, release: Option<&str>) {
    if release.is_none_or(|release| release.starts_with("0.5.")) {
        match response {
            Response::Policy(view) => downgrade_published_closed(&mut view.policy),
            Response::PolicyTexts(texts) => downgrade_published_closed(&mut texts.local),
            _ => {}
        }
    }
    if release.is_some() {
        return;
    }

    match response {
        Response::Policy(view) => downgrade_selectors(&mut view.policy),
        Response::PolicyTexts(texts) => downgrade_selectors(&mut texts.local),
        Response::Site(site) => downgrade_site_text(&mut site.text),
        Response::ProxyTables(Some(tables)) => {
            tables.sites.iter_mut().flatten().for_each(|site| downgrade_site_text(&mut site.text));
        }
        Response::MeshTables(tables) => {
            for service in &mut tables.services {
                if let MeshRules::Site(site) = &mut service.rules {
                    downgrade_site_text(&mut site.text);
                }
            }
        }
        _ => {}
    }
}

/// Writes `device:NAME` as `host:device.NAME`, which 0.3.0 can parse, and likewise a domain or a project.
/// The rule keeps its number, and matches nothing if it is applied.
fn downgrade_selectors(policy: &mut PolicySet) {
    for selector in policy.rules.iter_mut().flat_map(|rule| [&mut rule.from, &mut rule.to]) {
        if matches!(selector, Selector::Device(_) | Selector::Domain(_)) || project::named_by(selector).is_some() {
            let name = selector.to_string().replace([':', '/'], ".").replace('*', "_");
            *selector = Selector::Host(format!("{name:.63}"));
        }
    }
}

/// Writes `published closed` as a rule about `host:published.closed`, in the same way.
fn downgrade_published_closed(policy: &mut PolicySet) {
    for rule in policy.rules.iter_mut().filter(|rule| rule.closes_published()) {
        rule.to = Selector::Host("published.closed".to_owned());
    }
}

fn downgrade_site_text(text: &mut String) {
    if let Some(reduced) = without_keys_of_0_5(text) {
        *text = reduced;
    }
}
