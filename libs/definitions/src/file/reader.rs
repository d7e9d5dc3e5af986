//! Reads a file into definitions: first its syntax, then its limits, and only then each table.

use std::collections::BTreeMap;

use overlay_wire::definition::{DefinitionId, DefinitionKind, MAX_KEY_BYTES};
use overlay_wire::service;

use super::document::{self, ClusterFileError, TomlNode, TomlValue};
use super::secrets::{self, SecretSources};
use super::section::{AMBIGUOUS, FIRST_LINE, FORMAT, FORMAT_KEY, FileSection, LAST_LINE, SECTIONS, SectionLayout};
use super::{policy, search};
use crate::definition::{grant_name, key_named, key_of_field};
use crate::{Definition, DefinitionSet};
use overlay_routes::site;
use overlay_routes::values::ValidationError;

/// The most definitions of one kind, as in the daemon. The kinds of sites and the mesh count together.
const MAX_DEFINITIONS: usize = 16_384;
/// The most bytes of the kinds of sites and the mesh, as compact JSON.
const MAX_SITE_BYTES: usize = 4 << 20;

/// The contents of a cluster file.
#[derive(Debug, Default)]
pub struct ClusterFile {
    /// Its valid definitions.
    pub definitions: DefinitionSet,
    /// Its errors, by line. A file that has any must not be applied.
    pub mistakes: Vec<ClusterFileError>,
    /// The tables of all definitions with a valid name.
    entries: BTreeMap<DefinitionId, RawDefinition>,
}

/// A definition as it is written.
#[derive(Debug)]
struct RawDefinition {
    section: FileSection,
    name: String,
    table: TomlNode,
}

#[derive(Clone, Copy)]
enum FileScope<'a> {
    Sites,
    Cluster(SecretSources<'a>),
}

impl ClusterFile {
    /// Parses and checks a cluster file.
    #[must_use]
    pub fn parse(text: &str, secrets: SecretSources<'_>) -> Self {
        Self::parse_within(text, FileScope::Cluster(secrets))
    }

    /// Whether it has a table for a definition, valid or not.
    #[must_use]
    pub fn has(&self, key: &DefinitionId) -> bool {
        self.entries.contains_key(key)
    }

    /// Finds the line for a fault in a plain text. `field` is the path of a key.
    #[must_use]
    pub fn locate(&self, key: &DefinitionId, field: Option<&str>, why: String) -> ClusterFileError {
        let Some(entry) = self.entries.get(key) else {
            return ClusterFileError::of_file(format!("{key}, which is not in the file: {why}"));
        };
        let field = key_of_field(key.kind, field.unwrap_or_default());
        ClusterFileError::new(entry.table.locate(field).line, field, why).below(&entry.path())
    }

    /// Returns a warning if a definition's table puts a service into the mesh, and looks as if it were meant to define it.
    #[must_use]
    pub fn doubt(&self, key: &DefinitionId) -> Option<String> {
        let entry = self.entries.get(key).filter(|entry| entry.section.name == AMBIGUOUS)?;
        let has_no_rule =
            entry.table.as_table()?.keys().all(|name| service::ServiceDefinition::KEYS.contains(&name.as_str()));

        let name = &key.name;
        has_no_rule.then(|| {
            format!(
                "warning: [service.{name}] puts {name} into the mesh, so its clients must speak HTTP; \
                 write [mesh_service.{name}] if you mean that, or [service_definition.{name}] to define the service"
            )
        })
    }

    /// Parses and checks a site file.
    #[must_use]
    pub fn parse_site_file(text: &str) -> Self {
        Self::parse_within(text, FileScope::Sites)
    }

    fn parse_within(text: &str, scope: FileScope<'_>) -> Self {
        let text = normalise(text);
        let mut file = Self::default();

        if let Err(error) = file.read(&text, scope) {
            file.mistakes.push(error);
        }
        file.mistakes.sort_by_key(|error| error.line);
        file.mistakes.dedup();
        file
    }

