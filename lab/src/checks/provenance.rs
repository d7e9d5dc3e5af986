//! A result counts only if it was measured on a clean commit of this history, no earlier than the last release,
//! and a page of the manual uses it.

use std::collections::BTreeSet;
use std::process::Command;

use anyhow::Result;
use overlay_netns_harness::older::LAST_RELEASE;
use overlay_netns_harness::workspace;
use serde_json::Value;

/// The faults of the results on record.
pub(super) fn faults() -> Result<Vec<String>> {
    let pages = super::tracked("docs/*.md")?.into_iter().map(|page| std::fs::read_to_string(workspace().join(page)));
    let mut faults = unused(&super::tracked("docs/results/*")?, &pages.collect::<Result<String, _>>()?);
    for file in super::tracked("docs/results/*.json")? {
        let mut found = BTreeSet::new();
        commits(&serde_json::from_slice(&std::fs::read(workspace().join(&file))?)?, &mut found);
        if let Some((commit, why)) = found.iter().find_map(|commit| Some((commit, fault(commit)?))) {
            faults.push(format!("{file} is from {commit}, {why}; commit, and measure again"));
        }
    }
    Ok(faults)
}

/// A fault for each of these files that the manual does not name.
fn unused(files: &[String], manual: &str) -> Vec<String> {
    let unnamed = files.iter().filter(|file| !manual.contains(file.trim_start_matches("docs")));
    unnamed.map(|file| format!("no page uses {file}; link to it, or delete it")).collect()
}

/// Collects every `commit` of a result. One with rows has one for each.
fn commits(result: &Value, found: &mut BTreeSet<String>) {
    found.extend(result["commit"].as_str().map(str::to_owned));
    let fields = result.as_object().into_iter().flat_map(|object| object.values());
    fields.chain(result.as_array().into_iter().flatten()).for_each(|part| commits(part, found));
}

fn fault(commit: &str) -> Option<&'static str> {
    let precedes = |older: &str, newer: &str| {
        let git =
            Command::new("git").args(["merge-base", "--is-ancestor", older, newer]).current_dir(workspace()).output();
        git.is_ok_and(|git| git.status.success())
    };
    if commit.ends_with("-dirty") {
        Some("which had uncommitted changes")
    } else if !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) || !precedes(commit, "HEAD") {
        Some("which is not in the history")
    } else {
        (!precedes(LAST_RELEASE, commit)).then_some("which is older than the last release")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn result_that_no_page_names_is_refused() {
        let files = ["docs/results/services.json", "docs/results/sim-services.json"].map(str::to_owned);
        let faults = unused(&files, "See [the simulation](../results/sim-services.json) of services.json.");
        assert_eq!(faults, ["no page uses docs/results/services.json; link to it, or delete it"]);
    }

    #[test]
    fn dirty_unknown_and_old_commits_are_refused_in_any_row() {
        let rows = ["772f268", "0000000", "HEAD", "3690fae-dirty"]
            .map(|commit| serde_json::json!({ "machine": { "commit": commit } }));
        let mut found = BTreeSet::new();
        commits(&serde_json::json!({ "rows": rows }), &mut found);
        let faults = BTreeSet::from_iter(found.iter().map(|commit| fault(commit)));
        assert_eq!((found.len(), faults.len(), faults.contains(&None), fault(LAST_RELEASE)), (4, 3, false, None));
    }
}
