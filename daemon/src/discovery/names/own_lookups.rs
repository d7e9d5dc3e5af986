//! The lookups that this host makes by itself on behalf of a container: to renew an address, or for `trace`.

use std::net::IpAddr;
use std::sync::Arc;

use getrandom::SysRng;
use overlay_plumbing::PlumbingHandle;
use overlay_resolver::client;
use overlay_services::{address_query, is_answer, question};
use rand_core::{Rng as _, UnwrapErr};

use super::{DnsUpstreams, NameState};

#[derive(Debug, Clone)]
pub(crate) struct OwnLookups {
    upstreams: Arc<DnsUpstreams>,
    plumbing: PlumbingHandle,
}

impl OwnLookups {
    pub(crate) fn new(name_state: &NameState, plumbing: &PlumbingHandle) -> Self {
        Self { upstreams: Arc::clone(&name_state.upstreams), plumbing: plumbing.clone() }
    }

    /// Whether a name is one of a Kubernetes cluster.
    pub(crate) fn is_kubernetes_name(&self, name: &str) -> bool {
        let asked = address_query(0, name, true).and_then(|query| question(&query));
        asked.is_some_and(|(_, asked)| self.upstreams.cluster_server(&asked).is_some())
    }

    /// Asks the servers that would answer a container for the addresses of one family.
    pub(crate) async fn ask(&self, container: IpAddr, name: &str, is_ipv4: bool) -> Option<Vec<u8>> {
        let query = address_query(UnwrapErr(SysRng).next_u32() as u16, name, is_ipv4)?;
        let (id, asked) = question(&query)?;
        let servers = self.upstreams.servers_for(&asked, &engine_servers(&self.plumbing, container));
        let servers = self.upstreams.liveness.servers_to_ask(&servers, &query);
        let ask = |server| client::exchange(server, &query, |response| is_answer(response, id, &asked));
        self.upstreams.liveness.ask_in_order(&servers, ask).await.ok().map(|(_, response)| response)
    }
}

/// The upstream servers that a client's engine has chosen for it.
pub(super) fn engine_servers(plumbing: &PlumbingHandle, client: IpAddr) -> Vec<IpAddr> {
    let attachments = plumbing.local_attachments().borrow().clone();
    let own = attachments.values().find(|link| !link.dns_servers.is_empty() && link.addresses.contains(&client));
    own.map(|link| link.dns_servers.clone()).unwrap_or_default()
}
