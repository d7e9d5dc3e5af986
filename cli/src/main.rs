//! overlayctl, the command-line tool for the overlay network.
//!
//! Every command is a function that takes parsed arguments, writes through [`output::Output`] and returns an exit code.
//! Errors go to standard error as `error[CODE]: what`, `why:` and `next:` lines, or as one JSON object with the same
//! fields.

#![forbid(unsafe_code)]

mod args;
mod command;
mod output;
mod pcapng;
mod table;
mod terminal;
mod units;

use std::io::{self, Write};
use std::process::ExitCode;

use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};

use crate::output::{Failure, Output};

fn main() -> ExitCode {
    let words: Vec<_> = std::env::args_os().collect();
    let json_wanted = words.iter().any(|word| word == "--json" || word == "-j");
    let args = match args::parse(&words) {
        Ok(args) => args,
        Err(error) if !error.use_stderr() => {
            // Help and version were explicitly requested, so they go to standard output.
            let _ = error.print();
            return ExitCode::from(exit::OK);
        }
        Err(error) => return fail(&args::usage_error(&error, &words), json_wanted),
    };
    let mut output = Output::new(&args.global);
    let json = args.global.json;
    let ended = command::run(args, &mut output).and_then(|code| output.flush().map(|()| code));
    match ended {
        Ok(code) => ExitCode::from(code),
        // The reader closed the pipe.
        Err(Failure::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(exit::OK),
        Err(Failure::Output(error)) => {
            let error = ApiError::new(
                Code::Io,
                "cannot write the output",
                error.to_string(),
                "check where standard output goes",
            );
            fail(&error, json)
        }
        Err(Failure::Api(error)) => {
            // Keep earlier output ahead of the error message.
            let _ = output.flush();
            fail(&error, json)
        }
        Err(Failure::Problems(problems)) => {
            let _ = output.flush();
            // One line per problem, or a single JSON object with all of them.
            let text = if json {
                let list: Vec<_> = problems.0.iter().map(output::problem_json).collect();
                serde_json::json!({ "code": Code::Config.name(), "problems": list }).to_string()
            } else {
                output::printable_lines(&problems.to_string())
            };
            let _ = writeln!(io::stderr(), "{text}");
            ExitCode::from(Code::Config.exit())
        }
    }
}

fn fail(error: &ApiError, json: bool) -> ExitCode {
    let text = if json { output::error_json(error) } else { output::printable_lines(&error.to_string()) };
    // If standard error is closed, there is nowhere left to report to.
    let _ = writeln!(io::stderr(), "{text}");
    ExitCode::from(error.exit())
}
