//! Connects gossip's store of definitions to the tasks that change, read and save them.

use std::collections::BTreeMap;
use std::time::Instant;

use overlay_director::DirectorStep;
use overlay_director::definitions::DefinitionMonitor;
use overlay_routing::definitions::Definitions;
use overlay_routing::gossip::DeliveryOutcome;
use overlay_wire::HostId;
use tokio::sync::oneshot;

use super::Driver;
use crate::changes::director_handle::StoreRequest;
use crate::health::problem_table::ProblemSource;
use crate::process::clock::unix_ms;
use crate::state::definitions::DefinitionSnapshot;

#[derive(Default)]
pub(super) struct StoreLink {
    awaits_lock: Option<oneshot::Sender<Definitions>>,
    awaits_acks: Option<oneshot::Sender<BTreeMap<HostId, DeliveryOutcome>>>,
    monitor: DefinitionMonitor,
}

impl Driver {
    pub(super) fn handle_store_request(&mut self, request: StoreRequest, now: Instant) {
        match request {
            StoreRequest::Lock(done) => {
                self.gossip.request_write_lock(now);
                self.io.store.awaits_lock = Some(done);
            }
            StoreRequest::Unlock => self.gossip.release_write_lock(),
            StoreRequest::Sign(edits, done) => _ = done.send(self.gossip.sign_edits(edits, unix_ms())),
            StoreRequest::Commit(entries, done) => {
                self.gossip.commit_definitions(entries, now);
                self.reply_after(&[DirectorStep::Catalogue], done, ());
            }
            StoreRequest::AwaitReceipts(done) => self.io.store.awaits_acks = Some(done),
            StoreRequest::OfferAgain(hosts) => self.gossip.offer_definitions_again(hosts, now),
            StoreRequest::Saved(generation) => {
                self.activate_definitions();
                self.gossip.handle_definitions_saved(generation, now);
            }
            StoreRequest::Unsaved(generation) => {
                self.activate_definitions();
                self.gossip.handle_definitions_unsaved(generation, now);
            }
            StoreRequest::Unconfirmed(done) => {
                _ = done.send(self.io.store.monitor.unconfirmed(&self.gossip, super::now()))
            }
            StoreRequest::Discard(keys, done) => {
                self.gossip.discard_unconfirmed(&keys, now);
                self.reply_after(&[DirectorStep::Catalogue], done, ());
            }
        }
    }

    /// Runs the steps that would otherwise wait for further changes. An author takes an acknowledgement to mean that they have run.
    fn activate_definitions(&mut self) {
        if self.gossip.owes_receipts() {
            self.director.request(&[DirectorStep::Catalogue]);
            self.run_iteration();
        }
    }

    /// Publishes changed definitions, and replies to the requests whose wait is over.
    pub(super) fn publish_definitions(&mut self, now: Instant) {
        let generation = self.gossip.definitions_generation();
        let latest = &self.parts.definitions.latest;
        if latest.borrow().generation != generation {
            latest.send_replace(DefinitionSnapshot { definitions: self.gossip.definitions().clone(), generation });
            self.report_definitions();
        }

        if self.gossip.may_write(now)
            && let Some(done) = self.io.store.awaits_lock.take()
        {
            let _ = done.send(self.gossip.definitions().clone());
        }

        if self.io.store.awaits_acks.is_some()
            && let Some(deliveries) = self.gossip.deliveries()
            && let Some(done) = self.io.store.awaits_acks.take()
        {
            let _ = done.send(deliveries);
        }
    }

    pub(super) fn report_definitions(&mut self) {
        let problems = self.io.store.monitor.problems(&self.gossip, super::now());
        self.parts.report(ProblemSource::Definitions, &[("definition-conflict", problems)]);
    }
}
