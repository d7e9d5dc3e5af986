//! overlayctl, the command-line tool for the overlay network.
//!
//! Every command is a function that takes parsed arguments, writes through [`output::Output`] and returns an exit code.
//! Errors go to standard error as `error[CODE]: what`, `why:` and `next:` lines, or as one JSON object with the same
//! fields.

#![forbid(unsafe_code)]

mod args;
mod command;
mod difference;
mod output;
mod pcapng;
mod table;
mod terminal;
mod units;

use std::process::ExitCode;

use overlay_control::codes::exit;

use crate::output::Output;

fn main() -> ExitCode {
    let argv: Vec<_> = std::env::args_os().collect();
    let wants_json = argv.iter().any(|word| word == "--json" || word == "-j");
    let args = match args::parse(&argv) {
        Ok(args) => args,
        Err(error) if !error.use_stderr() => {
            // Help and version were explicitly requested, so they go to standard output.
            let _ = error.print();
            return ExitCode::from(exit::OK);
        }
        Err(error) => {
            let error = args::usage_error(&error, &argv);
            output::print_error_text(&if wants_json { output::error_json(&error) } else { error.to_string() });
            return ExitCode::from(error.exit());
        }
    };

    let mut output = Output::new(&args.global);
    let ended = command::run(args, &mut output).and_then(|code| output.finish(code));
    ExitCode::from(ended.unwrap_or_else(|failure| failure.report(&mut output)))
}
