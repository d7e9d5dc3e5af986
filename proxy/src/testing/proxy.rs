//! The proxy under test. This also plays the daemon, the Gateway's controller and the mesh's packet path for it.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use overlay_control::api::{
    DeviceGroup, FormerInstance, GatewayUpdate, ListedClients, MeshRules, MeshService, MeshTables, PoolInstance,
    PoolShares, ProxyTables, RequestLine, SiteText, TicketInfo, pool_key,
};
use overlay_routes::file::parse_table;
use overlay_routes::mesh::ServiceRules;
use overlay_routes::rewrite::Scheme;
use overlay_wire::mesh::MeshSide;
use overlay_wire::policy::RequestCheck;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{Backend, Message, Wire, until_idle};
use crate::clock::now_ms;
use crate::observe::RequestObservers;
use crate::request::ClientNetwork;
use crate::serve::{self, ListenerKind};
use crate::shared::{ProcessStage, SharedState};
use crate::socket::{Socket, memory};
use crate::tables::{GatewayCompiler, MeshCompiler, TablesCompiler};
use crate::tickets::TicketLookup;
use crate::upstream::{HttpFetcher, SocketAddresses};

pub(crate) const CLIENT: &str = "192.0.2.100";
pub(crate) const OTHER_CLIENT: &str = "192.0.2.67";
/// The address that clients call: the proxy's, or in the mesh that of its one service.
const CALLED: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), 8080);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    Site,
    Gateway,
    Mesh,
}

pub(crate) struct Proxy {
    pub(crate) kind: Kind,
    pub(crate) shared: &'static SharedState,
    /// The instances by service. Call [`Self::apply`] after a change.
    pub(crate) pools: BTreeMap<String, Vec<PoolInstance>>,
    /// The shares by the pool's key, and the instances that have left the pools. A Gateway has neither.
    pub(crate) shares: BTreeMap<String, PoolShares>,
    pub(crate) former: Vec<FormerInstance>,
    pub(crate) devices: Vec<DeviceGroup>,
    pub(crate) listed: ListedClients,
    /// The definitions by name, in TOML. Call [`Self::apply`] after a change.
    pub(crate) definitions: BTreeMap<String, String>,
    /// The tickets that the daemon knows.
    pub(crate) tickets: Arc<Mutex<HashMap<IpAddr, TicketInfo>>>,
    settings: String,
    next_port: u16,
    site_compiler: TablesCompiler,
    gateway_compiler: GatewayCompiler,
    mesh_compiler: MeshCompiler,
}

impl Proxy {
    /// Starts a proxy on an empty network.
    pub(crate) fn start(kind: Kind) -> Self {
        memory::enable();
        fastrand::seed(1);
        Self::new(kind)
    }

    /// Starts the same proxy on another host.
    pub(crate) fn start_peer(&self) -> Self {
        let mut peer =
            Self { pools: self.pools.clone(), definitions: self.definitions.clone(), ..Self::new(self.kind) };
        peer.apply();
        peer
    }

    pub(crate) fn add_backend(&mut self, service: &str) -> Backend {
        self.next_port += 1;
        let address = SocketAddr::from(([198, 51, 100, 200], self.next_port));
        let id = format!("{service}-{}", address.port());

        let instance = PoolInstance { address, host: "h1".to_owned(), id: id.clone(), weight: 1, relay: None };
        self.pools.entry(service.to_owned()).or_default().push(instance);
        self.apply();
        Backend::start(address, id)
    }

    /// Sets the keys of a site or of the mesh's service, in TOML. A Gateway takes the keys of a single rule.
    pub(crate) fn define(&mut self, name: &str, keys: &str) {
        self.definitions.insert(name.to_owned(), keys.to_owned());
        self.apply();
    }

    /// Sets the keys of the proxy itself, in TOML.
    pub(crate) fn configure(&mut self, keys: &str) {
        self.settings = keys.to_owned();
        self.apply();
    }

