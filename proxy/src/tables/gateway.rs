//! Turns the updates of a Gateway's controller into the active tables. Whatever has not changed is kept, with its connections.

use std::collections::{BTreeMap, HashMap};
use std::fmt;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow};
use overlay_control::ProblemCode;
use overlay_control::api::{GatewayUpdate, PoolInstance, Problem};
use overlay_routes::ProxyDefinition;
use overlay_routes::gateway::{ListenerMode, PlannedListener, TlsCredential, authorities};
use overlay_routes::names::HostNameMap;
use overlay_routes::site::TlsVersion;

use super::listeners::{GatewayListener, ListenerKeys, ListenerTable, PortKey};
use super::{ActiveTables, ClientAuth, CompiledSite, TablesCompiler};
use crate::status::problem;
use crate::tls::certificate::TlsCertificate;
use crate::upstream::TransportCache;
use crate::{digest, tls};

const UPGRADE_ADVICE: &str = "if the controller is newer than this proxy, wait for the rollout of the proxies";

#[derive(Debug, Default)]
pub(crate) struct GatewayCompiler {
    pools: TablesCompiler,
    instances: BTreeMap<String, Vec<PoolInstance>>,
    /// Without their certificates.
    listeners: Vec<(PlannedListener, Arc<ListenerKeys>)>,
    /// By the hash of their PEM.
    certificates: HashMap<u64, Arc<TlsCertificate>>,
    /// By listener and name.
    sites: BTreeMap<String, BTreeMap<String, Arc<CompiledSite>>>,
    /// The sites of an earlier connection, until the first update of this one.
    earlier: Vec<Arc<CompiledSite>>,
    transports: TransportCache,
    /// The cause of each refusal.
    refused: BTreeMap<UpdatePart, String>,
}

/// A part of an update that can be refused by itself.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum UpdatePart {
    Settings,
    Listener { name: String },
    Certificate { listener: String, origin: String },
    AllListeners,
    Routes { host: String, listener: String },
}

impl fmt::Display for UpdatePart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Settings => write!(f, "its settings"),
            Self::Listener { name } => write!(f, "the listener {name}"),
            Self::Certificate { listener, origin } => write!(f, "the listener {listener} with {origin}"),
            Self::AllListeners => write!(f, "the listeners"),
            Self::Routes { host, listener } => write!(f, "the routes of {host} at {listener}"),
        }
    }
}

impl GatewayCompiler {
    /// Prepares for a full snapshot.
    pub(crate) fn begin_again(&mut self) {
        self.earlier = std::mem::take(&mut self.sites).into_values().flat_map(BTreeMap::into_values).collect();
        self.instances.clear();
        self.refused.clear();
    }

    /// The pools are filled before the tables are returned, so a new route never lacks its instances.
    pub(crate) fn compile(&mut self, update: GatewayUpdate, before: &ActiveTables, now_ms: u64) -> ActiveTables {
        let GatewayUpdate { settings, listeners, sites, pools, is_tapped, is_counted, .. } = update;
        let has_new_routes = listeners.is_some() || !sites.is_empty();

        let settings = settings.and_then(|text| {
            self.note(UpdatePart::Settings, ProxyDefinition::parse(&text).map_err(anyhow::Error::from))
        });
        if let Some(text) = &listeners {
            self.compile_listeners(text);
        }
        self.compile_sites(sites);

        if has_new_routes || !pools.is_empty() {
            for (key, instances) in pools {
                match instances {
                    Some(instances) => self.instances.insert(key, instances),
                    None => self.instances.remove(&key),
                };
            }
            self.pools.fill_pools(&self.instances, now_ms);
        }

        let listeners = if has_new_routes { Arc::new(self.assemble()) } else { Arc::clone(&before.listeners) };
        let settings = settings.unwrap_or_else(|| before.settings.clone());
        let host = std::env::var("HOSTNAME").unwrap_or_default();
        ActiveTables { settings, host, listeners, is_tapped, is_counted, ..ActiveTables::default() }
    }

    /// Records whether a part was refused, and returns it if it was not.
    fn note<T>(&mut self, subject: UpdatePart, result: Result<T>) -> Option<T> {
        match &result {
            Ok(_) => self.refused.remove(&subject),
            Err(why) => self.refused.insert(subject, format!("{why:#}")),
        };
        result.ok()
    }

