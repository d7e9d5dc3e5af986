//! Entry points for tests that feed in arbitrary bytes: the stateless first checks on every call and answer that comes
//! from outside.

use super::call::DockerCall;
use super::dockerd;
use super::message::EndpointCall;
use super::network::{check_ids, parse_address, parse_options, parse_ports};
use super::refusal::CallRefusal;
use super::{cluster, container, events, ipam};

/// Parses a call as the plugin does before it consults its state.
///
/// # Errors
/// The error that dockerd would receive.
pub fn check_call(path: &str, body: &[u8]) -> Result<(), String> {
    validate_call(path, body).map_err(|refusal| refusal.to_string())
}

fn validate_call(path: &str, body: &[u8]) -> Result<(), CallRefusal> {
    match DockerCall::read(path, body)? {
        DockerCall::RequestPool(request) => {
            cluster::parse_cluster_network(&request.options)?;
            ipam::parse(&request.pool, "subnet")?;
            ipam::parse(&request.sub_pool, "range").map(drop)
        }
        DockerCall::RequestAddress(request) | DockerCall::ReleaseAddress(request) => {
            parse_address(&request.address).map(drop)
        }
        DockerCall::CreateNetwork(request) => {
            check_ids(&[&request.network])?;
            request.v4.iter().chain(&request.v6).try_for_each(|data| parse_address(&data.gateway).map(drop))?;
            parse_options(&request.options).map(drop)
        }
        DockerCall::DeleteNetwork(request) => check_ids(&[&request.network]),
        DockerCall::CreateEndpoint(call)
        | DockerCall::DeleteEndpoint(call)
        | DockerCall::Join(call)
        | DockerCall::Leave(call)
        | DockerCall::Publish(call)
        | DockerCall::Unpublish(call) => check_endpoint(&call),
        _ => Ok(()),
    }
}

fn check_endpoint(call: &EndpointCall) -> Result<(), CallRefusal> {
    check_ids(&[&call.network, &call.endpoint])?;
    parse_address(&call.interface.address)?;
    parse_address(&call.interface.address_v6)?;
    parse_ports(&call.options).map(drop)
}

/// Parses an answer from dockerd as a network and as a container, and each line as an event. Returns how many endpoints
/// and aliases it named.
#[must_use]
pub fn check_answer(bytes: &[u8]) -> (usize, usize) {
    container::check_parsing(bytes);
    bytes.split(|byte| *byte == b'\n').for_each(|line| drop(events::parse(line)));
    let network = dockerd::read_network(bytes).ok().flatten();
    let first = network.as_ref().and_then(|network| network.endpoints.keys().next().cloned()).unwrap_or_default();
    let running = dockerd::parse_running_container(bytes, &first).ok().flatten();
    (network.map_or(0, |network| network.endpoints.len()), running.map_or(0, |running| running.aliases.len()))
}
