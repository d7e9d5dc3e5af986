//! Turns the daemon's tables of the mesh into those in force. Whatever has not changed is kept.

use std::collections::{BTreeMap, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Result;
use overlay_control::ProblemCode;
use overlay_control::api::{MeshRules, MeshService, MeshTables, Problem, SiteText};
use overlay_routes::mesh::{self, ServiceRules};

use super::Tables;
use super::compiler::Compiler;
use super::site::CompiledSite;
use crate::board::problem;
use crate::upstream::Transports;

const UPGRADE: &str = "if overlayd is newer than the proxy, run `systemctl reload overlay-mesh`";

/// The services of the mesh.
#[derive(Debug)]
pub(crate) struct Mesh {
    /// Their ports, by virtual address.
    pub(crate) entrances: HashMap<SocketAddr, Arc<Entrance>>,
    /// The one rule of the server's side. Each ticket brings its own instance.
    pub(crate) inward: Arc<CompiledSite>,
}

/// One port of a service.
#[derive(Debug)]
pub(crate) struct Entrance {
    told: MeshService,
    /// Its rules, by the namespace of the clients. An empty one stands for all others.
    sites: BTreeMap<String, Arc<CompiledSite>>,
}

impl Entrance {
    pub(crate) fn rules_for(&self, namespace: Option<&str>) -> Option<&Arc<CompiledSite>> {
        namespace.and_then(|it| self.sites.get(it)).or_else(|| self.sites.get(""))
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.told.is_ending
    }
}

#[derive(Debug, Default)]
pub(crate) struct MeshCompiler {
    pools: Compiler,
    transports: Transports,
    entrances: BTreeMap<(String, u16), Arc<Entrance>>,
    /// By what they are about.
    refused: BTreeMap<String, String>,
}

impl MeshCompiler {
    /// The pools are filled before the tables are returned, so a new service never lacks its instances.
    pub(crate) fn compile(&mut self, told: MeshTables, before: &Tables, now_ms: u64) -> Result<Tables> {
        self.refused.clear();
        let settings = mesh::settings(told.settings.as_deref().unwrap_or("{}")).or_else(|why| {
            self.refused.insert("the settings of the mesh".to_owned(), why.to_string());
            mesh::settings("{}")
        })?;
        let (mut known, mut entrances) = (std::mem::take(&mut self.entrances), HashMap::new());
        for service in told.services {
            let key = (service.name.clone(), service.port);
            let same = known.remove(&key).filter(|it| it.told.rules == service.rules && !it.sites.is_empty());
            let sites = same.map_or_else(|| self.sites_of(&service), |it| Ok(it.sites.clone()));
            // Old rules must not stay, because the new ones may protect more.
            let sites = sites.unwrap_or_else(|why| {
                self.refused.insert(format!("the rules of {}", service.name), format!("{why:#}"));
                BTreeMap::new()
            });
            let entrance = Arc::new(Entrance { told: service, sites });
            entrances.extend(entrance.told.addresses.iter().map(|at| ((*at, key.1).into(), Arc::clone(&entrance))));
            self.entrances.insert(key, entrance);
        }
        self.pools.number(&told.pools, &told.numbers);
        self.pools.fill_pools(&told.pools, now_ms);
        let inward = before.mesh.as_ref().map_or_else(inward, |mesh| Ok(Arc::clone(&mesh.inward)))?;
        let mesh = Some(Mesh { entrances, inward });
        Ok(Tables {
            name: mesh::NAME.to_owned(),
            settings,
            host: told.host,
            is_tapped: told.is_tapped,
            mesh,
            ..Tables::default()
        })
    }

    fn sites_of(&mut self, service: &MeshService) -> Result<BTreeMap<String, Arc<CompiledSite>>> {
        match &service.rules {
            MeshRules::Site(text) => {
                Ok([(String::new(), CompiledSite::new(text, "", |key| self.pools.pool(key))?.into())].into())
            }
            MeshRules::Plans(plans) => {
                let mut plan = |text| {
                    CompiledSite::of_plan((&service.name, text), &mut self.transports, |key| self.pools.pool(key))
                };
                plans.iter().map(|(namespace, text)| Ok((namespace.clone(), Arc::new(plan(text)?)))).collect()
            }
        }
    }

    pub(crate) fn sweep(&mut self, now_ms: u64) {
        self.pools.sweep(now_ms);
        self.transports.sweep();
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.refused.iter().map(|(subject, why)| {
            problem(ProblemCode::SiteInvalid, format!("the mesh's proxy cannot use {subject}"), why, UPGRADE)
        })
    }
}

fn inward() -> Result<Arc<CompiledSite>> {
    let (name, scope) = ("instance".to_owned(), String::new());
    // Only the client knows how long it wants to wait, and how many requests it may make is bounded already.
    let text = ServiceRules::parse(&name, r#"{"timeout":"24h","idle_timeout":"24h","max_requests":1000000}"#)?.text;
    CompiledSite::new(&SiteText { name, text, scope }, "", |_| Arc::default()).map(Arc::new)
}
