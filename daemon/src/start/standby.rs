//! Standby: a host that is not a member of a cluster. The control socket answers and the service manager is told that the
//! daemon is up; nothing else on the host is touched until `init`, `join` or a reload makes it a member.

mod node;

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use overlay_config::{ApplyMode, Config, MembershipMode, PublicKey};
use overlay_control::api::{
    CaptureRequest, Event, InitRequest, KubernetesRequest, KubernetesStatus, MembershipRequest, MembershipResponse,
    NewMembership, Problem, Request, Response, RestoreRequest, SecretText, VersionInfo,
};
use overlay_control::frame::PROTOCOL_VERSION;
use overlay_control::{ApiError, Code, ProblemCode, Timestamp};
use overlay_plumbing::Plumber;
use overlay_plumbing::host_networks::HostNetworks;
use overlay_routing::identity::IdentityKey;
use overlay_routing::membership::{Token, ca_id};
use overlay_wire::Prefix;
use overlay_wire::ShellWord;
use overlay_wire::membership::MemberLabels;
use tokio::sync::{Mutex, broadcast, mpsc, watch};

use crate::control_socket::{NoCapture, PeerCredentials, RequestHandler};
use crate::discovery::services::ServiceRegistry;
use crate::health::events::EventLog;
use crate::membership::{
    JoinFallbacks, MembershipStore, SavedMembership, create, host_name, identity_or_new, join, leave, restore,
};
use crate::process::errors::{config_error, on_one_line};
use crate::process::shutdown::ShutdownMode;
use crate::process::signals::{SignalAction, notify};
use crate::process::upgrades::Upgrades;
use crate::start::{NextState, ProcessState, hand_over, next_caller};
use crate::state::settings::load_text;
use crate::take_over::Successor;

/// How often the watchdog is fed.
const WATCHDOG_EVERY: Duration = Duration::from_secs(1);
/// How many problems of `overlay-kubernetes` a refusal names.
const MAX_REPORTED: usize = 4;

/// Answers requests of a host in standby.
struct StandbyHandler {
    config_path: std::path::PathBuf,
    /// The text of the file in effect.
    text: Mutex<String>,
    store: MembershipStore,
    /// The error that keeps this member from running.
    failure: parking_lot::Mutex<Option<ApiError>>,
    /// The last report of `overlay-kubernetes`, on a Kubernetes node.
    reported: parking_lot::Mutex<Vec<Problem>>,
    /// Whether that report says that the cluster is moving over from flannel.
    is_beside_flannel: AtomicBool,
    /// Signals that standby can end.
    ready: mpsc::Sender<()>,
    events: EventLog,
    upgrades: Arc<Upgrades>,
    started: SystemTime,
}

/// The handling of a pool that overlaps a network of this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OverlapPolicy {
    Refuse,
    Accept,
}

