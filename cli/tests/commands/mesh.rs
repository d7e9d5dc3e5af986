//! The mesh's commands: which changes they send, and what they show.

use std::cell::Cell;
use std::sync::mpsc;

use overlay_control::api::{
    ApiError, BaseVersion, ChangeReport, ChangeSet, DefinitionAuthor, DefinitionInfo, DefinitionList,
    DefinitionRequest, MeshRequest, Request, Response, ServiceRequest, ServiceResponse, SiteDefinition, SiteRequest,
    TraceRequest,
};
use overlay_control::codes::Code;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::gossip::sites::SitesEntryKind;
use overlay_wire::service::{MESH_META, TimeSpan};
use serde_json::{Value, json};

use crate::answers;
use crate::support::{Answer, Daemon, code, stderr, stdout};

/// The definitions that the daemon has.
const KNOWN: [(SitesEntryKind, &str, &str); 3] = [
    (SitesEntryKind::Site, "a.test", r#"{"to":"web"}"#),
    (SitesEntryKind::Service, "web", r#"{"timeout":"2s"}"#),
    (SitesEntryKind::Service, "old", "{}"),
];
/// The rules of `web`, as its proxy gets them.
const RULES: &str = r#"{"to":"web","rule":[
    {"path":"/v2","to":"next","rewrite":{"prefix":"/items"},"fault":{"delay":"2s","percent":10}},
    {"path":"/broken","fault":{"status":418}}]}"#;

fn refused(code: Code) -> Answer {
    Err(ApiError::new(code, "nothing was changed", "it is refused", "try another"))
}

fn response(value: Value) -> Answer {
    Ok(vec![serde_json::from_value(value).expect("a response")])
}

/// A host without sites. The service `web` is in its mesh, and all its instances have the label too.
fn answer(request: &Request) -> Answer {
    match request {
        Request::Site(SiteRequest::Read { only }) => {
            let all = KNOWN.map(|(subject, name, text)| SiteDefinition {
                subject,
                name: name.into(),
                text: Some(text.into()),
            });
            let is_selected =
                |it: &SiteDefinition| only.as_ref().is_none_or(|only| *only == (it.subject, it.name.clone()));
            Ok(vec![Response::SiteDefinitions(all.into_iter().filter(is_selected).collect())])
        }
        Request::Site(SiteRequest::List) => Ok(vec![Response::Sites(Default::default())]),
        Request::Site(SiteRequest::Gateways { .. }) => Ok(vec![Response::GatewayWays(None)]),
        Request::Site(SiteRequest::Show { .. } | SiteRequest::Figures | SiteRequest::Tap { .. }) => {
            refused(Code::NotFound)
        }
        Request::Service(ServiceRequest::Show { name }) if name != "web" => refused(Code::NotFound),
        Request::Service(ServiceRequest::Show { .. } | ServiceRequest::List) => {
            let mut responses = answers::answer(&Request::Service(ServiceRequest::List))?;
            if let Some(Response::Service(answer)) = responses.first_mut()
                && let ServiceResponse::Services(services) = &mut **answer
            {
                services[0].public = None;
                services[0].defined_by = Some(DefinitionAuthor { host: "h1".into(), at_ms: 1 });
                services[0].vips = vec![[10, 96, 0, 7].into()];
                services[0]
                    .instances
                    .iter_mut()
                    .for_each(|it| _ = it.instance.meta.insert(MESH_META.0.into(), MESH_META.1.into()));
            }
            Ok(responses)
        }
        Request::Mesh(MeshRequest::Status) => response(json!({ "mesh": {
            "proxy": "running", "addresses": ["10.42.1.9"], "connections": 3,
            "services": [{ "name": "web", "port": 80, "source": "definition", "to": ["web", "next"], "instances": 2 }],
        }})),
        Request::Mesh(MeshRequest::Tables) => {
            let pool = |id, address| json!([{ "id": id, "host": "h2", "address": address, "weight": 1 }]);
            response(json!({ "mesh_tables": {
                "services": [{
                    "name": "web", "addresses": ["10.96.0.7"], "port": 80, "pools": [],
                    "rules": { "site": { "name": "web", "text": RULES, "scope": "s" } },
                }],
                "pools": { "web s": pool("web-1", "10.42.2.7:8080"), "next s": pool("next-1", "10.42.2.8:8080") },
            }}))
        }
        Request::Mesh(MeshRequest::Figures) => Ok(vec![Response::MeshFigures(Vec::new())]),
        Request::Trace(request) => packets(request),
        _ => answers::answer(request),
    }
}

