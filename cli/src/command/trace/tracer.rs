//! The steps of a request inside a proxy, which are the same on plain hosts, in Kubernetes and in the mesh.

use std::net::{IpAddr, SocketAddr};

use http::request::Parts;
use overlay_control::api::{PoolInstance, Trace, TraceOutcome, TraceRequest, TraceStep, UpstreamFailure, call};
use overlay_control::codes::Code;
use overlay_control::first_names;
use overlay_routes::access::{self, AccessVerdict};
use overlay_routes::admission::{AddressesOnly, ClientRefusal, NameScope, SiteClient, admit};
use overlay_routes::closed::CLOSING_RULE;
use overlay_routes::matching::{describe, why_not};
use overlay_routes::normalise::{self, CheckedRequest, PathForm};
use overlay_routes::rewrite::Scheme;
use overlay_routes::values::RuleTarget;
use overlay_routes::{Reason, Rule, Site, cors};
use overlay_wire::policy::RequestCheck;

use crate::args::TraceArgs;
use crate::command::Context;
use crate::output::CliError;
use crate::units;

/// The most rules that are shown beside the winner.
const MAX_OTHER_RULES: usize = 12;

/// The steps so far, all on the proxy's host.
pub(super) struct RequestTracer {
    pub(super) host: String,
    pub(super) steps: Vec<TraceStep>,
    /// The failures that the proxy reports for the site, and later only those for the chosen rule.
    failures: Vec<UpstreamFailure>,
    /// The step at which requests have failed lately. It ends the trace, unless another step explains that.
    failed_step: Option<TraceStep>,
    login: Option<LoginService>,
}

/// The service that decides about the requests of the chosen rule.
struct LoginService {
    service: String,
    /// One of its instances that get requests, or the reason why there is none.
    instance: Result<SocketAddr, String>,
    /// The addresses from which the proxy calls it.
    sources: Vec<IpAddr>,
    /// The position of the step that follows it, once the request has got that far.
    next_step: Option<usize>,
}

impl RequestTracer {
    pub(super) fn new(host: String) -> Self {
        Self { host, steps: Vec::new(), failures: Vec::new(), failed_step: None, login: None }
    }

    /// Takes the failures that a proxy reports for the site.
    pub(super) fn note_failures(&mut self, failures: impl IntoIterator<Item = UpstreamFailure>) {
        self.failures.extend(failures);
    }

    /// Takes the service of the rule's `forward_auth`. `fault` explains a pool without instances.
    pub(super) fn note_login(
        &mut self,
        service: &str,
        pool: Option<&Vec<PoolInstance>>,
        fault: &str,
        sources: &[IpAddr],
    ) {
        let instance = pool.into_iter().flatten().find(|instance| instance.weight > 0);
        let fault = if fault.is_empty() { format!("{service} has no healthy instance") } else { fault.to_owned() };
        self.login = Some(LoginService {
            service: service.to_owned(),
            instance: instance.map(|instance| instance.address).ok_or(fault),
            sources: sources.to_vec(),
            next_step: None,
        });
    }

    /// Ends the trace if the login has no instance.
    fn ask_login(&mut self) -> Option<()> {
        let Some(login) = &mut self.login else { return Some(()) };
        let Err(fault) = &login.instance else {
            login.next_step = Some(self.steps.len());
            return Some(());
        };

        let cause = format!("The login service cannot be reached: {fault}");
        let next = format!("a working {}, or a correct `forward_auth.to`; see `overlayctl status`", login.service);
        self.refuse("authentication", Reason::AuthUnavailable, &cause, Some(next))
    }

