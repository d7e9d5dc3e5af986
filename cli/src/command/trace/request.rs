//! The path of an HTTP request: proxy, certificate, rule and instance, and then the packets from the proxy to that instance.
//!
//! It runs the proxy's own normalisation and matching on the site's definition, and sends nothing.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use http::request::Parts;
use overlay_control::api::{
    ApiError, GATEWAY_CONTROLLER, GatewayRouting, ProxyHost, ProxyInfo, ProxyRunState, RuleOrigin, SiteDetail, Status,
    Trace, TraceOutcome, call,
};
use overlay_control::codes::Code;
use overlay_control::{ProblemCode, first_names};
use overlay_routes::admission::{ClientNetwork, ClientOrigin, SiteClient};
use overlay_routes::compose::BaseDefinition;
use overlay_routes::normalise::{self, CheckedRequest, PathForm};
use overlay_routes::proxy::LOCAL_AUTHORITY;
use overlay_routes::rewrite::Scheme;
use overlay_routes::site::{CertificateSource, PlainHttp};
use overlay_routes::values::is_in;
use overlay_routes::{ProxyDefinition, Reason, Rule, Site, forwarded};
use overlay_wire::ShellWord;
use overlay_wire::definition::DefinitionKind;

use super::arrival::{self, ClientConnection};
use super::tracer::{RequestTracer, TracedRequest, begin, choose_rule, packet, serve};
use super::visitor::{self, DnsClientKind, VisitedSite};
use super::{dns_challenge, gateway, mesh, url};
use crate::args::TraceArgs;
use crate::command::Context;
use crate::output::CliError;

pub(super) fn trace(context: &mut Context<'_>, args: &TraceArgs) -> Result<Trace, CliError> {
    let (mut head, scheme) = parse(args)?;
    let (host, port) =
        (head.uri.host().unwrap_or_default().to_ascii_lowercase(), head.uri.port_u16().unwrap_or(scheme.port()));
    // As with curl, the URL says where to connect, and a `Host` header may name another site.
    let names_site = head.uri.authority().is_some_and(|own| head.headers["host"] != own.as_str());
    head.uri = normalise::with_path(&head.uri, head.uri.path()).unwrap_or_default();
    let named = http::uri::Authority::try_from(head.headers["host"].as_bytes());
    let site = named.as_ref().map_or(host.as_str(), |named| named.host()).trim_end_matches('.').to_ascii_lowercase();
    if let Ok(Some(gateways)) =
        context.call(call::site::Gateways { host: site, port, is_secure: scheme == Scheme::Https })
    {
        return through_gateways(args, (head, scheme), gateways);
    }
    let status = context.call(call::Status)?;
    let proxies = context.call(call::site::List)?.proxies;
    let cluster = ClusterProxies { status: &status, proxies: &proxies };

    let Ok(address) = host.trim_matches(['[', ']']).parse::<IpAddr>() else {
        let is_site = context.call(call::site::Show { name: host.trim_end_matches('.').to_owned() }).is_ok();
        if scheme == Scheme::Http
            && !is_site
            && let Some(connection) = mesh::connect(context, args, (&host, port), |address| cluster.has(address))?
        {
            return mesh::follow(context, args, head, connection);
        }
        return through_site(context, args, cluster, head, scheme, port, None);
    };

    match arrival::connect(context, args, &[address], port)? {
        // Neither end is ours, so a router in front may lead the address to a proxy.
        ClientConnection::Traced(connection)
            if connection.outcome == TraceOutcome::AntiSpoof && !cluster.has(address) && !proxies.is_empty() =>
        {
            through_site(context, args, cluster, head, scheme, port, None)
        }
        ClientConnection::Traced(connection) if arrival::find(&connection, &proxies).is_none() => {
            mesh::follow(context, args, head, *connection)
        }
        ClientConnection::Unknown(_) if !cluster.has_proxy_at(address) && !names_site => {
            let connection = context.call(packet(args, &args.from, (&address.to_string(), port)))?;
            mesh::follow(context, args, head, *connection)
        }
        connection => through_site(context, args, cluster, head, scheme, port, Some(connection)),
    }
}

