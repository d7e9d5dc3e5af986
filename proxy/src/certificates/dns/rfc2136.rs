//! Changes a record by a dynamic update (RFC 2136). Request and response are signed with TSIG (RFC 8945).

use std::net::SocketAddr;

use domain::base::iana::{Class, Opcode, Rcode, Rtype};
use domain::base::message_builder::AdditionalBuilder;
use domain::rdata::Txt;
use domain::rdata::tsig::Time48;
use domain::tsig::{ClientTransaction, Key, ValidationError};

use super::error::DnsError;
use super::exchange::exchange;
use super::message::{DnsMessage, DnsResponse, DomainName, ancestors, parse_name, query_builder};
use super::record::{ChallengeRecord, RecordChange};
use crate::certificates::credentials::Rfc2136;
use crate::upstream::HttpFetcher;

pub(super) async fn apply(
    settings: &Rfc2136,
    fetcher: &HttpFetcher,
    change: RecordChange,
    record: &ChallengeRecord,
    ttl_s: u32,
) -> Result<(), DnsError> {
    let mut result = Err(DnsError::ProviderUnreachable("its name has no address".to_owned()));

    for address in fetcher.lookup(&settings.host).await.unwrap_or_default() {
        let server = PrimaryServer { address: SocketAddr::new(address, settings.port), key: &settings.key };
        result = server.update(change, record, ttl_s).await;
        if !matches!(result, Err(DnsError::ProviderUnreachable(_))) {
            break;
        }
    }
    result
}

/// The server that takes updates.
struct PrimaryServer<'a> {
    address: SocketAddr,
    key: &'a Key,
}

impl PrimaryServer<'_> {
    async fn update(&self, change: RecordChange, record: &ChallengeRecord, ttl_s: u32) -> Result<(), DnsError> {
        let name = parse_name(&record.name)?;
        let text = Txt::<Vec<u8>>::build_from_slice(record.value().as_bytes()).expect("a digest fits a record");
        // Sections 2.5.1 and 2.5.4. Neither touches the name's other values.
        let (class, ttl_s) = match change {
            RecordChange::Add => (Class::IN, ttl_s),
            RecordChange::Remove => (Class::NONE, 0),
        };

        let mut update = query_builder(&self.zone(&name).await?, Rtype::SOA).authority();
        update.header_mut().set_opcode(Opcode::UPDATE);
        update.push((&name, class, ttl_s, text)).expect("one record fits a message");

        match self.send_signed(update.additional()).await?.code() {
            Rcode::NOERROR => Ok(()),
            code => Err(DnsError::UpdateRefused { name: record.name.clone(), code }),
        }
    }

    async fn zone(&self, name: &DomainName) -> Result<DomainName, DnsError> {
        for candidate in ancestors(name) {
            // The key may choose a view of the zone. Some servers take it only for updates.
            let response = match self.send_signed(query_builder(&candidate, Rtype::SOA).additional()).await {
                Ok(response) if response.is_conclusive() => response,
                Err(error @ DnsError::ProviderUnreachable(_)) => return Err(error),
                _ => self.send(&query_builder(&candidate, Rtype::SOA).into_message()).await?,
            };

            if response.is_authoritative(&candidate)
                && let Some(zone) = response.zone(&candidate, Rtype::SOA)
            {
                return Ok(zone);
            }
        }
        Err(DnsError::NoZone(name.to_string()))
    }

    async fn send_signed(&self, mut request: AdditionalBuilder<Vec<u8>>) -> Result<DnsResponse, DnsError> {
        let transaction =
            ClientTransaction::request(self.key, &mut request, Time48::now()).expect("a signature fits a message");
        let mut response = self.send(&request.into_message()).await?;

        match transaction.answer(&mut response.0, Time48::now()) {
            Ok(()) => Ok(response),
            Err(ValidationError::ServerBadKey) => Err(DnsError::KeyRefused("BADKEY")),
            Err(ValidationError::ServerBadSig) => Err(DnsError::KeyRefused("BADSIG")),
            Err(ValidationError::ServerBadTime { .. }) => Err(DnsError::KeyRefused("BADTIME")),
            Err(_) => Err(DnsError::BadSignature(response.code())),
        }
    }

    async fn send(&self, request: &DnsMessage) -> Result<DnsResponse, DnsError> {
        exchange(self.address, request).await.map_err(|error| DnsError::ProviderUnreachable(error.to_string()))
    }
}