    /// Follows the packets from the proxy to the login. If they are stopped, the trace ends there instead.
    pub(super) fn reach_login(&mut self, context: &mut Context<'_>, args: &TraceArgs) -> Option<()> {
        let Some(LoginService { service, instance: Ok(to), sources, next_step: Some(next_step) }) = self.login.take()
        else {
            return Some(());
        };
        let from = sources.iter().find(|from| from.is_ipv4() == to.is_ipv4() && !to.ip().is_loopback());
        let query = from.map(|from| packet(args, &from.to_string(), (&to.ip().to_string(), to.port())));
        // Only the hosts at the two ends can trace the packets.
        let last = query.and_then(|query| context.call(query).ok()?.steps.pop());
        let Some(step) = last.filter(|step| step.outcome != TraceOutcome::Pass) else { return Some(()) };

        self.steps.truncate(next_step);
        self.steps
            .push(TraceStep { text: format!("on the path to the login {service} at {to}: {}", step.text), ..step });
        None
    }

    pub(super) fn add(&mut self, step: &str, outcome: TraceOutcome, text: String, permit: Option<String>) {
        self.steps.push(TraceStep { host: self.host.clone(), step: step.to_owned(), outcome, text, permit });
    }

    pub(super) fn pass(&mut self, step: &str, text: String) {
        self.add(step, TraceOutcome::Pass, text, None);
    }

    /// Ends the trace with an answer of the proxy's own.
    pub(super) fn refuse<T>(&mut self, step: &str, reason: Reason, more: &str, permit: Option<String>) -> Option<T> {
        let outcome = match reason {
            Reason::Closed | Reason::SourceDenied | Reason::RequestDenied | Reason::CertificateDenied => {
                TraceOutcome::Denied
            }
            Reason::NoSite | Reason::NoRule => TraceOutcome::NoRoute,
            Reason::NoInstance => TraceOutcome::PathDown,
            _ if reason.status().as_u16() < 400 => TraceOutcome::Pass,
            _ => TraceOutcome::Dropped,
        };
        let text =
            format!("the proxy answers {} {}: {} {more}", reason.status().as_u16(), reason.name(), reason.meaning());
        self.add(step, outcome, text.trim_end().to_owned(), permit);
        None
    }

    /// Ends the trace because of the client's address.
    pub(super) fn deny<T>(&mut self, rule: &Rule, refusal: ClientRefusal, client: IpAddr) -> Option<T> {
        if rule.name.as_deref() == Some(CLOSING_RULE) {
            let cause = "A later release has written the site, so it is closed here.";
            return self.refuse("source", Reason::Closed, cause, Some("an upgrade of this host".to_owned()));
        }
        if refusal == ClientRefusal::Denied("visitors") {
            let cause = format!(
                "The visitors of this rule are {}.",
                first_names(rule.visitors.iter().map(ToString::to_string))
            );
            let permit = "an entry for this client in every `visitors` that covers the path".to_owned();
            return self.refuse("visitors", Reason::SourceDenied, &cause, Some(permit));
        }
        let permit = format!("add {client} to the `sources` of the rule or the site, or take it out of `deny_sources`");
        self.refuse("source", Reason::SourceDenied, "", Some(permit))
    }

    /// Ends the trace unless a rule of a Gateway or the mesh admits an address.
    pub(super) fn check_address(&mut self, site: &Site, rule: &Rule, client: IpAddr) -> Option<()> {
        match admit(site, NameScope::Outer, Some(rule), &SiteClient::outside(client), &AddressesOnly) {
            Ok(_) => Some(()),
            Err(refusal) => self.deny(rule, refusal, client),
        }
    }

    /// Picks one of the instances that get requests. `more` and `next` explain that there is none.
    pub(super) fn instance(&mut self, all: Option<&Vec<PoolInstance>>, more: &str, next: String) -> Option<SocketAddr> {
        let usable: Vec<_> = all.into_iter().flatten().filter(|it| it.weight > 0).collect();
        let instance = usable.first().or_else(|| self.refuse("instance", Reason::NoInstance, more, Some(next)))?;
        let others = if usable.len() > 1 { format!(", one of {}", usable.len()) } else { String::new() };
        self.pass("instance", format!("{} on {} at {}{others}", instance.id, instance.host, instance.address));
        self.show_failure();
        Some(instance.address)
    }

