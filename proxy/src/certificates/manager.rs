//! The task that keeps a certificate for every site: it reads files, fetches from peers, orders, renews, and reports.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use arc_swap::ArcSwap;
use overlay_control::ProblemCode;
use overlay_control::api::{CertificateState, Problem, ProxyPeer, ProxyRun};
use overlay_routes::site::Source;
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::files::Files;
use super::order::Order;
use super::peers::{Identity, MAX_NAMES, PEER_PORT, Question};
use super::store::Store;
use super::{acme, ranking};
use crate::board::{Board, problem};
use crate::clock::unix_ms;
use crate::storage::Storage;
use crate::tables::Tables;
use crate::tls::certificate::{AUTHORITY, Bundle, Certificate};
use crate::upstream::Fetcher;
use crate::{digest, tls};

const TURN_EVERY: Duration = Duration::from_millis(500);
/// The most orders and questions at a time.
const MAX_JOBS: usize = 4;
/// The most names with a certificate by ACME, and the most from files that are reported. Every member stores their state.
const MAX_ORDERED: usize = 2048;
const MAX_REPORTED_FILES: usize = 512;
/// The wait after a start, in which the public address is announced.
const FIRST_ORDER: Duration = Duration::from_secs(4);
/// The waits after failed orders, in seconds. Let's Encrypt allows five failures an hour.
const BACK_OFF_S: [u64; 6] = [10, 60, 240, 900, 3600, 10_800];
/// The wait after a peer has not answered, and the failures in a row that are shown.
const PEER_RETRY: (Duration, u32) = (Duration::from_secs(2), 5);

/// The parts of the proxy that the keeper uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Parts {
    pub(crate) store: &'static Store,
    pub(crate) tables: &'static ArcSwap<Tables>,
    pub(crate) fetcher: &'static Fetcher,
    pub(crate) board: &'static Board,
}

pub(crate) struct Keeper {
    parts: Parts,
    storage: Storage,
    directory: PathBuf,
    files: Files,
    identity: Arc<Identity>,
    acme: Option<Arc<acme::Client>>,
    wants: BTreeMap<String, Want>,
    /// They are saved, so that a restart does not hurry the next order.
    failures: BTreeMap<String, Failure>,
    links: BTreeMap<String, Link>,
    jobs: JoinSet<Done>,
    unsaved: Option<Problem>,
}

/// The work on one name.
#[derive(Debug, Default)]
struct Want {
    needed_since: Option<Instant>,
    not_before: Option<Instant>,
    is_busy: bool,
    /// The authority's advice for the certificate with a fingerprint: the time to renew, and when to ask again.
    advice: Option<(String, Option<u64>, Instant)>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
struct Failure {
    count: u32,
    until_ms: u64,
    why: String,
    at_ms: u64,
    /// A hash of the site and the authority. A change of either shortens the wait.
    definitions: u64,
}

/// The fetches from one peer.
#[derive(Debug, Default)]
struct Link {
    is_busy: bool,
    /// The fingerprints that were fetched and not taken.
    judged: BTreeSet<String>,
    failed: Option<(u32, Instant, String)>,
}

enum Done {
    Fetched(String, Result<Vec<Bundle>>),
    /// An order, with the hash of its definitions. `None` if a peer is at it.
    Ordered(String, u64, Result<Option<Bundle>>),
    Advised(String, (String, Option<u64>, Instant)),
}

impl Keeper {
    /// Loads the certificates, so that they are in force before the first connection.
    pub(crate) fn open(parts: Parts, storage: Storage, directory: PathBuf) -> Result<Self> {
        let identity = Arc::new(Identity::open(&storage)?);
        let held =
            storage.below("shared").load_all::<Bundle>().into_iter().filter_map(|bundle| Certificate::new(bundle).ok());
        *parts.store.shared.write() = held.map(|held| (held.bundle.name.clone(), Arc::new(held))).collect();
        let (files, failures) =
            (Files::new(directory.clone(), storage.clone()), storage.load("failures").unwrap_or_default());
        let (wants, links, jobs) = Default::default();
        let mut keeper = Self {
            parts,
            storage,
            directory,
            files,
            identity,
            acme: None,
            wants,
            failures,
            links,
            jobs,
            unsaved: None,
        };
        parts.board.change_state(|state| state.key.clone_from(&keeper.identity.fingerprint));
        parts.store.expected.store(Arc::new(keeper.files.expected()));
        keeper.survey(&parts.tables.load());
        Ok(keeper)
    }

