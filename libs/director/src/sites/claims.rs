//! The names that containers claim with a label, and who holds each.
//!
//! A claim counts only under a delegation that names its host, and never against a defined site. Of two services the current holder
//! stays. Nothing that a claimant says decides that: hosts go by what they have seen, and where that differs, by the first proxy.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::ProxyRun;
use overlay_routes::names::{Names, is_host_name};
use overlay_routes::site::ALL_HOSTS;
use overlay_services::Catalogue;
use overlay_services::catalogue::Member;
use overlay_wire::service::{HOSTS_META, HTTP2_META};
use serde::{Deserialize, Serialize};

use super::Surroundings;
use super::definitions::{Definitions, Outline};
use super::proxies::Proxy;

/// How long a name stays with its holder after the last claim, so that a restart does not lose it.
const GRACE_MS: u64 = 30_000;
/// How long a proxy waits for another to vouch for a holder, before it vouches for its own choice.
const WITNESS_WAIT_MS: u64 = 30_000;
/// The most claimed names.
const MAX_CLAIMED: usize = 8192;
/// The most names of one instance, and the most refusals that are explained.
const MAX_NAMES: usize = 32;
const MAX_REFUSED: usize = 1024;

/// The holders of claimed names.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holders(BTreeMap<String, Holder>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Holder {
    service: String,
    speaks_http2: bool,
    /// Whether some host saw it have the name alone, or a proxy has vouched for it. Otherwise it is only the first in the alphabet.
    is_witnessed: bool,
    is_contested: bool,
    /// When its last claim ended.
    gone_ms: Option<u64>,
    /// When this host's proxy stops waiting for a witness.
    #[serde(skip)]
    vouch_at_ms: Option<u64>,
}

/// A name with its holder.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) service: String,
    pub(super) speaks_http2: bool,
    pub(super) delegation: String,
}

/// A claim that does not count.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) name: String,
    pub(super) service: String,
    pub(super) host: String,
    pub(super) why: String,
    pub(super) next: String,
}

#[derive(Debug, Default)]
pub(super) struct Claims {
    pub(super) held: BTreeMap<String, Claim>,
    /// The claims whose instances are not healthy yet.
    pub(super) starting: BTreeMap<String, Claim>,
    pub(super) refused: Vec<Refusal>,
}

/// Whether any instance claims a name.
#[must_use]
pub fn has_claims(catalogue: &Catalogue) -> bool {
    catalogue.services.values().flat_map(|service| &service.members).any(|it| it.instance.meta.contains_key(HOSTS_META))
}

/// The names that an instance claims.
pub(super) fn names_of(member: &Member) -> impl Iterator<Item = &str> {
    member.instance.meta.get(HOSTS_META).into_iter().flat_map(|names| names.split(',')).take(MAX_NAMES + 1)
}

/// Whether a list of hosts allows one.
pub(super) fn is_listed(hosts: &[String], host: &str, withheld: &BTreeSet<String>) -> bool {
    hosts.iter().any(|listed| listed == host && !withheld.contains(host) || listed == ALL_HOSTS)
}

