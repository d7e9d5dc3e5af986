//! The review of whole proposals, from commands and from files.

use overlay_control::api::ChangeSource;

use super::*;

fn definition(subject: SitesEntryKind, name: &str, text: &str) -> SiteDefinition {
    SiteDefinition { subject, name: name.to_owned(), text: Some(text.to_owned()) }
}

fn file_of(definitions: Vec<SiteDefinition>) -> ChangeSet {
    ChangeSet { source: ChangeSource::File, ..change_set(definitions, None) }
}

#[test]
fn file_is_stored_as_it_is_with_notes_and_changes_nothing_the_second_time() {
    let mut cluster = Cluster { instances: vec![("h2", "shop", None)], ..Cluster::default() };
    let definitions = vec![
        definition(SitesEntryKind::Proxy, "a", r#"{"hosts":["h1","h9"]}"#),
        definition(SitesEntryKind::Proxy, "b", r#"{"hosts":["h1"]}"#),
        definition(SitesEntryKind::Site, "shop.test", r#"{"normalise_paths":false,"to":"shop"}"#),
    ];

    let review = cluster.review(file_of(definitions.clone()));
    for expected_text in ["no member is called h9", "b does not run there", "instances on h2 get no requests"] {
        assert!(review.notes.iter().any(|note| note.contains(expected_text)), "{expected_text}: {review:?}");
    }

    commit(&mut cluster.store, review, 0).unwrap();
    assert_eq!(active_definitions(&cluster.store, None, 0), definitions);
    assert_eq!(cluster.review(file_of(definitions)).edits, []);
}

#[test]
fn several_mistakes_are_all_named() {
    let definitions = vec![
        definition(SitesEntryKind::Site, "a.test", r#"{"to":"shop","hosts":["h8","h9"]}"#),
        definition(SitesEntryKind::Site, "b.test", r#"{"to":1}"#),
    ];

    let review = Cluster::new().review(change_set(definitions, None));
    let names: Vec<&str> = review.faults.iter().map(|fault| fault.key.name.as_str()).collect();
    assert_eq!(names, ["a.test", "a.test", "b.test"]);
}

#[test]
fn host_moves_to_another_proxy_in_one_proposal() {
    let removal = SiteDefinition { subject: SitesEntryKind::Proxy, name: "edge".to_owned(), text: None };
    let definitions = vec![removal, definition(SitesEntryKind::Proxy, "other", r#"{"hosts":["h1"]}"#)];

    assert_eq!(Cluster::new().review(change_set(definitions, None)).faults, []);
}

#[test]
fn too_many_or_too_large_definitions_are_refused() {
    let large = format!(r#"{{"redirect":{{"path":"/{}"}}}}"#, "x".repeat(1000));
    for (count, text, expected_text) in
        [(16_384, r#"{"to":"a"}"#, "at most 16,384"), (4000, &large, "can store at most")]
    {
        let sites = (0..count).map(|number| definition(SitesEntryKind::Site, &format!("s{number}.test"), text));

        let faults = Cluster::new().review(file_of(sites.collect())).faults;
        assert!(faults[0].error.why.contains(expected_text), "{:?}", faults[0]);
    }
}
