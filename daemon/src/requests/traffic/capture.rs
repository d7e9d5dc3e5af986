//! Selects packets for a capture and describes each.

use std::collections::HashSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_control::api::{CaptureBatch, CaptureRequest, CaptureVerdict, CapturedPacket, MAX_SNAPLEN};
use overlay_control::{ApiError, Code};
use overlay_dataplane::capture::CaptureFilter;
use overlay_dataplane::policy::DecidedBy;
use overlay_dataplane::{FlowTuple, OwnerLocation, PacketOrigin, Verdict, trace};
use overlay_forwarder::capture::{CaptureHandle, CaptureRecord, CaptureSelector, MAX_CAPTURES, peer_of};
use overlay_forwarder::shared::SharedRef;
use overlay_plumbing::PlumbingHandle;
use overlay_wire::packet::Headers;

use crate::changes::director_handle::DirectorHandle;
use crate::control_socket::CaptureBatches;
use crate::requests::lookup::containers::{ContainerIndex, ContainerLookup};
use crate::requests::lookup::label_lookup;
use crate::requests::lookup::pod_names::{NameIndex, NamedObject, PodDirectory};
use crate::requests::not_found;
use crate::state::gossip_view::GossipView;
use crate::state::packet_path::PacketPath;

/// Packet bytes per batch. With base64 and metadata, a batch stays below the 1 MiB frame limit.
const BATCH_BYTES: usize = 384 << 10;
/// How long packets are gathered.
const BATCH_INTERVAL: Duration = Duration::from_millis(20);
/// How many addresses a capture remembers having asked for.
const MAX_LABEL_REQUESTS: usize = 4096;

/// A running capture.
pub(crate) struct CaptureSession {
    director: Arc<DirectorHandle>,
    gossip_view: Arc<GossipView>,
    packet_path: Arc<PacketPath>,
    capture: CaptureHandle,
    index: NameIndex,
    containers: Arc<ContainerLookup>,
    container_index: ContainerIndex,
    /// The addresses whose labels were asked for.
    labels_requested: HashSet<IpAddr>,
}

#[derive(Debug)]
pub(crate) struct CaptureRequests {
    pub(crate) containers: Arc<ContainerLookup>,
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) gossip_view: Arc<GossipView>,
    pub(crate) packet_path: Arc<PacketPath>,
    pub(crate) plumbing: PlumbingHandle,
}

impl CaptureRequests {
    /// Resolves a request into the selection of packets to capture.
    pub(crate) async fn selector_of(&self, request: &CaptureRequest) -> Result<CaptureSelector, ApiError> {
        let filter: CaptureFilter =
            request.filter.parse().map_err(|error: overlay_dataplane::capture::FilterError| {
                ApiError::new(
                    Code::Invalid,
                    "the filter cannot be read",
                    error.to_string(),
                    "write it as in `tcp/443 and host 10.42.1.5`; docs/reference/doctor-checks.md has all words",
                )
            })?;
        let peer =
            request.peer.as_deref().map(|name| crate::requests::peer_named(&self.packet_path, name)).transpose()?;
        let addresses = match &request.container {
            None => None,
            Some(name) => Some(self.addresses_of(name).await?),
        };
        let dropped = request.verdict.map(|verdict| verdict == CaptureVerdict::Deny);
        Ok(CaptureSelector { filter, peer, addresses, dropped })
    }

    /// The addresses of a container or a pod; for a Service, its own and its endpoints', since packets are seen after translation.
    async fn addresses_of(&self, name: &str) -> Result<Vec<IpAddr>, ApiError> {
        let leases = self.plumbing.read(|plumber| plumber.endpoints()).await.unwrap_or_default();
        if let Some(lease) = leases.into_iter().find(|lease| lease.name == name) {
            return Ok(lease.addresses);
        }
        let directory = || PodDirectory::current(&self.gossip_view, &self.packet_path);
        if let Some(labels) = directory().labels_of_unknown_pod(name) {
            label_lookup::search(&self.director, &self.gossip_view, labels).await;
        }
        let named = directory().find(name)?;
        match named {
            Some(NamedObject::Pod(addresses)) => Ok(addresses),
            Some(NamedObject::Service { addresses, endpoints }) => Ok([addresses, endpoints].concat()),
            None => {
                let local = self.containers.local_addresses(name).await;
                let found = if local.is_empty() { self.containers.cluster_addresses(name) } else { local };
                if found.is_empty() { Err(not_found("endpoint", name, "overlayctl endpoint list")) } else { Ok(found) }
            }
        }
    }

