//! The rules for ufw, which saves each as it is added.

use overlay_control::api::ApiError;

use super::{FirewallNeeds, FirewallPlan, FirewallPort, RuleEffect};
use crate::command::setup::programs;

#[derive(Debug)]
pub(crate) struct Ufw {
    /// The saved rules, each as the arguments that add it.
    rules: Vec<String>,
    /// Those that `setup` has added.
    own_rules: Vec<String>,
    /// The verbose status, which has the ports of application profiles, even of those that were removed.
    status: String,
}

impl Ufw {
    pub(super) fn survey() -> Result<Option<Self>, ApiError> {
        if !programs::is_installed("ufw") {
            return Ok(None);
        }
        let status = programs::run("ufw status verbose")?;
        if !status.contains("Status: active") {
            return Ok(None);
        }
        Ok(Some(Self::parse(&programs::run("ufw show added")?, status)))
    }

    fn parse(listing: &str, status: String) -> Self {
        let rules = listing.lines().filter_map(|line| line.strip_prefix("ufw ")?.split(" comment ").next());
        let own_rules =
            listing.lines().filter_map(|line| line.strip_prefix("ufw ")?.strip_suffix(" comment 'overlayd'"));
        Self { rules: rules.map(str::to_owned).collect(), own_rules: own_rules.map(str::to_owned).collect(), status }
    }

    pub(super) fn open(&self, needs: &FirewallNeeds, plan: &mut FirewallPlan) {
        let mut needed = Vec::new();
        for port in needs.ports() {
            let rules: Vec<_> =
                self.rules.iter().filter_map(|rule| Some((rule.as_str(), self.effect(rule, port)?))).collect();
            if !plan.leave_to(port, &rules) {
                needed.push(format!("allow {port}"));
            }
        }
        let into_overlay = format!("allow out on {}", needs.interface);
        needed.push(format!("route allow in on {}", needs.interface));
        needed.extend(needs.prefixes.iter().map(|prefix| format!("route {into_overlay} from {prefix}")));
        needed.extend(needs.addresses.iter().map(|address| format!("allow to {address}")));

        needed.retain(|rule| !self.rules.contains(rule));
        plan.commands.extend(needed.iter().map(|rule| format!("ufw {rule} comment overlayd")));
        // Up to 0.6.0, `setup` added this rule, which opens every published port.
        if self.own_rules.contains(&format!("route {into_overlay}")) {
            plan.commands.push(format!("ufw route delete {into_overlay}"));
        }
    }

    fn effect(&self, rule: &str, port: FirewallPort) -> Option<RuleEffect> {
        let words = programs::words(rule);
        let value = |key: &str| words.windows(2).find(|pair| pair[0] == key).map(|pair| pair[1]);
        let has_other_protocol = value("proto").is_some_and(|protocol| protocol != port.protocol);
        if words.contains(&"out") || has_other_protocol {
            return None;
        }

        let target = match words[..] {
            [_, target] | [_, "log" | "log-all", target] => target,
            _ => words.windows(4).find(|part| matches!(part, ["to", _, "port" | "app", _]))?[3],
        };
        if !port.is_in(target) && !self.profile_has(target, port) {
            return None;
        }

        // ufw prints a rule without further conditions in the short form.
        match *words.first()? {
            "allow" | "limit" if words.contains(&"to") => Some(RuleEffect::Restricts),
            "allow" | "limit" => Some(RuleEffect::Opens),
            "deny" | "reject" if !words.contains(&"from") => Some(RuleEffect::Closes),
            _ => None,
        }
    }

    fn profile_has(&self, profile: &str, port: FirewallPort) -> bool {
        let status = self.status.replace(" (v6)", "");
        let mark = format!(" ({profile})");
        let mut lists = status.lines().filter_map(|line| line.split_once(&mark)?.0.rsplit(' ').next());
        lists.any(|list| port.is_in(list))
    }
}

#[cfg(test)]
mod tests {
    use super::super::sample_needs;
    use super::*;

    const STATUS: &str = "22/tcp (OpenSSH)  ALLOW IN  Anywhere\n80,443/tcp (Nginx Full (v6))  ALLOW IN  2001:db8::1";

    fn plan(listing: &str) -> FirewallPlan {
        let mut plan = FirewallPlan::default();
        Ufw::parse(listing, STATUS.to_owned()).open(&sample_needs(), &mut plan);
        plan
    }

    #[test]
    fn run_that_was_cut_after_any_command_gets_the_rest() {
        let all = plan("Added user rules (see 'ufw status' for running firewall):\n(None)").commands;
        assert_eq!(all.len(), 6);
        for done in 0..=all.len() {
            let rest = plan(&all[..done].join("\n"));
            assert_eq!(rest.commands, all[done..]);
            assert!(rest.reminders.is_empty());
        }
    }

    #[test]
    fn own_rule_that_opens_every_published_port_is_replaced_and_the_owners_stays() {
        let routes =
            |listing| Vec::from_iter(plan(listing).commands.into_iter().filter(|line| line.contains(" out on ")));
        let narrow = "ufw route allow out on overlay0 from 10.52.0.0/24 comment overlayd";
        assert_eq!(routes("ufw route allow out on overlay0"), [narrow]);
        assert_eq!(
            routes("ufw route allow out on overlay0 comment 'overlayd'"),
            [narrow, "ufw route delete allow out on overlay0"]
        );
    }

    #[test]
    fn rule_of_the_administrator_for_a_port_is_not_widened() {
        for (rule, is_opened) in [
            ("deny 80/tcp", false),
            ("allow from 192.0.2.0/24 to any port 22,80 proto tcp", false),
            ("allow from 2001:db8::1 to any app 'Nginx Full'", false),
            ("deny log 'Nginx Full'\nufw allow 80/tcp", false),
            ("allow in on eth1 to any port 1:1024 proto tcp", false),
            ("allow from 192.0.2.1 to any app OpenSSH", true),
            ("deny from 192.0.2.1 to any port 80", true),
            ("allow from 192.0.2.1 port 80", true),
            ("route deny to 192.0.2.1 port 80", true),
            ("allow 80/udp", true),
            ("allow out 80/tcp", true),
            ("allow from 2001:db8::/80", true),
            ("allow 8080/tcp comment 'not 80 here'", true),
        ] {
            let FirewallPlan { commands, reminders, .. } = plan(&format!("ufw {rule}"));
            assert_eq!(commands.iter().any(|line| line.contains(" 80/tcp")), is_opened, "{rule}");
            assert_eq!(reminders.is_empty(), is_opened, "{rule}");
        }
    }

    #[test]
    fn port_that_is_open_to_all_needs_no_rule_and_no_reminder() {
        let plan = plan("ufw allow from 192.0.2.1 to any port 80\nufw allow 'Nginx Full'");
        assert!(!plan.commands.concat().contains("/tcp") && plan.reminders.is_empty(), "{plan:?}");
    }
}
