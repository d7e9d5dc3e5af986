//! This program's release and commit, and their form in gossip.
//!
//! The program's `main` hands the commit in. If this library knew it at compile time, every commit would rebuild the library.

use std::sync::OnceLock;

static COMMIT: OnceLock<&'static str> = OnceLock::new();

/// Sets the commit that the program was built from. Only the first call counts.
pub fn set_commit(commit: &'static str) {
    COMMIT.get_or_init(|| commit);
}

/// The commit, where it is known.
pub(crate) fn commit() -> Option<String> {
    COMMIT.get().map(|commit| (*commit).to_owned())
}

/// The version string for gossip: the release, with the commit as build metadata (Semantic Versioning 2.0.0, item 10).
pub(crate) fn software() -> String {
    let release = env!("CARGO_PKG_VERSION");
    COMMIT.get().map_or_else(|| release.to_owned(), |commit| format!("{release}+{commit}"))
}

/// Splits a member's version string into release and commit.
pub(crate) fn parse(software: &str) -> (&str, Option<&str>) {
    match software.split_once('+') {
        Some((release, commit)) if !release.is_empty() && !commit.is_empty() => (release, Some(commit)),
        _ => (software, None),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gossiped_text_fits_the_record_and_is_split_again() {
        set_commit("772f268a1c");
        let text = software();
        assert!(text.len() <= overlay_wire::gossip::body::MAX_SOFTWARE_BYTES, "{text}");
        assert_eq!(parse(&text), (env!("CARGO_PKG_VERSION"), Some("772f268a1c")));
        assert_eq!(parse("0.1.0"), ("0.1.0", None));
        assert_eq!(parse("0.1.0+"), ("0.1.0+", None));
    }
}
