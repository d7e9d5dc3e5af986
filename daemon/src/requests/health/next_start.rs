//! Whether the files on disk would let the daemon start again. The running daemon does not need them, so an error would otherwise show
//! only at the next boot or upgrade.

use overlay_config::{Config, MembershipMode, secret};
use overlay_control::api::Problem;
use overlay_control::{ApiError, ProblemCode};

use crate::process::errors::{config_error, on_one_line};
use crate::process::last_good;
use crate::process::upgrades::own_pod;
use crate::state::settings::{DaemonSettings, load_text};

/// A problem that would keep this host out of the overlay after a restart.
pub(crate) fn problem(settings: &DaemonSettings) -> Option<Problem> {
    let path = &settings.path;
    let loaded = match Config::text_or_empty(path) {
        Ok(text) if text == *settings.file_text.lock() => return unusable_key(&settings.config.load()),
        Ok(text) => load_text(&text, path, settings.layer.as_ref()),
        Err(problems) => Err(config_error(path, &problems)),
    };
    if own_pod().is_some() {
        return loaded.err().as_ref().or(last_good::refusal()).map(|error| in_a_pod(&on_one_line(error)));
    }
    let why = match loaded {
        Ok(config) if config.role == MembershipMode::Standby => {
            "it is missing, or no longer makes this host a member".to_owned()
        }
        Ok(config) => return unusable_key(&config),
        Err(error) => {
            let error = on_one_line(&error);
            format!("{}: {}", error.what, error.why)
        }
    };
    let next = "correct the file and run `overlayctl config reload`; until then the running configuration stays active";
    Some(stopped_by(path, why, next))
}

/// The daemon of a pod would start all the same, with its last good file.
fn in_a_pod(error: &ApiError) -> Problem {
    Problem {
        code: ProblemCode::KubernetesSettings.into(),
        what: "overlayd's settings contain an error, so this node keeps the last ones that worked".to_owned(),
        why: format!("{}: {}", error.what, error.why),
        next: "correct the chart's values and run `helm upgrade`; or correct the ConfigMap and run `kubectl -n overlay-system \
               rollout restart daemonset/overlayd`"
            .to_owned(),
    }
}

fn unusable_key(config: &Config) -> Option<Problem> {
    std::iter::once(&config.node.identity_file).chain(&config.overlay.private_key_file).find_map(|path| {
        let why = secret::read_key(path).err()?.to_string();
        Some(stopped_by(path, why, "put the key there, with mode 0600 and owned by the daemon's user"))
    })
}

fn stopped_by(path: &std::path::Path, why: String, next: &str) -> Problem {
    Problem {
        code: ProblemCode::NextStart.into(),
        what: format!("{} would keep this host out of the overlay after a restart", path.display()),
        why,
        next: next.to_owned(),
    }
}
