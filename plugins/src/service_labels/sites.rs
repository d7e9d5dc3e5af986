//! Turns the site labels of a container's services into metadata.
//!
//! The services of one container are judged together. One often guards a path that another would serve without that guard.

use std::collections::BTreeMap;

use overlay_wire::service::Registration;
use overlay_wire::service::claim::{FOREIGN_GUARDS_META, FOREIGN_LIMITS_META, SiteClaim, is_within};

use super::{DOUBT_KEY, DeclaredServices, bad, key_of};

/// A service whose labels are valid.
pub(super) struct ValidService {
    pub(super) number: Option<u16>,
    pub(super) instance: Registration,
    pub(super) site: SiteFields,
}

pub(super) struct SiteFields {
    claim: SiteClaim,
    /// Whether it is open on purpose.
    is_unguarded: bool,
}

impl SiteFields {
    /// The daemon judges the names, and says in `status` why it refuses one. The instance still serves its service then.
    pub(super) fn parse(fields: &BTreeMap<&str, &str>) -> Result<Self, String> {
        let mut claim = SiteClaim::default();
        for &field in ["host"].iter().chain(SiteClaim::WORDS) {
            let Some(value) = fields.get(field) else { continue };
            claim.set(field, value).map_err(|error| bad(fields, field, &error.to_string()))?;
            if claim.names.is_empty() {
                return Err(bad(fields, field, "it needs the label `host` beside it"));
            }
        }

        let is_unguarded = fields.get("unguarded").map_or(Ok(false), |value| value.parse());
        Ok(Self {
            claim,
            is_unguarded: is_unguarded.map_err(|_| bad(fields, "unguarded", "it must be true or false"))?,
        })
    }
}

/// Adds the services with their claims. `refused` has the fields of the container's invalid ones, and `notes` its other keys.
pub(super) fn declare(
    services: &[ValidService],
    refused: &[BTreeMap<&str, &str>],
    notes: &BTreeMap<&str, &str>,
    declared: &mut DeclaredServices,
) {
    for service in services {
        let mut instance = service.instance.clone();
        let claim = with_siblings(service, services);

        if !claim.names.is_empty() {
            let needs_refused = refused.iter().any(|fields| may_guard(fields, &claim));
            let doubt = needs_refused.then_some("the refused labels may be meant to guard it");
            match notes.get(DOUBT_KEY).copied().or(doubt) {
                Some(why) => declared.refused.push(format!("{} is left out: {why}", key_of(service.number, "host"))),
                None => instance.meta.extend([claim.emit()]),
            }
        }

        // The other proxy's guard may be that of another service of the container.
        let has_settings = |service: &ValidService| !service.site.claim.options.settings.is_empty();
        let shares_name = |other: &&ValidService| other.site.claim.names.iter().any(|name| claim.names.contains(name));
        if !service.site.is_unguarded
            && (has_settings(service) || !services.iter().filter(shares_name).any(has_settings))
        {
            for key in [FOREIGN_GUARDS_META, FOREIGN_LIMITS_META] {
                instance.meta.extend(notes.get(key).map(|names| (key.to_owned(), (*names).to_owned())));
            }
        }

        match instance.complete() {
            Ok(instance) => declared.instances.push(instance),
            Err(error) => declared.refused.push(key_of(service.number, &error.to_string())),
        }
    }
}

/// The services of a container share their names, and keep out of each other's paths even while only one is known.
fn with_siblings(service: &ValidService, all: &[ValidService]) -> SiteClaim {
    let own = &service.site.claim;

    let mut claim = own.clone();
    for sibling in all.iter().filter(|other| other.number != service.number) {
        let other = &sibling.site.claim;
        let is_common = |name: &String| other.names.contains(name);
        if own.is_plain() && other.is_plain() || !own.names.iter().any(is_common) {
            continue;
        }

        claim.options.share.insert(sibling.instance.service.clone());
        if other.path != own.path && is_within(&other.path, &own.path) && own.names.iter().all(is_common) {
            claim.options.except.insert(other.path.clone());
        }
    }
    claim
}

