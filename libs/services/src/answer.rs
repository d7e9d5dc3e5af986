//! Answers a DNS query from the zone: the bytes of a query go in, and the bytes of a response come out.
//!
//! `answer_within` checks the query, `ResponseDraft::resolve` looks its name up, and `ResponseDraft::write_sections`
//! writes every response. A response never exceeds the size that the client accepts. One that does not fit is cut at a
//! record boundary, and over UDP it is marked as truncated.
//!
//! The standards are RFC 1035, 2308 (negative answers), 6891 (EDNS), 8020 (empty non-terminals) and 8482 (ANY).

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::message_builder::StaticCompressor;
use domain::base::name::{ParsedName, ToLabelIter};
use domain::base::opt::UnknownOptData;
use domain::base::rdata::ComposeRecordData;
use domain::base::{CharStr, Message, MessageBuilder, Question, Serial, ToName, Ttl};
use domain::rdata::{A, Aaaa, Hinfo, Ns, Ptr, Soa, Srv};
use overlay_wire::dns_relay::{OPTION_CODE, RelayedLink};

use crate::addresses::NameAddresses;
use crate::service_names::{ServiceDnsData, SrvTarget};
use crate::zone::{DnsZone, WireName, ZoneLookup, strip_domain};

/// The largest response over TCP, in bytes.
pub const MAX_TCP_BYTES: usize = 65_535;
/// The size of a UDP response that every client accepts (RFC 1035). EDNS can only raise it.
const MIN_UDP_BYTES: u16 = 512;
/// The UDP message size that our OPT record advertises.
const ADVERTISED_UDP_BYTES: u16 = 1232;
/// The size of our OPT record: root name, type, class, TTL and length.
const OPT_BYTES: usize = 11;
/// A name has at most 255 bytes, and each label takes at least two.
const MAX_LABELS: usize = 128;
/// The TTL of records that rarely change.
const STABLE_TTL: Ttl = Ttl::from_secs(30);
/// The TTL of records that may change at any moment, such as instances and short names.
const VOLATILE_TTL: Ttl = Ttl::from_secs(1);
/// The TTL of a negative answer.
const NEGATIVE_TTL: Ttl = Ttl::from_secs(1);

/// The transport of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DnsTransport {
    /// In a datagram.
    Udp {
        /// The server's limit on the response, in bytes. It applies even if the client advertises more.
        ceiling: u16,
    },
    /// On a connection.
    Tcp,
}

/// The client and transport of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct QueryClient {
    /// The address that the query comes from: names of containers are looked for in its networks first.
    pub address: IpAddr,
    /// The query's transport.
    pub transport: DnsTransport,
}

/// The outcome of a query.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum QueryOutcome {
    /// Send these bytes to the client.
    Reply(Vec<u8>),
    /// A negative answer, or one that has only containers outside the client's networks. Send it once this host has heard
    /// from all others, because one of them may have the name.
    Denial(Vec<u8>),
    /// A valid query for a name that is not ours.
    Elsewhere,
    /// Send nothing: the message is not a query.
    Nothing,
}

impl QueryOutcome {
    /// Marks a reply as a denial that records from other hosts may still overturn.
    fn into_denial(self) -> Self {
        match self {
            Self::Reply(bytes) => Self::Denial(bytes),
            other => other,
        }
    }
}

/// The header and the size limit of a response whose records are still to be written.
struct ResponseDraft<'a> {
    query: &'a Message<[u8]>,
    rcode: OptRcode,
    /// The AA bit.
    is_authoritative: bool,
    /// Whether the query has an OPT record. The response then gets one too.
    has_edns: bool,
    max_bytes: usize,
    is_tcp: bool,
}

/// A written response.
struct WrittenResponse {
    outcome: QueryOutcome,
    /// Whether all answer records and additional records fitted.
    is_complete: bool,
}

/// A question, with the zone that answers it.
struct ZoneQuestion<'a> {
    zone: &'a DnsZone,
    /// The name as the client spelled it.
    name: &'a ParsedName<&'a [u8]>,
    /// The name's labels, leftmost first and without the root.
    labels: &'a [&'a [u8]],
    record_type: Rtype,
    /// Chooses the address that comes first.
    rotation: usize,
}

/// Answers one query. `rotation` rotates the order of addresses.
#[must_use]
pub fn answer(zone: &DnsZone, query: &[u8], client: QueryClient, rotation: usize) -> QueryOutcome {
    answer_within(zone, query, client, rotation, None)
}

