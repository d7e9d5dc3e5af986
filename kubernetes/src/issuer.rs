//! `overlay-kubernetes issuer`: keeps the issuer's state in a Secret, lends it to the overlayd of its node, admits nodes,
//! removes the deleted ones, chooses the gateways, gives load balancers their addresses, and marks Nodes whose network is down.
//!
//! The daemon acts as the issuer for as long as the *loan* lasts, and hands every change of the state back to be saved in the Secret.
//! Gateways here are the nodes that translate Services for members outside the cluster, not those of the Gateway API.

mod availability;
mod balancers;
mod clock;
mod cluster;
mod gateways;
mod initial_ranges;
mod review;
mod secret;
mod upkeep;

use std::io::ErrorKind;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use getrandom::SysRng;
use overlay_control::api::{IssuerStateLoan, NodeMembershipRequest, NodeMembershipResponse, SecretText};
use overlay_control::{ApiError, Code};
use rand_core::{Rng as _, UnwrapErr};
use tokio::net::TcpListener;
use tokio::time::{Instant, sleep};

use crate::admission::{self, IssuerConfigMap, call_daemon, tls};
use crate::daemon::DaemonClient;
use crate::events;
use crate::settings::EnvSettings;
use cluster::ClusterContext;
use secret::IssuerSecret;

/// The TCP port on which nodes ask to be admitted. It has the number of the overlay's UDP port.
const PORT: u16 = 51821;
/// The first and the longest pause after a failure.
const PAUSE: (Duration, Duration) = (Duration::from_millis(100), Duration::from_secs(2));
/// How long a failure lasts before it becomes an event. At first overlayd is still starting.
const GRACE: Duration = Duration::from_secs(15);
/// How often the Secret is checked for changes by others.
const CHECK_EVERY: Duration = Duration::from_secs(3);
/// How many steps lending may take before it starts again with the Secret.
const MAX_LENDING_STEPS: usize = 50;
/// The number of other nodes passed to the daemon as seeds.
const MAX_SEEDS: usize = 64;

/// Runs the issuer until the program is stopped.
///
/// # Errors
/// When it has no credentials or cannot listen.
pub(crate) async fn run(settings: EnvSettings) -> anyhow::Result<()> {
    let (listener, address) = listen(&settings).await?;
    let server = tls::AdmissionServer::new()?;
    let published =
        IssuerConfigMap { address, certificate: server.certificate.clone(), host: None, authorities: Vec::new() };
    let cluster = Arc::new(ClusterContext::new(settings)?);
    let answer = {
        let cluster = Arc::clone(&cluster);
        move |request| review::answer(Arc::clone(&cluster), request)
    };
    let serving = server.serve(listener, |address| cluster.is_node_address(address), answer);
    let metrics = cluster.daemon.clone().send_metrics(|| Some(cluster.metrics()));
    tokio::join!(
        cluster.watch_nodes(),
        serving,
        keep_lending(&cluster, &published),
        availability::run(&cluster),
        metrics
    );
    Ok(())
}

async fn listen(settings: &EnvSettings) -> Result<(TcpListener, SocketAddr), ApiError> {
    let ip = settings.node_ip.ok_or_else(|| {
        let next = "the manifest takes it from status.hostIP; check that the Node has an address";
        ApiError::new(Code::Config, "the issuer cannot listen", "NODE_IP is not set", next)
    })?;
    let address = SocketAddr::new(ip, PORT);
    let any = if ip.is_ipv4() { IpAddr::from(Ipv4Addr::UNSPECIFIED) } else { Ipv6Addr::UNSPECIFIED.into() };
    let bound = match TcpListener::bind(address).await {
        // The Node's address may belong to a NAT in front of it.
        Err(error) if error.kind() == ErrorKind::AddrNotAvailable => TcpListener::bind((any, PORT)).await,
        bound => bound,
    };
    bound.map(|listener| (listener, address)).map_err(|error| {
        let next = format!("`ss -ltnp sport {PORT}` on the node shows which program has the port");
        ApiError::new(Code::PortInUse, format!("the issuer cannot listen on TCP {address}"), error.to_string(), next)
    })
}

/// Starts again from the Secret whenever a loan ends.
async fn keep_lending(cluster: &ClusterContext, published: &IssuerConfigMap) {
    let mut secret = IssuerSecret::new(&cluster.client, &cluster.settings);
    let (mut pause, mut since) = (PAUSE.0, Instant::now());
    loop {
        let outcome = lend_once(cluster, &mut secret, published).await;
        let error = outcome.err().unwrap_or_else(cluster::starting);
        if cluster.blocker.lock().replace(error.clone()).is_none() {
            (pause, since) = (PAUSE.0, Instant::now());
        }
        let problem = admission::problem(error);
        if since.elapsed() > GRACE {
            cluster.events.problem(&events::node(&cluster.settings.node_name), &problem);
        }
        cluster.problems.set("loan", vec![problem]);
        sleep(pause).await;
        pause = (pause * 2).min(PAUSE.1);
    }
}

