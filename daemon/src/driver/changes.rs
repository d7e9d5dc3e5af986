//! Handles the requests of other tasks and the events of workers.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use overlay_config::{ApplyMode, Config};
use overlay_control::{ApiError, Code};
use overlay_dataplane::RuleEvent;
use overlay_director::{DirectorInput, DirectorStep};
use overlay_forwarder::peers::TunnelPeerKind;
use overlay_forwarder::shared::WorkerEvent;
use tokio::sync::oneshot;

use super::{Driver, announcements, endpoints, expired_members, foreign_prefixes, own_host, static_members};
use crate::changes::director_handle::{DirectorRequest, GossipInputs};
use crate::changes::member_probes::{MemberAnswer, MemberProbe};
use crate::process::clock::unix_ms;
use crate::state::settings::{check_changed_policy, check_identities};

impl Driver {
    /// Replies may find their request timed out, which is not an error.
    pub(super) fn handle_change(&mut self, change: DirectorRequest) {
        let now = Instant::now();
        match change {
            DirectorRequest::Apply(config, done) => _ = done.send(self.apply_config(*config)),
            DirectorRequest::Reload(done) => _ = done.send(self.reload()),
            DirectorRequest::Definitions(request) => self.handle_store_request(request, now),
            DirectorRequest::Input(input) => self.feed(*input),
            DirectorRequest::Rebuild(done) => {
                self.feed(DirectorInput::Host);
                self.reply_after(&[], done, ());
            }
            DirectorRequest::Services(done) => {
                self.reply_after(&[DirectorStep::Instances, DirectorStep::Catalogue], done, ())
            }
            DirectorRequest::Edge(done) => self.reply_after(&[DirectorStep::Edge], done, ()),
            DirectorRequest::Turn(done) => self.reply_after(&[], done, ()),
            DirectorRequest::ReadSites(members, done) => {
                let view = self.parts.gossip_view.view.load();
                let _ = done.send(GossipInputs::read(&self.gossip, &view, &members));
            }
            DirectorRequest::PublishSites(publication, done) => {
                publication.apply(&mut self.gossip, super::now());
                self.reply_after(&[], done, ());
            }
            DirectorRequest::Kubernetes(done) => {
                self.feed(DirectorInput::Kubernetes);
                self.run_iteration();
                let _ = done.send(());
            }
            DirectorRequest::Gates(done) => self.io.pod_policy_requests.push(done),
            DirectorRequest::Labels(done) => {
                self.director.request(&[]);
                self.io.pod_policy_requests.push(done);
            }
            DirectorRequest::Networks(done) => {
                let outcome = self.gossip.publish_networks(&self.parts.plumbing.own_networks(), now).map_err(|error| {
                    let next = "remove networks that are not used: `overlayctl network list`";
                    ApiError::new(
                        Code::Invalid,
                        "the networks of this host cannot be announced",
                        error.to_string(),
                        next,
                    )
                });
                self.feed(DirectorInput::Host);
                self.reply_after(&[], done, outcome);
            }
            DirectorRequest::Membership(change) => {
                if self.channels.membership.handle_change(change, &self.parts, &mut self.gossip) {
                    self.feed(DirectorInput::Host);
                }
            }
            DirectorRequest::Ask(members, query, listener) => {
                for host in members {
                    match query {
                        MemberProbe::Reach => self.gossip.check(host, now),
                        MemberProbe::Clock if self.gossip.ask_clock(host, now) => {}
                        MemberProbe::Clock => _ = listener.try_send(MemberAnswer::NoClock { host }),
                    }
                }
                self.io.listeners.add(listener);
                // First contact with a member that is not reachable is due at once.
                self.gossip.handle_timeout(now);
                self.director.request(&[]);
            }
            DirectorRequest::Member(host, answer) => _ = answer.send(self.gossip.member(host)),
            DirectorRequest::AskTrace(host, packet, answer) => {
                self.channels.traces.ask(&mut self.gossip, host, *packet, answer)
            }
            DirectorRequest::AnswerTrace(host, nonce, answer) => self.gossip.tell_trace(host, nonce, answer),
            DirectorRequest::AskQuery(host, query, done) => {
                if let Some(message) = self.channels.queries.ask(host, query, done) {
                    self.gossip.send_query(host, message);
                }
            }
            DirectorRequest::AnswerQuery(host, chunks) => {
                chunks.into_iter().for_each(|it| self.gossip.send_query(host, it))
            }
            DirectorRequest::AskPods(addresses) => self.director.ask_pods(&addresses, &mut self.gossip, now),
            DirectorRequest::AskLabels(addresses, done) => {
                let missing = self.gossip.labels_to_ask_for(&addresses);
                self.gossip.ask_labels(&missing, now);
                let _ = done.send(missing);
            }
            DirectorRequest::SearchLabels(labels, done) => _ = done.send(self.gossip.search_labels(&labels)),
            DirectorRequest::Save(occasion, done) => _ = done.send(Box::new(self.save(occasion))),
        }
    }

