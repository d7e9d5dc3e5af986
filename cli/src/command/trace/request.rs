//! The way of an HTTP request: proxy, certificate, rule and instance, and then the packets from the proxy to that instance.
//!
//! It runs the proxy's own normalisation and matching on the site's definition, and sends nothing.

use std::net::{IpAddr, Ipv4Addr};

use http::request::Parts;
use overlay_control::api::{
    ApiError, GATEWAY_CONTROLLER, GatewayWay, ProxyHost, ProxyRun, SiteDetail, Trace, TraceOutcome, call,
};
use overlay_control::codes::Code;
use overlay_routes::normalise::{self, Checked};
use overlay_routes::rewrite::Scheme;
use overlay_routes::site::Plain;
use overlay_routes::{Reason, Rule, Site, forwarded};

use super::way::{Asked, Way, begin, choose_rule, packet, serve};
use super::{gateway, mesh};
use crate::args::Trace as Words;
use crate::command::Context;
use crate::output::Failure;

pub(super) fn trace(context: &mut Context<'_>, words: &Words) -> Result<Trace, Failure> {
    let (head, scheme) = parse(words)?;
    let (host, port) =
        (head.uri.host().unwrap_or_default().to_ascii_lowercase(), head.uri.port_u16().unwrap_or(scheme.port()));
    if let Ok(Some(ways)) =
        context.call(call::site::Gateways { host: host.clone(), port, is_secure: scheme == Scheme::Https })
    {
        return through_gateways(words, (head, scheme), ways);
    }
    let (status, proxies) = (context.call(call::Status)?, context.call(call::site::List)?.proxies);
    let own = status.host.addresses.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let prefixes = || status.host.prefixes.iter().chain(status.peers.iter().flat_map(|peer| &peer.subnets));
    let is_inside = |address: IpAddr| prefixes().any(|prefix| prefix.contains(address));
    let is_for_sites = match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => proxies
            .iter()
            .any(|it| it.public.contains(&address) || it.hosts.iter().any(|it| it.addresses.contains(&address))),
        Err(_) => context.call(call::site::Show { name: host.trim_end_matches('.').to_owned() }).is_ok(),
    };
    if scheme == Scheme::Http
        && !is_for_sites
        && let Some(connection) = mesh::connect(context, words, (&host, port), is_inside)?
    {
        return mesh::follow(context, words, head, connection);
    }
    let to_own = packet(words, &words.from, (&own.to_string(), scheme.port()));
    let client = words.from.parse().or_else(|_| context.call(to_own).map(|trace| trace.from))?;
    let mut asked = Asked { head, scheme, client, is_inside: is_inside(client) };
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
    let trace = begin(words, &asked, own);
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
    match instance {
        Some(ends) => way.reach(context, (words, &mut asked), ends, trace),
        None => Ok(way.end(trace)),
    }
}

/// The trace that the controller of a cluster's Gateways allows. It knows no packets.
fn through_gateways(words: &Words, (head, scheme): (Parts, Scheme), ways: Vec<GatewayWay>) -> Result<Trace, Failure> {
    let client = words.from.parse().map_err(|_| {
        let next = "give the address from which the client calls, as in `overlayctl trace 203.0.113.9 URL`";
        ApiError::new(
            Code::Usage,
            format!("`{}` is no address", words.from),
            "a Gateway knows its clients by address",
            next,
        )
    })?;
    let mut asked = Asked { head, scheme, client, is_inside: false };
    let mut way = Way { host: GATEWAY_CONTROLLER.to_owned(), steps: Vec::new() };
    let mut trace = begin(words, &asked, Ipv4Addr::UNSPECIFIED.into());
    let checked =
        normalise::request(&mut asked.head).map_or_else(|reason| way.refuse("request", reason, "", None), Some);
    if let Some(to) = checked.and_then(|checked| gateway::follow(&mut way, &mut asked, &checked, ways)) {
        (trace.to, trace.port) = (to.ip(), to.port());
        let next = format!("overlayctl trace NAMESPACE/PROXY-POD {} --dport {}", to.ip(), to.port());
        trace.missing = Some(format!("the packets' way to the instance, which `{next}` shows"));
    }
    Ok(way.end(trace))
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
    if detail.is_inner && !asked.is_inside && rule.sources.is_empty() {
        return way.deny(asked.client);
    }
    let to = serve(way, (asked, &checked), (&site, rule))?;
    let show = format!("see `overlayctl service show {}`", to.service);
    let instance = way.instance(detail.pools.get(&to.to_string()), &detail.info.notes.join("; "), show)?;
    let from = proxy.addresses.iter().find(|address| address.is_ipv4() == instance.is_ipv4());
    Some((
        *from.or_else(|| {
            way.refuse("instance", Reason::ConnectFailed, "The proxy has no address of its family.", None)
        })?,
        instance,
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
