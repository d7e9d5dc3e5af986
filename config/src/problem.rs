//! Errors in a configuration, with their positions.

use std::fmt;
use std::io;
use std::path::Path;
use std::sync::Arc;

/// The `expected` text for a file that the reader may not open.
const READABLE_FILE: &str = "a file that this user may read";

/// The place of a value: a file and a line counted from 1.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FileLocation {
    /// The file as the user named it.
    pub file: Arc<str>,
    /// The line, from 1; 0 when the whole file is meant.
    pub line: usize,
}

impl fmt::Display for FileLocation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.line == 0 { f.write_str(&self.file) } else { write!(f, "{}:{}", self.file, self.line) }
    }
}

/// One thing wrong with a configuration.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ConfigProblem {
    /// Where it is.
    pub place: FileLocation,
    /// The key path, as in `overlay.mtu` or `member[h2].endpoint`; empty when the file itself is the problem.
    pub key: String,
    /// The fault, as in ``got `99999` ``.
    pub what: String,
    /// A description of valid values.
    pub expected: String,
    /// For a conflict with the command line, the place where the file sets the same value.
    pub in_file: Option<FileLocation>,
}

impl ConfigProblem {
    /// The tag at the start of each printed problem. It is part of the control protocol, where it marks an error's cause as a list of problems.
    pub const TAG: &str = "error[CONFIG]: ";
}

impl fmt::Display for ConfigProblem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = if self.key.is_empty() { String::new() } else { format!("{}: ", self.key) };
        let line = format!("{}{}: {key}{}; expected {}", Self::TAG, self.place, self.what, self.expected);
        // A problem has one line, even if the key or the value that it quotes has more.
        f.write_str(&line.replace('\n', "\\n"))
    }
}

/// Everything wrong with a configuration, in file and line order; never empty when returned as an error.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ConfigProblems(pub Vec<ConfigProblem>);

impl ConfigProblems {
    /// The problem of a file that cannot be read.
    #[must_use]
    pub fn unreadable(path: &Path, error: &io::Error) -> Self {
        let expected = match error.kind() {
            io::ErrorKind::PermissionDenied => READABLE_FILE,
            io::ErrorKind::InvalidData => "a readable file of UTF-8 text",
            _ => "a readable file",
        };
        let place = FileLocation { file: path.display().to_string().into(), line: 0 };
        let (what, expected) = (error.to_string(), expected.to_owned());
        Self(vec![ConfigProblem { place, key: String::new(), what, expected, in_file: None }])
    }

    /// The file that could not be read for lack of permission, if there is one.
    #[must_use]
    pub fn forbidden_file(&self) -> Option<&str> {
        self.0.iter().find(|problem| problem.expected == READABLE_FILE).map(|problem| &*problem.place.file)
    }
}

impl fmt::Display for ConfigProblems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.0.iter().enumerate() {
            if index > 0 {
                f.write_str("\n")?;
            }
            write!(f, "{problem}")?;
        }
        Ok(())
    }
}

impl std::error::Error for ConfigProblems {}
