//! Writing a measurement's result to its file.

use anyhow::{Context as _, Result};
use serde::Serialize;
use std::path::Path;

/// Writes a result as JSON that a person can compare line by line; its directory is made if need be.
pub fn write(path: &Path, result: &impl Serialize) -> Result<()> {
    if let Some(directory) = path.parent() {
        std::fs::create_dir_all(directory).with_context(|| format!("making {}", directory.display()))?;
    }
    let text = serde_json::to_string_pretty(result)? + "\n";
    std::fs::write(path, text).with_context(|| format!("writing {}", path.display()))
}
