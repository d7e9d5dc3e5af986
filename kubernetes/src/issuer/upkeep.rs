//! Keeps the ledger in step with the cluster while the state is lent: removes deleted Nodes, appoints the gateways, and
//! publishes the certificate authority.
//!
//! The *ledger* is the issuer's list of admitted nodes. A gateway is a node that translates Services for members outside the cluster.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use k8s_openapi::api::core::v1::{Node, Service};
use kube::Api;
use kube::api::ListParams;
use overlay_control::api::{LedgerInfo, LedgerNode, NodeMembershipRequest, NodeMembershipResponse, call};
use overlay_control::{ApiError, Code};
use overlay_wire::membership::certificate::MAX_GRANTS;
use overlay_wire::{HostId, Prefix};
use tokio::time::{sleep, timeout};

use super::cluster::{ClusterContext, NodesByName, request};
use super::gateways::{GatewayChooser, fitting_ranges};
use crate::admission::node::label;
use crate::admission::{self, IssuerConfigMap, call_daemon};
use crate::daemon::DaemonClient;
use crate::{api, events};

/// The shortest and the longest time between two rounds.
const ROUND_GAP: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));
/// How often the objects that are not watched are read again.
const REFRESH_EVERY: Duration = Duration::from_secs(10);

/// The Service settings that gateways announce.
#[derive(Debug, Clone)]
struct AnnouncedServices {
    /// Oldest first, and without those that overlap the pool, which every node reports.
    ranges: Vec<Prefix>,
    dns: Option<IpAddr>,
}

struct LedgerUpkeep<'a> {
    cluster: &'a ClusterContext,
    daemon: DaemonClient,
    chooser: GatewayChooser,
    published: IssuerConfigMap,
    published_at: Option<Instant>,
    services: Option<(AnnouncedServices, Instant)>,
}

/// Runs a round after every change, for ever.
pub(super) async fn run(cluster: &ClusterContext, published: IssuerConfigMap) {
    let (daemon, chooser) = (cluster.daemon.clone(), GatewayChooser::default());
    let mut upkeep = LedgerUpkeep { cluster, daemon, chooser, published, published_at: None, services: None };
    loop {
        let problems: Vec<_> = upkeep.round().await.into_iter().map(admission::problem).collect();
        for problem in &problems {
            cluster.events.problem(&events::node(&cluster.settings.node_name), problem);
        }
        cluster.problems.set("upkeep", problems);
        sleep(ROUND_GAP.0).await;
        let _ = timeout(ROUND_GAP.1, cluster.changed.notified()).await;
    }
}

