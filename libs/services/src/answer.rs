//! From the bytes of a query to the bytes of an answer.
//!
//! RFC 1035, 2308 (negative answers), 6891 (EDNS), 8020 (empty non-terminals), 8482 (ANY). An answer that does not fit
//! is cut at a record boundary and marked as truncated.

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode, Rtype};
use domain::base::message_builder::StaticCompressor;
use domain::base::name::{ParsedName, ToLabelIter};
use domain::base::opt::UnknownOptData;
use domain::base::{CharStr, Message, MessageBuilder, Question, Serial, ToName, Ttl};
use domain::rdata::{A, Aaaa, Hinfo, Ns, Ptr, Soa, Srv};
use overlay_wire::dns_relay::{OPTION_CODE, RelayedLink};

use crate::addresses::NameAddresses;
use crate::service_names::{ServiceDnsData, SrvTarget};
use crate::zone::{DnsZone, WireName, ZoneLookup, below};

/// The largest answer over TCP, in bytes.
pub const MAX_TCP_BYTES: usize = 65_535;
/// The largest UDP answer to a client that advertises no size (RFC 1035) or is not on this host.
const PLAIN_BYTES: u16 = 512;
/// The message size that we advertise.
const OUR_BYTES: u16 = 1232;
/// Room for our OPT record: root, type, class, TTL, length.
const OPT_BYTES: usize = 11;
/// How long clients may cache a positive or negative answer.
const TTL: Ttl = Ttl::from_secs(30);
/// How long clients may cache instances, which change often.
const MOVING_TTL: Ttl = Ttl::from_secs(1);
const NEGATIVE_TTL: Ttl = Ttl::from_secs(1);

/// The transport of a query.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DnsTransport {
    /// In a datagram; the answer has at most this many bytes.
    Udp {
        /// The ceiling.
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
    /// A negative answer. Send it once this host has heard from all others, because one of them may have the name.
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

/// The sections of an answer before they are written.
struct ResponseDraft<'a> {
    message: &'a Message<[u8]>,
    rcode: OptRcode,
    is_ours: bool,
    /// The client speaks EDNS.
    edns: bool,
    limit: usize,
    is_tcp: bool,
}

/// Answers one query. `rotation` rotates the order of addresses.
#[must_use]
pub fn answer(zone: &DnsZone, query: &[u8], client: QueryClient, rotation: usize) -> QueryOutcome {
    answer_within(zone, query, client, rotation, None)
}

/// Answers a query for which [`answer`] has no container, from those of other networks that the client may reach.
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
#[must_use]
pub fn relayed_for(zone: &DnsZone, query: &[u8], client: IpAddr) -> Option<IpAddr> {
    Some(relayed_links(zone, Message::from_slice(query).ok()?, client)?.first()?.address)
}

fn relayed_links<'a>(zone: &DnsZone, message: &'a Message<[u8]>, client: IpAddr) -> Option<Vec<RelayedLink<'a>>> {
    let opt = zone.may_relay(client).then(|| message.opt())??;
    let option = opt
        .opt()
        .iter::<UnknownOptData<_>>()
        .flatten()
        .last()
        .filter(|option| option.code().to_int() == OPTION_CODE)?;
    // The option ends the message.
    let bytes = message.as_slice();
    RelayedLink::parse_all(bytes.get(bytes.len().checked_sub(option.as_slice().len())?..)?).ok()
}

/// The test of which containers in other networks a client may reach, if those count.
type OtherNetworks<'a> = Option<&'a dyn Fn(IpAddr, IpAddr) -> bool>;

