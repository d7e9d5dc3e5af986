//! Opens ufw and firewalld with their own commands, so that the rules last. Docker's chain is opened by its plugin.
//!
//! The daemon's advice names the same rules, but only for a member, and it cannot see which of them are saved.

mod firewalld;
mod ufw;

use std::fmt;

use overlay_control::api::ApiError;
use overlay_formats::ruleset;

use self::firewalld::Firewalld;
use self::ufw::Ufw;
use super::programs;
use crate::units;

/// The traffic that has to pass.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Needs {
    pub(super) interface: String,
    pub(super) listen_port: u16,
    /// The ports of this host's proxy.
    pub(super) web_ports: Vec<u16>,
    /// The host's overlay addresses, where containers ask for names.
    pub(super) addresses: Vec<String>,
}

/// An active firewall with its present rules.
#[derive(Debug)]
pub(super) enum Firewall {
    Ufw(Ufw),
    Firewalld(Firewalld),
    /// A chain that drops by default. Only its author knows where its rules are saved.
    Other(String),
}

/// The commands that a firewall still needs, and notes about anything that is left to the administrator.
#[derive(Debug, Default)]
pub(super) struct Opening {
    pub(super) commands: Vec<String>,
    pub(super) notes: Vec<String>,
}

#[derive(Debug, Clone, Copy)]
struct Port {
    number: u16,
    protocol: &'static str,
}

impl fmt::Display for Port {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}/{}", self.number, self.protocol)
    }
}

impl Needs {
    fn ports(&self) -> Vec<Port> {
        let mut ports = vec![Port { number: self.listen_port, protocol: "udp" }];
        ports.extend(self.web_ports.iter().map(|&number| Port { number, protocol: "tcp" }));
        ports
    }
}

impl Opening {
    /// A general rule would widen the administrator's own.
    fn leave_alone(&mut self, port: Port, rule: &str) {
        self.notes.push(format!("the port {port} is left to your firewall rule `{rule}`"));
    }
}

pub(super) fn survey() -> Result<Vec<Firewall>, ApiError> {
    let mut found = Vec::from_iter(Ufw::survey()?.map(Firewall::Ufw));
    found.extend(Firewalld::survey()?.map(Firewall::Firewalld));

    if found.is_empty() {
        found.extend(closed_input_chain(&programs::run("nft --terse list ruleset")?).map(Firewall::Other));
    }
    Ok(found)
}

pub(super) fn opening(firewalls: &[Firewall], needs: &Needs) -> Opening {
    let mut opening = Opening::default();
    for firewall in firewalls {
        match firewall {
            Firewall::Ufw(ufw) => ufw.open(needs, &mut opening),
            Firewall::Firewalld(firewalld) => firewalld.open(needs, &mut opening),
            Firewall::Other(chain) => opening.notes.push(format!(
                "the firewall chain {chain} drops by default and is left alone; it must admit {}",
                units::list(&needs.ports())
            )),
        }
    }
    opening
}

fn closed_input_chain(listing: &str) -> Option<String> {
    let tables = ruleset::tables(listing);
    tables.iter().filter(|table| !table.name.starts_with("overlay")).find_map(|table| {
        let (name, _) = table.chains_at("input").find(|(_, chain)| chain.drops_by_default())?;
        Some(format!("{} {} {name}", table.family, table.name))
    })
}

#[cfg(test)]
fn sample_needs() -> Needs {
    let addresses = vec!["10.52.0.1".to_owned()];
    Needs { interface: "overlay0".to_owned(), listen_port: 51821, web_ports: vec![80, 443], addresses }
}
