//! The hosts of one proxy. The cluster plays their daemons: once a second it turns their reports into new tables.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use overlay_control::api::{Problem, ProxyHost, ProxyPeer, ProxyRunState, ProxyState, ProxyTables, SiteText};
use overlay_routes::proxy::LOCAL_AUTHORITY;
use overlay_routes::site::CertificateSource;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::JoinHandle;

use super::authority::{AuthorityState, Fault};
use super::network::{FakeRemote, Network};
use super::{SITE, unix_s};
use crate::certificates::manager::CertificateManager;
use crate::certificates::{CertificateStore, ranking};
use crate::clock::now_ms;
use crate::status::SharedStatus;
use crate::storage::StateDirectory;
use crate::tables::{ActiveTables, TablesCompiler};
use crate::tls::certificate::{TlsCertificate, pem};

pub(super) struct Cluster {
    /// In the order in which they take turns to order for [`SITE`].
    pub(super) hosts: Vec<Host>,
    pub(super) authority: Arc<Mutex<AuthorityState>>,
    pub(super) network: Arc<Mutex<Network>>,
    /// The proxy's setting `acme`.
    pub(super) acme: Value,
    pub(super) local_domains: Vec<&'static str>,
    pub(super) replace_old_authorities: bool,
    pub(super) sites: BTreeMap<String, Value>,
    pub(super) delegations: BTreeMap<String, BTreeSet<String>>,
    pub(super) revoked: BTreeSet<String>,
    pub(super) certified_elsewhere: BTreeSet<String>,
}

impl Cluster {
    /// Starts a proxy that has an ACME authority and serves [`SITE`].
    pub(super) fn start(host_count: usize) -> Self {
        fastrand::seed(1);
        let mut names: Vec<String> = (0..host_count).map(|number| format!("host{number}")).collect();
        names.sort_by(|left, right| ranking::rank(SITE, left).cmp(&ranking::rank(SITE, right)));

        let mut cluster = Self {
            hosts: names.into_iter().map(Host::new).collect(),
            authority: Arc::default(),
            network: Arc::default(),
            acme: json!({ "directory": "https://authority.test/directory" }),
            local_domains: Vec::new(),
            replace_old_authorities: false,
            sites: BTreeMap::new(),
            delegations: BTreeMap::new(),
            revoked: BTreeSet::new(),
            certified_elsewhere: BTreeSet::new(),
        };
        cluster.set_site(SITE, json!({ "to": "shop" }));
        cluster.gossip();

        for index in 0..host_count {
            cluster.restart(index);
        }
        cluster
    }

    pub(super) fn set_site(&mut self, name: &str, definition: Value) {
        self.sites.insert(name.to_owned(), definition);
    }

    pub(super) fn add_sites(&mut self, names: impl IntoIterator<Item: Into<String>>) {
        self.sites.extend(names.into_iter().map(|name| (name.into(), json!({ "to": "shop" }))));
    }

    /// Adds a delegation, and sites that labels have claimed under it.
    pub(super) fn claim(&mut self, delegation: &str, names: impl IntoIterator<Item: Into<String>>) {
        let names: BTreeSet<String> = names.into_iter().map(Into::into).collect();
        self.add_sites(&names);
        self.delegations.insert(delegation.to_owned(), names);
    }

    pub(super) fn use_dns(&mut self) {
        self.acme["challenge"] = json!("dns-01");
    }

    /// Stops a host's proxy. The others then see it in `state`.
    pub(super) fn stop(&mut self, index: usize, state: ProxyRunState) {
        let host = &mut self.hosts[index];
        if let Some(task) = host.task.take() {
            task.abort();
        }

        host.state = state;
        self.network.lock().stores.remove(&host.name);
    }

    /// Starts a host's proxy anew, with only what it has on disk.
    pub(super) fn restart(&mut self, index: usize) {
        self.stop(index, ProxyRunState::Running);

        let host = &mut self.hosts[index];
        host.store = Box::leak(Box::default());
        host.status = Box::leak(Box::default());
        self.network.lock().stores.insert(host.name.clone(), host.store);

        let remote = FakeRemote {
            host: host.name.clone(),
            authority: Arc::clone(&self.authority),
            network: Arc::clone(&self.network),
        };
        let storage = StateDirectory::new(host.state_directory.path().to_owned());
        let manager = CertificateManager::open(
            remote,
            host.store,
            host.tables,
            host.status,
            storage,
            host.files.path().to_owned(),
        );
        host.task = Some(tokio::spawn(manager.run()));
    }

    /// Lets time pass, with every tick of the managers.
    pub(super) async fn run(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.gossip();
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        self.gossip();
    }

    /// Lets a long time pass. The managers tick only in its last five seconds.
    pub(super) async fn skip(&mut self, seconds: u64) {
        self.gossip();
        tokio::time::advance(Duration::from_secs(seconds - 5)).await;
        self.run(5).await;
    }

    /// Skips to the moment at which a certificate has an age.
    pub(super) async fn skip_to_age(&mut self, certificate: &TlsCertificate, age: u64) {
        self.skip(certificate.valid_ms.start / 1000 + age - unix_s()).await;
    }

    /// Runs until the first host has a certificate for [`SITE`].
    pub(super) async fn first_certificate(&mut self) -> Arc<TlsCertificate> {
        self.run(5).await;
        self.hosts[0].certificate(SITE).expect("the first order has succeeded")
    }

    /// The number of orders that the authority has received.
    pub(super) fn orders(&self) -> usize {
        self.authority.lock().orders.len()
    }