/// A service that has `--affinity`, and is not in the mesh.
fn sticky_service() -> Answer {
    let mut responses = answers::answer(&Request::Service(ServiceRequest::List))?;
    if let Some(Response::Service(answer)) = responses.first_mut()
        && let ServiceResponse::Services(services) = &mut **answer
    {
        services[0].name = "sticky".to_owned();
        services[0].definition.affinity.timeout = TimeSpan::from_secs(60);
    }
    Ok(responses)
}

/// The client `stranger` finds the proxy down. Instances allow only `GET /items`.
fn packets(TraceRequest { from, to, port, .. }: &TraceRequest) -> Answer {
    let step = |host, step, outcome| json!({ "host": host, "step": step, "outcome": outcome, "text": "text" });
    let rest = [step("h1", "policy", "pass"), step("h2", "requests", "pass"), step("h2", "delivery", "pass")];
    let steps = match (from.as_str(), to.as_str()) {
        ("stranger", "10.96.0.7") => vec![step("h1", "mesh", "path_down")],
        (_, "10.96.0.7") => [&[step("h1", "mesh", "pass")], &rest[..]].concat(),
        (_, "10.42.2.7" | "10.42.2.8") => rest.to_vec(),
        _ => return refused(Code::NotFound),
    };
    response(json!({ "trace": {
        "packet": "", "from": "10.42.1.5", "to": to, "protocol": 6, "source_port": 1, "port": port,
        "outcome": steps[steps.len() - 1]["outcome"], "steps": steps,
        "checks": [
            { "by": "rule 1", "action": "allow", "requests": "GET /items", "is_audited": false },
            { "by": "rule 2", "action": "deny", "requests": null, "is_audited": false },
        ],
    }}))
}

/// The definitions of [`KNOWN`], and that of the service `web`.
fn stored() -> Vec<DefinitionInfo> {
    let http = KNOWN.map(|(subject, name, text)| (DefinitionKind::of_subject(subject).expect("a kind"), name, text));
    let all = http.into_iter().chain([(DefinitionKind::SERVICE, "web", "{}")]);
    all.map(|(kind, name, text)| DefinitionInfo {
        key: DefinitionId::new(kind, name),
        text: text.to_owned(),
        base: BaseVersion::Any,
    })
    .collect()
}

/// Accepts all changes, and describes each to the test.
fn accept(request: &ChangeSet, sender: &mpsc::Sender<String>) -> Answer {
    let trial = request.trial_ms.map(|ms| format!(" for {ms}")).unwrap_or_default();
    for change in &request.changes {
        let description = match (change.key.kind, change.text.as_deref()) {
            (DefinitionKind::SERVICE, Some(_)) => "define".to_owned(),
            (DefinitionKind::SERVICE, None) => "remove".to_owned(),
            (_, text) => format!("{} {}{trial}", change.key.name, text.unwrap_or("removed")),
        };
        sender.send(description).expect("the test listens");
    }

    let changed = request.changes.iter().map(|change| change.key.clone()).collect();
    Ok(vec![Response::DefinitionChanges(ChangeReport { changed, ..ChangeReport::default() })])
}

/// Runs a command, in which `FILE` stands for a file with this text.
/// Returns the changes that it has asked for, and all its output.
fn changes(command: &str, text: &str) -> (Vec<String>, String) {
    let (sender, changes) = mpsc::channel();
    let daemon = Daemon::current(move |request| match request {
        Request::Definition(DefinitionRequest::Read { .. }) => {
            Ok(vec![Response::Definitions(DefinitionList { definitions: stored(), ..DefinitionList::default() })])
        }
        Request::Definition(DefinitionRequest::Write(request)) => accept(request, &sender),
        Request::Definition(DefinitionRequest::Prune(request)) => accept(&request.changes, &sender),
        Request::Service(ServiceRequest::Show { name }) if name == "sticky" => sticky_service(),
        Request::Service(ServiceRequest::List) => sticky_service(),
        _ => answer(request),
    });
    let file = daemon.socket.with_file_name("file.toml");
    std::fs::write(&file, text).expect("a file");
    let args = command.split(' ').map(|word| if word == "FILE" { file.to_str().expect("text") } else { word });
    let output = daemon.ctl(&args.collect::<Vec<_>>());
    (changes.try_iter().collect(), stdout(&output) + &stderr(&output))
}

