//! Entry points for tests that feed in arbitrary bytes: the stateless first checks on every call and answer that comes
//! from outside.

use super::call::Call;
use super::dockerd;
use super::message::EndpointCall;
use super::network::{address, check_ids, options, ports};
use super::refusal::Refusal;
use super::{cluster, container, events, ipam};

/// Parses a call as the plugin does before it consults its state.
///
/// # Errors
/// The error that dockerd would receive.
pub fn check_call(path: &str, body: &[u8]) -> Result<(), String> {
    validate_call(path, body).map_err(|refusal| refusal.to_string())
}

fn validate_call(path: &str, body: &[u8]) -> Result<(), Refusal> {
    match Call::read(path, body)? {
        Call::RequestPool(request) => {
            cluster::of_options(&request.options)?;
            ipam::parse(&request.pool, "subnet")?;
            ipam::parse(&request.sub_pool, "range").map(drop)
        }
        Call::RequestAddress(request) | Call::ReleaseAddress(request) => address(&request.address).map(drop),
        Call::CreateNetwork(request) => {
            check_ids(&[&request.network])?;
            request.v4.iter().chain(&request.v6).try_for_each(|data| address(&data.gateway).map(drop))?;
            options(&request.options).map(drop)
        }
        Call::DeleteNetwork(request) => check_ids(&[&request.network]),
        Call::CreateEndpoint(call)
        | Call::DeleteEndpoint(call)
        | Call::Join(call)
        | Call::Leave(call)
        | Call::Publish(call)
        | Call::Unpublish(call) => check_endpoint(&call),
        _ => Ok(()),
    }
}

fn check_endpoint(call: &EndpointCall) -> Result<(), Refusal> {
    check_ids(&[&call.network, &call.endpoint])?;
    address(&call.interface.address)?;
    address(&call.interface.address_v6)?;
    ports(&call.options).map(drop)
}

/// Parses an answer from dockerd as a network and as a container, and each line as an event. Returns how many endpoints
/// and aliases it named.
#[must_use]
pub fn check_answer(bytes: &[u8]) -> (usize, usize) {
    container::check_parsing(bytes);
    bytes.split(|byte| *byte == b'\n').for_each(|line| drop(events::parse(line)));
    let network = dockerd::read_network(bytes).ok().flatten();
    let first = network.as_ref().and_then(|network| network.endpoints.keys().next().cloned()).unwrap_or_default();
    let running = dockerd::read_running(bytes, &first).ok().flatten();
    (network.map_or(0, |network| network.endpoints.len()), running.map_or(0, |running| running.aliases.len()))
}
