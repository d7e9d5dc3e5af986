//! Reads the sections `[service.NAME]` and `[[instance]]`, and checks services against the rest of the configuration.

use std::net::IpAddr;

use overlay_wire::Prefix;
use overlay_wire::service::{Registration, ServiceDefinition, is_service_name};

use crate::origin::ValueOrigins;
use crate::reader::{TomlSection, TomlSource, expect};
use crate::schema::{ConfigSection, ServicesConfig};

/// Reads `[services]` and the two sections that belong to it.
pub(crate) fn read(
    source: &mut TomlSource<'_>,
    root: &mut TomlSection<'_>,
    origins: &mut ValueOrigins,
) -> ServicesConfig {
    let mut services = ServicesConfig::read(source, root, origins);
    for (name, section) in root.table(source, "service").children(source) {
        if !is_service_name(&name) {
            source.problem(section.place.clone(), &section.path, "not a valid service name".to_owned(), expect::NAME);
            continue;
        }
        let Some(definition) = section.spec::<ServiceDefinition>(source, toml::Table::new()) else { continue };
        match definition.value.check() {
            Ok(()) => {
                origins.insert_written(&format!("service.{name}"), definition.place, []);
                services.definitions.insert(name, definition.value);
            }
            Err(error) => source.problem(definition.place, &section.path_of(error.field), error.why, "another value"),
        }
    }
    for section in root.tables(source, "instance") {
        // Placeholders for the other keys while each key is checked on its own.
        let mut base = toml::Table::new();
        base.insert("service".to_owned(), "name".into());
        base.insert("address".to_owned(), "192.0.2.1".into());
        for (key, expected) in [("service", expect::NAME), ("address", expect::IP)] {
            source.problems.extend(section.lacks(key, expected));
        }
        let Some(registration) = section.spec::<Registration>(source, base) else { continue };
        match registration.value.complete() {
            Ok(instance) => {
                origins.insert_written(&format!("instance[{}]", instance.id), registration.place, []);
                services.instances.push(instance);
            }
            Err(error) => source.problem(registration.place, &section.path_of(error.field), error.why, "another value"),
        }
    }
    services
}

/// Problems of services with the rest of the configuration: the key, and what is wrong.
pub(crate) fn cross_check(services: &ServicesConfig, pool: &[Prefix], own: &[Prefix]) -> Vec<(String, String)> {
    let mut problems = Vec::new();
    for range in &services.cidr {
        if let Some(clash) = pool.iter().chain(own).find(|prefix| prefix.overlaps(range)) {
            let usual = if ServicesConfig::defaults().cidr.contains(range) {
                " (the default for addresses of services)"
            } else {
                ""
            };
            problems
                .push(("services.cidr".to_owned(), format!("{range}{usual} overlaps {clash}, which containers have")));
        }
    }
    let mut ids = std::collections::BTreeSet::new();
    for instance in &services.instances {
        let key = format!("instance[{}]", instance.id);
        if !ids.insert(&instance.id) {
            problems.push((key.clone(), format!("two instances have the id `{}`", instance.id)));
        }
        let is_own = |ip: IpAddr| own.iter().any(|prefix| prefix.contains(ip));
        if !own.is_empty() && !instance.external && !is_own(instance.address) {
            let what = format!("{} is outside this host's prefixes; `external = true` allows that", instance.address);
            problems.push((key, what));
        }
    }
    for (name, definition) in &services.definitions {
        let outside = |ip: &&IpAddr| !services.cidr.iter().any(|range| range.contains(**ip));
        if let Some(ip) = definition.vip.iter().find(outside) {
            problems.push((format!("service.{name}.vip"), format!("{ip} is outside services.cidr")));
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use crate::Config;
    use overlay_wire::service::OnFail;

    const BASE: &str = "[node]\nname = \"h1\"\nprefixes = [\"10.42.1.0/24\"]\n[overlay]\npool = [\"10.42.0.0/16\"]\n";

    fn problems(text: &str) -> Vec<String> {
        let error = Config::parse(&format!("{BASE}{text}"), "t").expect_err("it has a problem");
        error.0.iter().map(|problem| format!("{}:{} {}", problem.place.line, problem.key, problem.what)).collect()
    }

    #[test]
    fn example_of_the_specification_is_read() {
        let text = r#"
[services]
cidr = "10.96.0.0/16"
datacenter = "overlay"
[service.web]
ports = [{ name = "http", port = 80, target = 8080 }]
mode = "vip"
lb = "maglev"
affinity = { by = "client_ip", timeout = "3h" }
locality = { prefer = ["node", "zone", "region"], mode = "failover", overprovision = 1.4 }
drain = "30s"
slow_start = "0s"
connect_retries = 2
limits = { max_connections = 10000, max_pending = 1024, connects_per_sec = 0, bytes_per_sec = 0, over = "reject" }
outlier = { consecutive = 3, base = "10s", max = "300s", max_percent = 50 }
panic_threshold = 0
on_fail = "keep"
[[instance]]
service = "web"
id = "web-1"
address = "10.42.1.7"
weight = 2
tags = ["v1"]
check = [{ http = "http://10.42.1.7:8080/healthz", interval = "2s", timeout = "1s", fall = 3, rise = 2 }]
"#;
        let config = Config::parse(&format!("{BASE}{text}"), "t").expect("it is fine");
        let web = &config.services.definitions["web"];
        assert_eq!((web.limits.max_connections, web.on_fail), (10_000, OnFail::Keep));
        assert_eq!(config.services.instances[0].checks[0].id, "service:web-1");
    }

    #[test]
    fn each_problem_has_its_line_and_key() {
        for (text, expected) in [
            ("[service.web]\nlb = \"fair\"\n", "7:service.web.lb"),
            ("[service.web]\nport = 80\n", "7:service.web.port"),
            ("[service.web]\non_fail = \"drop\"\n", "7:service.web.on_fail"),
            ("[service.web]\ndrain = 5\n", "7:service.web.drain"),
            ("[service.Web]\n", "6:service.Web"),
            ("[service.web]\nports = [{ port = 0 }]\n", "6:service.web.ports port 0"),
            ("[[instance]]\nservice = \"web\"\n", "6:instance[#1].address missing"),
            ("[[instance]]\nservice = \"web\"\naddress = \"10.42.1.7\"\nweight = 300\n", "6:instance[#1].weight 300"),
            ("[[instance]]\nservice = \"web\"\naddress = \"10.42.2.7\"\n", "6:instance[web] 10.42.2.7 is outside"),
            ("[services]\ncidr = \"10.42.9.0/24\"\n", "7:services.cidr 10.42.9.0/24 overlaps"),
            ("[services]\nhttp = \"0.0.0.0:8500\"\n", "7:services.http"),
        ] {
            let found = problems(text);
            assert!(found.len() == 1 && found[0].starts_with(expected), "{text}: {found:?}");
        }
    }
}
