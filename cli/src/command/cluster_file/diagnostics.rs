//! Reports the errors of a cluster file, each on a line in the form that editors jump to.

use std::path::Path;

use overlay_control::{ApiError, Code};
use overlay_definitions::file::ClusterFileError;
use serde_json::{Value, json};

use crate::output::{self, Output};

/// Prints the errors and the refusal on standard error, and returns the exit code.
pub(super) fn report(output: &Output, path: &Path, diagnostics: &[ClusterFileError]) -> u8 {
    let file = if path == Path::new("-") { "standard input".to_owned() } else { path.display().to_string() };
    let error = ApiError::new(
        Code::Invalid,
        format!("{file} was refused, and nothing was changed"),
        if diagnostics.len() == 1 {
            "it has an error".to_owned()
        } else {
            format!("it has {} errors", diagnostics.len())
        },
        "correct it; docs/reference/cluster-file.md describes every table",
    );

    if output.json {
        let mut object = json!(error);
        object["mistakes"] = diagnostics.iter().map(to_json).collect();
        output::print_error_object(&object);
        return error.exit();
    }

    for diagnostic in diagnostics {
        let line = diagnostic.line.map(|line| format!(":{line}")).unwrap_or_default();
        output::print_error_line(&format!("{file}{line}: {}", diagnostic.fault));
    }
    output::print_error_text(&error.to_string());
    error.exit()
}

fn to_json(diagnostic: &ClusterFileError) -> Value {
    json!({ "line": diagnostic.line, "key": diagnostic.fault.key, "why": diagnostic.fault.why })
}
