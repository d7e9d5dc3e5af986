//! Keeps the reports of container engines' plugins, and turns them into problems and fallbacks.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use overlay_control::api::{EngineReport, OmittedPart, Problem, Response, StoppedContainer, short_id};
use overlay_control::{ApiError, ProblemCode, first_names};
use overlay_plumbing::PlumbingHandle;
use overlay_plumbing::attachment::LocalAttachments;
use overlay_plumbing::lease::write_durably;
use overlay_wire::ShellWord;
use parking_lot::Mutex;

use crate::requests::{done, not_found};
use crate::state::settings::DaemonSettings;

/// The file of omissions. The plugins of podman and CNI exit, so they cannot repeat a report after a restart.
const FILE: &str = "omissions.json";
/// The most characters kept of a plugin's text.
const MAX_TEXT_CHARS: usize = 400;
/// The most stopped containers kept.
const MAX_STOPPED: usize = 1024;

/// The most problems kept of Docker's side.
const MAX_DOCKER_PROBLEMS: usize = 16;
/// How long Docker's plugin may be silent. It reports every three seconds, and waits at most five for dockerd.
const DOCKER_SILENCE: Duration = Duration::from_secs(12);

/// The reasons for omissions, by the number of the endpoint's lease.
type OmissionsByLease = BTreeMap<u64, BTreeMap<OmittedPart, String>>;

/// Takes the reports of plugins.
#[derive(Debug)]
pub(crate) struct EngineRequests {
    plumbing: PlumbingHandle,
    path: PathBuf,
    omissions: Mutex<OmissionsByLease>,
    stopped: Mutex<Vec<StoppedContainer>>,
    docker: Mutex<DockerReport>,
    /// Held while the file is written, so that the newest content is written last.
    saving: tokio::sync::Mutex<()>,
}

/// The last report of Docker's plugin, or an empty one from this daemon's start.
#[derive(Debug)]
struct DockerReport {
    problems: Vec<Problem>,
    at: Instant,
}

impl EngineRequests {
    /// Loads the saved omissions. They only explain, so an unreadable file does not stop the daemon.
    pub(crate) fn open(plumbing: PlumbingHandle, settings: &DaemonSettings) -> Self {
        let path = settings.config.load().paths.state_dir.join(FILE);
        let omissions =
            std::fs::read(&path).map_or(Ok(OmissionsByLease::new()), |bytes| serde_json::from_slice(&bytes));
        let omissions = omissions.unwrap_or_else(|error| {
            tracing::warn!(cause = %error, path = %path.display(), "what plugins left out of containers is forgotten");
            OmissionsByLease::new()
        });
        let docker = Mutex::new(DockerReport { problems: Vec::new(), at: Instant::now() });
        Self {
            plumbing,
            path,
            docker,
            omissions: Mutex::new(omissions),
            stopped: Mutex::default(),
            saving: Default::default(),
        }
    }

    pub(crate) async fn report(&self, report: EngineReport) -> Result<Response, ApiError> {
        match report {
            EngineReport::Omitted { endpoint, omission, why } => {
                self.record_omission(&endpoint, omission, &why).await?
            }
            EngineReport::Docker(mut problems) => {
                problems.truncate(MAX_DOCKER_PROBLEMS);
                *self.docker.lock() = DockerReport { problems, at: Instant::now() };
            }
            EngineReport::Stopped(stopped) => {
                let bounded =
                    |it: &StoppedContainer| StoppedContainer { name: truncate(&it.name), why: truncate(&it.why) };
                *self.stopped.lock() = stopped.iter().take(MAX_STOPPED).map(bounded).collect();
            }
        }
        Ok(done(true, Vec::new()))
    }

    async fn record_omission(&self, endpoint: &str, omission: OmittedPart, why: &str) -> Result<(), ApiError> {
        let _guard = self.saving.lock().await;
        let attachments = self.plumbing.read(|plumber| plumber.local_attachments()).await?;
        let attachment =
            attachments.get(endpoint).ok_or_else(|| not_found("endpoint", endpoint, "overlayctl endpoint list"))?;
        let bytes = {
            let mut omissions = self.omissions.lock();
            omissions.retain(|lease, _| attachments.values().any(|it| it.lease == *lease));
            omissions.entry(attachment.lease).or_default().insert(omission, truncate(why));
            serde_json::to_vec_pretty(&*omissions).unwrap_or_default()
        };
        let path = self.path.clone();
        if let Ok(Err(error)) = tokio::task::spawn_blocking(move || write_durably(&path, &bytes)).await {
            tracing::warn!(cause = %error, "what was left out of a container is shown only until the next restart");
        }
        Ok(())
    }

