//! Every relative link of the manual leads to a file, and every anchor to a heading. This needs no root.

use anyhow::Result;
use overlay_netns_harness::workspace;
use overlay_tests::page::{Page, pages_below};
use std::path::Path;

/// The targets of a page's links and images, without those in code.
fn targets(page: &Page) -> Vec<String> {
    let mut targets = Vec::new();
    for paragraph in page.prose.join("\n").split("\n\n") {
        let outside_code: String = paragraph.split('`').step_by(2).collect();
        let found = outside_code.split("](").skip(1).filter_map(|rest| rest.split([')', ' ']).next());
        targets.extend(found.map(str::to_owned));
    }
    targets
}

/// The anchors of a page's headings, as GitHub makes them.
fn anchors(page: &Page) -> Vec<String> {
    let mut plain: Vec<String> = Vec::new();
    let mut anchors = Vec::new();
    for line in page.prose.iter().filter(|line| line.starts_with('#')) {
        let title = line.trim_start_matches('#').trim().to_lowercase().replace(' ', "-");
        let anchor: String = title.chars().filter(|sign| sign.is_alphanumeric() || matches!(sign, '-' | '_')).collect();
        anchors.push(match plain.iter().filter(|earlier| **earlier == anchor).count() {
            0 => anchor.clone(),
            repeats => format!("{anchor}-{repeats}"),
        });
        plain.push(anchor);
    }
    anchors
}

/// The links of a page that lead nowhere.
fn dead_links(path: &str, page: &Page) -> Vec<String> {
    let resolves = |target: &str| {
        let (file, anchor) = target.split_once('#').unwrap_or((target, ""));
        let file = if file.is_empty() { path.into() } else { Path::new(path).with_file_name(file) };
        let has_anchor = |page: Page| anchors(&page).iter().any(|found| found == anchor);
        workspace().join(&file).exists()
            && (anchor.is_empty() || Page::load(&file.to_string_lossy()).is_ok_and(has_anchor))
    };
    let is_relative = |target: &String| !target.contains("://") && !target.starts_with("mailto:");
    targets(page).into_iter().filter(is_relative).filter(|target| !resolves(target)).collect()
}

#[test]
fn every_link_and_anchor_resolves() -> Result<()> {
    let mut pages = pages_below("docs")?;
    pages.extend(["README.md", "CONTRIBUTING.md", "SECURITY.md", "CHANGELOG.md"].map(str::to_owned));
    let mut dead = Vec::new();
    for path in &pages {
        dead.extend(dead_links(path, &Page::load(path)?).iter().map(|target| format!("{path}: {target}")));
    }
    assert!(dead.is_empty(), "these links lead nowhere:\n{}", dead.join("\n"));
    Ok(())
}

#[test]
fn missing_file_and_missing_heading_are_found() -> Result<()> {
    let text = "[a](../README.md#try-it) [b](../README.md#no-such-heading) [c](no-such-page.md) `[d](code.md)`";
    let dead = dead_links("docs/README.md", &Page::parse("docs/README.md", text)?);
    assert_eq!(dead, ["../README.md#no-such-heading", "no-such-page.md"]);
    Ok(())
}
