//! The rules for firewalld: ports in the zones of the uplinks, a zone for the overlay, and a policy for traffic into that zone.
//!
//! They are saved first and take effect at a reload, so both the saved and the running settings are compared.

use std::collections::{BTreeMap, BTreeSet};

use overlay_control::api::ApiError;

use super::{FirewallNeeds, FirewallPlan, FirewallPort, RuleEffect};
use crate::command::setup::programs;

/// The names that the daemon's advice uses too.
const ZONE: &str = "overlayd";
const POLICY: &str = "overlayd-in";
/// The lists of a zone that programs add to at run time, each with its word in `--add-…`. Interfaces outlast a reload by themselves.
const ZONE_LISTS: [(&str, &str); 5] = [
    ("sources", "source"),
    ("ports", "port"),
    ("services", "service"),
    ("protocols", "protocol"),
    ("source-ports", "source-port"),
];
/// The predefined services that stand for the ports of a proxy.
const WEB_SERVICES: [(&str, &str); 2] = [("http", "80/tcp"), ("https", "443/tcp")];

#[derive(Debug)]
pub(crate) struct Firewalld {
    saved: ZoneSettings,
    running: ZoneSettings,
    /// The zones in which other hosts' packets arrive.
    outer_zones: BTreeSet<String>,
    has_podman_containers: bool,
}

/// The lines that are listed for each zone and policy. No zone may have the name of a policy.
#[derive(Debug)]
struct ZoneSettings(BTreeMap<String, Vec<String>>);

impl Firewalld {
    pub(super) fn survey() -> Result<Option<Self>, ApiError> {
        if programs::run("firewall-cmd --state").is_err() {
            return Ok(None);
        }
        let saved = ZoneSettings::read("firewall-cmd --permanent")?;
        let running = ZoneSettings::read("firewall-cmd")?;

        let default_zone = programs::run("firewall-cmd --get-default-zone")?;
        let mut outer_zones = BTreeSet::from([default_zone.trim().to_owned()]);
        for uplink in uplinks() {
            outer_zones.extend(running.0.keys().find(|zone| running.has(zone, "interfaces", &uplink)).cloned());
        }
        let has_podman_containers = programs::run("podman ps --quiet").is_ok_and(|ids| !ids.trim().is_empty());
        Ok(Some(Self { saved, running, outer_zones, has_podman_containers }))
    }

    pub(super) fn open(&self, needs: &FirewallNeeds, plan: &mut FirewallPlan) {
        let unsaved = self.saved.missing(needs, &self.outer_zones);
        let inactive = self.running.missing(needs, &self.outer_zones);
        plan.reminders.extend(unsaved.reminders);
        if unsaved.commands.is_empty() && inactive.commands.is_empty() {
            return;
        }

        plan.commands.extend(unsaved.commands);
        plan.commands.push("firewall-cmd --reload".to_owned());
        self.restore_unsaved(plan);
    }

    /// A reload drops all that was added without `--permanent`, such as the subnets of podman's running containers.
    fn restore_unsaved(&self, plan: &mut FirewallPlan) {
        for (name, lines) in &self.running.0 {
            let kind = if lines.iter().any(|line| line.starts_with("ingress-zones:")) { "policy" } else { "zone" };
            // A zone that is not saved is gone after the reload. Docker makes its own again.
            if !self.saved.0.contains_key(name) {
                continue;
            }
            for (key, option) in ZONE_LISTS {
                let unsaved = self.running.values(name, key).filter(|value| !self.saved.has(name, key, value));
                plan.commands
                    .extend(unsaved.map(|value| format!("firewall-cmd --{kind}={name} --add-{option}={value}")));
            }
            for line in lines.iter().filter(|line| !self.saved.lines(name).contains(line)) {
                if line.starts_with("port=") {
                    plan.commands.push(format!("firewall-cmd --{kind}={name} --add-forward-port={line}"));
                } else if line.starts_with("rule ") {
                    // It may be a ban with a timeout, which the listing does not show.
                    plan.notes
                        .push(format!("the reload of firewalld drops this rule of {name}, which is not saved: {line}"));
                }
            }
        }
        if self.has_podman_containers {
            plan.commands.push("podman network reload --all".to_owned());
        }
    }
}

