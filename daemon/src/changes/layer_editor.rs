//! Changes of the command line's layer of the configuration.

use std::sync::Arc;
use std::time::Duration;

use overlay_config::{CliLayer, Config, ConfigProblems};
use overlay_control::{ApiError, Code};
use overlay_wire::policy::PolicySet;
use tokio::sync::oneshot;

use crate::changes::director_handle::{DirectorHandle, DirectorRequest};
use crate::process::errors::ended;
use crate::state::settings::DaemonSettings;
use crate::storage::UNSAVED_NOTE;

/// Edits the command line's layer.
#[derive(Debug)]
pub(crate) struct LayerEditor {
    pub(crate) director: Arc<DirectorHandle>,
    pub(crate) settings: Arc<DaemonSettings>,
}

impl LayerEditor {
    /// Applies `edit` to the CLI layer, and returns whether anything changed.
    pub(crate) async fn change_layer(
        &self,
        edit: impl FnOnce(&mut CliLayer, &Config) -> Result<bool, ApiError>,
    ) -> Result<bool, ApiError> {
        let _one_at_a_time = self.settings.layer_lock.lock().await;
        let current = self.settings.config.load_full();
        let path = current.paths.cli_layer();
        let unsaved = self.settings.unsaved_layer.lock().clone();
        let was_unsaved = unsaved.is_some();
        let old = unsaved.map_or_else(|| CliLayer::load(&path), Ok).map_err(|problems| config_error(&problems))?;
        let mut new = old.clone();
        if !edit(&mut new, &current)? {
            return Ok(false);
        }
        let is_saved = match new.store(&path) {
            Ok(()) => true,
            Err(_) if may_stop_an_attack(&old, &new) => false,
            Err(error) => return Err(io_error(&error)),
        };
        // Uses the active text, so that file edits that were never reloaded are not applied.
        let file = self.settings.file_text.lock().clone();
        let (file_name, layer_name) = (self.settings.path.display().to_string(), path.display().to_string());
        let outcome = match Config::parse_all(
            &file,
            &file_name,
            self.settings.layer.as_ref(),
            Some((&new.to_toml(), &layer_name)),
        ) {
            Ok(config) => {
                let (done, outcome) = oneshot::channel();
                let sent = self.director.changes.send(DirectorRequest::Apply(Box::new(config), done)).await;
                match sent {
                    Ok(()) => outcome.await.unwrap_or_else(|_| Err(ended("director"))),
                    Err(_) => Err(ended("director")),
                }
            }
            Err(problems) => Err(refused(&problems)),
        };
        if let Err(error) = outcome {
            if is_saved {
                old.store(&path).map_err(|error| io_error(&error))?;
            }
            return Err(error);
        }

        *self.settings.unsaved_layer.lock() = (!is_saved).then_some(new);
        if !is_saved && !was_unsaved {
            tokio::spawn(save_later(Arc::clone(&self.settings)));
        }
        // The next underlay scan picks up manually set endpoints and host names.
        self.director.underlay_changed.notify_one();
        Ok(true)
    }

    /// The note about a change that is active, but not on disk.
    pub(crate) fn unsaved_note(&self) -> Option<String> {
        self.settings.unsaved_layer.lock().is_some().then(|| UNSAVED_NOTE.to_owned())
    }

    /// The policy that this host has of its own once the layer's is dropped.
    pub(crate) fn policy_of_file(&self) -> Result<Arc<PolicySet>, ApiError> {
        let file = self.settings.file_text.lock().clone();
        let config =
            Config::parse_all(&file, &self.settings.path.display().to_string(), self.settings.layer.as_ref(), None);
        Ok(config.map_err(|problems| refused(&problems))?.policy)
    }
}

/// Whether a change removes a peer or a route, or replaces the policy.
fn may_stop_an_attack(old: &CliLayer, new: &CliLayer) -> bool {
    new.peers.len() < old.peers.len() || new.announce.len() < old.announce.len() || new.policy != old.policy
}

/// Tries to write the unsaved layer until the disk has it.
async fn save_later(settings: Arc<DaemonSettings>) {
    const RETRY: Duration = Duration::from_secs(2);
    loop {
        tokio::time::sleep(RETRY).await;
        let _one_at_a_time = settings.layer_lock.lock().await;
        let path = settings.config.load().paths.cli_layer();

        let mut unsaved = settings.unsaved_layer.lock();
        if unsaved.as_ref().is_none_or(|layer| layer.store(&path).is_ok()) {
            *unsaved = None;
            return;
        }
    }
}

fn io_error(error: &std::io::Error) -> ApiError {
    ApiError::new(
        Code::Io,
        "the change cannot be stored",
        error.to_string(),
        "free disk space, or make the state directory writable; nothing was changed",
    )
}

/// The error for a refused command-line change.
fn refused(problems: &ConfigProblems) -> ApiError {
    let what = "the change was refused and nothing was changed";
    // There is nothing to drop: the change was never kept.
    if let Some((key, place)) = problems.0.iter().find_map(|problem| Some((&problem.key, problem.in_file.as_ref()?))) {
        let next = format!("take {key} out of {} and run `overlayctl config reload`, then try again", place.file);
        return ApiError::new(Code::Conflict, what, format!("{key} is set by the file, at {place}"), next);
    }
    let whys: Vec<String> = problems.0.iter().map(|problem| format!("{}: {}", problem.key, problem.what)).collect();
    let next = problems.0.first().map(|problem| format!("give {}", problem.expected)).unwrap_or_default();
    ApiError::new(Code::Config, what, whys.join("; "), next)
}

pub(crate) fn config_error(problems: &ConfigProblems) -> ApiError {
    ApiError::new(Code::Config, "the configuration has problems", problems.to_string(), "correct the lines listed")
}

#[cfg(test)]
mod tests {
    use overlay_wire::policy::PolicySet;

    use super::*;

    #[test]
    fn change_of_what_the_file_sets_says_what_to_take_out_of_the_file() {
        let file = "[node]\nname = \"h1\"\nprefixes = [\"10.42.1.0/24\"]\n[overlay]\npool = [\"10.42.0.0/16\"]\n\
                    [policy]\ndefault = \"deny\"\n";
        let change = CliLayer { policy: Some(PolicySet::default()), ..CliLayer::default() }.to_toml();
        let problems = Config::parse_layers(file, "/etc/h1.toml", Some((&change, "layer"))).expect_err("both set it");
        let error = refused(&problems);
        assert_eq!(
            (error.code.as_str(), error.why.as_str()),
            ("CONFLICT", "policy is set by the file, at /etc/h1.toml:7")
        );
        assert!(
            error.next.starts_with("take policy out of /etc/h1.toml and run `overlayctl config reload`"),
            "{error}"
        );
    }
}
