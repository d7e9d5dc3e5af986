//! Public addresses and egress addresses on real daemons, with clients and servers on the hosts' Ethernet segment.

mod candidates;
mod egress;
mod failover;
mod networks;
mod public;
mod sharing;
mod site;
mod stalls;
mod witness;
