//! Wildcards for many names under one registered domain. None stands on a public suffix, below which anybody can get a name.

use std::collections::{BTreeMap, BTreeSet};

/// The fewest names for which a wildcard is written.
const MIN_NAMES: usize = 6;
/// The large clouds have their own services in one domain, and those of their customers in these suffixes below it.
const TENANT_LABELS: [&str; 3] = ["s3", "blob.core", "web.core"];

/// The domain that somebody has registered, if the name is one or lies below one.
pub(super) fn registered(name: &str) -> Option<&str> {
    psl::domain_str(name)
}

/// The patterns that cover some names, each with the number of those that it stands for.
pub(super) fn patterns(names: &BTreeSet<String>) -> Vec<(String, usize)> {
    let mut groups = BTreeMap::<_, Vec<&str>>::new();
    for name in names {
        groups.entry(registered(name).filter(|domain| domain != name)).or_default().push(name);
    }

    let mut patterns = Vec::new();
    for (owner, names) in groups {
        let is_common = |domain: &&str| names.iter().all(|name| parents(name).any(|parent| parent == *domain));
        let has_one_owner =
            |domain: &&str| TENANT_LABELS.iter().all(|label| registered(&format!("tenant.{label}.{domain}")) == owner);
        let common = parents(names[0]).find(is_common).filter(|_| owner.is_some() && names.len() >= MIN_NAMES);
        match common.filter(has_one_owner) {
            Some(domain) => patterns.push((format!("*.{domain}"), names.len())),
            None => patterns.extend(names.iter().map(|name| ((*name).to_owned(), 1))),
        }
    }
    patterns
}

/// The domains above a name, the nearest first.
fn parents(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').map(move |(at, _)| &name[at + 1..])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_is_as_deep_as_possible_and_never_covers_a_public_suffix() {
        let wildcard = |form: &str, count: usize| {
            let patterns = patterns(&(0..count).map(|it| form.replace('N', &format!("n{it}"))).collect());
            patterns.into_iter().find_map(|(pattern, _)| pattern.strip_prefix("*.").map(str::to_owned))
        };
        for (form, expected) in [
            ("N.video.example", "video.example"),
            ("a.N.cdn.shop.co.uk", "cdn.shop.co.uk"),
            ("N.me.github.io", "me.github.io"),
        ] {
            assert_eq!((wildcard(form, 6).as_deref(), wildcard(form, 5)), (Some(expected), None));
        }
        for form in [
            "N.com",
            "N.co.uk",
            "N.github.io",
            "N.s3.amazonaws.com",
            "N.amazonaws.com",
            "N.compute.amazonaws.com",
            "N.in-addr.arpa",
            "N",
        ] {
            assert_eq!(wildcard(form, 20), None, "{form}");
        }
    }
}