#[derive(Clone, Copy)]
struct ClusterProxies<'a> {
    status: &'a Status,
    proxies: &'a [ProxyInfo],
}

impl<'a> ClusterProxies<'a> {
    /// Whether an address lies in the overlay.
    fn has(self, address: IpAddr) -> bool {
        let of_peers = self.status.peers.iter().flat_map(|peer| &peer.subnets);
        self.status.host.prefixes.iter().chain(of_peers).any(|prefix| prefix.contains(address))
    }

    fn has_proxy_at(self, address: IpAddr) -> bool {
        self.proxies.iter().any(|proxy| {
            proxy.public.contains(&address) || proxy.hosts.iter().any(|host| host.addresses.contains(&address))
        })
    }

    /// The hosts on which a site is served: this one first, and then the announcer of a public address.
    fn serving(self, site: Option<&SiteDetail>) -> Vec<(&'a ProxyInfo, &'a ProxyHost)> {
        let proxies =
            self.proxies.iter().filter(|proxy| site.is_none_or(|site| site.info.proxies.contains(&proxy.name)));
        let hosts = proxies.flat_map(|proxy| proxy.hosts.iter().map(move |host| (proxy, host)));
        let announces = |public: &[IpAddr], host: &str| {
            self.status
                .edge
                .iter()
                .any(|edge| public.contains(&edge.address) && edge.announcer.as_deref() == Some(host))
        };

        let mut running: Vec<_> = hosts.filter(|(_, host)| host.state == ProxyRunState::Running).collect();
        running
            .sort_by_key(|(proxy, host)| (host.name != self.status.host.name, !announces(&proxy.public, &host.name)));
        running
    }

    /// Ends the trace of a visitor whom this host's firewall keeps from its proxy.
    fn admit_visitor(self, tracer: &mut RequestTracer, scheme: Scheme) -> Option<()> {
        let port = scheme.port();
        let is_blocked = self.status.sites.iter().any(|sites| sites.blocked_ports.contains(&port));
        if !is_blocked || tracer.host != self.status.host.name {
            return Some(());
        }

        let problem = self.status.problems.iter().find(|problem| problem.code == ProblemCode::ProxyBlocked.name());
        let next = problem.map_or("a rule there that opens the port".to_owned(), |problem| problem.next.clone());
        let text = format!("a firewall of this host drops connections to the proxy's port for {}", scheme.name());
        tracer.add("firewall", TraceOutcome::Dropped, text, Some(next));
        None
    }

    /// Whether this host should run a proxy and does not, and no public address leads its visitors to another host.
    fn lacks_own_proxy(self, proxy: &ProxyInfo) -> bool {
        let is_down = |host: &ProxyHost| host.name == self.status.host.name && host.state != ProxyRunState::Running;
        proxy.public.is_empty() && proxy.hosts.iter().any(is_down)
    }

    fn describe(self, proxy: &ProxyInfo) -> String {
        let public = self.status.edge.iter().filter(|edge| proxy.public.contains(&edge.address));
        let public: String = public
            .map(|edge| format!("; {} announces {}", edge.announcer.as_deref().unwrap_or("no host"), edge.address))
            .collect();
        let down =
            first_names(proxy.hosts.iter().filter(|host| host.state != ProxyRunState::Running).map(|host| &host.name));
        let down = if down.is_empty() { down } else { format!(", and not on {down}") };
        format!("{} runs here{down}{public}", proxy.name)
    }
}

