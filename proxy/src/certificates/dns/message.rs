//! Builds DNS requests, and reads the few kinds of record that a challenge needs (RFC 1035).

use std::net::IpAddr;

use domain::base::iana::{Rcode, Rtype};
use domain::base::message_builder::QuestionBuilder;
use domain::base::{MessageBuilder, ToName as _};
use domain::rdata::{A, Aaaa, Cname, Ns, Txt};
use ring::rand::{self, SystemRandom};

use super::error::DnsError;

pub(super) type DomainName = domain::base::Name<Vec<u8>>;
pub(super) type DnsMessage = domain::base::Message<Vec<u8>>;

pub(super) fn parse_name(text: &str) -> Result<DomainName, DnsError> {
    text.parse().map_err(|_| DnsError::InvalidName(text.to_owned()))
}

/// A name and its parents, without the root.
pub(super) fn ancestors(name: &DomainName) -> Vec<DomainName> {
    name.iter_suffixes().filter(|suffix| !suffix.is_root()).map(|suffix| suffix.to_vec()).collect()
}

/// Begins a request, with an id that cannot be guessed (RFC 5452).
pub(super) fn query_builder(name: &DomainName, kind: Rtype) -> QuestionBuilder<Vec<u8>> {
    let id = rand::generate::<[u8; 2]>(&SystemRandom::new()).expect("the kernel has random numbers").expose();

    let mut builder = MessageBuilder::new_vec().question();
    builder.header_mut().set_id(u16::from_be_bytes(id));
    builder.push((name, kind)).expect("one question fits a message");
    builder
}

/// A server's response. Malformed records are skipped.
pub(super) struct DnsResponse(pub(super) DnsMessage);

impl DnsResponse {
    pub(super) fn code(&self) -> Rcode {
        self.0.header().rcode()
    }

    /// Whether it has records, or says that there are none.
    pub(super) fn is_conclusive(&self) -> bool {
        matches!(self.code(), Rcode::NOERROR | Rcode::NXDOMAIN)
    }

    /// Whether it comes from a server of the name's zone. After a CNAME, the code is about the target (RFC 6604).
    pub(super) fn is_authoritative(&self, name: &DomainName) -> bool {
        self.0.header().aa() && (self.is_conclusive() || self.cname(name).is_some())
    }

    pub(super) fn cname(&self, name: &DomainName) -> Option<DomainName> {
        let mut records = self.0.answer().ok()?.limit_to_in::<Cname<_>>().flatten();
        records.find(|record| record.owner().name_eq(name)).map(|record| record.data().cname().to_vec())
    }

    pub(super) fn has_text(&self, name: &DomainName, value: &str) -> bool {
        let Ok(section) = self.0.answer() else { return false };
        section
            .limit_to_in::<Txt<_>>()
            .flatten()
            .any(|record| record.owner().name_eq(name) && record.data().iter().flatten().copied().eq(value.bytes()))
    }

    pub(super) fn addresses(&self) -> Vec<IpAddr> {
        let Ok(section) = self.0.answer() else { return Vec::new() };
        let v4 = section.limit_to_in::<A>().flatten().map(|record| IpAddr::V4(record.data().addr()));
        let v6 = section.limit_to_in::<Aaaa>().flatten().map(|record| IpAddr::V6(record.data().addr()));
        v4.chain(v6).collect()
    }

    /// The zone of a name, by the owner of a record of this kind: SOA in a final response, and NS in a referral.
    pub(super) fn zone(&self, name: &DomainName, kind: Rtype) -> Option<DomainName> {
        // After a CNAME, such a record is about the target.
        if self.cname(name).is_some() {
            return None;
        }

        let records = self.0.answer().ok()?.chain(self.0.authority().ok()?).map_while(Result::ok);
        let mut owners = records.filter(|record| record.rtype() == kind).map(|record| record.owner().to_vec());
        owners.find(|owner| name.ends_with(owner))
    }

    pub(super) fn name_servers(&self, zone: &DomainName) -> Vec<DomainName> {
        let sections = [self.0.answer(), self.0.authority()].into_iter().flatten();
        let records = sections.flat_map(|section| section.limit_to_in::<Ns<_>>().flatten());
        let own = records.filter(|record| record.owner().name_eq(zone));

        let mut servers: Vec<DomainName> = own.map(|record| record.data().nsdname().to_vec()).collect();
        servers.sort();
        servers.dedup();
        servers
    }
}
