//! Waits until the members have a change of definitions.
//!
//! Gossip takes seconds to notice that a host is gone. So a member without an acknowledgement is asked whether it is there: if not, it
//! counts as unreachable, and otherwise it gets more time.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use overlay_control::{ApiError, first_names};
use overlay_director::definitions::delivery_notes;
use overlay_routing::gossip::DeliveryOutcome;
use overlay_wire::HostId;
use overlay_wire::definition::message::OfferAck;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest, StoreRequest};
use crate::requests::peers::ask::PeerProber;
use crate::requests::traffic::assessment::shortfall;

/// The time after which a member that answers counts as having failed. A request may run for a minute.
const PATIENCE: Duration = Duration::from_secs(30);

/// Returns the notes about the members that lack this host's last change.
pub(super) async fn await_delivery(director: &DirectorHandle, prober: &PeerProber) -> Result<Vec<String>, ApiError> {
    let deadline = Instant::now() + PATIENCE;
    let (mut deliveries, slow) = loop {
        let deliveries = director.call(|done| DirectorRequest::Definitions(StoreRequest::AwaitReceipts(done))).await?;
        let unconfirmed = deliveries.iter().filter(|(_, outcome)| **outcome == DeliveryOutcome::Unconfirmed);
        let answers = prober.ask_clocks_of(unconfirmed.map(|(host, _)| *host).collect()).await;
        let slow: BTreeSet<HostId> = answers.into_keys().collect();
        if slow.is_empty() || Instant::now() >= deadline {
            break (deliveries, slow);
        }

        // The driver ends only with the daemon.
        let _ = director.changes.send(DirectorRequest::Definitions(StoreRequest::OfferAgain(slow.clone()))).await;
    };

    let name_of = |host: HostId| prober.gossip_view.name_of(host, &prober.peer_table);
    deliveries.retain(|host, _| !slow.contains(host));
    let mut notes = delivery_notes(&deliveries, name_of);

    let refusing = deliveries.iter().filter(|(_, outcome)| **outcome == DeliveryOutcome::Confirmed(OfferAck::Refused));
    let lacking = first_names(slow.iter().chain(refusing.map(|(host, _)| host)).map(|host| name_of(*host)));
    if !lacking.is_empty() {
        notes.push(shortfall(format!("the change is not active on {lacking}; run `overlayctl status` there")));
    }
    Ok(notes)
}