fn answer_within(
    zone: &DnsZone,
    query: &[u8],
    client: QueryClient,
    rotation: usize,
    others: OtherNetworks<'_>,
) -> QueryOutcome {
    let Ok(message) = Message::from_slice(query) else { return QueryOutcome::Nothing };
    let header = message.header();
    if header.qr() {
        return QueryOutcome::Nothing;
    }
    let opt = message.opt();
    let asked = opt.as_ref().map_or(PLAIN_BYTES, |opt| opt.udp_payload_size().max(PLAIN_BYTES));
    let limit = match client.transport {
        DnsTransport::Udp { ceiling } => usize::from(asked.min(ceiling.max(PLAIN_BYTES))),
        DnsTransport::Tcp => MAX_TCP_BYTES,
    };
    let is_tcp = client.transport == DnsTransport::Tcp;
    let mut draft =
        ResponseDraft { message, rcode: OptRcode::NOERROR, is_ours: false, edns: opt.is_some(), limit, is_tcp };
    let refuse = |draft: &mut ResponseDraft<'_>, rcode: OptRcode| {
        draft.rcode = rcode;
        draft.write(|_| true, |_| true)
    };
    if header.opcode() != Opcode::QUERY {
        return refuse(&mut draft, OptRcode::NOTIMP);
    }
    let Ok(question) = message.sole_question() else { return refuse(&mut draft, OptRcode::FORMERR) };
    if opt.is_some_and(|opt| opt.version() > 0) {
        return refuse(&mut draft, OptRcode::BADVERS);
    }
    if question.qclass() != Class::IN || matches!(question.qtype(), Rtype::AXFR | Rtype::IXFR) {
        return refuse(&mut draft, OptRcode::REFUSED);
    }
    draft.is_ours = true;
    draft.found(zone, &question, client.address, rotation, others)
}

/// An answer with only a response code, for a query that could not be answered.
#[must_use]
pub fn failure(query: &[u8], rcode: u8) -> Option<Vec<u8>> {
    let message = Message::from_slice(query).ok().filter(|message| !message.header().qr())?;
    let (edns, limit) = (message.opt().is_some(), usize::from(PLAIN_BYTES));
    let rcode = OptRcode::from_rcode(Rcode::masked_from_int(rcode));
    let draft = ResponseDraft { message, rcode, is_ours: false, edns, limit, is_tcp: false };
    let QueryOutcome::Reply(bytes) = draft.write(|_| true, |_| true) else { return None };
    Some(bytes)
}

