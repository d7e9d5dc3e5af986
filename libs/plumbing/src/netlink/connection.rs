//! Changes, queries and dumps over one asynchronous connection.
//!
//! It uses the layer below `rtnetlink::Handle`. The handle drops the rest of a dump at the first sign of an interruption, so on a
//! host whose links never stop changing it would return no list at all.

use std::io;

use futures_util::{Stream, StreamExt as _};
use overlay_netlink::DumpRetries;
use rtnetlink::Error;
use rtnetlink::packet_core::{
    ErrorMessage, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_EXCL, NLM_F_REPLACE, NLM_F_REQUEST,
    NetlinkMessage, NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::proto::{self, ConnectionHandle, NetlinkProtoError, NetlinkResponseStream};
use rtnetlink::sys::{AsyncSocket as _, SocketAddr, TokioSocket};

/// After this many interrupted dumps the last one counts. The notification of the change causes another reconcile.
const ATTEMPTS: usize = 4;

type Received = Result<NetlinkMessage<RouteNetlinkMessage>, NetlinkProtoError>;

/// A connection on which the kernel checks requests strictly, and so applies the filters of a dump.
#[derive(Debug, Clone)]
pub(super) struct RouteConnection(ConnectionHandle<RouteNetlinkMessage>);

impl RouteConnection {
    /// Connects in this thread's network namespace; must run inside a tokio runtime.
    pub(super) fn open() -> io::Result<Self> {
        let (connection, handle, _) = proto::from_socket(TokioSocket::new(libc::NETLINK_ROUTE)?);
        connection.set_netlink_strict_chk(true)?;
        tokio::spawn(connection);
        Ok(Self(handle))
    }

    /// Creates an object. It fails with `EEXIST` if there is one.
    pub(super) async fn create(&self, request: RouteNetlinkMessage) -> Result<(), Error> {
        read(self.send(request, NLM_F_ACK | NLM_F_CREATE | NLM_F_EXCL)?).await.map(drop)
    }

    /// Creates an object, or replaces the one that is there.
    pub(super) async fn replace(&self, request: RouteNetlinkMessage) -> Result<(), Error> {
        read(self.send(request, NLM_F_ACK | NLM_F_CREATE | NLM_F_REPLACE)?).await.map(drop)
    }

    /// Changes or deletes an object that exists.
    pub(super) async fn change(&self, request: RouteNetlinkMessage) -> Result<(), Error> {
        read(self.send(request, NLM_F_ACK)?).await.map(drop)
    }

    /// Returns the answers to a query for one object.
    pub(super) async fn look_up(&self, query: RouteNetlinkMessage) -> Result<Vec<RouteNetlinkMessage>, Error> {
        Ok(read(self.send(query, NLM_F_ACK)?).await?.entries)
    }

    /// Returns the entries of a list.
    pub(super) async fn dump(&self, query: RouteNetlinkMessage) -> Result<Vec<RouteNetlinkMessage>, Error> {
        until_whole(|| self.send(query.clone(), NLM_F_DUMP)).await
    }

    fn send(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
    ) -> Result<NetlinkResponseStream<RouteNetlinkMessage>, Error> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | flags;
        self.0.request(request, SocketAddr::new(0, 0)).map_err(Error::NetlinkProtoError)
    }
}

async fn until_whole<S: Stream<Item = Received> + Unpin>(
    mut ask: impl FnMut() -> Result<S, Error>,
) -> Result<Vec<RouteNetlinkMessage>, Error> {
    let mut dump = DumpRetries { attempts: ATTEMPTS };
    loop {
        let reply = read(ask()?).await?;
        if !dump.should_repeat(reply.flags) {
            return Ok(reply.entries);
        }
    }
}

#[derive(Default)]
struct KernelReply {
    entries: Vec<RouteNetlinkMessage>,
    flags: u16,
}

