//! The documents and the state file that 0.3.0 reads and writes.

use overlay_routes::{placeholder, site};

use super::*;

/// A cluster with a proxy, a site on trial, and a removed site.
fn varied() -> Cluster {
    let mut cluster = shop_on(&["h1"]);
    cluster.write(SitesEntryKind::Site, "trial.test", r#"{"to":"shop"}"#, Some(5000)).unwrap();

    let removal = SiteDefinition { subject: SitesEntryKind::Site, name: "shop.test".to_owned(), text: None };
    let review = cluster.review(change_set(vec![removal], None).unwrap());
    commit(&mut cluster.store, review, 0).unwrap();
    cluster
}

#[test]
fn document_has_definitions_only_for_older_members_and_its_echo_is_no_news() {
    let mut cluster = varied();
    let keys = Vec::from_iter(sites::parse(&cluster.plan().published).into_keys());
    assert_eq!(keys, [(SitesEntryKind::Presence, String::new())]);

    let document =
        cluster.plan_with(&GossipInputs { mirror: MirrorScope::All, ..cluster.gossip_inputs() }).plan.published;
    assert_eq!(sites::parse(&document).len(), 4);

    cluster.planner.handle_parts(OLDER, &document);
    assert_eq!(cluster.plan_with(&cluster.gossip_inputs()).imports, []);
}

#[test]
fn state_file_has_all_definitions_in_the_older_format() {
    let mut cluster = varied();
    let file = cluster.save();
    let book = LegacySiteStore::load(serde_json::from_value(file["definitions"].clone()).unwrap());
    assert_eq!(book.own().len(), 3);
    assert_eq!(book.definitions().count(), 2);

    let mut imported = Definitions::default();
    imported.import(serde_json::from_value::<SavedSites>(file).unwrap().take_imports(&author()), 0);
    cluster.restart();
    assert_eq!(cluster.store, imported);
}

#[test]
fn older_host_gets_a_closed_stand_in_that_never_replaces_the_definition() {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Site, "s.test", r#"{"min_tls":1.3,"to":"a"}"#, None).unwrap();

    let document =
        cluster.plan_with(&GossipInputs { mirror: MirrorScope::All, ..cluster.gossip_inputs() }).plan.published;
    cluster.planner.handle_parts(OLDER, &document);
    assert_eq!(cluster.plan_with(&cluster.gossip_inputs()).imports, []);

    let mut entries = sites::parse(&document);
    let edited = entries.get_mut(&(SitesEntryKind::Site, "s.test".to_owned())).unwrap();
    let text = edited.definition.as_mut().unwrap().text.as_mut().unwrap();
    assert!(placeholder::is_closed(text));

    *text = site::text(site::table(text).unwrap());
    edited.at_ms += 1;
    cluster.planner.handle_parts(OLDER, &sites::emit(&entries));
    assert_eq!(cluster.plan_with(&cluster.gossip_inputs()).imports, []);

    let mut upgraded = Definitions::default();
    upgraded.import(serde_json::from_value::<SavedSites>(cluster.save()).unwrap().take_imports(&author()), 0);
    assert_eq!(upgraded, cluster.store);
}

#[test]
fn version_waits_for_its_time_and_for_the_right_of_its_publisher() {
    const LATER_MS: u64 = 24 * 3600 * 1000;

    let mut cluster = Cluster::new();
    let mut theirs = LegacySiteStore::default();
    theirs.write((SitesEntryKind::Proxy, "edge".to_owned()), None, LATER_MS);
    cluster.planner.handle_parts(OLDER, &sites::emit(&theirs.all()));
    assert_eq!(cluster.plan_with(&cluster.gossip_inputs()).imports, []);

    cluster.now_ms = LATER_MS;
    let waiting = cluster.plan_with(&GossipInputs::alone(OWN, &cluster.store));
    assert_eq!(waiting.imports, []);
    assert!(waiting.plan.due_ms.is_some());

    assert_eq!(cluster.plan_with(&cluster.gossip_inputs()).imports.len(), 1);
}