/// Lends the state and keeps the loan alive. Returns `Ok` when the daemon has ended the loan, or somebody else has
/// changed the Secret.
async fn lend_once(
    cluster: &ClusterContext,
    secret: &mut IssuerSecret,
    published: &IssuerConfigMap,
) -> Result<(), ApiError> {
    let daemon = cluster.daemon.clone();
    let state = secret.claim().await?;
    // From now on nodes hear from this pod why they have to wait.
    cluster.publish(published).await?;
    clock::check(&cluster.client).await?;
    let state = match state {
        Some(state) => state,
        None => create_cluster(cluster, &daemon, secret).await?,
    };
    let session = lend(cluster, &daemon, secret, state).await?;
    *cluster.blocker.lock() = None;
    cluster.problems.set("loan", Vec::new());
    tracing::info!(address = %published.address, "admitting nodes");
    tokio::select! {
        outcome = save_changes(cluster, &daemon, secret, session) => outcome,
        () = upkeep::run(cluster, published.clone()) => Ok(()),
        () = balancers::run(cluster) => Ok(()),
    }
}

/// Of two pods that find the Secret empty, only one can write it.
async fn create_cluster(
    cluster: &ClusterContext,
    daemon: &DaemonClient,
    secret: &mut IssuerSecret,
) -> Result<SecretText, ApiError> {
    let (pod_ranges, outside_pool) = initial_ranges::ranges(cluster).await?;
    let message = format!(
        "Created the overlay: pods in {}, outside members in {}",
        format_ranges(&pod_ranges),
        format_ranges(&outside_pool)
    );
    let NodeMembershipResponse::Save { state, .. } =
        call_daemon(daemon, NodeMembershipRequest::Found { pod_ranges, outside_pool }).await?
    else {
        return Err(admission::unexpected());
    };
    secret.save(&state).await?;
    cluster.note(&cluster.settings.node_name, "OverlayFounded", &message);
    Ok(state)
}

fn format_ranges(ranges: &[overlay_wire::Prefix]) -> String {
    ranges.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ")
}

/// Makes the daemon the issuer, and returns the session of the loan.
async fn lend(
    cluster: &ClusterContext,
    daemon: &DaemonClient,
    secret: &mut IssuerSecret,
    state: SecretText,
) -> Result<u64, ApiError> {
    let nodes = cluster.nodes().await?;
    let own = cluster.node(&cluster.settings.node_name).await?;
    let NodeMembershipResponse::PodRanges(ranges) =
        call_daemon(daemon, NodeMembershipRequest::PodRanges { state: state.clone() }).await?
    else {
        return Err(admission::unexpected());
    };
    review::check_subnets(&own, nodes.values(), &ranges)?;
    *cluster.pod_ranges.lock() = ranges;
    let mut others: Vec<_> = nodes.values().collect();
    others.sort_by_key(|node| (!node.is_ready, node.created));
    let seeds = others
        .iter()
        .take(MAX_SEEDS)
        .map(|node| (node.certificate_info.name.clone(), node.addresses.clone()))
        .collect();
    let session = UnwrapErr(SysRng).next_u64();
    let mut lending = IssuerStateLoan { session, state, node: own.certificate_info, addresses: own.addresses, seeds };
    for _ in 0..MAX_LENDING_STEPS {
        match call_daemon(daemon, NodeMembershipRequest::Lend(Box::new(lending.clone()))).await? {
            NodeMembershipResponse::Lent => return Ok(session),
            NodeMembershipResponse::Save { state, .. } => {
                secret.save(&state).await?;
                lending.state = state;
            }
            NodeMembershipResponse::Pending => sleep(PAUSE.0).await,
            _ => return Err(admission::unexpected()),
        }
    }
    Err(cluster::starting())
}

/// Writes each change to the Secret and confirms it. While nothing changes, the loan outlasts an API server that is away.
async fn save_changes(
    cluster: &ClusterContext,
    daemon: &DaemonClient,
    secret: &mut IssuerSecret,
    session: u64,
) -> Result<(), ApiError> {
    let (mut saved, mut checked) = (0, Instant::now());
    loop {
        let polled = match call_daemon(daemon, NodeMembershipRequest::Poll { session, saved }).await {
            Err(error) if error.code == Code::NotIssuer.name() => return Ok(()),
            polled => polled?,
        };
        match polled {
            NodeMembershipResponse::Save { number, state } => {
                secret.save(&state).await?;
                (saved, checked) = (number, Instant::now());
                cluster.changed.notify_one();
            }
            NodeMembershipResponse::Pending if checked.elapsed() < CHECK_EVERY => {}
            NodeMembershipResponse::Pending if secret.has_changed().await => return Ok(()),
            NodeMembershipResponse::Pending => checked = Instant::now(),
            _ => return Err(admission::unexpected()),
        }
    }
}