    /// Replies once these steps, and all that are stale, are active.
    pub(super) fn reply_after<T>(&mut self, steps: &[DirectorStep], done: oneshot::Sender<T>, outcome: T) {
        self.director.request(steps);
        self.run_iteration();
        let _ = done.send(outcome);
    }

    fn reload(&mut self) -> Result<Vec<overlay_config::ConfigChange>, ApiError> {
        if self.parts.settings.unsaved_layer.lock().is_some() {
            let why = "the disk has not taken a command's change yet, and a reload would undo it";
            return Err(ApiError::new(Code::Io, "nothing was changed", why, "free some disk space, and try again"));
        }

        let (path, layer) = (&self.parts.settings.path, self.parts.settings.layer.as_ref());
        let text = if layer.is_some() { Config::text_or_empty(path) } else { Config::text(path) };
        let loaded = text.and_then(|text| Ok((Config::load_text(&text, path, layer)?, text)));
        let outcome = match loaded {
            Ok((config, text)) => {
                let checked = check_changed_policy(&self.parts.settings.config.load(), &config);
                checked.and_then(|()| self.apply_config(config)).inspect(|_| {
                    *self.parts.settings.file_text.lock() = text;
                    self.parts.packet_path.offloader.take_over();
                    self.parts.tell_fast_path_the_rules();
                })
            }
            Err(problems) => Err(ApiError::new(
                Code::Config,
                "the configuration was not reloaded",
                problems.to_string(),
                "correct the file and reload; the old configuration stays active",
            )),
        };
        match &outcome {
            Ok(changes) => {
                self.parts.settings.reloads.applied.fetch_add(1, Relaxed);
                self.parts.events.info("config-reloaded", None, format!("{} values changed", changes.len()));
            }
            Err(error) => {
                self.parts.settings.reloads.refused.fetch_add(1, Relaxed);
                self.parts.events.warn("config-refused", None, error.why.clone());
            }
        }
        outcome
    }

    /// Applies a configuration whole, or refuses it whole.
    fn apply_config(&mut self, next: Config) -> Result<Vec<overlay_config::ConfigChange>, ApiError> {
        let now = Instant::now();
        check_identities(&next)?;
        let changes = overlay_config::diff(&self.parts.settings.config.load(), &next);
        let restart: Vec<&str> = changes
            .iter()
            .filter(|change| change.applies == ApplyMode::Restart)
            .map(|change| change.key.as_str())
            .collect();
        if !restart.is_empty() {
            return Err(ApiError::new(
                Code::RestartNeeded,
                "nothing was changed",
                format!("{} takes effect only after a restart", restart.join(", ")),
                "run `overlayctl upgrade`, or restart overlayd for [paths] and overlay.cluster; or revert these values and reload",
            ));
        }
        let refused = |error: overlay_routing::gossip::GossipError| {
            ApiError::new(Code::Config, "nothing was changed", error.to_string(), "shorten the list and try again")
        };
        let endpoints = self.io.underlay.endpoints_under(&next, &self.parts);
        let old = self.parts.settings.config.load_full();
        // Each step refuses or takes effect; earlier ones are taken back when a later one refuses.
        let steps = self
            .gossip
            .set_members(static_members(&next), now)
            .and_then(|()| self.gossip.announce(announcements(&next), now))
            .and_then(|()| {
                endpoints::set_own(&mut self.gossip, &next, own_host(&self.parts.host_info, &next, &endpoints), now)
            });
        if let Err(error) = steps {
            let _ = self.gossip.set_members(static_members(&old), now);
            let _ = self.gossip.announce(announcements(&old), now);
            return Err(refused(error));
        }
        self.gossip.set_foreign(foreign_prefixes(&next), now);
        self.gossip.set_expired_members(expired_members(&next), now);
        self.parts.gossip_view.own_endpoints.store(Arc::new(endpoints));
        if next.log.level != old.log.level {
            crate::process::logging::set_level(next.log.level);
        }
        if let Err(error) = self.parts.service_state.registry.apply(
            &next.services,
            &self.parts.service_state.catalogue.load().catalogue,
            unix_ms(),
        ) {
            self.parts.events.warn("services", None, format!("those of the file are not on disk yet: {error}"));
        }
        self.parts.settings.config.store(Arc::new(next));
        self.feed_config();
        self.run_iteration();
        Ok(changes)
    }

