//! The modes of the proxy, and the versions of HTTP on its two sides.

use overlay_wire::mesh::MeshSide;
use overlay_wire::policy::{FilterAction, RequestCheck};

use crate::testing::{Backend, CLIENT, Kind, Proxy, Wire, serve};

#[derive(Debug, Clone, Copy)]
pub(super) struct TestSetup {
    pub(super) mode: TestMode,
    pub(super) protocols: HttpVersions,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum TestMode {
    Site,
    Gateway,
    /// The mesh on the client's host, for a service without rules.
    Mesh,
    /// The mesh on the instance's host, under a rule on audit.
    Audit,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum HttpVersions {
    Http1,
    Http2,
    /// The client speaks HTTP/2 and the instance HTTP/1.1. The direct connection uses HTTP/2.
    Http2ToHttp1,
}

impl TestMode {
    pub(super) const ALL: [Self; 4] = [Self::Site, Self::Gateway, Self::Mesh, Self::Audit];

    pub(super) fn is_mesh(self) -> bool {
        matches!(self, Self::Mesh | Self::Audit)
    }
}

/// A running proxy with one instance.
pub(super) struct TestDeployment {
    mode: TestMode,
    proxy: Proxy,
    pub(super) backend: Backend,
}

impl TestDeployment {
    /// Starts the proxy, with further keys of its rule in TOML.
    pub(super) fn start(setup: TestSetup, keys: &str) -> Self {
        let kind = match setup.mode {
            TestMode::Site => Kind::Site,
            TestMode::Gateway => Kind::Gateway,
            TestMode::Mesh | TestMode::Audit => Kind::Mesh,
        };
        let protocol = match setup.protocols {
            HttpVersions::Http2 if kind != Kind::Mesh => "protocol = 'http2'",
            HttpVersions::Http2ToHttp1 => "protocol = 'http1'",
            HttpVersions::Http1 | HttpVersions::Http2 => "",
        };

        let (proxy, backend) = serve(kind, &format!("{protocol}\n{keys}"));
        Self { mode: setup.mode, proxy, backend }
    }

    pub(super) fn connect(&self) -> Wire {
        if self.mode != TestMode::Audit {
            return self.proxy.connect();
        }

        let check = RequestCheck {
            by: "rule 1".to_owned(),
            action: FilterAction::Deny,
            requests: Some("DELETE /admin".parse().unwrap()),
            is_audited: true,
        };
        self.proxy.connect_by_ticket(MeshSide::Server, CLIENT, self.backend.address, vec![check])
    }
}
