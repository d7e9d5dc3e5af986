//! Command output: text for people, JSON for programs, and failures.

use std::io::{self, BufWriter, Write};

use overlay_config::{ConfigProblem, ConfigProblems};
use overlay_control::ControlError;
use overlay_control::api::ApiError;
use overlay_control::codes::{Code, exit};
use overlay_routes::printable::{printable_json, steers_terminal};
use overlay_wire::ShellWord;
use overlay_wire::definition::TrialId;
use serde::Serialize;

use crate::args::GlobalArgs;
use crate::table::TextTable;
use crate::terminal::{self, Terminal, TextStyle};

/// Why a command ended without success.
#[derive(Debug)]
pub(crate) enum CliError {
    /// An error with code, what, why and next.
    Api(ApiError),
    /// Problems of a configuration.
    Problems(ConfigProblems),
    /// Standard output failed.
    Output(io::Error),
}

impl CliError {
    /// Prints it on standard error, and returns the exit code.
    pub(crate) fn report(self, output: &mut Output) -> u8 {
        // Keep earlier output ahead of the error message.
        let _ = output.flush();
        output.discard();

        let error = match self {
            // The reader closed the pipe.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => return exit::OK,
            Self::Output(error) => ApiError::new(
                Code::Io,
                "cannot write the output",
                error.to_string(),
                "check where standard output goes",
            ),
            Self::Api(error) => error,
            Self::Problems(problems) => return report_problems(output, &problems),
        };

        print_error_text(&if output.json { error_json(&error) } else { error.to_string() });
        error.exit()
    }
}

/// Prints one line for each problem, or a single JSON object with all of them.
fn report_problems(output: &Output, problems: &ConfigProblems) -> u8 {
    if output.json {
        let list: Vec<_> = problems.0.iter().map(problem_json).collect();
        print_error_object(&serde_json::json!({ "code": Code::Config.name(), "problems": list }));
    } else {
        print_error_text(&problems.to_string());
    }
    Code::Config.exit()
}

impl From<io::Error> for CliError {
    fn from(error: io::Error) -> Self {
        Self::Output(error)
    }
}

impl From<ApiError> for CliError {
    fn from(error: ApiError) -> Self {
        Self::Api(error)
    }
}

impl From<ControlError> for CliError {
    fn from(error: ControlError) -> Self {
        Self::Api(error.to_api())
    }
}

impl From<ConfigProblems> for CliError {
    fn from(problems: ConfigProblems) -> Self {
        Self::Problems(problems)
    }
}

/// An exit code, or why the command failed.
pub(crate) type CliResult = Result<u8, CliError>;

/// Standard output, in the requested format.
pub(crate) struct Output {
    pub(crate) json: bool,
    pub(crate) quiet: bool,
    /// The trial that the command has asked for.
    pub(crate) trial: Option<TrialId>,
    /// The notes about reachable hosts on which the command's change is not active.
    pub(crate) shortfalls: Vec<String>,
    terminal: Terminal,
    /// The lines about the entry points that the command has opened and closed.
    effects: Vec<String>,
    out: BufWriter<Box<dyn Write + Send + Sync>>,
}

impl Output {
    pub(crate) fn new(global: &GlobalArgs) -> Self {
        Self {
            json: global.json,
            quiet: global.quiet,
            trial: None,
            shortfalls: Vec::new(),
            terminal: Terminal::of_stdout(),
            effects: Vec::new(),
            out: BufWriter::new(Box::new(io::stdout())),
        }
    }

    pub(crate) fn flush(&mut self) -> Result<(), CliError> {
        Ok(self.out.flush()?)
    }

    /// Keeps lines about opened and closed entry points for the JSON's notes, or for standard error.
    pub(crate) fn add_effects(&mut self, mut effects: Vec<String>) {
        // A command may check a change before it makes it.
        effects.retain(|effect| !self.effects.contains(effect));
        self.effects.extend(effects);
    }

    /// Forgets them, because the change will not be made.
    pub(crate) fn drop_effects(&mut self) {
        self.effects.clear();
    }

    /// Ends the output of a command that has not failed, and returns its exit code.
    pub(crate) fn finish(&mut self, code: u8) -> CliResult {
        self.flush()?;
        self.effects.iter().for_each(|effect| self.remark(effect));

        // `--quiet` has hidden the notes, but nobody may miss these.
        if self.quiet && !self.json {
            if let Some(id) = self.trial.filter(|id| *id != TrialId::NONE) {
                self.warn(&format!(
                    "this is rolled back unless you run `overlayctl changes confirm {}`",
                    ShellWord(id)
                ));
            }
            self.shortfalls.iter().for_each(|shortfall| self.warn(shortfall));
        }
        Ok(if code == exit::OK && !self.shortfalls.is_empty() { exit::DEGRADED } else { code })
    }

