//! Passes a request about recordings on to the hosts that it is for.

use std::collections::BTreeMap;

use futures_util::StreamExt as _;
use overlay_control::api::{RecordingAnswer, RecordingRequest};
use overlay_wire::gossip::body::FEATURE_CLOSED_PORTS;

use crate::requests::traffic::queries::{MemberQueries, MemberQuery};

/// The hosts that are asked at once.
const MAX_CONCURRENT_HOSTS: usize = 32;
/// The JSON of one part of this host's own recording, in bytes.
const OWN_JSON_BYTES: usize = 2 << 20;

/// Returns the answers in the order of the hosts' names.
pub(crate) async fn ask(queries: &MemberQueries, own: &str, request: RecordingRequest) -> Vec<RecordingAnswer> {
    let view = queries.gossip_view.view.load_full();
    let members = BTreeMap::from_iter(view.members.iter().map(|member| (member.name.as_str(), member)));
    let all = members.keys().copied().chain([own]).filter_map(|name| Some((name.to_owned(), request.others?)));
    let actions = BTreeMap::from_iter(all.chain(request.hosts.iter().cloned()));

    let members = &members;
    let answers = futures_util::stream::iter(actions).map(|(host, action)| async move {
        let outcome = match members.get(host.as_str()) {
            _ if host == own => queries.own_recording(action, OWN_JSON_BYTES).await,
            // That feature came with 0.6.0 too.
            Some(member) if member.lacks(FEATURE_CLOSED_PORTS) => {
                queries.ask(member, &MemberQuery::Recording(action)).await
            }
            Some(member) => queries.ask(member, &MemberQuery::LargeRecording(action)).await,
            None => Err("it is no longer a member".to_owned()),
        };
        RecordingAnswer { host, outcome }
    });
    answers.buffered(MAX_CONCURRENT_HOSTS).collect().await
}
