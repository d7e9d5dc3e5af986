//! The pings that left under another address of their container, so that their replies find the way back.

use std::net::IpAddr;

/// Pings that can be under way at once. A further one replaces another, whose next request takes the place back.
const SLOTS: usize = 256;
/// How long a reply may take, in milliseconds (RFC 5508, section 3.2).
const TIMEOUT_MS: u64 = 60_000;

/// A ping as its destination sees it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct EchoKey {
    pub(super) snat_ip: IpAddr,
    pub(super) server: IpAddr,
    pub(super) id: u16,
}

#[derive(Clone, Copy, Debug)]
struct EchoEntry {
    key: EchoKey,
    client: IpAddr,
    sent_ms: u64,
}

#[derive(Debug)]
pub(super) struct EchoTable(Box<[Option<EchoEntry>]>);

impl Default for EchoTable {
    fn default() -> Self {
        Self(vec![None; SLOTS].into())
    }
}

impl EchoTable {
    pub(super) fn insert(&mut self, key: EchoKey, hash: u64, client: IpAddr, now_ms: u64) {
        self.0[hash as usize % SLOTS] = Some(EchoEntry { key, client, sent_ms: now_ms });
    }

    /// The address that the request was really sent from.
    pub(super) fn client_of(&self, key: EchoKey, hash: u64, now_ms: u64) -> Option<IpAddr> {
        let echo = self.0[hash as usize % SLOTS]?;
        (echo.key == key && now_ms.saturating_sub(echo.sent_ms) < TIMEOUT_MS).then_some(echo.client)
    }
}
