//! A configuration file that is made of several, as in a Kubernetes pod.
//!
//! `OVERLAY_CONFIG_FILES` lists them, separated by `:`, and counts only if the configuration file is among them. Missing ones are
//! skipped. A later file overrides an earlier one key by key, and a list is replaced whole.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use crate::problem::{ConfigProblem, ConfigProblems, FileLocation};
use crate::raw;
use crate::reader::TomlSource;

const VARIABLE: &str = "OVERLAY_CONFIG_FILES";

/// Reads one file.
type ReadFile = fn(&Path) -> Result<String, ConfigProblems>;

/// The text of all files together; `None` if this path stands alone.
pub(crate) fn text_of(path: &Path, read_text: ReadFile) -> Option<Result<String, ConfigProblems>> {
    let files: Vec<PathBuf> = std::env::split_paths(&std::env::var_os(VARIABLE)?).collect();
    files.iter().any(|file| file == path).then(|| join(path, &files, read_text))
}

fn join(main: &Path, files: &[PathBuf], read_text: ReadFile) -> Result<String, ConfigProblems> {
    let present: Vec<&PathBuf> = files.iter().filter(|file| file.exists()).collect();
    if present == [main] {
        return read_text(main);
    }
    let (mut all, mut problems) = (Table::new(), Vec::new());
    for file in present {
        // Each is checked alone, so that an error is reported with its own file and line.
        let (name, text) = (file.display().to_string(), read_text(file)?);
        let mut source = TomlSource::new(&name, &text);
        raw::read_file(&mut source);
        match text.parse::<Table>() {
            Ok(table) => merge_tables(&mut all, table),
            Err(error) if source.problems.is_empty() => problems.push(ConfigProblem {
                place: FileLocation { file: name.as_str().into(), line: 0 },
                key: String::new(),
                what: error.message().to_owned(),
                expected: "TOML".to_owned(),
                in_file: None,
            }),
            Err(_) => {}
        }
        problems.append(&mut source.problems);
    }
    if problems.is_empty() { Ok(all.to_string()) } else { Err(ConfigProblems(problems)) }
}

fn merge_tables(below: &mut Table, above: Table) {
    for (key, value) in above {
        match (below.get_mut(&key), value) {
            (Some(Value::Table(below)), Value::Table(above)) => merge_tables(below, above),
            (_, value) => drop(below.insert(key, value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Config;

    fn joined(texts: &[&str]) -> Result<String, ConfigProblems> {
        let directory = tempfile::tempdir().unwrap();
        let files = ["a", "b", "c", "missing"].map(|name| directory.path().join(name));
        files.iter().zip(texts).for_each(|(file, text)| std::fs::write(file, text).unwrap());
        join(&files[0], &files, |file| Ok(std::fs::read_to_string(file).unwrap()))
    }

    #[test]
    fn later_file_overrides_single_keys() {
        let first = "[plumbing]\nshortcut = false\ngroup = 7\ntrusted_interfaces = ['a', 'b']\n[log]\nlevel = 'warn'";
        let second = "\u{feff}# from Windows\r\nplumbing.trusted_interfaces = ['c*']\r\n";
        let config = Config::parse(&joined(&[first, second, ""]).unwrap(), "all").unwrap();
        assert_eq!((config.plumbing.group, config.plumbing.trusted_interfaces), (7, vec!["c*".to_owned()]));
        assert_eq!(config.log.level, crate::LogLevel::Warn);
        assert_eq!(joined(&[first]).unwrap(), first);
    }

    #[test]
    fn mistake_is_reported_with_its_own_file_and_line() {
        let problems = joined(&["", "\n[metrics]\nlisten = ':9821'", "[plumbing"]).unwrap_err().to_string();
        assert!(problems.contains("/b:3: metrics.listen") && problems.contains("/c:1"), "{problems}");
        for key in ["link_local = ['10.0.0.1']", "trusted_interfaces = ['*']", "trusted_interfaces = ['a\" b']"] {
            assert!(joined(&["", &format!("[plumbing]\n{key}")]).is_err(), "{key}");
        }
    }
}
