//! Works out which traffic a change newly allows (its *openings*), alongside the change itself. That computation is the *survey*.
//!
//! A request that wants this runs inside [`ExposureAssessor::run`]. Whichever handler it reaches, its reviewed edits pass [`assess_change`]
//! on their way to the store. The survey then runs as a task of its own, and only a refusal of openings waits for it.
//! The answer also carries the request's *shortfalls*: the places where its change is stored, but has not become active.

use std::sync::Arc;
use std::time::Duration;

use overlay_control::api::{AssessedResponse, ExposureChange, Response};
use overlay_control::{ApiError, Code};
use overlay_director::exposure::{self, ExposureContext, ReviewedChange};
use overlay_routing::definitions::{DefinitionEdit, Definitions};
use overlay_wire::policy::PolicySet;
use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::exposure_context::{ExposureReader, on_thread};
use super::queries::MemberQueries;
use crate::changes::director_handle::DirectorRequest;
use crate::state::coordinator::SharedCoordinator;

/// How long other hosts may take to report for an ordinary change. The change waits longer for their acknowledgements.
const REPORT_TIME: Duration = Duration::from_secs(1);
/// The same where the answer decides, and for a change that is only checked.
const LONG_REPORT_TIME: Duration = Duration::from_secs(10);
/// How long the answer to a change that is active waits for its survey.
const SURVEY_GRACE: Duration = Duration::from_secs(2);

tokio::task_local! {
    static ASSESSMENT: Arc<ChangeAssessment>;
}

#[derive(Debug)]
pub(crate) struct ExposureAssessor {
    pub(crate) coordinator: Arc<SharedCoordinator>,
    pub(crate) member_queries: Arc<MemberQueries>,
    pub(crate) exposure_reader: Arc<ExposureReader>,
}

/// The use of a request's survey.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SurveyPurpose {
    /// It accompanies a change, and must not hold it up.
    Inform,
    /// It is the point of a request that changes nothing.
    Preview,
    /// The request fails unless nothing opens.
    Refuse,
}

struct ChangeAssessment {
    assessor: Arc<ExposureAssessor>,
    purpose: SurveyPurpose,
    surveys: Mutex<Vec<JoinHandle<ExposureChange>>>,
    shortfalls: Mutex<Vec<String>>,
}

/// Marks a note as a shortfall of the current request, and returns it.
pub(crate) fn shortfall(note: String) -> String {
    // Plugins and the daemon's own tasks only get the note.
    let _ = ASSESSMENT.try_with(|assessment| assessment.shortfalls.lock().push(note.clone()));
    note
}

/// Whether edits close an entry point and open none. The future may run in another task, and surveys only when it is awaited.
pub(crate) fn only_closes(current: Definitions, edits: Vec<DefinitionEdit>) -> impl Future<Output = bool> {
    let assessor = ASSESSMENT.try_with(|assessment| Arc::clone(&assessment.assessor));
    async move {
        let Ok(assessor) = assessor else { return false };
        let context = ExposureContext { definitions: current, ..assessor.exposure_reader.exposure_context() };
        let change = assessor.survey(context, ReviewedChange::Edits(edits), SurveyPurpose::Inform).await;
        change.opened.is_empty() && !change.closed.is_empty()
    }
}

/// Begins to assess a change that was made from these definitions, if the current request wants that.
///
/// # Errors
/// When the request refuses openings, and the change opens an entry point or might.
pub(crate) async fn assess_change(
    current: &Definitions,
    candidate: impl FnOnce() -> ReviewedChange,
) -> Result<(), ApiError> {
    assess(|context| (ExposureContext { definitions: current.clone(), ..context }, candidate())).await
}

/// The same for a new policy of this host alone.
pub(crate) async fn assess_own_policy(policy: Arc<PolicySet>) -> Result<(), ApiError> {
    assess(|context| (context, ReviewedChange::OwnPolicy(policy))).await
}

