//! The path from a container to a domain: the decision on its query, and then the filter's on a connection to the answer.
//!
//! This host looks the name up itself, and shows the answer to a copy of its tables. So a trace opens nothing.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use overlay_control::api::{DomainTest, Response, Trace, TraceOutcome, TraceRequest, TraceStep};
use overlay_control::{ApiError, Code};
use overlay_dataplane::learned::{LearnedAddress, LearnedTable, LocalPod, addresses_in};
use overlay_dataplane::policy::{NameQuery, QueryVerdict};
use overlay_dataplane::{
    DecidedBy, DefaultReason, DropReason, FlowTuple, PacketStage, PacketTables, PathStep, StepOutcome, explain,
};
use overlay_wire::packet::protocol::{ICMP, ICMPV6};
use overlay_wire::policy::{RuleProtocol, domain};

use super::{PacketEnd, PacketTracer};
use crate::discovery::names::{OwnLookups, allowing_line, refusal_text, with_advice};
use crate::requests::not_found;

const PREFIX: &str = "domain:";
/// The addresses that stand for a name which has none (RFC 5737, RFC 3849).
const ASSUMED_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);
const ASSUMED_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1);

/// The decisions on the way to a domain.
pub(crate) struct DomainPath {
    /// The outcome of the query, as text.
    pub(crate) query: String,
    pub(crate) tuple: FlowTuple,
    /// The last one decides. If the query is refused, there is only one.
    pub(crate) steps: Vec<PathStep>,
    pub(crate) tables: PacketTables,
    is_answered: bool,
}

impl PacketTracer {
    /// Whether a word that names nothing in the cluster may be an outside name.
    pub(super) fn is_domain(&self, word: &str) -> bool {
        let own = format!("*.{}", self.settings.config.load().dns.domain.trim_end_matches('.'));
        word.starts_with(PREFIX) || name_in(word).is_some_and(|name| name.contains('.') && !domain::covers(&own, &name))
    }

    pub(super) async fn trace_domain(&self, request: &TraceRequest) -> Result<Response, ApiError> {
        let protocol = request.protocol.unwrap_or(ICMP);
        let test = DomainTest { from: request.from.clone(), to: request.to.clone(), protocol, port: request.port };
        let DomainPath { query, tuple, steps, is_answered, .. } = self.to_domain(&test).await?;

        let traffic = traffic_of(&tuple);
        let name = name_in(&request.to).unwrap_or_default();
        let line = allowing_line(&self.plumbing, &traffic, tuple.src, &name);
        let permit = line.map(|line| format!("the rule `{line}`, in front (`overlayctl policy apply FILE`)"));
        let step = |stage: &str, text, passes: bool| {
            let step = self.own_step(stage, if passes { TraceOutcome::Pass } else { TraceOutcome::Denied }, text);
            TraceStep { permit: permit.clone().filter(|_| !passes), ..step }
        };
        let of_filter = steps
            .into_iter()
            .filter(|_| is_answered)
            .map(|it| step(&it.stage.to_string(), it.detail, it.outcome == StepOutcome::Pass));
        let steps = Vec::from_iter([step("dns", query, is_answered)].into_iter().chain(of_filter));

        let outcome = steps.last().map_or(TraceOutcome::Pass, |step| step.outcome);
        let missing =
            format!("the path after the filter; trace {} once the container has looked the name up", tuple.dst);
        Ok(Response::Trace(Box::new(Trace {
            packet: format!("{traffic} {} -> {name}", tuple.src),
            from: tuple.src,
            to: tuple.dst,
            protocol: tuple.protocol,
            source_port: tuple.src_port,
            port: tuple.dst_port,
            steps,
            outcome,
            missing: (outcome == TraceOutcome::Pass).then_some(missing),
            sent: None,
            filter: None,
            checks: Vec::new(),
            receiver: None,
            source_namespace: None,
            names: self.directory().index().names(&tuple),
        })))
    }

