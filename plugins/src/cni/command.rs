//! ADD, DEL, CHECK, GC, STATUS and VERSION.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use overlay_control::ControlError;
use overlay_control::api::{CNI_OWNER, EndpointInfo, EndpointRequest, EndpointState};
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL};
use serde_json::{Value, json};

use super::config::{NetworkConfig, SUPPORTED};
use super::environment::CniEnvironment;
use super::error::{self, CniError};
use super::{labels, names, result, services};
use crate::attach::{Namespace, NamespaceLock};
use crate::container_labels::RuleLabelSet;
use crate::daemon::DaemonSession;
use crate::identity;
use crate::link::claims::{HostPortMapping, LinkClaims};
use crate::link::handover::others;
use crate::link::inspect::{self, InterfaceDetails};
use crate::link::{self, AttachedLink, DaemonAccess, LinkSpec, naming};

/// How long all calls to the daemon may take for a pod. A kubelet starts dozens of pods at once on a busy node, and after
/// a failure it makes the whole sandbox again, which adds to the load.
const POD_BUDGET: Duration = Duration::from_secs(20);

/// The output of VERSION, which is printed whatever the body contains.
pub(super) fn version(asked: &str) -> String {
    json!({ "cniVersion": asked, "supportedVersions": SUPPORTED }).to_string()
}

/// Runs one command and returns the text for standard output.
pub(super) fn run(verb: &str, config: &NetworkConfig, environment: &CniEnvironment) -> Result<String, CniError> {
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
        _ => Err(error::unknown_command(verb)),
    }
}

fn add(config: &NetworkConfig, environment: &CniEnvironment) -> Result<Value, CniError> {
    let (container, interface) = environment.attachment()?;
    let netns = environment.namespace()?;
    let namespace = Namespace::named(netns);
    namespace.check().map_err(|error| CniError::from_api(&error, error::ENVIRONMENT))?;
    if config.previous.is_some() {
        let why = "it creates the interface that other plugins use; put it first in `plugins`";
        return Err(CniError::new(error::CONFIG, "overlay-cni must be the first of a chain", why));
    }
    let mac = config.mac(environment)?;
    let limits = config.bandwidth()?;
    let socket = config.socket();
    let control = control(config, &socket);
    let RuleLabelSet { real: labels, weak, left_out: labels_left_out } = labels::of(config, environment)?;
    let request = EndpointRequest {
        name: naming::endpoint(&config.name, container, interface),
        interface: interface.to_owned(),
        netns: netns.to_owned(),
        addresses: config.addresses(environment)?,
        every_family: false,
        owner: Some(owner(&config.name)),
        engine: None,
        network: config.network()?,
        labels,
        weak_labels: Some(weak).filter(|weak| !weak.is_empty()),
        labels_awaited: false,
        pod_uid: environment.argument("K8S_POD_UID").filter(|uid| !uid.is_empty()).map(str::to_owned),
        // Half of the budget is left for attaching.
        pod_wait_ms: u64::try_from(control.budget.as_millis() / 2).ok(),
    };
    let claims = LinkClaims {
        netns: netns.to_owned(),
        container: services::short_id(container),
        ports: config.mappings()?.into_iter().collect(),
        services: services::declarations(config)?,
        refused: Vec::new(),
    };
    // podman 4 passes no labels. It gives a container's name as both the name and the namespace of a pod that has no UID.
    let is_podman = |name: &&str| request.pod_uid.is_none() && environment.argument(POD_NAMESPACE_LABEL) == Some(name);
    let name = environment.argument(POD_NAME_LABEL).filter(is_podman);
    let identity = name.and_then(|name| identity::of_name(&config.name, name, interface));
    let requested =
        LinkSpec { request, identity, claims, mac, names: names::of(config, environment), labels_left_out, limits };
    let AttachedLink { lease, host, inside, dns } = link::make(control, &requested)?;
    Ok(result::added(config, &lease, netns, &host, &inside, names::dns(config, &dns)))
}

fn delete(config: &NetworkConfig, environment: &CniEnvironment) -> Result<(), CniError> {
    let (container, interface) = environment.attachment()?;
    let name = naming::endpoint(&config.name, container, interface);
    let namespace = environment.namespace().ok().map(Namespace::named);
    Ok(link::remove(control(config, &config.socket()), &name, interface, namespace.as_ref())?)
}