/// Follows a request to a site. Without a connection, a client in the overlay is taken to call the site's likeliest address.
fn through_site(
    context: &mut Context<'_>,
    args: &TraceArgs,
    cluster: ClusterProxies<'_>,
    mut head: Parts,
    scheme: Scheme,
    port: u16,
    mut connection: Option<ClientConnection>,
) -> Result<Trace, CliError> {
    let checked = normalise::for_site(&mut head);
    let detail = match checked.as_ref().map(|it| context.call(call::site::Show { name: it.host().to_owned() })) {
        Ok(Err(CliError::Api(error))) if error.code == Code::NotFound.name() => None,
        found => found.ok().transpose()?,
    };
    let mut serving = cluster.serving(detail.as_deref());

    let mut tracer = RequestTracer::new(cluster.status.host.name.clone());
    let mut given = args.from.parse::<IpAddr>().ok();
    if let Some((proxy, host)) =
        serving.first().filter(|_| connection.is_none() && given.is_none_or(|client| cluster.has(client)))
    {
        let client_kind = DnsClientKind::find(context, &args.from, cluster.status);
        match (client_kind.resolve(detail.as_deref(), host), &client_kind) {
            (None, DnsClientKind::Device(device)) => given = Some(visitor::leave_tunnel(&mut tracer, device)),
            (addresses, _) => {
                let addresses = addresses.unwrap_or_else(|| arrival::likely_addresses(proxy, host, cluster.status));
                connection = Some(arrival::connect(context, args, &addresses, port)?);
            }
        }
    }
    let own = cluster.status.host.addresses.first().copied().unwrap_or(Ipv4Addr::UNSPECIFIED.into());
    let client = match (&connection, given) {
        (Some(ClientConnection::Traced(connection)), _) => connection.from,
        (_, Some(client)) => client,
        (_, None) => context.call(packet(args, &args.from, (&own.to_string(), port)))?.from,
    };

    let mut traced = TracedRequest { head, scheme, client, is_inside: cluster.has(client), paths: PathForm::default() };
    let mut trace = begin(args, &traced, own);
    match connection {
        Some(ClientConnection::Traced(mut connection)) if connection.outcome != TraceOutcome::Pass => {
            let permit = connection.steps.last_mut().and_then(|step| step.permit.as_mut());
            if let Some(permit) = permit.filter(|_| detail.as_ref().is_some_and(|site| site.info.is_private)) {
                *permit += "; it also needs access to the site's servers, while `visitors` in place of `private` needs neither";
            }
            return Ok(tracer.follow_packets(&mut traced, *connection, trace));
        }
        Some(ClientConnection::Traced(connection)) => {
            if let Some(arrival) = arrival::find(&connection, cluster.proxies) {
                serving.retain(|(_, host)| host.name == arrival.host);
                traced.client = arrival.client;
                traced.is_inside = arrival.is_inner;
            }
            tracer.pass(
                "connection",
                format!("to {}, where the proxy sees {}", SocketAddr::new(connection.to, port), traced.client),
            );
        }
        Some(ClientConnection::Unknown(why)) => trace.missing = Some(format!("the path to the proxy, because {why}")),
        None => {}
    }

    let Some((proxy, host)) = serving.first() else {
        let next = "`overlayctl proxy list` shows the proxies, and `overlayctl proxy add` adds one";
        let place = if tracer.steps.is_empty() { "on any host" } else { "at that address" };
        tracer.add(
            "proxy",
            TraceOutcome::PathDown,
            format!("no proxy for this name runs {place}"),
            Some(next.to_owned()),
        );
        return Ok(tracer.end(trace));
    };
    if tracer.steps.is_empty() && !traced.is_inside && cluster.lacks_own_proxy(proxy) {
        let text =
            format!("{} does not run here, so only visitors who call another of its hosts are served", proxy.name);
        tracer.add("proxy", TraceOutcome::PathDown, text, Some("`overlayctl status` says why".to_owned()));
        return Ok(tracer.end(trace));
    }
    tracer.host.clone_from(&host.name);
    if !traced.is_inside && cluster.admit_visitor(&mut tracer, scheme).is_none() {
        return Ok(tracer.end(trace));
    }
    tracer.pass("proxy", cluster.describe(proxy));
    let settings = read_settings(context, proxy).unwrap_or_default();
    traced.paths = settings.normalise_paths;

    let peer = traced.client;
    let network = if traced.is_inside { ClientNetwork::Overlay } else { ClientNetwork::Host };
    if let Some(client) = receive_claims(&settings, &mut traced) {
        tracer.pass("client", format!("{} is trusted, and speaks for {client}", traced.client));
        traced.client = client;
    }
    let origin =
        if is_in(&settings.trusted, peer) { ClientOrigin::Forwarded(traced.client) } else { ClientOrigin::Peer };

    let mut visited = None;
    if let Some(detail) = detail {
        let Some(found) = VisitedSite::find(context, &mut tracer, detail, SiteClient { network, peer, origin }) else {
            return Ok(tracer.end(trace));
        };
        dns_challenge::show(&mut tracer, &settings, &found.detail);
        if let Some(pattern) = found.detail.info.claimed_under.as_ref().filter(|pattern| is_shared(context, pattern)) {
            tracer.pass("share", format!("the delegation {pattern} lets any of its containers take a free path"));
        }
        visited = Some(found);
    }
    let ends = follow(&mut tracer, &mut traced, (checked, visited.as_ref()), host);
    match ends.filter(|_| tracer.reach_login(context, args).is_some()) {
        Some(ends) => tracer.reach(context, (args, &mut traced), ends, trace),
        None => Ok(tracer.end(trace)),
    }
}

