//! Keeps tables of the manual equal to tables in the code. Unit tests of several crates include this file by its path.

use std::path::Path;

/// Fails unless the first table behind each marker in a page under `docs/` has exactly these rows below its head. With `UPDATE_GOLDEN`
/// set, it rewrites the page instead.
pub(crate) fn check_tables(page: &str, tables: impl IntoIterator<Item = (String, Vec<String>)>) {
    let mut above = Path::new(env!("CARGO_MANIFEST_DIR")).ancestors();
    let root = above.find(|directory| directory.join("Cargo.lock").is_file()).expect("the crate is in the workspace");
    let path = root.join("docs/reference").join(page);
    let found = std::fs::read_to_string(&path).expect("the page is there");
    let mut wanted = found.clone();
    for (marker, rows) in tables {
        let after = wanted.find(&marker).unwrap_or_else(|| panic!("docs/reference/{page} lacks `{marker}`"));
        let rule = after + wanted[after..].find("\n| --- ").expect("a table follows the marker") + 1;
        let mut lines = wanted[rule..].split_inclusive('\n').take_while(|line| line.starts_with('|')).map(str::len);
        let start = rule + lines.next().unwrap_or_default();
        let end = start + lines.sum::<usize>();
        wanted.replace_range(start..end, &(rows.join("\n") + "\n"));
    }
    if std::env::var_os("UPDATE_GOLDEN").is_some() {
        std::fs::write(&path, wanted).expect("the page can be written");
    } else {
        assert_eq!(found, wanted, "docs/reference/{page} is out of date: run this test with UPDATE_GOLDEN=1");
    }
}
