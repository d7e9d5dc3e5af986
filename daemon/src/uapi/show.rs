//! The answer to `get=1`.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::time::Duration;

use overlay_wire::Prefix;
use zeroize::Zeroizing;

use super::request::SecretBytes;
use overlay_forwarder::wireguard::PublicKeyBytes;

/// The interface as `get=1` shows it.
#[derive(Default)]
pub(super) struct UapiDevice {
    /// Our private key, where it is configured and the caller may see it.
    pub(super) private_key: Option<SecretBytes>,
    pub(super) listen_port: u16,
    /// The mark of our own datagrams.
    pub(super) fwmark: u32,
    /// Members and foreign WireGuard peers.
    pub(super) peers: Vec<UapiPeer>,
}

/// A peer as `get=1` shows it.
#[derive(Default)]
pub(super) struct UapiPeer {
    pub(super) public_key: PublicKeyBytes,
    pub(super) preshared: PresharedKeyView,
    pub(super) endpoint: Option<SocketAddr>,
    /// The Unix time of the last handshake.
    pub(super) handshake: Option<Duration>,
    /// Inner bytes sent.
    pub(super) tx_bytes: u64,
    /// Inner bytes received.
    pub(super) rx_bytes: u64,
    /// Seconds between keepalives; zero for none.
    pub(super) keepalive: u16,
    /// The prefixes routed to it.
    pub(super) subnets: Vec<Prefix>,
}

/// A preshared key, as far as the caller may see it.
#[derive(Default)]
pub(super) enum PresharedKeyView {
    /// There is none: zeros.
    #[default]
    None,
    /// There is one and the caller may not see it: no line at all.
    Hidden,
    /// There is one and the caller may see it.
    Shown(SecretBytes),
}

impl UapiDevice {
    /// The whole answer, wiped when dropped as it may hold secrets.
    pub(super) fn emit(&self) -> Zeroizing<String> {
        // Room for all of it from the start: a string that grows leaves copies of secrets behind.
        let capacity = 256 + self.peers.iter().map(|peer| 512 + 64 * peer.subnets.len()).sum::<usize>();
        let mut out = Zeroizing::new(String::with_capacity(capacity));
        if let Some(key) = &self.private_key {
            line(&mut out, "private_key", format_args!("{}", HexKey(key)));
        }
        line(&mut out, "listen_port", format_args!("{}", self.listen_port));
        if self.fwmark != 0 {
            line(&mut out, "fwmark", format_args!("{}", self.fwmark));
        }
        for peer in &self.peers {
            peer.emit(&mut out);
        }
        line(&mut out, "errno", format_args!("0\n"));
        out
    }
}

impl UapiPeer {
    fn emit(&self, out: &mut String) {
        line(out, "public_key", format_args!("{}", HexKey(&self.public_key)));
        match &self.preshared {
            PresharedKeyView::None => line(out, "preshared_key", format_args!("{}", HexKey(&[0; 32]))),
            PresharedKeyView::Hidden => {}
            PresharedKeyView::Shown(key) => line(out, "preshared_key", format_args!("{}", HexKey(key))),
        }
        line(out, "protocol_version", format_args!("1"));
        if let Some(endpoint) = self.endpoint {
            line(out, "endpoint", format_args!("{endpoint}"));
        }
        let handshake = self.handshake.unwrap_or_default();
        line(out, "last_handshake_time_sec", format_args!("{}", handshake.as_secs()));
        line(out, "last_handshake_time_nsec", format_args!("{}", handshake.subsec_nanos()));
        line(out, "tx_bytes", format_args!("{}", self.tx_bytes));
        line(out, "rx_bytes", format_args!("{}", self.rx_bytes));
        line(out, "persistent_keepalive_interval", format_args!("{}", self.keepalive));
        for prefix in &self.subnets {
            line(out, "allowed_ip", format_args!("{prefix}"));
        }
    }
}

fn line(out: &mut String, key: &str, value: std::fmt::Arguments<'_>) {
    writeln!(out, "{key}={value}").expect("writing to a String does not fail");
}

struct HexKey<'a>(&'a [u8; 32]);

impl std::fmt::Display for HexKey<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}
