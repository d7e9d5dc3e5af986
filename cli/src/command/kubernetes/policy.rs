//! `overlayctl kubernetes policy try`: has the API server check a change, asks every node what it would do to the flows of the last
//! hour, and merges the answers. It changes nothing.

mod change;
mod report;
mod tables;

use std::io::Read as _;
use std::time::Duration;

use overlay_control::api::{ApiError, call};
use overlay_control::codes::{Code, exit};
use overlay_control::frame::MAX_REQUEST_BYTES;

use super::installed;
use super::kubectl::Kubectl;
use super::nodes::{self, OverlayPods};
use crate::args::PolicyTryArgs;
use crate::command::Context;
use crate::output::{CliResult, Output};
use report::ClusterDryRun;

/// How long a daemon may take. It compiles all policies twice, and other dry runs may be ahead in its queue.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(25);

pub(super) fn run(output: &mut Output, args: &PolicyTryArgs) -> CliResult {
    let kubectl = Kubectl::new(&args.access);
    if installed::is_gateway_only(&kubectl) {
        return Err(installed::needs_network("trying a NetworkPolicy").into());
    }

    let mut change = change::read(&kubectl, args)?;
    let nodes = kubectl.get(&["nodes"])?;
    change.add_selected_nodes(&nodes);
    let (request, args) = (change.encode()?, ["--json", "kubernetes", "policy", "try-here"]);
    let answers = nodes::ask_all(&kubectl, &nodes, &OverlayPods::find(&kubectl)?, &args, &request)?;
    let report = ClusterDryRun::merge(change, answers);
    if output.json {
        output.object("kubernetes-policy-try", &report)?;
    } else {
        tables::print(output, &report)?;
    }
    Ok(report.exit_code())
}

/// The part that runs in a node's overlayd pod.
pub(super) fn run_here(context: &mut Context<'_>) -> CliResult {
    let request = serde_json::from_reader(std::io::stdin().lock().take(MAX_REQUEST_BYTES as u64)).map_err(|error| {
        let next = "use `overlayctl kubernetes policy try FILE`, of the release that the nodes run";
        ApiError::new(Code::Invalid, "standard input contains no policy change", error.to_string(), next)
    })?;
    context.client()?.set_timeout(DAEMON_TIMEOUT)?;
    let dry_run = context.call(call::kubernetes::Try(request))?;
    context.output.stream("kubernetes-policy-trial", &dry_run)?;
    Ok(exit::OK)
}