    /// Fails with an error that makes further checks pointless.
    fn read(&mut self, text: &str, scope: FileScope<'_>) -> Result<(), ClusterFileError> {
        check_whole(text)?;
        let mut root = match document::parse(text) {
            Ok(root) => root,
            Err(errors) => {
                self.mistakes = errors;
                return Ok(());
            }
        };

        if matches!(scope, FileScope::Sites) {
            refuse_cluster_file(&root)?;
        }
        let format = root.remove(FORMAT_KEY);
        if let Some(format) = format.as_ref().filter(|format| format.to_json() != FORMAT) {
            return Err(ClusterFileError::new(
                format.line,
                FORMAT_KEY,
                format!("this release reads only format {FORMAT}"),
            ));
        }

        let mut entries = Vec::new();
        for (name, node) in root {
            match split_section(&name, node, scope) {
                Ok(more) => entries.extend(more),
                Err(error) => self.mistakes.push(error),
            }
        }
        check_limits(&entries)?;

        let is_blank = entries.is_empty() && format.is_none() && self.mistakes.is_empty();
        if is_blank && matches!(scope, FileScope::Cluster(_)) {
            let why = "it has no definition, and a failed export would look the same";
            return Err(ClusterFileError::of_file(format!(
                "{why}; write `{FORMAT_KEY} = {FORMAT}` into it if that is intended"
            )));
        }

        entries.sort_by_key(|entry| entry.table.line);
        for entry in entries {
            let path = entry.path();
            let errors = self.insert(entry, scope);
            self.mistakes.extend(errors.into_iter().map(|error| error.below(&path)));
        }
        Ok(())
    }

    /// Checks and inserts one definition, and returns its errors.
    fn insert(&mut self, mut entry: RawDefinition, scope: FileScope<'_>) -> Vec<ClusterFileError> {
        let line = entry.table.line;
        if entry.has_split_name() {
            return vec![ClusterFileError::new(
                line,
                "",
                "put a name with dots in quotes, as in [site.\"shop.example.com\"]",
            )];
        }

        let key = match entry.key() {
            Ok(key) => key,
            Err(fault) => return entry.errors_beside(fault),
        };
        if let Some(first) = self.entries.get(&key) {
            let why = format!("the file has this name twice, first on line {}", first.table.line);
            return vec![ClusterFileError::new(line, "", why)];
        }

        let mut errors = match scope {
            FileScope::Sites => Vec::new(),
            FileScope::Cluster(secrets) => secrets.fill(&key, &mut entry.table),
        };
        match entry.definition(&key) {
            Ok(definition) if errors.is_empty() => _ = self.definitions.insert(key.clone(), definition),
            Ok(_) => {}
            Err(more) => errors.extend(more),
        }

        self.entries.insert(key, entry);
        errors
    }
}

impl RawDefinition {
    fn path(&self) -> String {
        let name: String = self.name.chars().take(MAX_KEY_BYTES).collect();
        self.section.path(&format!("\"{name}\""))
    }

    fn key(&self) -> Result<DefinitionId, ValidationError> {
        match self.section.kind {
            DefinitionKind::GRANT => Ok(DefinitionId::new(DefinitionKind::GRANT, grant_name(self.table.to_json())?)),
            kind => key_named(kind, &self.name),
        }
    }

    /// Whether TOML has read the dots in a site's name as nested tables.
    fn has_split_name(&self) -> bool {
        let Some(table) = self.table.as_table() else { return false };

        matches!(self.section.kind, DefinitionKind::SITE | DefinitionKind::DELEGATION)
            && !self.name.contains('.')
            && !table.is_empty()
            && table.iter().all(|(key, value)| value.as_table().is_some() && !site::is_key(key))
    }

    fn definition(&self, key: &DefinitionId) -> Result<Definition, Vec<ClusterFileError>> {
        if key.kind == DefinitionKind::POLICY {
            return policy::read(&self.table).map(Definition::Policy);
        }

        Definition::from_table(key, self.table.to_json()).map_err(|first| {
            let mut errors = search::all_errors(key, &self.table, first);
            secrets::redact(key, &self.table, &mut errors);
            errors
        })
    }

