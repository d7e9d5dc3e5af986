//! A proxy in the test's own process, with clients and backends on a network in memory.
//!
//! Everything from the accepted connection on is the real code. Tests run under paused time, so `sleep` costs nothing,
//! and durations are exact however busy the machine is.

mod backend;
pub(crate) mod http2;
mod listener;
mod proxy;
mod wire;

use std::time::Duration;

pub(crate) use self::backend::{Backend, IDENTITY};
pub(crate) use self::listener::Listener;
pub(crate) use self::proxy::{CLIENT, Kind, OTHER_CLIENT, Proxy};
pub(crate) use self::wire::{Message, Wire};

/// The verdict of a request that a backend has served.
pub(crate) const OK: (u16, &str) = (200, "");

/// Runs a test as a site, as a Gateway and in the mesh, each time with one rule for `web` and one backend.
pub(crate) async fn in_every_mode(rule: &str, test: impl AsyncFn(Proxy, Backend)) {
    for kind in [Kind::Site, Kind::Gateway, Kind::Mesh] {
        println!("mode: {kind:?}");
        let (proxy, backend) = serve(kind, rule);
        test(proxy, backend).await;
    }
}

/// A proxy that sends the host `web` to one backend of the service `web`, with further keys in TOML.
pub(crate) fn serve(kind: Kind, keys: &str) -> (Proxy, Backend) {
    let mut proxy = Proxy::start(kind);
    let backend = proxy.add_backend("web");
    proxy.define("web", &format!("to = 'web'\n{keys}"));
    (proxy, backend)
}

/// Returns once all other tasks are waiting.
pub(crate) async fn until_idle() {
    tokio::time::sleep(Duration::from_millis(1)).await;
}

pub(crate) async fn sleep_secs(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}