impl ZoneSettings {
    fn read(command: &str) -> Result<Self, ApiError> {
        let zones = programs::run(&format!("{command} --list-all-zones"))?;
        let policies = programs::run(&format!("{command} --list-all-policies"))?;
        Ok(Self::parse(&format!("{zones}\n{policies}")))
    }

    fn parse(listing: &str) -> Self {
        let mut sections = BTreeMap::<String, Vec<String>>::new();
        let mut name = "";
        for line in listing.lines() {
            if line.starts_with(char::is_whitespace) {
                sections.entry(name.to_owned()).or_default().push(line.trim().to_owned());
            } else {
                name = line.split(' ').next().unwrap_or_default();
            }
        }
        Self(sections)
    }

    fn lines(&self, name: &str) -> &[String] {
        self.0.get(name).map_or(&[], Vec::as_slice)
    }

    fn values(&self, name: &str, key: &str) -> impl Iterator<Item = &str> {
        let values = self.lines(name).iter().find_map(|line| line.strip_prefix(key)?.strip_prefix(':'));
        values.unwrap_or_default().split_whitespace()
    }

    fn has(&self, name: &str, key: &str, value: &str) -> bool {
        self.values(name, key).any(|word| word == value)
    }

    fn missing(&self, needs: &FirewallNeeds, outer_zones: &BTreeSet<String>) -> FirewallPlan {
        let mut plan = FirewallPlan::default();
        let mut options = Vec::new();

        for zone in outer_zones {
            for port in needs.ports() {
                let lines = self.lines(zone).iter();
                let mut rules: Vec<_> = lines.filter_map(|line| Some((line.as_str(), effect(line, port)?))).collect();
                // firewalld denies before it allows.
                rules.sort_by_key(|(_, effect)| *effect != RuleEffect::Closes);

                if !plan.leave_to(port, &rules) {
                    options.push(format!("--zone={zone} --add-port={port}"));
                }
            }
        }

        for (kind, name) in [("zone", ZONE), ("policy", POLICY)] {
            if !self.0.contains_key(name) {
                options.push(format!("--new-{kind}={name}"));
            }
            if !self.has(name, "target", "ACCEPT") {
                options.push(format!("--{kind}={name} --set-target=ACCEPT"));
            }
        }
        if !self.has(ZONE, "interfaces", &needs.interface) {
            options.push(format!("--zone={ZONE} --change-interface={}", needs.interface));
        }
        for (side, zone) in [("ingress", "ANY"), ("egress", ZONE)] {
            if !self.has(POLICY, &format!("{side}-zones"), zone) {
                options.push(format!("--policy={POLICY} --add-{side}-zone={zone}"));
            }
        }

        plan.commands = options.iter().map(|words| format!("firewall-cmd --permanent {words}")).collect();
        plan
    }
}

/// The meaning of one line of a zone for a port.
fn effect(line: &str, port: FirewallPort) -> Option<RuleEffect> {
    let (key, values) = line.split_once(' ')?;
    match key {
        "ports:" => values.split(' ').any(|list| port.is_in(list)).then_some(RuleEffect::Opens),
        "services:" => values.split(' ').any(|name| service_has(name, port)).then_some(RuleEffect::Opens),
        "rule" => rich_rule_effect(line, port),
        _ => None,
    }
}

fn rich_rule_effect(rule: &str, port: FirewallPort) -> Option<RuleEffect> {
    let value = |key: &str| rule.split_once(&format!(" {key}=\""))?.1.split('"').next();
    let names_port = match value("service name") {
        Some(name) => service_has(name, port),
        None => port.is_in(value("port port")?) && value("protocol")? == port.protocol,
    };
    if !names_port {
        return None;
    }

    let has = |expected: &str| rule.split(' ').any(|word| word == expected);
    if has("accept") {
        let is_narrow = has("source") || has("destination") || value("family").is_some();
        return Some(if is_narrow { RuleEffect::Restricts } else { RuleEffect::Opens });
    }
    if !has("drop") && !has("reject") {
        return None;
    }

    // A rule with a positive priority comes after the zone's ports, so ours would override it.
    let is_late = value("priority").is_some_and(|priority| !priority.starts_with('-'));
    if is_late || has("NOT") { Some(RuleEffect::Restricts) } else { (!has("source")).then_some(RuleEffect::Closes) }
}

