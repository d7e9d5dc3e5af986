//! Reports the mistakes of a cluster file, each on a line in the form that editors jump to.

use std::path::Path;

use overlay_control::{ApiError, Code};
use overlay_definitions::file::Mistake;
use serde_json::{Value, json};

use crate::output::{self, Output};

/// Prints the mistakes and the refusal on standard error, and returns the exit code.
pub(super) fn report(output: &Output, path: &Path, mistakes: &[Mistake]) -> u8 {
    let file = if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };
    let error = ApiError::new(
        Code::Invalid,
        format!("{file} was refused, and nothing was changed"),
        if mistakes.len() == 1 { "it has an error".to_owned() } else { format!("it has {} errors", mistakes.len()) },
        "correct it; docs/reference/cluster-file.md describes every table",
    );

    if output.json {
        let mut object = json!(error);
        object["mistakes"] = mistakes.iter().map(to_json).collect();
        output::print_error_object(&object);
        return error.exit();
    }

    for mistake in mistakes {
        let line = mistake.line.map(|line| format!(":{line}")).unwrap_or_default();
        output::print_error_line(&format!("{file}{line}: {}", mistake.fault));
    }
    output::print_error_text(&error.to_string());
    error.exit()
}

fn to_json(mistake: &Mistake) -> Value {
    json!({ "line": mistake.line, "key": mistake.fault.key, "why": mistake.fault.why })
}