    pub(super) async fn handle_worker_event(&mut self, event: WorkerEvent) {
        let events = &self.parts.events;
        match event {
            WorkerEvent::DeviceLost => events.warn("device-lost", None, "the TUN device disappeared; recreating it"),
            WorkerEvent::DeviceBack => match self.parts.plumbing.reconcile().await {
                Ok(_) => events.info("device-back", None, "addresses and routes are back"),
                Err(error) => events.warn("device-back", None, error.to_string()),
            },
            WorkerEvent::Loop => {
                let now = Instant::now();
                if self.io.loop_reported_at.is_none_or(|at| now.saturating_duration_since(at) > Duration::from_secs(10))
                {
                    self.io.loop_reported_at = Some(now);
                    events.warn(
                        "underlay-loop",
                        None,
                        "our own datagrams came back through the TUN and were dropped; rechecking the rules",
                    );
                    // The outcome is reported by the plumbing itself.
                    let _ = self.parts.plumbing.reconcile().await;
                }
            }
            WorkerEvent::Rules(decided, suppressed) => self.record_rules(&decided, suppressed),
            WorkerEvent::LabelsWanted(addresses) => {
                if self.parts.packet_path.shared.snapshot.load().tables.policy.speaks_of_labels() {
                    self.gossip.ask_labels(&addresses, Instant::now());
                }
                self.director.ask_pods(&addresses, &mut self.gossip, Instant::now());
            }
            WorkerEvent::FlowsBegan(pairs) => {
                let snapshot = self.parts.packet_path.shared.snapshot.load();
                for (container, peer) in &pairs {
                    if let Some(TunnelPeerKind::Member(host)) = snapshot.peer(*peer).map(|path| &path.peer.kind) {
                        self.director.introduce(*container, *host, &mut self.gossip, Instant::now());
                    }
                }
            }
            WorkerEvent::TrafficResumed => self.watch_paths(),
            WorkerEvent::BuffersFreed => drop(tokio::task::spawn_blocking(overlay_forwarder::pages::trim_heap)),
            WorkerEvent::SegmentationLost => {
                events.warn(
                    "segmentation-off",
                    None,
                    "the kernel refused UDP_SEGMENT towards a peer; its datagrams go one by one",
                );
            }
        }
    }

    fn record_rules(&self, decided: &[RuleEvent], suppressed: u64) {
        let snapshot = self.parts.packet_path.shared.snapshot.load();
        let policy = &snapshot.tables.policy;
        for event in decided {
            // Rules that were replaced meanwhile no longer say which one it was.
            let rule = (event.list == policy.list())
                .then(|| policy.rules().get(event.rule as usize))
                .flatten()
                .map_or_else(|| format!("rule {}", event.rule + 1), ToString::to_string);
            let kind = if event.audit { "policy-audit" } else { "policy-log" };
            self.parts.events.info(kind, Some(&event.tuple.to_string()), format!("{}: {rule}", event.action));
        }
        if suppressed > 0 {
            self.parts.events.warn("policy-log", None, format!("{suppressed} more decisions were not logged"));
        }
    }
}
