//! Information about this host that is fixed when it starts as a member.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::SystemTime;

use overlay_config::Config;
use overlay_director::host_addresses;
use overlay_forwarder::wireguard::WireguardKeyPair;
use overlay_plumbing::{self, BorderExceptions, MasqueradeMode, PlumbingConfig, UnderlayTracking};
use overlay_routing::identity::IdentityPublic;
use overlay_wire::{Cipher, HostId, Mtu};

/// Length of the TUN's queue, in packets or super-packets.
const TX_QUEUE_LEN: u32 = 1000;

/// The plumbing's share of the configuration.
pub(crate) fn plumbing_config(config: &Config, mtu: Mtu) -> PlumbingConfig {
    let plumbing = &config.plumbing;
    PlumbingConfig {
        interface: config.overlay.interface.clone(),
        encapsulator: overlay_forwarder::underlay::encapsulator::device_name(&config.overlay.interface),
        mtu: u32::from(mtu.get()),
        txqueuelen: TX_QUEUE_LEN,
        host_addresses: host_addresses(&config.node.prefixes),
        own_prefixes: config.node.prefixes.clone(),
        pool: config.split_pool().0,
        tables: overlay_plumbing::RoutingTables {
            local: plumbing.table_local,
            overlay: plumbing.table_overlay,
            egress: plumbing.table_egress,
        },
        rule_priority: plumbing.rule_priority,
        route_protocol: plumbing.route_protocol,
        mark_container: plumbing.mark_container,
        mark_socket: plumbing.mark_socket,
        group: plumbing.group,
        nft_table: plumbing.nft_table.clone(),
        masquerade: match (plumbing.masquerade, plumbing.masquerade_remote) {
            (true, true) => MasqueradeMode::On,
            (true, false) => MasqueradeMode::OwnOnly,
            (false, _) => MasqueradeMode::Off,
        },
        border: BorderExceptions {
            trusted_sources: plumbing.trusted_sources.clone(),
            trusted_interfaces: plumbing.trusted_interfaces.clone(),
            unmasqueraded: plumbing.masquerade_except.clone(),
        },
        is_node: config.node.is_kubernetes_node,
        opens_forward_chain: config.node.is_kubernetes_node && plumbing.open_forward_chain,
        underlay_tracking: UnderlayTracking::Skip,
        listen_port: config.overlay.listen_port,
        state_dir: config.paths.state_dir.clone(),
    }
}

/// Whether this host asks for AES-256-GCM, and has the instructions.
pub(crate) fn offers_aes(config: &Config) -> bool {
    config.overlay.cipher == Cipher::Aes256Gcm && overlay_forwarder::aes::has_instructions()
}

/// The information that stays fixed while this host is a member.
#[derive(Debug)]
pub(crate) struct StaticHostInfo {
    /// Whether the raw sockets tell joined UDP from single datagrams.
    pub(crate) tells_joined_udp: bool,
    pub(crate) id: HostId,
    pub(crate) identity: IdentityPublic,
    /// Our WireGuard keys.
    pub(crate) keys: WireguardKeyPair,
    /// Our WireGuard keys towards devices, which outlast a restart.
    pub(crate) device_keys: WireguardKeyPair,
    /// MTU of the TUN.
    pub(crate) mtu: Mtu,
    /// Our overlay addresses.
    pub(crate) addresses: Vec<IpAddr>,
    /// When the daemon started, by the wall clock.
    pub(crate) started: SystemTime,
    /// Kernel tunnels that conflict with plain encapsulations.
    pub(crate) kernel_tunnels: BTreeMap<String, String>,
    /// Whether super-packets cross the device.
    pub(crate) offload: overlay_forwarder::device::OffloadMode,
}
