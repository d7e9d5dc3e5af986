//! Works out the roles of restored flows in the mesh, which are not saved, from their addresses and the flows restored earlier.

use std::net::IpAddr;

use overlay_wire::mesh::{MeshSide, is_ticket};

use super::{NatFlow, NatKey, NatShard, NatTable};
use crate::service::saved::SavedFlow;
use crate::service::tickets::{MeshLeg, may_stand_for};

/// The steps of a connection through the mesh. Each needs the ones before it, so flows are restored in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum LegStep {
    FromClient,
    FromClientProxy,
    ToServerProxy,
    FromServerProxy,
}

impl LegStep {
    pub(crate) fn of(flow: &SavedFlow) -> Self {
        match (MeshSide::of(flow.vip.ip()), flow.mask.and_then(|mask| MeshSide::of(mask.ip()))) {
            (Some(MeshSide::Client), _) => Self::FromClientProxy,
            (Some(MeshSide::Server), _) => Self::FromServerProxy,
            (None, Some(MeshSide::Server)) => Self::ToServerProxy,
            (None, _) => Self::FromClient,
        }
    }
}

impl NatTable {
    /// Completes a flow that will join `shard`. `None` if its ticket stands for something else.
    pub(crate) fn with_leg(&self, shard: &NatShard, flow: NatFlow) -> Option<NatFlow> {
        let leg = match flow.mask.map(|mask| mask.ip()) {
            Some(mask) if is_ticket(mask) => {
                MeshLeg::ToProxy(self.tickets.claim(mask, (self.client_of_ticket(shard, &flow, mask)?, flow.vip))?)
            }
            Some(mask) if is_ticket(flow.vip.ip()) => {
                MeshLeg::FromProxy(self.tickets.get(flow.vip.ip()).map_or(mask, |ticket| ticket.client))
            }
            _ => return Some(flow),
        };
        Some(NatFlow { leg, ..flow })
    }

    /// The client to whom a flow's ticket was issued: its source, or on the server's side the client that this source hides.
    fn client_of_ticket(&self, shard: &NatShard, flow: &NatFlow, ticket: IpAddr) -> Option<IpAddr> {
        if MeshSide::of(ticket) == Some(MeshSide::Client) {
            return Some(flow.client.ip());
        }

        let reply = NatKey { protocol: flow.protocol, src: flow.vip, dst: flow.client };
        let hiding = shard.by_key.get(&reply).and_then(|at| shard.at(*at)).filter(|it| it.mask == Some(flow.client));
        [flow.client.ip()]
            .into_iter()
            .chain(hiding.map(NatFlow::owner))
            .find(|client| may_stand_for(ticket, *client, self.secret_hash_of((*client, flow.vip))))
    }
}
