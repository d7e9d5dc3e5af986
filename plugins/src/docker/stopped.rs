//! Tells the daemon about containers that stay down because the plugin refused their start.
//!
//! dockerd never repeats a start that failed, whatever the restart policy says, and at boot nobody sees its error.

use std::io;

use overlay_control::api::{EngineReport, StoppedContainer};
use serde_json::Value;

use super::dockerd::{BACKGROUND_TIMEOUT, bad, read};
use super::driver::{CallDeadline, DockerDriver};
use super::refusal::CallRefusal;
use super::store::is_id;

/// {"status":["exited"]}. A container that never ran was started by somebody who saw the error.
const EXITED_PATH: &str = "/containers/json?all=1&filters=%7B%22status%22%3A%5B%22exited%22%5D%7D";
/// The start of every refusal of the plugin.
const REFUSAL: &str = "overlayd: ";

impl DockerDriver {
    /// Reports the containers that stay down. Returns whether there are any.
    pub(super) fn report_stopped(&self) -> Result<bool, CallRefusal> {
        let stopped = self.stopped().map_err(|error| CallRefusal::new(format!("cannot query dockerd: {error}")))?;
        let has_any = !stopped.is_empty();
        self.daemon(&CallDeadline::for_attempt())?.report(EngineReport::Stopped(stopped))?;
        Ok(has_any)
    }

    fn stopped(&self) -> io::Result<Vec<StoppedContainer>> {
        let list = read(&self.dockerd.get(EXITED_PATH, BACKGROUND_TIMEOUT)?)?;
        let list = list.as_ref().and_then(Value::as_array).ok_or_else(|| bad("no list"))?;
        let mut stopped = Vec::new();
        for id in list.iter().filter_map(|one| one["Id"].as_str()).filter(|id| is_id(id)) {
            let container = read(&self.dockerd.get(&format!("/containers/{id}/json"), BACKGROUND_TIMEOUT)?)?;
            stopped.extend(container.as_ref().and_then(refused));
        }
        Ok(stopped)
    }
}

/// The container, if its restart policy wants it to run and its last start was refused here.
fn refused(container: &Value) -> Option<StoppedContainer> {
    container["HostConfig"]["RestartPolicy"]["Name"].as_str().filter(|policy| !matches!(*policy, "" | "no"))?;
    let (_, why) = container["State"]["Error"].as_str()?.split_once(REFUSAL)?;
    Some(StoppedContainer { name: container["Name"].as_str()?.trim_start_matches('/').to_owned(), why: why.to_owned() })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_our_refusal_of_a_container_with_a_restart_policy_counts() {
        let found = |policy: &str, error: &str| {
            let host = json!({ "RestartPolicy": { "Name": policy } });
            refused(&json!({ "Name": "/web", "HostConfig": host, "State": { "Error": error } })).map(|it| it.why)
        };
        assert_eq!(found("always", "remote: overlayd: no answer").as_deref(), Some("no answer"));
        assert_eq!((found("no", "overlayd: no answer"), found("always", "no such file")), (None, None));
    }
}
