//! Sends a request about traffic recordings to the chosen hosts, and collects their answers.
//!
//! A recording can be too big for one answer, so it is read in parts of limited size.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::StreamExt as _;
use overlay_control::api::{RecordingAction, RecordingAnswer, RecordingRequest};
use overlay_wire::HostId;

use crate::flow_watch::{HostRoster, RecordingReply};
use crate::requests::traffic::queries::{MemberQueries, MemberQuery};

/// The hosts that are asked at once.
const MAX_CONCURRENT_HOSTS: usize = 32;
/// The size limit for the JSON of one part of a recording that is read on this host.
const MAX_LOCAL_PART_BYTES: usize = 2 << 20;

/// Returns the answers in the order of the hosts' names. The status of all hosts is followed by those that took part and have left.
pub(crate) async fn ask(
    queries: &MemberQueries,
    own_host_name: &str,
    request: RecordingRequest,
) -> Vec<RecordingAnswer> {
    let view = queries.gossip_view.view.load_full();
    let members = BTreeMap::from_iter(view.members.iter().map(|member| (member.name.as_str(), member)));
    // `request.others` is the action for unlisted hosts, if any. An entry in `request.hosts` overrides it.
    let defaults =
        members.keys().copied().chain([own_host_name]).filter_map(|name| Some((name.to_owned(), request.others?)));
    let actions = BTreeMap::from_iter(defaults.chain(request.hosts.iter().cloned()));

    let members = &members;
    let answers = futures_util::stream::iter(actions).map(|(host, action)| async move {
        let outcome = match members.get(host.as_str()) {
            _ if host == own_host_name => queries.own_recording(action, MAX_LOCAL_PART_BYTES).await,
            Some(member) => queries.ask(member, &MemberQuery::LargeRecording(action)).await,
            None => Err("it is no longer a member".to_owned()),
        };
        (host, outcome)
    });
    let replies: Vec<(String, Result<Option<RecordingReply>, String>)> =
        answers.buffered(MAX_CONCURRENT_HOSTS).collect().await;

    let (mut answers, mut departed) = (Vec::new(), HostRoster::default());
    for (host, outcome) in replies {
        if let Ok(Some(reply)) = &outcome {
            departed.merge(&reply.departed);
        }
        answers.push(RecordingAnswer { host, outcome: outcome.map(|reply| reply.map(|reply| reply.recorded)) });
    }

    if matches!(request.others, Some(RecordingAction::Status | RecordingAction::ShadowStatus)) {
        // A host that has just restarted may not know all members yet.
        let own = queries.exposure_reader.host_reader.host_info.id;
        let present: BTreeSet<HostId> = view.members.iter().map(|member| member.host).chain([own]).collect();
        answers.extend(departure_answers(departed.departed(&present)));
    }
    answers
}

fn departure_answers(departed: HostRoster) -> impl Iterator<Item = RecordingAnswer> {
    let answer = |host, why: &str| RecordingAnswer { host, outcome: Err(why.to_owned()) };
    let more = departed.has_more.then(|| answer("further hosts".to_owned(), "they have left the cluster too"));

    let names: BTreeSet<String> = departed.names.into_values().collect();
    let why = "a host of this name has left the cluster, and its flows with it";
    names.into_iter().map(move |name| answer(name, why)).chain(more)
}
