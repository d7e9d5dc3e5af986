//! No command and no rebuild from an export lets a refused request pass, unless the command names that guard.

use SitesEntryKind::{Delegation, Proxy, Settings, Site};
use overlay_control::api::{ChangeSource, NamedKeys};
use overlay_routes::site::{self, KeyTable};
use proptest::prelude::*;
use proptest::sample::select;
use serde_json::{Value, json};

use super::requests::Answer;
use super::*;

type Claimant = (&'static str, &'static str, Option<&'static str>);

const NAMES: [&str; 3] = ["wiki.home.test", "nas.home.test", "www.test"];
const PATHS: [&str; 2] = ["/", "/admin"];
const CLIENTS: [[u8; 4]; 3] = [[203, 0, 113, 9], [192, 168, 1, 5], [192, 168, 2, 5]];
const CONTAINERS: [Claimant; 4] = [
    ("h1", "wiki", Some("host=wiki.home.test share=admin")),
    ("h1", "admin", Some("host=wiki.home.test path=/admin share=wiki visitors=192.168.1.0/24")),
    ("h1", "nas", Some("host=nas.home.test visitors=192.168.0.0/16")),
    ("h1", "admin", Some("host=www.test path=/admin settings=login")),
];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verb {
    Add,
    Set,
    Remove,
}

#[derive(Debug, Clone)]
struct Command {
    verb: Verb,
    subject: SitesEntryKind,
    name: &'static str,
    /// The value of `--set`.
    keys: Value,
}

#[derive(Debug, Clone)]
enum Step {
    Run(Command),
    Toggle(usize),
    Restart,
    Rebuild,
}

impl Cluster {
    /// Runs a command as `overlayctl` would, with these keys after `--unset`.
    fn command(&mut self, Command { verb, subject, name, keys }: &Command, unset: &[&str]) -> Result<(), ApiError> {
        let stored =
            self.store.text(&key_of(*subject, name).unwrap(), self.now_ms).map(|text| site::table(text).unwrap());
        let mut table = stored.filter(|_| *verb == Verb::Set).unwrap_or_default();
        let needed = match subject {
            Site => json!({ "to": "wiki" }),
            Delegation | Proxy => json!({ "hosts": ["h1"] }),
            _ => json!({ "compress": true }),
        };
        let keys = keys.as_object().unwrap();
        table.retain(|key, _| !unset.contains(&key.as_str()));
        table.extend(needed.as_object().unwrap().clone().into_iter().chain(keys.clone()));

        let named = NamedKeys {
            set: keys.keys().cloned().collect(),
            unset: unset.iter().map(|key| (*key).to_owned()).collect(),
            in_rules: overlay_routes::closed::rules(keys).flat_map(KeyTable::keys).cloned().collect(),
        };
        let text = (*verb != Verb::Remove).then(|| site::text(table));
        let request = change_set(vec![SiteDefinition { subject: *subject, name: (*name).to_owned(), text }], None);
        let review = self.review(ChangeSet { named_keys: Some(named), ..request });
        commit(&mut self.store, review, self.now_ms)
    }

    /// A new cluster with the export of this one, and the same running containers.
    fn rebuilt(&mut self) -> Self {
        let kept = self.plan().list.kept_guards.into_iter().flat_map(|kept| kept.definitions);
        let all = active_definitions(&self.store, None, self.now_ms).into_iter().chain(kept);
        let file: BTreeMap<_, _> =
            all.map(|definition| ((definition.subject, definition.name.clone()), definition)).collect();

        let mut new = Self::default();
        let request = change_set(file.into_values().collect(), None);
        let review = new.review(ChangeSet { source: ChangeSource::File, ..request });
        commit(&mut new.store, review, 0).unwrap();
        new.run(&self.instances);
        new
    }

    /// The requests with a certain answer.
    fn requests(&mut self, answer: Answer) -> BTreeSet<(&'static str, &'static str, [u8; 4])> {
        let sites = self.proxy_sites();
        let all = NAMES.into_iter().flat_map(|name| PATHS.map(|path| CLIENTS.map(|client| (name, path, client))));
        all.flatten().filter(|(name, path, client)| sites.answer(name, path, *client) == answer).collect()
    }
}

fn command(verb: Verb, subject: SitesEntryKind, name: &'static str, keys: Value) -> Command {
    Command { verb, subject, name, keys }
}

fn login() -> Value {
    json!({ "basic_auth": "ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g=" })
}

fn cluster_with_sets() -> Cluster {
    let mut cluster = Cluster::new();
    cluster.command(&command(Verb::Add, Settings, "login", login()), &[]).unwrap();
    cluster.command(&command(Verb::Add, Settings, "lan", json!({ "sources": "192.168.0.0/16" })), &[]).unwrap();
    cluster
}

#[test]
fn command_that_would_lose_a_guard_is_refused_until_it_names_it() {
    let home = || command(Verb::Add, Delegation, "*.home.test", json!({ "visitors": "devices" }));
    let admin = json!({ "rule": [{ "path": "/admin", "sources": "10.0.0.0/8" }] });
    let none = || json!({});
    for (before, change, key) in [
        (vec![command(Verb::Add, Site, "a.test", login())], command(Verb::Add, Site, "a.test", none()), "basic_auth"),
        (vec![], command(Verb::Add, Settings, "lan", none()), "sources"),
        (
            vec![command(Verb::Add, Site, "a.test", json!({ "sources": "10.0.0.0/8" }))],
            command(Verb::Add, Site, "a.test", admin.clone()),
            "sources",
        ),
        (
            vec![command(Verb::Set, Proxy, "edge", json!({ "settings": "lan" }))],
            command(Verb::Add, Proxy, "edge", none()),
            "settings",
        ),
        (
            vec![command(Verb::Set, Proxy, "edge", json!({ "acme": true }))],
            command(Verb::Add, Proxy, "edge", none()),
            "acme",
        ),
        (
            vec![command(Verb::Add, Site, "a.test", admin)],
            command(Verb::Set, Site, "a.test", json!({ "rule": [{ "path": "/api", "to": "api" }] })),
            "sources",
        ),
        (
            vec![home(), command(Verb::Add, Delegation, "*.test", none())],
            command(Verb::Remove, Delegation, "*.home.test", none()),
            "visitors",
        ),
        (
            vec![home(), command(Verb::Add, Site, "nas.home.test", none())],
            command(Verb::Remove, Delegation, "*.home.test", none()),
            "visitors",
        ),
        (
            vec![command(Verb::Add, Site, "*", none()), command(Verb::Add, Site, "a.test", login())],
            command(Verb::Remove, Site, "a.test", none()),
            "basic_auth",
        ),
    ] {
        let mut cluster = cluster_with_sets();
        before.iter().for_each(|command| cluster.command(command, &[]).unwrap());

        let refusal = cluster.command(&change, &[]).unwrap_err();
        assert!(refusal.next.ends_with(&format!("`--unset {key}`")), "{change:?}: {refusal:?}");
        cluster.command(&change, &[key]).unwrap();
    }
}

#[test]
fn removal_that_leaves_the_name_to_nobody_needs_no_option() {
    let mut cluster = cluster_with_sets();
    cluster.command(&command(Verb::Add, Delegation, "*.test", json!({})), &[]).unwrap();
    cluster.command(&command(Verb::Add, Site, "a.test", login()), &[]).unwrap();
    cluster.command(&command(Verb::Remove, Site, "a.test", json!({})), &[]).unwrap();
}

#[test]
fn export_has_the_guards_of_containers_that_are_gone() {
    let mut cluster = cluster_with_sets();
    cluster.command(&command(Verb::Add, Delegation, "*.test", json!({})), &[]).unwrap();
    cluster.run(&CONTAINERS);
    cluster.command(&command(Verb::Add, Site, "nas.home.test", json!({})), &[]).unwrap();
    cluster.run(&[]);

    let mut rebuilt = cluster.rebuilt();
    let unlabelled = [("h1", "wiki", Some("wiki.home.test")), ("h1", "www", Some("www.test"))];
    cluster.run(&unlabelled);
    rebuilt.run(&unlabelled);
    assert_eq!(rebuilt.requests(Answer::Passes), cluster.requests(Answer::Passes));
    assert_eq!(rebuilt.requests(Answer::Refused).len(), 7);
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let of_names = vec![
        json!({}),
        json!({ "compress": true }),
        json!({ "timeout": "5m" }),
        login(),
        json!({ "visitors": "192.168.0.0/16" }),
        json!({ "sources": "192.168.1.0/24" }),
        json!({ "deny_sources": "192.168.2.0/24" }),
        json!({ "settings": "lan" }),
        json!({ "rule": [{ "path": "/admin", "visitors": "192.168.1.0/24" }] }),
        json!({ "rule": [{ "path": "/admin", "timeout": "1s" }] }),
    ];
    let names = ["wiki.home.test", "nas.home.test", "*.home.test", "*.test", "*"];
    let verbs = || select(vec![Verb::Add, Verb::Set, Verb::Remove]);

    let of_name = (verbs(), select(vec![Site, Delegation]), select(names.to_vec()), select(of_names))
        // A removal has no `--set`.
        .prop_map(|(verb, subject, name, keys)| {
            command(verb, subject, name, if verb == Verb::Remove { json!({}) } else { keys })
        });
    let of_set = (verbs(), select(vec!["lan", "login"]), select(vec![json!({}), json!({ "timeout": "5m" })]))
        .prop_map(|(verb, name, keys)| command(verb, Settings, name, keys));
    let of_proxy = (select(vec![Verb::Add, Verb::Set]), select(vec![json!({}), json!({ "settings": "lan" })]))
        .prop_map(|(verb, keys)| command(verb, Proxy, "edge", keys));

    let step = prop_oneof![
        12 => of_name.prop_map(Step::Run),
        1 => of_set.prop_map(Step::Run),
        1 => of_proxy.prop_map(Step::Run),
        4 => (0..CONTAINERS.len()).prop_map(Step::Toggle),
        1 => Just(Step::Restart),
        1 => Just(Step::Rebuild),
    ];
    proptest::collection::vec(step, 25)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    /// No step widens a value, switches a guard off or declines one, so none may open anything.
    #[test]
    fn no_step_opens_what_it_does_not_name(steps in steps()) {
        let mut cluster = cluster_with_sets();
        cluster.command(&command(Verb::Add, Delegation, "*.test", json!({})), &[]).unwrap();
        cluster.run(&CONTAINERS);

        for step in steps {
            let refused = cluster.requests(Answer::Refused);
            let was_closed = cluster.codes().contains(&"SITE_CLOSED".to_owned());
            let mut running = cluster.instances.clone();
            match &step {
                Step::Run(command) => _ = cluster.command(command, &[]),
                Step::Toggle(at) if running.contains(&CONTAINERS[*at]) => running.retain(|it| *it != CONTAINERS[*at]),
                Step::Toggle(at) => running.push(CONTAINERS[*at]),
                Step::Restart => cluster.restart(),
                Step::Rebuild => cluster = cluster.rebuilt(),
            }
            cluster.is_listening = false;
            cluster.run(&running);

            // A closed site refuses even what its guards admit, and defining its missing set is the way to open it.
            let opened = &refused & &cluster.requests(Answer::Passes);
            prop_assert!(opened.is_empty() || was_closed, "{opened:?} after {step:?}");
        }
    }
}