    /// The problems and fallbacks of the containers that exist now: one for each kind.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let attachments = self.plumbing.local_attachments().borrow().clone();
        let awaited = self.plumbing.labels().borrow().awaited.clone();
        let omissions = self.omissions.lock();
        let mut by_kind: BTreeMap<OmittedPart, Vec<(&str, &str)>> = BTreeMap::new();
        for (endpoint, attachment) in attachments.iter() {
            let name = attachment.names.get(1).unwrap_or(endpoint);
            let is_awaited = attachment.addresses.iter().any(|address| awaited.contains(address));
            for (omission, why) in omissions.get(&attachment.lease).into_iter().flatten() {
                if *omission != OmittedPart::UnknownLabels || is_awaited {
                    by_kind.entry(*omission).or_default().push((name, why));
                }
            }
        }
        let omitted = by_kind.into_iter().filter_map(|(omission, containers)| omitted(omission, &containers));
        omitted.chain(stopped(&self.stopped.lock())).chain(self.docker_problems(&attachments)).collect()
    }

    fn docker_problems(&self, attachments: &LocalAttachments) -> Vec<Problem> {
        let report = self.docker.lock();
        if report.at.elapsed() < DOCKER_SILENCE {
            return report.problems.clone();
        }
        Vec::from_iter(attachments.keys().any(|endpoint| is_of_docker(endpoint)).then(silent_plugin))
    }

    /// The problem of Docker's containers that have lost their link or their routes.
    pub(crate) fn detachment(&self) -> Option<Problem> {
        self.docker.lock().problems.iter().find(|problem| problem.code == ProblemCode::DockerDetached.name()).cloned()
    }

    /// The problem of Docker's containers while the plugin, which takes their queries, does not run.
    pub(crate) fn name_problem(&self) -> Option<Problem> {
        (self.docker.lock().at.elapsed() >= DOCKER_SILENCE).then(silent_plugin)
    }
}

/// Whether an endpoint is that of a Docker container.
pub(crate) fn is_of_docker(endpoint: &str) -> bool {
    endpoint.strip_prefix("docker-").and_then(short_id).is_some()
}

fn silent_plugin() -> Problem {
    Problem {
        code: ProblemCode::DockerDns.into(),
        what: "Docker's containers may fail to resolve names on other hosts".to_owned(),
        why: "the Docker plugin, which takes their queries, is not running".to_owned(),
        next: "run `systemctl restart overlay-docker`".to_owned(),
    }
}

fn truncate(text: &str) -> String {
    text.chars().take(MAX_TEXT_CHARS).collect()
}

fn omitted(omission: OmittedPart, containers: &[(&str, &str)]) -> Option<Problem> {
    let (first, why) = containers.first()?;
    let names = first_names(containers.iter().map(|(name, _)| *name));
    let (code, what, next) = match omission {
        OmittedPart::UnknownLabels => (
            ProblemCode::LabelsUnknown,
            format!("the labels of {names} are unknown, so packets that a rule must match by label are dropped"),
            "create the container again, as with `docker compose up --force-recreate`, or set its labels with \
             `overlayctl endpoint label`",
        ),
        OmittedPart::Labels => (
            ProblemCode::LabelsLeftOut,
            format!("rules that allow do not see some labels of {names}"),
            "create the container again without the labels that it does not need",
        ),
        OmittedPart::Names => (
            ProblemCode::NamesLeftOut,
            format!("the overlay's DNS does not have some names of {names}"),
            "if other hosts need such a name, add an alias of letters, digits and dashes",
        ),
        OmittedPart::Services => (
            ProblemCode::ServicesLeftOut,
            format!("some services of {names} are not registered, and get no site"),
            "correct the label, and create the container again",
        ),
        OmittedPart::Routes => (
            ProblemCode::RoutesLeftOut,
            format!("{names} may reach distant parts of one network with its address in another"),
            "if those calls are refused, keep the container in one network, or give that network the highest gw-priority",
        ),
    };
    Some(Problem { code: code.into(), what, why: format!("{first}: {why}"), next: next.to_owned() })
}

fn stopped(containers: &[StoppedContainer]) -> Option<Problem> {
    let first = containers.first()?;
    Some(Problem {
        code: ProblemCode::StartRefused.into(),
        what: format!(
            "Docker could not start {}, and does not try again despite the restart policy",
            first_names(containers.iter().map(|it| it.name.as_str()))
        ),
        why: format!("{}: {}", first.name, first.why),
        next: format!("run `docker start {}`, or remove the container", ShellWord(&first.name)),
    })
}
