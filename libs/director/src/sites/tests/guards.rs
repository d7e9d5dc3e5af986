//! Private sites, and the settings of a whole proxy.

use overlay_routes::Site;

use super::*;

const LAN: &str = r#"{"sources":"192.0.2.0/24"}"#;
const NAS: &str = r#"{"to":"http://192.0.2.7"}"#;

impl Cluster {
    /// The site as its proxy gets it.
    fn compiled(&mut self, name: &str) -> Site {
        self.now_ms += 20_000;
        let sites = self.plan().tables.sites.unwrap();
        Site::parse(name, &sites.iter().find(|site| site.name == name).unwrap().text).unwrap()
    }

    pub(super) fn notes(&mut self, subject: SitesEntryKind, name: &str, text: &str) -> String {
        let change = SiteDefinition { subject, name: name.into(), text: Some(text.into()) };
        let notes = self.review(change_set(vec![change], None)).notes.concat();
        self.write(subject, name, text, None).unwrap();
        notes
    }
}

#[test]
fn settings_of_a_proxy_hold_for_labels_and_urls_unless_a_site_declines() {
    let mut cluster = Cluster { instances: vec![("h1", "web", Some("a.test"))], ..Cluster::new() };
    let guarded = r#"{"hosts":["h1"],"settings":"lan"}"#;
    assert!(
        cluster.write(SitesEntryKind::Proxy, "edge", guarded, None).unwrap_err().why.contains("there is no set lan")
    );

    for (subject, name, text) in [
        (SitesEntryKind::Settings, "lan", LAN),
        (SitesEntryKind::Delegation, "*.test", r#"{"hosts":"all"}"#),
        (SitesEntryKind::Site, "nas.test", NAS),
        (SitesEntryKind::Site, "open.test", r#"{"to":"web","inherit":false}"#),
        (SitesEntryKind::Site, "in.site.overlay.internal", r#"{"to":"web"}"#),
        (SitesEntryKind::Proxy, "edge", guarded),
    ] {
        cluster.write(subject, name, text, None).unwrap();
    }

    for (name, admits) in [("a.test", false), ("nas.test", false), ("open.test", true)] {
        assert_eq!(cluster.compiled(name).rules[0].admits([203, 0, 113, 1].into()), admits, "{name}");
    }
    assert!(cluster.compiled("in.site.overlay.internal").settings.private, "`sources` would open it");
    assert_eq!(cluster.plan().warnings, []);

    let competitor = cluster.write(SitesEntryKind::Site, "nas.test", r#"{"to":"web","sources":"10.0.0.0/8"}"#, None);
    assert!(competitor.unwrap_err().why.contains("that conflict"));
    assert!(cluster.notes(SitesEntryKind::Proxy, "edge", r#"{"hosts":["h1"]}"#).contains("no longer get the set lan"));
}

#[test]
fn private_names_get_into_the_dns_and_hide_no_public_site() {
    let mut cluster = Cluster::new();
    cluster.instances = vec![("h1", "web", Some("a.test")), ("h2", "web", Some("host=a.test private=true"))];
    cluster.write(SitesEntryKind::Delegation, "*.test", r#"{"hosts":"all"}"#, None).unwrap();
    cluster.write(SitesEntryKind::Site, "*.lab.test", r#"{"to":"web","private":true}"#, None).unwrap();
    for name in ["www.lab.test", "www.test"] {
        cluster.write(SitesEntryKind::Site, name, r#"{"to":"web","inherit":false}"#, None).unwrap();
    }

    assert!(cluster.compiled("a.test").settings.private);
    let names = cluster.plan().facts.private_names;
    let answered = Vec::from_iter(names.iter().map(|(name, proxies)| (name.as_str(), proxies.is_some())));
    assert_eq!(answered, [("*.lab.test", true), ("a.test", true), ("www.lab.test", false)]);
}

#[test]
fn commands_say_what_becomes_public_and_whom_a_site_shuts_out() {
    let mut cluster = Cluster::new();
    let mut notes = |subject, name: &str, text: &str| {
        let change = SiteDefinition { subject, name: name.into(), text: Some(text.into()) };
        let request = change_set(vec![change], None);
        let proposal = Proposal::new(cluster.store.clone(), request, cluster.now_ms).unwrap();
        cluster.plan().notes_on(&proposal).concat() + &cluster.notes(subject, name, text)
    };

    assert!(
        !notes(SitesEntryKind::Site, "example.net", r#"{"to":"web","visitors":"devices"}"#).contains("public logs")
    );
    for (subject, name, text, expected_text) in [
        (
            SitesEntryKind::Proxy,
            "edge",
            r#"{"hosts":["h1"],"acme":{"challenge":"dns-01"}}"#,
            "the name example.net into public logs",
        ),
        (
            SitesEntryKind::Site,
            "a.payroll.example.com",
            r#"{"to":"web","private":true}"#,
            "the name *.payroll.example.com into",
        ),
        (
            SitesEntryKind::Delegation,
            "*.in.example.com",
            r#"{"hosts":"all","visitors":"devices"}"#,
            "the name *.in.example.com into",
        ),
        (SitesEntryKind::Site, "a.test", r#"{"to":"web","private":true,"sources":"192.168.1.0/24"}"#, "get 404"),
        (
            SitesEntryKind::Site,
            "a.test",
            r#"{"to":"http://192.0.2.7","private":true}"#,
            "only if the policy lets it call",
        ),
        (
            SitesEntryKind::Site,
            "a.test",
            r#"{"to":"web","visitors":"device:typo"}"#,
            "device:typo, which the cluster does not have",
        ),
        (
            SitesEntryKind::Proxy,
            "edge",
            r#"{"hosts":["h1"],"local_domains":["home","com"]}"#,
            "warning: com is a public domain",
        ),
    ] {
        let said = notes(subject, name, text);
        assert!(said.contains(expected_text), "{text}: {said}");
    }

    let change = SiteDefinition {
        subject: SitesEntryKind::Site,
        name: "a.test".into(),
        text: Some(r#"{"to":"web","private":true,"visitors":"device:typo"}"#.into()),
    };
    let on_trial = cluster.review(change_set(vec![change], Some(5000))).notes.concat();
    assert!(on_trial.contains("unless you confirm it, a.test loses this protection again: `private`"), "{on_trial}");
}
