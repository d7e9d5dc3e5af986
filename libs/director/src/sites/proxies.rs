//! The proxies, each with the state of its hosts. A proxy here is a named definition, which runs as one process on each of its hosts.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::Timestamp;
use overlay_control::api::{CertificateState, ProxyHost, ProxyInfo, ProxyPeer, ProxyRunState, ProxyState};
use overlay_routes::ProxyDefinition;
use overlay_routes::proxy::LOCAL_AUTHORITY;
use overlay_routes::site::{CertificateSource, SiteSettings};
use overlay_wire::HostId;

use super::SiteContext;
use super::definitions::SiteDefinitions;
use super::presence::{MAX_ADDRESSES, ProxyPresence, ProxyPresences};

/// The end of the year 9999, which is the latest date in a certificate (RFC 5280, 4.1.2.5).
const LATEST_EXPIRY_S: u64 = 253_402_300_799;

#[derive(Debug)]
pub(super) struct PlannedProxy {
    pub(super) name: String,
    pub(super) text: String,
    pub(super) definition: ProxyDefinition,
    pub(super) hosts: Vec<PlannedProxyHost>,
}

#[derive(Debug)]
pub(super) struct PlannedProxyHost {
    pub(super) name: String,
    pub(super) id: Option<HostId>,
    pub(super) run: ProxyRunState,
    pub(super) presence: ProxyPresence,
}

/// All proxies. A host that two of them name runs the first.
pub(super) fn assemble(
    definitions: &SiteDefinitions,
    presences: &ProxyPresences,
    own_addresses: &[IpAddr],
    here: &SiteContext<'_>,
) -> Vec<PlannedProxy> {
    let host = |name: &String| {
        let (id, is_reachable, mut presence) = if here.view.withheld.contains(name) {
            (None, false, ProxyPresence::default())
        } else if *name == here.config.node.name {
            (
                Some(here.own),
                true,
                ProxyPresence {
                    state: here.proxy.clone(),
                    addresses: here.endpoint.to_vec(),
                    host_addresses: Some(own_addresses.to_vec()),
                    ..ProxyPresence::default()
                },
            )
        } else {
            let member = here.view.members.iter().find(|member| member.name == *name);
            let presence = member.map(|member| presences.of(member, here)).unwrap_or_default();
            (member.map(|member| member.host), member.is_some_and(|member| member.state.is_reachable()), presence)
        };
        presence.addresses.truncate(MAX_ADDRESSES);
        let run = match (is_reachable, presence.state.is_serving && !presence.addresses.is_empty()) {
            (false, _) => ProxyRunState::Unreachable,
            (true, false) => ProxyRunState::Stopped,
            (true, true) => ProxyRunState::Running,
        };
        PlannedProxyHost { name: name.clone(), id, run, presence }
    };
    let mut taken = BTreeSet::new();
    let proxies = definitions.proxies.iter().map(|(name, parsed)| {
        let hosts = parsed.1.hosts.iter().filter(|name| taken.insert(*name)).map(host).collect();
        PlannedProxy { name: name.clone(), text: parsed.0.clone(), definition: parsed.1.clone(), hosts }
    });
    proxies.collect()
}

impl PlannedProxy {
    pub(super) fn serves(&self, site: &SiteSettings) -> bool {
        site.proxies.is_empty() || site.proxies.contains(&self.name)
    }

    pub(super) fn running(&self) -> impl Iterator<Item = &PlannedProxyHost> {
        self.hosts.iter().filter(|host| host.run == ProxyRunState::Running)
    }

    pub(super) fn info(&self) -> ProxyInfo {
        let current = || self.hosts.iter().filter(|host| !self.has_replaced_authority(host));
        let authorities: BTreeSet<&str> = current().filter_map(|host| host.roots().next()).collect();
        // In the one-level form, each host signs its own, and any of them vouches for the sites of all.
        let with_local = current().filter(|host| host.roots().count() > 1);
        let newest = with_local.min_by_key(|host| Reverse(host.roots().count()));
        let local_authority = newest.map(|host| host.roots().skip(1).collect());
        let sole_owners = self.hosts.iter().filter(|host| self.is_sole_owner(host));

        ProxyInfo {
            name: self.name.clone(),
            hosts: self.hosts.iter().map(PlannedProxyHost::info).collect(),
            public: self.definition.public.clone(),
            acme: self.definition.acme.as_ref().map(|acme| acme.directory.0.to_string()),
            authorities: authorities.into_iter().map(str::to_owned).collect(),
            local_authority,
            key_holders: self.hosts_with_keys(),
            sole_key_holders: sole_owners.map(|host| host.name.clone()).collect(),
            authority_holders: self.hosts_with_authorities(),
            old_authority_holders: self.hosts_with_old_authority(),
        }
    }