/// Runs in standby until this host can start as a member or the daemon is told to stop.
///
/// # Errors
/// When a probation cannot begin. A refusal goes to the client that asked.
pub(crate) async fn serve(process: &mut ProcessState, failure: Option<ApiError>) -> Result<NextState, ApiError> {
    // A member that merely failed to start keeps its plumbing.
    let is_new = failure.is_none() && !process.store.keeps_plumbing();
    if is_new {
        clear_host(process.store.directory().path()).await;
    }
    let (ready, mut becomes) = mpsc::channel(1);
    let standby = Arc::new(StandbyHandler {
        config_path: process.config_path.clone(),
        text: Mutex::new(process.text.clone()),
        store: process.store.clone(),
        failure: parking_lot::Mutex::new(failure),
        reported: parking_lot::Mutex::default(),
        is_beside_flannel: AtomicBool::new(false),
        ready,
        events: process.events.clone(),
        upgrades: Arc::clone(&process.upgrades),
        started: SystemTime::now(),
    });
    if let Some(probation) = process.begin_probation(Default::default())? {
        tokio::spawn(async move { probation.prove_standby().await });
    }
    let (stop, stopped) = watch::channel(ShutdownMode::NotRequested);
    let mut successor = None;
    let api = tokio::spawn(Arc::clone(&process.server).run(Arc::clone(&standby), stopped));
    standby.events.info("standby", None, "this host is not a member of a cluster");
    notify(&[sd_notify::NotifyState::Ready]);
    let mut watchdog = tokio::time::interval(WATCHDOG_EVERY);
    let mut may_start = std::pin::pin!(process.duplicates.may_start(|| standby.failure.lock().is_some()));
    let next = loop {
        tokio::select! {
            () = &mut may_start => break NextState::Member,
            asked = process.signals.next() => match asked {
                SignalAction::Stop => break NextState::Stop,
                SignalAction::Reload => {
                    if let Err(error) = standby.reload().await {
                        standby.events.warn("config-refused", None, format!("{}: {}", error.what, error.why));
                    }
                }
            },
            Some(()) = becomes.recv() => {
                if is_new {
                    crate::take_over::note_joined(process.store.directory().path());
                }
                break NextState::Member;
            }
            caller = next_caller(&process.hand_over_listener, process.probation.as_deref()) => {
                successor = Successor::greet(caller, &process.upgrades, &process.events).await;
                if successor.is_some() {
                    break NextState::HandedOver;
                }
            }
            _ = watchdog.tick() => notify(&[sd_notify::NotifyState::Watchdog]),
        }
    };
    if matches!(next, NextState::Stop) {
        notify(&[sd_notify::NotifyState::Stopping]);
    }
    stop.send_replace(if successor.is_some() { ShutdownMode::Graceful } else { ShutdownMode::Immediate });
    let _ = api.await;
    process.text.clone_from(&*standby.text.lock().await);
    Ok(match successor {
        Some(successor) => {
            hand_over::hand_over_stopped(process, successor, "it is not a member".to_owned(), Vec::new()).await
        }
        None => next,
    })
}

impl StandbyHandler {
    fn refusal(&self) -> ApiError {
        // The error is that of the last attempt, and its cause may be gone by now.
        let failure = self.failure.lock().clone().map(|error| ApiError {
            next: format!("{}; `systemctl reload overlayd` makes the daemon try again", error.next),
            ..error
        });
        failure.or_else(|| not_admitted(&self.reported.lock())).unwrap_or_else(|| {
            ApiError::new(
                Code::NotMember,
                "not a member: run overlayctl setup",
                "neither the configuration file nor a membership says which cluster this host is part of",
                "`overlayctl setup` creates a cluster and prepares this host; with `--join TOKEN` it joins one instead",
            )
        })
    }

    /// The refusal, plus any configuration errors that would stop the next start.
    fn diagnosis(&self) -> ApiError {
        let (path, mut refusal) = (&self.config_path, self.refusal());
        let text = Config::text_or_empty(path).map_err(|problems| config_error(path, &problems));
        if let Err(error) = text.and_then(|text| load_text(&text, path, self.store.layer().as_ref())) {
            refusal.why =
                format!("{}; the file would also stop the next start: {}", refusal.why, on_one_line(&error).why);
            refusal.next = format!("correct {} first; {}", path.display(), refusal.next);
        }
        refusal
    }

    /// The configuration as it is without a membership.
    async fn config(&self) -> Result<Config, ApiError> {
        load_text(&self.text.lock().await, &self.config_path, self.store.layer().as_ref())
    }

    /// Reloads the file into `text`, and returns the old and new configurations.
    fn read_again(&self, text: &mut String) -> Result<(Config, Config), ApiError> {
        let layer = self.store.layer();
        let old = load_text(text, &self.config_path, layer.as_ref())?;
        let now =
            Config::text_or_empty(&self.config_path).map_err(|problems| config_error(&self.config_path, &problems))?;
        let new = load_text(&now, &self.config_path, layer.as_ref())?;
        if new.paths != old.paths || new.overlay.interface != old.overlay.interface {
            return Err(ApiError::new(
                Code::RestartNeeded,
                "nothing was changed",
                "paths and overlay.interface take effect at a restart only",
                "restart overlayd, or revert these values and reload",
            ));
        }
        *text = now;
        // The log level is process-wide, and starting as a member does not set it.
        crate::process::logging::set_level(new.log.level);
        Ok((old, new))
    }

