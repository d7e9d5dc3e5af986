//! Queries and dumps over the asynchronous connection, whose messages `rtnetlink` has already parsed.

use futures_util::{Stream, StreamExt as _};
use overlay_netlink::DumpRetries;
use rtnetlink::packet_core::{
    ErrorMessage, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST, NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::{Error, Handle};

/// After this many interrupted dumps the last one counts. The notification of the change causes another reconcile.
const ATTEMPTS: usize = 4;

type RtnlMessage = NetlinkMessage<RouteNetlinkMessage>;

/// Returns the entries of a list. The connection must pass on the kernel's closing message.
pub(super) async fn all(handle: &Handle, query: RouteNetlinkMessage) -> Result<Vec<RouteNetlinkMessage>, Error> {
    until_whole(|| send(handle, query.clone(), NLM_F_DUMP)).await
}

/// Returns the answers to one query.
pub(super) async fn ask(
    handle: &Handle,
    query: RouteNetlinkMessage,
    flags: u16,
) -> Result<Vec<RouteNetlinkMessage>, Error> {
    Ok(read(send(handle, query, flags)?).await?.entries)
}

fn send(
    handle: &Handle,
    query: RouteNetlinkMessage,
    flags: u16,
) -> Result<impl Stream<Item = RtnlMessage> + Unpin + use<>, Error> {
    let mut request = NetlinkMessage::from(query);
    request.header.flags = NLM_F_REQUEST | flags;
    handle.clone().request(request)
}

async fn until_whole<S: Stream<Item = RtnlMessage> + Unpin>(
    mut ask: impl FnMut() -> Result<S, Error>,
) -> Result<Vec<RouteNetlinkMessage>, Error> {
    let mut dump = DumpRetries { attempts: ATTEMPTS };
    loop {
        let answer = read(ask()?).await?;
        if !dump.should_repeat(answer.flags) {
            return Ok(answer.entries);
        }
    }
}

#[derive(Default)]
struct DumpReply {
    entries: Vec<RouteNetlinkMessage>,
    flags: u16,
}

async fn read(mut messages: impl Stream<Item = RtnlMessage> + Unpin) -> Result<DumpReply, Error> {
    let mut answer = DumpReply::default();
    while let Some(message) = messages.next().await {
        answer.flags |= message.header.flags;
        match message.payload {
            NetlinkPayload::InnerMessage(entry) => answer.entries.push(entry),
            NetlinkPayload::Error(error) => return Err(Error::NetlinkError(error)),
            // A list that fails half way ends with the error's number.
            NetlinkPayload::Done(done) if done.code < 0 => {
                let mut error = ErrorMessage::default();
                error.code = std::num::NonZeroI32::new(done.code);
                return Err(Error::NetlinkError(error));
            }
            NetlinkPayload::Overrun(_) => answer.flags |= NLM_F_DUMP_INTR,
            _ => {}
        }
    }
    Ok(answer)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use rtnetlink::packet_core::DoneMessage;
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;
    use crate::error::errno;

    /// A dump of `links` links and the closing message. The message at `flagged` marks it as interrupted.
    fn answer(links: usize, flagged: Option<usize>, code: i32) -> Vec<RtnlMessage> {
        let mut done = DoneMessage::default();
        done.code = code;
        let mut messages = vec![RtnlMessage::from(RouteNetlinkMessage::NewLink(LinkMessage::default())); links];
        messages.push(RtnlMessage::new(Default::default(), NetlinkPayload::Done(done)));
        if let Some(at) = flagged {
            messages[at].header.flags = NLM_F_DUMP_INTR;
        }
        messages
    }

    async fn listed(answers: Vec<Vec<RtnlMessage>>) -> Result<usize, Error> {
        let mut answers = answers.into_iter();
        Ok(until_whole(|| Ok(stream::iter(answers.next().unwrap()))).await?.len())
    }

    #[tokio::test]
    async fn interrupted_list_is_asked_for_again_and_one_that_fails_half_way_is_an_error() {
        assert_eq!(listed(vec![answer(2, Some(1), 0), answer(1, Some(1), 0), answer(3, None, 0)]).await.unwrap(), 3);
        assert_eq!(listed(vec![answer(2, Some(0), 0); ATTEMPTS]).await.unwrap(), 2);
        assert_eq!(errno(&listed(vec![answer(2, None, -libc::EMSGSIZE)]).await.unwrap_err()), Some(libc::EMSGSIZE));
    }
}