/// Answers like [`answer`], but looks a short name up in all networks. It finds only the containers for which
/// `may_reach(client, container)` holds.
#[must_use]
pub fn answer_from_other_networks(
    zone: &DnsZone,
    query: &[u8],
    client: QueryClient,
    rotation: usize,
    may_reach: &dyn Fn(IpAddr, IpAddr) -> bool,
) -> QueryOutcome {
    answer_within(zone, query, client, rotation, Some(may_reach))
}

/// Returns the container on whose behalf this host asks, by the address of its best link.
///
/// The Docker plugin relays its containers' queries, and names the container in an EDNS option.
#[must_use]
pub fn relayed_for(zone: &DnsZone, query: &[u8], client: IpAddr) -> Option<IpAddr> {
    let message = Message::from_slice(query).ok()?;
    let links = relayed_links(zone, message, client)?;
    Some(links.first()?.address)
}

/// Reads the container's links from a relayed query, best first.
fn relayed_links<'a>(zone: &DnsZone, message: &'a Message<[u8]>, client: IpAddr) -> Option<Vec<RelayedLink<'a>>> {
    // Otherwise a container could pose as another one.
    if !zone.may_relay(client) {
        return None;
    }

    let opt = message.opt()?;
    let option = opt.opt().iter::<UnknownOptData<_>>().flatten().last()?;
    if option.code().to_int() != OPTION_CODE {
        return None;
    }

    // The option ends the message, so its data is the message's last bytes.
    let bytes = message.as_slice();
    let start = bytes.len().checked_sub(option.as_slice().len())?;
    RelayedLink::parse_all(bytes.get(start..)?).ok()
}

/// The test of whether a client may reach a container. With `None`, short names stay within the client's own networks.
type OtherNetworks<'a> = Option<&'a dyn Fn(IpAddr, IpAddr) -> bool>;

/// Checks that a message is a query of a kind that we serve, and answers it.
fn answer_within(
    zone: &DnsZone,
    query: &[u8],
    client: QueryClient,
    rotation: usize,
    other_networks: OtherNetworks<'_>,
) -> QueryOutcome {
    let Ok(message) = Message::from_slice(query) else { return QueryOutcome::Nothing };
    let header = message.header();
    // Responding to a response could start a loop between two servers.
    if header.qr() {
        return QueryOutcome::Nothing;
    }

    let opt = message.opt();
    let client_max_bytes = opt.as_ref().map_or(MIN_UDP_BYTES, |opt| opt.udp_payload_size().max(MIN_UDP_BYTES));
    let max_bytes = match client.transport {
        DnsTransport::Udp { ceiling } => usize::from(client_max_bytes.min(ceiling.max(MIN_UDP_BYTES))),
        DnsTransport::Tcp => MAX_TCP_BYTES,
    };
    let mut draft = ResponseDraft {
        query: message,
        rcode: OptRcode::NOERROR,
        is_authoritative: false,
        has_edns: opt.is_some(),
        max_bytes,
        is_tcp: client.transport == DnsTransport::Tcp,
    };

    if header.opcode() != Opcode::QUERY {
        return draft.write_error(OptRcode::NOTIMP);
    }
    let Ok(question) = message.sole_question() else { return draft.write_error(OptRcode::FORMERR) };
    if opt.is_some_and(|opt| opt.version() > 0) {
        return draft.write_error(OptRcode::BADVERS);
    }
    if question.qclass() != Class::IN || matches!(question.qtype(), Rtype::AXFR | Rtype::IXFR) {
        return draft.write_error(OptRcode::REFUSED);
    }

    draft.is_authoritative = true;
    draft.resolve(zone, &question, client.address, rotation, other_networks)
}

/// Makes a response with only a response code, for a query that could not be answered.
#[must_use]
pub fn failure(query: &[u8], rcode: u8) -> Option<Vec<u8>> {
    let message = Message::from_slice(query).ok()?;
    if message.header().qr() {
        return None;
    }

    let draft = ResponseDraft {
        query: message,
        rcode: OptRcode::from_rcode(Rcode::masked_from_int(rcode)),
        is_authoritative: false,
        has_edns: message.opt().is_some(),
        max_bytes: usize::from(MIN_UDP_BYTES),
        is_tcp: false,
    };
    let QueryOutcome::Reply(bytes) = draft.write_empty() else { return None };
    Some(bytes)
}

impl NameAddresses {
    /// Whether there are addresses of the queried type.
    fn has(&self, record_type: Rtype) -> bool {
        match record_type {
            Rtype::A => !self.v4.is_empty(),
            Rtype::AAAA => !self.v6.is_empty(),
            _ => false,
        }
    }
}