    /// Reads the file again; a file that makes this host a member ends standby.
    async fn reload(&self) -> Result<Vec<overlay_config::ConfigChange>, ApiError> {
        let mut text = self.text.lock().await;
        let before = text.clone();
        let (old, new) = self.read_again(&mut text)?;
        // A host with a saved membership is already a member, which failed to start.
        if new.role == MembershipMode::Static {
            let next = "choose another overlay.pool, the same on all hosts, and reload again; or restart overlayd, which takes this \
                        one, where nobody there needs to reach this host; nothing was changed";
            check_host_network_overlap(&new, next).await.inspect_err(|_| *text = before)?;
        }
        if new.role != MembershipMode::Standby {
            // A full channel means that the signal is already pending.
            let _ = self.ready.try_send(());
        }
        let mut changes = overlay_config::diff(&old, &new);
        // Nothing runs with the old values yet, so no change needs a restart.
        changes.iter_mut().for_each(|change| change.applies = ApplyMode::Live);
        Ok(changes)
    }

    /// Reads the file again for a host that is about to become a member: the next start will use its present content.
    fn read_for_member(&self, text: &mut String) -> Result<Config, ApiError> {
        let (_, config) = self.read_again(text)?;
        if config.role == MembershipMode::Standby {
            return Ok(config);
        }
        Err(ApiError::new(
            Code::AlreadyMember,
            "the configuration file makes this host a member",
            format!("{} names the host, the pool or other members", self.config_path.display()),
            "`overlayctl config reload` applies it; or take [node], overlay.pool and [[member]] out of it, and try again",
        ))
    }

    fn version(&self) -> VersionInfo {
        VersionInfo {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            commit: crate::process::release::commit(),
            protocol: PROTOCOL_VERSION,
            pid: std::process::id(),
            started: self.started.into(),
        }
    }

    fn refuse_second(&self) -> Result<(), ApiError> {
        let Some(saved) = self.store.saved_membership() else {
            self.store.reopen();
            return Ok(());
        };
        let why =
            self.failure.lock().as_ref().map_or_else(String::new, |error| format!(", and cannot run: {}", error.what));
        Err(ApiError::new(
            Code::AlreadyMember,
            "this host is a member already",
            format!("it is a member of {}{why}", saved.cluster),
            "`overlayctl leave` ends the membership",
        ))
    }

    /// Reads the file again for a host that is about to become the first member and issuer.
    fn read_for_new_cluster(&self, text: &mut String) -> Result<Config, ApiError> {
        self.refuse_second()?;
        if self.store.issuer().map_err(|error| error.to_api())?.is_some() {
            return Err(authority_exists());
        }
        self.read_for_member(text)
    }

    async fn init(&self, request: InitRequest) -> Result<Response, ApiError> {
        let mut text = self.text.lock().await;
        let config = self.read_for_new_cluster(&mut text)?;
        let name = host_name(request.name.as_deref())?;
        let identity = identity_or_new(&config.node.identity_file)?;
        let (saved, issuer) = create(&request, &identity, &name, config.overlay.listen_port)?;
        let next = format!(
            "choose another --pool, such as 10.42.0.0/16; or write `cidr = [\"RANGE\"]` with a free range under [services] in {} on \
             every host; nothing was changed",
            self.config_path.display()
        );
        check_service_overlap(&config, &saved.pool, &next)?;
        let config = self.check(&text, &saved)?;
        check_encapsulation(&saved, &config)?;
        if !request.force {
            let next = "choose another --pool, one that no network of your hosts uses; or add --force, where nobody there needs to \
                        reach this host; nothing was changed";
            check_host_network_overlap(&config, next).await?;
        }
        // Save the issuer first: without its authority, the cluster could not be extended.
        self.on_disk(move |store| store.save_issuer(&issuer.state_bytes())).await?;
        self.become_member(saved, &identity).await
    }

