//! Sends a request about traffic recordings to the chosen hosts, and collects their answers.
//!
//! A recording can be too big for one answer, so it is read in parts of limited size.

use std::collections::BTreeMap;

use futures_util::StreamExt as _;
use overlay_control::api::{RecordingAnswer, RecordingRequest};

use crate::requests::traffic::queries::{MemberQueries, MemberQuery};

/// The hosts that are asked at once.
const MAX_CONCURRENT_HOSTS: usize = 32;
/// The size limit for the JSON of one part of a recording that is read on this host.
const MAX_LOCAL_PART_BYTES: usize = 2 << 20;

/// Returns the answers in the order of the hosts' names.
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
        RecordingAnswer { host, outcome }
    });
    answers.buffered(MAX_CONCURRENT_HOSTS).collect().await
}
