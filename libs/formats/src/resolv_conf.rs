//! The search list of a resolv.conf(5).

/// Returns the search domains. The last `search` or `domain` line counts, and a dot alone says that there are none.
#[must_use]
pub fn search_domains(text: &str) -> Vec<String> {
    let last = text.lines().rev().find_map(|line| {
        let mut tokens = line.split(['#', ';']).next()?.split_whitespace();
        matches!(tokens.next(), Some("search" | "domain")).then_some(tokens)
    });
    last.into_iter().flatten().filter(|word| *word != ".").map(str::to_owned).collect()
}