fn read_settings(context: &mut Context<'_>, proxy: &ProxyInfo) -> Option<ProxyDefinition> {
    ProxyDefinition::parse(&read_text(context, DefinitionKind::PROXY, &proxy.name)?).ok()
}

fn is_shared(context: &mut Context<'_>, delegation: &str) -> bool {
    let text = read_text(context, DefinitionKind::DELEGATION, delegation);
    text.is_some_and(|text| BaseDefinition::of_delegation(&text).is_ok_and(|base| base.is_shared))
}

fn read_text(context: &mut Context<'_>, kind: DefinitionKind, name: &str) -> Option<String> {
    let definition = crate::command::definition::DefinitionDraft::find(context, kind, name).ok()??;
    Some(overlay_routes::site::text(definition.table))
}

/// Removes the headers that the sender may not set, and returns the client that a trusted load balancer names.
fn receive_claims(settings: &ProxyDefinition, traced: &mut TracedRequest) -> Option<IpAddr> {
    let headers = &mut traced.head.headers;
    let is_trusted = is_in(&settings.trusted, traced.client);
    let names_client = is_trusted && headers.contains_key(forwarded::FOR);
    let client = names_client.then(|| forwarded::origin(headers, traced.client, &settings.trusted).client);

    if is_trusted && settings.keep_forwarded {
        forwarded::remove_spoofable_except_forwarded(headers, &[]);
    } else {
        forwarded::remove_spoofable(headers, &[]);
    }
    client
}

/// The trace that the controller of a cluster's Gateways allows. It knows no packets.
fn through_gateways(
    args: &TraceArgs,
    (head, scheme): (Parts, Scheme),
    gateways: Vec<GatewayRouting>,
) -> Result<Trace, CliError> {
    let client = args.from.parse().map_err(|_| {
        let next = "give the address from which the client calls, as in `overlayctl trace 203.0.113.9 URL`";
        ApiError::new(
            Code::Usage,
            format!("`{}` is not an address", args.from),
            "a Gateway knows its clients by address",
            next,
        )
    })?;
    let mut traced = TracedRequest { head, scheme, client, is_inside: false, paths: PathForm::default() };
    let mut tracer = RequestTracer::new(GATEWAY_CONTROLLER.to_owned());
    let mut trace = begin(args, &traced, Ipv4Addr::UNSPECIFIED.into());
    if [forwarded::FOR, forwarded::PROTO].iter().any(|name| traced.head.headers.contains_key(name)) {
        let text = "taken to be untrusted; behind a trusted balancer, trace its client's own address and URL";
        tracer.pass("client", text.to_owned());
    }

    let checked =
        normalise::for_site(&mut traced.head).map_or_else(|reason| tracer.refuse("request", reason, "", None), Some);
    if let Some(to) = checked.and_then(|checked| gateway::follow(&mut tracer, &mut traced, &checked, gateways)) {
        (trace.to, trace.port) = (to.ip(), to.port());
        let next = format!("overlayctl trace NAMESPACE/PROXY-POD {} --port {}", to.ip(), to.port());
        trace.missing = Some(format!(
            "the network path to the instance, which `{next}` shows if the pods use the overlay's network"
        ));
    }
    Ok(tracer.end(trace))
}