    /// Returns the fault of its name, and the errors that it would have under a valid one.
    fn errors_beside(&self, in_name: ValidationError) -> Vec<ClusterFileError> {
        let mut errors = self.definition(&DefinitionId::new(self.section.kind, "any")).err().unwrap_or_default();
        // The name of a grant is made of its keys, whose errors are listed already.
        if self.section.layout == SectionLayout::Named {
            errors.push(ClusterFileError { line: Some(self.table.line), fault: in_name });
        }
        errors
    }
}

/// Removes a byte order mark, and ends all lines with `\n`, also inside strings of several lines.
fn normalise(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").replace('\r', "\n")
}

/// Refuses an export that was cut off. It could be valid TOML, and lack definitions or the guards of its last site.
fn check_whole(text: &str) -> Result<(), ClusterFileError> {
    if text.starts_with(FIRST_LINE) && !text.lines().rev().any(|line| line.trim() == LAST_LINE) {
        let why = format!("the export is truncated; if nothing is missing, add the line `{LAST_LINE}`");
        return Err(ClusterFileError::new(text.lines().count(), "", why));
    }
    Ok(())
}

fn refuse_cluster_file(root: &BTreeMap<String, TomlNode>) -> Result<(), ClusterFileError> {
    const WHY: &str = "only a cluster file has this; use `overlayctl diff` and `overlayctl apply`";

    for (name, node) in root {
        if name == FORMAT_KEY || FileSection::named(name).is_some_and(|section| !section.kind.is_http()) {
            return Err(ClusterFileError::new(node.line, name, WHY));
        }
    }
    Ok(())
}

fn split_section(name: &str, node: TomlNode, scope: FileScope<'_>) -> Result<Vec<RawDefinition>, ClusterFileError> {
    let line = node.line;
    let Some(section) = FileSection::named(name) else {
        let is_allowed = |section: &FileSection| matches!(scope, FileScope::Cluster(_)) || section.kind.is_http();
        let patterns: Vec<String> = SECTIONS.into_iter().filter(is_allowed).map(FileSection::pattern).collect();
        return Err(ClusterFileError::new(line, name, format!("the tables of this file are {}", patterns.join(", "))));
    };

    let unnamed = |table| RawDefinition { section, name: String::new(), table };
    match (section.layout, node.content) {
        (SectionLayout::Single, content @ TomlValue::Table(_)) => Ok(vec![unnamed(TomlNode { line, content })]),
        (SectionLayout::List, TomlValue::List(tables)) => Ok(tables.into_iter().map(unnamed).collect()),
        (SectionLayout::Named, TomlValue::Table(tables)) => {
            Ok(tables.into_iter().map(|(name, table)| RawDefinition { section, name, table }).collect())
        }
        _ => Err(ClusterFileError::new(line, name, format!("write this as {}", section.pattern()))),
    }
}

fn check_limits(entries: &[RawDefinition]) -> Result<(), ClusterFileError> {
    const SITES: &str = "sites, delegations, proxies and rules of services";

    let check = |count: usize, limit: usize, unit: &str| {
        if count > limit {
            return Err(ClusterFileError::of_file(format!(
                "it has {count} {unit}, and a cluster can store at most {limit}"
            )));
        }
        Ok(())
    };

    let sites = || entries.iter().filter(|entry| entry.section.kind.is_http());
    check(sites().count(), MAX_DEFINITIONS, SITES)?;
    for section in SECTIONS {
        let count = entries.iter().filter(|entry| entry.section.kind == section.kind).count();
        check(count, MAX_DEFINITIONS, &format!("tables {}", section.pattern()))?;
    }

    let bytes = sites().map(|entry| entry.name.len() + secrets::bytes_without_placeholders(&entry.table)).sum();
    check(bytes, MAX_SITE_BYTES, &format!("bytes of {SITES}"))
}
