//! A TOML document as a tree in which every value knows its line.

use std::collections::BTreeMap;

use overlay_config::invisible_character;
use serde::Deserialize as _;
use serde::de::IntoDeserializer as _;
use serde_json::Value;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::MAX_FILE_BYTES;
use overlay_routes::values::ValidationError;

/// The deepest nesting of tables and lists. No valid value lies deeper than 9.
const MAX_DEPTH: usize = 16;
/// The most `[headers]`: eight for each of the most sites. They are counted before parsing, which takes 1 KiB for each.
const MAX_HEADERS: usize = 131_072;
/// The most opening brackets and braces, of which a rule or an inline table costs as much. The shortest rules fill a cluster with fewer.
const MAX_BRACKETS: usize = 600_000;
/// The most commas, dots and equals signs. A cluster that is full of addresses has half as many.
const MAX_SEPARATORS: usize = 3_000_000;
/// The largest file in which parsing goes on after a syntax error. Any byte can be a further error.
const MAX_RECOVERY_BYTES: usize = 2 << 20;
/// The most dots inside one key of a fault's path.
const MAX_DOTS_IN_KEY: usize = 16;

/// An error in a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterFileError {
    /// Its line, counted from 1; `None` if it concerns the whole file.
    pub line: Option<usize>,
    /// Its key and cause.
    pub fault: ValidationError,
}

impl ClusterFileError {
    pub(super) fn new(line: usize, key: impl Into<String>, why: impl Into<String>) -> Self {
        Self { line: Some(line), fault: ValidationError::new(key, why) }
    }

    pub(super) fn of_file(why: impl Into<String>) -> Self {
        Self { line: None, fault: ValidationError::new("", why) }
    }

    pub(super) fn below(self, parent: &str) -> Self {
        Self { line: self.line, fault: self.fault.below(parent) }
    }
}

impl From<ClusterFileError> for ValidationError {
    fn from(error: ClusterFileError) -> Self {
        let ClusterFileError { line, fault } = error;
        match line {
            None => fault,
            Some(line) if fault.key.is_empty() => Self::new(format!("line {line}"), fault.why),
            Some(line) => Self::new(fault.key, format!("{} (line {line})", fault.why)),
        }
    }
}

/// A value with its line.
#[derive(Debug, Clone)]
pub(super) struct TomlNode {
    pub(super) line: usize,
    pub(super) content: TomlValue,
}

#[derive(Debug, Clone)]
pub(super) enum TomlValue {
    Scalar(Value),
    /// A string whose lines are lines of the file too.
    Lines {
        text: String,
        first_line: usize,
    },
    List(Vec<TomlNode>),
    Table(BTreeMap<String, TomlNode>),
}

/// One step from a node to a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum PathSegment {
    Key(String),
    Index(usize),
}

/// The deepest existing node on the path of a fault.
pub(super) struct FaultLocation<'a> {
    pub(super) steps: Vec<PathSegment>,
    pub(super) line: usize,
    /// The rest of the path, which the file does not have.
    pub(super) missing: &'a str,
}

impl TomlNode {
    /// Creates a tree that stands on one line.
    pub(super) fn new(line: usize, value: Value) -> Self {
        let content = match value {
            Value::Array(items) => TomlValue::List(items.into_iter().map(|item| Self::new(line, item)).collect()),
            Value::Object(table) => {
                TomlValue::Table(table.into_iter().map(|(key, child)| (key, Self::new(line, child))).collect())
            }
            scalar => TomlValue::Scalar(scalar),
        };
        Self { line, content }
    }

    pub(super) fn to_json(&self) -> Value {
        match &self.content {
            TomlValue::Scalar(value) => value.clone(),
            TomlValue::Lines { text, .. } => text.as_str().into(),
            TomlValue::List(items) => items.iter().map(Self::to_json).collect(),
            TomlValue::Table(table) => table.iter().map(|(key, child)| (key.clone(), child.to_json())).collect(),
        }
    }

    pub(super) fn json_bytes(&self) -> usize {
        self.to_json().to_string().len()
    }