    pub(crate) async fn to_domain(&self, test: &DomainTest) -> Result<DomainPath, ApiError> {
        let unknown = || not_found("container, host, service or domain", &test.to, "overlayctl endpoint list");
        let name = name_in(&test.to).filter(|_| self.is_domain(&test.to)).ok_or_else(unknown)?;
        // Without the prefix, the name may be a mistyped container or a site. Callers look further if it is "not found".
        let code = if test.to.starts_with(PREFIX) { Code::Invalid } else { Code::NotFound };
        let source = self.own_container(&test.from, code).await?;
        let lookups = OwnLookups::new(&self.containers.name_state, &self.plumbing);
        let shared = &self.packet_path.shared;
        let addresses = shared.learned.addresses_of(self.containers.name_state.zone.load().links_of(&source));
        let mut tables = shared.snapshot.load().tables.clone();

        let alias = shared.learned.alias_of(&addresses, &name);
        let is_of_cluster = lookups.is_kubernetes_name(&name);
        let query =
            NameQuery { addresses: &addresses, name: &name, alias: alias.as_deref(), is_of_cluster, has_engine: false };
        let is_echo = matches!(test.protocol, ICMP | ICMPV6);
        let protocol = if !is_echo {
            test.protocol
        } else if source.is_ipv4() {
            ICMP
        } else {
            ICMPV6
        };
        let assumed = if source.is_ipv4() { IpAddr::from(ASSUMED_V4) } else { ASSUMED_V6.into() };
        let mut tuple = FlowTuple { src: source, dst: assumed, protocol, src_port: 0, dst_port: test.port };

        let refusal = match tables.policy.judge_query(&query) {
            QueryVerdict::Refuse(place) => {
                let line = allowing_line(&self.plumbing, &traffic_of(&tuple), source, &name);
                Some((refusal_text(&tables.policy, place), line, place))
            }
            QueryVerdict::Undecided => Some(("the container's labels are not known yet".to_owned(), None, None)),
            QueryVerdict::Forward | QueryVerdict::LeaveToEngine => None,
        };
        if let Some((why, line, place)) = refusal {
            let query = format!("DNS gives no answer for {name}; {why}");
            let decided_by = Some(place.map_or(DecidedBy::Default(DefaultReason::Deny), DecidedBy::Rule));
            let step = PathStep {
                stage: PacketStage::Policy,
                outcome: StepOutcome::Drop(DropReason::PolicyDeny),
                detail: with_advice(query.clone(), line.as_deref(), place),
                decided_by,
            };
            return Ok(DomainPath { query, tuple, steps: vec![step], tables, is_answered: false });
        }

        let response = lookups.ask(source, &name, source.is_ipv4()).await.unwrap_or_default();
        let found = addresses_in(&response).into_iter().find(|address| address.is_ipv4() == source.is_ipv4());
        if found.is_none() && !test.to.starts_with(PREFIX) {
            return Err(unknown());
        }
        tuple.dst = found.unwrap_or(assumed);
        let query = match found {
            Some(address) if tables.policy.learned_about(source, address).are_expired => {
                format!("{name} is {address}; the container's last DNS response has expired, so it must query again")
            }
            Some(address) => format!("{name} is {address}"),
            None => format!("the container may ask for {name}, but it has no address now; {assumed} stands for it"),
        };

        let learned = LearnedTable::new(Instant::now(), Duration::ZERO);
        let pod = LocalPod { id: String::new(), addresses: addresses.clone() };
        let entry = |name: &str| LearnedAddress { address: tuple.dst, name: name.into(), expires_s: u32::MAX };
        learned.set_pods(BTreeSet::from([pod.clone()]));
        learned.merge([(pod, [&name].into_iter().chain(&alias).map(|name| entry(name)).collect())].into());
        learned.handle_answer(&addresses, &response, Instant::now());
        tables.policy = tables.policy.with_learned(Some(Arc::new(learned)), &tables.owners);
        let steps = explain(&tables, &tuple, |address| self.is_own(address));
        Ok(DomainPath { query, tuple, steps, tables, is_answered: true })
    }

    /// The first address of a word that is one of this host's containers. Only their own host judges their queries.
    async fn own_container(&self, word: &str, refusal_code: Code) -> Result<IpAddr, ApiError> {
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        let candidates = self.candidates(word, PacketEnd::Source, &leases).await?;
        let snapshot = self.packet_path.shared.snapshot.load();
        let refused =
            |why, next| ApiError::new(refusal_code, format!("no domain can be tested from {word}"), why, next);
        if snapshot.tables.is_node {
            return Err(refused("pods ask the cluster's DNS", "trace one of the domain's addresses"));
        }

        let is_own = |address: &IpAddr| !self.packet_path.shared.learned.addresses_of(&[*address]).is_empty();
        let elsewhere = || refused("it is not a container of this host", "run the command on the container's host");
        candidates.into_iter().find(is_own).ok_or_else(elsewhere)
    }
}

/// A flow's protocol and port, as a rule has them.
fn traffic_of(tuple: &FlowTuple) -> String {
    let protocol = RuleProtocol::Number(tuple.protocol);
    if protocol.has_ports() { format!("{protocol}/{}", tuple.dst_port) } else { protocol.to_string() }
}

/// The name in a word, with or without `domain:`.
fn name_in(word: &str) -> Option<String> {
    domain::parse(word.strip_prefix(PREFIX).unwrap_or(word)).filter(|name| domain::is_name(name))
}
