//! Judges requests by the tables that the proxy gets.

use overlay_routes::Site;
use overlay_routes::admission::{AddressesOnly, ClientRefusal, NameScope, SiteClient, admit};
use overlay_routes::names::HostNameMap;

use super::*;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Answer {
    /// A guard keeps the request from the name's own servers.
    Refused,
    /// Nothing is there to serve it.
    Unserved,
    Passes,
}

/// The sites of a proxy.
pub(super) struct ProxySites(HostNameMap<Site>);

impl ProxySites {
    /// The answer to a request without a password, from outside the overlay.
    pub(super) fn answer(&self, name: &str, path: &str, client: [u8; 4]) -> Answer {
        let Some(site) = self.0.find(name) else { return Answer::Unserved };
        let client = SiteClient::outside(client.into());
        let judge = |rule| admit(site, NameScope::Outer, rule, &client, &AddressesOnly);
        if matches!(judge(None), Err(ClientRefusal::Absent | ClientRefusal::Hidden(_))) {
            return Answer::Refused;
        }

        let (head, ()) = http::Request::builder().uri(path).body(()).unwrap().into_parts();
        match site.find(&head).map(|at| &site.rules[at]) {
            Ok(rule) if judge(Some(rule)).is_err() || rule.authenticates_client(client.peer) => Answer::Refused,
            Ok(rule) if rule.respond.as_ref().is_some_and(|fixed| fixed.is_refusal()) => Answer::Refused,
            Ok(_) => Answer::Passes,
            Err(_) => Answer::Unserved,
        }
    }
}

impl Cluster {
    pub(super) fn proxy_sites(&mut self) -> ProxySites {
        let mut sites = HostNameMap::default();
        for site in self.plan().tables.sites.unwrap() {
            sites.insert(&site.name, Site::parse(&site.name, &site.text).unwrap());
        }
        ProxySites(sites)
    }

    pub(super) fn answer(&mut self, name: &str, path: &str, client: [u8; 4]) -> Answer {
        self.proxy_sites().answer(name, path, client)
    }
}
