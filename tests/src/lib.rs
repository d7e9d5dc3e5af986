//! Shared parts of the system tests.

mod certified;
pub mod cipher;
pub mod containers;
mod cookies;
mod device;
mod disk;
pub mod exposure;
pub mod figures;
mod foreign;
mod forge;
mod handshakes;
pub mod http;
mod impostor;
pub mod kubernetes;
mod lan;
pub mod membership;
pub mod mesh;
mod outer;
mod overlay;
pub mod package;
pub mod page;
mod processors;
pub mod reach;
pub mod refusal;
pub mod restart;
pub mod services;
mod shared;
pub mod silence;
pub mod sim;
pub mod sites;
mod snapshot;
mod traffic;
pub mod transport;
mod wireguard;

pub use certified::{Certified, POOL, TestJoiner, fresh_identity, is_published};
pub use cookies::{Bursts, Cookies, Flood};
pub use device::Laptop;
pub use disk::Disk;
pub use foreign::{FOREIGN_V4, FOREIGN_V6, Foreign, make_key};
pub use forge::{ipv4, udp};
pub use handshakes::Initiations;
pub use impostor::{Impostor, kept_membership, kept_records};
pub use lan::Lan;
pub use outer::{ECN_COMBINED, Outer, wireguard_kind};
pub use overlay::Overlay;
pub use shared::{SharedLab, can_have, can_make_namespaces, can_use, lab_name, tool, with_clock, with_clock_from};
pub use snapshot::{Snapshot, allocated_kib, resident_kib};
pub use traffic::{
    Capture, Conversation, Echo, Found, bind_device, has_arrived, hold_much, raw_sender, raw_sender_v6, udp_socket,
};
pub use wireguard::{Program, WireguardDevice};

/// How long other hosts wait for a member that has announced its stop: the daemon's `RESTART_TIME`.
pub const RESTART_TIME: std::time::Duration = std::time::Duration::from_secs(15);
