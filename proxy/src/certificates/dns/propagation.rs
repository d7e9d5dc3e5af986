//! Waits until all servers of a zone have a record, because the authority may ask any of them.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::error::DnsError;
use super::zone::{RecordLocation, ask_all};

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The time for a server that never answers to catch up with the others. The authority may be able to reach it.
const SILENT_SERVER_GRACE: Duration = Duration::from_secs(30);

pub(super) async fn wait(location: &RecordLocation, value: &str, timeout: Duration) -> Result<(), DnsError> {
    let started = Instant::now();
    let mut pending = location.servers.clone();
    // The servers whose last response lacked the record.
    let mut behind = BTreeSet::new();

    loop {
        let responses = ask_all(&pending, &location.name).join_all().await;
        let mut current = BTreeSet::new();
        let mut stale = BTreeSet::new();
        for (server, result) in responses {
            let Some(response) = result.ok().filter(|response| response.is_authoritative(&location.name)) else {
                continue;
            };
            if response.has_text(&location.name, value) {
                current.insert(server);
            } else {
                stale.insert(server);
            }
        }

        // Silent addresses do not count, since many networks lack IPv6.
        behind.retain(|server| !current.contains(server));
        behind.extend(stale);
        pending.retain(|server| behind.contains(&server.name) || !current.contains(&server.name));
        if pending.is_empty() {
            return Ok(());
        }

        let name = location.name.to_string();
        let servers = pending.iter().map(|server| server.name.as_str()).collect::<Vec<_>>().join(", ");
        let only_silent_remain = behind.is_empty() && pending.len() < location.servers.len();
        if only_silent_remain && started.elapsed() >= SILENT_SERVER_GRACE.min(timeout) {
            tracing::warn!(name, servers, "a challenge proceeds despite unresponsive name servers");
            return Ok(());
        }
        if started.elapsed() >= timeout {
            return Err(DnsError::NotVisible { name, servers, seconds: timeout.as_secs() });
        }

        sleep(POLL_INTERVAL).await;
    }
}
