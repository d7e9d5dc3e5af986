//! A daemon that keeps tables as the contract in `overlay_control::api` says.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;

use overlay_control::api::{KubernetesRequest, KubernetesStatus, Problem};
use overlay_control::frame::{
    self, ControlReply, MAX_REPLY_BYTES, MAX_REQUEST_BYTES, PROTOCOL_VERSION, ReplyFrame, RequestFrame,
};
use overlay_control::{ApiError, Code, Request, Response};
use overlay_wire::kubernetes::policy::PolicyTables;
use overlay_wire::kubernetes::{SyncPosition, TableChanges};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};

use crate::tables::tests::apply;

#[derive(Debug, Clone, Default)]
pub(super) struct Contents {
    pub(super) tables: TableChanges,
    /// Absent while it enforces no policies.
    pub(super) policies: Option<PolicyTables>,
    /// For each pod, the policy tables after the difference that brought it.
    pub(super) arrivals: BTreeMap<String, PolicyTables>,
    pub(super) position: Option<SyncPosition>,
    pub(super) problems: Vec<Problem>,
    /// How often it got the whole tables.
    pub(super) sessions: usize,
    /// How often it was asked for its position.
    pub(super) checks: usize,
    gateways: Vec<String>,
    pending: TableChanges,
    pending_policies: Option<PolicyTables>,
}

pub(super) struct MockDaemon {
    directory: TempDir,
    contents: Arc<Mutex<Contents>>,
}

impl MockDaemon {
    pub(super) fn start() -> Self {
        let daemon = Self { directory: tempfile::tempdir().unwrap(), contents: Arc::default() };
        let (listener, contents) = (UnixListener::bind(daemon.socket()).unwrap(), daemon.contents.clone());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, contents.clone()));
            }
        });
        daemon
    }

    pub(super) fn socket(&self) -> PathBuf {
        self.directory.path().join("overlayd.sock")
    }

    pub(super) fn get(&self) -> Contents {
        self.contents.lock().clone()
    }

    pub(super) fn restart(&self) {
        let mut contents = self.contents.lock();
        *contents = Contents { sessions: contents.sessions, ..Contents::default() };
    }

    pub(super) fn set_gateway(&self, name: &str) {
        self.contents.lock().gateways = vec![name.to_owned()];
    }
}

async fn serve(mut stream: UnixStream, contents: Arc<Mutex<Contents>>) -> std::io::Result<()> {
    loop {
        let mut body = vec![0; frame::body_len(stream.read_u32().await?.to_be_bytes(), MAX_REQUEST_BYTES).unwrap()];
        stream.read_exact(&mut body).await?;
        let RequestFrame { request, .. } = frame::decode(&body).unwrap();
        let answer = contents.lock().answer(request);
        let reply = answer.map_or_else(
            |code| ControlReply::Error(ApiError::new(code, "", "", "")),
            |it| ControlReply::Ok(Box::new(it)),
        );
        stream
            .write_all(&frame::encode(&ReplyFrame { version: PROTOCOL_VERSION, reply }, MAX_REPLY_BYTES).unwrap())
            .await?;
    }
}

impl Contents {
    fn answer(&mut self, request: Request) -> Result<Response, Code> {
        let Request::Kubernetes(request) = request else { return Err(Code::Unsupported) };
        match request {
            KubernetesRequest::Figures(_) => return Err(Code::Unsupported),
            KubernetesRequest::Piece { position, changes, is_last } => {
                if position.number == 0 {
                    (self.pending, self.pending_policies) = Default::default();
                }
                if let Some(policy) = changes.policy.clone() {
                    self.pending_policies.get_or_insert_default().apply(policy);
                }
                apply(&mut self.pending, changes);
                if is_last {
                    (self.tables, self.position) = (std::mem::take(&mut self.pending), Some(position));
                    self.policies = self.pending_policies.take();
                    self.sessions += 1;
                }
            }
            KubernetesRequest::Difference { position, changes } => {
                if self.position != Some(SyncPosition { number: position.number - 1, ..position }) {
                    return Err(Code::Conflict);
                }
                if let Some((tables, policy)) = self.policies.as_mut().zip(changes.policy.clone()) {
                    tables.apply(policy);
                    for uid in tables.pods.keys() {
                        self.arrivals.entry(uid.clone()).or_insert_with(|| tables.clone());
                    }
                }
                apply(&mut self.tables, changes);
                self.position = Some(position);
            }
            KubernetesRequest::Report { problems, .. } => {
                self.problems = problems;
                return Ok(self.status());
            }
            KubernetesRequest::Status => return Ok(self.status()),
            KubernetesRequest::Try(_) => return Err(Code::Unsupported),
        }
        Ok(Response::Done { changed: true, notes: Vec::new() })
    }

    fn status(&mut self) -> Response {
        self.checks += 1;
        let (position, gateways) = (self.position, self.gateways.clone());
        Response::Kubernetes(KubernetesStatus { position, gateways, ..KubernetesStatus::default() })
    }
}