/// Reads a reply to its end, even an interrupted one: the kernel begins no dump on a socket before the last has been read.
async fn read(mut messages: impl Stream<Item = Received> + Unpin) -> Result<KernelReply, Error> {
    let mut reply = KernelReply::default();
    while let Some(received) = messages.next().await {
        let message = match received {
            Ok(message) => message,
            // Another program's link or route that the library cannot parse must not hide all others.
            Err(NetlinkProtoError::MalformedMessage { header, error, .. })
                if i32::from(header.message_type) >= libc::NLMSG_MIN_TYPE =>
            {
                tracing::debug!(kind = header.message_type, cause = %error, "skipped a netlink message");
                reply.flags |= header.flags;
                continue;
            }
            Err(error) => return Err(Error::NetlinkProtoError(error)),
        };

        reply.flags |= message.header.flags;
        match message.payload {
            NetlinkPayload::InnerMessage(entry) => reply.entries.push(entry),
            NetlinkPayload::Error(error) if !error.is_ack() => return Err(Error::NetlinkError(error)),
            // A list that fails half way ends with the error's number.
            NetlinkPayload::Done(done) if let Some(code @ ..0) = done.code => {
                return Err(Error::NetlinkError(ErrorMessage::new(code, Vec::new(), done.extended_ack)));
            }
            NetlinkPayload::Overrun(_) => reply.flags |= NLM_F_DUMP_INTR,
            _ => {}
        }
    }
    Ok(reply)
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use rtnetlink::packet_core::{DoneMessage, NetlinkHeader};
    use rtnetlink::packet_route::link::LinkMessage;

    use super::*;
    use crate::error::errno;

    /// A dump of `links` links and the closing message. The message at `flagged` marks it as interrupted.
    fn answer(links: usize, flagged: Option<usize>, code: i32) -> Vec<Received> {
        let mut messages = vec![NetlinkMessage::from(RouteNetlinkMessage::NewLink(LinkMessage::default())); links];
        messages.push(NetlinkMessage::new(NetlinkHeader::default(), NetlinkPayload::Done(DoneMessage::new(code))));
        if let Some(at) = flagged {
            messages[at].header.flags = NLM_F_DUMP_INTR;
        }
        messages.into_iter().map(Ok).collect()
    }

    fn malformed(kind: u16) -> NetlinkProtoError {
        let mut header = NetlinkHeader::default();
        header.message_type = kind;
        NetlinkProtoError::MalformedMessage { header, source: SocketAddr::new(0, 0), error: "too short".into() }
    }

    async fn listed(answers: Vec<Vec<Received>>) -> Result<usize, Error> {
        let mut answers = answers.into_iter();
        Ok(until_whole(|| Ok(stream::iter(answers.next().unwrap()))).await?.len())
    }

    #[tokio::test]
    async fn interrupted_list_is_asked_for_again_and_one_that_fails_half_way_is_an_error() {
        assert_eq!(listed(vec![answer(2, Some(1), 0), answer(1, Some(1), 0), answer(3, None, 0)]).await.unwrap(), 3);
        assert_eq!(listed((0..ATTEMPTS).map(|_| answer(2, Some(0), 0)).collect()).await.unwrap(), 2);
        assert_eq!(errno(&listed(vec![answer(2, None, -libc::EMSGSIZE)]).await.unwrap_err()), Some(libc::EMSGSIZE));
    }

    #[tokio::test]
    async fn malformed_entry_is_skipped_but_a_malformed_end_or_a_closed_connection_is_an_error() {
        let with = |error| {
            let mut messages = answer(2, None, 0);
            messages.insert(1, Err(error));
            listed(vec![messages])
        };
        assert_eq!(with(malformed(libc::RTM_NEWLINK)).await.unwrap(), 2);
        assert!(with(malformed(libc::NLMSG_ERROR as u16)).await.is_err());
        assert!(with(NetlinkProtoError::ConnectionClosed).await.is_err());
    }
}
