//! The canonical JSON of services, public addresses, egress rules and devices.

mod device;
mod parsed;

use overlay_control::{ApiError, Code, first_names};
use overlay_routing::definitions::Definitions;
use overlay_wire::definition::{DefinitionId, DefinitionKind};
use overlay_wire::edge::{EdgeDefinition, EdgePurpose};
use overlay_wire::service::{PortProtocol, ServiceDefinition, ServicePort, SpecError, is_service_name};
use serde::Serialize;
use serde_json::Value;

pub use self::parsed::{ParsedDefinitions, ParsedVersion};

/// The start of the text of a service from a host's configuration file.
///
/// It sorts after the start of a plain text. So the mark wins over a migrated copy of the same version, which lacks it.
const CONFIGURED: &str = r#"{"source":"overlayd.toml","#;
/// The most characters of a parser's message, which may quote its input.
const MAX_MESSAGE_CHARS: usize = 300;

/// A definition that is stored as text.
pub trait StoredText: Clone + PartialEq {
    /// The kinds that have this type.
    const KINDS: &'static [DefinitionKind];

    /// Parses and validates a text. It ignores unknown fields, which a later release may have written.
    ///
    /// # Errors
    /// When the name or the text is invalid.
    fn parse(key: &DefinitionId, text: &str) -> Result<Self, SpecError>;

    /// Returns the canonical text.
    fn to_text(&self) -> String;

    /// Returns the definition in effect, if there is a readable one.
    #[must_use]
    fn in_force(store: &Definitions, key: &DefinitionId, now_ms: u64) -> Option<Self> {
        Self::parse(key, store.text(key, now_ms)?).ok()
    }

    /// Returns the note about the definitions that an export leaves out because they are unreadable.
    #[must_use]
    fn unreadable_note(store: &Definitions, now_ms: u64) -> Option<String> {
        let keys = Self::KINDS.iter().flat_map(|kind| store.of_kind(*kind)).map(|entry| entry.key());
        let unreadable = keys.filter(|key| store.text(key, now_ms).is_some_and(|text| Self::parse(key, text).is_err()));
        let names = first_names(unreadable.map(DefinitionId::to_string));
        (!names.is_empty()).then(|| format!("left out, because this release cannot read them: {names}"))
    }
}

impl StoredText for ServiceDefinition {
    const KINDS: &'static [DefinitionKind] = &[DefinitionKind::SERVICE];

    fn parse(key: &DefinitionId, text: &str) -> Result<Self, SpecError> {
        if !is_service_name(&key.name) {
            return Err(SpecError { field: "service", why: SpecError::name(&key.name) });
        }

        let parsed = serde_json::from_str(text).or_else(|_| parse_known_fields(text));
        let definition = parsed.map_err(|error| malformed(&error))?;
        definition.check()?;
        Ok(definition)
    }

    fn to_text(&self) -> String {
        to_json(self)
    }
}

impl StoredText for EdgeDefinition {
    const KINDS: &'static [DefinitionKind] = &[DefinitionKind::PUBLIC_ADDRESS, DefinitionKind::EGRESS];

    fn parse(key: &DefinitionId, text: &str) -> Result<Self, SpecError> {
        let parsed = match key.kind {
            DefinitionKind::EGRESS => serde_json::from_str(text).map(Self::Egress),
            _ => serde_json::from_str(text).map(Self::Public),
        };
        let definition = parsed.map_err(|error| malformed(&error))?;
        definition.check(&key.name)?;
        Ok(definition)
    }

    fn to_text(&self) -> String {
        match self {
            Self::Public(public) => to_json(public),
            Self::Egress(egress) => to_json(egress),
        }
    }
}

/// Returns the key of a service's public addresses, or of an egress rule.
#[must_use]
pub fn edge_key(purpose: EdgePurpose, name: &str) -> DefinitionId {
    match purpose {
        EdgePurpose::Public => DefinitionId::new(DefinitionKind::PUBLIC_ADDRESS, name),
        EdgePurpose::Egress => DefinitionId::new(DefinitionKind::EGRESS, name),
    }
}

/// Returns the text of a service from this host's configuration file.
#[must_use]
pub fn configured_text(definition: &ServiceDefinition) -> String {
    definition.to_text().replacen('{', CONFIGURED, 1)
}

/// Whether a service's text comes from a host's configuration file.
#[must_use]
pub fn is_configured(text: &str) -> bool {
    text.starts_with(CONFIGURED)
}

/// Describes a text that is not valid JSON of its kind.
#[must_use]
pub fn malformed(error: &serde_json::Error) -> SpecError {
    let why = error.to_string().chars().filter(|character| !character.is_control()).take(MAX_MESSAGE_CHARS).collect();
    SpecError { field: "definition", why }
}

/// Returns the refusal of an invalid value.
#[must_use]
pub fn invalid(error: &SpecError) -> ApiError {
    ApiError::new(Code::Invalid, "nothing was changed", error.to_string(), "correct the value and try again")
}

fn to_json(value: &impl Serialize) -> String {
    serde_json::to_string(value).expect("definitions have only string keys")
}

/// Parses a service without its unknown fields. The type itself refuses them, because it also reads the configuration.
fn parse_known_fields(text: &str) -> serde_json::Result<ServiceDefinition> {
    let port = ServicePort { name: String::new(), port: 0, target: 0, protocol: PortProtocol::Tcp };
    let mut template = serde_json::to_value(ServiceDefinition { ports: vec![port], ..ServiceDefinition::default() })?;
    // Some fields are not written while they have their default.
    for key in ServiceDefinition::KEYS {
        template[key] = template[key].take();
    }

    let mut value = serde_json::from_str(text)?;
    retain_fields(&mut value, &template);
    serde_json::from_value(value)
}

/// Removes the fields that a template lacks, at every depth.
fn retain_fields(value: &mut Value, template: &Value) {
    match value {
        Value::Object(fields) if template.is_object() => {
            fields.retain(|name, _| template.get(name).is_some());
            for (name, field) in fields {
                retain_fields(field, &template[name]);
            }
        }
        Value::Array(items) => {
            for item in items {
                retain_fields(item, &template[0]);
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use overlay_wire::service::OnFail;

    use super::*;

    #[test]
    fn keys_of_a_service_are_those_that_its_text_may_have() {
        let error = serde_json::from_str::<ServiceDefinition>(r#"{"unknown":1}"#).unwrap_err().to_string();
        assert!(error.contains(&format!("one of `{}` at", ServiceDefinition::KEYS.join("`, `"))), "{error}");
    }

    fn parse(text: &str) -> Result<ServiceDefinition, SpecError> {
        ServiceDefinition::parse(&DefinitionId::new(DefinitionKind::SERVICE, "web"), text)
    }

    #[test]
    fn text_of_a_later_release_keeps_its_known_fields() {
        let later = r#"{"new":1,"ports":[{"port":80,"new":2}],"limits":{"new":3},"on_fail":"keep"}"#;
        let expected = ServiceDefinition {
            ports: vec!["80".parse().unwrap()],
            on_fail: OnFail::Keep,
            ..ServiceDefinition::default()
        };
        assert_eq!(parse(later).unwrap(), expected);
        assert!(parse(r#"{"lb":"new"}"#).is_err());
    }

    #[test]
    fn configured_text_has_the_same_definition_and_sorts_last() {
        let definition = ServiceDefinition { on_fail: OnFail::Keep, ..ServiceDefinition::default() };
        assert_eq!(parse(&definition.to_text()).unwrap(), definition);
        assert_eq!(parse(&configured_text(&definition)).unwrap(), definition);
        assert!(configured_text(&definition) > definition.to_text());
    }
}