async fn assess(describe: impl FnOnce(ExposureContext) -> (ExposureContext, ReviewedChange)) -> Result<(), ApiError> {
    let Ok(assessment) = ASSESSMENT.try_with(Arc::clone) else { return Ok(()) };
    let assessor = Arc::clone(&assessment.assessor);
    let (context, candidate) = describe(assessor.exposure_reader.exposure_context());
    if !candidate.concerns_entry_points() {
        return Ok(());
    }

    if assessment.purpose != SurveyPurpose::Refuse {
        let survey = assessor.survey(context, candidate, assessment.purpose);
        assessment.surveys.lock().push(tokio::spawn(survey));
        return Ok(());
    }

    let later_doubts = candidate.later_doubts(&context);
    let mut change = assessor.survey(context, candidate, SurveyPurpose::Refuse).await;
    change.doubts.extend(later_doubts);
    if !change.opens_nothing() {
        let why = ExposureChange { closed: Vec::new(), ..change }.notes().join("; it ");
        let next = "if that is intended, run the command without --refuse-opening";
        return Err(ApiError::new(Code::WouldOpen, "nothing was changed", format!("it {why}"), next));
    }
    assessment.surveys.lock().push(tokio::spawn(async { change }));
    Ok(())
}

impl ExposureAssessor {
    /// Handles a request, and adds the effect of its changes to the answer.
    pub(crate) async fn run(
        self: &Arc<Self>,
        purpose: SurveyPurpose,
        handling: impl Future<Output = Result<Response, ApiError>>,
    ) -> Result<Response, ApiError> {
        let assessment = Arc::new(ChangeAssessment {
            assessor: Arc::clone(self),
            purpose,
            surveys: Mutex::default(),
            shortfalls: Mutex::default(),
        });
        let response = ASSESSMENT.scope(Arc::clone(&assessment), handling).await?;

        let mut exposure = ExposureChange::default();
        let max_wait = if purpose == SurveyPurpose::Inform { SURVEY_GRACE } else { 3 * LONG_REPORT_TIME };
        let surveys = std::mem::take(&mut *assessment.surveys.lock());
        for survey in surveys {
            let Ok(Ok(change)) = timeout(max_wait, survey).await else {
                exposure.doubts.push("working it out takes too long; see `overlayctl exposure`".to_owned());
                continue;
            };
            exposure.opened.extend(change.opened);
            exposure.closed.extend(change.closed);
            exposure.doubts.extend(change.doubts);
        }
        let shortfalls = std::mem::take(&mut *assessment.shortfalls.lock());
        Ok(Response::Assessed(Box::new(AssessedResponse { response, exposure, shortfalls })))
    }

    async fn survey(
        self: Arc<Self>,
        context: ExposureContext,
        candidate: ReviewedChange,
        purpose: SurveyPurpose,
    ) -> ExposureChange {
        let change = self.try_survey(context, candidate, purpose).await;
        change.unwrap_or_else(|error| ExposureChange { doubts: vec![error.why], ..ExposureChange::default() })
    }

    async fn try_survey(
        &self,
        context: ExposureContext,
        candidate: ReviewedChange,
        purpose: SurveyPurpose,
    ) -> Result<ExposureChange, ApiError> {
        let own = self.exposure_reader.report(context.clone()).await?;
        let mut reports = own.alone(&context);
        if candidate.needs_reports() {
            let max_wait = if purpose == SurveyPurpose::Inform { REPORT_TIME } else { LONG_REPORT_TIME };
            self.member_queries.add_reports(&mut reports, max_wait).await;
        }

        let mut planning = None;
        if candidate.needs_planner() {
            let inputs = self.coordinator.read().site_inputs(&context.host);
            let update =
                self.member_queries.director.call(|done| DirectorRequest::ReadSites(Default::default(), done)).await?;
            let planner = self.exposure_reader.sites.with_planner("planner of sites", |it| it.scratch_copy()).await?;
            planning = Some((planner, inputs, update));
        }
        on_thread(move || exposure::assess(&context, &reports, &candidate, planning)).await
    }
}
