//! Sends one request at a time, reads its reply to the end, and repeats interrupted dumps.

use std::io;
use std::os::fd::{AsFd, BorrowedFd};

use netlink_sys::{Socket, SocketAddr};

use crate::message::{NetlinkMessage, NetlinkRequest, attribute, messages, number, text};

/// Room for a datagram of notifications. The kernel cuts off a longer one.
const DATAGRAM_BYTES: usize = 32 << 10;
/// The attribute of an error that holds its message.
const NLMSGERR_ATTR_MSG: u16 = 1;
const DUMP_ATTEMPTS: usize = 8;

/// A blocking connection to the kernel. It stays in the network namespace of the thread that opened it.
#[derive(Debug)]
pub struct NetlinkClient(Socket);

impl NetlinkClient {
    /// Connects with a protocol such as `NETLINK_ROUTE`.
    ///
    /// # Errors
    /// When the kernel lacks the protocol, or refuses.
    pub fn open(protocol: i32) -> io::Result<Self> {
        let socket = Socket::new(protocol)?;
        socket.connect(&SocketAddr::new(0, 0))?;
        Ok(Self(socket))
    }

    /// Adds the kernel's explanation to errors, where it has one. Such errors have no `raw_os_error`.
    #[must_use]
    pub fn with_explanations(self) -> Self {
        let _ = self.0.set_ext_ack(true);
        self
    }

    /// Has the kernel apply the filters in the request for a dump. Before Linux 4.20 it sends everything.
    #[must_use]
    pub fn with_filters(self) -> Self {
        let _ = self.0.set_netlink_strict_chk(true);
        self
    }

    /// Asks for the notifications of a multicast group. Such a connection cannot make requests too.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub fn subscribe(&self, group: u32) -> io::Result<()> {
        self.0.add_membership(group)
    }

    /// Returns the next datagram of notifications, if one waits.
    ///
    /// # Errors
    /// `ENOBUFS` when some were lost.
    pub fn notifications(&self) -> io::Result<Option<Vec<u8>>> {
        let mut datagram = vec![0; DATAGRAM_BYTES];
        match self.0.recv(&mut datagram, libc::MSG_DONTWAIT) {
            Ok(length) => {
                datagram.truncate(length);
                Ok(Some(datagram))
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the messages of the reply. If a dump is interrupted eight times, the last one counts and may lack entries.
    ///
    /// # Errors
    /// When the kernel refuses the request, or its reply is cut off.
    pub fn ask(&self, request: &NetlinkRequest) -> io::Result<Vec<NetlinkMessage<Vec<u8>>>> {
        collect(|each| self.visit(request, each))
    }

    /// Passes on each message as it arrives, for dumps too large to keep. It never repeats the request, and returns the
    /// union of the reply's flags.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn visit(&self, request: &NetlinkRequest, each: MessageVisitor<'_>) -> io::Result<u16> {
        self.0.send(&request.emit(), 0)?;
        read_reply(|| self.receive(), each)
    }

    /// Sends the messages of one transaction of nf_tables, and returns the first refusal.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn transact(&self, requests: &[NetlinkRequest]) -> io::Result<()> {
        self.send_batch(requests, Some(batch_mark(libc::NFNL_MSG_BATCH_END)))
    }

    /// The same without the commit, so that the kernel checks the messages and changes nothing.
    ///
    /// # Errors
    /// As [`Self::ask`].
    pub fn rehearse(&self, requests: &[NetlinkRequest]) -> io::Result<()> {
        self.send_batch(requests, None)
    }

    fn send_batch(&self, requests: &[NetlinkRequest], end: Option<NetlinkRequest>) -> io::Result<()> {
        let begin = batch_mark(libc::NFNL_MSG_BATCH_BEGIN);
        let batch: Vec<u8> = [&begin].into_iter().chain(requests).chain(&end).flat_map(NetlinkRequest::emit).collect();
        self.0.send(&batch, 0)?;
        requests.iter().try_for_each(|_| read_reply(|| self.receive(), &mut |_| ()).map(drop))
    }

    fn receive(&self) -> io::Result<Vec<u8>> {
        self.0.recv_from_full().map(|(datagram, _)| datagram)
    }
}

