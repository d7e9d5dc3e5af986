//! A container's routes to the blocks of its networks, by which it uses its address in each.
//!
//! dockerd refuses an address that a route of the container covers, and a block of this host may be cut for the container's next
//! network. So dockerd gets the routes to such blocks only with the last link. The plugin adds the others inside the container, and
//! removes those that a cut has outdated.

use overlay_control::ControlError;
use overlay_control::api::{AddressInventory, EndpointRequest};
use overlay_wire::Prefix;

use super::dockerd::DockerContainer;
use super::driver::DockerDriver;
use super::message::EndpointCall;
use super::primary::remote_prefixes;
use super::state::{EndpointRecord, PluginState};
use crate::daemon::DaemonSession;

/// The maximum number of routes to a network's blocks that a container gets. Its own host's come first. Towards further and newer
/// blocks, the daemon corrects the source address.
const MAX_BLOCK_ROUTES: usize = 256;

impl DockerDriver {
    /// The routes through a joining endpoint's link that apply whatever the container's default route is. They cover its network's
    /// blocks, and all other hosts if the endpoint has `splits`.
    pub(super) fn routes_at_join(
        &self,
        daemon: &mut DaemonSession,
        call: &EndpointCall,
        request: &EndpointRequest,
        book: &AddressInventory,
        splits: Option<u8>,
        expects_more: bool,
    ) -> Result<Vec<Prefix>, ControlError> {
        let is_own = |block: &Prefix| book.own.iter().any(|own| own.covers(block));
        let mut blocks_of = |network: &str, name: Option<&str>| {
            let hosts = name.map(|name| daemon.show_network(name)).transpose()?.flatten().map(|shown| shown.hosts);
            let blocks: Vec<Prefix> = hosts.into_iter().flatten().flat_map(|host| host.blocks).collect();
            self.sandboxes.route_blocks(network, blocks.iter().copied().filter(is_own).collect());
            Ok::<_, ControlError>(blocks)
        };

        let siblings = self.state.lock().sibling_networks(call);
        for (network, name) in siblings {
            blocks_of(&network, Some(&name))?;
        }

        let others = splits.map(|splits| remote_prefixes(&book.pool, &book.own, splits)).unwrap_or_default();
        let mut blocks = blocks_of(&call.network, request.network.as_deref())?;
        self.sandboxes.remove_conflicting_routes(&call.sandbox_key, &request.addresses, &blocks);

        let may_be_cut = |block: &Prefix| expects_more && block.is_ipv4() && is_own(block);
        blocks.retain(|block| !others.contains(block) && !may_be_cut(block));
        blocks.sort_by_key(|block| (!is_own(block), *block));
        blocks.dedup();
        blocks.truncate(MAX_BLOCK_ROUTES);
        Ok([others, blocks].concat())
    }
}

impl PluginState {
    /// Whether a joining endpoint's container may have overlay networks that it has yet to join.
    pub(super) fn expects_more_links(&self, call: &EndpointCall, container: Option<&DockerContainer>) -> bool {
        // The inventory would not do, because dockerd has no event for connecting a stopped container.
        let Some(container) = container else { return true };
        let planned = self.networks.iter().filter(|(id, one)| !one.deleted && container.priority_in(id, one).is_some());
        planned.count() > 1 + self.other_endpoints(&call.endpoint, &call.sandbox_key).count()
    }

    /// The other Docker networks that the container has joined, each with its name in the cluster.
    fn sibling_networks(&self, call: &EndpointCall) -> Vec<(String, String)> {
        let named =
            |one: &EndpointRecord| Some((one.network.clone(), self.network(&one.network)?.cluster.name()?.to_owned()));
        self.other_endpoints(&call.endpoint, &call.sandbox_key).filter_map(|(_, one)| named(one)).collect()
    }
}
