//! The way of an HTTP request: proxy, certificate, rule and instance, and then the packets from the proxy to that instance.
//!
//! It runs the proxy's own normalisation and matching on the site's definition, and sends nothing.

use std::net::{IpAddr, Ipv4Addr};

use http::request::Parts;
use overlay_control::api::{
    ApiError, ProxyHost, ProxyRun, SiteDetail, Trace, TraceOutcome, TraceRequest, TraceStep, call,
};
use overlay_control::codes::Code;
use overlay_routes::matching::{describe, why_not};
use overlay_routes::normalise::{self, Checked};
use overlay_routes::rewrite::Scheme;
use overlay_routes::site::Plain;
use overlay_routes::{Reason, Rule, Site, cors, forwarded};

use crate::args::Trace as Words;
use crate::command::Context;
use crate::output::Failure;
use crate::units;

/// The most rules that are shown beside the winner.
const MAX_LOSERS: usize = 12;

/// The steps so far, all on the proxy's host.
struct Way {
    host: String,
    steps: Vec<TraceStep>,
}

impl Way {
    fn add(&mut self, step: &str, outcome: TraceOutcome, text: String, permit: Option<String>) {
        self.steps.push(TraceStep { host: self.host.clone(), step: step.to_owned(), outcome, text, permit });
    }

    fn pass(&mut self, step: &str, text: String) {
        self.add(step, TraceOutcome::Pass, text, None);
    }

    /// Ends the way with an answer of the proxy's own.
    fn refuse<T>(&mut self, step: &str, reason: Reason, more: &str, permit: Option<String>) -> Option<T> {
        let outcome = match reason {
            Reason::SourceDenied => TraceOutcome::Denied,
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
}

struct Asked {
    head: Parts,
    scheme: Scheme,
    client: IpAddr,
    /// Whether the client is a container or a host of the overlay.
    is_inside: bool,
}

pub(super) fn trace(context: &mut Context<'_>, words: &Words) -> Result<Trace, Failure> {
    let (head, scheme) = parse(words)?;
    let (status, proxies) = (context.call(call::Status)?, context.call(call::site::List)?.proxies);
    let packet = |from: &str, to: IpAddr, port| {
        let (from, to) = (from.to_owned(), to.to_string());
        call::Trace(TraceRequest {
            from,
            to,
            protocol: Some(6),
            source_port: words.sport,
            port,
            size: 0,
            may_fragment: false,
            send: false,
        })
    };
    let own = status.host.addresses.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let client = words
        .from
        .parse()
        .or_else(|_| context.call(packet(&words.from, own, scheme.port())).map(|trace| trace.from))?;
    let mut prefixes = status.host.prefixes.iter().chain(status.peers.iter().flat_map(|peer| &peer.subnets));
    let described = format!("{} {} from {client}", head.method, words.to);
    let mut asked = Asked { head, scheme, client, is_inside: prefixes.any(|prefix| prefix.contains(client)) };
    let (mut way, checked) =
        (Way { host: status.host.name.clone(), steps: Vec::new() }, normalise::request(&mut asked.head));
    let detail = match checked.as_ref().map(|it| context.call(call::site::Show { name: it.host().to_owned() })) {
        Ok(Err(Failure::Api(error))) if error.code == Code::NotFound.name() => None,
        found => found.ok().transpose()?,
    };
    let serving =
        proxies.iter().filter(|proxy| detail.as_ref().is_none_or(|site| site.info.proxies.contains(&proxy.name)));
    let hosts = serving
        .flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host)))
        .filter(|(_, it)| it.state == ProxyRun::Running);
    let announces = |public: &[IpAddr], host: &str| {
        status.edge.iter().any(|it| public.contains(&it.address) && it.announcer.as_deref() == Some(host))
    };
    let chosen = hosts.min_by_key(|(proxy, host)| (host.name != way.host, !announces(&proxy.public, &host.name)));
    let mut trace = Trace {
        packet: described,
        from: client,
        to: own,
        protocol: 6,
        source_port: words.sport,
        port: scheme.port(),
        steps: Vec::new(),
        outcome: TraceOutcome::Pass,
        missing: None,
        sent: None,
        filter: None,
        names: Default::default(),
    };
    let instance = match chosen {
        None => {
            let next = "`overlayctl proxy list` shows the proxies, and `overlayctl proxy add` adds one";
            way.add(
                "proxy",
                TraceOutcome::PathDown,
                "no proxy for this name runs on any host".to_owned(),
                Some(next.to_owned()),
            );
            None
        }
        Some((proxy, host)) => {
            way.host.clone_from(&host.name);
            let public = status.edge.iter().filter(|it| proxy.public.contains(&it.address));
            let public: String = public
                .map(|it| format!("; {} announces {}", it.announcer.as_deref().unwrap_or("no host"), it.address))
                .collect();
            way.pass("proxy", format!("{} runs here{public}", proxy.name));
            follow(&mut way, &mut asked, (checked, detail.as_deref()), host)
        }
    };
    if let Some((from, to)) = instance {
        (trace.to, trace.port) = (to.ip(), to.port());
        match context.call(packet(&from.to_string(), to.ip(), to.port())) {
            Ok(packets) => {
                way.steps.extend(packets.steps);
                trace.missing = packets.missing;
            }
            // Only the hosts at the two ends can trace the packets.
            Err(Failure::Api(error)) if error.code == Code::Invalid.name() => {
                trace.missing = Some(format!("the packets' way, because {}; {}", error.what, error.next));
            }
            Err(other) => return Err(other),
        }
    }
    Ok(Trace { outcome: way.steps.last().map_or(TraceOutcome::Pass, |step| step.outcome), steps: way.steps, ..trace })
}

