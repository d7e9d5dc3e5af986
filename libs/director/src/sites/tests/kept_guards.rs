//! Guards fail closed: only the service that set one, or an administrator, removes it.

use proptest::prelude::*;

use super::requests::Answer;
use super::*;
use crate::sites::kept_guards::KeptGuards;

type Claimant = (&'static str, &'static str, Option<&'static str>);

const WIKI: Claimant = ("h1", "wiki", Some("host=a.apps.test share=api private=true"));
const API: Claimant = ("h2", "api", Some("host=a.apps.test path=/api share=wiki"));
const LOGIN: &str = r#"{"basic_auth":"ann:{SHA}W6ph5Mm5Pz8GgiULbPgzG37mj9g="}"#;
const STRANGER: [u8; 4] = [203, 0, 113, 9];
const PATHS: [&str; 3] = ["/", "/api", "/admin"];

fn delegated(text: &str) -> Cluster {
    let mut cluster = Cluster::new();
    cluster.write(SitesEntryKind::Settings, "login", LOGIN, None).unwrap();
    cluster.write(SitesEntryKind::Settings, "lan", r#"{"sources":"192.168.0.0/16"}"#, None).unwrap();
    cluster.write(SitesEntryKind::Delegation, "*.test", text, None).unwrap();
    cluster
}

impl Cluster {
    /// Runs these instances until every grace period is over.
    pub(super) fn run(&mut self, instances: &[Claimant]) {
        self.instances = instances.to_vec();
        for _ in 0..3 {
            self.now_ms += 20_000;
            self.plan();
        }
    }

    /// The outcome of a stranger's request for a.apps.test, without a password.
    fn outcome(&mut self, path: &str) -> Answer {
        self.answer("a.apps.test", path, STRANGER)
    }

    fn forget(&mut self, name: &str) -> String {
        let review = self.planner.forget_guards(name, &self.store).unwrap();
        let notes = review.notes.concat();
        commit(&mut self.store, review, self.now_ms).unwrap();
        notes
    }
}

#[test]
fn privacy_outlasts_its_container_until_that_drops_it_or_it_is_forgotten() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.run(&[WIKI, API]);
    assert_eq!(cluster.plan().warnings, []);
    cluster.run(&[API]);
    assert_eq!(cluster.outcome("/api"), Answer::Refused);
    assert_eq!(cluster.plan().warnings[0].what, "a.apps.test keeps `private` of wiki on h1");

    cluster.run(&[API, ("h1", "wiki", Some("host=a.apps.test share=api"))]);
    assert_eq!((cluster.outcome("/api"), cluster.plan().warnings), (Answer::Passes, Vec::new()));

    cluster.run(&[WIKI, API]);
    assert_eq!(cluster.forget("a.apps.test"), "", "its container runs");
    cluster.run(&[API]);
    assert!(cluster.forget("*.test").contains("removes protection from a.apps.test: `private` of wiki on h1"));
    assert_eq!(cluster.outcome("/api"), Answer::Passes);

    cluster.run(&[WIKI, API]);
    cluster.run(&[API]);
    assert_eq!(cluster.outcome("/api"), Answer::Refused, "the earlier `site forget` is spent");
}

#[test]
fn defined_site_gets_the_privacy_of_its_own_container_and_of_no_stranger() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.write(SitesEntryKind::Site, "a.apps.test", r#"{"to":"wiki"}"#, None).unwrap();
    cluster.run(&[("h1", "other", WIKI.2), ("h3", "wiki", WIKI.2)]);
    assert_eq!(cluster.outcome("/"), Answer::Passes);
    cluster.run(&[WIKI]);
    assert_eq!(cluster.outcome("/"), Answer::Refused);
}

#[test]
fn new_host_takes_the_guards_of_one_that_saw_them() {
    let mut witness = delegated(r#"{"hosts":"all"}"#);
    witness.run(&[WIKI, API]);
    witness.run(&[API]);

    let mut presences = presence::ProxyPresences::default();
    presences.handle_document(OTHER, &mut sites::parse(&witness.plan().published));
    let mut guards = KeptGuards::default();
    guards.merge(presences.guards_of(OTHER).unwrap(), &witness.store);
    assert!(guards.forget("a.apps.test", &witness.store).notes[0].contains("`private` of wiki"));

    witness.forget("a.apps.test");
    let mut late = KeptGuards::default();
    late.merge(presences.guards_of(OTHER).unwrap(), &witness.store);
    assert!(late.is_empty());
}

#[test]
fn list_on_a_path_guards_only_that_path_and_stays_on_it() {
    let root = ("h1", "vault", Some("host=a.apps.test share=admin,inner"));
    let admin = ("h1", "admin", Some("host=a.apps.test path=/admin share=vault visitors=192.168.0.0/16"));
    let inner = ("h2", "inner", Some("host=a.apps.test path=/admin/x share=vault"));
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    let assert_guarded = |cluster: &mut Cluster| {
        let answers = ["/", "/admin", "/admin/x", "/ADMIN"].map(|path| cluster.outcome(path));
        assert_eq!(answers, [Answer::Passes, Answer::Refused, Answer::Refused, Answer::Unserved]);
        assert_eq!(cluster.answer("a.apps.test", "/admin", [192, 168, 1, 1]), Answer::Passes);
    };

    cluster.run(&[root, admin, inner]);
    assert_guarded(&mut cluster);
    cluster.run(&[root, inner]);
    assert_guarded(&mut cluster);
    cluster.write(SitesEntryKind::Site, "a.apps.test", r#"{"to":"vault"}"#, None).unwrap();
    assert_guarded(&mut cluster);
}

#[test]
fn label_that_hid_a_whole_name_in_the_last_release_does_so_until_it_is_forgotten() {
    let root = ("h1", "vault", Some("host=a.apps.test share=admin"));
    for claim in [
        "host=a.apps.test path=/admin share=vault visitors=devices",
        "host=a.apps.test path=/admin share=vault private=true",
        "host=a.apps.test path=/admin share=vault settings=mine",
    ] {
        let mut cluster = delegated(r#"{"hosts":"all"}"#);
        cluster.write(SitesEntryKind::Settings, "mine", r#"{"visitors":"devices"}"#, None).unwrap();
        cluster.run(&[root, ("h1", "admin", Some(claim))]);

        let old_file = cluster.save().to_string().replace(r#""is_path_only":true,"#, "");
        cluster.planner = SitePlanner::load(serde_json::from_str(&old_file).unwrap());
        assert_eq!(cluster.outcome("/"), Answer::Refused, "{claim}");
        assert!(cluster.plan().warnings[0].what.ends_with("of admin/admin on h1 for the whole name"), "{claim}");

        cluster.forget("a.apps.test");
        assert_eq!([cluster.outcome("/"), cluster.outcome("/admin")], [Answer::Passes, Answer::Refused], "{claim}");
    }
}

#[test]
fn mistyped_name_cannot_be_forgotten() {
    let mut cluster = delegated(r#"{"hosts":"all"}"#);
    cluster.run(&[WIKI]);
    assert_eq!(cluster.planner.forget_guards("a.aps.test", &cluster.store).unwrap_err().code, "NOT_FOUND");
}

/// The labels that the name's owner may have. No container changes its own.
const ROOTS: [&str; 5] = [
    "host=a.apps.test share=api,admin private=true",
    "host=a.apps.test share=api,admin visitors=devices",
    "host=a.apps.test share=api,admin settings=login",
    "host=a.apps.test share=api,admin settings=lan",
    "host=a.apps.test share=api,admin",
];

#[derive(Debug, Clone)]
enum Step {
    Toggle(usize),
    Wait(u64),
    LoseHost,
    Restart,
    /// A site without guards takes the name, or the names around it.
    Define(&'static str),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let step = prop_oneof![
        6 => (0..5_usize).prop_map(Step::Toggle),
        3 => (1_000..40_000_u64).prop_map(Step::Wait),
        1 => Just(Step::LoseHost),
        1 => Just(Step::Restart),
        1 => proptest::sample::select(&["a.apps.test", "*.apps.test", "*"][..]).prop_map(Step::Define),
    ];
    proptest::collection::vec(step, 30)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(40))]

    #[test]
    fn no_step_but_an_explicit_one_lets_a_refused_request_pass(root in 0..ROOTS.len(), has_login: bool, steps in steps()) {
        let all: [Claimant; 5] = [
            ("h1", "wiki", Some(ROOTS[root])),
            API,
            ("h3", "admin", Some("host=a.apps.test path=/admin share=wiki settings=login")),
            ("h2", "wiki", Some(ROOTS[4])),
            ("h3", "successor", Some("a.apps.test")),
        ];
        let mut cluster = delegated(if has_login { r#"{"hosts":"all","settings":"login"}"# } else { r#"{"hosts":"all"}"# });
        if has_login {
            cluster.write(SitesEntryKind::Site, "*", r#"{"to":"wiki"}"#, None).unwrap();
        }
        cluster.run(&all[..3]);
        let refused = Vec::from_iter(PATHS.into_iter().filter(|path| cluster.outcome(path) == Answer::Refused));
        prop_assert!(refused.contains(&"/admin"));

        for step in steps {
            match step {
                Step::Toggle(number) if cluster.instances.contains(&all[number]) => cluster.instances.retain(|it| *it != all[number]),
                Step::Toggle(number) => cluster.instances.push(all[number]),
                Step::Wait(time_ms) => cluster.now_ms += time_ms,
                Step::LoseHost => cluster.instances.retain(|(host, ..)| *host != "h1"),
                Step::Restart => cluster.restart(),
                Step::Define(name) => cluster.write(SitesEntryKind::Site, name, r#"{"to":"wiki","compress":true}"#, None).unwrap(),
            }
            for path in &refused {
                prop_assert_ne!(cluster.outcome(path), Answer::Passes, "{} after {:?}", path, step);
            }
            cluster.is_listening = false;
        }
    }
}
