//! Asks systemd why a proxy does not run. The daemon knows only that it is silent.

use std::fmt;
use std::path::Path;
use std::process::{Command, Stdio};

use overlay_control::ProblemCode;
use overlay_control::api::Problem;

/// The units that each proxy needs. The first one starts the others.
const PROXY_UNITS: [&str; 4] =
    ["overlay-proxy.path", "overlay-proxy.socket", "overlay-proxy-network.service", "overlay-proxy.service"];
const MESH_UNITS: [&str; 3] = ["overlay-mesh.path", "overlay-mesh-network.service", "overlay-mesh.service"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum UnitState {
    /// It is active, or is starting or stopping.
    Running,
    Stopped,
    Failed,
    Masked,
}

/// The state of a unit; `None` without systemd, or if that has no such unit.
pub(super) fn state(unit: &str) -> Option<UnitState> {
    if !Path::new("/run/systemd/system").exists() {
        return None;
    }

    let mut command = Command::new("timeout");
    command.args(["2", "systemctl", "show", "--property=LoadState,ActiveState", unit]).stdin(Stdio::null());
    let output = String::from_utf8(command.output().ok()?.stdout).ok()?;
    let property = |name: &str| output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    match (property("LoadState")?, property("ActiveState")?) {
        ("masked", "inactive" | "failed") => Some(UnitState::Masked),
        ("loaded", "inactive") => Some(UnitState::Stopped),
        ("loaded", "failed") => Some(UnitState::Failed),
        ("loaded" | "masked", _) => Some(UnitState::Running),
        _ => None,
    }
}

/// Names the unit that keeps a proxy from running, if the problem is about that.
pub(super) fn explain(problem: &mut Problem) {
    let units = match ProblemCode::from_name(&problem.code) {
        Some(ProblemCode::ProxyDown) => &PROXY_UNITS[..],
        Some(ProblemCode::MeshDown) => &MESH_UNITS[..],
        _ => return,
    };
    let starter = units[0];

    for unit in units {
        let Some(state) = state(unit) else { continue };
        let is_starter = *unit == starter;
        match state {
            UnitState::Masked => problem.next = format!("run `systemctl unmask {unit} && systemctl start {starter}`"),
            UnitState::Stopped | UnitState::Failed if is_starter => {
                problem.next = format!("run `systemctl start {starter}`");
            }
            UnitState::Failed => {}
            UnitState::Running | UnitState::Stopped => continue,
        }
        problem.why = format!("{}: {unit} {state}", problem.why);
        return;
    }
}

impl fmt::Display for UnitState {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(match self {
            Self::Running => "is running",
            Self::Stopped => "is stopped",
            Self::Failed => "has failed",
            Self::Masked => "is masked",
        })
    }
}
