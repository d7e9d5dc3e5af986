//! Opens and closes the ports of the listeners. Connections outlive the port that has accepted them.

use std::collections::BTreeMap;
use std::net::{Ipv6Addr, SocketAddr};

use anyhow::Result;
use overlay_control::ProblemCode;
use overlay_control::api::Problem;
use tokio::net::TcpListener;
use tokio::task::AbortHandle;

use super::datagrams;
use crate::serve::{self, ListenerKind};
use crate::shared::SharedState;
use crate::status::problem;
use crate::tables::{ActiveTables, PortKey};

/// The task of each open port.
#[derive(Debug, Default)]
pub(super) struct OpenPorts(BTreeMap<PortKey, AbortHandle>);

impl OpenPorts {
    /// Makes the open ports those of the tables. One that cannot be opened is tried again at the next call.
    pub(super) fn follow(&mut self, shared: &'static SharedState, tables: &ActiveTables) -> Vec<Problem> {
        let desired: Vec<PortKey> = tables.listeners.ports().collect();
        self.0.retain(|key, task| desired.contains(key) || (task.abort(), false).1);
        let mut problems = Vec::new();
        for key in desired {
            match (!self.0.contains_key(&key)).then(|| open(shared, key)) {
                None => {}
                Some(Ok(task)) => _ = self.0.insert(key, task),
                Some(Err(why)) => {
                    let next = "allow the pod its sysctl net.ipv4.ip_unprivileged_port_start, or choose another port";
                    let what = format!("a proxy cannot open the port {}", key.port());
                    problems.push(problem(ProblemCode::ProxyFault, what, format!("{why:#}"), next));
                }
            }
        }
        problems
    }
}

fn open(shared: &'static SharedState, key: PortKey) -> Result<AbortHandle> {
    let task = match key {
        PortKey::Udp(port) => tokio::spawn(datagrams::serve(shared, datagrams::bind(port)?, port)),
        PortKey::Tcp(port) => {
            let listener = serve::listen(SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
            serve::prepare(&listener)?;
            tokio::spawn(serve::accept(shared, TcpListener::from_std(listener)?, ListenerKind::Gateway { port }))
        }
    };
    Ok(task.abort_handle())
}
