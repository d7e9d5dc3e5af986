//! Has the daemon say what a command's changes have done: the entry points that they open and close, the trial that they begin, and the
//! hosts on which they are not active. With `--refuse-opening`, it refuses those that open any.

use overlay_control::api::{ApiError, AssessedResponse, Request, Response};
use overlay_control::codes::Code;

use super::{Context, retry};
use crate::args::{Args, CaCommand, Command};
use crate::output::CliError;

/// The commands that may open something without the daemon being able to tell. For three more, that depends on their arguments.
const UNASSESSED: [&str; 19] = [
    "setup",
    "init",
    "join",
    "invite",
    "node add",
    "node grant",
    "node promote",
    "ca import",
    "ca pin",
    "peer add",
    "peer set",
    "route add",
    "nat add",
    "endpoint add",
    "endpoint label",
    "instance add",
    "config reload",
    "plumbing remove",
    "kubernetes remove",
];

/// The commands that report the entry points that they open and close.
const REPORTING: [&str; 8] = ["diff", "apply", "changes", "policy", "site", "proxy", "device", "service"];

/// The check that a command requests for the entry points that it opens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ExposureCheck {
    Off,
    Report,
    Refuse,
}

impl ExposureCheck {
    pub(super) fn of(args: &Args) -> Result<Self, ApiError> {
        let noun = args.path.split(' ').next().unwrap_or_default();
        if !args.global.refuse_opening {
            return Ok(if REPORTING.contains(&noun) { Self::Report } else { Self::Off });
        }

        let may_open = match &args.command {
            Some(Command::Doctor { fix, undo, .. }) => *fix || *undo,
            Some(Command::Ca(CaCommand::Recover(recover))) => !recover.dry_run,
            Some(Command::Plugin(_)) => args.path.ends_with(" install"),
            _ => UNASSESSED.contains(&args.path.as_str()),
        };
        if !may_open {
            return Ok(Self::Refuse);
        }
        let why = format!("`{}` may open something, and cannot tell what", args.path);
        Err(ApiError::new(Code::WouldOpen, "nothing was changed", why, "run the command without --refuse-opening"))
    }
}

/// Sends a request. The notes about its effects are kept for the end of the command.
pub(super) fn send(context: &mut Context<'_>, request: Request) -> Result<Response, CliError> {
    if !request.can_be_assessed() {
        return retry::send(context, &request);
    }

    let refuse_opening = context.assessment == ExposureCheck::Refuse;
    let response = retry::send(context, &Request::Assess { request: Box::new(request), refuse_opening })?;
    let AssessedResponse { response, exposure, shortfalls } = *overlay_control::client::answer::<Box<_>>(response)?;

    if context.assessment != ExposureCheck::Off {
        context.output.add_effects(exposure.notes());
    }
    context.output.shortfalls.extend(shortfalls);
    match &response {
        Response::DefinitionChanges(report) => context.output.trial = report.trial.or(context.output.trial),
        Response::PolicyWritten(written) => context.output.trial = written.trial,
        _ => {}
    }
    Ok(response)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn listed_commands_exist() {
        let tree = crate::args::tree();
        for path in UNASSESSED.into_iter().chain(REPORTING) {
            assert!(path.split(' ').try_fold(&tree, |command, word| command.find_subcommand(word)).is_some(), "{path}");
        }
    }

    #[test]
    fn refusal_of_openings_passes_commands_that_read_or_close() {
        let passes = |line: &str| {
            let argv: Vec<_> = format!("overlayctl --refuse-opening {line}").split(' ').map(Into::into).collect();
            ExposureCheck::of(&crate::args::parse(&argv).unwrap()).is_ok()
        };
        for line in ["status", "export", "doctor", "nat rm 80", "peer rm p", "node rm h2", "plugin docker remove"] {
            assert!(passes(line), "{line}");
        }
        for line in ["doctor --fix", "nat add 80 web:80", "invite", "plugin docker install", "route add 10.0.0.0/8"] {
            assert!(!passes(line), "{line}");
        }
    }
}