    /// Compiles the tables, and applies them.
    pub(crate) fn apply(&mut self) {
        match self.kind {
            Kind::Site => self.apply_sites(),
            Kind::Gateway => self.apply_gateway(),
            Kind::Mesh => self.apply_mesh(),
        }
    }

    /// Applies an update from the controller, and returns the problems that the proxy then reports.
    pub(crate) fn update_gateway(&mut self, update: GatewayUpdate) -> Vec<String> {
        let tables = self.gateway_compiler.compile(update, &self.shared.tables.load(), now_ms());
        self.shared.activate(Arc::new(tables));
        self.gateway_compiler.problems().map(|problem| format!("{}: {}", problem.what, problem.why)).collect()
    }

    /// Does the periodic housekeeping once.
    pub(crate) async fn sweep(&mut self) {
        self.site_compiler.sweep(now_ms());
        self.gateway_compiler.sweep(now_ms());
        self.mesh_compiler.sweep(now_ms());
        self.shared.tickets.sweep(now_ms());
        until_idle().await;
    }

    /// Sends a request such as `GET web/cart` on a new connection.
    pub(crate) async fn request(&self, line: &str, headers: &[&str]) -> Message {
        self.connect().request(line, headers).await
    }

    pub(crate) fn connect(&self) -> Wire {
        self.connect_from(CLIENT)
    }

    pub(crate) fn connect_from(&self, client: &str) -> Wire {
        match self.kind {
            Kind::Site => {
                self.connect_to(ListenerKind::Site { scheme: Scheme::Http, network: ClientNetwork::Host }, client)
            }
            Kind::Gateway => self.connect_to(ListenerKind::Gateway { port: CALLED.port() }, client),
            Kind::Mesh => self.connect_by_ticket(MeshSide::Client, client, CALLED, Vec::new()),
        }
    }

    pub(crate) fn connect_to(&self, listener: ListenerKind, client: &str) -> Wire {
        let (near, far) = memory::pipe();
        let addresses = SocketAddresses { client: SocketAddr::new(client.parse().unwrap(), 4000), server: CALLED };
        serve::admit(self.shared, listener, Socket::Memory(far), addresses);
        Wire::new(near)
    }

    /// Connects to the mesh as the packet path does: from a ticket whose ports lead on to the instances.
    pub(crate) fn connect_by_ticket(
        &self,
        side: MeshSide,
        client: &str,
        called: SocketAddr,
        checks: Vec<RequestCheck>,
    ) -> Wire {
        let info = TicketInfo {
            client: client.parse().unwrap(),
            client_name: client.to_owned(),
            namespace: None,
            called,
            called_name: "web".to_owned(),
            checks,
            filter: 0,
        };
        let ticket = side.ticket(info.client, crate::digest::short(&[client]));
        self.tickets.lock().insert(ticket, info);

        for instance in self.pools.values().flatten() {
            memory::alias(SocketAddr::new(ticket, instance.address.port()), instance.address);
        }
        self.connect_to(ListenerKind::Mesh, &ticket.to_string())
    }

    /// Resets the metrics, and returns how often they had counted an event.
    pub(crate) fn take_count(&self, event: &str) -> u64 {
        self.shared.observers.metrics.take().iter().filter_map(|series| series.events.get(event)).sum()
    }

    /// The last request that has ended, as `tap` and the access log show it.
    pub(crate) async fn last_logged(&self) -> RequestLine {
        until_idle().await;
        let (mut lines, _) = self.shared.observers.take_tapped();
        lines.pop().unwrap()
    }