    /// Drops all further output, so that a failure which was dealt with does not occur again.
    pub(crate) fn discard(&mut self) {
        *self.out.get_mut() = Box::new(io::sink());
    }

    /// Prints one line.
    pub(crate) fn line(&mut self, text: &str) -> Result<(), CliError> {
        Ok(writeln!(self.out, "{}", printable(text))?)
    }

    pub(crate) fn lines(&mut self, lines: &[String]) -> Result<(), CliError> {
        lines.iter().try_for_each(|line| self.line(line))
    }

    /// Prints one line made of spans, each in its style.
    pub(crate) fn styled(&mut self, spans: &[(TextStyle, &str)]) -> Result<(), CliError> {
        let line: String = spans.iter().map(|(style, text)| self.terminal.paint(*style, &printable(text))).collect();
        Ok(writeln!(self.out, "{line}")?)
    }

    /// Prints one line of a picture. Its colours carry its meaning, so they depend neither on the theme nor on a terminal.
    pub(crate) fn white_on_black(&mut self, line: &str) -> Result<(), CliError> {
        // Themes redefine only the first 16 colours.
        Ok(writeln!(self.out, "\u{1b}[38;5;231;48;5;16m{}\u{1b}[0m", printable(line))?)
    }

    /// Prints a label and its text. On a terminal the text is broken into lines that are indented by `indent`. Elsewhere
    /// it stays on one line, so that `grep` finds all of it.
    pub(crate) fn paragraph(&mut self, label: (TextStyle, &str), text: &str, indent: usize) -> Result<(), CliError> {
        let Some(width) = self.terminal.width else { return self.styled(&[label, (TextStyle::Plain, text)]) };
        let lines = terminal::wrap(text, width.saturating_sub(label.1.chars().count()), width.saturating_sub(indent));
        let margin = " ".repeat(indent);
        let starts = std::iter::once(label).chain(std::iter::repeat((TextStyle::Plain, margin.as_str())));
        starts.zip(&lines).try_for_each(|(start, line)| self.styled(&[start, (TextStyle::Plain, line)]))
    }

    /// The columns that `status` has to fit.
    pub(crate) fn width(&self) -> usize {
        self.terminal.width.unwrap_or(terminal::WIDTH)
    }

    /// Prints one thing in full: a heading, then its fields with aligned values.
    pub(crate) fn fields(&mut self, heading: &str, fields: &[(&str, String)]) -> Result<(), CliError> {
        let width = fields.iter().map(|(name, _)| name.len()).max().unwrap_or(0);
        self.line(heading)?;
        fields.iter().try_for_each(|(name, value)| self.line(&format!("  {name:<width$}  {value}")))
    }

    /// Prints a table that has rows, with each cell in the style that `style` gives for its column and text.
    /// On a terminal it is made to fit.
    pub(crate) fn styled_table(
        &mut self,
        table: &TextTable,
        style: impl Fn(&str, &str) -> TextStyle,
    ) -> Result<(), CliError> {
        let Some(columns) = self.terminal.columns else { return self.lines(&table.lines()) };
        let Some((table, hidden)) = table.fit(columns) else { return self.lines(&table.blocks(columns)) };

        let rows = table.padded_cells();
        for (index, row) in rows.iter().enumerate() {
            let style_of = |(header, cell): (&String, &String)| {
                if index == 0 { TextStyle::Heading } else { style(header.trim_end(), cell.trim_end()) }
            };
            let styles = rows[0].iter().zip(row).map(style_of);
            self.styled(&styles.zip(row.iter().map(String::as_str)).collect::<Vec<_>>())?;
        }

        if !hidden.is_empty() {
            let text = format!("not enough space for {}; add `| cat` to see every column", hidden.join(", "));
            self.paragraph((TextStyle::Plain, "note: "), &text, "note: ".len())?;
        }
        Ok(())
    }

    /// Prints text with its own line breaks and tabs.
    pub(crate) fn text(&mut self, text: &str) -> Result<(), CliError> {
        let text = text.replace(|c| steers_terminal(c) && !matches!(c, '\n' | '\t'), "?");
        Ok(self.out.write_all(text.as_bytes())?)
    }

