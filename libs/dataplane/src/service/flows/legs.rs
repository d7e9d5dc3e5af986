//! Works out the roles of restored flows in the mesh, which are not saved, from their addresses and the flows restored earlier.

use std::net::IpAddr;

use overlay_wire::mesh::{Side, is_ticket};

use super::{Flow, Flows, NatKey, Shard};
use crate::service::saved::SavedFlow;
use crate::service::tickets::{Leg, may_stand_for};

/// The steps of a connection through the mesh. Each needs the ones before it, so flows are restored in this order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Step {
    FromClient,
    FromClientProxy,
    ToServerProxy,
    FromServerProxy,
}

impl Step {
    pub(crate) fn of(flow: &SavedFlow) -> Self {
        match (Side::of(flow.vip.ip()), flow.mask.and_then(|mask| Side::of(mask.ip()))) {
            (Some(Side::Client), _) => Self::FromClientProxy,
            (Some(Side::Server), _) => Self::FromServerProxy,
            (None, Some(Side::Server)) => Self::ToServerProxy,
            (None, _) => Self::FromClient,
        }
    }
}

impl Flows {
    /// Completes a flow that will join `shard`. `None` if its ticket stands for something else.
    pub(crate) fn with_leg(&self, shard: &Shard, flow: Flow) -> Option<Flow> {
        let leg = match flow.mask.map(|mask| mask.ip()) {
            Some(mask) if is_ticket(mask) => {
                Leg::ToProxy(self.tickets.claim(mask, (self.client_of_ticket(shard, &flow, mask)?, flow.vip))?)
            }
            Some(mask) if is_ticket(flow.vip.ip()) => {
                Leg::FromProxy(self.tickets.get(flow.vip.ip()).map_or(mask, |ticket| ticket.client))
            }
            _ => return Some(flow),
        };
        Some(Flow { leg, ..flow })
    }

    /// The client to whom a flow's ticket was issued: its source, or on the server's side the client that this source hides.
    fn client_of_ticket(&self, shard: &Shard, flow: &Flow, ticket: IpAddr) -> Option<IpAddr> {
        if Side::of(ticket) == Some(Side::Client) {
            return Some(flow.client.ip());
        }

        let reply = NatKey { protocol: flow.protocol, src: flow.vip, dst: flow.client };
        let hiding = shard.by_key.get(&reply).and_then(|at| shard.at(*at)).filter(|it| it.mask == Some(flow.client));
        [flow.client.ip()]
            .into_iter()
            .chain(hiding.map(Flow::owner))
            .find(|client| may_stand_for(ticket, *client, self.secret_hash_of((*client, flow.vip))))
    }
}