    async fn restore(&self, request: RestoreRequest, labels: MemberLabels) -> Result<Response, ApiError> {
        let mut text = self.text.lock().await;
        let config = self.read_for_new_cluster(&mut text)?;
        let name = host_name(request.name.as_deref())?;
        let identity = identity_or_new(&config.node.identity_file)?;
        let is_forced = request.force;
        let (saved, issuer) = restore(request, labels, &identity, &name).await?;

        let next = format!("write the cluster's `cidr` under [services] in {}", self.config_path.display());
        check_service_overlap(&config, &saved.pool, &next)?;
        let config = self.check(&text, &saved)?;
        check_encapsulation(&saved, &config)?;
        if !is_forced {
            let next = "give that network other addresses, or add --force if nobody there needs to reach this host";
            check_host_network_overlap(&config, next).await?;
        }

        self.on_disk(move |store| store.save_issuer(&issuer.state_bytes())).await?;
        self.become_member(saved, &identity).await
    }

    async fn join(
        &self,
        (token, fallbacks): (&SecretText, JoinFallbacks),
        name: Option<&str>,
        trusted_underlay: Vec<Prefix>,
        overlap: OverlapPolicy,
    ) -> Result<Response, ApiError> {
        let mut text = self.text.lock().await;
        self.refuse_second()?;
        // An issuer that has lost its membership may come back to its own cluster. A bad token is refused below.
        if let Some(issuer) = self.store.issuer().map_err(|error| error.to_api())?
            && let Ok(token) = token.reveal().parse::<Token>()
            && !issuer.trusted().iter().any(|key| ca_id(key) == token.ca)
        {
            return Err(authority_exists());
        }
        let config = self.read_for_member(&mut text)?;
        let name = host_name(name)?;
        let identity = identity_or_new(&config.node.identity_file)?;
        let mut saved = join((token.reveal(), Some(fallbacks)), &identity, &name, &config).await?;
        saved.trusted_underlay = trusted_underlay;
        let next = format!(
            "write the cluster's `cidr` under [services] in {} (`overlayctl config show` on a member prints it), and join again with \
             the same token",
            self.config_path.display()
        );
        check_service_overlap(&config, &saved.pool, &next)?;
        let config = self.check(&text, &saved)?;
        if overlap == OverlapPolicy::Refuse {
            let next = format!(
                "give that network of this host other addresses, or take it down where nothing needs it, and join again with the \
                 same token; or add --force, where nobody there needs to reach this host; the issuer keeps this host's subnet: if it \
                 is not to join, `overlayctl node rm {}` there frees it in 31 days",
                ShellWord(&config.node.name)
            );
            check_host_network_overlap(&config, &next).await?;
        }
        self.become_member(saved, &identity).await
    }

    /// Refuses a membership that does not fit the file.
    fn check(&self, text: &str, saved: &SavedMembership) -> Result<Config, ApiError> {
        load_text(text, &self.config_path, self.store.layer_of(saved).as_ref())
    }

    async fn on_disk(
        &self,
        write: impl FnOnce(&MembershipStore) -> Result<(), crate::storage::StateFileError> + Send + 'static,
    ) -> Result<(), ApiError> {
        let store = self.store.clone();
        let written = tokio::task::spawn_blocking(move || write(&store)).await;
        written.unwrap_or(Ok(())).map_err(|error| error.to_api())
    }

    async fn become_member(&self, saved: SavedMembership, identity: &IdentityKey) -> Result<Response, ApiError> {
        let joined = joined(&saved, identity);
        self.on_disk(move |store| store.save(saved)).await?;
        let _ = self.ready.try_send(());
        Ok(Response::Membership(MembershipResponse::Joined(joined?)))
    }
}

/// The refusal of a Kubernetes node, made of the problems that keep it from joining.
fn not_admitted(problems: &[Problem]) -> Option<ApiError> {
    let next = &problems.first()?.next;
    let causes: Vec<String> =
        problems.iter().map(|Problem { code, what, why, .. }| format!("{code}: {what}: {why}")).collect();
    Some(ApiError::new(
        Code::NotMember,
        "not a member: this node has not joined the overlay yet",
        causes.join("; "),
        next,
    ))
}

