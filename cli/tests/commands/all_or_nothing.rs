//! Commands that make two changes apply both or neither.

use std::sync::mpsc;

use overlay_config::{EffectiveSetting, OriginLayer, ValueOrigin};
use overlay_control::api::{ApiError, Request, Response};
use overlay_control::codes::Code;

use crate::support::Daemon;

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
            _ => Err(ApiError::new(Code::KernelTunnel, "nothing was changed", "it is refused", "try another")),
        });
        let output = daemon.ctl(&["--json", "peer", "set", member, "endpoint=192.0.2.9", "encapsulation=gre"]);
        assert_eq!(Vec::from_iter(endpoints.try_iter()), [Some("192.0.2.9"), before].map(|it| it.map(str::to_owned)));
        assert!(
            !output.status.success() && !String::from_utf8_lossy(&output.stdout).contains("\"changed\""),
            "{output:?}"
        );
    }
}
