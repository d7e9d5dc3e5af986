//! `export`, `diff` and `apply` against a daemon that stores texts as they are.

#![allow(clippy::unwrap_used, reason = "a panic is how a test fails")]

use std::collections::BTreeMap;
use std::io::Write as _;
use std::process::{Command, Output, Stdio};
use std::sync::{Arc, Mutex};

use overlay_control::api::{
    BaseVersion, ChangeReport, ChangeSet, ChangeSource, DefinitionFault, DefinitionInfo, DefinitionList,
    DefinitionRequest, Request, Response, SiteDefinition, SiteList, SiteRequest,
};
use overlay_control::{ApiError, Code};
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionId};
use overlay_wire::gossip::sites::SitesEntryKind;
use serde_json::{Value, json};

use crate::support::{Daemon, code, stderr, stdout};

const EXAMPLE: &str = include_str!("../../../examples/cluster.toml");
/// The daemon refuses every definition with this address.
const TAKEN: &str = "192.0.2.66";

#[derive(Default)]
struct Store {
    texts: BTreeMap<DefinitionId, String>,
    version: u8,
    /// The number of writes that another command will overtake.
    rivals: u8,
    trial_ms: Option<u64>,
}

impl Store {
    fn answer(&mut self, request: &Request) -> Result<Response, ApiError> {
        match request {
            Request::Definition(DefinitionRequest::Read { .. }) => {
                let info = |(key, text): (DefinitionId, String)| DefinitionInfo { base: self.base(&key), key, text };
                let definitions = self.texts.clone().into_iter().map(info).collect();
                let on_trial = self.texts.keys().filter(|_| self.trial_ms.is_some()).cloned().collect();
                Ok(Response::Definitions(DefinitionList {
                    definitions,
                    notes: vec!["a remark".to_owned()],
                    on_trial,
                    rights: [].into(),
                }))
            }
            Request::Definition(DefinitionRequest::Check(changes)) => {
                self.check(changes).map(Response::DefinitionChanges)
            }
            Request::Definition(DefinitionRequest::Write(changes)) => {
                self.write(changes).map(Response::DefinitionChanges)
            }
            Request::Definition(DefinitionRequest::Prune(request)) => {
                self.write(&request.changes).map(Response::DefinitionChanges)
            }
            Request::Site(SiteRequest::List) => Ok(Response::Sites(SiteList::default())),
            _ => Err(error(Code::Unsupported)),
        }
    }

    fn base(&self, key: &DefinitionId) -> BaseVersion {
        if self.texts.contains_key(key) {
            BaseVersion::Version(VersionId([self.version; 16]))
        } else {
            BaseVersion::Absent
        }
    }

    fn check(&self, request: &ChangeSet) -> Result<ChangeReport, ApiError> {
        assert_eq!(request.source, ChangeSource::File);
        let mut report = ChangeReport::default();

        for change in &request.changes {
            let key = change.key.clone();
            if change.base != self.base(&key) {
                return Err(error(Code::Stale));
            }
            if change.text.as_ref().is_some_and(|text| text.contains(TAKEN)) {
                report.faults.push(DefinitionFault {
                    key,
                    field: Some("address".to_owned()),
                    error: error(Code::Conflict),
                });
            } else if change.text.as_ref() != self.texts.get(&key) || self.trial_ms.is_some() {
                report.changed.push(key);
            }
        }
        Ok(report)
    }

    fn write(&mut self, request: &ChangeSet) -> Result<ChangeReport, ApiError> {
        if self.rivals > 0 {
            self.rivals -= 1;
            self.version += 1;
        }

        let report = self.check(request)?;
        for change in request.changes.clone() {
            match change.text {
                Some(text) => self.texts.insert(change.key, text),
                None => self.texts.remove(&change.key),
            };
        }
        self.trial_ms = request.trial_ms;
        Ok(report)
    }
}

struct Cluster {
    daemon: Daemon,
    store: Arc<Mutex<Store>>,
}