    /// Shows the worst failure of the chosen rule.
    fn show_failure(&mut self) {
        let Some(failure) = self.failures.iter().min_by_key(|failure| failure.is_bypassed) else { return };
        if failure.is_bypassed {
            return self.pass("upstream", format!("other instances take over after {failure}"));
        }

        self.failed_step = Some(TraceStep {
            host: self.host.clone(),
            step: "upstream".to_owned(),
            outcome: TraceOutcome::Dropped,
            text: format!("the last request to {} failed with {failure}", failure.service),
            permit: None,
        });
    }

    /// Goes on with the packets from an address to an instance, and ends the trace.
    pub(super) fn reach(
        self,
        context: &mut Context<'_>,
        (args, traced): (&TraceArgs, &mut TracedRequest),
        (from, to): (IpAddr, SocketAddr),
        trace: Trace,
    ) -> Result<Trace, CliError> {
        let trace = Trace { to: to.ip(), port: to.port(), ..trace };
        match context.call(packet(args, &from.to_string(), (&to.ip().to_string(), to.port()))) {
            Ok(packets) => Ok(self.follow_packets(traced, *packets, trace)),
            // Only the hosts at the two ends can trace the packets.
            Err(CliError::Api(error)) if error.code == Code::Invalid.name() => {
                let missing = Some(format!("the network path, because {}; {}", error.what, error.next));
                Ok(self.end(Trace { missing, ..trace }))
            }
            Err(other) => Err(other),
        }
    }

    /// Goes on with traced packets, and ends the trace. The instance's host judges the request before the last step delivers it.
    pub(super) fn follow_packets(mut self, traced: &mut TracedRequest, mut packets: Trace, trace: Trace) -> Trace {
        let delivery = packets.steps.pop_if(|_| !packets.checks.is_empty() && packets.outcome == TraceOutcome::Pass);
        self.steps.extend(packets.steps);
        if let Some(delivery) = delivery {
            self.host.clone_from(&delivery.host);
            if self.check_l7_rules(&packets.checks, &mut traced.head).is_some() {
                self.steps.push(delivery);
            }
        }
        self.end(Trace {
            missing: packets.missing.or(trace.missing),
            checks: packets.checks,
            receiver: packets.receiver,
            ..trace
        })
    }

    fn check_l7_rules(&mut self, checks: &[RequestCheck], head: &mut Parts) -> Option<()> {
        let mut checked =
            normalise::framing(head).map_or_else(|reason| self.refuse("request", reason, "", None), Some)?;
        let access = access::admit(checks, head, &mut checked, PathForm::AsSent);

        let request = format!("{} {}", head.method, head.uri.path());
        let text = match access {
            AccessVerdict::Allowed(Some(rule)) => format!("{request} is allowed by {rule}"),
            AccessVerdict::Allowed(None) => format!("no rule refuses {request}"),
            AccessVerdict::Audited(rule) => format!("{request} passes on audit; it would be refused by {rule}"),
            AccessVerdict::Refused(rule, reason) => {
                let permit = match reason {
                    Reason::RequestDenied => format!("a rule with `http {request}` in front"),
                    _ => "a path that every server reads the same way".to_owned(),
                };
                return self.refuse("request", reason, &format!("{request} is refused by {rule}."), Some(permit));
            }
        };
        self.pass("request", text);
        Some(())
    }

    /// The trace with these steps.
    pub(super) fn end(mut self, trace: Trace) -> Trace {
        if self.steps.last().is_none_or(|step| step.outcome == TraceOutcome::Pass) {
            self.steps.extend(self.failed_step);
        }

        Trace { outcome: self.steps.last().map_or(TraceOutcome::Pass, |step| step.outcome), steps: self.steps, ..trace }
    }
}

/// The request to trace the first packet of a connection.
pub(super) fn packet(args: &TraceArgs, from: &str, (to, port): (&str, u16)) -> call::Trace {
    let (from, to, source_port) = (from.to_owned(), to.to_owned(), args.sport);
    call::Trace(TraceRequest {
        from,
        to,
        protocol: Some(6),
        source_port,
        port,
        size: 0,
        may_fragment: false,
        send: false,
    })
}