impl Holders {
    pub(super) fn assign_names(
        &mut self,
        definitions: &Definitions,
        proxies: &[Proxy],
        here: &Surroundings<'_>,
    ) -> Claims {
        let (delegated, mut defined, mut claims) = (definitions.delegated(), Names::default(), Claims::default());
        definitions.sites.keys().for_each(|name| defined.insert(name, name));
        // A defined wildcard beats the claims below it, unless their delegation is at least as narrow.
        let rival_site =
            |name: &str, pattern: &str| defined.find(name).filter(|site| **site == name || site.len() > pattern.len());
        let mut valid: BTreeMap<&str, BTreeMap<&str, Vec<&Member>>> = BTreeMap::new();
        let members = here.catalogue.services.values().flat_map(|service| &service.members);
        for (member, (at, name)) in members.flat_map(|member| names_of(member).enumerate().map(move |it| (member, it)))
        {
            let (service, host) = (member.instance.service.as_str(), &*member.node);
            let allow = |pattern: &str, hosts: &[String]| {
                format!(
                    "if it may have the name: `overlayctl site allow '{pattern}' --hosts {}`",
                    [hosts, &[host.to_owned()]].concat().join(",")
                )
            };
            let is_defined =
                |site: &String| (format!("the site {site} is defined"), "remove the label, or that site".to_owned());
            let (why, next) = match delegated.find(name) {
                _ if at == MAX_NAMES => {
                    (format!("an instance can claim {MAX_NAMES} names"), "define a wildcard site".to_owned())
                }
                _ if !is_host_name(name) => {
                    ("it is not a host name in lower case".to_owned(), "correct the label".to_owned())
                }
                // A new delegation would take the name from a wildcard site, and from its guards.
                None => match defined.find(name) {
                    Some(site) if *site == name => is_defined(site),
                    Some(site) => (
                        format!("the site {site} has it, and no delegation does"),
                        "delegate the name with `site allow`, and repeat the guards of that site there".to_owned(),
                    ),
                    None => {
                        ("labels may claim only names that `site allow` has delegated".to_owned(), allow(name, &[]))
                    }
                },
                Some((pattern, Outline { settings, .. })) => match rival_site(name, pattern) {
                    Some(site) => is_defined(site),
                    None if !is_listed(&settings.hosts, host, &BTreeSet::new()) => {
                        (format!("the delegation {pattern} does not name {host}"), allow(pattern, &settings.hosts))
                    }
                    None if !is_listed(&settings.hosts, host, &here.view.withheld) => (
                        format!("{host} has not been granted its name"),
                        format!("if it is the machine that you mean: `overlayctl node grant {host}`"),
                    ),
                    None => {
                        valid.entry(name).or_default().entry(service).or_default().push(member);
                        continue;
                    }
                },
            };
            let refusal = || Refusal { name: name.into(), service: service.into(), host: host.into(), why, next };
            claims.refused.extend((claims.refused.len() < MAX_REFUSED).then(refusal));
        }
        self.0.retain(|name, _| delegated.find(name).is_some_and(|(pattern, _)| rival_site(name, pattern).is_none()));
        if here.has_heard_members {
            self.follow(&valid, proxies, here);
        }
        let claim = |name: &str, service: &str, speaks_http2| {
            let delegation = delegated.find(name)?.0.clone();
            Some((name.to_owned(), Claim { service: service.to_owned(), speaks_http2, delegation }))
        };
        claims.held = self.0.iter().filter_map(|(name, it)| claim(name, &it.service, it.speaks_http2)).collect();
        for (name, services) in &valid {
            let holder = self.0.get(*name).map(|holder| holder.service.as_str());
            for (service, members) in services.iter().filter(|(service, _)| holder != Some(**service)) {
                let (why, next) = match holder {
                    Some(holder) => (
                        format!("the service {holder} has it"),
                        "give one of them another name, or define a site with a rule for each",
                    ),
                    None if self.0.len() >= MAX_CLAIMED => {
                        (format!("labels have claimed {MAX_CLAIMED} names"), "use a wildcard site")
                    }
                    None => {
                        claims.starting.extend(claim(name, service, false));
                        continue;
                    }
                };
                let hosts: BTreeSet<&str> = members.iter().map(|member| &*member.node).collect();
                let (name, service) = (name.to_string(), service.to_string());
                let refusal = |host: &str| Refusal {
                    name: name.clone(),
                    service: service.clone(),
                    host: host.into(),
                    why: why.clone(),
                    next: next.into(),
                };
                claims
                    .refused
                    .extend(hosts.into_iter().map(refusal).take(MAX_REFUSED.saturating_sub(claims.refused.len())));
            }
        }
        claims
    }

