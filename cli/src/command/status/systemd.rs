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
    command.args(["2", "systemctl", "show", "--property=LoadState,ActiveState,SubState", unit]).stdin(Stdio::null());
    let output = String::from_utf8(command.output().ok()?.stdout).ok()?;
    let property = |name: &str| output.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
    match (property("LoadState")?, property("ActiveState")?) {
        ("masked", "inactive" | "failed") => Some(UnitState::Masked),
        ("loaded", "inactive") => Some(UnitState::Stopped),
        ("loaded", "failed") => Some(UnitState::Failed),
        // A program that fails at every start can stay below the unit's start limit for ever.
        ("loaded", _) if property("SubState") == Some("auto-restart") => Some(UnitState::Failed),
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

    // A unit that is masked or fails can make the starter fail too, so it is the better explanation.
    let rank = |unit: &str, state| match state {
        UnitState::Masked => Some(0),
        UnitState::Failed if unit != starter => Some(1),
        UnitState::Failed | UnitState::Stopped if unit == starter => Some(2),
        _ => None,
    };
    let states = units.iter().filter_map(|unit| Some((*unit, state(unit)?)));
    let faulty = states.filter(|(unit, state)| rank(unit, *state).is_some());
    let Some((unit, state)) = faulty.min_by_key(|(unit, state)| rank(unit, *state)) else { return };

    problem.why = format!("{}; {unit} {state}", problem.why);
    let start = format!("systemctl reset-failed {starter} && systemctl start {starter}");
    problem.next = match state {
        UnitState::Masked => format!("run `systemctl unmask {unit} && {start}`"),
        UnitState::Stopped => format!("run `systemctl start {starter}`"),
        _ if unit == starter => format!("run `{start}`"),
        _ => return,
    };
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