fn control<'a>(config: &NetworkConfig, socket: &'a Path) -> DaemonAccess<'a> {
    let usual = DaemonAccess::at(socket);
    if config.kubernetes { DaemonAccess { budget: POD_BUDGET, ..usual } } else { usual }
}

/// The owner recorded on all of a network's endpoints. GC considers only these.
fn owner(network: &str) -> String {
    format!("{CNI_OWNER}{network}")
}

fn check(config: &NetworkConfig, environment: &CniEnvironment) -> Result<(), CniError> {
    let (container, interface) = environment.attachment()?;
    let namespace = Namespace::named(environment.namespace()?);
    let changed = |what: String, why: &str| Err(CniError::new(error::CHANGED, what, why));
    let Some(previous) = &config.previous else {
        let why = "CHECK compares with the result of ADD";
        return Err(CniError::new(error::CONFIG, "prevResult is missing", why));
    };
    let name = naming::endpoint(&config.name, container, interface);
    let mut daemon = DaemonSession::connect(&config.socket()).map_err(down)?;
    let endpoints = daemon.endpoints().map_err(down)?;
    let Some(known) = endpoints.iter().find(|one| one.name == name && one.state == EndpointState::Attached) else {
        return changed(
            format!("the daemon has no endpoint {name}"),
            "it was removed, or the state was lost; DEL and ADD again",
        );
    };
    check_ports(config, &mut daemon, known, &others(&known.netns, &name, &endpoints))?;
    namespace.check().map_err(|error| CniError::from_api(&error, error::CHANGED))?;
    let Some(inside) = InterfaceDetails::of(Some(&namespace), interface)? else {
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
            return changed(format!("there is no default route via {interface} for {address}"), "somebody removed it");
        }
    }
    Ok(())
}

/// Checks that every requested port still leads to the container, through any of its links. ADD publishes no port on an
/// address whose family the link lacks.
fn check_ports(
    config: &NetworkConfig,
    daemon: &mut DaemonSession,
    known: &EndpointInfo,
    others: &[EndpointInfo],
) -> Result<(), CniError> {
    let mut requested = config.mappings()?;
    requested.retain(|mapping| known.addresses.iter().any(|address| mapping.has_family_of(*address)));
    if requested.is_empty() {
        return Ok(());
    }
    let mut published = daemon.published().map_err(down)?;
    published.retain(|port| others.iter().chain([known]).any(|link| port.endpoint.as_ref() == Some(&link.name)));
    let is_missing = |mapping: &&HostPortMapping| !published.iter().any(|port| mapping.matches(port));
    match requested.iter().find(is_missing) {
        None => Ok(()),
        Some(mapping) => {
            let what = format!("port {mapping} does not lead to the container");
            Err(CniError::new(error::CHANGED, what, "somebody unpublished it; DEL and ADD again"))
        }
    }
}

/// Removes this network's endpoints that the engine does not list. If the list is absent, the engine knows nothing and
/// nothing is removed.
fn collect(config: &NetworkConfig) -> Result<(), CniError> {
    let Some(valid) = &config.valid else { return Ok(()) };
    let keep: BTreeSet<String> =
        valid.iter().map(|one| naming::endpoint(&config.name, &one.container, &one.interface)).collect();
    let owner = owner(&config.name);
    let mut daemon = DaemonSession::connect(&config.socket()).map_err(down)?;
    let endpoints = daemon.endpoints().map_err(down)?;
    let mut failed = Vec::new();
    for stale in endpoints.iter().filter(|one| one.owner.as_ref() == Some(&owner) && !keep.contains(&one.name)) {
        let _lock = NamespaceLock::take_within(&Namespace::named(&stale.netns), Duration::ZERO);
        if let Err(error) = link::detach(&mut daemon, stale, &endpoints) {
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
    let cut_off = |error: ControlError| CniError::from_control(error, error::UNAVAILABLE_AND_CUT_OFF);
    let mut daemon = DaemonSession::connect(&config.socket()).map_err(cut_off)?;
    match daemon.endpoints() {
        Ok(_) => Ok(()),
        Err(error @ ControlError::Api(_)) => {
            Err(CniError { code: error::UNAVAILABLE, ..CniError::from_control(error, error::UNAVAILABLE) })
        }
        Err(error) => Err(cut_off(error)),
    }
}

fn down(error: ControlError) -> CniError {
    CniError::from_control(error, error::TRY_AGAIN)
}
