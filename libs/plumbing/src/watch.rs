//! Kernel notifications that trigger a reconcile: about links, addresses, forwarding, our routing tables and our nft tables.
//!
//! A notification only says that something may have changed; the reconcile that follows reads the state afresh, so a lost
//! or overrun notification costs time and never correctness.

mod new_links;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures_util::StreamExt;
use overlay_netlink::{attribute, messages, text};
use rtnetlink::MulticastGroup;
use rtnetlink::packet_core::NetlinkPayload;
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::route::{RouteAttribute, RouteMessage};
use rtnetlink::sys::{AsyncSocket, AsyncSocketExt, SocketAddr, TokioSocket};
use rustix::net::sockopt::{set_socket_recv_buffer_size, set_socket_recv_buffer_size_force};
use tokio::sync::{mpsc, watch};

pub(crate) use self::new_links::NewLinks;
use crate::firewall::forwarded_ports::ENGINE_CHAINS;
use crate::tables::{edge, external_ports, host_policy};
use crate::{PlumbingConfig, PlumbingError, RoutingTables, netfilter, nft, ports};

/// Multicast group of nf_tables changes (`NFNLGRP_NFTABLES`).
const NFNLGRP_NFTABLES: u32 = 7;

/// The receive buffer for nft notifications. The kernel uses it only while they are queued.
///
/// This thread reads nothing while its own `nft` runs, and a start alone causes about 900 notifications. An overrun has to count as
/// somebody else's change, which rewrites our tables and ends the fast path's overlap after a restart.
const NFT_BUFFER_BYTES: usize = 4 << 20;

/// Multicast groups of changes to the settings of interfaces: `RTNLGRP_IPV4_NETCONF` and `RTNLGRP_IPV6_NETCONF`.
const NETCONF_GROUPS: [u32; 2] = [24, 25];

/// The attribute `NETCONFA_IFINDEX`, and its value `NETCONFA_IFINDEX_ALL`.
const NETCONF_INTERFACE: u16 = 1;
const ALL_INTERFACES: i32 = -1;

/// The message about a new chain, or a chain whose policy changed: `NFNL_SUBSYS_NFTABLES`, `NFT_MSG_NEWCHAIN`.
const NEW_CHAIN: u16 = (10 << 8) | 3;

/// The messages about a rule that was added or deleted: `NFT_MSG_NEWRULE`, `NFT_MSG_DELRULE`.
const RULE_CHANGES: [u16; 2] = [(10 << 8) | 6, (10 << 8) | 8];

/// The subject of a notification.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KernelChange {
    /// Links, addresses, rules or routes.
    Routing,
    /// Routes that are not ours.
    HostRoutes,
    /// One of our nft tables, or a global setting such as forwarding.
    Nft,
    /// Rules in another nft table.
    ForeignRules,
}

/// Starts watching; must run inside a tokio runtime.
/// `firewall` is marked at every change that somebody else makes to nft, and `is_tampered` is set if it may be one of our tables.
pub(super) fn start(
    config: &PlumbingConfig,
    changes: mpsc::Sender<KernelChange>,
    firewall: watch::Sender<()>,
    is_tampered: Arc<AtomicBool>,
) -> Result<(), PlumbingError> {
    watch_routing(config, changes.clone()).map_err(PlumbingError::NetlinkSocket)?;
    watch_settings(changes.clone()).map_err(PlumbingError::NetlinkSocket)?;
    let tables = [
        config.nft_table.clone(),
        host_policy::table(config),
        ports::table::table(config),
        external_ports::table(config),
        edge::table(config),
    ];
    watch_nft(tables, changes, firewall, is_tampered).map_err(PlumbingError::NetlinkSocket)
}

fn watch_routing(config: &PlumbingConfig, changes: mpsc::Sender<KernelChange>) -> io::Result<()> {
    let (tables, mut new_links) = (config.tables, NewLinks::new(config.group));
    let groups = [
        MulticastGroup::Link,
        MulticastGroup::Ipv4Ifaddr,
        MulticastGroup::Ipv6Ifaddr,
        MulticastGroup::Ipv4Route,
        MulticastGroup::Ipv6Route,
        MulticastGroup::Ipv4Rule,
        MulticastGroup::Ipv6Rule,
    ];
    follow_kernel(&groups, move |message| {
        if new_links.is_link_creation(message) {
            return WatchControl::Continue;
        }
        let is_ours = message.is_none_or(|message| concerns(message, tables));
        let change = if is_ours { KernelChange::Routing } else { KernelChange::HostRoutes };
        // A routing daemon must not fill the channel with changes that may be ignored.
        let relevant = is_ours || changes.capacity() == changes.max_capacity();
        let is_over = relevant && changes.try_send(change).is_err() && changes.is_closed();
        if is_over { WatchControl::Stop } else { WatchControl::Continue }
    })
}