    fn follow(
        &mut self,
        valid: &BTreeMap<&str, BTreeMap<&str, Vec<&Member>>>,
        proxies: &[Proxy],
        here: &Surroundings<'_>,
    ) {
        self.0.retain(|name, holder| {
            let services = valid.get(name.as_str());
            let is_claiming = services.is_some_and(|services| services.contains_key(holder.service.as_str()));
            holder.gone_ms = (!is_claiming).then(|| holder.gone_ms.unwrap_or(here.now_ms).min(here.now_ms));
            if !is_claiming {
                holder.vouch_at_ms = None;
            }
            holder.is_contested = services.is_some_and(|services| services.len() > usize::from(is_claiming));
            holder.gone_ms.is_none_or(|gone_ms| here.now_ms < gone_ms + GRACE_MS)
        });
        let hosts = || proxies.iter().flat_map(|proxy| &proxy.hosts).filter(|host| host.run != ProxyRun::Unreachable);
        // An unreachable proxy may know who was first, so nobody vouches in its place.
        let mut members = proxies.iter().flat_map(|proxy| &proxy.hosts).filter(|host| host.id.is_some());
        let are_all_reachable = members.all(|host| host.run != ProxyRun::Unreachable);
        let may_vouch = are_all_reachable && hosts().any(|host| host.id == Some(here.own));

        for (name, services) in valid {
            let known = self.0.get(*name);
            let witnessed = known.filter(|holder| holder.is_witnessed).map(|holder| &holder.service);
            let mut said = hosts().filter_map(|host| match host.id == Some(here.own) {
                true => witnessed,
                false => host.presence.holders.get(*name).filter(|service| services.contains_key(service.as_str())),
            });
            let said = said.next().filter(|_| services.len() > 1).or(witnessed);
            // A new name waits for a healthy instance, so that its first answer after 404 is no error.
            let mut healthy = services.iter().filter(|(_, members)| members.iter().any(|member| member.is_usable()));
            let (first, has_rival) = (healthy.next().map(|(service, _)| *service), healthy.next().is_some());
            let service = said.or(known.map(|holder| &holder.service)).map(String::as_str).or(first);
            let Some((service, members)) = service.and_then(|service| services.get_key_value(service)) else {
                continue;
            };
            let speaks_http2 =
                members.iter().all(|it| it.instance.meta.get(HTTP2_META.0).is_some_and(|it| it == HTTP2_META.1));
            let is_contested = services.len() > 1;
            let mut is_witnessed = said.is_some() || known.is_none() && !has_rival || !is_contested;

            // Without a word from a proxy, each other host would keep the holder that it saw first.
            let mut vouch_at_ms = None;
            if may_vouch && !is_witnessed {
                let deadline_ms = known.and_then(|holder| holder.vouch_at_ms).unwrap_or(here.now_ms + WITNESS_WAIT_MS);
                if here.now_ms < deadline_ms {
                    vouch_at_ms = Some(deadline_ms);
                } else {
                    is_witnessed = true;
                }
            }

            if known.is_some() || self.0.len() < MAX_CLAIMED {
                let holder = Holder {
                    service: service.to_string(),
                    speaks_http2,
                    is_witnessed,
                    is_contested,
                    gone_ms: None,
                    vouch_at_ms,
                };
                self.0.insert(name.to_string(), holder);
            }
        }
    }

    /// The contested names whose first holder this host knows.
    pub(super) fn contested(&self) -> BTreeMap<String, String> {
        let known = self.0.iter().filter(|(_, holder)| holder.is_contested && holder.is_witnessed);
        known.map(|(name, holder)| (name.clone(), holder.service.clone())).collect()
    }

    pub(super) fn due_ms(&self) -> Option<u64> {
        let releases = self.0.values().filter_map(|holder| holder.gone_ms).map(|gone_ms| gone_ms + GRACE_MS);
        releases.chain(self.0.values().filter_map(|holder| holder.vouch_at_ms)).min()
    }
}
