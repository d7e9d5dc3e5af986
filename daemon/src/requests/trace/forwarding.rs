//! The verdicts that a packet meets while this host's kernel forwards it: those of the guard, and those of other firewalls.

use std::net::{IpAddr, SocketAddr};

use overlay_control::api::{TraceOutcome, TraceStep};
use overlay_formats::ruleset::{
    self, ChainVerdict, ConntrackState, PacketAddresses, PacketDestination, PacketInterface, PacketPattern,
};
use overlay_plumbing::firewall::refusals;
use overlay_plumbing::lease::Lease;
use overlay_wire::Prefix;
use overlay_wire::gossip::TracedPacket;

use super::PacketTracer;
use super::sender::SenderKind;
use crate::health::doctor::outgoing_interfaces;

impl PacketTracer {
    /// Ends a path that passes if the kernel would drop its packet. `called` is the packet as it was sent, and `translated` as it is delivered.
    /// Returns the doubt, if a rule may or may not match.
    pub(super) async fn check_forwarding(
        &self,
        called: &TracedPacket,
        translated: &TracedPacket,
        leases: &[Lease],
        steps: &mut Vec<TraceStep>,
    ) -> Option<String> {
        let config = self.settings.config.load_full();
        if config.node.is_kubernetes_node || steps.last()?.outcome != TraceOutcome::Pass || self.is_own(translated.dst)
        {
            return None;
        }

        let tun = &config.overlay.interface;
        let outside = |address: IpAddr| match self.sender(address) {
            SenderKind::Outside | SenderKind::AnnouncedNetwork => {
                outgoing_interfaces(&[address], config.plumbing.mark_socket).pop_first()
            }
            _ => None,
        };
        let in_link = outside(called.src);
        let out_link =
            outside(translated.dst).filter(|_| in_link.is_none() && self.sender(translated.src) != SenderKind::Host);
        let out_link = out_link.filter(|_| {
            self.egress_gateway(translated).is_none() && self.target_owner(translated) == self.owner(translated.dst)
        });
        if let Some(bridge) = &out_link
            && self.is_closed_bridge(bridge, translated.dst).await
        {
            let text = format!(
                "{} is on {bridge}, another engine's bridge, which the overlay reaches only at published ports",
                translated.dst
            );
            let permit = Some(format!("a published port, or `plumbing.trusted_interfaces = [\"{bridge}\"]`"));
            replace_delivery(steps, TraceStep { permit, ..self.own_step("guard", TraceOutcome::Denied, text) });
            return None;
        }

        let tracking = if called.dst == translated.dst { ConntrackState::New } else { ConntrackState::Translated };
        let mut legs = Vec::new();
        legs.extend(
            in_link.as_deref().filter(|_| outside(translated.dst).is_none()).map(|link| (link, tun.as_str(), tracking)),
        );
        legs.extend(out_link.as_deref().map(|link| (tun.as_str(), link, tracking)));
        // The shortcut skips the forward chains.
        if self.plumbing.read(|plumber| plumber.shortcut_obstacle().is_some()).await.unwrap_or(true) {
            let link_of =
                |address| leases.iter().find(|lease| lease.addresses.contains(&address)).map(Lease::interface_on_host);
            legs.extend(link_of(translated.src).map(|link| (link, tun.as_str(), ConntrackState::Untracked)));
            let is_from_host = self.is_own(translated.src);
            legs.extend(
                link_of(translated.dst)
                    .filter(|_| !is_from_host)
                    .map(|link| (tun.as_str(), link, ConntrackState::Untracked)),
            );
        }

        let blocked = self.firewalls.latest.load_full();
        let tables = ruleset::tables(&blocked.listing);
        let destination =
            if translated.dst.is_ipv4() { PacketDestination::ForwardedV4 } else { PacketDestination::ForwardedV6 };
        let mut doubt = None;
        for (input, output, tracking) in legs {
            let ports = translated.dst_port..=translated.dst_port;
            let packet = PacketPattern {
                input: PacketInterface::Named(input),
                output: PacketInterface::Named(output),
                sources: &[],
                destination,
                ports,
                tracking,
            };
            let ends = PacketAddresses {
                protocol: translated.protocol,
                source: Prefix::host(if input == tun || tracking == ConntrackState::Untracked {
                    translated.src
                } else {
                    called.src
                }),
                destination: Prefix::host(translated.dst),
                called: (tracking != ConntrackState::Untracked).then_some(SocketAddr::new(called.dst, called.dst_port)),
            };
            match refusals::judge(&tables, &config.plumbing.nft_table, &packet, &ends) {
                ChainVerdict::Passes => {}
                ChainVerdict::Unsure(cited) => doubt = Some(format!("cannot tell whether {cited} drops it")),
                ChainVerdict::Dropped(cited) => {
                    let permit = Some("a change to that firewall".to_owned());
                    let step = self.own_step("firewall", TraceOutcome::Dropped, format!("{cited} drops it"));
                    replace_delivery(steps, TraceStep { permit, ..step });
                    return None;
                }
            }
        }
        doubt
    }

    async fn is_closed_bridge(&self, interface: &str, address: IpAddr) -> bool {
        let interface = interface.to_owned();
        let is_closed = self.plumbing.read(move |plumber| {
            let border = &plumber.config().border;
            let names =
                |name: &String| name.strip_suffix('*').map_or(*name == interface, |start| interface.starts_with(start));
            let is_trusted = border.trusted_interfaces.iter().any(names)
                || border.trusted_sources.iter().any(|range| range.contains(address));
            plumber.is_engine_bridge(&interface) && !is_trusted
        });
        self.sender(address) == SenderKind::Outside && is_closed.await.unwrap_or_default()
    }
}

fn replace_delivery(steps: &mut Vec<TraceStep>, stop: TraceStep) {
    steps.pop_if(|step| step.step == "delivery");
    steps.push(stop);
}