/// Another program that turns forwarding on expects it to work at once.
fn watch_settings(changes: mpsc::Sender<KernelChange>) -> io::Result<()> {
    let socket = TokioSocket::new(libc::NETLINK_ROUTE)?;
    socket.socket_ref().bind(&SocketAddr::new(0, 0))?;
    for group in NETCONF_GROUPS {
        socket.socket_ref().add_membership(group)?;
    }

    // A header of four bytes comes before the attributes.
    let is_global = |body: &[u8]| {
        body.get(4..).and_then(|rest| attribute(rest, NETCONF_INTERFACE)) == Some(&ALL_INTERFACES.to_ne_bytes()[..])
    };
    tokio::spawn(async move {
        loop {
            let has_changed = match socket.recv_from_full().await {
                Ok((bytes, _)) => messages(&bytes).flatten().any(|message| is_global(message.body)),
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => true,
                Err(_) => return,
            };
            if has_changed && changes.send(KernelChange::Nft).await.is_err() {
                return;
            }
        }
    });
    Ok(())
}

/// Whether more messages are needed.
pub(super) enum WatchControl {
    Continue,
    Stop,
}

/// Passes on every notification of these groups, and `None` when some were lost; must run inside a tokio runtime.
pub(super) fn follow_kernel(
    groups: &[MulticastGroup],
    mut notify: impl FnMut(Option<&RouteNetlinkMessage>) -> WatchControl + Send + 'static,
) -> io::Result<()> {
    let (connection, handle, mut messages) = rtnetlink::new_multicast_connection(groups)?;
    tokio::spawn(connection);
    tokio::spawn(async move {
        // The connection ends with its last handle.
        let _handle = handle;
        while let Some(received) = messages.next().await {
            let message = match received {
                Ok((message, _)) => message,
                Err(error) => {
                    tracing::warn!(%error, "notifications about links and routes ended");
                    return;
                }
            };
            let next = match &message.payload {
                NetlinkPayload::InnerMessage(inner) => notify(Some(inner)),
                NetlinkPayload::Overrun(_) => notify(None),
                _ => WatchControl::Continue,
            };
            if matches!(next, WatchControl::Stop) {
                return;
            }
        }
    });
    Ok(())
}

fn concerns(message: &RouteNetlinkMessage, tables: RoutingTables) -> bool {
    let ours = |table: u32| [tables.local, tables.overlay, tables.egress].contains(&table);
    match message {
        RouteNetlinkMessage::NewRoute(route) | RouteNetlinkMessage::DelRoute(route) => ours(route_table(route)),
        // Any other program's rule may come before ours.
        _ => true,
    }
}

/// Whether a change may affect the underlay, as all do except those to our own tables.
pub(super) fn concerns_uplinks(message: &RouteNetlinkMessage, tables: RoutingTables) -> bool {
    match message {
        RouteNetlinkMessage::NewRoute(_) | RouteNetlinkMessage::DelRoute(_) => !concerns(message, tables),
        _ => true,
    }
}

fn route_table(route: &RouteMessage) -> u32 {
    let attribute = route.attributes.iter().find_map(|a| match a {
        RouteAttribute::Table(table) => Some(*table),
        _ => None,
    });
    attribute.unwrap_or(u32::from(route.header.table))
}