/// Whether the fields of a refused service could be about the sites of a claim.
fn may_guard(fields: &BTreeMap<&str, &str>, claim: &SiteClaim) -> bool {
    if !fields.keys().any(|field| SiteClaim::WORDS.contains(field)) {
        return false;
    }

    let Some(hosts) = fields.get("host") else {
        return true;
    };
    let mut refused = SiteClaim::default();
    refused.set("host", hosts).is_err() || refused.names.iter().any(|name| claim.names.contains(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::container_labels::remove_image_labels;
    use crate::implied_service::ServiceDefaults;
    use crate::service_labels::{PREFIX, read, select};

    /// `@` stands for the prefix.
    fn labels(text: &str) -> BTreeMap<String, String> {
        let pairs = text.split(';').map(|pair| pair.split_once('=').unwrap());
        pairs.map(|(key, value)| (key.replace('@', PREFIX), value.to_owned())).collect()
    }

    /// The metadata of a container that claims a.test and has more labels, and whether anything is refused.
    fn declared(more: &str) -> (Vec<String>, bool) {
        let mut all = labels(&format!("@name=web;@host=a.test;{more}"));
        remove_image_labels(&mut all, &labels("@settings=of-image"));
        let mut selected = select(&all);
        ServiceDefaults::default().complete(&mut selected);

        let found = read(&selected, [10, 42, 1, 4].into(), "c0ffee");
        let meta = found.instances.iter().flat_map(|instance| &instance.meta);
        (meta.map(|(key, value)| format!("{key}: {value}")).collect(), !found.refused.is_empty())
    }

    #[test]
    fn claim_with_more_than_names_has_a_key_of_its_own() {
        assert_eq!(declared("@path=/").0, ["overlay-hosts: a.test"]);
        assert_eq!(
            declared("@path=/a/;@strip=true;@settings=login, lan;@scheme=https;@timeout=5m").0,
            ["overlay-site: host=a.test path=/a settings=lan,login strip=true scheme=https timeout=5m"]
        );
        assert_eq!(
            declared("@2.name=admin;@2.host=a.test;@2.path=/admin;@2.settings=login").0,
            [
                "overlay-site: host=a.test except=/admin/ share=admin",
                "overlay-site: host=a.test path=/admin settings=login share=web"
            ]
        );
    }

    #[test]
    fn mistake_leaves_no_claim() {
        for error in [
            "@setings=login",
            "@settings=",
            "@settings=login@file",
            "@settings=a path=/",
            "@settings=of-image",
            "@path=api",
            "@path=/a/../b",
            "@path=/a%2Fb",
            "@path=//",
            "@scheme=https://nas.lan",
            "@timeout=0s",
            "@strip=yes",
            "@1.settings=login",
            "@2.name=admin;@2.host=A.test;@2.path=/admin;@2.setings=login",
            "@2.host=a.test;@2.path=/no-port",
        ] {
            assert_eq!(declared(error), (Vec::new(), true), "{error}");
        }
        assert_eq!(declared("@2.name=other;@2.host=b.test;@2.path=bad").0, ["overlay-hosts: a.test"]);
        assert_eq!(declared("overlay.label.settings=a;com.example.service.path=/a").0, ["overlay-hosts: a.test"]);
    }

    #[test]
    fn guard_with_a_wrong_prefix_leaves_the_container_without_its_site() {
        for error in [
            "overlay.settings=login",
            "overlayd.service.settings=login",
            "overlay.services.path=/a",
            "ovrelay.service.settings=login",
        ] {
            let (meta, refused) = declared(error);
            assert!(matches!(&meta[..], [only] if only.starts_with(FOREIGN_GUARDS_META)), "{error}: {meta:?}");
            assert!(refused, "{error}");
        }
    }

    #[test]
    fn guards_of_another_proxy_are_reported_unless_the_site_may_be_open() {
        assert_eq!(declared("caddy.import=auth").0[0], "overlay-foreign-guards: import");
        assert_eq!(declared("caddy.import=auth;@unguarded=true").0, ["overlay-hosts: a.test"]);
    }
}
