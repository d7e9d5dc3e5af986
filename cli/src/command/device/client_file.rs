//! A device's file in the format of wg-quick(8), with only the keys that the WireGuard apps accept too.

use std::net::IpAddr;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use overlay_config::ConfiguredEndpoint;
use overlay_control::api::DeviceTunnel;
use overlay_wire::Prefix;
use x25519_dalek::StaticSecret;

use crate::units;

/// The minimum of IPv6, which leaves the most room for the tunnels of mobile networks.
const MTU_BYTES: u16 = 1280;
/// The interval that wg(8) suggests behind NAT.
const KEEPALIVE_SECONDS: u16 = 25;

pub(super) struct ClientFile<'a> {
    /// `None` if the device has made its own.
    pub(super) private_key: Option<StaticSecret>,
    pub(super) addresses: &'a [IpAddr],
    pub(super) tunnel: &'a DeviceTunnel,
    pub(super) endpoint: ConfiguredEndpoint,
}

impl ClientFile<'_> {
    pub(super) fn emit(&self) -> String {
        let interface = self.interface();
        let peer = self.peer();

        match &self.private_key {
            Some(key) => format!("{interface}PrivateKey = {}\n\n{peer}", STANDARD.encode(key.as_bytes())),
            // In this order, the user only has to append a line.
            None => format!("{peer}\n{interface}# Add the line with the device's PrivateKey below.\n"),
        }
    }

    fn interface(&self) -> String {
        let addresses: Vec<Prefix> = self.addresses.iter().copied().map(Prefix::host).collect();
        let mut section = format!("[Interface]\nAddress = {}\nMTU = {MTU_BYTES}\n", units::list(&addresses));

        let DeviceTunnel { dns_servers, dns_search, .. } = self.tunnel;
        if !dns_servers.is_empty() {
            section += &format!("DNS = {}, {}\n", units::list(dns_servers), units::list(dns_search));
        }
        section
    }

    fn peer(&self) -> String {
        format!(
            "[Peer]\nPublicKey = {}\nEndpoint = {}\nAllowedIPs = {}\nPersistentKeepalive = {KEEPALIVE_SECONDS}\n",
            self.tunnel.public_key,
            self.endpoint,
            units::list(&self.tunnel.ranges),
        )
    }
}
