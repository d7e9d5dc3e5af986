//! Has the daemon say which entry points a command's changes open and close, or refuse those that open any.

use overlay_control::api::{ApiError, AssessedResponse, Request, Response};
use overlay_control::codes::Code;

use super::{Context, retry};
use crate::args::Command;
use crate::output::CliError;

/// The check that a command requests for the entry points that it opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExposureCheck {
    Off,
    Report,
    Refuse,
}

impl ExposureCheck {
    pub(super) fn of(command: Option<&Command>, refuse_opening: bool) -> Result<Self, ApiError> {
        use Command as C;
        let is_assessed = matches!(
            command,
            Some(
                C::Diff(_)
                    | C::Apply(_)
                    | C::Changes { .. }
                    | C::Policy(_)
                    | C::Site(_)
                    | C::Proxy(_)
                    | C::Device(_)
                    | C::Service(_)
            )
        );

        match (is_assessed, refuse_opening) {
            (true, true) => Ok(Self::Refuse),
            (true, false) => Ok(Self::Report),
            (false, false) => Ok(Self::Off),
            (false, true) => Err(cannot_assess(
                "only diff, apply, changes, policy, site, proxy, device and service can tell what they open",
            )),
        }
    }
}

/// Sends a request. The notes about what it opens are kept for the end of the command.
pub(super) fn send(context: &mut Context<'_>, request: Request) -> Result<Response, CliError> {
    let refuse_opening = context.assessment == ExposureCheck::Refuse;
    if refuse_opening && request.is_change() && !request.can_be_assessed() {
        return Err(cannot_assess("cannot determine what this command opens").into());
    }
    if context.assessment == ExposureCheck::Off || !request.can_be_assessed() {
        return retry::send(context, &request);
    }

    let response = retry::send(context, &Request::Assess { request: Box::new(request), refuse_opening })?;
    let answer: Box<AssessedResponse> = overlay_control::client::answer(response)?;
    context.output.add_effects(answer.exposure.notes());
    Ok(answer.response)
}

fn cannot_assess(why: &str) -> ApiError {
    ApiError::new(Code::WouldOpen, "nothing was changed", why, "run the command without --refuse-opening")
}
