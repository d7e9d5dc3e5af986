//! The meaning of signed sites that date from 0.3.0.

use overlay_control::api::ChangeSource;
use overlay_routes::site;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, ImportedVersion};
use overlay_wire::HostId;
use overlay_wire::definition::{
    Content, DefinitionId, DefinitionKind, DefinitionVersion, VersionAuthor, VersionBranch,
};
use serde_json::{Value, json};

use super::{inherit, text_at};
use crate::proposal::Proposal;

fn key() -> DefinitionId {
    DefinitionId::new(DefinitionKind::SITE, "a.test")
}

/// Returns a store with what 0.3.0 has written.
fn imported(definitions: &[(DefinitionId, Value)]) -> Definitions {
    let imports = definitions.iter().map(|(key, table)| ImportedVersion {
        key: key.clone(),
        rank: 5,
        content: Content { text: Some(table.to_string()), trial: None },
        author: VersionAuthor { host: HostId([1; 16]), name: "h1".to_owned() },
    });

    let mut store = Definitions::default();
    store.import(imports, 5);
    store
}

/// Returns a store in which a later release has written the site over one from 0.3.0, or for the first time.
fn written(table: &Value, imported_rank: u64) -> Definitions {
    let old = imported(&[(key(), table.clone())]).current(&key()).unwrap().version().clone();
    let version = DefinitionVersion {
        rank: 9,
        at_ms: 9,
        imported_rank,
        history: vec![VersionBranch { id: 1, length: 1 }],
        ..old
    };

    let mut store = Definitions::default();
    store.extend([DefinitionEntry::new(version, None).into()]);
    store
}

fn meaning_of(store: &Definitions) -> Value {
    serde_json::from_str(&text_at(store, store.current(&key()).unwrap(), 10).unwrap()).unwrap()
}

#[test]
fn site_from_0_3_keeps_its_defaults_as_explicit_keys() {
    let login = |sign_in: &str| json!({ "to": "auth", "path": "/auth", "sign_in": sign_in });
    let rules = json!([{ "forward_auth": login("/start?rd=") }, { "forward_auth": login("https://b.test/?rd=") }]);
    let site = meaning_of(&imported(&[(key(), json!({ "to": "a", "rule": rules }))]));

    assert_eq!(site["normalise_paths"], true);
    assert_eq!(site["rule"][0]["return_url"], true);
    assert_eq!(site["rule"][1]["return_url"], Value::Null);
    overlay_routes::Site::parse("a.test", &site.to_string()).unwrap();
}

#[test]
fn new_site_and_chosen_values_stay_as_they_are() {
    let plain = json!({ "to": "a" });
    assert_eq!(meaning_of(&written(&plain, 0)), plain);

    let proxy =
        (DefinitionId::new(DefinitionKind::PROXY, "edge"), json!({ "hosts": ["h1"], "normalise_paths": false }));
    assert_eq!(meaning_of(&imported(&[(key(), plain.clone()), proxy])), plain);
    for site in [json!({ "to": "a", "normalise_paths": false }), json!({ "to": "a", "passthrough": true })] {
        assert_eq!(meaning_of(&imported(&[(key(), site.clone())])), site);
    }
}

#[test]
fn file_from_0_3_changes_nothing_and_its_trial_goes_back_to_the_old_meaning() {
    let current = imported(&[(key(), json!({ "to": "a" }))]);
    let mut table = site::table(r#"{"to":"a"}"#).unwrap();
    assert!(inherit(&current, &key(), &mut table, 10).unwrap().contains("normalise_paths = true"));

    let proposal = Proposal {
        current,
        changes: [].into(),
        trial_ms: Some(1000),
        source: ChangeSource::File,
        named_keys: None,
        now_ms: 10,
    };
    assert!(proposal.edit(&key(), Some(site::text(table))).is_none());

    let Some(DefinitionEdit::Write { content, .. }) = proposal.edit(&key(), None) else { panic!("no removal") };
    assert!(content.trial.unwrap().before.unwrap().contains(r#""normalise_paths":true"#));
}