type AnswerSection = domain::base::message_builder::AnswerBuilder<StaticCompressor<Vec<u8>>>;
type AdditionalSection = domain::base::message_builder::AdditionalBuilder<StaticCompressor<Vec<u8>>>;
type AuthoritySection = domain::base::message_builder::AuthorityBuilder<StaticCompressor<Vec<u8>>>;

impl ResponseDraft<'_> {
    /// Looks the question's name up, and writes the response unless the name belongs to another server.
    fn resolve(
        mut self,
        zone: &DnsZone,
        question: &Question<ParsedName<&[u8]>>,
        client: IpAddr,
        rotation: usize,
        other_networks: OtherNetworks<'_>,
    ) -> QueryOutcome {
        let mut labels: [&[u8]; MAX_LABELS] = [&[]; MAX_LABELS];
        let mut count = 0;
        for label in question.qname().iter_labels().filter(|label| !label.is_root()) {
            let Some(slot) = labels.get_mut(count) else { break };
            *slot = label.as_slice();
            count += 1;
        }
        let labels = &labels[..count];
        let record_type = question.qtype();
        let asked = ZoneQuestion { zone, name: question.qname(), labels, record_type, rotation };

        // A relayed query is answered as if its container had sent it.
        let links = relayed_links(zone, self.query, client).unwrap_or_default();
        let client = links.first().map_or(client, |link| link.address);

        // A private site's name leads to its proxies. HTTPS queries get an empty answer, because the public records could
        // lead a browser past the proxy. Other types, such as those for mail and ACME challenges, are left to the outside.
        if matches!(record_type, Rtype::A | Rtype::AAAA | Rtype::HTTPS)
            && let Some(proxies) = zone.find_private_site(labels, client)
        {
            return self.write_addresses(&asked, STABLE_TTL, proxies);
        }

        let found = zone.find(labels, client);
        if record_type == Rtype::ANY
            && !matches!(found, ZoneLookup::Empty | ZoneLookup::Nothing | ZoneLookup::Elsewhere)
        {
            return self.write_answers(|answers| push_any(answers, asked.name));
        }

        match found {
            // Only the server of a podman bridge knows these. A refusal makes the resolver try it next; a negative
            // answer from outside would not.
            ZoneLookup::Elsewhere if strip_domain(labels, &["dns", "podman"]).is_some() => {
                self.is_authoritative = false;
                self.write_error(OptRcode::REFUSED)
            }
            // A name outside the zone may be a container's short name. As in Docker's resolver, that hides only these three
            // types, so an alias such as `example.com` keeps its other public records.
            ZoneLookup::Elsewhere if matches!(record_type, Rtype::A | Rtype::AAAA | Rtype::MX) => {
                let containers = match other_networks {
                    Some(may_reach) => zone.find_reachable(labels, client, may_reach),
                    None if links.is_empty() => zone.find_short(labels, client),
                    None => zone.find_relayed(labels, &links),
                };
                let Some(addresses) = containers else { return QueryOutcome::Elsewhere };
                self.is_authoritative = false;
                self.write_addresses(&asked, VOLATILE_TTL, &addresses)
            }
            ZoneLookup::Elsewhere => QueryOutcome::Elsewhere,
            found => self.write_found(&asked, found),
        }
    }

    /// Writes the response for a name inside the zone.
    fn write_found(mut self, asked: &ZoneQuestion<'_>, found: ZoneLookup<'_>) -> QueryOutcome {
        let record_type = asked.record_type;
        match found {
            ZoneLookup::Addresses(addresses) if addresses.has(record_type) => {
                self.write_addresses(asked, STABLE_TTL, &addresses)
            }
            // Only other networks have a container of this name. One in the client's own networks would take precedence,
            // and it may start, or become known, at any moment.
            ZoneLookup::Far(addresses) if addresses.has(record_type) => {
                self.write_addresses(asked, VOLATILE_TTL, addresses).into_denial()
            }
            ZoneLookup::Far(_) if matches!(record_type, Rtype::A | Rtype::AAAA) => {
                self.write_negative(asked).into_denial()
            }
            ZoneLookup::Address(IpAddr::V4(ip)) if record_type == Rtype::A => self.write_record(asked, A::new(ip)),
            ZoneLookup::Address(IpAddr::V6(ip)) if record_type == Rtype::AAAA => {
                self.write_record(asked, Aaaa::new(ip))
            }
            ZoneLookup::Service(service) => self.write_service(asked, &service),
            ZoneLookup::Pointer(target) if record_type == Rtype::PTR => self.write_record(asked, Ptr::new(&target)),
            ZoneLookup::Apex if record_type == Rtype::SOA => self.write_record(asked, soa(asked.zone)),
            ZoneLookup::Apex if record_type == Rtype::NS => self.write_record(asked, Ns::new(&asked.zone.server)),
            ZoneLookup::Nothing => {
                self.rcode = OptRcode::NXDOMAIN;
                self.write_negative(asked).into_denial()
            }
            // The name exists, but has no record of this type (NODATA).
            _ => self.write_negative(asked),
        }
    }

    /// Writes the response for a service's name.
    fn write_service(&self, asked: &ZoneQuestion<'_>, service: &ServiceDnsData) -> QueryOutcome {
        let ttl = if service.is_volatile { VOLATILE_TTL } else { STABLE_TTL };
        let addresses = &service.addresses;
        match asked.record_type {
            Rtype::A | Rtype::AAAA if addresses.has(asked.record_type) => self.write_addresses(asked, ttl, addresses),
            Rtype::SRV if !service.targets.is_empty() => self.write_srv(asked, &service.targets),
            // If a service has an address in one family, no client needs to wait for the other.
            Rtype::A | Rtype::AAAA if !(addresses.v4.is_empty() && addresses.v6.is_empty()) => {
                self.write_negative(asked)
            }
            // Another host may have instances that we have not heard of.
            Rtype::A | Rtype::AAAA | Rtype::SRV => self.write_negative(asked).into_denial(),
            _ => self.write_negative(asked),
        }
    }

    /// Writes an SRV record for each instance, plus the instances' addresses if everything fits.
    fn write_srv(&self, asked: &ZoneQuestion<'_>, targets: &[SrvTarget]) -> QueryOutcome {
        let hosts: Vec<WireName> =
            targets.iter().filter_map(|target| asked.zone.address_name(target.address, asked.labels)).collect();

        let with_addresses = self.write_sections(
            |answers| push_srv(answers, asked.name, targets, &hosts),
            |_| true,
            |additional| push_target_addresses(additional, targets, &hosts),
        );
        if with_addresses.is_complete {
            return with_addresses.outcome;
        }

        // Omit the addresses: a client can query them, but cannot guess missing instances.
        self.write_answers(|answers| push_srv(answers, asked.name, targets, &hosts))
    }

    /// Writes the addresses of the queried type. If there are none, the answer section stays empty.
    fn write_addresses(&self, asked: &ZoneQuestion<'_>, ttl: Ttl, addresses: &NameAddresses) -> QueryOutcome {
        if !addresses.has(asked.record_type) {
            return self.write_empty();
        }
        self.write_answers(|answers| push_addresses(answers, asked, ttl, addresses))
    }

    fn write_record(&self, asked: &ZoneQuestion<'_>, data: impl ComposeRecordData) -> QueryOutcome {
        self.write_answers(|answers| answers.push((asked.name, Class::IN, STABLE_TTL, data)).is_ok())
    }

    /// Writes a negative answer. Its SOA record tells the client how long to cache it (RFC 2308).
    fn write_negative(&self, asked: &ZoneQuestion<'_>) -> QueryOutcome {
        let apex = asked.zone.zone_of(asked.labels);
        let written = self.write_sections(
            |_| true,
            |authority| authority.push((apex, Class::IN, NEGATIVE_TTL, soa(asked.zone))).is_ok(),
            |_| true,
        );
        written.outcome
    }

    fn write_error(mut self, rcode: OptRcode) -> QueryOutcome {
        self.rcode = rcode;
        self.write_empty()
    }

    fn write_empty(&self) -> QueryOutcome {
        self.write_answers(|_| true)
    }

    fn write_answers(&self, push_answers: impl FnOnce(&mut AnswerSection) -> bool) -> QueryOutcome {
        self.write_sections(push_answers, |_| true, |_| true).outcome
    }

    /// Writes the response, with as many whole records as fit.
    ///
    /// Each function fills one section, and returns whether all its records fitted.
    fn write_sections(
        &self,
        push_answers: impl FnOnce(&mut AnswerSection) -> bool,
        push_authority: impl FnOnce(&mut AuthoritySection) -> bool,
        push_additional: impl FnOnce(&mut AdditionalSection) -> bool,
    ) -> WrittenResponse {
        let mut answers = self.start_message();
        let answers_fit = push_answers(&mut answers);
        let mut authority = answers.authority();
        let _ = push_authority(&mut authority);
        let mut additional = authority.additional();
        let additional_fits = push_additional(&mut additional);

        // Only a missing answer record counts as truncation (RFC 2181, section 9). A TCP client cannot retry with a larger
        // size, and the first records are as good as any.
        if !answers_fit {
            additional.header_mut().set_tc(!self.is_tcp);
        }

        // The OPT record takes the space that `start_message` has kept free.
        additional.clear_push_limit();
        if self.has_edns {
            let written = additional.opt(|opt| {
                opt.set_udp_payload_size(ADVERTISED_UDP_BYTES);
                opt.set_rcode(self.rcode);
                Ok(())
            });
            if written.is_err() {
                return WrittenResponse { outcome: QueryOutcome::Nothing, is_complete: false };
            }
        }

        let outcome = QueryOutcome::Reply(additional.finish().into_target());
        WrittenResponse { outcome, is_complete: answers_fit && additional_fits }
    }

    /// Writes the header and the question, and sets the size limit for the records that follow.
    fn start_message(&self) -> AnswerSection {
        let target = StaticCompressor::new(Vec::with_capacity(MIN_UDP_BYTES.into()));
        let Ok(mut builder) = MessageBuilder::from_target(target);
        let reserved_bytes = if self.has_edns { OPT_BYTES } else { 0 };
        builder.set_push_limit(self.max_bytes.saturating_sub(reserved_bytes));

        let mut answers = if self.rcode == OptRcode::FORMERR {
            // A question that cannot be read is not repeated.
            let header = builder.header_mut();
            header.set_id(self.query.header().id());
            header.set_qr(true);
            header.set_opcode(self.query.header().opcode());
            header.set_rcode(Rcode::FORMERR);
            builder.answer()
        } else {
            // Despite its name, this starts any response. Unlike `start_answer`, it cannot fail.
            builder.start_error(self.query, self.rcode.rcode())
        };
        answers.header_mut().set_aa(self.is_authoritative);
        answers.header_mut().set_ra(true);
        answers
    }
}