    pub(crate) async fn run(mut self, listener: TcpListener) {
        let answering = Arc::clone(&self.identity).serve(listener, self.parts.store, self.parts.tables);
        let keeping = async {
            let may_order = Instant::now() + FIRST_ORDER;
            loop {
                let tables = self.parts.tables.load_full();
                let wanted = self.survey(&tables);
                tables
                    .others()
                    .filter(|peer| peer.host.state == ProxyRun::Running)
                    .for_each(|peer| self.fetch(peer, &tables));
                // Until the members know that this proxy runs, its peers would not answer it.
                let own = tables.peers.iter().find(|it| it.key == self.identity.fingerprint);
                // Whatever a revoked host orders is spoilt at once, so it would use up the authority's limits.
                let is_known =
                    own.is_some_and(|it| it.host.state == ProxyRun::Running && !tables.revoked.contains(&it.id));
                if is_known && Instant::now() >= may_order {
                    wanted.into_iter().for_each(|(name, definitions)| self.advance(name, definitions, &tables));
                }
                drop(tables);
                tokio::select! {
                    () = tokio::time::sleep(TURN_EVERY) => {}
                    Some(Ok(done)) = self.jobs.join_next() => self.finish(done),
                }
            }
        };
        tokio::select! { () = answering => {}, () = keeping => {} }
    }