impl AsFd for NetlinkClient {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// The retry budget of one dump. If a list changes between two reads, the kernel may skip entries that still exist, and
/// sets `NLM_F_DUMP_INTR`.
#[derive(Debug)]
pub struct DumpRetries {
    /// The attempts left, including the current one.
    pub attempts: usize,
}

impl DumpRetries {
    /// Ends an attempt. `flags` is the union over all its messages, including the closing one.
    pub fn should_repeat(&mut self, flags: u16) -> bool {
        self.attempts = self.attempts.saturating_sub(1);
        self.attempts > 0 && i32::from(flags) & libc::NLM_F_DUMP_INTR != 0
    }
}

fn batch_mark(kind: i32) -> NetlinkRequest {
    NetlinkRequest::new(kind as u16, 0, &[0, 0, 0, libc::NFNL_SUBSYS_NFTABLES as u8]).unacknowledged()
}

type MessageVisitor<'a> = &'a mut dyn FnMut(NetlinkMessage<&[u8]>);

fn collect(mut attempt: impl FnMut(MessageVisitor<'_>) -> io::Result<u16>) -> io::Result<Vec<NetlinkMessage<Vec<u8>>>> {
    let mut dump = DumpRetries { attempts: DUMP_ATTEMPTS };
    loop {
        let mut all = Vec::new();
        let flags = attempt(&mut |NetlinkMessage { kind, flags, port, body }| {
            all.push(NetlinkMessage { kind, flags, port, body: body.to_vec() });
        })?;
        if !dump.should_repeat(flags) {
            return Ok(all);
        }
    }
}

fn read_reply(mut receive: impl FnMut() -> io::Result<Vec<u8>>, each: MessageVisitor<'_>) -> io::Result<u16> {
    let mut flags = 0;
    loop {
        let datagram = receive()?;
        for message in messages(&datagram) {
            let message = message?;
            flags |= message.flags;
            if matches!(message.kind.into(), libc::NLMSG_ERROR | libc::NLMSG_DONE) {
                let code = number(message.body).unwrap_or_default().cast_signed();
                return if code < 0 { Err(refusal(code.saturating_neg(), message.body)) } else { Ok(flags) };
            }
            each(message);
        }
    }
}

/// The error in an `nlmsgerr`, which holds its number, the refused request, and perhaps an explanation. "No such device"
/// needs none, and keeps its number for callers that expect it.
fn refusal(code: i32, body: &[u8]) -> io::Error {
    let error = io::Error::from_raw_os_error(code);
    let request_length = body.get(4..).and_then(number).unwrap_or_default() as usize;
    let attributes = body.get(4 + request_length.next_multiple_of(4)..).unwrap_or_default();
    match attribute(attributes, NLMSGERR_ATTR_MSG).filter(|_| code != libc::ENODEV) {
        Some(explanation) => io::Error::new(error.kind(), format!("{}: {error}", text(explanation))),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use libc::NLM_F_DUMP_INTR as INTERRUPTED;

    use super::*;

    fn entry(id: u8, flags: i32) -> Vec<u8> {
        NetlinkRequest::new(libc::RTM_NEWLINK, flags, &[id; 4]).emit()
    }

    fn done(code: i32, flags: i32) -> Vec<u8> {
        NetlinkRequest::new(libc::NLMSG_DONE as u16, flags, &code.to_ne_bytes()).emit()
    }

    /// The ids of the entries that a caller gets from these datagrams, all of which must be read.
    fn ask(datagrams: impl IntoIterator<Item = Vec<u8>>) -> io::Result<Vec<u8>> {
        let mut datagrams = datagrams.into_iter();
        let reply = collect(|each| read_reply(|| Ok(datagrams.next().unwrap()), each));
        assert_eq!(datagrams.next(), None);
        Ok(reply?.iter().map(|message| message.body[0]).collect())
    }

    #[test]
    fn dump_interrupted_at_an_entry_or_at_its_end_is_repeated() {
        let whole = [[entry(2, 0), entry(3, 0)].concat(), done(0, 0)];
        assert_eq!(ask(whole.clone()).unwrap(), [2, 3]);
        for first in [[entry(1, INTERRUPTED), done(0, 0)], [entry(1, 0), done(0, INTERRUPTED)]] {
            assert_eq!(ask([first, whole.clone()].concat()).unwrap(), [2, 3]);
        }
    }

    #[test]
    fn dump_that_is_always_interrupted_ends_with_the_last_attempt() {
        assert_eq!(ask((1..=8).flat_map(|id| [entry(id, 0), done(0, INTERRUPTED)])).unwrap(), [8]);
    }

    #[test]
    fn dump_that_fails_half_way_is_an_error_and_not_repeated() {
        let error = ask([entry(1, INTERRUPTED), done(-libc::EMSGSIZE, 0)]).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EMSGSIZE));
    }

    #[test]
    fn dumps_queries_and_refusals_on_one_socket_get_their_own_replies() {
        let client = NetlinkClient::open(libc::NETLINK_ROUTE).unwrap();
        let ask = |flags, index| {
            client.ask(&NetlinkRequest::new(libc::RTM_GETLINK, flags, &[0, index, 0, 0].map(i32::to_ne_bytes).concat()))
        };
        assert!(!ask(libc::NLM_F_DUMP, 0).unwrap().is_empty());
        assert_eq!(ask(0, 1).unwrap().len(), 1);
        assert_eq!(ask(0, i32::MAX).unwrap_err().raw_os_error(), Some(libc::ENODEV));
    }

    #[test]
    fn refusal_has_the_kernels_explanation_and_a_short_message_is_an_error() {
        let refused = NetlinkRequest::new(24, 0, &[0; 12]).emit();
        let start = [&(-libc::EEXIST).to_ne_bytes()[..], &refused].concat();
        let bytes =
            NetlinkRequest::new(libc::NLMSG_ERROR as u16, 0, &start).text(NLMSGERR_ATTR_MSG, "Name is taken").emit();
        let error = ask([bytes.clone()]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::AlreadyExists);
        assert!(error.to_string().starts_with("Name is taken: "), "{error}");
        for length in 1..bytes.len() {
            let error = ask([bytes[..length].to_vec()]).unwrap_err();
            assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        }
    }
}
