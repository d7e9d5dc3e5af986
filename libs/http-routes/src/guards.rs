//! Compares the *guards* of two versions of a site: protections such as logins, address lists, rate limits and TLS.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::IpAddr;

use http::Request;
use overlay_wire::service::visitor::{self, VisitorEntry};

use crate::closed::{is_refusing, items};
use crate::matching::describe;
use crate::site::{CertificateSource, PlainHttp, SiteSettings};
use crate::values::{Range, RuleTarget};
use crate::{Rule, Site};

/// A protection that a change removes or loosens.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct LostGuard {
    /// Its key.
    pub key: &'static str,
    /// The conditions of its rule; `None` for a key of the whole name.
    pub rule: Option<String>,
}

impl fmt::Display for LostGuard {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.rule {
            Some(rule) => write!(out, "`{}` ({rule})", self.key),
            None if self.key == "http" => out.write_str("the redirect to HTTPS"),
            None => write!(out, "`{}`", self.key),
        }
    }
}

/// Lists the protections that are removed or loosened when one site takes the place of another.
#[must_use]
pub fn lost(before: &Site, after: &Site) -> BTreeSet<LostGuard> {
    let [old, new] = [&before.settings, &after.settings];
    let allows_plain = |settings: &SiteSettings| {
        settings.http == PlainHttp::Serve || settings.certificate == Some(CertificateSource::None)
    };
    let of_name = [
        ("private", has_lost_privacy(before, after)),
        ("visitors", is_wider(&old.visitors, &new.visitors)),
        ("client_ca", old.client_ca.is_some() && new.client_ca.is_none()),
        ("min_tls", new.min_tls.unwrap_or_default() < old.min_tls.unwrap_or_default()),
        ("rate_limit", !old.rate_limit.is_empty() && new.rate_limit.is_empty()),
        ("http", allows_plain(new) && !allows_plain(old)),
    ];
    let of_name = of_name.into_iter().filter(|(_, is_lost)| *is_lost);
    let mut lost: BTreeSet<LostGuard> = of_name.map(|(key, _)| LostGuard { key, rule: None }).collect();

    let mut compare = |old: &Rule, new: &Rule, narrower: &Rule| {
        lost.extend(lost_keys(old, new).map(|key| LostGuard { key, rule: Some(describe(narrower)) }));
    };
    for (old, new) in counterparts(before, after) {
        compare(old, new, old);
    }
    for (new, old) in counterparts(after, before) {
        compare(old, new, new);
    }
    lost
}

/// The positions of a site's rules that lead some request to a server which its predecessor kept from that server.
#[must_use]
pub fn opened_rules(before: &Site, after: &Site) -> BTreeSet<usize> {
    let [old_ca, new_ca] = [before, after].map(|site| site.settings.client_ca.as_ref());
    let is_site_opened = has_lost_privacy(before, after)
        || is_wider(&before.settings.visitors, &after.settings.visitors)
        || old_ca.is_some() && old_ca != new_ca;

    let kept: Vec<(&Rule, &Rule)> = counterparts(after, before).map(|(new, old)| (old, new)).collect();
    let moved: Vec<(&Rule, &Rule)> = counterparts(before, after).collect();
    let is_opened = |rule: &Rule| {
        let is_own = |(_, new): &&(&Rule, &Rule)| std::ptr::eq(*new, rule);
        let is_new = !kept.iter().any(|pair| is_own(&pair));
        is_site_opened || is_new || kept.iter().chain(&moved).filter(is_own).any(|(old, new)| admits_more(old, new))
    };

    let serving = after.rules.iter().enumerate().filter(|(_, rule)| !rule.to.0.is_empty());
    serving.filter(|(_, rule)| is_opened(rule)).map(|(at, _)| at).collect()
}

/// Whether a rule takes a client, or leads to a server or a path, that another does not.
fn admits_more(old: &Rule, new: &Rule) -> bool {
    let anybody = IpAddr::from([0; 16]);
    let has_new_target = new.targets().any(|target| {
        let is_login = new.forward_auth.as_ref().is_some_and(|login| login.to == *target);
        !is_login && !old.targets().any(|known| known == target)
    });
    let needs_less = Rule { skip_login: Vec::new(), ..new.clone() };
    let needed = Rule { skip_login: Vec::new(), ..old.clone() };

    has_new_target
        || old.to_table().get("rewrite") != new.to_table().get("rewrite")
        || asks_more(&needs_less, &needed, anybody)
        || lost_keys(old, new).any(|key| !["rate_limit", "tls", "tls.verify"].contains(&key))
}