impl Cluster {
    fn with(file: &str) -> Self {
        let store = Arc::new(Mutex::new(Store::default()));
        let shared = Arc::clone(&store);
        let daemon = Daemon::current(move |request| Ok(vec![shared.lock().unwrap().answer(request)?]));

        let cluster = Self { daemon, store };
        cluster.expect(0, "apply -", file);
        cluster
    }

    /// Runs a command with a file on standard input, and returns all that it prints.
    #[track_caller]
    fn expect(&self, exit: i32, line: &str, file: &str) -> String {
        let output = run(&mut command(&self.daemon, line), file.as_bytes());
        let printed = stdout(&output) + &stderr(&output);
        assert_eq!(code(&output), exit, "{printed}");
        printed
    }

    fn export(&self) -> String {
        stdout(&self.daemon.ctl(&["export"]))
    }
}

fn error(code: Code) -> ApiError {
    ApiError::new(code, "refused", "a cause", "a step")
}

fn command(daemon: &Daemon, line: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_overlayctl"));
    command.env("OVERLAY_SOCKET", &daemon.socket).args(line.split(' '));
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    command
}

fn run(command: &mut Command, input: &[u8]) -> Output {
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    child.wait_with_output().unwrap()
}

#[test]
fn export_changes_nothing_here_and_gives_the_same_bytes_elsewhere() {
    let cluster = Cluster::with(&format!("{EXAMPLE}sample_percent = 33.333333333333336\n"));
    let exported = cluster.export();

    assert!(stderr(&cluster.daemon.ctl(&["export"])).starts_with("note: a remark\nnote: each host keeps its own"));
    assert_eq!(cluster.expect(0, "apply - --prune", &exported), "unchanged\n");
    assert_eq!(cluster.expect(0, "diff -", &exported), "no difference\n");
    assert_eq!(Cluster::with(&exported).export(), exported);

    let utf16: Vec<u8> = format!("\u{feff}{exported}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    assert_eq!(code(&run(&mut command(&cluster.daemon, "diff -"), &utf16)), 0);
}

#[test]
fn edited_file_is_shown_by_diff_and_listed_by_apply() {
    let cluster = Cluster::with("[network.old]\n[site.a]\nto = 'one'");
    let file = "[network.new]\n[site.a]\nto = 'two'";

    let shown = cluster.expect(1, "diff -", file);
    for expected in ["+ [network.new]", "--prune` removes it\n- [network.old]", "- to = \"one\"\n+ to = \"two\""] {
        assert!(shown.contains(expected), "{shown}");
    }
    assert!(cluster.expect(0, "apply -", file).starts_with("added the network new\nchanged the site a\n"));

    let answer: Value = serde_json::from_str(&cluster.expect(1, "diff - --json", file)).unwrap();
    let lines = json!([{ "sign": "-", "line": "[network.old]" }]);
    assert_eq!(answer["changes"], json!([{ "kind": "network", "name": "old", "effect": "removed", "lines": lines }]));

    assert_eq!(cluster.expect(0, "apply - --prune", file), "removed the network old\n");
    cluster.expect(0, "diff -", file);
}

#[test]
fn file_on_trial_is_a_difference_and_is_confirmed_by_applying_it() {
    let cluster = Cluster::with("format = 1");
    cluster.expect(0, "apply - --confirm 2m", "[network.a]");
    assert_eq!(cluster.store.lock().unwrap().trial_ms, Some(120_000));

    assert!(cluster.export().contains("# On trial, and not confirmed: the network a"));
    assert!(cluster.expect(1, "diff -", "[network.a]").contains("would end the trial of the network a"));
    assert!(cluster.expect(0, "apply -", "[network.a]").starts_with("confirmed the network a\n"));
}

#[test]
fn table_that_puts_a_service_into_the_mesh_unawares_gets_a_warning() {
    let cluster = Cluster::with("format = 1");
    let file = "[service.cache]\nports = [6379]";

    assert!(cluster.expect(1, "diff -", file).contains("puts cache into the mesh"));
    assert!(cluster.expect(0, "apply -", file).contains("[service_definition.cache]"));
    assert!(!cluster.expect(0, "apply -", file).contains("mesh"));
}

#[test]
fn setting_of_a_service_among_its_rules_names_its_option() {
    let cluster = Cluster::with("format = 1");
    assert!(cluster.expect(2, "service add shop --set lb=rr", "").contains("service set shop --lb VALUE"));
}

#[test]
fn overtaken_apply_reads_again() {
    let cluster = Cluster::with("[network.a]");
    cluster.store.lock().unwrap().rivals = 2;
    assert_eq!(cluster.expect(0, "apply -", "[network.a]\ninternal = true"), "changed the network a\n");
}

#[test]
fn bad_file_changes_nothing_and_gets_the_daemons_faults_too() {
    let cluster = Cluster::with(EXAMPLE);
    let before = cluster.export();
    let file = format!("[network.fine]\n[public.web]\naddress = '{TAKEN}'\n[site.a]\nto = 1\n");

    let printed = cluster.expect(2, "apply - --prune", &file);
    assert!(
        printed.starts_with("standard input:3: public.\"web\".address: a cause; a step\nstandard input:5: "),
        "{printed}"
    );
    let answer: Value = serde_json::from_str(&cluster.expect(2, "diff - --json", &file)).unwrap();
    assert_eq!(answer["mistakes"][1]["line"], 5);

    for failed_export in ["", "# nothing\n", before.split("[proxy").next().unwrap()] {
        cluster.expect(2, "apply - --prune", failed_export);
    }
    assert_eq!(cluster.export(), before);
}

#[test]
fn definition_of_a_later_release_is_named_and_never_pruned() {
    let cluster = Cluster::with("format = 1");
    cluster.store.lock().unwrap().texts.insert(DefinitionId::new(DefinitionKind(200), "future"), "{}".to_owned());

    assert!(cluster.expect(0, "export --quiet", "").contains("future is left out"));
    assert_eq!(cluster.expect(0, "apply - --prune", &cluster.export()), "unchanged\n");
}

#[test]
fn secret_is_never_printed_and_reaches_a_new_cluster_by_its_variable() {
    let file = "[site.a]\nto = 'a'\nrequest_headers.set.authorization = 'hunter2'";
    let cluster = Cluster::with(file);
    let exported = cluster.export();
    assert_eq!(cluster.expect(0, "apply -", &exported), "unchanged\n");

    let shown = cluster.expect(1, "diff -", &file.replace('2', "3"));
    assert!(shown.contains("has another value"), "{shown}");
    assert!(!shown.contains("hunter") && !exported.contains("hunter"));

    let rebuilt = Cluster::with("format = 1");
    let variable = exported.split('"').find(|word| word.starts_with("OVERLAY_SECRET_")).unwrap();
    assert!(rebuilt.expect(2, "apply -", &exported).contains(variable));
    run(command(&rebuilt.daemon, "apply -").env(variable, "hunter2"), exported.as_bytes());
    rebuilt.expect(0, "diff -", file);
}

#[test]
fn diff_exits_with_1_only_for_a_difference() {
    let broken = Daemon::current(|_| Err(error(Code::Internal)));
    assert_eq!(code(&run(&mut command(&broken, "diff -"), EXAMPLE.as_bytes())), 2);
    assert_eq!(code(&broken.ctl(&["diff", "/no/such/file"])), 2);

    let cluster = Cluster::with("format = 1");
    let (_, unread) = std::io::pipe().unwrap();
    assert_eq!(code(&run(command(&cluster.daemon, "diff -").stdout(unread), EXAMPLE.as_bytes())), 1);
}

#[test]
fn site_export_escapes_characters_that_steer_a_terminal() {
    let text = json!({ "rule": [{ "to": "a", "query": { "q": "a\u{200f}\u{202e}\u{85}b" } }] }).to_string();
    let site = SiteDefinition { subject: SitesEntryKind::Site, name: "a".to_owned(), text: Some(text) };
    let daemon = Daemon::current(move |request| match request {
        Request::Site(SiteRequest::List) => Ok(vec![Response::Sites(SiteList::default())]),
        _ => Ok(vec![Response::SiteDefinitions(vec![site.clone()])]),
    });
    assert!(stdout(&daemon.ctl(&["site", "export"])).contains(r#""a\u200F\u202E\u0085b""#));
}