fn soa(zone: &DnsZone) -> Soa<&WireName> {
    let refresh = Ttl::from_secs(30);
    let retry = Ttl::from_secs(1);
    let expire = Ttl::from_secs(60);
    Soa::new(&zone.server, &zone.mailbox, Serial(zone.serial), refresh, retry, expire, NEGATIVE_TTL)
}

/// Iterates over a whole list, starting at `rotation` and wrapping around.
fn rotated<T: Copy>(list: &[T], rotation: usize) -> impl Iterator<Item = T> + '_ {
    let start = if list.is_empty() { 0 } else { rotation % list.len() };
    list[start..].iter().chain(&list[..start]).copied()
}

/// Appends the addresses of the queried family, and returns whether all fitted.
fn push_addresses(answers: &mut AnswerSection, asked: &ZoneQuestion<'_>, ttl: Ttl, addresses: &NameAddresses) -> bool {
    let ZoneQuestion { name, record_type, rotation, .. } = *asked;
    match record_type {
        Rtype::A => rotated(&addresses.v4, rotation).all(|ip| answers.push((name, Class::IN, ttl, A::new(ip))).is_ok()),
        _ => rotated(&addresses.v6, rotation).all(|ip| answers.push((name, Class::IN, ttl, Aaaa::new(ip))).is_ok()),
    }
}

