//! Whole clusters of state machines under virtual time.

mod attack;
mod certified;
mod check;
mod cluster;
mod definitions;
mod documents;
mod ephemeral;
mod forgery;
mod identities;
mod issuers;
mod junk;
mod key_proofs;
mod large;
mod networks;
mod own_addresses;
mod paths;
mod pods;
mod policy;
mod presence;
mod probing;
mod relays;
mod replacement;
mod services;
mod shares;
mod sim;
mod vectors;
