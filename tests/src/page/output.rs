//! Compares the output that a page shows with what a command has printed.

use regex_lite::Regex;

/// Words that differ from run to run: times, measurements, ids, keys, the ports of clients, and addresses within a host's subnet.
const VARYING: [&str; 8] = [
    r"\d{4}-\d\d-\d\d([T ]\d\d:\d\d(:\d\d)?Z?)?",
    r"\b\d\d:\d\d:\d\d(\.\d+)?",
    r"\b(\d+(\.\d+)? ?(µs|ms|s|min|m|h|d|B|KiB|MiB))+\b|\b\d+ ?%",
    r"\b(ov|ob)?[0-9a-f]{8,}\b",
    r"[\w+/]{43}=",
    r"OVL1-\S+",
    r":[3-6]\d{4}\b",
    r"(?<subnet>\b10\.52\.\d+\.)\d+",
];

/// Whether `printed` is the output that a page shows. A page that shows none accepts any.
///
/// White space, times, measurements and ids may differ. `…` stands for any text, or alone on a line for any number of lines.
pub fn matches(shown: &str, printed: &str) -> bool {
    let line_pattern = |line: &String| match line.as_str() {
        "…" => "(.*\n)*".to_owned(),
        _ => regex_lite::escape(line).replace('…', ".*") + "\n",
    };
    let pattern: String = steady_lines(shown).iter().map(line_pattern).collect();
    let printed: String = steady_lines(printed).into_iter().map(|line| line + "\n").collect();

    shown.is_empty() || Regex::new(&format!("^{pattern}$")).expect("the text is escaped").is_match(&printed)
}

/// The lines that are not empty, with `#` for varying words, and single spaces.
fn steady_lines(text: &str) -> Vec<String> {
    let varying = Regex::new(&VARYING.join("|")).expect("the patterns are valid");
    let steady = |line: &str| {
        let marked = varying.replace_all(line, "${subnet} # ");
        let mut words = Vec::from_iter(marked.split_whitespace());
        // A duration may have one part or several.
        words.dedup_by(|one, other| *one == "#" && *other == "#");
        words.join(" ")
    };
    text.lines().map(steady).filter(|line| !line.is_empty()).collect()
}

#[test]
fn measurements_and_columns_may_differ_but_words_and_counts_may_not() {
    let shown = "NAME  RTT     SEEN\nh2    0.4 ms  1m 3s ago\n2 of 2 healthy";

    assert!(matches(shown, "NAME RTT SEEN\nh2 12 ms 9s ago\n\n2 of 2 healthy\n"));
    assert!(matches("10.52.1.4", "10.52.1.192") && !matches("10.52.1.4", "10.52.0.4"));
    assert!(!matches(shown, "NAME RTT SEEN\nh3 12 ms 9s ago\n2 of 2 healthy\n"));
    assert!(!matches(shown, "NAME RTT SEEN\nh2 12 ms 9s ago\n1 of 2 healthy\n"));
}

#[test]
fn only_an_ellipsis_leaves_something_out() {
    assert!(!matches("b", "a\nb\n") && !matches("a", "a\nb\n") && !matches("a", "ab\n"));
    assert!(matches("…\nb…\n…", "a\nbc\n") && !matches("…\nb…\n…", "a\ncb\n"));
    assert!(matches("", "anything"));
}