/// Appends an SRV record for each target, and returns whether all fitted. `hosts` has the targets' names.
fn push_srv(answers: &mut AnswerSection, name: &impl ToName, targets: &[SrvTarget], hosts: &[WireName]) -> bool {
    for (target, host) in targets.iter().zip(hosts) {
        let srv = Srv::new(target.priority, target.weight, target.port, host);
        if answers.push((name, Class::IN, VOLATILE_TTL, srv)).is_err() {
            return false;
        }
    }
    true
}

/// Appends the address of each target under its name in `hosts`, and returns whether all fitted.
fn push_target_addresses(additional: &mut AdditionalSection, targets: &[SrvTarget], hosts: &[WireName]) -> bool {
    for (target, host) in targets.iter().zip(hosts) {
        let pushed = match target.address {
            IpAddr::V4(ip) => additional.push((host, Class::IN, VOLATILE_TTL, A::new(ip))),
            IpAddr::V6(ip) => additional.push((host, Class::IN, VOLATILE_TTL, Aaaa::new(ip))),
        };
        if pushed.is_err() {
            return false;
        }
    }
    true
}

/// Appends the one HINFO record that answers an ANY query (RFC 8482, section 4.2).
fn push_any(answers: &mut AnswerSection, name: &impl ToName) -> bool {
    let Ok(cpu) = CharStr::from_octets(b"RFC8482".as_slice()) else { return false };
    let Ok(os) = CharStr::from_octets(b"".as_slice()) else { return false };
    answers.push((name, Class::IN, STABLE_TTL, Hinfo::new(cpu, os))).is_ok()
}

#[cfg(test)]
#[path = "answer_tests.rs"]
mod tests;