    /// Prints a line that says what was done, unless quiet or JSON.
    pub(crate) fn note(&mut self, text: &str) -> Result<(), CliError> {
        if self.quiet || self.json { Ok(()) } else { self.line(text) }
    }

    /// Prints a warning on standard error for a command that succeeded, unless quiet or JSON.
    pub(crate) fn remark(&self, text: &str) {
        if !self.quiet && !self.json {
            self.warn(text);
        }
    }

    /// Prints such a warning even if quiet.
    pub(crate) fn warn(&self, text: &str) {
        print_error_line(&format!("note: {text}"));
    }

    /// Prints a table, or `empty` when it has no rows.
    pub(crate) fn table(&mut self, table: &TextTable, empty: &str) -> Result<(), CliError> {
        if table.is_empty() {
            return self.note(empty);
        }
        self.styled_table(table, |_, _| TextStyle::Plain)
    }

    /// Prints an object as JSON with its schema, `overlay.NAME/v1`.
    pub(crate) fn object(&mut self, name: &str, value: &impl Serialize) -> Result<(), CliError> {
        let mut value = with_schema(name, value)?;
        if let Some(object) = value.as_object_mut().filter(|_| !self.effects.is_empty())
            && let Some(notes) = object.entry("notes").or_insert_with(|| serde_json::json!([])).as_array_mut()
        {
            notes.extend(self.effects.drain(..).map(serde_json::Value::from));
        }

        let text = serde_json::to_string_pretty(&value).map_err(io::Error::from)?;
        self.text(&printable_json(&text))?;
        self.text("\n")
    }

    /// Prints an object as one line of JSON at once, for streams.
    pub(crate) fn stream(&mut self, name: &str, value: &impl Serialize) -> Result<(), CliError> {
        let text = with_schema(name, value)?.to_string();
        self.text(&printable_json(&text))?;
        self.text("\n")?;
        self.flush()
    }
}

/// Prints one line on standard error.
pub(crate) fn print_error_line(text: &str) {
    print_error_text(&printable(text));
}

/// Prints an object as one line of JSON on standard error.
pub(crate) fn print_error_object(object: &serde_json::Value) {
    print_error_text(&printable_json(&object.to_string()));
}

/// Prints text with its own line breaks on standard error.
pub(crate) fn print_error_text(text: &str) {
    // If standard error is closed, there is nowhere left to report to.
    let _ = writeln!(io::stderr(), "{}", printable_lines(text));
}

fn with_schema(name: &str, value: &impl Serialize) -> Result<serde_json::Value, CliError> {
    let mut value = serde_json::to_value(value).map_err(io::Error::from)?;
    if let Some(object) = value.as_object_mut() {
        object.insert("schema".to_owned(), format!("overlay.{name}/v1").into());
    }
    Ok(value)
}

/// Sanitises one line. Names come from other hosts and must not be able to control the terminal.
fn printable(text: &str) -> String {
    text.replace(steers_terminal, "?")
}

/// Like `printable`, for multi-line text. Errors quote names that anyone can choose, including process names.
pub(crate) fn printable_lines(text: &str) -> String {
    text.lines().map(printable).collect::<Vec<_>>().join("\n")
}

/// An error as one JSON object.
pub(crate) fn error_json(error: &ApiError) -> String {
    let object = serde_json::json!({ "code": error.code, "what": error.what, "why": error.why, "next": error.next });
    printable_json(&object.to_string())
}

/// A configuration problem as JSON.
pub(crate) fn problem_json(problem: &ConfigProblem) -> serde_json::Value {
    serde_json::json!({
        "file": &*problem.place.file,
        "line": problem.place.line,
        "key": problem.key,
        "what": problem.what,
        "expected": problem.expected,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_steers_no_terminal_and_keeps_its_lines() {
        let error = "error[X]: taken by \u{1b}[2Jevil\u{9b}\nwhy: a\tb\nnext: c";
        assert_eq!(printable_lines(error), "error[X]: taken by ?[2Jevil?\nwhy: a?b\nnext: c");
    }

    #[test]
    fn name_neither_reverses_nor_breaks_a_line() {
        let name = "é\u{202e}b\u{2028}c\u{2066}\u{9b}";
        assert_eq!(printable(name), "é?b?c??");
        let json = printable_json(&serde_json::json!(name).to_string());
        assert!(!json.contains(steers_terminal), "{json:?}");
        assert_eq!(serde_json::from_str::<String>(&json).expect("JSON"), name);
    }
}