#[test]
fn options_of_the_mesh_change_only_the_rules() {
    for (command, expected, message) in [
        ("service set web --http", &[r#"web {"timeout":"2s"}"#][..], "active"),
        ("service set new --http --confirm 1m", &["new {} for 60000"], "there is no service new yet"),
        ("service set web --set fault.status=503 --unset timeout", &[r#"web {"fault":{"status":503}}"#], ""),
        ("service set web --rules FILE", &[r#"web {"rule":[{"path":"/a","to":"b"}]}"#], ""),
        ("service set web --no-http", &["web removed"], "stays in the mesh, because all its instances have the label"),
        ("service set new --unset timeout", &[], "unchanged"),
        ("service set web --set cache=true --port 81", &[], "only a site has this key"),
        ("service set web --http --port 81 --confirm 1m", &[], "rolls back only the rules"),
        ("service add new --http --port 81", &["new {}", "define"], "service new is in the mesh"),
        ("service set web --no-http --connect-retries 9", &["web removed", "define"], ""),
        ("service set web --port 81", &["define"], "is defined"),
        ("service rm web", &["web removed", "remove"], "the rules of service web are removed"),
        ("service rm old", &["old removed"], "the rules of service old are removed"),
        ("mesh set --set access_log=true", &[r#"mesh {"access_log":true}"#], "active"),
    ] {
        let (changes, output) = changes(command, "[[rule]]\npath = '/a'\nto = 'b'");
        assert_eq!(changes, expected, "{command}: {output}");
        assert!(output.contains(message), "{command}: {output}");
    }
}

#[test]
fn pruning_removes_only_the_kinds_that_the_file_is_about() {
    let (site, service) = ("[site.'b.test']\nto = 'b'\n", "[service.web]\n");
    for (text, expected) in [
        (site.to_owned(), &["a.test"][..]),
        (service.to_owned(), &["old"]),
        ("[mesh]\naccess_log = true".to_owned(), &[]),
        (format!("{site}{service}"), &["a.test", "old"]),
    ] {
        let (changes, output) = changes("site apply --prune FILE", &text);
        let removed: Vec<&str> = changes.iter().filter_map(|it| it.strip_suffix(" removed")).collect();
        assert_eq!(removed, expected, "{text}: {output}");
        assert!(changes.len() > removed.len(), "{text}: {output}");
    }
}

#[test]
fn services_show_their_part_in_the_mesh() {
    let daemon = Daemon::current(answer);
    let shown = stdout(&daemon.ctl(&["service", "show", "web"]));
    assert!(shown.contains("HTTP at 80, by definition") && shown.contains("timeout = \"2s\""), "{shown}");
    let json: Value = serde_json::from_slice(&daemon.ctl(&["-j", "service", "show", "web"]).stdout).expect("JSON");
    assert_eq!(json!([json["name"], json["mesh"][0]["port"], json["rules"]["timeout"]]), json!(["web", 80, "2s"]));
    assert!(stdout(&daemon.ctl(&["service", "list"])).contains("MESH"));
    let status = stdout(&daemon.ctl(&["mesh", "status"]));
    assert!(status.contains("host: running") && status.contains("web, next"), "{status}");
}

#[test]
fn top_and_tap_show_the_mesh_on_a_host_without_sites() {
    let readings = Cell::new(0);
    let daemon = Daemon::current(move |request| match request {
        Request::Mesh(MeshRequest::Figures) => {
            let iteration = readings.replace(readings.get() + 1);
            let counts = json!({
                "service": "api", "statuses": [0, 90 * iteration, 0, 0, 10 * iteration], "events": { "audited": 7 * iteration },
                "waits": [0, 95 * iteration, 0, 5 * iteration, 0, 0, 0, 0, 0, 0, 0, 0],
            });
            response(json!({ "mesh_figures": [{ "side": "server", "client": "shop/web", "counts": counts }] }))
        }
        Request::Mesh(MeshRequest::Tap { .. }) => {
            let line =
                |name| json!({ "client": "10.42.1.5", "client_name": name, "side": "server", "refused_by": "rule 2" });
            response(json!({ "tapped": { "lines": [line("other"), line("web")], "lost": 0, "next": 2 } }))
        }
        _ => answer(request),
    });
    let table = stdout(&daemon.ctl(&["top", "-c", "1", "--interval", "1s"]));
    let row = table.lines().nth(1).unwrap_or_default().split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(row.starts_with("shop/web api server ") && row.ends_with(" 0 % 10 % < 2 ms < 10 ms 0 B - 7"), "{table}");
    let line = stdout(&daemon.ctl(&["tap", "-c", "1", "--from", "web"]));
    assert!(line.contains("web (10.42.1.5)") && line.contains("server's side, refused by rule 2"), "{line}");
}

#[test]
fn trace_follows_a_request_through_both_hosts() {
    let daemon = Daemon::current(answer);
    for (command, exit, expected) in [
        ("c http://web/items", 0, &["mesh", "web-1 on h2", "on h2", "GET /items is allowed by rule 1", "delivery"][..]),
        ("c http://web.svc.overlay.internal/items -X PUT", 20, &["403 request_denied", "refused by rule 2", "denied"]),
        (
            "c http://10.96.0.7/v2/7",
            0,
            &["10 % of these requests get a delay of 2s", "next-1", "GET /items/7 is allowed"],
        ),
        ("c http://web/broken", 1, &["100 % of these requests get the answer 418", "dropped: by fault"]),
        ("c http://10.42.2.7:8080/admin", 20, &["allow GET /items (rule 1)", "GET /admin is refused by rule 2"]),
        ("stranger http://web/items", 22, &["path down: by mesh on h1"]),
    ] {
        let output = daemon.ctl(&["trace"].into_iter().chain(command.split(' ')).collect::<Vec<_>>());
        let text = stdout(&output);
        let in_order = expected.iter().try_fold(text.as_str(), |rest, args| Some(rest.split_once(args)?.1));
        assert!(in_order.is_some() && code(&output) == exit, "{command}: {}\n{text}{}", code(&output), stderr(&output));
        assert_eq!(text.contains("delivery"), exit == 0, "{text}");
    }
}

#[test]
fn settings_that_the_mesh_breaks_or_ignores_cause_a_warning() {
    for (command, warning) in [
        ("service add new --http --port 80", ""),
        ("service add new --http --port 80 --port 5432", "the ports 80, 5432 of new must all speak HTTP"),
        ("service add new --set ports=80 --port 80 --port 5432", ""),
        ("service add new --port 80 --port 5432 --affinity 1m", ""),
        ("service add new --http --affinity 1m", "--affinity does not apply"),
        ("service add new --set affinity=id --affinity 1m", ""),
        ("service set web --affinity 1m", "--affinity does not apply"),
        ("service add old --lb source_hash", "--lb source_hash does not apply"),
        ("service set sticky --http", "--affinity does not apply"),
        ("site apply FILE", "service set sticky --set affinity"),
    ] {
        let (changes, output) = changes(command, "[service.sticky]");
        assert!(!changes.is_empty() && output.contains(warning), "{command}: {output}");
        assert_eq!(output.contains("warning"), !warning.is_empty(), "{command}: {output}");
    }
}

#[test]
fn injected_fault_shows_in_the_status_of_the_mesh() {
    let daemon = Daemon::current(|request| {
        let mut responses = answer(request)?;
        if let Some(Response::Status(status)) = responses.first_mut() {
            let fault = json!({ "code": "MESH_FAULT_INJECTED", "what": "web fails on purpose", "why": "", "next": "" });
            status.fallbacks.push(serde_json::from_value(fault).expect("a problem"));
        }
        Ok(responses)
    });

    let output = daemon.ctl(&["mesh", "status"]);
    assert!(code(&output) == 0 && stdout(&output).contains("web fails on purpose"), "{output:?}");
}