impl NameAddresses {
    /// Whether there are addresses of the queried type.
    fn has(&self, kind: Rtype) -> bool {
        match kind {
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
    fn found(
        mut self,
        zone: &DnsZone,
        question: &Question<ParsedName<&[u8]>>,
        client: IpAddr,
        rotation: usize,
        others: OtherNetworks<'_>,
    ) -> QueryOutcome {
        let mut labels: [&[u8]; 128] = [&[]; 128];
        let mut count = 0;
        for label in question.qname().iter_labels().filter(|label| !label.is_root()) {
            let Some(slot) = labels.get_mut(count) else { break };
            *slot = label.as_slice();
            count += 1;
        }
        let labels = &labels[..count];
        let (name, kind) = (question.qname(), question.qtype());
        let links = relayed_links(zone, self.message, client).unwrap_or_default();
        let client = links.first().map_or(client, |link| link.address);
        // The public records of the type HTTPS could lead a browser past the proxy. Mail and challenges stay outside.
        if matches!(kind, Rtype::A | Rtype::AAAA | Rtype::HTTPS)
            && let Some(proxies) = zone.find_private_site(labels, client)
        {
            return self
                .write(|answers| !proxies.has(kind) || push(answers, name, kind, TTL, proxies, rotation), |_| true);
        }

        let found = zone.find(labels, client);
        if kind == Rtype::ANY && !matches!(found, ZoneLookup::Empty | ZoneLookup::Nothing | ZoneLookup::Elsewhere) {
            return self.write(|answers| push_any(answers, name), |_| true);
        }
        match found {
            // Only the server of a podman bridge knows these. A refusal makes the resolver try it next; a negative
            // answer from outside would not.
            ZoneLookup::Elsewhere if below(labels, &["dns", "podman"]).is_some() => {
                (self.rcode, self.is_ours) = (OptRcode::REFUSED, false);
                self.write(|_| true, |_| true)
            }
            // Other types belong to the outside, where an alias such as `example.com` has them. Docker's resolver does the same.
            ZoneLookup::Elsewhere if matches!(kind, Rtype::A | Rtype::AAAA | Rtype::MX) => {
                let short = match others {
                    Some(may_reach) => zone.find_reachable(labels, client, may_reach),
                    None if links.is_empty() => zone.find_short(labels, client),
                    None => zone.find_relayed(labels, &links),
                };
                let Some(addresses) = short else { return QueryOutcome::Elsewhere };
                self.is_ours = false;
                self.write(
                    |answers| !addresses.has(kind) || push(answers, name, kind, MOVING_TTL, &addresses, rotation),
                    |_| true,
                )
            }
            ZoneLookup::Elsewhere => QueryOutcome::Elsewhere,
            ZoneLookup::Addresses(addresses) if addresses.has(kind) => {
                self.write(|answers| push(answers, name, kind, TTL, &addresses, rotation), |_| true)
            }
            // A container in one of the client's networks may start, or become known, at any moment.
            ZoneLookup::Far(addresses) if addresses.has(kind) => {
                self.write(|answers| push(answers, name, kind, MOVING_TTL, addresses, rotation), |_| true).into_denial()
            }
            ZoneLookup::Far(_) if matches!(kind, Rtype::A | Rtype::AAAA) => self.nothing(zone, labels).into_denial(),
            ZoneLookup::Address(IpAddr::V4(v4)) if kind == Rtype::A => {
                self.write(|answers| answers.push((name, Class::IN, TTL, A::new(v4))).is_ok(), |_| true)
            }
            ZoneLookup::Address(IpAddr::V6(v6)) if kind == Rtype::AAAA => {
                self.write(|answers| answers.push((name, Class::IN, TTL, Aaaa::new(v6))).is_ok(), |_| true)
            }
            ZoneLookup::Service(record) => self.service(zone, labels, name, kind, &record, rotation),
            ZoneLookup::Pointer(target) if kind == Rtype::PTR => {
                self.write(|answers| answers.push((name, Class::IN, TTL, Ptr::new(&target))).is_ok(), |_| true)
            }
            ZoneLookup::Apex if kind == Rtype::SOA => {
                self.write(|answers| answers.push((name, Class::IN, TTL, soa(zone))).is_ok(), |_| true)
            }
            ZoneLookup::Apex if kind == Rtype::NS => {
                self.write(|answers| answers.push((name, Class::IN, TTL, Ns::new(&zone.server))).is_ok(), |_| true)
            }
            ZoneLookup::Nothing => {
                self.rcode = OptRcode::NXDOMAIN;
                self.nothing(zone, labels).into_denial()
            }
            _ => self.nothing(zone, labels),
        }
    }

    /// A negative answer, with how long it may be cached.
    fn nothing(&self, zone: &DnsZone, labels: &[&[u8]]) -> QueryOutcome {
        let apex = zone.zone_of(labels);
        self.write(|_| true, |authority| authority.push((apex, Class::IN, NEGATIVE_TTL, soa(zone))).is_ok())
    }

    /// Answers for a service's name. Addresses of instances are kept for a second only.
    fn service(
        &self,
        zone: &DnsZone,
        labels: &[&[u8]],
        name: &ParsedName<&[u8]>,
        kind: Rtype,
        record: &ServiceDnsData,
        rotation: usize,
    ) -> QueryOutcome {
        let ttl = if record.is_moving { MOVING_TTL } else { TTL };
        let (v4, v6) = (&record.addresses.v4, &record.addresses.v6);
        match kind {
            Rtype::A | Rtype::AAAA if record.addresses.has(kind) => {
                self.write(|answers| push(answers, name, kind, ttl, &record.addresses, rotation), |_| true)
            }
            Rtype::SRV if !record.targets.is_empty() => self.targets(zone, labels, name, &record.targets),
            // If a service has an address in one family, no client needs the other.
            Rtype::A | Rtype::AAAA if !(v4.is_empty() && v6.is_empty()) => self.nothing(zone, labels),
            Rtype::A | Rtype::AAAA | Rtype::SRV => self.nothing(zone, labels).into_denial(),
            _ => self.nothing(zone, labels),
        }
    }

    /// Instances with their ports, plus their addresses if everything fits.
    fn targets(
        &self,
        zone: &DnsZone,
        labels: &[&[u8]],
        name: &ParsedName<&[u8]>,
        targets: &[SrvTarget],
    ) -> QueryOutcome {
        let hosts: Vec<WireName> =
            targets.iter().filter_map(|target| zone.address_name(target.address, labels)).collect();
        let push = |answers: &mut AnswerSection| {
            targets.iter().zip(&hosts).all(|(target, host)| {
                let srv = Srv::new(target.priority, target.weight, target.port, host);
                answers.push((name, Class::IN, MOVING_TTL, srv)).is_ok()
            })
        };
        let beside = |additional: &mut AdditionalSection| {
            targets.iter().zip(&hosts).all(|(target, host)| match target.address {
                IpAddr::V4(ip) => additional.push((host, Class::IN, MOVING_TTL, A::new(ip))).is_ok(),
                IpAddr::V6(ip) => additional.push((host, Class::IN, MOVING_TTL, Aaaa::new(ip))).is_ok(),
            })
        };
        match self.write_all(push, |_| true, beside) {
            (whole, true) => whole,
            // Omit the addresses: a client can query them, but cannot guess missing instances.
            (_, false) => self.write(push, |_| true),
        }
    }

    fn write(
        &self,
        answers: impl FnOnce(&mut AnswerSection) -> bool,
        authorities: impl FnOnce(&mut AuthoritySection) -> bool,
    ) -> QueryOutcome {
        self.write_all(answers, authorities, |_| true).0
    }

    /// Writes the answer, with as many whole records as fit, and reports whether all did.
    fn write_all(
        &self,
        answers: impl FnOnce(&mut AnswerSection) -> bool,
        authorities: impl FnOnce(&mut AuthoritySection) -> bool,
        additionals: impl FnOnce(&mut AdditionalSection) -> bool,
    ) -> (QueryOutcome, bool) {
        let target = StaticCompressor::new(Vec::with_capacity(PLAIN_BYTES.into()));
        let Ok(mut builder) = MessageBuilder::from_target(target);
        let opt = if self.edns { OPT_BYTES } else { 0 };
        builder.set_push_limit(self.limit.saturating_sub(opt));
        // A question that cannot be read is not repeated.
        let unreadable = self.rcode == OptRcode::FORMERR;
        let mut answer = match unreadable {
            false => builder.start_error(self.message, self.rcode.rcode()),
            true => {
                let header = builder.header_mut();
                header.set_id(self.message.header().id());
                header.set_qr(true);
                header.set_opcode(self.message.header().opcode());
                header.set_rcode(Rcode::FORMERR);
                builder.answer()
            }
        };
        answer.header_mut().set_aa(self.is_ours);
        answer.header_mut().set_ra(true);
        let is_whole = answers(&mut answer);
        let mut authority = answer.authority();
        let _ = authorities(&mut authority);
        let mut additional = authority.additional();
        let fits = additionals(&mut additional);
        if !is_whole {
            // Over TCP the client has no fallback, and the first records are as good as any.
            additional.header_mut().set_tc(!self.is_tcp);
        }
        additional.clear_push_limit();
        if self.edns {
            let rcode = self.rcode;
            let written = additional.opt(|opt| {
                opt.set_udp_payload_size(OUR_BYTES);
                opt.set_rcode(rcode);
                Ok(())
            });
            if written.is_err() {
                return (QueryOutcome::Nothing, false);
            }
        }
        (QueryOutcome::Reply(additional.finish().into_target()), is_whole && fits)
    }
}

fn soa(zone: &DnsZone) -> Soa<&crate::zone::WireName> {
    let second = Ttl::from_secs(1);
    Soa::new(&zone.server, &zone.mailbox, Serial(zone.serial), Ttl::from_secs(30), second, Ttl::from_secs(60), second)
}

fn rotated<T: Copy>(list: &[T], rotation: usize) -> impl Iterator<Item = T> + '_ {
    let at = if list.is_empty() { 0 } else { rotation % list.len() };
    list[at..].iter().chain(&list[..at]).copied()
}

/// Appends the addresses of the queried family.
fn push(
    answers: &mut AnswerSection,
    name: &impl ToName,
    kind: Rtype,
    ttl: Ttl,
    addresses: &NameAddresses,
    rotation: usize,
) -> bool {
    match kind {
        Rtype::A => rotated(&addresses.v4, rotation).all(|ip| answers.push((name, Class::IN, ttl, A::new(ip))).is_ok()),
        _ => rotated(&addresses.v6, rotation).all(|ip| answers.push((name, Class::IN, ttl, Aaaa::new(ip))).is_ok()),
    }
}

fn push_any(answers: &mut AnswerSection, name: &impl ToName) -> bool {
    let text = |text: &'static [u8]| CharStr::from_octets(text);
    match (text(b"RFC8482"), text(b"")) {
        (Ok(cpu), Ok(os)) => answers.push((name, Class::IN, TTL, Hinfo::new(cpu, os))).is_ok(),
        _ => false,
    }
}

#[cfg(test)]
#[path = "answer_tests.rs"]
mod tests;