    /// Reads the files and reports. Returns the names that need a shared certificate, each with the hash of its definitions.
    fn survey(&mut self, tables: &Tables) -> BTreeMap<String, u64> {
        let (store, now_ms) = (self.parts.store, unix_ms());
        if let Some(files) = self.files.reload() {
            store.expected.store(Arc::new(self.files.expected()));
            store.files.store(Arc::new(files));
        }
        if self.acme.as_ref().map(|client| &client.settings) != tables.settings.acme.as_ref() {
            let client = |settings| Arc::new(acme::Client::new(settings, self.parts.fetcher, self.storage.clone()));
            self.acme = tables.settings.acme.clone().map(client);
        }
        let authority = digest::short(&[&format!("{:?}", tables.settings.acme)]);
        let (mut wanted, mut problems) =
            (BTreeMap::new(), self.files.problems().chain(self.unsaved.clone()).collect::<Vec<_>>());
        let mut report = |what: String, why: &str, next: String| {
            problems.extend((problems.len() < 20).then(|| problem(ProblemCode::SiteCertificate, what, why, next)))
        };
        let mut states: Vec<CertificateState> = Vec::new();
        for served in tables.sites.values().filter(|served| !served.site.settings.passthrough) {
            let (name, place) = (&served.name, self.directory.display());
            let missing = || format!("{name} has no certificate on this host");
            let mut authorities = served.site.settings.client_ca.iter().flat_map(|given| &given.0);
            if authorities.any(|der| !tls::is_current(der, now_ms / 1000)) {
                report(
                    format!("an authority in the `client_ca` of {name} has expired, or is not valid yet"),
                    "clients with its certificates are refused",
                    "replace it in the site's `client_ca`, or take it out".into(),
                );
            }
            match store.source(served, name, tables) {
                Source::Inner if served.is_inner => _ = wanted.insert(AUTHORITY.to_owned(), 0),
                Source::Inner => report(
                    missing(),
                    &format!("the inner authority signs only names below {}", tables.domain),
                    "change the site's `certificate`".into(),
                ),
                Source::Acme if self.acme.is_none() => report(
                    missing(),
                    "its proxy has no ACME authority",
                    format!("`overlayctl proxy set {} --acme`", tables.name),
                ),
                Source::Acme if wanted.len() >= MAX_ORDERED => report(
                    missing(),
                    &format!("a proxy orders at most {MAX_ORDERED}"),
                    format!("put a wildcard certificate into {place}"),
                ),
                Source::Acme => _ = wanted.insert(name.clone(), served.id ^ authority),
                Source::Files => match store.file(name).map(|held| held.expiry_words(now_ms)) {
                    None => {
                        let mut next = format!("put its certificate and key into {place}");
                        let reason = store.expected.load().reason(served, name, tables);
                        if reason.is_some() {
                            next += "; it serves plain HTTP only if you set its `certificate` to `none`";
                            let source = Source::Files.name().to_owned();
                            states.push(CertificateState { name: name.clone(), source, ..CertificateState::default() });
                        }
                        report(missing(), reason.unwrap_or("no file covers the name"), next);
                    }
                    Some(Some(expiry)) => report(
                        format!("the certificate of {name} {expiry}"),
                        "it comes from a file",
                        format!("replace it in {place}"),
                    ),
                    Some(None) => {}
                },
                Source::None => {}
            }
        }
        self.wants.retain(|name, want| wanted.contains_key(name) || want.is_busy);
        self.failures.retain(|name, failure| {
            if wanted.get(name).is_some_and(|it| *it != failure.definitions) {
                let wait_s = if failure.count < 3 { 0 } else { BACK_OFF_S[3] };
                failure.until_ms = failure.until_ms.min(failure.at_ms + 1000 * wait_s);
            }
            wanted.contains_key(name) || now_ms < failure.until_ms
        });

        for name in wanted.keys() {
            self.wants.entry(name.clone()).or_default();
            let (held, source) = (store.get(name), if name == AUTHORITY { Source::Inner } else { Source::Acme });
            let failure = self.failures.get(name);
            let next = "check that the name leads to the proxy's ports 80 and 443 from the internet; the order is repeated by itself";
            match (held.as_ref().and_then(|held| held.expiry_words(now_ms)), failure) {
                (Some(expiry), _) => report(
                    format!("the certificate of {name} {expiry}"),
                    failure.map_or("no proxy has renewed it", |it| &it.why),
                    next.into(),
                ),
                (None, Some(failure)) => {
                    report(format!("the order of a certificate for {name} has failed"), &failure.why, next.into())
                }
                (None, None) => {}
            }
            let empty = || CertificateState {
                name: name.clone(),
                source: source.name().to_owned(),
                ..CertificateState::default()
            };
            states.push(CertificateState {
                failures: failure.map_or(0, |it| it.count),
                ..held.map_or_else(empty, |held| held.state(name, source))
            });
        }
        states.extend(
            store.files.load().iter().take(MAX_REPORTED_FILES).map(|(name, held)| held.state(name, Source::Files)),
        );
        self.links.retain(|host, link| {
            link.is_busy || tables.others().any(|it| it.host.name == *host && it.host.state == ProxyRun::Running)
        });
        problems.extend(self.links.iter().filter_map(|(host, link)| {
            let (_, _, why) = link.failed.as_ref().filter(|(count, ..)| *count >= PEER_RETRY.1)?;
            let next =
                format!("under `default deny`, add `allow tcp/{PEER_PORT} from proxy={0} to proxy={0}`", tables.name);
            Some(problem(
                ProblemCode::ProxyFault,
                format!("certificates cannot be fetched from the proxy on {host}"),
                why,
                next,
            ))
        }));
        self.parts.board.set_problems("certificates", problems);
        let authority = store.get(AUTHORITY).map(|held| held.bundle.chain.clone());
        self.parts.board.change_state(|state| (state.certificates, state.authority) = (states, authority));
        self.tidy(&wanted, tables, now_ms);
        wanted
    }