    pub(crate) async fn begin_capture(&self, request: &CaptureRequest) -> Result<CaptureSession, ApiError> {
        let choice = self.selector_of(request).await?;
        let container_index = self.containers.index().await;
        let captures = &self.packet_path.shared.captures;
        // `back_ms` asks for past packets too, which works only if the daemon buffers them.
        if request.back_ms.is_some() && !captures.keeps() {
            return Err(ApiError::new(
                Code::Unsupported,
                "no past packets are buffered",
                "limits.capture_back_seconds is 0",
                "set it, say to 30, and restart the daemon; or capture without --since",
            ));
        }
        if request.snaplen == 0 || request.snaplen > MAX_SNAPLEN {
            return Err(ApiError::new(
                Code::Invalid,
                format!("{} bytes of each packet cannot be captured", request.snaplen),
                "a packet has 1 to 65,535 bytes",
                "give --snaplen from 1 to 65535",
            ));
        }
        let lookback = request.back_ms.map(Duration::from_millis);
        let capture = captures.begin(choice, request.snaplen as usize, lookback).ok_or_else(|| {
            ApiError::new(
                Code::Busy,
                format!("{MAX_CAPTURES} captures are under way"),
                "that is the limit for the daemon",
                "end one of them and try again",
            )
        })?;
        // The capture cannot see packets that the kernel's fast path carries. So remove any programs that the
        // previous daemon left, and have the offloaded flows checked against the new capture.
        self.packet_path.offloader.take_over();
        self.packet_path.offloader.revise();
        let index = PodDirectory::current(&self.gossip_view, &self.packet_path).index();
        Ok(CaptureSession {
            director: self.director.clone(),
            labels_requested: HashSet::new(),
            gossip_view: self.gossip_view.clone(),
            packet_path: self.packet_path.clone(),
            capture,
            index,
            containers: Arc::clone(&self.containers),
            container_index,
        })
    }
}

impl CaptureSession {
    /// Asks for the labels of addresses that are seen for the first time, so that later packets have names.
    fn ask_for_labels(&mut self, packets: &[CaptureRecord]) {
        if self.labels_requested.len() > MAX_LABEL_REQUESTS {
            self.labels_requested.clear();
        }
        let addresses = packets.iter().filter_map(|packet| packet.headers.as_ref()).flat_map(|it| [it.src, it.dst]);
        let new: Vec<IpAddr> = addresses.filter(|address| self.labels_requested.insert(*address)).collect();
        if !new.is_empty() {
            label_lookup::prefetch(&self.director, new);
        }
    }
}

impl CaptureBatches for CaptureSession {
    async fn next(&mut self) -> CaptureBatch {
        self.capture.tap.arrived().await;
        tokio::time::sleep(BATCH_INTERVAL).await;
        self.containers.refresh(&mut self.container_index).await;
        let (packets, lost) = self.capture.tap.take(BATCH_BYTES);
        self.ask_for_labels(&packets);
        self.index.refresh(PodDirectory::current(&self.gossip_view, &self.packet_path));
        let packets = packets
            .iter()
            .map(|packet| describe_packet(&self.packet_path.shared, &self.index, &self.container_index, packet))
            .collect();
        CaptureBatch { packets, lost }
    }
}

/// The tuple of a packet, as the filter sees it.
fn tuple_of(headers: &Headers) -> FlowTuple {
    let (src_port, dst_port) = headers.ports().unwrap_or_default();
    FlowTuple { src: headers.src, dst: headers.dst, protocol: headers.protocol, src_port, dst_port }
}

fn describe_packet(
    shared: &SharedRef,
    index: &NameIndex,
    containers: &ContainerIndex,
    packet: &CaptureRecord,
) -> CapturedPacket {
    let snapshot = shared.snapshot.load();
    let tables = &snapshot.tables;
    let name = |peer| tables.peer_name(OwnerLocation::Peer(peer));
    let verdict = match packet.verdict {
        Verdict::Forward(peer) => format!("forwarded to {}", name(peer)),
        Verdict::ForwardFragmented(peer, mtu) => format!("forwarded to {} in fragments of {mtu}", name(peer)),
        Verdict::Deliver => "delivered".to_owned(),
        Verdict::PendingFragment => "held until its first fragment comes".to_owned(),
        Verdict::PendingLabels(address) => format!("waits for the labels of {address}"),
        Verdict::Drop(reason) => format!("dropped: {reason}"),
        Verdict::DropWithReply(reason) => format!("dropped, and the sender told: {reason}"),
    };
    // A rule's number is valid for as long as the list of rules. Other reasons are valid for one revision.
    let decision = packet.notes.decision.filter(|decision| match decision.by {
        DecidedBy::Rule(_) => packet.rule_list == tables.policy.list(),
        _ => packet.revision == tables.revision,
    });
    let tuple = packet.headers.as_ref().map(tuple_of);
    let names = tuple.as_ref().map(|tuple| index.names(tuple)).unwrap_or_default();
    CapturedPacket {
        at_us: packet.at.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_micros() as u64),
        outbound: packet.origin == PacketOrigin::Tun,
        length: packet.length,
        verdict,
        dropped: packet.verdict.drop_reason().map(|reason| reason.name().to_owned()),
        rule: decision
            .zip(packet.headers.as_ref())
            .map(|(decision, headers)| trace::describe_policy(tables, &tuple_of(headers), decision.by)),
        peer: peer_of(packet.origin, &packet.notes).map(name),
        data: STANDARD.encode(&packet.bytes),
        containers: tuple.as_ref().map(|tuple| containers.ends(tuple, &names)).unwrap_or_default(),
        names,
    }
}