fn watch_nft(
    tables: [String; 5],
    changes: mpsc::Sender<KernelChange>,
    firewall: watch::Sender<()>,
    is_tampered: Arc<AtomicBool>,
) -> io::Result<()> {
    let socket = TokioSocket::new(libc::NETLINK_NETFILTER)?;
    socket.socket_ref().bind(&SocketAddr::new(0, 0))?;
    // In a user namespace, the size is capped by `net.core.rmem_max`.
    if set_socket_recv_buffer_size_force(socket.socket_ref(), NFT_BUFFER_BYTES).is_err() {
        set_socket_recv_buffer_size(socket.socket_ref(), NFT_BUFFER_BYTES)?;
    }
    socket.socket_ref().add_membership(NFNLGRP_NFTABLES)?;
    tokio::spawn(async move {
        loop {
            let received = socket.recv_from_full().await;
            if !received.as_ref().is_ok_and(|(bytes, _)| of_others(bytes).next().is_none()) {
                firewall.send_replace(());
            }
            let may_be_ours =
                received.as_ref().ok().is_none_or(|(bytes, _)| tables.iter().any(|it| mentions_table(bytes, it)));
            is_tampered.fetch_or(may_be_ours, Ordering::Relaxed);
            let change = match received {
                Ok((bytes, _)) if may_be_ours || adds_chain(&bytes) || publishes_port(&bytes) => KernelChange::Nft,
                // A busy firewall must not fill the channel with changes that may be ignored.
                Ok((bytes, _)) if changes_rules(&bytes) && changes.capacity() == changes.max_capacity() => {
                    KernelChange::ForeignRules
                }
                Ok(_) => continue,
                Err(error) if error.raw_os_error() == Some(libc::ENOBUFS) => KernelChange::Nft,
                Err(error) => {
                    tracing::warn!(%error, "nft notifications ended; the table is still checked every 30 s");
                    return;
                }
            };
            // Wait for space: the channel may be full of routing changes, which cause no check of nft.
            if changes.send(change).await.is_err() {
                return;
            }
        }
    });
    Ok(())
}

/// Whether a datagram reports another program's change to a table. Attribute 1 is the table's name in messages about
/// tables, chains, rules, sets and elements.
fn mentions_table(bytes: &[u8], table: &str) -> bool {
    of_others(bytes).any(|(_, attributes)| attribute(attributes, 1).is_some_and(|name| text(name) == table))
}

/// Whether a datagram reports another program's new chain or policy, which may block the overlay.
fn adds_chain(bytes: &[u8]) -> bool {
    of_others(bytes).any(|(kind, _)| kind == NEW_CHAIN)
}

/// Whether a datagram reports a rule that another program added or deleted.
fn changes_rules(bytes: &[u8]) -> bool {
    of_others(bytes).any(|(kind, _)| RULE_CHANGES.contains(&kind))
}

/// Whether a datagram reports a change to an engine's list of published ports. Attribute 2 of a rule is the name of its chain.
fn publishes_port(bytes: &[u8]) -> bool {
    let is_engine_chain =
        |attributes| attribute(attributes, 2).is_some_and(|name| ENGINE_CHAINS.contains(&&*text(name)));
    of_others(bytes).any(|(kind, attributes)| RULE_CHANGES.contains(&kind) && is_engine_chain(attributes))
}

/// The type and the attributes of each message in a datagram that is not about a change of our own.
fn of_others(bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    let foreign = messages(bytes).flatten().filter(|message| !nft::is_own_pid(message.port));
    foreign.map(|message| (message.kind, netfilter::attributes(message.body)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(table: &str) -> Vec<u8> {
        netfilter::request(0, 0, 0, &[]).text(1, table).emit()
    }

    #[test]
    fn second_message_of_a_datagram_is_seen() {
        let datagram = [message("filter"), message("overlay")].concat();
        assert!(mentions_table(&datagram, "overlay"));
        assert!(!mentions_table(&datagram, "over"));
        assert!(!mentions_table(&message("filter"), "overlay"));
    }

    #[test]
    fn chain_of_another_table_is_a_cause_to_look() {
        let mut datagram = message("filter");
        datagram[4..6].copy_from_slice(&NEW_CHAIN.to_ne_bytes());
        assert!(adds_chain(&datagram) && !mentions_table(&datagram, "overlay"));
        datagram[4..6].copy_from_slice(&(NEW_CHAIN + 3).to_ne_bytes());
        assert!(!adds_chain(&datagram));
    }

    #[test]
    fn cut_datagram_ends_without_a_match() {
        let datagram = message("overlay");
        for length in 0..datagram.len() {
            assert!(!mentions_table(&datagram[..length], "overlay"), "{length}");
        }
        assert!(!mentions_table(&[0; 64], "overlay"));
    }
}
