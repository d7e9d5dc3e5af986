//! Edits the definition of a site, a proxy, a delegation or the mesh with options, and sends it to the daemon.

use std::io::Read as _;
use std::path::Path;
use std::time::Duration;

use overlay_control::api::{ApiError, Done, SiteDefinition, call};
use overlay_control::codes::Code;
use overlay_routes::site::{self, Table};
use overlay_routes::{Invalid, file};
use overlay_wire::gossip::sites::Subject;
use serde_json::Value;

use super::{Context, not_listed};
use crate::args::{SettingWords, TrialWords};
use crate::output::{Failure, Outcome};

/// The largest file that is read.
const MAX_FILE_BYTES: u64 = 8 << 20;

/// A definition that is being edited.
pub(super) struct Draft {
    subject: Subject,
    pub(super) name: String,
    pub(super) table: Table,
}

/// The error for a fault in a definition.
pub(super) fn usage(subject: Subject, fault: Invalid) -> ApiError {
    let page = if matches!(subject, Subject::Service | Subject::Mesh) { "mesh" } else { "sites" };
    let next = format!("correct it; docs/reference/{page}.md describes every key");
    ApiError::new(Code::Invalid, "nothing was changed", fault.to_string(), next)
}

impl Draft {
    pub(super) fn new(subject: Subject, name: &str) -> Result<Self, Failure> {
        Ok(Self {
            subject,
            name: file::name(subject, name).map_err(|fault| usage(subject, fault))?,
            table: Table::new(),
        })
    }

    /// The definition in force.
    pub(super) fn read(context: &mut Context<'_>, subject: Subject, name: &str) -> Result<Self, Failure> {
        Self::find(context, subject, name)?.ok_or_else(|| not_listed(subject.noun(), name))
    }

    /// The definition in force, if there is one.
    pub(super) fn find(context: &mut Context<'_>, subject: Subject, name: &str) -> Result<Option<Self>, Failure> {
        let draft = Self::new(subject, name)?;
        let found = context.call(call::site::Read { only: Some((subject, draft.name.clone())) })?;
        let Some(text) = found.into_iter().find_map(|it| it.text) else { return Ok(None) };
        Ok(Some(Self { table: site::table(&text).map_err(|fault| usage(subject, fault))?, ..draft }))
    }

    /// Sets a list, unless it is empty.
    pub(super) fn set_list(&mut self, key: &str, values: &[impl ToString]) {
        self.table
            .extend((!values.is_empty()).then(|| (key.to_owned(), values.iter().map(ToString::to_string).collect())));
    }

    /// Applies the general options, and puts the result in force.
    pub(super) fn write(mut self, context: &mut Context<'_>, words: &SettingWords, done: &str) -> Outcome {
        self.edit("--set", &words.set, &words.unset)?;
        write(context, vec![self.definition()], &words.trial, done)
    }

    /// Takes keys away, and then sets those that were given with `option`.
    pub(super) fn edit(&mut self, option: &str, set: &[String], unset: &[String]) -> Result<(), ApiError> {
        for key in unset {
            if key == "hosts" && !matches!(self.subject, Subject::Service | Subject::Mesh) {
                return Err(usage(
                    self.subject,
                    Invalid::new(key, "it cannot be taken away; name other hosts with --hosts"),
                ));
            }
            let (parents, last) = key.rsplit_once('.').unwrap_or(("", key));
            let mut parents = parents.split('.').filter(|parent| !parent.is_empty());
            parents
                .try_fold(&mut self.table, |table, parent| table.get_mut(parent)?.as_object_mut())
                .map(|table| table.remove(last));
        }
        for setting in set {
            merge(&mut self.table, parse_setting(self.subject, option, setting)?);
        }
        Ok(())
    }

    /// The definition as the daemon gets it.
    pub(super) fn definition(&self) -> SiteDefinition {
        SiteDefinition { subject: self.subject, name: self.name.clone(), text: Some(site::text(self.table.clone())) }
    }