impl LedgerUpkeep<'_> {
    /// Returns what failed. One step's failure does not keep the others from running.
    async fn round(&mut self) -> Vec<ApiError> {
        // Without a ledger the loan has ended, which is reported elsewhere.
        let Ok(NodeMembershipResponse::Ledger(ledger)) = call_daemon(&self.daemon, NodeMembershipRequest::Ledger).await
        else {
            return Vec::new();
        };
        let Ok(nodes) = self.cluster.nodes().await else { return Vec::new() };
        let outcomes = [
            self.publish(&ledger).await,
            self.remove_deleted(&ledger, &nodes).await,
            self.appoint_gateways(&ledger, &nodes).await,
        ];
        outcomes.into_iter().filter_map(Result::err).filter(|error| error.code != Code::NotIssuer.name()).collect()
    }

    async fn publish(&mut self, ledger: &LedgerInfo) -> Result<(), ApiError> {
        let desired = IssuerConfigMap {
            host: Some(ledger.issuer),
            authorities: ledger.authorities.clone(),
            ..self.published.clone()
        };
        if desired != self.published || self.published_at.is_none_or(|at| at.elapsed() > REFRESH_EVERY) {
            self.cluster.publish(&desired).await?;
            (self.published, self.published_at) = (desired, Some(Instant::now()));
        }
        Ok(())
    }

    /// Removes deleted Nodes. The watch may lag, so a list read after the ledger confirms each deletion.
    async fn remove_deleted(&self, ledger: &LedgerInfo, nodes: &NodesByName) -> Result<(), ApiError> {
        if deleted_nodes(ledger, nodes.values().map(|node| node.certificate_info.label.clone())).is_empty() {
            return Ok(());
        }
        let (objects, all) = (Api::<Node>::all(self.cluster.client.clone()), ListParams::default());
        let list = request("list Nodes", objects.list_metadata(&all)).await?;
        let is_complete = list.metadata.continue_.as_deref().is_none_or(str::is_empty);
        let gone = deleted_nodes(ledger, list.items.iter().filter_map(|node| node.metadata.uid.as_deref()).map(label));
        if !is_complete || gone.is_empty() {
            return Ok(());
        }
        call_daemon(
            &self.daemon,
            NodeMembershipRequest::Remove { hosts: gone.iter().map(|member| member.host).collect() },
        )
        .await?;
        for LedgerNode { host, node, .. } in gone {
            tracing::info!(node = node.name, %host, "revoked the member of a deleted Node");
        }
        Ok(())
    }

    async fn appoint_gateways(&mut self, ledger: &LedgerInfo, nodes: &NodesByName) -> Result<(), ApiError> {
        let AnnouncedServices { ranges, dns } = self.services().await?;
        if ranges.is_empty() {
            let (why, next) =
                ("the Service ranges are unknown", "set OVERLAY_SERVICE_RANGES in the ConfigMap overlay-settings");
            return Err(ApiError::new(Code::Config, "no node can be made a gateway", why, next));
        }
        let hosts = self.chooser.choose(&ledger.nodes, &nodes.values().collect::<Vec<_>>(), Instant::now());
        let granted = self.certify_gateways(&hosts, &ranges, dns).await?;
        for member in ledger.nodes.iter().filter(|member| member.is_gateway != hosts.contains(&member.host)) {
            let Some(node) = nodes.values().find(|node| node.certificate_info == member.node) else { continue };
            let verb = if member.is_gateway { "no longer translates" } else { "translates" };
            self.cluster.note(&node.name, "OverlayGateway", &format!("The node {verb} Services for outside members"));
        }
        let Some(range) = ranges.iter().find(|range| !granted.iter().any(|it| it.covers(range))) else { return Ok(()) };
        Err(ApiError::new(
            Code::Config,
            format!("members outside the cluster do not reach the Services in {range}"),
            format!("a gateway's certificate can hold only {} Service ranges; pods and nodes reach all", granted.len()),
            "create one ServiceCIDR that covers several of the others",
        ))
    }

    /// Makes these nodes gateways for as many ranges as fit in their certificates, and returns those ranges. The space
    /// depends on their names and subnets, so it is found by trial and error.
    async fn certify_gateways(
        &self,
        hosts: &[HostId],
        all: &[Prefix],
        dns: Option<IpAddr>,
    ) -> Result<Vec<Prefix>, ApiError> {
        let mut ranges = fitting_ranges(all, MAX_GRANTS);
        loop {
            let domain = self.cluster.settings.cluster_domain.clone();
            let request =
                NodeMembershipRequest::Gateways { hosts: hosts.to_vec(), ranges: ranges.clone(), domain, dns };
            match call_daemon(&self.daemon, request).await {
                Err(error) if error.code == Code::Invalid.name() && ranges.len() > 1 => {
                    ranges = fitting_ranges(all, ranges.len() - 1);
                }
                outcome => return outcome.map(|_| ranges),
            }
        }
    }

    async fn services(&mut self) -> Result<AnnouncedServices, ApiError> {
        if let Some((services, _)) = self.services.as_ref().filter(|(_, at)| at.elapsed() < REFRESH_EVERY) {
            return Ok(services.clone());
        }
        let ClusterContext { client, settings, .. } = self.cluster;
        let mut ranges = request("list ServiceCIDRs", api::service_ranges(client, settings)).await?;
        let pool = self.daemon.call(call::kubernetes::Status).await?.pool;
        ranges.retain(|range| !pool.iter().any(|part| part.overlaps(range)));
        let objects = Api::<Service>::namespaced(client.clone(), "kube-system");
        let dns = request("get the Service kube-dns", objects.get_opt("kube-dns")).await?;
        let addresses = dns.and_then(|service| service.spec?.cluster_ips).unwrap_or_default();
        // Every outside member has the families of the pool, and an IPv4 address always fits a label.
        let dns = addresses.iter().filter_map(|text| text.parse().ok()).min_by_key(IpAddr::is_ipv6);
        Ok(self.services.insert((AnnouncedServices { ranges, dns }, Instant::now())).0.clone())
    }
}

/// The nodes in the ledger whose Node is not among these, which are given by their labels.
fn deleted_nodes(ledger: &LedgerInfo, labels: impl Iterator<Item = String>) -> Vec<&LedgerNode> {
    let labels: BTreeSet<String> = labels.collect();
    ledger.nodes.iter().filter(|member| !labels.contains(&member.node.label)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::admission::node::NodeSummary;

    #[test]
    fn node_that_was_created_again_counts_as_deleted() {
        let member = |name| LedgerNode {
            host: HostId([0; 16]),
            node: NodeSummary::example(name, 0, &[]).certificate_info,
            is_gateway: false,
        };
        let ledger =
            LedgerInfo { issuer: HostId([0; 16]), authorities: Vec::new(), nodes: vec![member("n1"), member("n2")] };
        assert_eq!(deleted_nodes(&ledger, ["n1", "another UID"].into_iter().map(label)), [&member("n2")]);
    }
}
