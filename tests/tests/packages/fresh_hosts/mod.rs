//! Booted Debian 13 hosts that have only Docker and OpenSSH, and get overlayd from its packages as a user's hosts do.

mod dns_challenge;
mod failures;
mod hosts;
mod kinds;
mod lived_in;
mod logins;
mod many_projects;
mod one_break;
mod plain_hosts;
mod plugins;
mod private_sites;
mod promoted;
mod proxy_unit;
mod reader;
mod readme;
mod releases;
mod repeats;
mod terminal;
mod updates;

pub(crate) use reader::Reader;