    pub(super) fn remove(self, context: &mut Context<'_>, trial: &TrialWords) -> Outcome {
        let done = format!("the {} {} is removed", self.subject.noun(), self.name);
        write(context, vec![SiteDefinition { subject: self.subject, name: self.name, text: None }], trial, &done)
    }

    /// The definition as TOML.
    pub(super) fn to_toml(&self) -> String {
        file::emit(&[((self.subject, self.name.clone()), site::text(self.table.clone()))].into())
    }
}

pub(super) fn write(
    context: &mut Context<'_>,
    changes: Vec<SiteDefinition>,
    trial: &TrialWords,
    done: &str,
) -> Outcome {
    let answer = send(context, changes, trial.confirm, done)?;
    context.print_change(answer, done)
}

/// Puts changes in force. If that changes anything, `done` is the first note of the answer.
pub(super) fn send(
    context: &mut Context<'_>,
    changes: Vec<SiteDefinition>,
    trial: Option<Duration>,
    done: &str,
) -> Result<Done, Failure> {
    let trial_ms = trial.map(|time| time.as_millis() as u64);
    let Done { changed, notes } = context.call(call::site::Write { changes, trial_ms })?;
    Ok(Done { changed, notes: changed.then(|| done.to_owned()).into_iter().chain(notes).collect() })
}

/// Parses `KEY=VALUE`. A value that is no TOML is a text.
fn parse_setting(subject: Subject, option: &str, setting: &str) -> Result<Table, ApiError> {
    let (key, value) =
        setting.split_once('=').ok_or_else(|| usage(subject, Invalid::new(option, "write KEY=VALUE")))?;
    let quoted = |text: &str| file::parse_table(&format!("{key} = {}", Value::from(text)));
    match value.trim().strip_prefix('@') {
        Some(path) => quoted(&read_text(Path::new(path))?),
        None if value.trim().starts_with(['[', '{', '"', '\'']) => file::parse_table(setting),
        None => {
            file::parse_table(setting).ok().filter(|_| !value.contains('#')).map_or_else(|| quoted(value.trim()), Ok)
        }
    }
    .map_err(|fault| usage(subject, Invalid::new(format!("{option} {}", key.trim()), fault.why)))
}

fn merge(table: &mut Table, more: Table) {
    for (key, value) in more {
        match (table.get_mut(&key), value) {
            (Some(Value::Object(known)), Value::Object(value)) => merge(known, value),
            (_, value) => _ = table.insert(key, value),
        }
    }
}

/// Reads a whole file of text, or standard input for `-`.
pub(super) fn read_text(path: &Path) -> Result<String, ApiError> {
    let refused =
        |why: String, next: &str| ApiError::new(Code::Io, format!("cannot read {}", path.display()), why, next);
    let mut bytes = Vec::new();
    let read = match path == Path::new("-") {
        true => std::io::stdin().take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes),
        false => std::fs::File::open(path).and_then(|file| file.take(MAX_FILE_BYTES + 1).read_to_end(&mut bytes)),
    };
    if read.map_err(|error| refused(error.to_string(), "check the path"))? as u64 > MAX_FILE_BYTES {
        return Err(refused("it is larger than 8 MiB".to_owned(), "split it"));
    }
    String::from_utf8(bytes).map_err(|error| refused(error.to_string(), "save it as UTF-8 text"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_are_toml_or_text_and_join_their_tables() {
        let (mut table, parse_setting) = (Table::new(), |setting| parse_setting(Subject::Site, "--set", setting));
        for setting in
            ["compress=true", "rate_limit.rate=10/s", "rate_limit.burst = 5", "sources=['10.0.0.0/8']", "a=1#2"]
        {
            merge(&mut table, parse_setting(setting).expect("a setting"));
        }
        assert_eq!(
            site::text(table),
            r#"{"a":"1#2","compress":true,"rate_limit":{"burst":5,"rate":"10/s"},"sources":["10.0.0.0/8"]}"#
        );
        assert!(parse_setting("compress").is_err() && parse_setting("sources=[10.0.0.0/8]").is_err());
    }
}