fn parse(words: &Words) -> Result<(Parts, Scheme), ApiError> {
    let usage = |why: String| {
        ApiError::new(
            Code::Usage,
            "this is no request",
            why,
            "write it as https://shop.example.com/api -X POST -H 'name: value'",
        )
    };
    let uri: http::Uri = words.to.parse().map_err(|error| usage(format!("{error}")))?;
    let scheme = [Scheme::Http, Scheme::Https].into_iter().find(|it| uri.scheme_str() == Some(it.name()));
    let mut request = http::Request::builder().method(words.method.as_deref().unwrap_or("GET"));
    request = request.header("host", uri.authority().map_or("", |it| it.as_str())).uri(&uri);
    for header in &words.header {
        let (name, value) =
            header.split_once(':').ok_or_else(|| usage(format!("the header `{header}` has no colon")))?;
        request = request.header(name.trim(), value.trim());
    }
    let head = request.body(()).map_err(|error| usage(error.to_string()))?.into_parts().0;
    Ok((head, scheme.ok_or_else(|| usage("the scheme is neither http nor https".to_owned()))?))
}

/// Follows a request through a proxy. Returns the ends of its connection to an instance, if it gets that far.
fn follow(
    way: &mut Way,
    asked: &mut Asked,
    (checked, detail): (Result<Checked, Reason>, Option<&SiteDetail>),
    proxy: &ProxyHost,
) -> Option<(IpAddr, std::net::SocketAddr)> {
    let checked = checked.map_or_else(|reason| way.refuse("request", reason, "", None), Some)?;
    let add = format!("overlayctl site add {} --to SERVICE", checked.host());
    let detail = detail.or_else(|| way.refuse("site", Reason::NoSite, "", Some(add)))?;
    let unread =
        |fault| way.add("site", TraceOutcome::Dropped, format!("this overlayctl cannot read it: {fault}"), None);
    let site = Site::parse(&detail.info.name, &detail.text).map_err(unread).ok()?;
    let origin = detail
        .info
        .claimed_under
        .as_ref()
        .map_or("defined".to_owned(), |under| format!("claimed by labels under {under}"));
    way.pass("site", format!("{}, {origin}", detail.info.name));
    certificate(way, asked.scheme, &site, detail)?;
    let identity: Vec<_> = site.rules.iter().flat_map(Rule::identity_fields).cloned().collect();
    forwarded::remove_claims(&mut asked.head.headers, &identity);
    let rule = choose_rule(way, &site, &asked.head)?;
    if !rule.admits(asked.client) || detail.is_inner && !asked.is_inside && rule.sources.is_empty() {
        let permit =
            format!("add {} to the `sources` of the rule or the site, or take it out of `deny_sources`", asked.client);
        return way.refuse("source", Reason::SourceDenied, "", Some(permit));
    }
    if rule.cors.is_some() && cors::is_preflight(&asked.head) {
        return way.refuse("cors", Reason::Preflight, "", None);
    }
    filters(way, &site, rule);
    if let Some(redirect) = &rule.redirect {
        let place = redirect.location(rule.matched(), (asked.scheme, &checked), &asked.head.uri);
        let place = place.map_or_else(|reason| way.refuse("redirect", reason, "", None), Some)?;
        way.pass(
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
        .map_or(Ok(asked.head.uri.clone()), |rewrite| rewrite.apply(rule.matched(), &asked.head.uri));
    let target = target.map_or_else(|reason| way.refuse("rewrite", reason, "", None), Some)?;
    let total: u32 = rule.to.0.iter().map(|(_, weight)| weight).sum();
    let shares: Vec<String> = rule
        .to
        .0
        .iter()
        .map(|(to, weight)| format!("{to} {}", units::percent(f64::from(*weight) * 100.0 / f64::from(total))))
        .collect();
    let (to, _) = rule.to.0.iter().rev().max_by_key(|(_, weight)| *weight)?;
    let service = if shares.len() > 1 { format!("{}; following {to}", shares.join(", ")) } else { to.to_string() };
    way.pass("service", if site.settings.passthrough { service } else { format!("{service}, which gets {target}") });
    let usable: Vec<_> = detail.pools.get(&to.to_string()).into_iter().flatten().filter(|it| it.weight > 0).collect();
    let show = format!("see `overlayctl service show {}`", to.service);
    let instance = usable
        .first()
        .or_else(|| way.refuse("instance", Reason::NoInstance, &detail.info.notes.join("; "), Some(show)))?;
    let others = if usable.len() > 1 { format!(", one of {}", usable.len()) } else { String::new() };
    way.pass("instance", format!("{} on {} at {}{others}", instance.id, instance.host, instance.address));
    let from = proxy.addresses.iter().find(|address| address.is_ipv4() == instance.address.is_ipv4());
    Some((
        *from.or_else(|| {
            way.refuse("instance", Reason::ConnectFailed, "The proxy has no address of its family.", None)
        })?,
        instance.address,
    ))
}

fn certificate(way: &mut Way, scheme: Scheme, site: &Site, detail: &SiteDetail) -> Option<()> {
    let (source, state) = (detail.info.certificate.as_str(), detail.certificates.get(&way.host));
    match (scheme, state.and_then(|state| Some((state, state.expires?)))) {
        (Scheme::Http, _) if source != "none" && site.settings.http == Plain::Redirect => {
            return way.refuse("https", Reason::HttpsOnly, "", None);
        }
        (Scheme::Http, _) => {}
        (Scheme::Https, _) if site.settings.passthrough => {
            way.pass("certificate", "the instance shows its own".to_owned())
        }
        (Scheme::Https, Some((state, expires))) => {
            let kind = if state.name.is_empty() {
                "issued by the inner authority".to_owned()
            } else {
                format!("for {}, from {}:", state.name, state.source)
            };
            let outcome =
                if expires < std::time::SystemTime::now().into() { TraceOutcome::Dropped } else { TraceOutcome::Pass };
            way.add(
                "certificate",
                outcome,
                format!("{kind} {}, valid until {}", state.fingerprint, expires.to_short_string()),
                None,
            );
            return (outcome == TraceOutcome::Pass).then_some(());
        }
        (Scheme::Https, None) => {
            let next = if source == "none" {
                "`overlayctl proxy set NAME --acme`, or a file in /etc/overlay-proxy"
            } else {
                "`overlayctl status` there says why"
            };
            way.add(
                "certificate",
                TraceOutcome::Dropped,
                format!("there is none, so the handshake fails (source: {source})"),
                Some(next.to_owned()),
            );
            return None;
        }
    }
    Some(())
}

fn choose_rule<'a>(way: &mut Way, site: &'a Site, head: &Parts) -> Option<&'a Rule> {
    let found = site.find(head);
    let winner = found.ok().map(|at| &site.rules[at]);
    let losers = site.rules.iter().enumerate().filter(|(at, _)| found != Ok(*at) && found != Err(Reason::BadPath));
    let mut losers: Vec<_> = losers.map(|(at, rule)| (at, rule, why_not(rule, winner, head))).collect();
    // Those with the right path come first, because they are what people wonder about.
    losers.sort_by_key(|(.., (_, has_path))| !has_path);
    if let Ok(at) = found {
        way.pass("rule", format!("{} wins: {}", site.rule_name(at), describe(&site.rules[at])));
    }
    losers.iter().take(MAX_LOSERS).for_each(|(at, rule, (why, _))| {
        way.pass("other rule", format!("{} ({}): {why}", site.rule_name(*at), describe(rule)))
    });
    if losers.len() > MAX_LOSERS {
        way.pass("other rule", format!("{} more lose too", losers.len() - MAX_LOSERS));
    }
    winner.or_else(|| way.refuse("rule", found.err()?, "", None))
}

/// Names the filters whose outcome only a real request shows.
fn filters(way: &mut Way, site: &Site, rule: &Rule) {
    let demands = [
        (site.settings.client_ca.is_some(), "a client certificate"),
        (!rule.basic_auth.is_empty(), "a password"),
        (rule.jwt.is_some(), "a token"),
        (rule.forward_auth.is_some(), "the permission of its authentication service"),
    ];
    let others = [
        (!site.settings.rate_limit.is_empty() || !rule.rate_limit.is_empty(), "rate_limit"),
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
            way.pass(step, format!("{start}{}", names.join(", ")));
        }
    }
}