fn parse(args: &TraceArgs) -> Result<(Parts, Scheme), ApiError> {
    let usage = |why: String| {
        ApiError::new(
            Code::Usage,
            "this is not a request",
            why,
            "write it as https://shop.example.com/api -X POST -H 'name: value'",
        )
    };
    let uri: http::Uri = args.to.parse().map_err(|error| usage(format!("{error}")))?;
    let scheme = [Scheme::Http, Scheme::Https].into_iter().find(|it| uri.scheme_str() == Some(it.name()));
    let mut request = http::Request::builder().method(args.method.as_deref().unwrap_or("GET"));
    request = request.uri(&uri);
    if !args.header.iter().any(|header| header.to_ascii_lowercase().starts_with("host:")) {
        request = request.header("host", uri.authority().map_or("", |it| it.as_str()));
    }
    for header in &args.header {
        let (name, value) =
            header.split_once(':').ok_or_else(|| usage(format!("the header `{header}` has no colon")))?;
        request = request.header(name.trim(), value.trim());
    }
    let head = request.body(()).map_err(|error| usage(error.to_string()))?.into_parts().0;
    Ok((head, scheme.ok_or_else(|| usage("the scheme is neither http nor https".to_owned()))?))
}

/// Follows a request through a proxy. Returns the ends of its connection to an instance, if it gets that far.
fn follow(
    tracer: &mut RequestTracer,
    traced: &mut TracedRequest,
    (checked, visited): (Result<CheckedRequest, Reason>, Option<&VisitedSite>),
    proxy: &ProxyHost,
) -> Option<(IpAddr, SocketAddr)> {
    let checked = checked.map_or_else(|reason| tracer.refuse("request", reason, "", None), Some)?;
    let add = format!(
        "overlayctl site add {} --to SERVICE; if a container's label claims the name, `overlayctl status` on its host says \
         what is wrong",
        ShellWord(checked.host())
    );
    let visited = visited.or_else(|| tracer.refuse("site", Reason::NoSite, "", Some(add)))?;
    let VisitedSite { detail, site, .. } = visited;
    if detail.info.is_waiting {
        let text = format!("labels claim {}, and it is {}", detail.info.name, detail.info.notes.join("; "));
        let next = "a healthy instance; `overlayctl status` on its host says what to correct".to_owned();
        tracer.add("site", TraceOutcome::PathDown, text, Some(next));
        return None;
    }
    let origin = detail
        .info
        .claimed_under
        .as_ref()
        .map_or("defined".to_owned(), |under| format!("claimed by labels under {under}"));
    tracer.pass("site", format!("{}, {origin}", detail.info.name));
    // The client's requests may have gone to another host of the proxy, which has the same rules and instances.
    tracer.note_failures(detail.failures.values().flatten().cloned());
    // A site that is closed as a whole may have lost its certificate with its other keys.
    if let ([origin], [rule]) = (&detail.origins[..], &site.rules[..])
        && origin.closed.is_some()
    {
        shared_settings(tracer, rule, origin)?;
    }
    certificate(tracer, traced.scheme, site, detail)?;
    if let Some(lowest) = site.settings.min_tls.filter(|_| traced.scheme == Scheme::Https) {
        tracer.pass("min_tls", format!("the client needs TLS {} or later", lowest.number()));
    }
    let identity = site.rules.iter().flat_map(Rule::identity_fields);
    let identity: Vec<_> = identity.filter(|name| !forwarded::is_credential(name)).cloned().collect();
    forwarded::remove_alike(&mut traced.head.headers, &identity);
    let at = choose_rule(tracer, site, traced, &checked)?;
    let rule = &site.rules[at];
    if let Some(origin) = detail.origins.get(at) {
        shared_settings(tracer, rule, origin)?;
    }
    visited.check_rule(tracer, rule, "")?;
    if let Some(pages) = visitor::login_pages(site, rule).filter(|_| rule.authenticates_client(traced.client)) {
        visited.check_rule(tracer, pages, ", which has the login's pages")?;
    }
    if let Some(login) = rule.forward_auth.as_ref().map(|auth| auth.to.to_string())
        && rule.authenticates_client(traced.client)
    {
        let fault = detail.faults.get(&login).map_or("", String::as_str);
        tracer.note_login(&login, detail.pools.get(&login), fault, &proxy.addresses);
    }
    let to = serve(tracer, (traced, &checked), (site, rule))?;
    let show = if let Some(url) = to.url() {
        tracer.pass("url", url::describe(&url, site, rule));
        format!("see `overlayctl status` on {}", proxy.name)
    } else {
        format!("see `overlayctl service show {}`", ShellWord(&to.service))
    };
    let mut instance = tracer.instance(detail.pools.get(&to.to_string()), &detail.info.notes.join("; "), show)?;
    if to.is_url() && instance.ip().is_loopback() {
        let server = detail.pools.get(&to.to_string())?.iter().find(|server| server.address == instance)?;
        let Some(relay) = server.relay.filter(|_| server.host != proxy.name) else {
            tracer.pass("loopback", format!("overlayd connects the proxy to {instance} on the server's host"));
            return None;
        };
        tracer.pass("loopback", format!("overlayd on {} relays from {relay} to {instance}", server.host));
        instance = relay;
    }

    let from = proxy.addresses.iter().find(|address| address.is_ipv4() == instance.is_ipv4());
    Some((
        *from.or_else(|| {
            tracer.refuse("instance", Reason::ConnectFailed, "The proxy has no address of its family.", None)
        })?,
        instance,
    ))
}