fn authority_exists() -> ApiError {
    ApiError::new(
        Code::Conflict,
        "an authority is kept here already",
        "the issuer's files are in the state directory, and the membership's are not",
        "put the membership's files back, or move issuer.a and issuer.b away if that authority is not needed",
    )
}

/// Refuses to create a cluster with a plain encapsulation unless an underlay is trusted.
fn check_encapsulation(saved: &SavedMembership, config: &Config) -> Result<(), ApiError> {
    if saved.encapsulation.is_encrypted() || !config.overlay.trusted_underlay.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::Invalid,
        "the cluster cannot be created",
        format!("{} is neither encrypted nor authenticated, and no underlay is trusted", saved.encapsulation),
        "give --trusted-underlay PREFIX that holds the hosts' underlay addresses; nothing was changed",
    ))
}

/// Refuses a pool that overlaps the virtual addresses of services, which have a range even if no file names one.
fn check_service_overlap(config: &Config, pool: &[Prefix], next: &str) -> Result<(), ApiError> {
    for range in &config.services.cidr {
        if let Some(pool) = pool.iter().find(|pool| pool.overlaps(range)) {
            let what = format!("the pool {pool} overlaps {range}, where services get their addresses");
            return Err(ApiError::new(Code::Config, what, "containers and services cannot share addresses", next));
        }
    }
    Ok(())
}

/// Refuses a pool that overlaps one of this host's networks. Joining would cut that network off, and perhaps the caller too.
async fn check_host_network_overlap(config: &Config, next: &str) -> Result<(), ApiError> {
    let networks = HostNetworks::now(&config.overlay.interface, config.plumbing.group).await.map_err(ApiError::from)?;
    refuse_overlap(config, &networks, next)
}

fn refuse_overlap(config: &Config, networks: &HostNetworks, next: &str) -> Result<(), ApiError> {
    let overlap = |range: &Prefix| Some(format!("{range} overlaps {}", networks.overlap(range)?));
    let overlaps: Vec<String> = config.overlay.pool.iter().filter_map(overlap).collect();
    if overlaps.is_empty() {
        return Ok(());
    }
    Err(ApiError::new(
        Code::HostNetwork,
        format!("the pool {}", overlaps.join(", and ")),
        "the overlay would take all packets to and from the addresses that both have, and this host could no longer be reached from there",
        next,
    ))
}

/// The answer to the command that made this host a member.
fn joined(saved: &SavedMembership, identity: &IdentityKey) -> Result<NewMembership, ApiError> {
    let certificate = saved.certificate().ok_or_else(|| {
        ApiError::new(Code::Internal, "the certificate cannot be read", "it was made here", "report this")
    })?;
    Ok(NewMembership {
        cluster: saved.cluster.clone(),
        name: certificate.certificate.name.clone(),
        id: identity.host_id(),
        identity: PublicKey(*identity.public().as_bytes()),
        prefixes: saved.own_prefixes(),
        expires: Timestamp::from_unix_ms(certificate.certificate.not_after.saturating_mul(1000)),
    })
}

impl RequestHandler for StandbyHandler {
    type Batches = NoCapture;

