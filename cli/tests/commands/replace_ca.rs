//! `proxy replace-ca`: what it writes, what it waits for, and when it changes nothing.

use std::cell::Cell;
use std::process::Output;
use std::sync::mpsc;

use overlay_control::api::{
    BaseVersion, ChangeReport, DefinitionInfo, DefinitionList, DefinitionRequest, ProxyHost, ProxyInfo, ProxyRunState,
    Request, Response, SiteList,
};
use overlay_wire::definition::{DefinitionId, DefinitionKind, VersionId};

use crate::answers;
use crate::support::{Daemon, code, stderr, stdout};

/// The proxy `edge` before the replacement.
fn old_proxy() -> ProxyInfo {
    ProxyInfo {
        name: "edge".to_owned(),
        hosts: vec![ProxyHost { name: "h1".to_owned(), state: ProxyRunState::Running, addresses: Vec::new() }],
        authorities: vec!["-----BEGIN CERTIFICATE-----".to_owned()],
        old_authority_holders: vec!["h1".to_owned()],
        ..ProxyInfo::default()
    }
}

/// Runs the command against a proxy that passes through `stages`, one for each request. Also returns the texts that it wrote.
fn replace(stages: Vec<ProxyInfo>, peer_release: &'static str) -> (Output, Vec<String>) {
    let key = DefinitionId::new(DefinitionKind::PROXY, "edge");
    let (sender, writes) = mpsc::channel();
    let stage = Cell::new(0);

    let daemon = Daemon::current(move |request| {
        let response = match request {
            Request::Site(_) => {
                let proxy = stages[stage.replace(stage.get() + 1)].clone();
                Response::Sites(SiteList { proxies: vec![proxy], ..SiteList::default() })
            }
            Request::PeerList => {
                let Some(Response::Peers(mut peers)) = answers::answer(request)?.pop() else { panic!("no peers") };
                peers.iter_mut().for_each(|peer| peer.version = Some(peer_release.to_owned()));
                Response::Peers(peers)
            }
            Request::Definition(DefinitionRequest::Read { .. }) => {
                let text = r#"{"hosts":["h1"],"local_domains":["home"]}"#.to_owned();
                let stored = DefinitionInfo { key: key.clone(), text, base: BaseVersion::Version(VersionId([1; 16])) };
                Response::Definitions(DefinitionList { definitions: vec![stored], ..DefinitionList::default() })
            }
            Request::Definition(DefinitionRequest::Write(change_set)) => {
                sender.send(change_set.changes[0].text.clone().expect("a text")).expect("the test listens");
                Response::DefinitionChanges(ChangeReport { changed: vec![key.clone()], ..ChangeReport::default() })
            }
            _ => return answers::answer(request),
        };
        Ok(vec![response])
    });

    let output = daemon.ctl(&["proxy", "replace-ca", "edge"]);
    (output, writes.try_iter().collect())
}

#[test]
fn replacement_keeps_the_other_keys_and_tells_clients_to_install_the_new_root() {
    let without_local = ProxyInfo { old_authority_holders: Vec::new(), ..old_proxy() };
    let finished = ProxyInfo { local_authority: Some(without_local.authorities[0].clone()), ..without_local.clone() };

    let (output, writes) = replace(vec![old_proxy(), old_proxy(), without_local, finished], env!("CARGO_PKG_VERSION"));
    assert_eq!(code(&output), 0, "{output:?}");
    assert_eq!(writes, [r#"{"hosts":["h1"],"local_domains":["home"],"replace_old_authorities":true}"#]);
    assert!(stdout(&output).contains("clients must install the new root"), "{output:?}");
}

#[test]
fn proxy_without_an_old_authority_is_unchanged() {
    let proxy = ProxyInfo { old_authority_holders: Vec::new(), ..old_proxy() };

    let (output, writes) = replace(vec![proxy], env!("CARGO_PKG_VERSION"));
    assert_eq!((code(&output), stdout(&output).trim(), writes.len()), (0, "unchanged", 0));
}

#[test]
fn stopped_proxy_or_member_of_0_6_is_refused() {
    let mut stopped = old_proxy();
    stopped.hosts[0].state = ProxyRunState::Stopped;

    for (proxy, release, advice) in [(stopped, "0.7.0", "start it"), (old_proxy(), "0.6.0", "upgrade all hosts first")]
    {
        let (output, writes) = replace(vec![proxy], release);
        assert!(code(&output) != 0 && stderr(&output).contains(advice), "{output:?}");
        assert_eq!(writes, [""; 0]);
    }
}
