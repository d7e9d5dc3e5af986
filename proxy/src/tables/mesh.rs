//! Turns the daemon's tables of the mesh into those in effect. Whatever has not changed is kept.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::{Arc, LazyLock};

use anyhow::Result;
use overlay_control::ProblemCode;
use overlay_control::api::{MeshRules, MeshService, MeshTables, Problem, SiteText};
use overlay_routes::mesh::{self, ServiceRules};

use super::ActiveTables;
use super::compiler::TablesCompiler;
use super::site::CompiledSite;
use crate::status::problem;
use crate::upstream::TransportCache;

const UPGRADE_ADVICE: &str = "if overlayd is newer than the proxy, run `systemctl reload overlay-mesh`";

/// The services of the mesh.
#[derive(Debug, Default)]
pub(crate) struct CompiledMesh {
    /// Their ports, by virtual address.
    pub(crate) frontends: HashMap<SocketAddr, Arc<CompiledFrontend>>,
}

impl CompiledMesh {
    /// The site of the server's side. It has one rule, and each ticket brings its own instance.
    pub(crate) fn server_side() -> &'static Arc<CompiledSite> {
        static SITE: LazyLock<Arc<CompiledSite>> =
            LazyLock::new(|| Arc::new(compile_server_side().expect("the built-in rule is valid")));
        &SITE
    }
}

/// One port of a service.
#[derive(Debug)]
pub(crate) struct CompiledFrontend {
    service: MeshService,
    /// Its rules, by the namespace of the clients. An empty one stands for all others.
    sites: BTreeMap<String, Arc<CompiledSite>>,
}

impl CompiledFrontend {
    pub(crate) fn rules_for(&self, namespace: Option<&str>) -> Option<&Arc<CompiledSite>> {
        namespace.and_then(|namespace| self.sites.get(namespace)).or_else(|| self.sites.get(""))
    }

    pub(crate) fn sites(&self) -> impl Iterator<Item = &Arc<CompiledSite>> {
        self.sites.values()
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.service.is_ending
    }
}

#[derive(Debug, Default)]
pub(crate) struct MeshCompiler {
    pools: TablesCompiler,
    transports: TransportCache,
    frontends: BTreeMap<(String, u16), Arc<CompiledFrontend>>,
    /// The causes of refusals, by their subject.
    refused: BTreeMap<String, String>,
}

impl MeshCompiler {
    /// The pools are filled before the tables are returned, so a new service never lacks its instances.
    pub(crate) fn compile(&mut self, snapshot: MeshTables, now_ms: u64) -> Result<ActiveTables> {
        self.refused.clear();
        let settings = mesh::settings(snapshot.settings.as_deref().unwrap_or("{}")).or_else(|why| {
            self.refused.insert("the settings of the mesh".to_owned(), why.to_string());
            mesh::settings("{}")
        })?;

        let mut previous = std::mem::take(&mut self.frontends);
        let mut frontends = HashMap::new();
        for service in snapshot.services {
            let key = (service.name.clone(), service.port);
            let frontend = Arc::new(self.compile_frontend(service, previous.remove(&key)));
            for address in &frontend.service.addresses {
                frontends.insert(SocketAddr::new(*address, frontend.service.port), Arc::clone(&frontend));
            }
            self.frontends.insert(key, frontend);
        }

        self.pools.assign_ticket_ports(&snapshot.pools, &snapshot.numbers);
        self.pools.update_pools(&snapshot.pools, &snapshot.shares, &snapshot.former, now_ms);

        Ok(ActiveTables {
            name: mesh::NAME.to_owned(),
            settings,
            host: snapshot.host,
            is_tapped: snapshot.is_tapped,
            mesh: CompiledMesh { frontends },
            ..ActiveTables::default()
        })
    }

    fn compile_frontend(&mut self, service: MeshService, previous: Option<Arc<CompiledFrontend>>) -> CompiledFrontend {
        if let Some(previous) = previous
            && previous.service.rules == service.rules
            && !previous.sites.is_empty()
        {
            return CompiledFrontend { service, sites: previous.sites.clone() };
        }

        // Old rules must not stay, because the new ones may protect more.
        let sites = self.compile_sites(&service).unwrap_or_else(|why| {
            self.refused.insert(format!("the rules of {}", service.name), format!("{why:#}"));
            BTreeMap::new()
        });
        CompiledFrontend { service, sites }
    }

    fn compile_sites(&mut self, service: &MeshService) -> Result<BTreeMap<String, Arc<CompiledSite>>> {
        let mut sites = BTreeMap::new();

        match &service.rules {
            MeshRules::Site(text) => {
                let compiled = CompiledSite::new(text, "", |key| self.pools.service_pool(key))?;
                sites.insert(String::new(), Arc::new(compiled));
            }
            MeshRules::Plans(plans) => {
                let mut pool = |key| self.pools.pool(key);
                for (namespace, text) in plans {
                    let compiled = CompiledSite::of_plan(&service.name, text, &mut self.transports, &mut pool)?;
                    sites.insert(namespace.clone(), Arc::new(compiled));
                }
            }
        }
        Ok(sites)
    }

    pub(crate) fn sweep(&mut self, now_ms: u64) {
        self.pools.sweep(now_ms);
        self.transports.sweep();
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.refused.iter().map(|(subject, why)| {
            problem(ProblemCode::SiteInvalid, format!("the mesh's proxy cannot use {subject}"), why, UPGRADE_ADVICE)
        })
    }
}

fn compile_server_side() -> Result<CompiledSite> {
    let name = "instance".to_owned();
    // Only the client knows how long it wants to wait, and how many requests it may make is bounded already.
    let text = ServiceRules::parse(&name, r#"{"timeout":"24h","idle_timeout":"24h","max_requests":1000000}"#)?.text;
    CompiledSite::new(&SiteText { name, text, scope: String::new() }, "", |_| Arc::default())
}
