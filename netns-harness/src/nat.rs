//! The routers that may stand between a host and the switch.
//!
//! The host has 172.31.N.2, and its outermost router has the underlay address that the host would otherwise have. Most kinds drop
//! unsolicited packets before they create any state, so that two hosts can open a path by sending to each other.

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};
use std::net::Ipv4Addr;
use std::str::FromStr;

use crate::command::{ip_batch, nft};
use crate::netns;

/// The port of the HTTP proxy on a router of [`Nat::OnlyProxy`].
pub(crate) const PROXY_PORT: u16 = 3128;

/// The kind of a router.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Nat {
    /// Masquerades with the host's own port if it is free, the same for every destination.
    KeepsPort,
    /// Masquerades with a random port, different for each destination.
    Symmetric,
    /// Translates one public address to the host in both directions, as clouds do.
    Cloud,
    /// Two of [`Self::KeepsPort`] in a row: a home's and its carrier's.
    Carrier,
    /// Like [`Self::KeepsPort`], but it tracks the unsolicited packets to itself.
    Unfiltered,
    /// Lets only TCP to port 443 out.
    OnlyHttps,
    /// Forwards nothing, and runs an HTTP proxy.
    OnlyProxy,
}

const NAMES: [(&str, Nat); 7] = [
    ("home", Nat::KeepsPort),
    ("symmetric", Nat::Symmetric),
    ("cloud", Nat::Cloud),
    ("carrier", Nat::Carrier),
    ("unfiltered", Nat::Unfiltered),
    ("https", Nat::OnlyHttps),
    ("proxy", Nat::OnlyProxy),
];

impl FromStr for Nat {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match NAMES.iter().find(|(name, _)| *name == text) {
            Some((_, kind)) => Ok(*kind),
            None => bail!("the routers are {}", NAMES.map(|(name, _)| name).join(", ")),
        }
    }
}

/// A host's place behind its routers.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Place {
    pub(crate) kind: Nat,
    /// The host's number, and that of the host whose outermost router it has.
    pub(crate) number: u8,
    pub(crate) site: u8,
}

impl Place {
    /// The host's own address. A carrier's customers each have a network of their own.
    pub(crate) fn inside(self) -> Ipv4Addr {
        if self.kind == Nat::Carrier { Ipv4Addr::new(172, 31, self.number, 2) } else { self.at_site([172, 31]) }
    }

    /// The address of the host's next router.
    pub(crate) fn gateway(self) -> Ipv4Addr {
        gateway_of(self.inside())
    }

    fn at_site(self, [a, b]: [u8; 2]) -> Ipv4Addr {
        Ipv4Addr::new(a, b, self.site, if self.site == self.number { 2 } else { self.number + 2 })
    }
}

fn gateway_of(address: Ipv4Addr) -> Ipv4Addr {
    Ipv4Addr::from_bits(address.to_bits() & !0xff | 1)
}

/// Joins a host to its outermost router, whose port to the switch is `wan` and has the address `public` already.
pub(crate) fn build(router: &str, namespace: &str, place: Place, (public, mtu): (Ipv4Addr, u32)) -> Result<()> {
    let (inside, port) = (place.inside(), format!("lan{}", place.number));
    if place.kind == Nat::Carrier {
        let home = format!("{namespace}-home");
        netns::create(&home)?;
        link((router, &port), (&home, "wan"), place.at_site([100, 64]), mtu)?;
        link((&home, &port), (namespace, "eth0"), inside, mtu)?;
        nft(&home, &rules(Nat::KeepsPort))?;
    } else {
        link((router, &port), (namespace, "eth0"), inside, mtu)?;
    }
    if place.site == place.number {
        nft(router, &rules(place.kind))?;
    }
    if place.kind == Nat::Cloud {
        let both_ways = format!(
            "add rule ip lab_nat in iifname wan ip daddr {public} dnat to {inside}
             add rule ip lab_nat out oifname wan ip saddr {inside} snat to {public}"
        );
        nft(router, &both_ways)?;
    }
    Ok(())
}

/// Links a namespace to a router. The router answers ARP for its other links, so they look like one LAN.
fn link((router, port): (&str, &str), (inner, device): (&str, &str), address: Ipv4Addr, mtu: u32) -> Result<()> {
    let gateway = gateway_of(address);
    ip_batch(
        router,
        &[
            format!("link add {port} mtu {mtu} type veth peer name {device} mtu {mtu} netns {inner}"),
            format!("addr add {gateway}/32 dev {port}"),
            format!("link set {port} up"),
            format!("route add {address}/32 dev {port}"),
        ],
    )?;
    netns::within(router, || {
        netns::sysctl("net/ipv4/ip_forward", "1")?;
        netns::sysctl(&format!("net/ipv4/conf/{port}/proxy_arp"), "1")?;
        netns::sysctl(&format!("net/ipv4/neigh/{port}/proxy_delay"), "0")
    })?;
    ip_batch(
        inner,
        &[
            format!("addr add {address}/24 dev {device}"),
            format!("link set {device} up"),
            format!("route add default via {gateway}"),
        ],
    )
}

fn rules(kind: Nat) -> String {
    const WALL: &str = "iifname wan ct state new drop";
    let (out, input, forward) = match kind {
        Nat::KeepsPort | Nat::Carrier => ("oifname wan masquerade", WALL, ""),
        Nat::Symmetric => ("oifname wan masquerade random,fully-random", WALL, ""),
        Nat::Cloud => ("", "", ""),
        Nat::Unfiltered => ("oifname wan masquerade", "", ""),
        Nat::OnlyHttps => ("oifname wan masquerade", WALL, "tcp dport 443 accept; oifname wan drop"),
        Nat::OnlyProxy => ("", WALL, "oifname wan drop"),
    };
    format!(
        "table ip lab_nat {{
           chain in {{ type nat hook prerouting priority dstnat; }}
           chain out {{ type nat hook postrouting priority srcnat; {out}
           }}
         }}
         table inet lab_wall {{
           chain input {{ type filter hook input priority 0; {input}
           }}
           chain forward {{ type filter hook forward priority 0; ct status dnat accept; {WALL}; {forward}
           }}
         }}\n"
    )
}

/// Forwards a UDP port of a router to the host behind it, like port forwarding on a home router.
pub(crate) fn forward(router: &str, host: Ipv4Addr, port: u16) -> Result<()> {
    nft(router, &format!("add rule ip lab_nat in iifname wan udp dport {port} dnat to {host}\n"))
}

/// The configuration of tinyproxy on a router.
pub(crate) fn proxy_config(place: Place) -> String {
    format!("Listen {}\nPort {PROXY_PORT}\nConnectPort 443\nTimeout 600\nLogLevel Critical\n", place.gateway())
}
