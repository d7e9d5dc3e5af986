//! Finds the name at which a challenge's record belongs, and the servers of its zone.
//!
//! Resolvers are asked only about the name's parents. They would remember that the name itself does not exist
//! (RFC 2308), and the authority may use the same ones.

use std::io;
use std::net::{IpAddr, SocketAddr};

use domain::base::iana::Rtype;
use overlay_routes::proxy::AcmeSettings;
use tokio::task::JoinSet;

use super::error::DnsError;
use super::exchange::exchange;
use super::message::{DnsResponse, DomainName, ancestors, parse_name, query_builder};
use super::resolvers::{DNS_PORT, Resolvers};

const MAX_CNAMES: usize = 10;
/// The largest zones have 13 servers.
const MAX_SERVERS: usize = 16;
/// For one server and family.
const MAX_ADDRESSES: usize = 4;

#[derive(Clone)]
pub(super) struct RecordLocation {
    pub(super) name: DomainName,
    /// The target, if the name is an alias.
    pub(super) cname: Option<DomainName>,
    /// The servers of its zone; empty with a fixed delay.
    pub(super) servers: Vec<NameServer>,
}

#[derive(Clone)]
pub(super) struct NameServer {
    pub(super) name: String,
    addresses: Vec<IpAddr>,
}

pub(super) struct ZoneLocator {
    resolvers: Resolvers,
    /// Whether the zones' own servers are out of reach, so that the resolvers have to answer everything.
    has_only_resolvers: bool,
}

impl ZoneLocator {
    pub(super) fn new(settings: &AcmeSettings) -> Self {
        Self { resolvers: Resolvers::new(&settings.resolvers), has_only_resolvers: settings.dns_delay.is_some() }
    }

    pub(super) async fn locate(&mut self, name: DomainName) -> Result<RecordLocation, DnsError> {
        if self.has_only_resolvers {
            let cname = self.resolvers.ask(&name, Rtype::CNAME).await?.cname(&name);
            return Ok(RecordLocation { name, cname, servers: Vec::new() });
        }

        // Each referral leads to a longer suffix of the name, so this ends.
        let (mut zone, mut hosts) = self.enclosing_zone(&name).await?;
        loop {
            let servers = self.resolve(hosts).await;
            let response = first_response(&servers, &zone, &name).await?;
            let Some(child) = referral(&response, &zone, &name) else {
                return Ok(RecordLocation { cname: response.cname(&name), name, servers });
            };

            hosts = response.name_servers(&child);
            zone = child;
        }
    }

    /// Goes to the end of a chain of CNAMEs.
    pub(super) async fn follow(&mut self, mut location: RecordLocation) -> Result<RecordLocation, DnsError> {
        let start = location.name.to_string();

        for _ in 0..=MAX_CNAMES {
            let Some(target) = location.cname.take() else { return Ok(location) };
            location = self.locate(target).await?;
        }
        Err(DnsError::CnameLoop(start))
    }

    /// Whether a random name beside this one has the same CNAME (RFC 4592).
    pub(super) async fn is_from_wildcard(&mut self, location: &RecordLocation) -> bool {
        let Some(parent) = location.name.parent() else { return false };
        let Ok(sibling) = parse_name(&format!("_{:08x}.{parent}", fastrand::u32(..))) else { return false };

        self.locate(sibling).await.is_ok_and(|sibling| sibling.cname == location.cname)
    }

    /// The closest parent that has name servers, with their names.
    ///
    /// A home router that answers for a whole domain knows none for it. Referrals then lead down from the zone above.
    async fn enclosing_zone(&mut self, name: &DomainName) -> Result<(DomainName, Vec<DomainName>), DnsError> {
        let mut first_error = None;

        for parent in ancestors(name).into_iter().skip(1) {
            match self.resolvers.ask(&parent, Rtype::NS).await.map(|response| response.name_servers(&parent)) {
                Ok(hosts) if hosts.is_empty() => {}
                Ok(hosts) => return Ok((parent, hosts)),
                Err(error) => first_error = first_error.or(Some(error)),
            }
        }
        Err(first_error.unwrap_or_else(|| DnsError::NoServers(name.to_string())))
    }

    /// Looks up the servers' addresses. One that has none counts as unreachable.
    async fn resolve(&mut self, hosts: Vec<DomainName>) -> Vec<NameServer> {
        let mut servers = Vec::new();

        for host in hosts.into_iter().take(MAX_SERVERS) {
            let mut addresses = Vec::new();
            for kind in [Rtype::A, Rtype::AAAA] {
                if let Ok(response) = self.resolvers.ask(&host, kind).await {
                    addresses.extend(response.addresses().into_iter().take(MAX_ADDRESSES));
                }
            }
            servers.push(NameServer { name: host.to_string(), addresses });
        }
        servers
    }
}

/// Asks all addresses of the servers for a name's TXT records, at once. Each result comes with its server's name.
pub(super) fn ask_all(servers: &[NameServer], name: &DomainName) -> JoinSet<(String, io::Result<DnsResponse>)> {
    let mut queries = JoinSet::new();

    for server in servers {
        for address in &server.addresses {
            let host = server.name.clone();
            let address = SocketAddr::new(*address, DNS_PORT);
            let query = query_builder(name, Rtype::TXT).into_message();
            queries.spawn(async move { (host, exchange(address, &query).await) });
        }
    }
    queries
}

/// The first response that is authoritative or a referral.
async fn first_response(servers: &[NameServer], zone: &DomainName, name: &DomainName) -> Result<DnsResponse, DnsError> {
    let mut queries = ask_all(servers, name);
    let mut cause = None;

    while let Some(Ok((server, result))) = queries.join_next().await {
        match result {
            Ok(response) if response.is_authoritative(name) || referral(&response, zone, name).is_some() => {
                return Ok(response);
            }
            Ok(response) => cause = Some(format!("{server} returned a non-authoritative {}", response.code())),
            Err(error) => cause = cause.or(Some(format!("{server}: {error}"))),
        }
    }

    let cause = cause.unwrap_or_else(|| format!("the servers of {zone} have no addresses"));
    Err(DnsError::ServersUnreachable { name: name.to_string(), cause })
}

/// The zone below `zone` to which a response refers.
fn referral(response: &DnsResponse, zone: &DomainName, name: &DomainName) -> Option<DomainName> {
    let child = response.zone(name, Rtype::NS)?;
    (!response.is_authoritative(name) && child.label_count() > zone.label_count()).then_some(child)
}
