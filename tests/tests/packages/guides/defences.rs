//! Every defence of the threat model has a test in `tests/defences.txt`. This needs no root.

use std::collections::BTreeSet;

use overlay_netns_harness::workspace;

fn read(path: &str) -> String {
    std::fs::read_to_string(workspace().join(path)).unwrap_or_default()
}

/// The ids of the threat model's rows, each with whether the row has a defence.
fn threats(page: &str) -> Vec<(&str, bool)> {
    let is_id = |id: &str| id.strip_prefix(char::is_uppercase).is_some_and(|number| number.parse::<u16>().is_ok());
    let mut threats = Vec::new();
    for row in page.lines() {
        let ["", ids, _, defence, ..] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else { continue };
        let is_open = ["**Not handled**,", "**Allowed**,"].iter().any(|start| defence.starts_with(start));
        threats.extend(ids.split(", ").filter(|id| is_id(id)).map(|id| (id, !is_open)));
    }
    threats
}

fn has_test(source: &str, name: &str) -> bool {
    source.match_indices(&format!("fn {name}(")).any(|(at, _)| {
        // Only attributes and comments stand between a function and the end of the item before it.
        let head = source[..at].rsplit(['{', '}']).next().unwrap_or_default();
        head.contains("#[test]") || head.contains("#[tokio::test")
    })
}

fn faults(page: &str, list: &str) -> Vec<String> {
    let threats = threats(page);
    let mut faults = Vec::new();
    let mut tested = BTreeSet::new();
    for line in list.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            [id, ..] if threats.iter().all(|(known, _)| *known != id) => faults.push(format!("{id} is not a threat")),
            [id, file, name] if has_test(&read(file), name) => {
                tested.insert(id);
            }
            _ => faults.push(format!("no such test: {line}")),
        }
    }

    let untested = threats.iter().filter(|(id, has_defence)| *has_defence && !tested.contains(id));
    faults.extend(untested.map(|(id, _)| format!("{id} has no test")));
    faults
}

#[test]
fn every_defence_has_a_test() {
    let faults = faults(&read("docs/internals/threat-model.md"), &read("tests/defences.txt"));
    assert!(faults.is_empty(), "tests/defences.txt does not fit the threat model:\n{}", faults.join("\n"));
}

#[test]
fn missing_tests_and_unknown_threats_are_found() {
    let page = "| id | attack | defence |\n| X1, X2, X3 | a | b |\n| P1 | a | **Not handled**, as elsewhere. |\n";
    let file = "tests/tests/packages/guides/defences.rs";
    let list = format!("X1 {file} every_defence_has_a_test\nX2 {file} faults\nM1 {file} every_defence_has_a_test\n");

    let unknown = format!("no such test: X2 {file} faults");
    assert_eq!(faults(page, &list), [&unknown, "M1 is not a threat", "X2 has no test", "X3 has no test"]);
}