fn has_lost_privacy(before: &Site, after: &Site) -> bool {
    before.settings.private && !after.settings.private
}

/// Whether a list of visitors has a client that its predecessor lacks. An empty one has everybody.
fn is_wider(before: &[VisitorEntry], after: &[VisitorEntry]) -> bool {
    let [old_list, new_list] = [before, after].map(|list| BTreeSet::from_iter(list.iter().cloned()));
    !old_list.is_empty() && (new_list.is_empty() || !visitor::includes(&old_list, &new_list))
}

/// Whether a site keeps any client from any of its paths.
#[must_use]
pub fn has_any(site: &Site) -> bool {
    let is_guarded =
        |rule: &Rule| rule.authenticates() || rule.client_lists().next().is_some() || rule.responds_with_error();
    site.settings.is_hidden() || site.settings.client_ca.is_some() || site.rules.iter().any(is_guarded)
}

/// Whether a client that has passed the login of one rule could fail that of its successor.
#[must_use]
pub fn asks_more(old: &Rule, new: &Rule, client: IpAddr) -> bool {
    if !new.authenticates_client(client) || !old.authenticates_client(client) {
        return new.authenticates_client(client);
    }

    let old = old.to_table();
    let new = new.to_table();
    let has_lost_user =
        |users| old.get("basic_auth").is_none_or(|old| items(old).iter().any(|user| !items(users).contains(user)));
    new.get("basic_auth").is_some_and(has_lost_user)
        || ["jwt", "forward_auth"].iter().any(|key| new.get(*key).is_some_and(|login| old.get(*key) != Some(login)))
}

/// Finds the rule with the same conditions in another site.
#[must_use]
pub fn equivalent_rule(rule: &Rule, other: &Site) -> Option<usize> {
    let own = conditions(rule);
    other.rules.iter().position(|rule| conditions(rule) == own)
}

fn conditions(rule: &Rule) -> String {
    format!("{} {:?} {:?}", describe(rule), rule.header, rule.query)
}

/// Each rule of a site, with the rule of another site that takes its requests.
fn counterparts<'a>(site: &'a Site, other: &'a Site) -> impl Iterator<Item = (&'a Rule, &'a Rule)> {
    let alike: BTreeMap<String, &Rule> = other.rules.iter().rev().map(|rule| (conditions(rule), rule)).collect();
    let wider = |rule: &Rule| {
        let path = rule.exact.as_ref().or(rule.path.as_ref()).map_or("/", |path| &path.0);
        let method = rule.method.first().map(|method| method.0.clone()).unwrap_or_default();
        let (head, ()) = Request::builder().method(method).uri(path).body(()).ok()?.into_parts();
        other.rules.get(other.find(&head).ok()?)
    };
    site.rules
        .iter()
        .filter_map(move |rule| Some((rule, alike.get(&conditions(rule)).copied().or_else(|| wider(rule))?)))
}

fn lost_keys(old: &Rule, new: &Rule) -> impl Iterator<Item = &'static str> {
    let admits_more = !old.sources.is_empty() && (new.sources.is_empty() || !ranges_cover(&old.sources, &new.sources));

    // The way to another server, such as the pages of a login, takes nothing from that to the old one.
    let is_comparable = old.to.0.iter().any(|(one, _)| new.to.0.iter().any(|(other, _)| is_same_server(one, other)));
    let was = BackendEncryption::of(old).filter(|_| is_comparable).unwrap_or(BackendEncryption::None);
    let is = BackendEncryption::of(new).unwrap_or(was);

    let keys = [
        ("visitors", is_wider(&old.visitors, &new.visitors)),
        ("sources", admits_more),
        ("deny_sources", !ranges_cover(&new.deny_sources, &old.deny_sources)),
        ("basic_auth", !old.basic_auth.is_empty() && new.basic_auth.is_empty()),
        ("jwt", old.jwt.is_some() && new.jwt.is_none()),
        ("forward_auth", old.forward_auth.is_some() && new.forward_auth.is_none()),
        ("skip_login", old.authenticates() && new.authenticates() && !ranges_cover(&old.skip_login, &new.skip_login)),
        ("rate_limit", !old.rate_limit.is_empty() && new.rate_limit.is_empty()),
        ("tls", was > BackendEncryption::None && is == BackendEncryption::None),
        ("tls.verify", was == BackendEncryption::Verified && is == BackendEncryption::Unverified),
        ("respond", old.responds_with_error() && !new.to.0.is_empty()),
    ];
    // A rule that lets nobody through needs no guard.
    let is_closed = is_refusing(new) || new.responds_with_error();
    keys.into_iter().filter(move |(_, is_lost)| *is_lost && !is_closed).map(|(key, _)| key)
}