    /// Notes who may have each key, and removes expired certificates that no site needs.
    fn tidy(&mut self, wanted: &BTreeMap<String, u64>, tables: &Tables, now_ms: u64) {
        let all: Vec<Arc<Certificate>> = self.parts.store.shared.read().values().cloned().collect();
        for held in all {
            let name = &held.bundle.name;
            if !wanted.contains_key(name) && now_ms >= held.valid_ms.end {
                self.parts.store.shared.write().remove(name);
                self.storage.below("shared").remove(&Bundle::file(name));
            } else if tables.peers.iter().any(|peer| !peer.id.is_empty() && !held.bundle.known_to.contains(&peer.id)) {
                let _ = self.keep(held.bundle.clone(), tables);
            }
        }
    }

    /// Saves a certificate and puts it in force.
    fn keep(&mut self, mut bundle: Bundle, tables: &Tables) -> Result<()> {
        bundle.known_to.extend(tables.peers.iter().map(|peer| peer.id.clone()).filter(|id| !id.is_empty()));
        let held = Certificate::new(bundle)?;
        let saved = self.storage.below("shared").save(&Bundle::file(&held.bundle.name), &held.bundle);
        let next = format!("make room in {}", self.storage.0.display());
        self.unsaved = saved
            .err()
            .map(|why| problem(ProblemCode::ProxyFault, "a certificate is in force but not saved", why, next));
        self.parts.store.shared.write().insert(held.bundle.name.clone(), Arc::new(held));
        Ok(())
    }

    /// Fetches the certificates of a peer that may be better than this proxy's.
    fn fetch(&mut self, peer: &ProxyPeer, tables: &Tables) {
        let link = self.links.entry(peer.host.name.clone()).or_default();
        link.judged.retain(|fingerprint| peer.certificates.iter().any(|it| it.fingerprint == *fingerprint));
        let may_be_better = |theirs: &&CertificateState| {
            let is_alike = |own: &Certificate| {
                theirs.name != AUTHORITY
                    && !ranking::is_spoilt(own, tables)
                    && theirs.expires.is_some_and(|at| at.unix_ms() == own.valid_ms.end)
            };
            self.wants.contains_key(&theirs.name)
                && !link.judged.contains(&theirs.fingerprint)
                && self
                    .parts
                    .store
                    .get(&theirs.name)
                    .is_none_or(|own| own.fingerprint != theirs.fingerprint && !is_alike(&own))
        };
        let names: Vec<String> =
            peer.certificates.iter().filter(may_be_better).take(MAX_NAMES).map(|it| it.name.clone()).collect();
        link.failed.take_if(|_| names.is_empty());
        if names.is_empty()
            || link.is_busy
            || link.failed.as_ref().is_some_and(|(_, at, _)| at.elapsed() < PEER_RETRY.0)
        {
            return;
        }
        link.is_busy = true;
        let (identity, peer) = (Arc::clone(&self.identity), peer.clone());
        self.jobs.spawn(async move {
            let reply = identity.ask(&peer, &Question { names, proof: None }).await;
            // Gossip may still name a certificate that the peer has replaced, and this keeps that from becoming a loop.
            tokio::time::sleep(TURN_EVERY / 5).await;
            Done::Fetched(peer.host.name, reply.map(|reply| reply.bundles))
        });
    }