    pub(super) fn as_str(&self) -> Option<&str> {
        match &self.content {
            TomlValue::Scalar(Value::String(text)) | TomlValue::Lines { text, .. } => Some(text),
            _ => None,
        }
    }

    pub(super) fn as_table(&self) -> Option<&BTreeMap<String, Self>> {
        if let TomlValue::Table(table) = &self.content { Some(table) } else { None }
    }

    pub(super) fn as_list(&self) -> Option<&[Self]> {
        if let TomlValue::List(items) = &self.content { Some(items) } else { None }
    }

    pub(super) fn get(&self, key: &str) -> Option<&Self> {
        self.as_table()?.get(key)
    }

    /// Sets a key, if this is a table.
    pub(super) fn insert(&mut self, key: &str, child: Self) {
        if let TomlValue::Table(table) = &mut self.content {
            table.insert(key.to_owned(), child);
        }
    }

    pub(super) fn descend(&mut self, steps: &[PathSegment]) -> Option<&mut Self> {
        steps.iter().try_fold(self, |node, step| match (&mut node.content, step) {
            (TomlValue::Table(table), PathSegment::Key(key)) => table.get_mut(key),
            (TomlValue::List(items), PathSegment::Index(index)) => items.get_mut(*index),
            _ => None,
        })
    }

    pub(super) fn remove(&mut self, steps: &[PathSegment]) -> Option<Self> {
        let (last, parents) = steps.split_last()?;
        match (&mut self.descend(parents)?.content, last) {
            (TomlValue::Table(table), PathSegment::Key(key)) => table.remove(key),
            (TomlValue::List(items), PathSegment::Index(index)) if *index < items.len() => Some(items.remove(*index)),
            _ => None,
        }
    }

    /// Follows the path of a fault, such as `rule 2.retry.statuses[0]`, as far as it exists.
    pub(super) fn locate<'a>(&self, path: &'a str) -> FaultLocation<'a> {
        let mut node = self;
        let mut steps = Vec::new();
        let mut missing = path;

        while let Some((step, child, rest)) = node.first_step(missing) {
            steps.push(step);
            node = child;
            missing = rest;

            // One value may stand for a list of one.
            if node.as_list().is_none() {
                missing = missing.strip_prefix("[0]").unwrap_or(missing);
            }
            missing = missing.strip_prefix('.').unwrap_or(missing);
        }
        FaultLocation { steps, line: node.line, missing }
    }

    /// Returns the first step of a path, the child that it leads to, and the rest of the path.
    fn first_step<'a>(&self, path: &'a str) -> Option<(PathSegment, &Self, &'a str)> {
        if let Some(items) = self.as_list() {
            let (index, rest) = split_index(path)?;
            return Some((PathSegment::Index(index), items.get(index)?, rest));
        }

        let ends = path.match_indices(['.', '[', ' ']).map(|(end, _)| end).take(MAX_DOTS_IN_KEY);
        std::iter::once(path.len()).chain(ends).find_map(|end| {
            let (key, rest) = path.split_at(end);
            self.get(key).map(|child| (PathSegment::Key(key.to_owned()), child, rest))
        })
    }
}

/// Splits a position off a path. Rules are numbered from 1 after a space, and other items from 0 in brackets.
fn split_index(path: &str) -> Option<(usize, &str)> {
    if let Some(numbered) = path.strip_prefix(' ') {
        let (number, rest) = numbered.split_once('.').unwrap_or((numbered, ""));
        return Some((number.parse::<usize>().ok()?.checked_sub(1)?, rest));
    }

    let (index, rest) = path.strip_prefix('[')?.split_once(']')?;
    Some((index.parse().ok()?, rest))
}

/// Parses a document into its top-level keys, or returns its syntax errors.
pub(super) fn parse(text: &str) -> Result<BTreeMap<String, TomlNode>, Vec<ClusterFileError>> {
    check_size(text).map_err(|error| vec![error])?;

    let line_ends = text.match_indices('\n').map(|(offset, _)| offset).collect();
    let mut builder = TreeBuilder { text, line_ends, errors: Vec::new() };

    let root = DeTable::parse(text).map_err(|first| builder.syntax_errors(first))?;
    let root = builder.table(root.into_inner(), 0);
    if builder.errors.is_empty() { Ok(root) } else { Err(builder.errors) }
}

