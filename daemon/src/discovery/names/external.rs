//! A query for a name that is not the overlay's. The policy decides the outcome, and this carries that out.

use std::net::IpAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Instant;

use overlay_dataplane::CompiledPolicy;
use overlay_dataplane::history::selector_of_container;
use overlay_dataplane::policy::{LookupVerdict, NameQuery, QueryVerdict, UNNAMED};
use overlay_forwarder::shared::ForwarderState;
use overlay_plumbing::PlumbingHandle;
use overlay_services::{
    DnsQuestion, DnsTransport, DnsZone, QueryClient, QueryOutcome, answer_from_other_networks, failure, question,
    relayed_for,
};
use overlay_wire::dns_relay::{DnsRelayAction, PlainQuery};
use overlay_wire::policy::domain;

use super::forward::{self, ClientTransport, DnsForwarder, ForwardError, NXDOMAIN, REFUSED, SERVFAIL, has_records};
use super::{LookupEvent, NameParts};

/// The types of records that give addresses: A, AAAA, SVCB and HTTPS.
const ADDRESS_TYPES: [u16; 4] = [1, 28, 64, 65];

/// A query, with all that is read of it.
pub(super) struct ExternalQuery<'a> {
    bytes: &'a [u8],
    pub(super) question: DnsQuestion,
    requester: QueryClient,
    /// The container or other client that wants the answer.
    pub(super) client: IpAddr,
    /// Whether the Docker plugin asks on its behalf.
    pub(super) is_relayed: bool,
}

impl<'a> ExternalQuery<'a> {
    pub(super) fn parse(parts: &NameParts, bytes: &'a [u8], requester: QueryClient) -> Option<Self> {
        let (_, question) = question(bytes)?;
        let relayed = relayed_for(&parts.zone.load(), bytes, requester.address);
        Some(Self {
            bytes,
            question,
            requester,
            client: relayed.unwrap_or(requester.address),
            is_relayed: relayed.is_some(),
        })
    }

    /// A response with only a code, which the plugin handles as it is told.
    pub(super) fn failure(&self, code: u8, handling: DnsRelayAction) -> Option<Vec<u8>> {
        failure(self.bytes, code).map(|response| self.with_relay_action(response, handling))
    }

    fn with_relay_action(&self, mut response: Vec<u8>, handling: DnsRelayAction) -> Vec<u8> {
        if self.is_relayed {
            handling.emit(&mut response);
        }
        response
    }
}

pub(super) struct ExternalResolver {
    parts: NameParts,
    forwarder: DnsForwarder,
}

impl ExternalResolver {
    pub(super) fn new(parts: NameParts) -> Self {
        Self { forwarder: DnsForwarder::new(parts.clone()), parts }
    }

    /// Answers a query. `rotation` rotates the order of addresses. Docker's resolver is left nothing before the warm-up is over, because
    /// the plugin would wait for that.
    pub(super) async fn answer(
        &self,
        query: &ExternalQuery<'_>,
        rotation: usize,
        is_warmed_up: bool,
    ) -> Option<Vec<u8>> {
        let NameParts { upstreams, internal_clients, counters, .. } = &self.parts;
        let ExternalQuery { question, client, .. } = query;
        let shared = internal_clients.shared();
        let (addresses, name) = (self.container_addresses(*client), question.name());
        let alias = shared.learned.alias_of(&addresses, &name);
        let verdict = shared.snapshot.load().tables.policy.judge_query(&NameQuery {
            addresses: &addresses,
            name: &name,
            alias: alias.as_deref(),
            is_of_cluster: upstreams.cluster_server(question).is_some(),
            has_engine: query.is_relayed && is_warmed_up,
        });

        // Forwarding a query from one of our upstream servers would make a loop.
        let is_loop = upstreams.servers().iter().any(|server| server.ip() == *client);
        let may_forward = !is_loop && !internal_clients.contains(*client);
        let may_search = may_forward && matches!(verdict, QueryVerdict::Forward | QueryVerdict::LeaveToEngine);
        if question.is_bare()
            && let Some(response) = self.in_other_networks(query, rotation)
            && !(may_search && forward::exists_outside(&self.forwarder, question, *client).await)
        {
            counters.answered.fetch_add(1, Relaxed);
            return Some(response);
        }

        let is_for_addresses = ADDRESS_TYPES.contains(&question.record_type());
        let mut noted = LookupEvent { client: *client, name, alias, is_for_addresses, refused_by: None };
        match verdict {
            QueryVerdict::Undecided => query.failure(SERVFAIL, DnsRelayAction::Repeat),
            QueryVerdict::Refuse(place) => {
                counters.refused.fetch_add(1, Relaxed);
                let refusal = refusal_text(&shared.snapshot.load().tables.policy, place);
                // No rule gives an internal network a way out.
                let line =
                    allowing_line(&internal_clients.plumbing, "any", *client, &noted.name).filter(|_| may_forward);
                noted.refused_by = Some(with_advice(refusal, line.as_deref(), place));
                self.parts.lookups.note(noted);
                // After REFUSED, some resolvers give up on the rest of their search list, and others try the next server.
                query.failure(
                    NXDOMAIN,
                    if question.is_bare() { DnsRelayAction::AskForNeighbour } else { DnsRelayAction::PassOn },
                )
            }
            QueryVerdict::LeaveToEngine => query.failure(REFUSED, DnsRelayAction::AskEngine),
            QueryVerdict::Forward if !may_forward => {
                counters.refused.fetch_add(1, Relaxed);
                query.failure(REFUSED, DnsRelayAction::AskEngine)
            }
            QueryVerdict::Forward => self.forward(query, &addresses, noted).await,
        }
    }