    fn new(kind: Kind) -> Self {
        let (observers, _) = RequestObservers::start().unwrap();
        let shared = Box::leak(Box::new(SharedState::new(observers, HttpFetcher(None)).unwrap()));
        shared.enter_stage(ProcessStage::Serving);

        let tickets = Arc::<Mutex<HashMap<_, _>>>::default();
        let known = Arc::clone(&tickets);
        let (sender, mut lookups) = mpsc::unbounded_channel();
        shared.tickets.lookups.set(sender).unwrap();
        tokio::spawn(async move {
            while let Some(TicketLookup { address: ticket, reply }) = lookups.recv().await {
                let _ = reply.send(known.lock().get(&ticket).cloned());
            }
        });

        Self {
            kind,
            shared,
            pools: BTreeMap::new(),
            shares: BTreeMap::new(),
            former: Vec::new(),
            devices: Vec::new(),
            listed: ListedClients::default(),
            definitions: BTreeMap::new(),
            tickets,
            settings: String::new(),
            next_port: 9000,
            site_compiler: TablesCompiler::default(),
            gateway_compiler: GatewayCompiler::default(),
            mesh_compiler: MeshCompiler::default(),
        }
    }

    fn apply_sites(&mut self) {
        let snapshot = ProxyTables {
            proxy: Some(("edge".to_owned(), self.proxy_definition())),
            domain: "overlay.internal".to_owned(),
            sites: Some(self.definitions.iter().map(|(name, keys)| site_text(name, to_json(keys))).collect()),
            pools: self.keyed_pools(),
            shares: self.shares.clone(),
            former: self.former.clone(),
            is_tapped: true,
            devices: self.devices.clone(),
            listed: Some(self.listed.clone()),
            ..ProxyTables::default()
        };

        let tables = self.site_compiler.compile(snapshot, &self.shared.tables.load(), now_ms());
        self.shared.activate(Arc::new(tables));
        assert_eq!(self.site_compiler.problems().next(), None);
    }

    fn apply_gateway(&mut self) {
        let listener =
            json!({ "name": "all", "port": CALLED.port(), "hostname": "*", "mode": "http", "certificates": [] });
        let mut update = GatewayUpdate {
            settings: Some(self.proxy_definition()),
            listeners: Some(json!([listener]).to_string()),
            pools: self.pools.iter().map(|(service, pool)| (service.clone(), Some(pool.clone()))).collect(),
            is_tapped: true,
            ..GatewayUpdate::default()
        };

        for (name, keys) in &self.definitions {
            let mut rule = parse_table(keys).unwrap();
            let protocol = rule.remove("protocol").unwrap_or("http1".into());
            let backend = json!({ "pool": rule.remove("to"), "weight": 1, "protocol": protocol });
            let plan = json!({ "entries": [{ "rule": rule, "backends": [backend] }] });
            update.sites.push(("all".to_owned(), name.clone(), Some(plan.to_string())));
        }
        assert_eq!(self.update_gateway(update).first(), None);
    }

    fn apply_mesh(&mut self) {
        let services = self.definitions.iter().map(|(name, keys)| MeshService {
            name: name.clone(),
            addresses: vec![CALLED.ip()],
            port: CALLED.port(),
            rules: MeshRules::Site(site_text(name, ServiceRules::parse(name, &to_json(keys)).unwrap().text)),
            pools: Vec::new(),
            is_ending: false,
        });
        let numbers = self.pools.values().flatten().map(|instance| (instance.address, instance.address.port()));
        let snapshot = MeshTables {
            settings: Some(to_json(&self.settings)),
            services: services.collect(),
            pools: self.keyed_pools(),
            shares: self.shares.clone(),
            former: self.former.clone(),
            numbers: numbers.collect(),
            is_tapped: true,
            ..MeshTables::default()
        };

        let tables = self.mesh_compiler.compile(snapshot, now_ms()).unwrap();
        self.shared.activate(Arc::new(tables));
        assert_eq!(self.mesh_compiler.problems().next(), None);
    }

    fn proxy_definition(&self) -> String {
        to_json(&format!("hosts = 'h1'\n{}", self.settings))
    }

    fn keyed_pools(&self) -> BTreeMap<String, Vec<PoolInstance>> {
        self.pools.iter().map(|(service, pool)| (pool_key(service, ""), pool.clone())).collect()
    }
}

fn site_text(name: &str, text: String) -> SiteText {
    SiteText { name: name.to_owned(), text, scope: String::new() }
}

fn to_json(toml: &str) -> String {
    Value::Object(parse_table(toml).unwrap()).to_string()
}
