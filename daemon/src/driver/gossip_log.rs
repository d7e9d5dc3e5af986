//! Logs gossip events to the journal. Each member has a quota for each kind of line, so that none can flood it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use overlay_control::api::Severity::{Error, Info, Warn};
use overlay_routing::gossip::{GossipEvent, IndirectPath, MemberBudgets, SharingMode};
use overlay_wire::HostId;

use crate::health::events::EventLog;

/// The burst of lines of one kind about one member, and the interval after it.
const LOG_QUOTA: (u32, Duration) = (20, Duration::from_secs(10));
/// Stands for the member in lines that are about none.
const NO_MEMBER: HostId = HostId([0; 16]);

/// The budgets of all members, and how many lines were left out, by kind.
#[derive(Debug, Default)]
pub(crate) struct GossipLog(BTreeMap<&'static str, (MemberBudgets, u64)>);

impl GossipLog {
    /// Records an event, unless the member it is about has used up its share.
    pub(super) fn record(
        &mut self,
        log: &EventLog,
        event: &GossipEvent,
        name: impl Fn(HostId) -> String,
        now: Instant,
    ) {
        let (severity, kind, host, mut cause) = match event {
            GossipEvent::MemberUp { host } => (Info, "member-up", *host, "it answers gossip probes".to_owned()),
            GossipEvent::MemberDegraded { host } => {
                (Warn, "member-degraded", *host, "it does not answer this host, but others reach it".to_owned())
            }
            GossipEvent::MemberDown { host, reason } => (Warn, "member-down", *host, reason.name().to_owned()),
            GossipEvent::KeysChanged { host } => (Info, "member-keys", *host, "it restarted with new keys".to_owned()),
            GossipEvent::EndpointChanged { host, endpoint } => {
                (Info, "member-moved", *host, format!("authentic datagrams come from {endpoint}"))
            }
            GossipEvent::PathChanged { host, bypass } => {
                let description = match bypass {
                    Some(IndirectPath::Relay(relay)) => format!("through the relay {}", name(*relay)),
                    Some(IndirectPath::Stream(_)) => "over TCP".to_owned(),
                    None => "directly".to_owned(),
                };
                (Info, "member-path", *host, format!("it is reached {description}"))
            }
            GossipEvent::StandingChanged { host, standing } => {
                (Warn, "certificate", *host, format!("its certificate is now {standing:?}").to_lowercase())
            }
            GossipEvent::RouteRefused(refused) => {
                let reason = refused.claim.refusal_reason().unwrap_or_default();
                (Warn, "route-refused", refused.owner, format!("{} claims it: {reason}", refused.claim.name))
            }
            GossipEvent::LabelsRefused { host, address, count } => {
                let cause = format!(
                    "it gives labels to {count} addresses that are not its containers', as {address}; they do not count"
                );
                (Warn, "labels-refused", *host, cause)
            }
            GossipEvent::Equivocation { key, version } => {
                let cause =
                    format!("it signed two different records with version {version}: two machines have its key");
                (Error, "equivocation", key.owner, cause)
            }
            GossipEvent::OwnIdentityElsewhere { .. } => {
                let cause =
                    "another machine uses this host's identity; `overlayctl status` there says how to give it its own";
                (Error, "identity-cloned", NO_MEMBER, cause.to_owned())
            }
            GossipEvent::IdentityInUseTwice { host, .. } => {
                let cause = "two machines use its identity, or its clock and state went back";
                (Error, "identity-cloned", *host, cause.to_owned())
            }
            GossipEvent::ReflexiveAddress { address } => {
                let cause = format!("members see this host at {address}, which is not its own: there is a NAT between");
                (Info, "underlay-nat", NO_MEMBER, cause)
            }
            GossipEvent::SharingChanged(SharingMode::OnRequest) => {
                let cause = "the cluster is large, so members now ask for the labels of the pods that they need";
                (Info, "label-sharing", NO_MEMBER, cause.to_owned())
            }
            GossipEvent::SharingChanged(SharingMode::Records) => (
                Info,
                "label-sharing",
                NO_MEMBER,
                "every member gets the labels and names of all pods again".to_owned(),
            ),
            GossipEvent::RoutesChanged => (Info, "routes-changed", NO_MEMBER, "the routes in use changed".to_owned()),
            _ => return tracing::debug!(?event, "gossip"),
        };
        let (shares, left_out) =
            self.0.entry(kind).or_insert_with(|| (MemberBudgets::new(LOG_QUOTA.0, LOG_QUOTA.1), 0));
        if !shares.take(host, now) {
            *left_out += 1;
            return;
        }
        if *left_out > 0 {
            cause += &format!(" ({} events of this kind were left out)", std::mem::take(left_out));
        }
        let subject = match event {
            GossipEvent::RouteRefused(refused) => Some(refused.claim.prefix.to_string()),
            GossipEvent::Equivocation { .. } => Some(host.to_string()),
            _ => (host != NO_MEMBER).then(|| name(host)),
        };
        log.record(severity, kind, subject.as_deref(), cause);
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::gossip::{RecordKey, RecordKind};

    use super::*;

    #[test]
    fn member_that_repeats_itself_fills_no_journal_and_hides_nobody() {
        let (mut journal, log, now) = (GossipLog::default(), EventLog::default(), Instant::now());
        let mut lines = log.subscribe();
        for member in std::iter::repeat_n(1, 1000).chain([2]) {
            let key = RecordKey { owner: HostId([member; 16]), kind: RecordKind::ROUTES, shard: 0 };
            journal.record(&log, &GossipEvent::Equivocation { key, version: 1 }, |host| host.to_string(), now);
        }
        let lines: Vec<_> = std::iter::from_fn(|| lines.try_recv().ok()).collect();
        assert_eq!(lines.len(), 21);
        assert_eq!(lines[20].subject, Some(HostId([2; 16]).to_string()));
        assert!(lines[20].cause.contains("980 events"), "{}", lines[20].cause);
    }
}
