//! Terminal formatting: colour and line breaks. Pipes and files get neither.

use std::io::{self, IsTerminal as _};

/// The width that `status` fits, in columns.
pub(crate) const WIDTH: usize = 100;
/// The narrowest width that text is broken for, in columns.
const MIN_WIDTH: usize = 40;

/// How a piece of text is emphasised. The words always say the same as the colour.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TextStyle {
    Plain,
    Heading,
    Good,
    Warning,
    Bad,
}

/// The capabilities of standard output.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Terminal {
    has_colour: bool,
    /// Where lines are broken; `None` if this is not a terminal.
    pub(crate) width: Option<usize>,
    /// The whole width, which tables may use.
    pub(crate) columns: Option<usize>,
}

impl Terminal {
    /// Looks at standard output, and at `NO_COLOR` and `TERM`.
    pub(crate) fn of_stdout() -> Self {
        if !io::stdout().is_terminal() {
            return Self { has_colour: false, width: None, columns: None };
        }
        let is_declined = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty())
            || std::env::var_os("TERM").is_none_or(|kind| kind == "dumb");
        // A terminal that does not know its size reports 0.
        let columns = rustix::termios::tcgetwinsize(io::stdout()).ok().map(|size| usize::from(size.ws_col));
        let columns = columns.filter(|columns| *columns > 0).unwrap_or(WIDTH).max(MIN_WIDTH);
        Self { has_colour: !is_declined, width: Some(columns.min(WIDTH)), columns: Some(columns) }
    }

    /// The text with the escape sequences of a style (ECMA-48).
    pub(crate) fn paint(self, style: TextStyle, text: &str) -> String {
        let code = match style {
            TextStyle::Heading if self.has_colour => 1,
            TextStyle::Bad if self.has_colour => 31,
            TextStyle::Good if self.has_colour => 32,
            TextStyle::Warning if self.has_colour => 33,
            _ => return text.to_owned(),
        };
        format!("\u{1b}[{code}m{text}\u{1b}[0m")
    }
}

/// Breaks text at spaces. The first line has room for `first` characters and the others for `rest`. Longer words, and
/// commands between backticks, stay whole.
pub(crate) fn wrap(text: &str, first: usize, rest: usize) -> Vec<String> {
    let mut is_quoted = false;
    let words = text.split(|c| {
        is_quoted ^= c == '`';
        c == ' ' && !is_quoted
    });
    let mut lines: Vec<String> = Vec::new();
    for word in words {
        let available = if lines.len() == 1 { first } else { rest };
        match lines.last_mut() {
            Some(line) if line.chars().count() + word.chars().count() < available => line.extend([" ", word]),
            _ => lines.push(word.to_owned()),
        }
    }
    lines
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_broken_at_spaces_outside_commands() {
        assert_eq!(wrap("aa bb cc dd ee", 5, 8), ["aa bb", "cc dd ee"]);
        assert_eq!(wrap("run `a b c d` now", 5, 5), ["run", "`a b c d`", "now"]);
        assert_eq!(wrap("", 5, 5), [""]);
    }
}
