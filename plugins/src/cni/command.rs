//! ADD, DEL, CHECK, GC, STATUS and VERSION.

use std::collections::BTreeSet;
use std::time::Duration;

use overlay_control::api::{EndpointInfo, EndpointLease, EndpointRequest, EndpointState, link_alias};
use overlay_control::{Code, ControlError};
use serde_json::{Value, json};

use crate::attach::{self, Looking, Namespace, Sharing, Turn};

use super::attachment;
use super::config::NetworkConfig;
use super::environment::Environment;
use super::error::{self, CniError};
use super::inspect::{self, Interface};
use super::labels;
use super::names;
use super::result;
use super::services;
use crate::daemon::Daemon;
use crate::lead::claims::{ClaimFiles, Claims, Mapping};
use crate::lead::handover::{self, ArrivalError, others};

/// Versions of the specification, oldest first.
pub const SUPPORTED: &[&str] = &["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];

/// How long DEL waits for other calls about the same container before it goes ahead.
const DEL_PATIENCE: Duration = Duration::from_secs(3);

/// What is printed for VERSION, whatever the body was.
pub(super) fn version(asked: &str) -> String {
    json!({ "cniVersion": asked, "supportedVersions": SUPPORTED }).to_string()
}

/// Carries out one command; what goes to standard output.
pub(super) fn run(verb: &str, config: &NetworkConfig, environment: &Environment) -> Result<String, CniError> {
    let since = |version: &str| {
        if config.is_at_least(version) {
            return Ok(());
        }
        let why = format!("it exists since {version}, the configuration asks for {}", config.version);
        Err(CniError::new(error::VERSION, format!("{verb} is not supported"), why))
    };
    match verb {
        "ADD" => add(config, environment).map(|result| result.to_string()),
        "DEL" => delete(config, environment).map(|()| String::new()),
        "CHECK" => since("0.4.0").and_then(|()| check(config, environment)).map(|()| String::new()),
        "GC" => since("1.1.0").and_then(|()| collect(config)).map(|()| String::new()),
        "STATUS" => since("1.1.0").and_then(|()| status(config)).map(|()| String::new()),
        _ => {
            let shown: String = verb.chars().take(32).collect();
            let why = "it must be ADD, DEL, CHECK, GC, STATUS or VERSION";
            Err(CniError::new(error::ENVIRONMENT, format!("CNI_COMMAND {shown:?} is unknown"), why))
        }
    }
}

fn add(config: &NetworkConfig, environment: &Environment) -> Result<Value, CniError> {
    let (container, interface) = environment.attachment()?;
    let netns = environment.namespace()?;
    let namespace = Namespace::named(netns);
    namespace.check().map_err(|error| CniError::from_api(&error, error::ENVIRONMENT))?;
    if config.previous.is_some() {
        let why = "it makes the interface that others work on; put it first in `plugins`";
        return Err(CniError::new(error::CONFIG, "overlay-cni must be the first of a chain", why));
    }
    let mac = config.mac(environment)?;
    let bandwidth = config.bandwidth()?;
    let request = EndpointRequest {
        name: attachment::endpoint(&config.name, container, interface),
        interface: interface.to_owned(),
        netns: netns.to_owned(),
        addresses: config.addresses(environment)?,
        owner: Some(attachment::owner(&config.name)),
        engine: None,
        network: config.network()?,
        labels: labels::of(config, environment)?,
        labels_awaited: false,
    };
    let claims = Claims {
        netns: netns.to_owned(),
        container: services::short_id(container),
        ports: config.mappings()?.into_iter().collect(),
        services: services::words(config)?,
        recovered: Vec::new(),
    };
    let _turn = Turn::take(&namespace).map_err(|error| CniError::from_api(&error, error::TRY_AGAIN))?;
    let mut daemon = Daemon::connect(&config.socket()).map_err(|error| down(&error))?;
    let known = daemon.endpoints().map_err(|error| down(&error))?;
    ClaimFiles::default().prune(&known);
    // It answers while the daemon makes the link.
    let looking = Looking::into(&namespace);
    let lease = prepare(&mut daemon, &request, &known)?;
    // Before the first packet: a limit that cannot be set fails the call.
    let limited = match bandwidth {
        Some((from, to)) => daemon.limit(lease.name.clone(), from, to).map_err(|error| down(&error)),
        None => Ok(()),
    };
    let shared = limited.and_then(|()| daemon.sharing(looking, &namespace, &lease).map_err(|error| down(&error)));
    let configured = shared.and_then(|sharing| configure(&namespace, &lease, mac.as_deref(), &sharing));
    let configured = configured.and_then(|links| {
        let link = EndpointInfo { owner: request.owner.clone(), ..attach::endpoint_of(&lease) };
        claim(&mut daemon, link, &claims, &known)?;
        daemon.name(&lease.name, names::of(config, environment)).map_err(|error| down(&error))?;
        let dns = names::dns(config, &daemon.dns().map_err(|error| down(&error))?);
        daemon.commit(lease.lease).map_err(|error| down(&error))?;
        Ok((links, dns))
    });
    match configured {
        Ok(((host, inside), dns)) => Ok(result::added(config, &lease, netns, &host, &inside, dns)),
        Err(error) => {
            // The daemon removes its end and with it the other; if it cannot be asked, we do, and it notices.
            handover::leave(&mut daemon, &ClaimFiles::default(), &lease.name, |daemon| {
                if daemon.abort(lease.lease).is_err() {
                    attach::remove_link(&lease);
                }
            });
            clean(&EndpointInfo { netns: netns.to_owned(), ..attach::endpoint_of(&lease) }, &known);
            Err(error)
        }
    }
}

/// Checks what a new link claims, and gives it its share.
fn claim(daemon: &mut Daemon, link: EndpointInfo, claims: &Claims, known: &[EndpointInfo]) -> Result<(), CniError> {
    if let Some(why) = claims.instances(&link.addresses).refused.first() {
        return Err(CniError::new(error::CONFIG, "the service cannot be registered", why.clone()));
    }
    handover::arrive(daemon, link, claims, known).map_err(|error| match error {
        ArrivalError::Daemon(error) => down(&error),
        ArrivalError::Record(error) => {
            let why = format!("{error}; the plugin must be able to write there");
            CniError::new(error::IO, "the container's ports and services cannot be recorded", why)
        }
    })
}

/// Removes the rules of a link that is gone. Only a link beside others had any that matter.
fn clean(link: &EndpointInfo, known: &[EndpointInfo]) {
    if !Namespace::named(&link.netns).is_bare() {
        attach::clean(link, known);
    }
}

/// Removes an endpoint, and lets the container's other links take over.
fn detach(daemon: &mut Daemon, link: &EndpointInfo, known: &[EndpointInfo]) -> Result<(), ControlError> {
    handover::leave(daemon, &ClaimFiles::default(), &link.name, |daemon| daemon.remove(&link.name))?;
    clean(link, known);
    Ok(())
}

/// Prepares an endpoint. What an earlier call about the same attachment left is replaced, unless a container uses it.
fn prepare(daemon: &mut Daemon, request: &EndpointRequest, known: &[EndpointInfo]) -> Result<EndpointLease, CniError> {
    if let Some(known) = known.iter().find(|one| one.name == request.name) {
        let there = Namespace::named(&known.netns);
        let used = known.state == EndpointState::Attached
            && there.check().is_ok()
            && Interface::of(Some(&there), &known.interface)?.is_some();
        if used {
            let why = format!("it has {} in {}; DEL comes before another ADD", list(&known.addresses), known.netns);
            return Err(CniError::new(error::REFUSED, "the container is attached already", why));
        }
        daemon.remove(&request.name).map_err(|error| down(&error))?;
    }
    daemon.prepare(request.clone()).map_err(|error| down(&error))
}

/// Configures the container's end and reads back both ends: the host's, which is as it will be, meanwhile.
fn configure(
    namespace: &Namespace,
    lease: &EndpointLease,
    mac: Option<&str>,
    sharing: &Sharing,
) -> Result<(Interface, Interface), CniError> {
    let (configured, host) = std::thread::scope(|scope| {
        let host = scope.spawn(|| Interface::of(None, &lease.host_interface));
        (attach::configure(namespace, lease, mac, sharing), host.join())
    });
    configured.map_err(|error| CniError::from_api(&error, error::NAMESPACE))?;
    let host = host.unwrap_or_else(|_| Interface::of(None, &lease.host_interface));
    let gone =
        |name: &str| CniError::new(error::NAMESPACE, format!("{name} is gone again"), "somebody else removed it");
    let host = host?.ok_or_else(|| gone(&lease.host_interface))?;
    let inside = Interface::of(Some(namespace), &lease.interface)?.ok_or_else(|| gone(&lease.interface))?;
    Ok((host, inside))
}

/// Always ends with the container detached: without the daemon the link is removed here, and the daemon frees the
/// addresses once it sees that.
fn delete(config: &NetworkConfig, environment: &Environment) -> Result<(), CniError> {
    let (container, interface) = environment.attachment()?;
    let name = attachment::endpoint(&config.name, container, interface);
    let namespace = environment.namespace().ok().map(Namespace::named);
    let _turn = namespace.map(|namespace| Turn::take_within(&namespace, DEL_PATIENCE));
    let removed = Daemon::connect(&config.socket()).and_then(|mut daemon| {
        let known = daemon.endpoints()?;
        let Some(link) = known.iter().find(|one| one.name == name) else {
            handover::leave(&mut daemon, &ClaimFiles::default(), &name, |_| ());
            return Ok(false);
        };
        detach(&mut daemon, link, &known).map(|()| true)
    });
    match removed {
        Ok(true) => return Ok(()),
        // Gone already, or nobody there to ask.
        Ok(false) => (),
        Err(ControlError::Api(api)) if api.code.as_str() != Code::NotMember.name() => {
            return Err(CniError::from_control(&ControlError::Api(api), error::TRY_AGAIN));
        }
        Err(_) => (),
    }
    inspect::remove_link(&link_alias(&name, interface))
}

fn check(config: &NetworkConfig, environment: &Environment) -> Result<(), CniError> {
    let (container, interface) = environment.attachment()?;
    let namespace = Namespace::named(environment.namespace()?);
    let changed = |what: String, why: &str| Err(CniError::new(error::CHANGED, what, why));
    let Some(previous) = &config.previous else {
        let why = "CHECK compares with the result of ADD";
        return Err(CniError::new(error::CONFIG, "prevResult is missing", why));
    };
    let name = attachment::endpoint(&config.name, container, interface);
    let mut daemon = Daemon::connect(&config.socket()).map_err(|error| down(&error))?;
    let endpoints = daemon.endpoints().map_err(|error| down(&error))?;
    let Some(known) = endpoints.iter().find(|one| one.name == name && one.state == EndpointState::Attached) else {
        return changed(
            format!("the daemon has no endpoint {name}"),
            "it was removed, or the state was lost; DEL and ADD again",
        );
    };
    check_ports(config, &mut daemon, known, &others(&known.netns, &name, &endpoints))?;
    namespace.check().map_err(|error| CniError::from_api(&error, error::CHANGED))?;
    let Some(inside) = Interface::of(Some(&namespace), interface)? else {
        return changed(format!("{interface} is gone"), "somebody removed it inside the container");
    };
    let at = previous["interfaces"].as_array().into_iter().flatten().position(|shown| {
        shown["name"] == *interface && shown["sandbox"].as_str().is_some_and(|sandbox| !sandbox.is_empty())
    });
    let Some(at) = at else {
        return changed(format!("prevResult has no {interface} in a sandbox"), "it is not the result of this network");
    };
    let mac = previous["interfaces"][at]["mac"].as_str().unwrap_or_default();
    if !mac.is_empty() && !mac.eq_ignore_ascii_case(&inside.mac) {
        return changed(
            format!("{interface} has {} instead of {mac}", inside.mac),
            "somebody changed it inside the container",
        );
    }
    for address in &known.addresses {
        let text = format!("{address}/{}", result::host_length(*address));
        if !inside.has(*address, result::host_length(*address)) {
            return changed(format!("{interface} lacks {text}"), "somebody removed it inside the container");
        }
        let listed = previous["ips"].as_array().into_iter().flatten().any(|shown| shown["address"] == *text);
        if !listed {
            return changed(format!("prevResult lacks {text}"), "it is not the result of the last ADD");
        }
        if !inspect::has_default_route(&namespace, interface, address.is_ipv6())? {
            return changed(format!("there is no default route by {interface} for {address}"), "somebody removed it");
        }
    }
    Ok(())
}

/// Whether every port that the engine asked for leads to the container still, by whichever link. ADD publishes none on an address of
/// a family that the link lacks.
fn check_ports(
    config: &NetworkConfig,
    daemon: &mut Daemon,
    known: &EndpointInfo,
    others: &[EndpointInfo],
) -> Result<(), CniError> {
    let mut wanted = config.mappings()?;
    wanted.retain(|mapping| known.addresses.iter().any(|address| mapping.fits(*address)));
    if wanted.is_empty() {
        return Ok(());
    }
    let mut published = daemon.published().map_err(|error| down(&error))?;
    published.retain(|port| others.iter().chain([known]).any(|link| port.endpoint.as_ref() == Some(&link.name)));
    let is_missing = |mapping: &&Mapping| !published.iter().any(|port| mapping.is(port));
    match wanted.iter().find(is_missing) {
        None => Ok(()),
        Some(mapping) => {
            let what = format!("port {mapping} does not lead to the container");
            Err(CniError::new(error::CHANGED, what, "somebody took it back; DEL and ADD again"))
        }
    }
}

/// Removes the endpoints of this network that the engine does not list. No list at all means that it knows nothing.
fn collect(config: &NetworkConfig) -> Result<(), CniError> {
    let Some(valid) = &config.valid else { return Ok(()) };
    let keep: BTreeSet<String> =
        valid.iter().map(|one| attachment::endpoint(&config.name, &one.container, &one.interface)).collect();
    let owner = attachment::owner(&config.name);
    let mut daemon = Daemon::connect(&config.socket()).map_err(|error| down(&error))?;
    let endpoints = daemon.endpoints().map_err(|error| down(&error))?;
    let mut failed = Vec::new();
    for stale in endpoints.iter().filter(|one| one.owner.as_ref() == Some(&owner) && !keep.contains(&one.name)) {
        let _turn = Turn::take_within(&Namespace::named(&stale.netns), Duration::ZERO);
        if let Err(error) = detach(&mut daemon, stale, &endpoints) {
            failed.push(format!("{}: {error}", stale.name));
        }
    }
    if failed.is_empty() {
        return Ok(());
    }
    Err(CniError::new(error::TRY_AGAIN, "not everything could be removed", failed.join("; ")))
}

fn status(config: &NetworkConfig) -> Result<(), CniError> {
    // A daemon that does not run forwards nothing either.
    let cut_off = |error: &ControlError| CniError::from_control(error, error::UNAVAILABLE_AND_CUT_OFF);
    let mut daemon = Daemon::connect(&config.socket()).map_err(|error| cut_off(&error))?;
    match daemon.endpoints() {
        Ok(_) => Ok(()),
        Err(error @ ControlError::Api(_)) => {
            Err(CniError { code: error::UNAVAILABLE, ..CniError::from_control(&error, error::UNAVAILABLE) })
        }
        Err(error) => Err(cut_off(&error)),
    }
}

fn down(error: &ControlError) -> CniError {
    CniError::from_control(error, error::TRY_AGAIN)
}

fn list(addresses: &[std::net::IpAddr]) -> String {
    addresses.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ")
}
