//! Pings to a peer by name, or to any overlay address, through the encapsulation in use.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use getrandom::SysRng;
use overlay_control::api::{PingProgress, Response};
use overlay_control::{ApiError, Code};
use overlay_director::host_addresses;
use overlay_forwarder::probe;
use overlay_routing::ownership::PrefixOwner;
use rand_core::{Rng as _, UnwrapErr};

use crate::requests::not_found;
use crate::requests::peers::PeerReport;
use crate::state::gossip_view::GossipView;
use crate::state::host_info::StaticHostInfo;
use crate::state::packet_path::PacketPath;
use crate::state::settings::DaemonSettings;

/// The timeout of the last echo.
const LAST_ANSWER: Duration = Duration::from_secs(1);
/// The most echoes per ping, and their minimum interval.
const MAX_ECHOES: u32 = 1000;
const MIN_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub(crate) struct PingRequests {
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) host_info: Arc<StaticHostInfo>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) settings: Arc<DaemonSettings>,
    pub(crate) peer_report: Arc<PeerReport>,
}

impl PingRequests {
    pub(crate) fn ping_start(
        &self,
        target: &str,
        count: u32,
        size: u16,
        interval_ms: u32,
    ) -> Result<Response, ApiError> {
        let view = self.gossip_view.view.load();
        let address: IpAddr = match target.parse() {
            Ok(address) => address,
            Err(_) => {
                let member = view.members.iter().find(|member| member.name == target);
                let record = member.and_then(|member| member.host_record.as_ref());
                let own = record.and_then(|record| host_addresses(&record.prefixes).first().copied());
                // A foreign peer has no address of its own, so use the first one behind it.
                let behind = || {
                    let mut others = view.rib.best().filter(|claim| !matches!(claim.owner, PrefixOwner::Local));
                    others.find(|claim| claim.name == target).map(|claim| claim.prefix.host_address())
                };
                own.or_else(behind).ok_or_else(|| not_found("peer", target, "overlayctl peer list"))?
            }
        };
        let claim = view.rib.why_ip(address).best.ok_or_else(|| {
            ApiError::new(
                Code::NoRoute,
                format!("nobody owns {address}"),
                "no prefix in use covers it",
                format!("see `overlayctl route why {address}`"),
            )
        })?;
        let status = self.peer_report.peers().into_iter().find(|peer| peer.name == claim.name);
        let from = self.host_info.addresses.iter().copied().find(|own| own.is_ipv4() == address.is_ipv4()).ok_or_else(
            || {
                ApiError::new(
                    Code::Invalid,
                    format!("this host has no overlay address of the family of {address}"),
                    "node.prefixes holds no prefix of that family",
                    "ping an address of the other family, or add a prefix and restart",
                )
            },
        )?;
        let id = (UnwrapErr(SysRng).next_u32() >> 16) as u16;
        let count = count.clamp(1, MAX_ECHOES);
        let progress = PingProgress {
            peer: claim.name.clone(),
            address: Some(address),
            encapsulation: status
                .as_ref()
                .map_or(self.settings.config.load().overlay.encapsulation, |peer| peer.encapsulation),
            endpoint: status.and_then(|peer| peer.endpoint),
            replies: Vec::new(),
            done: false,
        };
        let number = self.packet_path.shared.pings.begin(progress, id, count);
        let headers = if address.is_ipv4() { 28 } else { 48 };
        let payload = usize::from(size).saturating_sub(headers);
        let interval = Duration::from_millis(u64::from(interval_ms)).max(MIN_INTERVAL);
        let packet_path = Arc::clone(&self.packet_path);
        tokio::spawn(async move {
            let mut timer = tokio::time::interval(interval);
            for sequence in 1..=count {
                timer.tick().await;
                let Some(packet) = probe::echo_request(from, address, id, sequence as u16, payload) else { break };
                packet_path.shared.pings.sent(number, sequence, Instant::now());
                packet_path.workers.inject(packet);
            }
            let deadline = Instant::now() + LAST_ANSWER;
            while !packet_path.shared.pings.complete(number) && Instant::now() < deadline {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            packet_path.shared.pings.finish(number);
        });
        Ok(Response::PingStarted { id: number })
    }
}
