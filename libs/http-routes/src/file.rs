//! The TOML file of sites, delegations and proxies, and the check that every definition passes before it is published.

use std::collections::BTreeMap;

use overlay_wire::gossip::sites::{EntryKey, Subject};
use overlay_wire::service::is_service_name;
use serde_json::Value;

use crate::mesh::{self, ServiceRules};
use crate::names::site_name;
use crate::proxy::ProxyDefinition;
use crate::site::{self, Site, Table};
use crate::values::{Invalid, quoted};

/// The tables of a file.
const SECTIONS: [(&str, Subject); 5] = [
    ("proxy", Subject::Proxy),
    ("site", Subject::Site),
    ("allow", Subject::Delegation),
    ("service", Subject::Service),
    (mesh::NAME, Subject::Mesh),
];

/// The texts of definitions.
pub type Definitions = BTreeMap<EntryKey, String>;

/// The name of a definition in the form in which it is stored.
///
/// # Errors
/// When it is no such name.
pub fn name(subject: Subject, text: &str) -> Result<String, Invalid> {
    match subject {
        Subject::Site | Subject::Delegation => site_name(text),
        Subject::Proxy | Subject::Service if is_service_name(text) => Ok(text.to_owned()),
        Subject::Mesh => Ok(mesh::NAME.to_owned()),
        _ => Err(Invalid::new(
            "",
            format!("{} is not the name of a {}: use lower-case letters, digits and -", quoted(text), subject.noun()),
        )),
    }
}

/// Checks a definition.
///
/// # Errors
/// The first fault, with its key.
pub fn check(subject: Subject, name: &str, text: &str) -> Result<(), Invalid> {
    match subject {
        Subject::Site => Site::parse(name, text).map(drop),
        // A claimed name is never a wildcard.
        Subject::Delegation => Site::parse("claimed", &site::claimed(text, "claimant", None)?).map(drop),
        Subject::Proxy | Subject::Presence => ProxyDefinition::parse(text).map(drop),
        Subject::Service => ServiceRules::parse(name, text).map(drop),
        Subject::Mesh => mesh::settings(text).map(drop),
    }
}

/// Parses TOML into the keys of a definition.
///
/// # Errors
/// With the line of a syntax error.
pub fn parse_table(text: &str) -> Result<Table, Invalid> {
    let text = text.strip_prefix('\u{feff}').unwrap_or(text);
    toml::from_str(text).map_err(|error: toml::de::Error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or_default();
        Invalid::new(format!("line {}", before.matches('\n').count() + 1), error.message())
    })
}

/// Parses and checks a file.
///
/// # Errors
/// The first fault of each definition.
pub fn parse(text: &str) -> Result<Definitions, Vec<Invalid>> {
    let (mut definitions, mut faults) = (Definitions::new(), Vec::new());
    for (section, entries) in parse_table(text).map_err(|fault| vec![fault])? {
        let subject = SECTIONS.iter().find(|(known, _)| *known == section);
        let (Some(&(_, subject)), Value::Object(entries)) = (subject, entries) else {
            faults.push(Invalid::new(
                section,
                "the tables of this file are [site.\"NAME\"], [allow.\"NAME\"], [proxy.NAME], [service.NAME] and [mesh]",
            ));
            continue;
        };
        // The mesh has one definition, without a name.
        let entries = match subject {
            Subject::Mesh => Table::from_iter([(String::new(), Value::Object(entries))]),
            _ => entries,
        };
        for (written, value) in entries {
            let entry = || {
                let Value::Object(table) = value else { return Err(Invalid::new("", "this must be a table")) };
                let is_split = !written.contains('.')
                    && matches!(subject, Subject::Site | Subject::Delegation)
                    && table.values().all(Value::is_object);
                let (name, text) = (name(subject, &written)?, site::text(table));
                check(subject, &name, &text).map_err(|fault| match is_split && text != "{}" {
                    true => Invalid::new("", "put a name with dots in quotes, as in [site.\"shop.example.com\"]"),
                    false => fault,
                })?;
                match definitions.insert((subject, name), text) {
                    Some(_) => Err(Invalid::new("", "the file has this name twice")),
                    None => Ok(()),
                }
            };
            faults.extend(entry().err().map(|fault| fault.below(&header(subject, &section, &written))));
        }
    }
    if faults.is_empty() { Ok(definitions) } else { Err(faults) }
}

/// The name of a definition's table.
fn header(subject: Subject, section: &str, name: &str) -> String {
    if subject == Subject::Mesh { section.to_owned() } else { format!("{section}.\"{name}\"") }
}

/// Writes definitions as a file that [`parse`] reads.
#[must_use]
pub fn emit(definitions: &Definitions) -> String {
    let mut text = String::new();
    for ((subject, name), definition) in definitions {
        let Some((section, _)) = SECTIONS.iter().find(|(_, known)| known == subject) else { continue };
        let (header, mut table) = (header(*subject, section, name), site::table(definition).unwrap_or_default());
        let rules = table.remove("rule");
        let rules = rules.iter().filter_map(Value::as_array).flatten().filter_map(Value::as_object);
        for (header, table) in
            [(format!("[{header}]"), &table)].into_iter().chain(rules.map(|it| (format!("[[{header}.rule]]"), it)))
        {
            text += &format!("{}{header}\n", if text.is_empty() { "" } else { "\n" });
            let lines = table
                .iter()
                .filter_map(|(key, value)| Some(format!("{key} = {}\n", toml::Value::try_from(value).ok()?)));
            text.extend(lines);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn example_is_valid_and_survives_being_written_out() {
        let example = include_str!("../../../examples/sites.toml");
        let definitions = parse(example).unwrap();
        assert!(definitions.len() > 3);
        assert_eq!(parse(&emit(&definitions)).as_ref(), Ok(&definitions));
        assert_eq!(parse(&format!("\u{feff}{}", example.replace('\n', "\r\n"))), Ok(definitions));
    }

    #[test]
    fn every_faulty_definition_is_named() {
        let text = "[site.shop.example.com]\nto = 'a'\n[site.'A.com']\nto = 'a'\n[site.'a.com']\nto = 'a'\n[allow.'*.b.com']\n[sites]";
        let faults: Vec<String> = parse(text).unwrap_err().iter().map(ToString::to_string).collect();
        for words in ["in quotes", "this name twice", "allow.\"*.b.com\".hosts", "sites: the tables"] {
            assert!(faults.iter().any(|fault| fault.contains(words)), "{words}: {faults:#?}");
        }
        assert_eq!(parse("\n\nto = ").unwrap_err()[0].key, "line 3");
    }
}
