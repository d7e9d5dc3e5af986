//! The addresses that URLs lead to.

use super::*;

const SITE: &str = "nas.test";

/// Returns a cluster whose one site leads to a URL.
fn leading_to(url: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Site, SITE, &format!(r#"{{"to":"{url}"}}"#), None).unwrap();
    let names = plan(&mut cluster).urls.lookups;
    cluster.lookups.handle_names(&names);
    cluster
}

fn plan(cluster: &mut Cluster) -> SitesPlan {
    let inputs = SiteInputs {
        endpoint: vec![[10, 42, 1, 2].into()],
        own_addresses: vec![[192, 0, 2, 1].into()],
        daemon_ports: vec![40_000],
        ..cluster.inputs()
    };
    cluster.planner.plan(&inputs, &cluster.gossip_inputs(), cluster.now_ms).plan
}

fn apply_file(cluster: &mut Cluster, subject: SitesEntryKind, name: &str, text: &str) {
    let definition = SiteDefinition { subject, name: name.to_owned(), text: Some(text.to_owned()) };
    let source = overlay_control::api::ChangeSource::File;
    let review = cluster.review(ChangeSet { source, ..change_set(vec![definition], None) });
    commit(&mut cluster.store, review, cluster.now_ms).unwrap();
}

fn leads_to_own_loopback(cluster: &mut Cluster) -> bool {
    plan(cluster).leads_to_loopback(([127, 0, 0, 1], 81).into())
}

fn asks_for_a_host(cluster: &mut Cluster) -> bool {
    plan(cluster).warnings.iter().any(|warning| warning.code == "SITE_HOST_UNCLEAR")
}

fn answer(cluster: &mut Cluster, addresses: &str) -> SitesPlan {
    let addresses = addresses.split(' ').map(|address| address.parse().unwrap()).collect();
    cluster.lookups.handle_result("nas.lan", Ok(ResolvedAddresses { addresses, is_from_hosts_file: false }));
    plan(cluster)
}

fn servers(plan: &SitesPlan) -> Vec<String> {
    plan.tables.pools.values().flatten().map(|instance| instance.address.to_string()).collect()
}

#[test]
fn name_that_moves_to_a_forbidden_place_loses_its_servers() {
    for (address, port, cause) in [
        ("169.254.7.7", 81, "link-local"),
        ("::ffff:169.254.7.7", 81, "link-local"),
        ("0.0.0.0", 81, "unspecified"),
        ("127.0.0.1", 81, "comes from the DNS"),
        ("::ffff:127.0.0.2", 81, "comes from the DNS"),
        ("192.0.2.1", 9821, "port of overlayd"),
        ("64:ff9b::192.0.2.1", 9821, "port of overlayd"),
        ("10.42.1.1", 53, "port of overlayd"),
        ("10.42.1.1", 40_000, "port of overlayd"),
        ("10.42.1.1", 7481, "port of overlayd"),
        ("192.0.2.1", 443, "belongs to a proxy"),
        ("10.42.1.2", 7443, "belongs to a proxy"),
        ("10.42.2.3", 7480, "belongs to a proxy"),
        ("2001:db8::7", 81, "that family"),
    ] {
        let mut cluster = leading_to(&format!("http://nas.lan:{port}"));
        assert_eq!(servers(&answer(&mut cluster, &format!("{address} 192.0.2.7"))), [format!("192.0.2.7:{port}")]);

        let plan = answer(&mut cluster, address);
        assert!(servers(&plan).is_empty() && plan.facts.rules.is_empty() && plan.tables.former.is_empty(), "{address}");
        assert!(plan.problems[0].why.contains(cause), "{:?}", plan.problems);
    }
}

#[test]
fn addresses_outlast_failed_lookups_and_a_restart() {
    let mut cluster = leading_to("https://nas.lan");
    answer(&mut cluster, "192.0.2.7");
    cluster.lookups.handle_result("nas.lan", Err("no answer".to_owned()));

    let saved: SiteCheckpoint = serde_json::from_value(cluster.save()).unwrap();
    cluster.lookups = LookupSchedule::new(saved.lookups);
    cluster.restart();

    let PlannedSites { plan, is_complete, .. } = cluster.plan_with(&cluster.gossip_inputs());
    assert!(is_complete);
    assert_eq!(servers(&plan), ["192.0.2.7:443"]);
    assert!(plan.list.sites[0].notes[0].contains("no answer"));
}

#[test]
fn host_opens_one_port_to_the_proxy_alone() {
    let rules = answer(&mut leading_to("http://nas.lan:81"), "192.0.2.1 192.0.2.7").facts.rules;
    assert_eq!(rules, ["allow tcp/81 from 10.42.1.2 to 192.0.2.1 name proxy".parse().unwrap()]);
}

#[test]
fn loopback_is_open_only_where_a_url_may_lead() {
    for (port, is_open) in [(81, true), (8500, false), (80, false)] {
        let plan = plan(&mut leading_to(&format!("http://localhost:{port}")));
        assert_eq!(plan.leads_to_loopback(([127, 0, 0, 1], port).into()), is_open);
        assert!(!plan.leads_to_loopback(([127, 0, 0, 1], 82).into()));
    }
}

#[test]
fn url_does_not_get_around_the_hosts_of_its_site() {
    for name in ["shop.svc.overlay.internal.", "shop.ctr.overlay.internal", "shop.service.consul"] {
        let plan = plan(&mut leading_to(&format!("http://{name}")));
        assert!(plan.urls.lookups.is_empty() && plan.problems[0].why.contains("any member"), "{name}");
    }

    let mut cluster = Cluster { instances: vec![("h2", "shop", None)], ..leading_to("http://nas.lan") };
    assert_eq!(servers(&answer(&mut cluster, "10.42.1.9")), ["10.42.1.9:80"]);

    apply_file(&mut cluster, SitesEntryKind::Site, SITE, r#"{"to":"http://nas.lan","hosts":["h2"]}"#);
    assert!(servers(&plan(&mut cluster)).is_empty());
}

#[test]
fn command_records_its_host_for_loopback_and_keeps_exactly_one() {
    let mut cluster = leading_to("http://localhost:81");
    assert_eq!(cluster.served(SITE), "http://localhost:81 h1 h1");
    assert!(!asks_for_a_host(&mut cluster));

    let error = cluster.write(SitesEntryKind::Site, SITE, r#"{"to":"http://localhost:81","hosts":["all"]}"#, None);
    assert!(error.unwrap_err().why.contains("name exactly that one"));

    cluster.instances.push(("h2", "shop", None));
    let mixed = r#"{"to":"shop:80","mirror":{"to":"http://[::1]:82"}}"#;
    let error = cluster.write(SitesEntryKind::Site, "shop.test", mixed, None);
    assert!(error.unwrap_err().why.contains("the services run on h2"));
}

#[test]
fn loopback_of_another_host_is_never_the_proxys_own() {
    for keys in [
        r#""to":"http://localhost:81""#,
        r#""to":"shop","mirror":{"to":"http://127.0.0.1:81"}"#,
        r#""to":"shop","forward_auth":{"to":"http://localhost:81","path":"/"}"#,
    ] {
        for (host, is_own) in [("h1", true), ("h2", false)] {
            let mut cluster = Cluster::new();
            apply_file(&mut cluster, SitesEntryKind::Site, SITE, &format!(r#"{{{keys},"hosts":["{host}"]}}"#));
            assert_eq!(leads_to_own_loopback(&mut cluster), is_own, "{keys} on {host}");
        }
    }
}

#[test]
fn set_names_the_host_of_its_own_url() {
    for (host, is_own) in [("h1", true), ("h2", false)] {
        let mut cluster = Cluster::new();
        let set = format!(r#"{{"forward_auth":{{"to":"http://localhost:81","path":"/"}},"hosts":["{host}"]}}"#);
        apply_file(&mut cluster, SitesEntryKind::Settings, "login", &set);
        apply_file(&mut cluster, SitesEntryKind::Site, SITE, r#"{"to":"shop","settings":["login"],"hosts":["h3"]}"#);
        assert_eq!(leads_to_own_loopback(&mut cluster), is_own, "{host}");
    }
}

#[test]
fn site_without_a_host_keeps_its_meaning_and_status_asks() {
    let mut cluster = Cluster::new();
    apply_file(&mut cluster, SitesEntryKind::Site, SITE, r#"{"to":"http://localhost:81"}"#);
    cluster.write(SitesEntryKind::Site, SITE, r#"{"to":"http://localhost:81","compress":true}"#, None).unwrap();
    assert!(leads_to_own_loopback(&mut cluster) && asks_for_a_host(&mut cluster));

    cluster.write(SitesEntryKind::Site, SITE, r#"{"to":"http://localhost:81","hosts":["h1"]}"#, None).unwrap();
    assert!(leads_to_own_loopback(&mut cluster) && !asks_for_a_host(&mut cluster));
}
