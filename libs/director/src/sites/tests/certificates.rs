//! The notes about certificates that publish a hidden name, and the problem of an old authority.

use overlay_control::ProblemCode;

use super::*;

#[test]
fn command_says_which_hidden_names_the_http_challenge_publishes() {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Proxy, "edge", r#"{"hosts":["h1"],"acme":true}"#, None).unwrap();
    cluster.write(SitesEntryKind::Site, "*.wild.example.com", r#"{"to":"web"}"#, None).unwrap();
    let mut notes = |subject, name: &str, text: &str| {
        let change = SiteDefinition { subject, name: name.into(), text: Some(text.into()) };
        let proposal = Proposal::new(cluster.store.clone(), change_set(vec![change], None), cluster.now_ms).unwrap();
        cluster.plan().notes_on(&proposal).concat()
    };

    let site = r#"{"to":"web","visitors":"devices"}"#;
    let said = notes(SitesEntryKind::Site, "nas.example.com", site);
    assert!(said.contains("puts the name nas.example.com into public logs"), "{said}");

    let said = notes(SitesEntryKind::Delegation, "*.in.example.com", r#"{"hosts":"all","visitors":"devices"}"#);
    assert!(said.contains("puts each claimed name into public logs"), "{said}");

    let said = notes(SitesEntryKind::Site, "nas.wild.example.com", site);
    assert!(!said.contains("public logs"), "{said}");
}

#[test]
fn old_authority_is_a_problem_until_it_is_replaced_and_its_root_is_not_offered_meanwhile() {
    let mut cluster = Cluster::new();
    cluster.endpoint = vec![[10, 42, 1, 2].into()];
    cluster.proxy = ProxyState {
        is_serving: true,
        authority: Some("root".into()),
        has_old_authority: true,
        ..ProxyState::default()
    };
    let advice = |cluster: &mut Cluster| {
        let mut problems = cluster.plan().problems.into_iter();
        problems.find(|problem| problem.code == ProblemCode::OldAuthority.name()).map(|problem| problem.next)
    };

    assert!(advice(&mut cluster).unwrap().contains("`overlayctl proxy replace-ca edge`"));
    assert_eq!(cluster.plan().list.proxies[0].authorities, ["root"]);

    cluster.write(SitesEntryKind::Proxy, "edge", r#"{"hosts":["h1"],"replace_old_authorities":true}"#, None).unwrap();
    assert!(advice(&mut cluster).unwrap().contains("being replaced"));
    assert_eq!(cluster.plan().list.proxies[0].authorities, [""; 0]);

    cluster.proxy.has_old_authority = false;
    assert_eq!(advice(&mut cluster), None);
    assert_eq!(cluster.plan().list.proxies[0].authorities, ["root"]);
}