    async fn handle(&self, caller: PeerCredentials, request: Request) -> Result<Response, ApiError> {
        match request {
            Request::Version => Ok(Response::Version(self.version())),
            Request::Upgrade => self.upgrades.start_successor(caller.uid).map(Response::Upgrade),
            Request::UpgradeStatus => Ok(Response::Upgrade(self.upgrades.status())),
            Request::ConfigShow => Ok(Response::Settings(self.config().await?.settings())),
            Request::ConfigReload => self.reload().await.map(Response::Changes),
            Request::ConfigCheck { text } => {
                let outcome = match text {
                    Some(text) => Config::parse(&text.text, &text.name),
                    None => Config::text_or_empty(&self.config_path)
                        .and_then(|text| Config::load_text(&text, &self.config_path, None)),
                };
                outcome
                    .map(|_| Response::Done { changed: false, notes: Vec::new() })
                    .map_err(|problems| config_error(&self.config_path, &problems))
            }
            // The server follows the events itself; this opens the stream.
            Request::EventsFollow => Ok(Response::Done { changed: false, notes: Vec::new() }),
            Request::EventList => Ok(Response::Events(self.events.history())),
            Request::Membership(MembershipRequest::Init(request)) => self.init(request).await,
            Request::Membership(MembershipRequest::Restore(request)) => {
                self.restore(request, MemberLabels::new()).await
            }
            Request::Membership(MembershipRequest::RestoreLabelled { request, labels }) => {
                self.restore(request, labels).await
            }
            Request::Membership(MembershipRequest::CaImport { .. }) if self.store.saved_membership().is_none() => {
                let next = "join the cluster first; if it has lost all its hosts, run `overlayctl init --restore FILE`";
                Err(ApiError { next: next.to_owned(), ..self.refusal() })
            }
            Request::Membership(MembershipRequest::Join { token, name, trusted_underlay, force, at, proxy }) => {
                let fallbacks = JoinFallbacks { at, proxy: proxy.and_then(|url| url.reveal().parse().ok()) };
                let overlap = if force { OverlapPolicy::Accept } else { OverlapPolicy::Refuse };
                self.join((&token, fallbacks), name.as_deref(), trusted_underlay, overlap).await
            }
            Request::Membership(MembershipRequest::Leave { keep_identity })
                if self.store.saved_membership().is_some() =>
            {
                let config = self.config().await?;
                leave(&self.store, &config, keep_identity)?;
                if let Ok(registry) =
                    ServiceRegistry::open(self.store.directory(), self.events.clone(), std::time::Instant::now())
                {
                    registry.erase_removals();
                }

                clear_host(&config.paths.state_dir).await;
                *self.failure.lock() = None;
                Ok(Response::Done { changed: true, notes: vec!["this host is no longer a member".to_owned()] })
            }
            Request::Membership(MembershipRequest::Custody(request)) => self.issuer_state(request).await,
            Request::Kubernetes(KubernetesRequest::Report { mut problems, .. }) => {
                // A migration is not a reason for standby, so it is not shown as one.
                let moves = problems.extract_if(.., |problem| problem.code == ProblemCode::KubernetesMigration.name());
                self.is_beside_flannel.store(moves.count() > 0, Ordering::Relaxed);
                problems.truncate(MAX_REPORTED);
                *self.reported.lock() = problems;
                Ok(Response::Kubernetes(KubernetesStatus {
                    pod: crate::process::upgrades::own_pod(),
                    ..Default::default()
                }))
            }
            Request::Status | Request::Doctor { .. } => Err(self.diagnosis()),
            _ => Err(self.refusal()),
        }
    }

    fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    async fn capture(&self, _request: &CaptureRequest) -> Result<NoCapture, ApiError> {
        Err(self.refusal())
    }
}

