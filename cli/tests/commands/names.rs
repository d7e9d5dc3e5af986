//! Commands that take a name in place of an address.

use std::sync::mpsc;

use overlay_control::api::{ApiError, Request, ResolvedAddress, ResolvedName, Response};
use overlay_control::codes::Code;

use crate::answers;
use crate::support::{Answer, Daemon, code};

/// `app` is in two networks, and shares the second with `db`.
fn resolve(name: &str) -> Answer {
    let addresses = match name {
        "app" => vec![("10.42.2.5", "front"), ("10.42.2.70", "back")],
        "db" => vec![("10.42.3.70", "back"), ("fd42::70", "back")],
        _ => return Err(ApiError::new(Code::NotFound, "unknown", "", "")),
    };

    let parse = |(address, network): (&str, &str)| ResolvedAddress {
        address: address.parse().expect("an address"),
        network: network.to_owned(),
    };
    let addresses = addresses.into_iter().map(parse).collect();
    Ok(vec![Response::ResolvedName(ResolvedName { addresses, others: Vec::new() })])
}

/// Runs a command, and returns its exit code and its requests other than those that resolve names.
fn run(line: &str) -> (i32, Vec<Request>) {
    let (sender, requests) = mpsc::channel();
    let daemon = Daemon::current(move |request| {
        if let Request::Resolve { name } = request {
            return resolve(name);
        }

        sender.send(request.clone()).expect("the test waits");
        match request {
            Request::PingStart { target, .. } if target == "db" => Err(ApiError::new(Code::NotFound, "", "", "")),
            Request::FlowKill { .. } => Ok(vec![Response::Killed { count: 1 }]),
            _ => answers::answer(request),
        }
    });

    let output = daemon.ctl(&line.split(' ').collect::<Vec<_>>());
    (code(&output), requests.try_iter().collect())
}

#[test]
fn name_leads_to_the_requests_that_its_address_does() {
    for (by_name, by_address) in [
        ("flow list --from db", "flow list --from 10.42.3.70"),
        ("flow kill --from app --to db", "flow kill --from 10.42.2.70 --to 10.42.3.70"),
        ("flow kill --to db", "flow kill --to fd42::70"),
        ("policy test app db", "policy test 10.42.2.70 10.42.3.70"),
        ("policy test fd42::1 db", "policy test fd42::1 fd42::70"),
        ("route get db", "route get 10.42.3.70"),
        ("route why db", "route why 10.42.3.70"),
        ("ping db", "ping 10.42.3.70"),
        ("lb explain web --from db", "lb explain web --from 10.42.3.70"),
        ("nat add 8443 db:80", "nat add 8443 10.42.3.70:80"),
        ("instance add a web:80 --check-tcp web:81", "instance add a 10.42.1.4:80 --check-tcp 10.42.1.4:81"),
        ("edge show mail", "edge show 192.0.2.90"),
    ] {
        let (exit, sent) = run(by_name);
        let (expected_exit, expected) = run(by_address);
        assert_eq!(exit, expected_exit, "{by_name}");
        assert!(!expected.is_empty() && expected.iter().all(|request| sent.contains(request)), "{by_name}: {sent:?}");
    }
}

#[test]
fn unknown_or_ambiguous_name_changes_nothing() {
    for (line, expected_exit) in
        [("flow kill --from nobody", 2), ("instance add a nobody:80", 2), ("nat add 80 app:80", 4)]
    {
        let (exit, sent) = run(line);
        assert_eq!(exit, expected_exit, "{line}");
        assert!(!sent.iter().any(Request::is_change), "{line}: {sent:?}");
    }
}