    async fn forward(&self, query: &ExternalQuery<'_>, addresses: &[IpAddr], noted: LookupEvent) -> Option<Vec<u8>> {
        let transport = if query.requester.transport == DnsTransport::Tcp {
            ClientTransport::Connection
        } else {
            ClientTransport::Datagram
        };
        let without_links = PlainQuery::parse(query.bytes).filter(|_| query.is_relayed).map(|it| it.with_options(&[]));
        let bytes = without_links.as_deref().unwrap_or(query.bytes);
        // Resolvers try again soon after SERVFAIL, but late or never after REFUSED.
        let response = match forward::ask(&self.forwarder, &query.question, bytes, query.client, transport).await {
            Ok(response) => response,
            Err(ForwardError::OverLimit) => return query.failure(SERVFAIL, DnsRelayAction::Repeat),
            Err(ForwardError::Timeout) => return query.failure(SERVFAIL, DnsRelayAction::PassOn),
        };

        let learned = &self.parts.internal_clients.shared().learned;
        learned.handle_answer(addresses, &response, Instant::now());
        if let Some(alias) = &noted.alias {
            learned.handle_answer_for(addresses, &response, alias, Instant::now());
        }
        if has_records(&response) && !addresses.is_empty() {
            self.note_answered(noted);
        }
        Some(query.with_relay_action(response, DnsRelayAction::PassOn))
    }

    /// Learns from an answer of Docker's resolver, which must open nothing.
    pub(super) fn handle_report(&self, response: &[u8], client: IpAddr) {
        let (shared, addresses) = (self.parts.internal_clients.shared(), self.container_addresses(client));
        let policy = &shared.snapshot.load().tables.policy;
        let is_harmless = |name: &str| policy.judge_lookup(&addresses, name) < LookupVerdict::Watched;
        shared.learned.handle_report(&addresses, response, is_harmless, Instant::now());

        // Docker answers a single label by itself, for a neighbour.
        if let Some((_, asked)) = question(response).filter(|(_, asked)| !asked.is_bare()) {
            let is_for_addresses = ADDRESS_TYPES.contains(&asked.record_type());
            self.note_answered(LookupEvent {
                client,
                name: asked.name(),
                alias: None,
                is_for_addresses,
                refused_by: None,
            });
        }
    }

    /// Whether the policy refuses a client the names that no rule has, or may do so.
    pub(super) fn is_confined(&self, client: IpAddr) -> bool {
        let policy = &self.parts.internal_clients.shared().snapshot.load().tables.policy;
        matches!(
            policy.judge_lookup(&self.container_addresses(client), UNNAMED),
            LookupVerdict::Refused(_) | LookupVerdict::Undecided
        )
    }

    fn note_answered(&self, lookup: LookupEvent) {
        if self.parts.internal_clients.packet_path.is_recording.load(Relaxed) {
            self.parts.lookups.note(lookup);
        }
    }

    fn container_addresses(&self, client: IpAddr) -> Vec<IpAddr> {
        container_addresses(self.parts.internal_clients.shared(), &self.parts.zone.load(), client)
    }

    /// The response with the containers of other networks that a rule lets the client reach.
    fn in_other_networks(&self, query: &ExternalQuery<'_>, rotation: usize) -> Option<Vec<u8>> {
        let zone = Some(self.parts.zone.load()).filter(|zone| zone.has_short_names(query.client))?;
        let snapshot = self.parts.internal_clients.shared().snapshot.load();
        let may_reach = |from, to| snapshot.tables.policy.has_rule_allowing(from, to);
        match answer_from_other_networks(&zone, query.bytes, query.requester, rotation, &may_reach) {
            QueryOutcome::Reply(response) => Some(response),
            QueryOutcome::Denial(_) | QueryOutcome::Elsewhere | QueryOutcome::Nothing => None,
        }
    }
}

/// The addresses by which the policy judges a client's queries: all of a container's, and none of any other client.
///
/// Hosts, devices and other engines' containers reach the outside without the overlay, so refusing them a name would close nothing.
pub(crate) fn container_addresses(shared: &ForwarderState, zone: &DnsZone, client: IpAddr) -> Vec<IpAddr> {
    let addresses = shared.learned.addresses_of(zone.links_of(&client));
    // A container may be too new for the table, or be another host's that a rule lets call the server's own port.
    if addresses.is_empty() && shared.snapshot.load().tables.may_be_container(client) {
        return vec![client];
    }
    addresses
}

/// The rule that allows a container some traffic to a name, and so its query; `None` if no rule can have that name.
pub(crate) fn allowing_line(plumbing: &PlumbingHandle, traffic: &str, container: IpAddr, name: &str) -> Option<String> {
    let labels = plumbing.labels().borrow().known.get(&container).cloned().unwrap_or_default();
    let source = selector_of_container(&labels, container);
    domain::is_name(name).then(|| format!("allow {traffic} from {source} to domain:{name}"))
}

/// Adds the line that allows a query to the text of its refusal by the rule at this place, or by the default.
pub(crate) fn with_advice(refusal: String, line: Option<&str>, place: Option<u32>) -> String {
    match (line, place) {
        (Some(line), Some(_)) => format!("{refusal}; to allow it, put `{line}` in front"),
        (Some(line), None) => format!("{refusal}; add `{line}`"),
        (None, _) => refusal,
    }
}

/// Names the rule at this place, or else the default, that refuses a query.
pub(crate) fn refusal_text(policy: &CompiledPolicy, place: Option<u32>) -> String {
    let rule = place.and_then(|place| Some(format!("rule {}: {}", place + 1, policy.rules().get(place as usize)?)));
    rule.unwrap_or_else(|| "default deny: no rule allows it".to_owned())
}
