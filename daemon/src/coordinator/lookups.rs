//! Looks up the names in the URLs of sites. Each lookup has a thread of its own, so a silent server delays nothing else.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use overlay_director::sites::ResolvedAddresses;

use crate::state::coordinator::SharedCoordinator;

/// Starts a lookup whose result goes to the coordinator.
pub(super) fn start(shared: &Arc<SharedCoordinator>, name: &str) {
    // The thread must not keep the parts of a host that has left its cluster.
    let receiver = Arc::downgrade(shared);
    let host_name = name.to_owned();
    let thread = std::thread::Builder::new().name("site-lookup".to_owned()).spawn(move || {
        let result = resolve(&host_name);
        if let Some(shared) = receiver.upgrade() {
            shared.update(|coordinator| coordinator.handle_lookup(&host_name, result));
        }
    });

    if let Err(error) = thread {
        shared.update(|coordinator| coordinator.handle_lookup(name, Err(format!("no thread can start: {error}"))));
    }
}

fn resolve(name: &str) -> Result<ResolvedAddresses, String> {
    let found = overlay_resolver::lookup(name, 0).map_err(|error| error.to_string())?;
    let addresses: Vec<IpAddr> = found.iter().map(SocketAddr::ip).collect();

    let listed = overlay_resolver::in_hosts_file(name);
    let is_from_hosts_file = addresses.iter().all(|address| listed.contains(address));
    Ok(ResolvedAddresses { addresses, is_from_hosts_file })
}
