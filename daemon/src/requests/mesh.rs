//! Requests about the mesh, and those of this host's mesh proxy.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Instant;

use overlay_control::api::{MESH_NAME, MeshNews, MeshProxyRequest, MeshRequest, MeshRun, MeshTables, Response, Tapped};
use overlay_control::{ApiError, Code};
use tokio::time::timeout;

use super::done;
use super::sites::{WATCH, await_lines};
use crate::mesh::MeshKeeper;

#[derive(Debug)]
pub(crate) struct MeshRequests {
    pub(crate) mesh_keeper: Arc<MeshKeeper>,
}

impl MeshRequests {
    pub(super) async fn mesh(&self, request: MeshRequest) -> Result<Response, ApiError> {
        let state = &self.mesh_keeper.mesh;
        match request {
            MeshRequest::Status => Ok(Response::Mesh(state.status())),
            MeshRequest::Tables => Ok(Response::MeshTables(Box::new(MeshTables::clone(&state.tables.borrow())))),
            MeshRequest::Figures => {
                self.check_proxy()?;
                Ok(Response::MeshFigures(state.link.lock().pairs.figures().map(Into::into).collect()))
            }
            MeshRequest::Tap { from } => self.tap(from).await.map(Response::Tapped),
        }
    }

    /// Refuses on a host that needs no proxy.
    fn check_proxy(&self) -> Result<(), ApiError> {
        if self.mesh_keeper.mesh.facts.borrow().run != MeshRun::Unneeded {
            return Ok(());
        }
        let why = "no service is in the mesh, and no rule is about requests";
        Err(ApiError::new(
            Code::NotFound,
            "this host runs no mesh proxy",
            why,
            "`overlayctl service set NAME --http` adds a service",
        ))
    }

    async fn tap(&self, from: Option<u64>) -> Result<Tapped, ApiError> {
        self.check_proxy()?;
        let state = &self.mesh_keeper.mesh;
        let wake = (!state.tables.borrow().is_tapped).then_some(&state.wake);
        Ok(await_lines(&state.lines, wake, from, || state.link.lock().requests.tap(from, Instant::now())).await)
    }

    pub(super) async fn proxy(&self, request: MeshProxyRequest) -> Response {
        let (keeper, state) = (&self.mesh_keeper, &self.mesh_keeper.mesh);
        match request {
            MeshProxyRequest::Watch { revision, filter } => {
                let (mut tables, mut filters) = (state.tables.subscribe(), state.filter.subscribe());
                let is_newer = |it: &Arc<MeshTables>| it.revision != 0 && it.revision != revision;
                let news = async {
                    tokio::select! {
                        _ = tables.wait_for(is_newer) => {}
                        _ = filters.wait_for(|(current, _)| *current != filter) => {}
                    }
                };
                let _ = timeout(WATCH, news).await;
                let newer = Some(Arc::clone(&state.tables.borrow())).filter(is_newer);
                let tables = newer.map(|it| Box::new(MeshTables::clone(&it)));
                Response::MeshNews(MeshNews { filter: state.filter.borrow().0, tables })
            }
            MeshProxyRequest::Report { mut addresses, report } => {
                let (has_lines, residents) = (!report.lines.is_empty(), keeper.plumbing.residents().borrow().clone());
                // The proxy must not hand its rights to another container. A pod's endpoint has no fixed name.
                let is_own =
                    |address: &IpAddr| residents.get(MESH_NAME).is_some_and(|it| it.addresses.contains(address));
                let is_node = keeper.settings.config.load().node.is_kubernetes_node;
                addresses.retain(|address| is_node || is_own(address));
                let heard = state.link.lock().handle_report((&addresses, *report), &residents, Instant::now());
                if heard.has_news {
                    state.wake.notify_one();
                }
                if has_lines {
                    state.lines.notify_waiters();
                }
                done(heard.lacks_state, Vec::new())
            }
            MeshProxyRequest::Ticket { address } => Response::Ticket(keeper.ticket(address).map(Box::new)),
        }
    }
}
