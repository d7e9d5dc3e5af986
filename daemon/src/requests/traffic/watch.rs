//! One round of `flow watch`: asks each host for the lines after its cursor.

use std::collections::HashMap;
use std::future::ready;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::StreamExt as _;
use overlay_control::api::{FlowGap, WatchBatch, WatchCursor, WatchRequest, WatchedHosts};
use overlay_control::{ApiError, Code};

use crate::flow_watch::{PageRequest, WatchPage};
use crate::requests::not_found;
use crate::requests::traffic::queries::{MemberQueries, MemberQuery};

/// The hosts that are asked at once.
const MAX_CONCURRENT_HOSTS: usize = 12;
/// No further host is asked once a round has this many bytes of lines or has taken this long. It then fits a frame of the control socket.
const MAX_LINES_BYTES: usize = 96 << 10;
const MAX_ROUND: Duration = Duration::from_secs(1);

/// The longest filter in JSON. It must fit a query, and it is tried on every line.
const MAX_FILTER_BYTES: usize = 800;
/// The gaps that are taken from one host's answer, and the characters of each.
const MAX_GAPS: (usize, usize) = (2, 200);
/// The cursor of a host that has never answered. It keeps the host's place in the order.
const UNANSWERED: WatchCursor = WatchCursor { after: 0, missed: 0, has_more: false };

const NO_RIGHT: &str = "its certificate has neither permission to change the policy nor the label `watch=flows`";

/// The names of the hosts to ask. Those that have waited longest come first: the ones without a cursor, then in the cursors' order.
fn longest_waiting_first(mut names: Vec<&str>, cursors: &[(String, WatchCursor)]) -> Vec<String> {
    let places: HashMap<&str, usize> = cursors.iter().map(|(name, _)| name.as_str()).zip(0..).collect();
    names.sort_by_key(|name| (places.get(name), *name));
    names.dedup();
    names.into_iter().map(str::to_owned).collect()
}

pub(crate) async fn round(queries: &MemberQueries, own: &str, request: WatchRequest) -> Result<WatchBatch, ApiError> {
    if serde_json::to_vec(&request.filter).is_ok_and(|text| text.len() > MAX_FILTER_BYTES) {
        let why = format!("it may have {MAX_FILTER_BYTES} bytes");
        return Err(ApiError::new(Code::Invalid, "the filter is too long", why, "give fewer names, or end one in `*`"));
    }
    let cursors: HashMap<&str, WatchCursor> = request.cursors.iter().map(|(name, it)| (name.as_str(), *it)).collect();
    let (view, mut watched) = (queries.gossip_view.view.load_full(), WatchBatch::default());
    let members: HashMap<&str, _> = view.members.iter().map(|member| (member.name.as_str(), member)).collect();
    let mut names: Vec<&str> = match &request.hosts {
        WatchedHosts::Local => vec![own],
        WatchedHosts::All => members.keys().chain(cursors.keys()).copied().chain([own]).collect(),
        WatchedHosts::Named(names) => names.iter().map(String::as_str).collect(),
    };
    // A daemon that has just started may not know all members yet.
    let is_known = |name: &str| name == own || members.contains_key(name) || cursors.contains_key(name);
    if let Some(unknown) = names.iter().find(|name| !is_known(name)) {
        return Err(not_found("member", unknown, "overlayctl peer list"));
    }
    if !queries.has_right() && names.iter().any(|name| *name != own) {
        if request.hosts != WatchedHosts::All {
            let next = "run this on an issuer, or on a host that was invited with `--label watch=flows`";
            return Err(ApiError::new(Code::Permission, "this host may not watch other hosts", NO_RIGHT, next));
        }
        watched
            .gaps
            .push(FlowGap { host: own.to_owned(), why: format!("only this host is watched, because {NO_RIGHT}") });
        names = vec![own];
    }
    let (names, began) = (longest_waiting_first(names, &request.cursors), Instant::now());
    let ask = |name: String| {
        let (filter, cursor) = (request.filter.clone(), cursors.get(name.as_str()).copied());
        let cursor = cursor.filter(|cursor| *cursor != UNANSWERED);
        let request = PageRequest { filter, cursor, back_ms: request.back_ms };
        let member = members.get(name.as_str()).copied().filter(|_| name != own);
        async move {
            let page: Result<WatchPage, String> = match member {
                Some(member) => queries.ask(member, &MemberQuery::Flows(request)).await,
                None if name != own => Err("it is no longer a member".to_owned()),
                None => queries.own_page(request, MAX_LINES_BYTES).await,
            };
            (name, page)
        }
    };
    let (mut answered, bytes) = (HashMap::new(), AtomicUsize::new(0));
    let has_capacity = |_: &String| ready(bytes.load(Relaxed) < MAX_LINES_BYTES && began.elapsed() < MAX_ROUND);
    let mut pages = futures_util::stream::iter(names.clone())
        .take_while(has_capacity)
        .map(ask)
        .buffer_unordered(MAX_CONCURRENT_HOSTS);
    while let Some((host, page)) = pages.next().await {
        let gap = |why| FlowGap { host: host.clone(), why };
        let cursor = match page {
            Ok(WatchPage { mut lines, mut cursor, gaps }) => {
                cursor.has_more &= !lines.is_empty();
                let shorten = |why: &String| why.chars().take(MAX_GAPS.1).collect();
                let gaps: Vec<String> = gaps.iter().take(MAX_GAPS.0).map(shorten).collect();
                lines.iter_mut().for_each(|line| line.host.clone_from(&host));
                bytes.fetch_add(serde_json::to_vec(&(&lines, &gaps)).map_or(0, |text| text.len()), Relaxed);
                watched.lines.extend(lines);
                watched.gaps.extend(gaps.into_iter().map(gap));
                watched.has_more |= cursor.has_more;
                cursor
            }
            Err(why) => {
                watched.gaps.push(gap(why));
                cursors.get(host.as_str()).copied().unwrap_or(UNANSWERED)
            }
        };
        answered.insert(host, cursor);
    }
    let (asked, left): (Vec<_>, Vec<_>) = names.into_iter().partition(|name| answered.contains_key(name));
    watched.has_more |= left.iter().any(|name| cursors.get(name.as_str()).is_none_or(|cursor| cursor.has_more));
    let cursor_of = |name: &String| answered.get(name).or(cursors.get(name.as_str())).copied();
    watched.cursors =
        left.into_iter().chain(asked).filter_map(|name| Some((name.clone(), cursor_of(&name)?))).collect();
    watched.lines.sort_by_key(|line| line.time.unix_ms());
    Ok(watched)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_that_a_round_left_out_come_first_in_the_next() {
        let cursors = ["h3", "h1"].map(|name| (name.to_owned(), WatchCursor::default()));
        assert_eq!(longest_waiting_first(vec!["h1", "h2", "h3", "h1"], &cursors), ["h2", "h3", "h1"]);
    }
}