    pub(super) fn issued(&self) -> Vec<String> {
        self.authority.lock().issued()
    }

    pub(super) fn requests(&self) -> usize {
        self.authority.lock().requests.len()
    }

    /// Runs until a fault has struck. From now on, issuance takes a poll.
    pub(super) async fn run_into(&mut self, fault: Fault) {
        println!("{fault:?}");
        self.authority.lock().processing_s = 1;
        self.authority.lock().faults.push(fault);

        for _ in 0..10 {
            self.run(1).await;
            if self.authority.lock().faults.is_empty() {
                return;
            }
        }
        panic!("no request has reached the step");
    }

    /// Turns the reports and the definitions into new tables.
    pub(super) fn gossip(&mut self) {
        for host in &mut self.hosts {
            if let Some((state, problems)) = host.status.take() {
                host.reported = state;
                host.problems = problems;
            }
        }

        let names: Vec<&String> = self.hosts.iter().map(|host| &host.name).collect();
        let mut proxy = json!({ "hosts": names, "acme": self.acme });
        proxy["replace_old_authorities"] = json!(self.replace_old_authorities);
        if !self.local_domains.is_empty() {
            proxy["local_domains"] = json!(self.local_domains);
        }

        let mut sites = Vec::new();
        for (name, definition) in &self.sites {
            sites.push(SiteText { name: name.clone(), text: definition.to_string(), scope: String::new() });
        }

        for host in &self.hosts {
            let update = ProxyTables {
                host: host.name.clone(),
                domain: "overlay.internal".to_owned(),
                proxy: Some(("edge".to_owned(), proxy.to_string())),
                sites: Some(sites.clone()),
                peers: self.hosts.iter().map(Host::as_peer).collect(),
                delegations: self.delegations.clone(),
                revoked: self.revoked.clone(),
                certified_elsewhere: self.certified_elsewhere.clone(),
                ..ProxyTables::default()
            };

            let mut compiler = TablesCompiler::default();
            host.tables.store(Arc::new(compiler.compile(update, &host.tables.load(), now_ms())));
            assert_eq!(compiler.problems().next(), None);
        }
    }
}

pub(super) struct Host {
    /// Also its id and its fingerprint.
    pub(super) name: String,
    pub(super) state: ProxyRunState,
    pub(super) store: &'static CertificateStore,
    pub(super) reported: ProxyState,
    pub(super) problems: Vec<Problem>,
    pub(super) state_directory: TempDir,
    files: TempDir,
    tables: &'static ArcSwap<ActiveTables>,
    pub(super) status: &'static SharedStatus,
    pub(super) task: Option<JoinHandle<()>>,
}

impl Host {
    fn new(name: String) -> Self {
        Self {
            name,
            state: ProxyRunState::Running,
            store: Box::leak(Box::default()),
            reported: ProxyState::default(),
            problems: Vec::new(),
            state_directory: tempfile::tempdir().unwrap(),
            files: tempfile::tempdir().unwrap(),
            tables: Box::leak(Box::default()),
            status: Box::leak(Box::default()),
            task: None,
        }
    }

    /// The certificate that a handshake for a name gets.
    pub(super) fn certificate(&self, name: &str) -> Option<Arc<TlsCertificate>> {
        let tables = self.tables.load();
        self.store.pick(tables.sites.find(name).map(Arc::as_ref), name, &tables)
    }

    /// The same in PEM, for a name that must have one.
    #[track_caller]
    pub(super) fn chain(&self, name: &str) -> String {
        let certificate = self.certificate(name).expect("the host has a certificate");
        certificate.key.cert.iter().map(|der| pem("CERTIFICATE", der)).collect()
    }

    /// The roots that it reports, beginning with that of the inner authority.
    pub(super) fn roots(&self) -> Vec<String> {
        let all = self.reported.authority.as_deref().unwrap_or_default();
        all.split_inclusive("-----END CERTIFICATE-----\n").map(str::to_owned).collect()
    }

    pub(super) fn source(&self, name: &str) -> CertificateSource {
        let tables = self.tables.load();
        self.store.source(tables.sites.get(name).unwrap(), name, &tables)
    }

    pub(super) fn expects_tls(&self, name: &str) -> bool {
        let tables = self.tables.load();
        self.store.expects_tls(tables.sites.get(name).unwrap(), name, &tables)
    }

    /// A path in its directory of certificates.
    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.files.path().join(name)
    }

    /// Asserts that it reports a problem with these phrases in its subject and its cause.
    #[track_caller]
    pub(super) fn assert_problem(&self, what: &str, why: &str) {
        let is_reported = self.problems.iter().any(|problem| problem.what.contains(what) && problem.why.contains(why));
        assert!(is_reported, "{:#?}", self.problems);
    }

    #[track_caller]
    pub(super) fn assert_advice(&self, phrases: &str) {
        assert!(self.problems.iter().any(|problem| problem.next.contains(phrases)), "{:#?}", self.problems);
    }

    fn as_peer(&self) -> ProxyPeer {
        let mut certificates = self.reported.certificates.clone();
        certificates.retain(|state| state.source != CertificateSource::Files.name() && !state.fingerprint.is_empty());
        let has_local_authority = certificates.iter().any(|state| state.name.starts_with(LOCAL_AUTHORITY));

        ProxyPeer {
            host: ProxyHost { name: self.name.clone(), state: self.state, addresses: Vec::new() },
            id: self.name.clone(),
            key: self.reported.key.clone(),
            has_dns_provider: self.reported.has_dns_provider,
            needs_old_authority: self.roots().len() > 1 && !has_local_authority,
            certificates,
        }
    }
}
