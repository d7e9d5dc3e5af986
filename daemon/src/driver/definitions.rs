//! Connects gossip's store of definitions to the tasks that change, read and save them.

use std::time::Instant;

use overlay_director::DirectorStep;
use overlay_director::definitions::{DefinitionMonitor, delivery_notes};
use overlay_routing::definitions::Definitions;
use tokio::sync::oneshot;

use super::Driver;
use crate::changes::director_handle::StoreRequest;
use crate::health::problem_table::ProblemSource;
use crate::process::clock::unix_ms;
use crate::state::definitions::DefinitionSnapshot;

#[derive(Default)]
pub(super) struct StoreLink {
    awaits_lock: Option<oneshot::Sender<Definitions>>,
    awaits_acks: Option<oneshot::Sender<Vec<String>>>,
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
            StoreRequest::Saved(generation) => self.gossip.handle_definitions_saved(generation, now),
            StoreRequest::Unsaved(generation) => self.gossip.handle_definitions_unsaved(generation, now),
            StoreRequest::Unconfirmed(done) => {
                _ = done.send(self.io.store.monitor.unconfirmed(&self.gossip, super::now()))
            }
            StoreRequest::Discard(keys, done) => {
                self.gossip.discard_unconfirmed(&keys, now);
                self.reply_after(&[DirectorStep::Catalogue], done, ());
            }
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
            let name_of = |host| self.gossip.member(host).map_or_else(|| host.to_string(), |member| member.name);
            let _ = done.send(delivery_notes(&deliveries, name_of));
        }
    }

    pub(super) fn report_definitions(&mut self) {
        let problems = self.io.store.monitor.problems(&self.gossip, super::now());
        self.parts.report(ProblemSource::Definitions, &[("definition-conflict", problems)]);
    }
}
