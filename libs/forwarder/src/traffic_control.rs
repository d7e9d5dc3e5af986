//! Programs at the ingress or egress of a device, as filters of its `clsact` queue (tc-bpf(8)).

use std::io;
use std::os::fd::{AsRawFd, BorrowedFd};

use overlay_netlink::{attribute, number};
use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::tc::{
    TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcMessage, TcOption,
};

use crate::netlink;

/// `ETH_P_ALL`.
const ALL_PROTOCOLS: u16 = 3;
const QUEUE: &str = "clsact";
/// The length of `struct tcmsg`, and the attributes `TCA_KIND`, `TCA_OPTIONS` and `TCA_BPF_NAME`.
const HEADER: usize = 20;
const KIND: u16 = 1;
const OPTIONS: u16 = 2;
const NAME: u16 = 7;

/// Where a device runs a program.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum TcHook {
    Ingress,
    Egress,
}

/// The attachment point of one filter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) struct TcFilter {
    pub(crate) device: u32,
    pub(crate) hook: TcHook,
    /// Lower numbers run first.
    pub(crate) priority: u16,
    /// Tells filters of one priority apart.
    pub(crate) handle: u32,
}

impl TcFilter {
    /// Puts a program there, in place of the one that was there. The device gets its queue if it has none.
    ///
    /// # Errors
    /// When the kernel lacks `clsact` or `cls_bpf`, or refuses.
    pub(crate) fn attach(self, program: BorrowedFd<'_>, name: &str) -> io::Result<()> {
        let queue = RouteNetlinkMessage::NewQdisc(queue(self.device));
        match netlink::ask(queue, NLM_F_CREATE | NLM_F_EXCL) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(error),
            // The older queue `ingress` has the same place, and would run an egress filter on ingress.
            Err(error) if self.hook == TcHook::Egress && !devices_with_queue()?.contains(&(self.device, true)) => {
                return Err(error);
            }
            _ => {}
        }
        let options = [
            TcFilterBpfOption::ProgFd(program.as_raw_fd() as u32),
            TcFilterBpfOption::ProgName(name.to_owned()),
            TcFilterBpfOption::Flags(TcBpfFlags::DirectAction),
        ];
        let mut filter = self.message();
        filter.attributes.push(TcAttribute::Options(options.into_iter().map(TcOption::Bpf).collect()));
        netlink::ask(RouteNetlinkMessage::NewFilter(filter), NLM_F_CREATE | NLM_F_REPLACE).map(drop)
    }

    /// Removes the filter, and the device's `clsact` queue if no other is left in it.
    ///
    /// # Errors
    /// When the kernel refuses.
    pub(crate) fn detach(self) -> io::Result<()> {
        netlink::ask(RouteNetlinkMessage::DelFilter(self.message()), 0)?;
        let is_empty =
            filters(self.device, TcHook::Ingress)?.is_empty() && filters(self.device, TcHook::Egress)?.is_empty();
        if is_empty && devices_with_queue()?.contains(&(self.device, true)) {
            netlink::ask(RouteNetlinkMessage::DelQdisc(queue(self.device)), 0)?;
        }
        Ok(())
    }

    fn message(self) -> TcMessage {
        let mut filter = at_hook(self.device, self.hook);
        filter.header.handle = TcHandle::from(self.handle);
        filter.header.info = u32::from(self.priority) << 16 | u32::from(ALL_PROTOCOLS.to_be());
        filter.attributes = vec![TcAttribute::Kind(TcFilterBpf::KIND.to_owned())];
        filter
    }
}

/// Everybody's filters at a hook, each with the name of its program if it has one.
///
/// # Errors
/// When the kernel refuses.
pub(crate) fn filters(device: u32, hook: TcHook) -> io::Result<Vec<(TcFilter, Option<String>)>> {
    let answers = netlink::dump(RouteNetlinkMessage::GetFilter(at_hook(device, hook)))?;
    let read = |answer: &Vec<u8>| {
        let filter = TcFilter { device, hook, priority: (word(answer, 16)? >> 16) as u16, handle: word(answer, 8)? };
        let attributes = answer.get(HEADER..)?;
        let is_program = text(attributes, KIND).is_some_and(|kind| kind == TcFilterBpf::KIND);
        let name = attribute(attributes, OPTIONS).filter(|_| is_program).and_then(|options| text(options, NAME));
        Some((filter, name))
    };
    Ok(answers.iter().filter_map(read).collect())
}

/// The devices that can have ingress filters, and whether each can have egress filters too.
///
/// # Errors
/// When the kernel refuses.
pub(crate) fn devices_with_queue() -> io::Result<Vec<(u32, bool)>> {
    let answers = netlink::dump(RouteNetlinkMessage::GetQdisc(TcMessage::default()))?;
    let read = |answer: &Vec<u8>| {
        (word(answer, 12)? == u32::from(TcHandle::CLSACT)).then_some(())?;
        Some((word(answer, 4)?, text(answer.get(HEADER..)?, KIND)? == QUEUE))
    };
    Ok(answers.iter().filter_map(read).collect())
}

fn queue(device: u32) -> TcMessage {
    let mut queue = TcMessage::with_index(device as i32);
    queue.header.parent = TcHandle::CLSACT;
    queue.header.handle = TcHandle::new(TcHandle::CLSACT.major, 0);
    queue.attributes = vec![TcAttribute::Kind(QUEUE.to_owned())];
    queue
}

fn at_hook(device: u32, hook: TcHook) -> TcMessage {
    let mut message = TcMessage::with_index(device as i32);
    let minor = if hook == TcHook::Ingress { TcHandle::MIN_INGRESS } else { TcHandle::MIN_EGRESS };
    message.header.parent = TcHandle::new(TcHandle::CLSACT.major, minor);
    message
}

// Answers are read by hand: the library refuses a whole message for one attribute of somebody else's filter that it does not know.

fn word(bytes: &[u8], at: usize) -> Option<u32> {
    number(bytes.get(at..)?)
}

fn text(attributes: &[u8], kind: u16) -> Option<String> {
    attribute(attributes, kind).map(overlay_netlink::text)
}