/// A trace without steps.
pub(super) fn begin(args: &TraceArgs, traced: &TracedRequest, to: IpAddr) -> Trace {
    Trace {
        packet: format!("{} {} from {}", traced.head.method, args.to, traced.client),
        from: traced.client,
        to,
        protocol: 6,
        source_port: args.sport,
        port: traced.scheme.port(),
        steps: Vec::new(),
        outcome: TraceOutcome::Pass,
        missing: None,
        sent: None,
        filter: None,
        checks: Vec::new(),
        receiver: None,
        source_namespace: None,
        names: Default::default(),
    }
}

pub(super) struct TracedRequest {
    pub(super) head: Parts,
    pub(super) scheme: Scheme,
    pub(super) client: IpAddr,
    /// Whether the client is a container or a host of the overlay.
    pub(super) is_inside: bool,
    /// The setting of the proxy that has the request.
    pub(super) paths: PathForm,
}

/// Follows a request from its rule to the service that gets most such requests, and rewrites it as the rule does.
pub(super) fn serve<'a>(
    tracer: &mut RequestTracer,
    (traced, checked): (&mut TracedRequest, &CheckedRequest),
    (site, rule): (&Site, &'a Rule),
) -> Option<&'a RuleTarget> {
    if rule.cors.is_some() && cors::is_preflight(&traced.head) {
        return tracer.refuse("cors", Reason::Preflight, "", None);
    }
    filters(tracer, site, rule, traced.client);
    tracer.ask_login()?;
    // Without an instance of its own, the rule can only have failed at its login.
    if rule.respond.is_some() || rule.redirect.is_some() {
        tracer.show_failure();
    }
    if let Some(fixed) = &rule.respond {
        let outcome = if fixed.is_refusal() { TraceOutcome::Denied } else { TraceOutcome::Pass };
        let text = format!("the proxy answers {} itself, with {} bytes", fixed.status.as_u16(), fixed.body.len());
        tracer.add("respond", outcome, text, fixed.is_refusal().then(|| "a rule without `respond`".to_owned()));
        return None;
    }
    if let Some(redirect) = &rule.redirect {
        let place = redirect.location(rule.matched(), (traced.scheme, checked), &traced.head.uri);
        let place = place.map_or_else(|reason| tracer.refuse("redirect", reason, "", None), Some)?;
        tracer.pass(
            "redirect",
            format!(
                "the proxy answers {} with {}",
                redirect.status().as_u16(),
                String::from_utf8_lossy(place.as_bytes())
            ),
        );
        return None;
    }
    let target = rule
        .rewrite
        .as_ref()
        .map_or(Ok(traced.head.uri.clone()), |rewrite| rewrite.apply(rule.matched(), &traced.head.uri));
    let target = target.map_or_else(|reason| tracer.refuse("rewrite", reason, "", None), Some)?;
    let total: u32 = rule.to.0.iter().map(|(_, weight)| weight).sum();
    let shares: Vec<String> = rule
        .to
        .0
        .iter()
        .map(|(to, weight)| format!("{to} {}", units::percent(f64::from(*weight) * 100.0 / f64::from(total))))
        .collect();
    let (to, _) = rule.to.0.iter().rev().max_by_key(|(_, weight)| *weight)?;
    let service = if shares.len() > 1 { format!("{}; following {to}", shares.join(", ")) } else { to.to_string() };
    tracer.pass("service", if site.settings.passthrough { service } else { format!("{service}, which gets {target}") });
    traced.head.uri = target;
    inject(tracer, rule).map(|()| to)
}