fn is_same_server(one: &RuleTarget, other: &RuleTarget) -> bool {
    match (one.url(), other.url()) {
        (Some(one), Some(other)) => one.host == other.host,
        _ => one.service == other.service,
    }
}

/// The protection of requests on their way from the proxy.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum BackendEncryption {
    None,
    Unverified,
    Verified,
}

impl BackendEncryption {
    /// The weakest among a rule's targets, if it has any.
    fn of(rule: &Rule) -> Option<Self> {
        let with_tls = if rule.tls.as_ref().is_none_or(|tls| tls.verify) { Self::Verified } else { Self::Unverified };
        let have_tls = rule.to.0.iter().map(|(to, _)| to.url().map_or(rule.tls.is_some(), |url| url.is_secure));
        have_tls.map(|has_tls| if has_tls { with_tls } else { Self::None }).min()
    }
}

fn ranges_cover(wide: &[Range], narrow: &[Range]) -> bool {
    narrow.iter().all(|inner| wide.iter().any(|outer| outer.0.covers(&inner.0)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_removed_and_loosened_protections_are_named() {
        let sources = r#","sources":"10.0.0.0/16""#;
        let admin = r#","rule":[{"path":"/admin","deny_sources":"10.0.0.1"}]"#;
        let login = r#","forward_auth":{"to":"auth","path":"/"}"#;
        let exception = format!(r#"{sources},"rule":[{{"path":"/open","sources":false}}]"#);
        for (before, after, args) in [
            (sources, "", "`sources` (any path)"),
            (sources, r#","sources":"10.0.0.0/8""#, "`sources` (any path)"),
            (sources, r#","sources":"10.0.1.0/24""#, ""),
            (sources, &exception, "`sources` (path /open)"),
            (&exception, &exception, ""),
            (admin, "", "`deny_sources` (path /admin)"),
            ("", admin, ""),
            (r#","to":"https://nas""#, r#","to":"http://nas""#, "`tls` (any path)"),
            (r#","to":"https://nas""#, r#","to":"https://nas","tls":{"verify":false}"#, "`tls.verify` (any path)"),
            (r#","to":"https://nas""#, r#","to":"https://nas","rule":[{"path":"/oauth2","to":"b"}]"#, ""),
            (r#","to":"https://nas""#, "", ""),
            (r#","private":true"#, "", "`private`"),
            (r#","rule":[{"path":"/admin","visitors":"devices"}]"#, "", "`visitors` (path /admin)"),
            (r#","visitors":"devices""#, "", "`visitors`"),
            (r#","visitors":"devices""#, r#","visitors":"device:a""#, ""),
            (r#","visitors":"device:a""#, r#","visitors":["device:a","net:b"]"#, "`visitors`"),
            (login, &format!(r#"{login},"skip_login":"10.0.0.0/8""#), "`skip_login` (any path)"),
            (r#","min_tls":1.3"#, r#","min_tls":"1.2""#, "`min_tls`"),
            (r#","rule":[{"path":"/admin","respond":404}]"#, "", "`respond` (path /admin)"),
            (r#","tls":{"name":"a"}"#, r#","tls":{"verify":false}"#, "`tls.verify` (any path)"),
            ("", r#","http":"serve""#, "the redirect to HTTPS"),
        ] {
            let site = |keys: &str| Site::parse("a.test", &format!(r#"{{"to":"a"{keys}}}"#)).unwrap();
            let lost = lost(&site(before), &site(after));
            assert_eq!(String::from_iter(lost.iter().map(ToString::to_string)), args, "{before} to {after}");
        }
    }
}
