//! The meaning of definitions from older releases, and what those releases are told.

use overlay_control::api::ChangeSource;
use overlay_routes::site;
use overlay_routing::definitions::{DefinitionEdit, DefinitionEntry, Definitions, ImportedVersion};
use overlay_wire::HostId;
use overlay_wire::definition::{
    Content, DefinitionId, DefinitionKind, DefinitionVersion, VersionAuthor, VersionBranch,
};
use serde_json::{Value, json};

use super::upgrade::{UpgradedHost, has_warnings, warnings};
use super::{keys, meaning};
use crate::Definition;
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
    serde_json::from_str(&meaning::text_at(store, store.current(&key()).unwrap(), 10).unwrap()).unwrap()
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
    assert!(meaning::warning(&written(&plain, 0), 10).is_none());

    let proxy =
        (DefinitionId::new(DefinitionKind::PROXY, "edge"), json!({ "hosts": ["h1"], "normalise_paths": false }));
    assert_eq!(meaning_of(&imported(&[(key(), plain.clone()), proxy])), plain);
    for site in [json!({ "to": "a", "normalise_paths": false }), json!({ "to": "a", "passthrough": true })] {
        assert_eq!(meaning_of(&imported(&[(key(), site.clone())])), site);
    }
}

#[test]
fn site_that_0_4_has_written_again_gets_a_warning_until_it_says() {
    let unsure = written(&json!({ "to": "a" }), 5);
    assert_eq!(meaning_of(&unsure), json!({ "to": "a" }));
    assert!(meaning::warning(&unsure, 10).unwrap().what.contains("`normalise_paths` of the site a.test"));

    assert!(meaning::warning(&written(&json!({ "to": "a", "normalise_paths": false }), 5), 10).is_none());
    assert!(meaning::warning(&imported(&[(key(), json!({ "to": "a" }))]), 10).is_none());
}

#[test]
fn file_from_0_3_changes_nothing_and_its_trial_goes_back_to_the_old_meaning() {
    let current = imported(&[(key(), json!({ "to": "a" }))]);
    let mut table = site::table(r#"{"to":"a"}"#).unwrap();
    assert!(meaning::inherit(&current, &key(), &mut table, 10).unwrap().contains("normalise_paths = true"));

    let proposal =
        Proposal { current, changes: [].into(), trial_ms: Some(1000), source: ChangeSource::File, now_ms: 10 };
    assert!(proposal.edit(&key(), Some(site::text(table))).is_none());

    let Some(DefinitionEdit::Write { content, .. }) = proposal.edit(&key(), None) else { panic!("no removal") };
    assert!(content.trial.unwrap().before.unwrap().contains(r#""normalise_paths":true"#));
}

#[test]
fn keys_of_0_5_are_taken_out_at_every_depth() {
    let login = json!({ "to": "auth" });
    let site = json!({ "drain_timeout": "1s", "rule": [{ "forward_auth": login, "return_url": true }] });

    let reduced = keys::without_keys_of_0_5(&site.to_string());
    assert_eq!(reduced.as_deref(), Some(r#"{"rule":[{"forward_auth":{"to":"auth"}}]}"#));
    assert_eq!(keys::without_keys_of_0_5(r#"{"path":"/drain_timeout"}"#), None);
}

#[test]
fn upgrade_warns_only_of_what_the_cluster_uses() {
    assert_eq!(["0.3.0", "0.4.0", "0.30.0"].map(has_warnings), [true, false, false]);
    assert_eq!(warnings(&UpgradedHost::default()), [""; 0]);

    let definitions = [
        (DefinitionId::new(DefinitionKind::PROXY, "edge"), r#"{"hosts":["h1"]}"#),
        (DefinitionId::new(DefinitionKind::SITE, "capped.test"), r#"{"to":"a","max_requests":9}"#),
        (DefinitionId::new(DefinitionKind::SITE, "free.test"), r#"{"to":"a"}"#),
        (DefinitionId::new(DefinitionKind::SERVICE, "near"), r#"{"locality":{"mode":"strict"}}"#),
    ];
    let prefix = |text: &str| vec![text.parse().unwrap()];
    let host = UpgradedHost {
        definitions: definitions.map(|(key, text)| (key.clone(), Definition::parse(&key, text).unwrap())).into(),
        announced: prefix("10.9.0.0/16"),
        foreign_peers: vec![("inside".to_owned(), prefix("10.9.1.0/24")), ("apart".to_owned(), prefix("10.8.0.0/24"))],
        has_docker: true,
    };

    let warnings = warnings(&host);
    assert_eq!(warnings.len(), 5);
    for (warning, name) in warnings.iter().zip(["of inside,", "Docker", "edge", "for free.test are", "of near,"]) {
        assert!(warning.contains(name), "{warning}");
    }
}
