//! Whether the node is ready for pods, and `overlay-kubernetes ready`, which asks the agent for that.
//!
//! The agent answers on a socket beside overlayd's: one line of JSON, `null` or the error. The API server plays no part in
//! the answer once overlayd has tables, even if they are those that it saved before a restart.

use std::convert::Infallible;
use std::io;
use std::path::Path;
use std::time::Duration;

use overlay_control::api::Problem;
use overlay_control::{ApiError, Code, ProblemCode};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{UnixListener, UnixStream};
use tokio::time::{sleep, timeout};

use super::state::DaemonAnswer;

/// How long either side waits for the other.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest answer, in bytes.
const ANSWER_BYTES: u64 = 1 << 16;
/// Where to look when the agent has nothing more specific to say.
const SEE_LOG: &str = "see `kubectl -n overlay-system logs POD -c agent` for the overlayd pod of this node";

/// Checks that overlayd is a member and has tables. The error says why it is not ready.
pub(super) fn check_has_tables(answer: &DaemonAnswer, problems: &[Problem]) -> Result<(), ApiError> {
    let (what, cause) = match answer {
        // `position` identifies the last message that overlayd applied since it started.
        Some(Ok(status)) if status.position.is_some() || status.services > 0 => return Ok(()),
        Some(Err(error)) if error.code == Code::NotMember.name() => {
            ("this node has not joined the overlay yet", ProblemCode::KubernetesJoin)
        }
        Some(Err(error)) => return Err(error.clone()),
        Some(Ok(_)) | None => {
            ("overlayd does not have the cluster's Services and policies yet", ProblemCode::KubernetesSilent)
        }
    };
    let with_code = |code: ProblemCode| problems.iter().find(|problem| problem.code == code.name());
    Err(match with_code(cause).or_else(|| with_code(ProblemCode::KubernetesApi)) {
        Some(problem) => {
            ApiError::new(Code::NotReady, what, format!("{}: {}", problem.what, problem.why), &problem.next)
        }
        None => not_yet(what),
    })
}

/// The error for a step that is under way.
pub(super) fn not_yet(what: &str) -> ApiError {
    ApiError::new(
        Code::NotReady,
        what,
        "the agent is still working on it",
        format!("wait a few seconds, then {SEE_LOG}"),
    )
}

/// Opens the agent's socket, and removes those that earlier agents have left.
///
/// # Errors
/// When the directory is missing or read-only.
pub(super) fn listen(path: &Path) -> Result<UnixListener, ApiError> {
    let _ = std::fs::remove_file(path);
    for entry in path.parent().and_then(|directory| directory.read_dir().ok()).into_iter().flatten().flatten() {
        let is_agents = entry.file_name().to_string_lossy().starts_with("agent");
        if is_agents && std::os::unix::net::UnixStream::connect(entry.path()).is_err() {
            let _ = std::fs::remove_file(entry.path());
        }
    }
    UnixListener::bind(path).map_err(|error| {
        let next = "mount the node's /run/overlay into this container, writable, as overlayd.yaml does";
        ApiError::new(Code::Io, format!("cannot listen on {}", path.display()), error.to_string(), next)
    })
}

/// Answers everyone who connects.
pub(super) async fn serve(listener: UnixListener, readiness: impl Fn() -> Result<(), ApiError>) -> Infallible {
    loop {
        let Ok((mut stream, _)) = listener.accept().await else {
            // Out of descriptors, for instance. Trying again at once would spin.
            sleep(ANSWER_TIMEOUT).await;
            continue;
        };
        let line = format!("{}\n", serde_json::json!(readiness().err()));
        // A caller that has gone needs no answer.
        let _ = timeout(ANSWER_TIMEOUT, stream.write_all(line.as_bytes())).await;
    }
}

/// Asks the agent of this pod whether the node is ready for pods.
///
/// # Errors
/// With the reason, when it is not or the agent does not answer.
pub(crate) async fn ask(path: &Path) -> Result<(), ApiError> {
    let read = async {
        let mut line = Vec::new();
        UnixStream::connect(path).await?.take(ANSWER_BYTES).read_to_end(&mut line).await?;
        io::Result::Ok(serde_json::from_slice::<Option<ApiError>>(&line)?)
    };
    match timeout(ANSWER_TIMEOUT, read).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
        Ok(refusal) => refusal.map_or(Ok(()), Err),
        Err(error) => Err(ApiError::new(
            Code::NotRunning,
            "the agent does not answer",
            format!("{}: {error}", path.display()),
            SEE_LOG,
        )),
    }
}

#[cfg(test)]
mod tests {
    use overlay_control::api::KubernetesStatus;

    use super::*;

    #[test]
    fn api_server_that_is_away_matters_only_to_a_daemon_without_tables() {
        let [code, what, why, next] = ["KUBERNETES_API", "it is away", "refused", "look"].map(str::to_owned);
        let problems = [Problem { code, what, why, next }];
        let answer = |services| Some(Ok(KubernetesStatus { services, ..KubernetesStatus::default() }));
        assert_eq!(check_has_tables(&answer(2), &problems), Ok(()));
        assert_eq!(check_has_tables(&answer(0), &problems).unwrap_err().why, "it is away: refused");
    }

    #[tokio::test]
    async fn sockets_of_ended_agents_are_removed() {
        let directory = tempfile::tempdir().unwrap();
        let [ended, other, own] = ["a", "b", "c"].map(|pod| directory.path().join(format!("agent-{pod}.sock")));
        drop(listen(&ended).unwrap());
        let _listeners = [listen(&other).unwrap(), listen(&own).unwrap()];
        assert_eq!([ended, other, own].map(|path| path.exists()), [false, true, true]);
    }

    #[tokio::test]
    async fn answer_of_the_agent_reaches_the_caller() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("agent.sock");
        assert_eq!(ask(&socket).await.unwrap_err().code, "NOT_RUNNING");
        for expected in [Err(not_yet("starting")), Ok(())] {
            let listener = listen(&socket).unwrap();
            tokio::select! {
                never = serve(listener, || expected.clone()) => match never {},
                answer = ask(&socket) => assert_eq!(answer, expected),
            }
        }
    }
}