    fn compile_listeners(&mut self, text: &str) {
        self.refused.retain(|subject, _| matches!(subject, UpdatePart::Settings | UpdatePart::Routes { .. }));
        let read = serde_json::from_str::<Vec<PlannedListener>>(text).ok().context("they cannot be read");
        let Some(listeners) = self.note(UpdatePart::AllListeners, read) else { return };

        let known = std::mem::take(&mut self.certificates);
        self.listeners.clear();
        for mut listener in listeners {
            let keys = self.keys(&listener, &known);
            listener.certificates = Vec::new();
            if let Some(keys) = self.note(UpdatePart::Listener { name: listener.name.clone() }, keys) {
                self.listeners.push((listener, Arc::new(keys)));
            }
        }
    }

    fn keys(&mut self, listener: &PlannedListener, known: &HashMap<u64, Arc<TlsCertificate>>) -> Result<ListenerKeys> {
        let mut keys = ListenerKeys::default();
        for TlsCredential { origin, chain, key, hosts } in &listener.certificates {
            let id = digest::short(&[chain, key]);
            let certificate =
                known.get(&id).cloned().map_or_else(|| TlsCertificate::of_pem(chain, key).map(Arc::new), Ok);
            let subject = UpdatePart::Certificate { listener: listener.name.clone(), origin: origin.clone() };
            let Some(certificate) = self.note(subject, certificate) else { continue };

            for name in hosts.as_ref().unwrap_or(&certificate.names) {
                keys.named.entry(name.clone()).or_insert_with(|| Arc::clone(&certificate));
            }
            keys.default.get_or_insert_with(|| Arc::clone(&certificate));
            self.certificates.insert(id, certificate);
        }

        if let Some(check) = &listener.clients {
            let ca = authorities(&check.ca).map_err(|why| anyhow!(why))?;
            keys.client_auth = Some(if check.is_optional {
                ClientAuth { config: tls::for_any_client(&ca)?, id: ClientAuth::UNVERIFIED }
            } else {
                ClientAuth { config: tls::for_clients(Some(&ca), TlsVersion::Tls12)?, id: digest::short(&[&check.ca]) }
            });
        }
        Ok(keys)
    }

    fn compile_sites(&mut self, changes: Vec<(String, String, Option<String>)>) {
        // A route usually has the same site at the listeners for HTTP and HTTPS.
        let mut known: HashMap<u64, _> =
            std::mem::take(&mut self.earlier).into_iter().map(|compiled| (compiled.id, compiled)).collect();

        for (listener, name, text) in changes {
            let subject = UpdatePart::Routes { host: name.clone(), listener: listener.clone() };
            let Some(text) = text else {
                self.refused.remove(&subject);
                self.sites.entry(listener).or_default().remove(&name);
                continue;
            };

            let result = match known.get(&digest::short(&[&name, &text])) {
                Some(compiled) => Ok(Arc::clone(compiled)),
                None => {
                    CompiledSite::of_plan(&name, &text, &mut self.transports, |key| self.pools.pool(key)).map(Arc::new)
                }
            };
            // Old rules must not stay, because the new ones may protect more. Nor may a wider name take over.
            let compiled = self.note(subject, result).unwrap_or_else(|| Arc::new(CompiledSite::empty(&name)));
            known.insert(compiled.id, Arc::clone(&compiled));
            self.sites.entry(listener).or_default().insert(name, compiled);
        }

        self.sites.retain(|_, sites| !sites.is_empty());
    }

    fn assemble(&self) -> ListenerTable {
        let mut all = ListenerTable::default();
        for (PlannedListener { name, port, hostname, mode, .. }, keys) in &self.listeners {
            let mut sites = HostNameMap::default();
            for (host, compiled) in self.sites.get(name).into_iter().flatten() {
                sites.insert(host, Arc::clone(compiled));
            }

            let port = if *mode == ListenerMode::Udp { PortKey::Udp(*port) } else { PortKey::Tcp(*port) };
            let listener = GatewayListener { keys: Arc::clone(keys), protocol: *mode, sites };
            all.0.entry(port).or_default().insert(hostname, listener);
        }
        all
    }

    pub(crate) fn sweep(&mut self, now_ms: u64) {
        self.pools.sweep(now_ms);
        self.transports.sweep();
    }

    pub(crate) fn problems(&self) -> impl Iterator<Item = Problem> {
        self.refused.iter().map(|(subject, why)| {
            problem(ProblemCode::SiteInvalid, format!("a proxy cannot use {subject}"), why, UPGRADE_ADVICE)
        })
    }
}
