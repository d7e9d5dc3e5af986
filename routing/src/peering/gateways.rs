//! Gateway selection: the node through which a member outside a Kubernetes cluster reaches Services.
//!
//! The authority names gateways in their certificates, so a node cannot make itself one. A gateway keeps the state of the connections
//! that it translates. A member therefore stays with its gateway for as long as that answers, and members spread over the gateways by
//! rendezvous hashing.

use std::net::IpAddr;

use blake2::{Blake2s256, Digest as _};
use overlay_wire::gossip::{Grant, GrantKind};
use overlay_wire::kubernetes::{DNS_LABEL, GATEWAY_LABEL};
use overlay_wire::membership::Certificate;
use overlay_wire::{HostId, Prefix};

/// A node that translates Service addresses for members outside the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServiceGateway {
    /// The node.
    pub host: HostId,
    /// Its name.
    pub name: String,
    /// The Service ranges.
    pub ranges: Vec<Prefix>,
    /// The cluster's DNS domain.
    pub domain: String,
    /// The address of the cluster's DNS Service.
    pub dns: Option<IpAddr>,
}

impl ServiceGateway {
    /// The gateway that a certificate describes, if it is a gateway's.
    #[must_use]
    pub fn of(host: HostId, certificate: &Certificate, pool: &[Prefix]) -> Option<Self> {
        let domain = certificate.labels.get(GATEWAY_LABEL)?.clone();
        // Subnets and networks behind a member are explicit grants.
        let granted = certificate.grants.iter().filter(|grant| grant.kind() == GrantKind::Pool);
        let is_outside = |range: &Prefix| !range.is_default_route() && !pool.iter().any(|pool| pool.overlaps(range));
        let ranges: Vec<Prefix> = granted.map(Grant::prefix).filter(is_outside).collect();
        let dns = certificate.labels.get(DNS_LABEL).and_then(|text| text.parse().ok());
        let dns = dns.filter(|address| ranges.iter().any(|range| range.contains(*address)));
        Some(Self { host, name: certificate.name.clone(), ranges, domain, dns })
    }

    /// The parts of these ranges that it may translate. Its certificate lags behind a range that has just been widened.
    pub fn granted_parts<'a>(&'a self, ranges: &'a [Prefix]) -> impl Iterator<Item = Prefix> + 'a {
        ranges.iter().flat_map(|range| {
            let shared = self.ranges.iter().filter(|grant| grant.overlaps(range));
            shared.map(|grant| if grant.covers(range) { *range } else { *grant })
        })
    }

    /// Chooses the gateway for the member `own`, which uses `current` so far. If none answers, it keeps one all the same, so that
    /// packets for Services never leave by the host's default route.
    pub fn choose(
        all: &[Self],
        own: HostId,
        current: Option<HostId>,
        answers: impl Fn(HostId) -> bool,
    ) -> Option<&Self> {
        let weight = |gateway: &Self| Blake2s256::new().chain_update(own.0).chain_update(gateway.host.0).finalize();
        all.iter().max_by_key(|gateway| (answers(gateway.host), current == Some(gateway.host), weight(gateway)))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use overlay_wire::membership::{CaId, MemberRights, SerialNumber};

    use super::*;

    fn prefix(text: &str) -> Prefix {
        text.parse().unwrap()
    }

    fn gateway(number: u8, labels: &[(&str, &str)]) -> Option<ServiceGateway> {
        let serial = SerialNumber::new(0, 1).unwrap();
        let certificate = Certificate {
            ca: CaId([0; 16]),
            identity: [number; 32],
            name: format!("n{number}"),
            serial,
            admitted: serial,
            grants: ["10.42.1.0/24", "192.168.7.0/24", "10.96.0.0/12 max 32"]
                .map(|text| text.parse().unwrap())
                .to_vec(),
            max_prefixes: 8,
            labels: labels.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect(),
            rights: MemberRights::NONE,
            not_before: 0,
            not_after: 1,
        };
        ServiceGateway::of(HostId([number; 16]), &certificate, &[prefix("10.42.0.0/16")])
    }

    #[test]
    fn gateway_keeps_translating_the_granted_part_of_a_widened_range() {
        let ranges = ["10.96.0.0/16", "10.200.0.0/16"].map(prefix).to_vec();
        let gateway =
            ServiceGateway { host: HostId([0; 16]), name: String::new(), ranges, domain: String::new(), dns: None };
        let tables = ["10.96.0.0/12", "10.200.0.0/24", "10.201.0.0/24"].map(prefix);
        assert_eq!(gateway.granted_parts(&tables).collect::<Vec<_>>(), ["10.96.0.0/16", "10.200.0.0/24"].map(prefix));
    }

    #[test]
    fn only_a_certificate_with_the_label_makes_a_gateway() {
        assert_eq!(gateway(1, &[]), None);
        let with_dns = |address| gateway(1, &[(GATEWAY_LABEL, "cluster.local"), (DNS_LABEL, address)]).unwrap();
        assert_eq!(with_dns("10.96.0.10").ranges, [prefix("10.96.0.0/12")]);
        assert_eq!(with_dns("10.96.0.10").dns, Some([10, 96, 0, 10].into()));
        assert_eq!([with_dns("192.0.2.53").dns, with_dns("nonsense").dns], [None, None]);
    }

    #[test]
    fn member_changes_its_gateway_only_when_that_fails() {
        let all: Vec<ServiceGateway> =
            (1..=3).filter_map(|n| gateway(n, &[(GATEWAY_LABEL, "cluster.local")])).collect();
        let choose = |own, current, down: &[HostId]| {
            ServiceGateway::choose(&all, HostId([own; 16]), current, |host| !down.contains(&host)).unwrap().host
        };
        let first = choose(9, None, &[]);
        let second = choose(9, Some(first), &[first]);
        assert_ne!(second, first);
        assert_eq!(choose(9, Some(second), &[]), second, "the first is back");
        assert_eq!(choose(9, Some(second), &all.iter().map(|it| it.host).collect::<Vec<_>>()), second);
        assert_eq!((10..50).map(|own| choose(own, None, &[])).collect::<BTreeSet<_>>().len(), 3, "members spread");
    }
}
