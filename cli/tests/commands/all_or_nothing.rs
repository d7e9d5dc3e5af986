//! Commands that make two changes apply both or neither.

use std::sync::mpsc;

use overlay_config::{EffectiveSetting, OriginLayer, ValueOrigin};
use overlay_control::api::{
    ApiError, DefinitionAuthor, EdgeRequest, Request, Response, ServiceRequest, ServiceResponse,
};
use overlay_control::codes::Code;

use crate::answers;
use crate::support::{Answer, Daemon, stderr};

/// What the daemon knows of the service beforehand.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Before {
    Unknown,
    InstancesOnly,
    Defined,
}

fn refused(code: Code) -> Answer {
    Err(ApiError::new(code, "nothing was changed", "it is refused", "try another"))
}

fn shown(before: Before) -> Answer {
    if before == Before::Unknown {
        return refused(Code::NotFound);
    }
    let mut responses = answers::answer(&Request::Service(ServiceRequest::List))?;
    if let Some(Response::Service(answer)) = responses.first_mut()
        && let ServiceResponse::Services(services) = &mut **answer
    {
        services[0].defined_by = (before == Before::Defined).then(|| DefinitionAuthor { host: "h1".into(), at_ms: 1 });
    }
    Ok(responses)
}

/// Runs the verb against an older daemon that refuses the changes at the given positions. Returns the changes and the error.
fn run(verb: &str, before: Before, refusals: &'static [usize]) -> (Vec<String>, String) {
    let (sender, changes) = mpsc::channel();
    let count = std::cell::Cell::new(0_usize);
    let daemon = Daemon::older(move |request| {
        let change = match request {
            Request::Service(ServiceRequest::Show { .. }) => return shown(before),
            Request::Site(_) => return Ok(vec![Response::SiteDefinitions(Vec::new())]),
            Request::Service(ServiceRequest::Define { definition, .. }) => format!("ports {}", definition.ports.len()),
            Request::Service(ServiceRequest::Remove { .. }) => "remove".to_owned(),
            Request::Edge(EdgeRequest::Define { definition, .. }) => format!("public {}", definition.addresses()[0]),
            _ => return answers::answer(request),
        };
        sender.send(change).expect("the test listens");
        count.set(count.get() + 1);
        if refusals.contains(&count.get()) {
            return refused(Code::Invalid);
        }
        Ok(vec![Response::Done { changed: true, notes: Vec::new() }])
    });
    let output = daemon.ctl(&["service", verb, "web", "--port", "81", "--public", "192.0.2.9"]);
    (changes.try_iter().collect(), stderr(&output))
}

#[test]
fn refused_public_address_takes_the_definition_back() {
    for (verb, before, undo) in [
        ("add", Before::Unknown, vec!["remove"]),
        ("add", Before::Defined, vec!["ports 0"]),
        ("set", Before::Defined, vec!["ports 0"]),
        ("set", Before::InstancesOnly, vec!["remove", "public 192.0.2.80"]),
    ] {
        let (changes, error) = run(verb, before, &[2]);
        assert_eq!(changes, [vec!["ports 1", "public 192.0.2.9"], undo].concat(), "{error}");
        assert!(error.contains("nothing was changed"), "{error}");
    }
}

#[test]
fn definition_that_cannot_be_taken_back_is_reported() {
    let (_, error) = run("set", Before::Defined, &[2, 3]);
    assert!(error.lines().next().is_some_and(|line| line.ends_with("service web was changed only in part")), "{error}");
}

#[test]
fn refused_encapsulation_takes_the_endpoint_back() {
    for (member, before) in [("h2", Some("192.0.2.2:51821")), ("h3", None)] {
        let (sender, endpoints) = mpsc::channel();
        let daemon = Daemon::current(move |request| match request {
            Request::ConfigShow => Ok(vec![Response::Settings(vec![EffectiveSetting {
                key: "member[h2].endpoint".to_owned(),
                value: "192.0.2.2:51821".to_owned(),
                origin: ValueOrigin { layer: OriginLayer::Cli, file: None, line: None },
            }])]),
            Request::PeerEndpoint { endpoint, .. } => {
                sender.send(endpoint.clone()).expect("the test listens");
                Ok(vec![Response::Done { changed: true, notes: Vec::new() }])
            }
            _ => refused(Code::KernelTunnel),
        });
        let output = daemon.ctl(&["--json", "peer", "set", member, "endpoint=192.0.2.9", "encapsulation=gre"]);
        assert_eq!(Vec::from_iter(endpoints.try_iter()), [Some("192.0.2.9"), before].map(|it| it.map(str::to_owned)));
        assert!(
            !output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("\"changed\""),
            "{output:?}"
        );
    }
}