fn service_has(service: &str, port: FirewallPort) -> bool {
    WEB_SERVICES.iter().any(|(name, list)| *name == service && port.is_in(list))
}

/// The interfaces with a default route. A family may be turned off.
fn uplinks() -> Vec<String> {
    let routes =
        ["-4", "-6"].map(|family| programs::run(&format!("ip {family} route show default")).unwrap_or_default());
    let words: Vec<&str> = routes.iter().flat_map(|text| text.split_whitespace()).collect();
    words.windows(2).filter(|pair| pair[0] == "dev").map(|pair| pair[1].to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::super::sample_needs;
    use super::*;

    const CLOSED: &str = "public (default, active)\n  target: default\n  ports: \n  source-ports: 80/tcp\n";
    const OPEN: &str = "public (default)\n  ports: 51821/udp 80/tcp 443/tcp\n\n\
                        overlayd (active)\n  target: ACCEPT\n  interfaces: overlay0\n\n\
                        overlayd-in (active)\n  target: ACCEPT\n  ingress-zones: ANY\n  egress-zones: overlayd\n";

    fn commands(saved: &str, running: &str) -> Vec<String> {
        let outer_zones = BTreeSet::from(["public".to_owned()]);
        let firewalld = Firewalld {
            saved: ZoneSettings::parse(saved),
            running: ZoneSettings::parse(running),
            outer_zones,
            has_podman_containers: false,
        };

        let mut plan = FirewallPlan::default();
        firewalld.open(&sample_needs(), &mut plan);
        plan.commands
    }

    #[test]
    fn rules_must_be_both_saved_and_running() {
        assert_eq!(commands(CLOSED, CLOSED).len(), 11);
        assert_eq!(commands(CLOSED, OPEN)[..11], commands(CLOSED, CLOSED));
        assert_eq!(commands(OPEN, CLOSED)[0], "firewall-cmd --reload");
        assert!(commands(OPEN, OPEN).is_empty());
    }

    #[test]
    fn entries_that_only_run_are_added_again_after_the_reload() {
        let trusted = |sources: &str| format!("{CLOSED}\ntrusted\n  interfaces: podman1\n  sources: {sources}\n");
        let all = commands(&trusted("192.0.2.0/24"), &trusted("192.0.2.0/24 10.89.0.0/24"));
        assert_eq!(all[10..], ["firewall-cmd --reload", "firewall-cmd --zone=trusted --add-source=10.89.0.0/24"]);
    }

    #[test]
    fn rich_rule_for_a_port_is_not_widened() {
        let rule = r#"rule family="ipv4" source address="192.0.2.0/24" port port="51821" protocol="udp" accept"#;
        let listing = format!("{CLOSED}  rich rules: \n\t{rule}\n");
        assert!(!commands(&listing, &listing).concat().contains("51821"));
    }

    #[test]
    fn services_and_ranges_count_but_a_ban_of_one_source_does_not() {
        for (line, expected) in [
            ("services: ssh http", Some(RuleEffect::Opens)),
            (r#"rule source ipset="office" service name="http" accept"#, Some(RuleEffect::Restricts)),
            (r#"rule source ipset="office" port port="1-1024" protocol="tcp" accept"#, Some(RuleEffect::Restricts)),
            (r#"rule source NOT ipset="office" service name="http" drop"#, Some(RuleEffect::Restricts)),
            (r#"rule priority="5" source ipset="bots" service name="http" drop"#, Some(RuleEffect::Restricts)),
            (r#"rule service name="http" reject"#, Some(RuleEffect::Closes)),
            (r#"rule source ipset="bots" port port="80" protocol="tcp" drop"#, None),
            (r#"rule service name="https" reject"#, None),
            (r#"rule service name="http" log"#, None),
        ] {
            assert_eq!(effect(line, FirewallPort { number: 80, protocol: "tcp" }), expected, "{line}");
        }
    }
}
