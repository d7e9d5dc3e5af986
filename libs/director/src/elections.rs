//! The messages between the director and the elections on a host's links, which run apart so that a busy director cannot delay them.

use std::collections::BTreeMap;
use std::net::IpAddr;

use overlay_services::edge::AnnouncerStatus;

/// The director's order for one address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ElectionOrder {
    /// How many hosts should take it before this one.
    pub turn: u8,
    /// Whether this host announces it, and should hand it over when it is idle.
    pub is_surplus: bool,
}

/// The orders for all addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ElectionOrders {
    /// The addresses that this host may announce.
    pub addresses: BTreeMap<IpAddr, ElectionOrder>,
    /// How many other members it reaches.
    pub reach: u8,
}

/// This host's role for one address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ElectionOutcome {
    /// This host takes part in its election, on the interface with this name.
    OnLink(String, AnnouncerStatus),
    /// This host has it on an interface.
    Own,
    /// This host cannot announce it, for this reason.
    Unfit(String),
}

/// This host's role for each address.
pub type ElectionOutcomes = BTreeMap<IpAddr, ElectionOutcome>;