    /// Orders a certificate if that is due and this proxy's turn, or asks the authority when it will be.
    fn advance(&mut self, name: String, definitions: u64, tables: &Arc<Tables>) {
        let (held, now) = (self.parts.store.get(&name), Instant::now());
        let Some(want) = self.wants.get_mut(&name).filter(|want| !want.is_busy) else { return };
        let advice = want.advice.as_ref().filter(|(of, ..)| held.as_ref().is_some_and(|held| held.fingerprint == *of));
        let is_needed = held.as_ref().is_none_or(|held| {
            // A mistaken authority must cause neither a storm of orders nor an expiry.
            let earliest = held.after_sixths(2).min(held.valid_ms.start + 7_200_000);
            let advised =
                advice.and_then(|(_, at_ms, _)| *at_ms).map(|at_ms| at_ms.clamp(earliest, held.after_sixths(5)));
            ranking::is_spoilt(held, tables)
                || name != AUTHORITY && unix_ms() >= advised.unwrap_or(held.after_sixths(4))
        });
        let wants_advice = advice.is_none_or(|(.., again)| now >= *again);
        want.needed_since = want.needed_since.or(Some(now)).filter(|_| is_needed);
        if !is_needed && self.failures.remove(&name).is_some() {
            let _ = self.storage.save("failures", &self.failures);
        }
        let is_waiting = want.not_before.is_some_and(|at| now < at)
            || self.failures.get(&name).is_some_and(|it| unix_ms() < it.until_ms);
        let is_due = !is_waiting && want.needed_since.is_some_and(|since| now >= since + ranking::wait(&name, tables));
        let client = self.acme.clone().filter(|_| name != AUTHORITY);
        if self.jobs.len() >= MAX_JOBS {
            return;
        }
        if is_due {
            want.is_busy = true;
            self.parts.store.ordering.lock().insert(name.clone());
            let order = Order {
                name,
                store: self.parts.store,
                identity: Arc::clone(&self.identity),
                tables: Arc::clone(tables),
                client,
            };
            self.jobs.spawn(async move { Done::Ordered(order.name.clone(), definitions, order.run().await) });
        } else if let Some((held, client)) = held.zip(client).filter(|_| !is_needed && wants_advice) {
            want.is_busy = true;
            self.jobs.spawn(async move {
                let (at_ms, again) = client.renewal_time(&held).await;
                Done::Advised(name, (held.fingerprint.clone(), at_ms, Instant::now() + again))
            });
        }
    }

    fn finish(&mut self, done: Done) {
        let (store, tables) = (self.parts.store, self.parts.tables.load_full());
        match done {
            Done::Fetched(host, fetched) => {
                let mut link = self.links.remove(&host).unwrap_or_default();
                let count = link.failed.as_ref().map_or(0, |(count, ..)| *count);
                (link.is_busy, link.failed) =
                    (false, fetched.as_ref().err().map(|why| (count + 1, Instant::now(), format!("{why:#}"))));
                for theirs in fetched.into_iter().flatten().filter_map(|bundle| Certificate::new(bundle).ok()) {
                    let own = store.get(&theirs.bundle.name);
                    if self.wants.contains_key(&theirs.bundle.name)
                        && ranking::is_better(&theirs, own.as_deref(), &tables)
                    {
                        tracing::info!(name = theirs.bundle.name, from = host, "a certificate was fetched");
                        let _ = self.keep(theirs.bundle, &tables);
                    } else {
                        link.judged.insert(theirs.fingerprint);
                    }
                }
                self.links.insert(host, link);
            }
            Done::Ordered(name, definitions, ordered) => {
                let kept = ordered.and_then(|bundle| bundle.map_or(Ok(()), |bundle| self.keep(bundle, &tables)));
                store.ordering.lock().remove(&name);
                // Two proxies that have made way for each other try again at different times.
                let not_before = Some(Instant::now() + Duration::from_millis(fastrand::u64(1000..4000)));
                self.wants.entry(name.clone()).and_modify(|want| (want.is_busy, want.not_before) = (false, not_before));
                if let Err(why) = kept {
                    let count = self.failures.get(&name).map_or(0, |failure| failure.count);
                    let until_ms = unix_ms() + 1000 * BACK_OFF_S[(count as usize).min(BACK_OFF_S.len() - 1)];
                    self.failures.insert(
                        name,
                        Failure {
                            count: count + 1,
                            until_ms,
                            at_ms: unix_ms(),
                            why: format!("{why:#}").chars().take(600).collect(),
                            definitions,
                        },
                    );
                    let _ = self.storage.save("failures", &self.failures);
                }
            }
            Done::Advised(name, advice) => {
                _ = self.wants.entry(name).and_modify(|want| (want.is_busy, want.advice) = (false, Some(advice)))
            }
        }
    }
}
