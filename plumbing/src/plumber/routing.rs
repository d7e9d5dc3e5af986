//! Ranges of the overlay in which the host has networks of its own.
//!
//! The pool is what containers live by, so the host hears of it and nothing changes. Where virtual addresses lie matters to the host's own
//! programs alone: they give way, or a service that somebody starts elsewhere would cut this host off. Prefixes of peers give way for the
//! host and for its containers.

use std::collections::BTreeSet;
use std::net::IpAddr;

use overlay_control::api::Problem;
use overlay_wire::Prefix;

use super::{Plumber, Reconciled};
use crate::desired;
use crate::error::problem;
use crate::host_networks::HostNetworks;
use crate::kept::KeptNetworks;

const CODE: &str = "HOST_NETWORK";
/// Overlaps with prefixes of peers that `status` lists at most: one screen of them.
const MOST_SHOWN: usize = 8;
/// Former underlay addresses that are remembered at most, newest first: two for each member of the largest cluster.
const MOST_REMEMBERED: usize = 2048;

impl Plumber {
    /// Looks which networks the host has now.
    pub(super) async fn find_host_networks(&mut self, outcome: &mut Reconciled) {
        let (tun, ours) = (&self.config.interface, Some(self.config.route_protocol));
        match HostNetworks::look(&self.kernel, tun, self.config.group, ours).await {
            Ok(found) => self.host_networks = found,
            Err(error) => outcome.problems.push(Problem::from(&error)),
        }
        self.give_way();
    }

    /// Leaves out virtual addresses that lie in a network of the host, and notes which networks no peer may take over.
    pub(super) fn give_way(&mut self) {
        let is_free = |range: &&Prefix| self.host_networks.overlap(range).is_none();
        self.learned.virtuals = self.virtuals.iter().filter(is_free).copied().collect();
        let own = self.host_networks.own().map(|(network, _)| network);
        let own = own.chain(self.learned.underlay.iter().copied().map(Prefix::host));
        self.kept = own.filter(|network| !self.is_in_pool(network)).collect();
    }

    /// Keeps former underlay addresses while a prefix covers them: a peer that is down or uses its other address may come back to them.
    pub(super) fn remember_underlay(&mut self, former: Vec<IpAddr>) {
        let led: KeptNetworks = desired::learned_destinations(&self.config, &self.learned).into_iter().collect();
        let mut known: BTreeSet<IpAddr> = self.learned.underlay.iter().copied().collect();
        let former = former.into_iter().filter(|address| led.covers(&Prefix::host(*address)) && known.insert(*address));
        self.learned.underlay.extend(former.take(MOST_REMEMBERED));
    }

    fn is_in_pool(&self, prefix: &Prefix) -> bool {
        self.config.pool.iter().any(|pool| pool.covers(prefix))
    }

    /// Says whether a peer has a prefix outside the pool, so that every change of the host's own routes matters.
    #[must_use]
    pub fn minds_host_routes(&self) -> bool {
        self.learned.remote.iter().any(|prefix| !self.is_in_pool(prefix))
    }

    /// Returns the networks that no peer may take over.
    #[must_use]
    pub fn kept(&self) -> &KeptNetworks {
        &self.kept
    }

    /// The prefixes of peers that gave way, in whole or in part.
    pub(super) fn shadowed(&self) -> Vec<Problem> {
        let shadowed = |prefix: Prefix| {
            let (first, others) = self.kept.overlapping(&prefix).split_first()?;
            let place = match self.host_networks.own().find(|(network, _)| network == first) {
                Some((_, interface)) => format!("{first} on {interface}"),
                None => format!("the underlay address {} of a peer", first.addr()),
            };
            let more = if others.is_empty() { String::new() } else { format!(" and {} more", others.len()) };
            Some(problem(
                CODE,
                format!("the prefix {prefix} of a peer overlaps {place}{more}"),
                "this host and its containers keep their own route to these addresses and do not reach them through the peer",
                format!(
                    "if both are the same network, nothing needs to be done; otherwise renumber one of them or announce a narrower \
                     prefix on the peer that `overlayctl route why {prefix}` names"
                ),
            ))
        };
        let learned = desired::learned_destinations(&self.config, &self.learned);
        learned.into_iter().filter_map(shadowed).take(MOST_SHOWN).collect()
    }

    /// What overlaps.
    pub(super) fn overlaps(&self) -> Vec<Problem> {
        let overlap = |range: &Prefix| Some((*range, self.host_networks.overlap(range)?));
        let pool = self.config.pool.iter().filter_map(overlap).map(|(range, networks)| {
            problem(
                CODE,
                format!("the pool {range} overlaps {networks}"),
                "what this host sends there goes into the overlay, and what arrives there from outside is dropped",
                "give that network of the host other addresses, or take it down; a pool can only be changed with a new cluster",
            )
        });
        let virtuals = self.virtuals.iter().filter_map(overlap).map(|(range, networks)| {
            problem(
                CODE,
                format!("services.cidr {range} overlaps {networks}"),
                "this host keeps its network: its own programs do not reach services by their addresses, containers do",
                "set services.cidr to a range that no host uses, the same on all hosts",
            )
        });
        pool.chain(virtuals).collect()
    }
}