/// Shows what sets and labels have given a rule. The trace ends if they could not be applied.
fn shared_settings(tracer: &mut RequestTracer, rule: &Rule, origin: &RuleOrigin) -> Option<()> {
    if let Some(why) = &origin.closed {
        let next = "other labels or shared settings; `overlayctl site settings list` shows the sets".to_owned();
        tracer.add("settings", TraceOutcome::Denied, format!("the proxy answers 403 to everybody: {why}"), Some(next));
        return None;
    }

    let mut details: Vec<String> = origin.settings.iter().map(|set| format!("the set {set}")).collect();
    details.extend(rule.timeout.map(|timeout| format!("timeout {timeout}")));
    if let Some(tls) = &rule.tls {
        details.push(format!("{} HTTPS to the instance", if tls.verify { "verified" } else { "unverified" }));
    }
    if !details.is_empty() {
        tracer.pass("settings", details.join(", "));
    }
    Some(())
}

fn certificate(tracer: &mut RequestTracer, scheme: Scheme, site: &Site, detail: &SiteDetail) -> Option<()> {
    let (source, state) = (detail.info.certificate.as_str(), detail.certificates.get(&tracer.host));
    match (scheme, state.and_then(|state| Some((state, state.expires?)))) {
        (Scheme::Http, _) if state.is_some_and(|state| state.source == CertificateSource::None.name()) => {
            tracer.pass("https", "plain HTTP is served until the site has its first certificate".to_owned());
        }
        (Scheme::Http, _)
            if (state.is_some() || !source.split(", ").any(|source| source == CertificateSource::None.name()))
                && site.settings.http == PlainHttp::Redirect =>
        {
            return tracer.refuse("https", Reason::HttpsOnly, "", None);
        }
        (Scheme::Http, _) => {}
        (Scheme::Https, _) if site.settings.passthrough => {
            tracer.pass("certificate", "the instance presents its own".to_owned())
        }
        (Scheme::Https, Some((state, expires))) => {
            let kind = if state.name.is_empty() {
                "issued by the inner authority".to_owned()
            } else if let Some(domain) = state.name.strip_prefix(LOCAL_AUTHORITY) {
                format!("issued by the authority for {domain}")
            } else {
                format!("for {}, from {}:", state.name, state.source)
            };
            let outcome =
                if expires < std::time::SystemTime::now().into() { TraceOutcome::Dropped } else { TraceOutcome::Pass };
            tracer.add(
                "certificate",
                outcome,
                format!("{kind} {}, valid until {}", state.fingerprint, expires.to_short_string()),
                None,
            );
            return (outcome == TraceOutcome::Pass).then_some(());
        }
        (Scheme::Https, None) => {
            let next = if source == CertificateSource::None.name() {
                "`overlayctl proxy set NAME --acme`, or a file in /etc/overlay-proxy"
            } else {
                state.and_then(|state| state.note.as_deref()).unwrap_or("`overlayctl status` there says why")
            };
            tracer.add(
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