fn check_size(text: &str) -> Result<(), ClusterFileError> {
    if text.len() > MAX_FILE_BYTES {
        return Err(ClusterFileError::of_file(format!("it is larger than {} MiB", MAX_FILE_BYTES >> 20)));
    }
    if text.contains('\0') {
        return Err(ClusterFileError::of_file("it contains NUL bytes, so it is not text; save it as UTF-8"));
    }

    let headers = text.lines().filter(|line| line.starts_with('[') && !line.starts_with("[[")).count();
    if headers > MAX_HEADERS {
        return Err(ClusterFileError::of_file(format!("it has {headers} tables, and {MAX_HEADERS} are allowed")));
    }
    if text.matches(['[', '{']).count() > MAX_BRACKETS || text.matches([',', '.', '=']).count() > MAX_SEPARATORS {
        return Err(ClusterFileError::of_file("it has more tables, lists or values than a cluster can store"));
    }
    Ok(())
}

/// Turns the parser's offsets into lines.
struct TreeBuilder<'a> {
    text: &'a str,
    line_ends: Vec<usize>,
    errors: Vec<ClusterFileError>,
}

impl TreeBuilder<'_> {
    fn line_at(&self, offset: usize) -> usize {
        self.line_ends.partition_point(|end| *end < offset) + 1
    }

    /// Returns the first error of each line.
    fn syntax_errors(&self, first: toml::de::Error) -> Vec<ClusterFileError> {
        let mut errors = vec![first];
        if self.text.len() <= MAX_RECOVERY_BYTES {
            errors.extend(DeTable::parse_recoverable(self.text).1);
        }

        let mut by_line = BTreeMap::new();
        for error in errors {
            let line = error.span().map(|span| self.line_at(span.start));
            by_line.entry(line).or_insert_with(|| {
                let invisible = error.span().and_then(|span| invisible_character(self.text, span.start));
                ClusterFileError {
                    line,
                    fault: ValidationError::new("", invisible.as_deref().unwrap_or(error.message())),
                }
            });
        }
        by_line.into_values().collect()
    }

    fn table(&mut self, table: DeTable<'_>, depth: usize) -> BTreeMap<String, TomlNode> {
        table.into_iter().map(|(key, value)| (key.into_inner().into_owned(), self.node(value, depth + 1))).collect()
    }

    fn node(&mut self, value: Spanned<DeValue<'_>>, depth: usize) -> TomlNode {
        let span = value.span();
        let line = self.line_at(span.start);
        if depth > MAX_DEPTH {
            return self.refuse(line, &format!("tables and lists are nested more than {MAX_DEPTH} deep"));
        }

        let content = match value.into_inner() {
            DeValue::Table(table) => TomlValue::Table(self.table(table, depth)),
            DeValue::Array(items) => {
                TomlValue::List(items.into_iter().map(|item| self.node(item, depth + 1)).collect())
            }
            DeValue::String(text) => string(text.into_owned(), self.text.get(span).unwrap_or_default(), line),
            DeValue::Datetime(time) => TomlValue::Scalar(time.to_string().into()),
            scalar => match Value::deserialize(Spanned::new(span, scalar).into_deserializer()) {
                Ok(value) => TomlValue::Scalar(value),
                Err(error) => return self.refuse(line, error.message()),
            },
        };
        TomlNode { line, content }
    }

    fn refuse(&mut self, line: usize, why: &str) -> TomlNode {
        self.errors.push(ClusterFileError::new(line, "", why));
        TomlNode::new(line, Value::Null)
    }
}

fn string(text: String, source: &str, line: usize) -> TomlValue {
    // TOML drops a line break that follows the opening quotes.
    let dropped = usize::from(source.starts_with("\"\"\"\n") || source.starts_with("'''\n"));

    if source.matches('\n').count() == text.matches('\n').count() + dropped {
        TomlValue::Lines { text, first_line: line + dropped }
    } else {
        TomlValue::Scalar(text.into())
    }
}
