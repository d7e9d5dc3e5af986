//! Long lists of names, written as text.

/// Names with white space between them. One may begin or end with `*`, which stands for any text.
pub(super) struct NamePatterns(pub(super) &'static str);

impl NamePatterns {
    pub(super) fn contains(&self, name: &str) -> bool {
        self.0.split_whitespace().any(|pattern| {
            let fixed = pattern.trim_matches('*');
            match (pattern.starts_with('*'), pattern.ends_with('*')) {
                (true, true) => name.contains(fixed),
                (true, false) => name.ends_with(fixed),
                (false, true) => name.starts_with(fixed),
                (false, false) => name == fixed,
            }
        })
    }
}
