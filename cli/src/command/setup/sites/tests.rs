//! Which definitions are made, extended and left alone.

use serde_json::{Value, json};

use overlay_wire::definition::DefinitionKind;

use super::*;

fn table(value: Value) -> KeyTable {
    serde_json::from_value(value).unwrap()
}

fn domain(name: &str, email: &str) -> DelegatedDomain {
    DelegatedDomain { name: name.to_owned(), acme: table(json!({ "email": email })) }
}

fn founder() -> SitesSurvey {
    SitesSurvey { host: Some("h1".to_owned()), ..SitesSurvey::default() }
}

/// Makes the changes, and returns the names of the changed definitions.
fn apply(sites: &mut SitesSurvey, decide: impl Fn(&SitesSurvey) -> SiteChanges) -> String {
    let mut names = Vec::new();
    for edit in decide(sites).edits {
        names.push(edit.key.name.clone());
        sites.record.written.push((edit.key.clone(), edit.table.clone()));
        sites.definitions.insert(edit.key, edit.table);
    }
    names.sort();
    names.join(" ")
}

fn example(sites: &SitesSurvey) -> SiteChanges {
    sites.changes_for_domain(&domain("a.test", "me@a.test")).unwrap()
}

fn serving() -> SitesSurvey {
    let mut sites = founder();
    assert_eq!(apply(&mut sites, example), "*.a.test a.test edge");
    sites
}

#[test]
fn own_definitions_follow_added_hosts_once() {
    let mut sites = serving();
    assert_eq!(apply(&mut sites, |sites| sites.changes_for_member("h2", SiteRole::Proxy)), "*.a.test a.test edge");
    assert_eq!(apply(&mut sites, |sites| sites.changes_for_member("h2", SiteRole::Proxy)), "");
    assert_eq!(apply(&mut sites, |sites| sites.changes_for_member("h3", SiteRole::InstancesOnly)), "*.a.test a.test");
    assert_eq!(apply(&mut sites, example), "");

    let expected = json!({ "hosts": ["h1", "h2"], "acme": { "email": "me@a.test" } });
    assert_eq!(sites.definitions[&DefinitionId::new(DefinitionKind::PROXY, "edge")], table(expected));
}

#[test]
fn edited_or_foreign_definition_gets_advice_instead() {
    let mut sites = serving();
    sites
        .definitions
        .insert(DefinitionId::new(DefinitionKind::DELEGATION, "*.a.test"), table(json!({ "hosts": "h7" })));
    sites
        .definitions
        .insert(DefinitionId::new(DefinitionKind::DELEGATION, "b.test"), table(json!({ "hosts": ["h1"] })));

    let notes = sites.changes_for_member("h2", SiteRole::Proxy).notes;
    assert!(notes[0].contains("`overlayctl site allow '*.a.test' --hosts h7,h2`") && notes.len() == 2, "{notes:?}");
    assert_eq!(apply(&mut sites, |sites| sites.changes_for_member("h2", SiteRole::Proxy)), "a.test edge");
}

#[test]
fn full_proxy_takes_no_more_hosts() {
    let mut sites = serving();
    for number in 2..=9 {
        let changed = apply(&mut sites, |sites| sites.changes_for_member(&format!("h{number}"), SiteRole::Proxy));
        assert_eq!(changed.contains("edge"), number <= 8);
    }
}

#[test]
fn names_under_a_wider_delegation_keep_its_guards() {
    let mut sites = founder();
    let guarded = table(json!({ "hosts": ["h2"], "sources": ["10.0.0.0/8"] }));
    sites.definitions.insert(DefinitionId::new(DefinitionKind::DELEGATION, "*.test"), guarded);

    assert_eq!(example(&sites).notes.len(), 1);
    assert_eq!(apply(&mut sites, example), "edge");
}

#[test]
fn acme_settings_change_only_in_an_own_proxy() {
    let mut sites = serving();
    let corrected = domain("a.test", "you@a.test");
    assert_eq!(sites.changes_for_domain(&corrected).unwrap().edits.len(), 1);

    sites.record.written.clear();
    assert!(sites.changes_for_domain(&corrected).is_err());
    assert_eq!(apply(&mut sites, example), "");
}

#[test]
fn later_domain_includes_added_hosts_but_no_other_member() {
    let mut sites = founder();
    sites.members = ["h2", "h3", "h4"].map(|name| (name.to_owned(), format!("id-{name}"))).into();
    sites.record.added = [("id-h2".to_owned(), SiteRole::Proxy), ("id-h3".to_owned(), SiteRole::InstancesOnly)].into();

    let edits = example(&sites).edits;
    assert_eq!(edits[0].table["hosts"], json!(["h1", "h2"]));
    assert_eq!(edits[1].table["hosts"], json!(["h1", "h2", "h3"]));
}

#[test]
fn role_shrinks_but_never_grows() {
    let mut sites = serving();
    sites.members.insert("h2".to_owned(), "id-h2".to_owned());
    for role in [SiteRole::Proxy, SiteRole::InstancesOnly, SiteRole::Excluded] {
        assert_eq!(sites.assign_role("h2", role), role);
        assert_eq!(sites.assign_role("h2", SiteRole::Proxy), role);
    }

    assert!(sites.changes_for_member("h2", SiteRole::Excluded).edits.is_empty());
    assert_eq!(
        sites.changes_for_domain(&domain("b.test", "me@a.test")).unwrap().edits[0].table["hosts"],
        json!(["h1"])
    );
}

/// The view of h2, which has no record of its own. The id of h1 is empty.
fn promoted(first: &SitesSurvey) -> SitesSurvey {
    let members = [("h1", ""), ("h3", "id-h3")].map(|(name, id)| (name.to_owned(), id.to_owned())).into();
    let definitions = first.definitions.clone();
    let mut sites = SitesSurvey { host: Some("h2".to_owned()), members, definitions, ..SitesSurvey::default() };
    sites.record.merge(serde_json::from_str(&definition::to_json(&first.shared_record())).unwrap());
    sites
}

#[test]
fn promoted_host_extends_what_the_first_wrote_and_the_first_carries_on() {
    let mut first = serving();
    let mut second = promoted(&first);
    assert_eq!(apply(&mut second, |sites| sites.changes_for_member("h3", SiteRole::Proxy)), "*.a.test a.test edge");

    first.definitions = second.definitions.clone();
    assert!(
        first.changes_for_member("h4", SiteRole::Proxy).edits.is_empty(),
        "the control: its own record is out of date"
    );
    first.record.merge(second.shared_record());
    assert_eq!(apply(&mut first, |sites| sites.changes_for_member("h4", SiteRole::Proxy)), "*.a.test a.test edge");
    assert_eq!(first.shared_record().written.len(), 3);
}

#[test]
fn promoted_host_respects_edits_and_earlier_roles() {
    let mut first = serving();
    first
        .definitions
        .insert(DefinitionId::new(DefinitionKind::DELEGATION, "*.a.test"), table(json!({ "hosts": ["h7"] })));
    first.record.added.insert("id-h3".to_owned(), SiteRole::Excluded);

    let mut second = promoted(&first);
    assert_eq!(second.assign_role("h3", SiteRole::Proxy), SiteRole::Excluded);
    assert_eq!(apply(&mut second, |sites| sites.changes_for_member("h4", SiteRole::Proxy)), "a.test edge");
    assert_eq!(
        second.changes_for_domain(&domain("b.test", "me@a.test")).unwrap().edits[0].table["hosts"],
        json!(["h2", "h1"])
    );
}
