//! Keeps the programs attached: one at the TUN's egress, and one at the ingress of each underlay device that a flow uses.
//!
//! Filters outlive the process. Their name says which TUN they belong to, and with which configuration the daemon ran.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::link::{LinkAttribute, LinkHeader, LinkLayerType, LinkMessage};

use super::programs::FastPathPrograms;
use crate::netlink;
use crate::traffic_control::{self, TcFilter, TcHook};

/// How the names of our filters begin.
const PREFIX: &str = "overlay-fast";
/// Our filters run last, so that those of others see every packet. `tc` numbers later ones downwards.
const PRIORITY: u16 = 65_000;

/// The filters of this daemon.
#[derive(Debug)]
pub(super) struct ProgramHooks {
    programs: Arc<FastPathPrograms>,
    interface: String,
    /// The result of the last attempt to attach the TUN's filter.
    tun: Result<(), String>,
    /// The same for each underlay device.
    devices: BTreeMap<u32, Result<(), String>>,
}

impl ProgramHooks {
    pub(super) fn new(programs: Arc<FastPathPrograms>, interface: &str) -> Self {
        Self { programs, interface: interface.to_owned(), tun: Ok(()), devices: BTreeMap::new() }
    }

    pub(super) fn programs(&self) -> Arc<FastPathPrograms> {
        Arc::clone(&self.programs)
    }

    /// Whether the TUN has the program of a daemon with this very fingerprint.
    pub(super) fn has_same_fingerprint(&self) -> bool {
        link_named(&self.interface).is_ok_and(|tun| self.has_name(self.filter(tun.index, TcHook::Egress)))
    }

    /// Replaces the last run's programs with ours. The queues stay, because recreating one interrupts its device.
    pub(super) fn replace_predecessor(&self) -> io::Result<()> {
        let found = find_filters(|tun| tun == self.interface)?;
        let outcomes: Vec<io::Result<()>> = found.into_iter().map(|filter| self.attach(filter)).collect();
        outcomes.into_iter().collect()
    }

    /// Attaches the TUN's program, and puts back whatever somebody has removed.
    pub(super) fn repair(&mut self) {
        let attached = link_named(&self.interface).and_then(|tun| {
            self.programs.settings().tun.store(tun.index, Relaxed);
            self.ensure(self.filter(tun.index, TcHook::Egress))
        });
        self.tun = attached.map_err(|error| format!("no program can be attached to {}: {error}", self.interface));
        // A device that has failed or is gone is tried again when a flow needs it.
        let devices = std::mem::take(&mut self.devices).into_iter().filter(|(_, attached)| attached.is_ok());
        self.devices =
            devices.filter(|(device, _)| self.ensure(self.filter(*device, TcHook::Ingress)).is_ok()).collect();
    }

    /// Whether flows can use this underlay device, or the TUN alone.
    pub(super) fn ensure_attached(&mut self, device: Option<u32>) -> bool {
        let Some(device) = device.filter(|_| self.tun.is_ok()) else { return self.tun.is_ok() };
        if !self.devices.contains_key(&device) {
            self.devices.insert(device, self.attach_to_underlay(device));
        }
        self.devices.get(&device).is_some_and(Result::is_ok)
    }

    /// Why no flow can be carried.
    pub(super) fn failure(&self) -> Option<&String> {
        self.tun.as_ref().err()
    }

    /// Why flows to some peers cannot be carried.
    pub(super) fn underlay_failure(&self) -> Option<&String> {
        self.devices.values().find_map(|attached| attached.as_ref().err())
    }

    fn attach_to_underlay(&self, device: u32) -> Result<(), String> {
        let mut request = LinkMessage::default();
        request.header.index = device;
        let (header, name) = link(request).map_err(|error| format!("underlay device {device} is unknown: {error}"))?;
        if header.link_layer_type != LinkLayerType::Ether {
            return Err(format!("{name} is not an Ethernet device, so the daemon carries the flows that use it"));
        }
        let attached = self.ensure(self.filter(device, TcHook::Ingress));
        attached.map_err(|error| format!("no program can be attached to {name}: {error}"))
    }

    fn ensure(&self, filter: TcFilter) -> io::Result<()> {
        if self.has_name(filter) { Ok(()) } else { self.attach(filter) }
    }

    fn attach(&self, filter: TcFilter) -> io::Result<()> {
        let program = if filter.hook == TcHook::Egress { &self.programs.outbound } else { &self.programs.inbound };
        filter.attach(program.as_fd(), &self.name())
    }

    fn has_name(&self, filter: TcFilter) -> bool {
        traffic_control::filters(filter.device, filter.hook).is_ok_and(|all| all.contains(&(filter, Some(self.name()))))
    }

    fn name(&self) -> String {
        format!("{PREFIX}:{}:{:016x}", self.interface, self.programs.fingerprint.load(Relaxed))
    }

    /// Daemons with different TUNs may share an underlay device, so the handle is made from the TUN's name.
    fn filter(&self, device: u32, hook: TcHook) -> TcFilter {
        let handle = self.interface.bytes().fold(1u32, |sum, byte| sum.wrapping_mul(31).wrapping_add(byte.into()));
        TcFilter { device, hook, priority: PRIORITY, handle: handle | 1 << 31 }
    }
}

/// Removes the programs that belong to the TUN of this name, and those whose TUN is gone. Returns whether there were any.
///
/// # Errors
/// When the kernel refuses.
pub fn remove_programs(interface: Option<&str>) -> io::Result<bool> {
    let found = find_filters(|tun| interface == Some(tun) || !crate::device::exists(tun))?;
    let outcomes: Vec<io::Result<()>> = found.iter().map(|filter| filter.detach()).collect();
    // A device may vanish meanwhile, as the TUN does when its host leaves.
    let is_gone =
        |outcome: &io::Result<()>| matches!(outcome, Err(error) if error.raw_os_error() == Some(libc::ENODEV));
    outcomes.into_iter().filter(|outcome| !is_gone(outcome)).collect::<io::Result<()>>()?;
    Ok(!found.is_empty())
}

/// The fast path's filters whose TUN matches `is_chosen`.
fn find_filters(is_chosen: impl Fn(&str) -> bool) -> io::Result<Vec<TcFilter>> {
    let is_match = |name: &str| {
        let tun = name.strip_prefix(PREFIX).and_then(|rest| rest.strip_prefix(':')?.rsplit_once(':'));
        tun.is_some_and(|(tun, _)| is_chosen(tun))
    };
    let mut found = Vec::new();
    for (device, has_egress) in traffic_control::devices_with_queue()? {
        for hook in [TcHook::Ingress, TcHook::Egress].into_iter().filter(|hook| has_egress || *hook == TcHook::Ingress)
        {
            let all = traffic_control::filters(device, hook)?.into_iter();
            found.extend(all.filter(|(_, name)| name.as_deref().is_some_and(is_match)).map(|(filter, _)| filter));
        }
    }
    Ok(found)
}

fn link_named(name: &str) -> io::Result<LinkHeader> {
    let mut request = LinkMessage::default();
    request.attributes.push(LinkAttribute::IfName(name.to_owned()));
    link(request).map(|(header, _)| header)
}

fn link(request: LinkMessage) -> io::Result<(LinkHeader, String)> {
    let Some(RouteNetlinkMessage::NewLink(link)) = netlink::ask(RouteNetlinkMessage::GetLink(request), 0)? else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let name = link.attributes.into_iter().find_map(|attribute| match attribute {
        LinkAttribute::IfName(name) => Some(name),
        _ => None,
    });
    Ok((link.header, name.unwrap_or_default()))
}