/// Removes the plumbing left by an earlier membership.
async fn clear_host(state_dir: &Path) {
    match Plumber::clear(state_dir, None).await {
        Ok(false) => {}
        Ok(true) => {
            tracing::info!("this host is no longer a member: links, routes and tables of the overlay are removed")
        }
        Err(errors) => tracing::warn!(cause = %errors, "something is left on the host"),
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use overlay_control::api::{CertifiedNode, IssuerStateLoan, NodeMembershipRequest, NodeMembershipResponse};
    use overlay_wire::Encapsulation;
    use overlay_wire::policy::DefaultPolicy;

    use super::*;
    use crate::storage::StateDir;
    use crate::test_host::{on_host, sh};

    /// For measurements (RFC 2544): the machine that runs this is in no such network.
    const FREE: &str = "198.18.0.0/16";

    /// A host in standby, and what its file has to say of paths.
    fn standby(place: &Path) -> (StandbyHandler, String) {
        let config_path = place.join("config.toml");
        let paths = format!("[paths]\nstate_dir = \"{}\"\n", place.display());
        let directory = StateDir::open(place).expect("own directory");
        let (ready, _becomes) = mpsc::channel(1);
        let standby = StandbyHandler {
            config_path,
            text: Mutex::new(paths.clone()),
            store: MembershipStore::open(&Arc::new(directory)).expect("no files yet"),
            failure: parking_lot::Mutex::default(),
            reported: parking_lot::Mutex::default(),
            is_beside_flannel: AtomicBool::new(false),
            ready,
            events: EventLog::default(),
            upgrades: Arc::new(Upgrades::new(Path::new(""), crate::start::AfterHandOver::Exit)),
            started: SystemTime::now(),
        };
        (standby, paths)
    }

    fn request(pool: &str) -> InitRequest {
        InitRequest {
            cluster: "prod".to_owned(),
            name: Some("h1".to_owned()),
            pool: vec![pool.parse().expect("a prefix")],
            trusted_underlay: Vec::new(),
            encapsulation: Encapsulation::Wireguard,
            policy: DefaultPolicy::Members,
            force: false,
        }
    }

    #[tokio::test]
    async fn file_written_since_the_start_counts_for_a_host_that_becomes_a_member() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        let write = |text: &str| std::fs::write(&standby.config_path, format!("{text}{paths}")).expect("writable");
        let init = || standby.init(request(FREE));
        write("[node]\nname = \"h1\"\nprefixes = [\"10.42.1.0/24\"]\n[overlay]\npool = [\"10.42.0.0/16\"]\n");
        assert_eq!(init().await.expect_err("a member by its file").code, "ALREADY_MEMBER");
        write("[overlay]\ncluster = \"other\"\n");
        assert_eq!(init().await.expect_err("the cluster has two names").code, "CONFIG");
        write("");
        assert!(matches!(init().await, Ok(Response::Membership(MembershipResponse::Joined(_)))));
    }

    #[test]
    #[ignore = "needs the lab: cargo lab test"]
    fn pool_that_overlaps_a_network_of_the_host_is_taken_by_force_alone() {
        on_host(|_| async {
            sh("ip link add nic type veth peer name wan; ip link set nic up; ip addr add 10.42.9.5/24 dev nic");
            let place = tempfile::tempdir().expect("a directory");
            let (standby, paths) = standby(place.path());
            std::fs::write(&standby.config_path, paths).expect("writable");
            let refused = standby.init(request("10.42.0.0/16")).await.expect_err("10.42.9.5 is in it");
            assert!(refused.code == "HOST_NETWORK" && refused.next.contains("--force"), "{refused:?}");
            let forced = InitRequest { force: true, ..request("10.42.0.0/16") };
            assert!(matches!(standby.init(forced).await, Ok(Response::Membership(MembershipResponse::Joined(_)))));
        });
    }

    #[tokio::test]
    async fn reload_that_makes_a_member_asks_for_no_restart() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        let text =
            format!("[node]\nname = \"h1\"\nprefixes = [\"198.18.1.0/24\"]\n[overlay]\npool = [\"{FREE}\"]\n{paths}");
        std::fs::write(&standby.config_path, text).expect("writable");
        let changes = standby.reload().await.expect("a free pool");
        assert!(changes.iter().any(|change| change.key == "overlay.pool"), "{changes:?}");
        assert!(changes.iter().all(|change| change.applies == ApplyMode::Live), "{changes:?}");
    }

    #[tokio::test]
    async fn pool_needs_room_for_one_host() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, paths).expect("writable");
        let mut both = request(FREE);
        both.pool.push("fd42::/65".parse().expect("a prefix"));
        for small in [request("198.18.0.0/25"), both] {
            let refused = standby.init(small).await.expect_err("too small");
            assert!(refused.what.ends_with("has room for no host"), "{refused}");
        }
        standby.init(request("198.18.0.0/24")).await.expect("room for this host");
    }

    #[tokio::test]
    async fn pool_that_holds_the_addresses_of_services_is_blamed_and_not_the_file() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, &paths).expect("writable");
        for pool in ["10.0.0.0/8", "fd00::/8"] {
            let refused = standby.init(request(pool)).await.expect_err("services are in it");
            assert!(refused.what.starts_with(&format!("the pool {pool} overlaps")), "{refused}");
            assert!(refused.code == "CONFIG" && refused.next.contains("--pool"), "{refused}");
        }
        std::fs::write(&standby.config_path, format!("{paths}[services]\ncidr = [\"{FREE}\"]\n")).expect("writable");
        standby.init(InitRequest { force: true, ..request("10.0.0.0/8") }).await.expect("the advice works");
    }

    #[tokio::test]
    async fn node_uses_its_certificate_only_once_the_lent_state_has_it_and_never_saves_that_state() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, paths).expect("writable");
        let ask = async |request| match standby.issuer_state(request).await.expect("an answer") {
            Response::Membership(MembershipResponse::Custody(NodeMembershipResponse::Save { state, .. })) => {
                Some(state)
            }
            _ => None,
        };
        let [pods, outside, subnets] =
            [FREE, "198.19.0.0/16", "198.18.7.0/25"].map(|text| vec![text.parse().expect("a prefix")]);
        let node = CertifiedNode { name: "n1".to_owned(), label: "uid".to_owned(), subnets: subnets.clone() };
        let lend = |state| {
            let lending =
                IssuerStateLoan { session: 1, state, node: node.clone(), addresses: Vec::new(), seeds: Vec::new() };
            NodeMembershipRequest::Lend(Box::new(lending))
        };
        let founded =
            ask(NodeMembershipRequest::Found { pod_ranges: pods, outside_pool: outside }).await.expect("a state");
        ask(lend(founded.clone())).await.expect("a state that is never saved");
        let certified = ask(lend(founded)).await.expect("a state with the certificate");
        assert_eq!(standby.store.saved_membership(), None);
        assert_eq!(ask(lend(certified)).await, None);
        assert_eq!(standby.store.saved_membership().expect("a member").own_prefixes(), subnets);
        assert!(standby.store.issuer().expect("readable").is_none());
    }

    #[tokio::test]
    async fn status_in_standby_says_why_a_node_has_not_joined() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, paths).expect("writable");
        let [code, what, why, next] = ["KUBERNETES_JOIN", "refused", "no podCIDR", "set one"].map(str::to_owned);
        let report = KubernetesRequest::Report { problems: vec![Problem { code, what, why, next }], kube_proxy: None };
        let caller = PeerCredentials { uid: 0, gid: 0, pid: None };
        standby.handle(caller, Request::Kubernetes(report)).await.expect("it is taken");
        let refusal = standby.handle(caller, Request::Status).await.expect_err("no member");
        assert_eq!((&*refusal.why, &*refusal.next), ("KUBERNETES_JOIN: refused: no podCIDR", "set one"));
    }

    #[tokio::test]
    async fn status_in_standby_names_a_file_that_would_stop_the_next_start() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, format!("puddle = 1\n{paths}")).expect("writable");
        let refusal = standby
            .handle(PeerCredentials { uid: 0, gid: 0, pid: None }, Request::Status)
            .await
            .expect_err("no member");
        assert!(refusal.code == "NOT_MEMBER" && refusal.why.contains(":1: puddle"), "{refusal}");
    }

    #[tokio::test]
    async fn member_that_could_not_start_says_how_to_try_again_and_lists_its_events() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, _) = standby(place.path());
        *standby.failure.lock() = Some(ApiError::new(Code::PortInUse, "taken", "by another", "free it"));
        assert_eq!(standby.refusal().next, "free it; `systemctl reload overlayd` makes the daemon try again");
        standby.events.warn("config-refused", None, "a typo");
        let listed = standby.handle(PeerCredentials { uid: 0, gid: 0, pid: None }, Request::EventList).await;
        assert!(matches!(listed, Ok(Response::Events(events)) if events[0].cause == "a typo"));
    }

    #[tokio::test]
    async fn cluster_name_with_a_space_is_refused_with_the_rule() {
        let place = tempfile::tempdir().expect("a directory");
        let (standby, paths) = standby(place.path());
        std::fs::write(&standby.config_path, paths).expect("writable");
        let refused = standby.init(InitRequest { cluster: "My Cluster".to_owned(), ..request(FREE) }).await;
        assert!(refused.expect_err("a space").why.ends_with("and no spaces"));
    }
}