    /// The names of the running hosts that have an authority in the one-level form.
    pub(super) fn hosts_with_old_authority(&self) -> Vec<String> {
        self.running().filter(|host| host.has_old_authority()).map(|host| host.name.clone()).collect()
    }

    /// Whether a host's last report has roots that clients should no longer install.
    fn has_replaced_authority(&self, host: &PlannedProxyHost) -> bool {
        let has_new_authority = |other: &PlannedProxyHost| other.roots().next().is_some() && !other.has_old_authority();
        let has_missed_replacement = host.run != ProxyRunState::Running && self.running().any(has_new_authority);

        host.has_old_authority() && (self.definition.replace_old_authorities || has_missed_replacement)
    }

    fn hosts_with_authorities(&self) -> Vec<String> {
        let all: BTreeSet<&String> =
            self.running().flat_map(PlannedProxyHost::authorities).map(|it| &it.fingerprint).collect();
        let owners = self.running().filter(|host| !all.is_empty() && host.authorities().count() == all.len());
        owners.map(|host| host.name.clone()).collect()
    }

    fn hosts_with_keys(&self) -> Vec<HostId> {
        let mut owners = BTreeSet::new();
        for host in &self.hosts {
            owners.extend(host.presence.state.key_holders.iter().take(ProxyState::MAX_KEY_HOLDERS).copied());
            // Saved keys may name no holders.
            owners.extend(host.id.filter(|_| host.shareable_certificates().next().is_some()));
        }
        owners.into_iter().collect()
    }

    /// Whether a host has the inner authority or a name's certificate, and no other running host does.
    fn is_sole_owner(&self, host: &PlannedProxyHost) -> bool {
        let mut names: BTreeSet<&String> = host.shareable_certificates().map(|certificate| &certificate.name).collect();

        let others = self.running().filter(|other| other.name != host.name);
        for certificate in others.flat_map(PlannedProxyHost::shareable_certificates) {
            names.remove(&certificate.name);
        }
        !names.is_empty()
    }
}

impl PlannedProxyHost {
    /// The roots that clients install, in PEM. That of the inner authority comes first.
    fn roots(&self) -> impl Iterator<Item = &str> {
        self.presence.state.authority.iter().flat_map(|pem| pem.split_inclusive("-----END CERTIFICATE-----\n"))
    }

    fn authorities(&self) -> impl Iterator<Item = &CertificateState> {
        self.shareable_certificates().filter(|state| state.source == CertificateSource::Inner.name())
    }

    /// Whether it has any authority in the one-level form. A proxy of 0.6.0 shows only a local one.
    fn has_old_authority(&self) -> bool {
        self.presence.state.has_old_authority || self.has_old_local_authority()
    }

    /// Whether it signs local names with the key of a root, which is the one-level form.
    fn has_old_local_authority(&self) -> bool {
        self.roots().count() > 1 && !self.authorities().any(|state| state.name.starts_with(LOCAL_AUTHORITY))
    }

    fn info(&self) -> ProxyHost {
        ProxyHost { name: self.name.clone(), state: self.run, addresses: self.presence.addresses.clone() }
    }

    /// Returns a certificate file of which only the expiry is known.
    pub(super) fn other_certificate_file(&self, name: &str) -> Option<CertificateState> {
        let expires_s = *self.presence.state.further_files.get(name)?;
        Some(CertificateState {
            name: name.to_owned(),
            source: CertificateSource::Files.name().to_owned(),
            expires: Some(Timestamp::from_unix_ms(expires_s.min(LATEST_EXPIRY_S) * 1000)),
            ..CertificateState::default()
        })
    }

    /// The certificates that it can give to the proxy's other hosts.
    fn shareable_certificates(&self) -> impl Iterator<Item = &CertificateState> {
        let certificates = self.presence.state.certificates.iter();
        certificates.filter(|state| state.source != CertificateSource::Files.name() && !state.fingerprint.is_empty())
    }

    pub(super) fn peer(&self) -> ProxyPeer {
        let state = &self.presence.state;
        let id = self.id.map(|id| id.to_string()).unwrap_or_default();
        ProxyPeer {
            host: self.info(),
            id,
            key: state.key.clone(),
            certificates: self.shareable_certificates().cloned().collect(),
            has_dns_provider: state.has_dns_provider,
            needs_old_authority: self.has_old_local_authority(),
        }
    }
}
