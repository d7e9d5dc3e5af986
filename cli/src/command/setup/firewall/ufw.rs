//! The rules for ufw, which saves each as it is added.

use overlay_control::api::ApiError;

use super::{Needs, Opening, Port};
use crate::command::setup::programs;

#[derive(Debug)]
pub(crate) struct Ufw {
    /// The saved rules, each as the arguments that add it.
    rules: Vec<String>,
}

impl Ufw {
    pub(super) fn survey() -> Result<Option<Self>, ApiError> {
        if !programs::is_installed("ufw") || !programs::run("ufw status")?.contains("Status: active") {
            return Ok(None);
        }
        Ok(Some(Self::parse(&programs::run("ufw show added")?)))
    }

    fn parse(listing: &str) -> Self {
        let rules = listing.lines().filter_map(|line| line.strip_prefix("ufw ")?.split(" comment ").next());
        Self { rules: rules.map(str::to_owned).collect() }
    }

    pub(super) fn open(&self, needs: &Needs, opening: &mut Opening) {
        let mut wanted = Vec::new();
        for port in needs.ports() {
            let general = format!("allow {port}");
            match self.rules.iter().find(|rule| is_about(rule, port)) {
                Some(rule) if !self.rules.contains(&general) => opening.leave_alone(port, rule),
                _ => wanted.push(general),
            }
        }
        wanted.extend(["in", "out"].map(|side| format!("route allow {side} on {}", needs.interface)));
        wanted.extend(needs.addresses.iter().map(|address| format!("allow to {address}")));

        wanted.retain(|rule| !self.rules.contains(rule));
        opening.commands.extend(wanted.iter().map(|rule| format!("ufw {rule} comment overlayd")));
    }
}

/// Whether a rule for incoming packets names the port.
fn is_about(rule: &str, port: Port) -> bool {
    let other_protocol = if port.protocol == "tcp" { "udp" } else { "tcp" };
    let is_unrelated = rule.split([' ', '/']).any(|word| ["route", "out", other_protocol].contains(&word));

    let mut numbers = rule.split([' ', ',']).filter_map(|word| word.split('/').next()?.parse::<u16>().ok());
    !is_unrelated && numbers.any(|number| number == port.number)
}

#[cfg(test)]
mod tests {
    use super::super::sample_needs;
    use super::*;

    fn opening(listing: &str) -> Opening {
        let mut opening = Opening::default();
        Ufw::parse(listing).open(&sample_needs(), &mut opening);
        opening
    }

    #[test]
    fn run_that_was_cut_after_any_command_gets_the_rest() {
        let all = opening("Added user rules (see 'ufw status' for running firewall):\n(None)").commands;
        assert_eq!(all.len(), 6);
        for done in 0..=all.len() {
            let rest = opening(&all[..done].join("\n"));
            assert_eq!(rest.commands, all[done..]);
            assert!(rest.notes.is_empty());
        }
    }

    #[test]
    fn rule_of_the_administrator_for_a_port_is_not_widened() {
        for (rule, is_opened) in [
            ("deny 80/tcp", false),
            ("allow from 192.0.2.0/24 to any port 22,80 proto tcp", false),
            ("allow 80/udp", true),
            ("allow out 80/tcp", true),
            ("allow from 2001:db8::/80", true),
            ("allow 8080/tcp comment 'not 80 here'", true),
        ] {
            let Opening { commands, notes } = opening(&format!("ufw {rule}"));
            assert_eq!(commands.iter().any(|line| line.contains(" 80/tcp")), is_opened, "{rule}");
            assert_eq!(notes.is_empty(), is_opened, "{rule}");
        }
    }
}