/// Shows a rule's fault. The trace ends if no request gets past it.
fn inject(tracer: &mut RequestTracer, rule: &Rule) -> Option<()> {
    let Some(fault) = &rule.fault else { return Some(()) };
    let percent = fault.percent.unwrap_or(100.0);
    let is_late = fault.delay.is_some_and(|delay| delay.duration() >= rule.timeout());
    let status = if is_late { Some(Reason::Timeout.status().as_u16()) } else { fault.status };
    let effects = [fault.delay.map(|delay| format!("a delay of {delay}")), status.map(|it| format!("the answer {it}"))];
    let effects: Vec<String> = effects.into_iter().flatten().collect();
    let text = format!("{} of these requests get {}", units::percent(percent), effects.join(" and "));
    if status.is_some() && percent >= 100.0 {
        tracer.add("fault", TraceOutcome::Dropped, text, Some("a rule without `fault`".to_owned()));
        return None;
    }
    tracer.pass("fault", text);
    Some(())
}

/// Routes a request, and returns the position of its rule.
pub(super) fn choose_rule(
    tracer: &mut RequestTracer,
    site: &Site,
    traced: &mut TracedRequest,
    checked: &CheckedRequest,
) -> Option<usize> {
    let found = site.route(&mut traced.head, &mut checked.clone(), traced.paths);
    if let Err(reason) = found
        && reason != Reason::NoRule
    {
        return tracer.refuse("rule", reason, "", None);
    }

    let head = &traced.head;
    let winner = found.ok().map(|at| &site.rules[at]);
    let losers = site.rules.iter().enumerate().filter(|(at, _)| found != Ok(*at));
    let mut losers: Vec<_> = losers.map(|(at, rule)| (at, rule, why_not(rule, winner, head))).collect();
    // Those with the right path come first, because they are what people wonder about.
    losers.sort_by_key(|(.., (_, has_path))| !has_path);
    if let Ok(at) = found {
        tracer.failures.retain(|failure| failure.rules.contains(&at));
        tracer.pass("rule", format!("{} wins: {}", site.rule_name(at), describe(&site.rules[at])));
    }
    losers.iter().take(MAX_OTHER_RULES).for_each(|(at, rule, (why, _))| {
        tracer.pass("other rule", format!("{} ({}): {why}", site.rule_name(*at), describe(rule)))
    });
    if losers.len() > MAX_OTHER_RULES {
        tracer.pass("other rule", format!("{} more lose too", losers.len() - MAX_OTHER_RULES));
    }
    found.ok().or_else(|| tracer.refuse("rule", Reason::NoRule, "", None))
}

/// Names the filters whose outcome only a real request shows.
fn filters(tracer: &mut RequestTracer, site: &Site, rule: &Rule, client: IpAddr) {
    let logs_in = rule.authenticates_client(client);
    if rule.authenticates() && !logs_in {
        tracer.pass("skip_login", format!("{client} needs no login"));
    }

    let demands = [
        (site.settings.client_ca.is_some(), "a client certificate"),
        (logs_in && !rule.basic_auth.is_empty(), "a password"),
        (logs_in && rule.jwt.is_some(), "a token"),
        (logs_in && rule.forward_auth.is_some(), "the permission of its authentication service"),
    ];
    let others = [
        (!site.settings.rate_limit.is_empty() || !rule.rate_limit.is_empty(), "rate_limit"),
        (rule.rate_limit.iter().any(|limit| limit.group.is_some()), "rate_limit.group"),
        (rule.request_headers.is_some(), "request_headers"),
        (rule.response_headers.is_some(), "response_headers"),
        (rule.cors.is_some(), "cors"),
        (rule.mirror.is_some(), "mirror"),
        (rule.affinity.is_some(), "affinity"),
        (rule.retry.is_some(), "retry"),
        (rule.cache, "cache"),
        (rule.compress, "compress"),
    ];
    for (step, start, listed) in [("authentication", "the client needs ", &demands[..]), ("filters", "", &others[..])] {
        let names: Vec<&str> = listed.iter().filter(|(is_on, _)| *is_on).map(|(_, name)| *name).collect();
        if !names.is_empty() {
            tracer.pass(step, format!("{start}{}", names.join(", ")));
        }
    }
}
