//! The figures for membership, measured on real daemons in namespaces. Each row has one scenario; the suite runs it small and
//! `cargo lab soak membership` in full. Only the soak judges rates.

mod canary;
mod flood;
mod forged;
mod garbage;
mod kills;
mod mesh;
mod replay;
mod restart;
mod revocation;
mod shadow;
mod spoofed;
mod token;

use overlay_wire::Cipher::{Aes256Gcm, ChaCha20Poly1305};

use crate::figures::{Bound, Figure, Row, Run, Size};

pub use mesh::{Mesh, Station};

/// Every row, in the order of the soak.
pub const ROWS: &[Row] = &[
    Row { name: "revocation", about: "a member is cut off on every host, and its traffic ends", run: revocation::run },
    Row { name: "token", about: "one token used by a hundred hosts at once admits one", run: token::run },
    Row {
        name: "forged",
        about: "announcements beyond a member's grant change no route and are shown",
        run: forged::run,
    },
    Row {
        name: "spoofed",
        about: "packets with an inner source of another owner are not delivered",
        run: spoofed::run,
    },
    Row { name: "garbage", about: "garbage is not answered, crashes nothing and costs no memory", run: garbage::run },
    Row {
        name: "flood",
        about: "handshakes with a right first MAC starve neither a flow nor a join",
        run: |run| flood::run(run, ChaCha20Poly1305),
    },
    Row {
        name: "replay",
        about: "packets repeated and out of order arrive once each",
        run: |run| replay::run(run, ChaCha20Poly1305),
    },
    Row {
        name: "canary",
        about: "no byte of an inner packet is on the underlay, whatever happens",
        run: |run| canary::run(run, ChaCha20Poly1305),
    },
    Row { name: "kills", about: "daemons killed at random instants lose nothing and forward again", run: kills::run },
    Row { name: "restart", about: "all hosts killed and started at once find each other", run: restart::run },
    Row { name: "aes-flood", about: "the flood, beside a flow with AES", run: |run| flood::run(run, Aes256Gcm) },
    Row { name: "aes-replay", about: "the repeated packets, with AES", run: |run| replay::run(run, Aes256Gcm) },
    Row { name: "aes-canary", about: "the search for inner bytes, with AES", run: |run| canary::run(run, Aes256Gcm) },
    Row { name: "shadow", about: "a shadow policy slows neither a stream nor new connections", run: shadow::run },
];
