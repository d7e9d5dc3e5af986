//! A container's services. The configuration's `overlay` key declares them for all containers of the list, and
//! `args.cni.labels` for a single one. The keys are the same as in Docker labels: `{"service": {"name": "web"}}` means
//! `overlay.service.name=web`.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::config::NetworkConfig;
use super::error::{self, CniError};
use super::{labels, names};
use crate::service_labels::{PREFIX, select};

/// How many characters of a container's id are used to make its instance ids unique.
const SHORT_ID: usize = 12;
/// The maximum nesting depth of the configuration's keys.
const MAX_DEPTH: usize = 5;

/// The keys and values that declare services.
pub(super) fn declarations(config: &NetworkConfig) -> Result<BTreeMap<String, String>, CniError> {
    let mut declarations = BTreeMap::new();
    for (key, value) in config.overlay.iter().flatten() {
        flatten(&format!("overlay.{key}"), value, MAX_DEPTH, &mut declarations)?;
    }
    if let Some(unknown) = declarations.keys().find(|unknown| !unknown.starts_with(PREFIX)) {
        return Err(refused(unknown, "only `service` is known in `overlay`"));
    }
    declarations.extend(labels::listed(config.args.as_ref())?);
    Ok(select(&declarations))
}

/// Flattens nested objects into dotted keys, and lists into comma-separated values.
fn flatten(
    key: &str,
    value: &Value,
    depth: usize,
    declarations: &mut BTreeMap<String, String>,
) -> Result<(), CniError> {
    let text = |value: &Value| match value {
        Value::String(text) => Some(text.clone()),
        Value::Number(number) => Some(number.to_string()),
        Value::Bool(flag) => Some(flag.to_string()),
        _ => None,
    };
    let found = match value {
        Value::Object(map) if depth > 0 => return flatten_map(key, map, depth - 1, declarations),
        Value::Array(list) => list.iter().map(text).collect::<Option<Vec<_>>>().map(|list| list.join(",")),
        other => text(other),
    };
    declarations.insert(key.to_owned(), found.ok_or_else(|| refused(key, "it is neither a string nor a number"))?);
    Ok(())
}

fn flatten_map(
    key: &str,
    map: &Map<String, Value>,
    depth: usize,
    declarations: &mut BTreeMap<String, String>,
) -> Result<(), CniError> {
    map.iter().try_for_each(|(inner, value)| flatten(&format!("{key}.{inner}"), value, depth, declarations))
}

fn refused(unknown: &str, why: &str) -> CniError {
    let shown: String = unknown.chars().take(130).collect();
    CniError::new(error::CONFIG, format!("{shown:?} asks for no service"), why)
}

/// The part of a container's id that the ids of its instances end with.
pub(super) fn short_id(container: &str) -> String {
    names::random_id(container).unwrap_or(container).chars().take(SHORT_ID).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<String, CniError> {
        let config = NetworkConfig::parse(format!(r#"{{"cniVersion":"1.0.0","name":"n"{text}}}"#).as_bytes()).unwrap();
        Ok(declarations(&config)?.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn configuration_and_arguments_use_the_same_words() {
        let both = r#","overlay":{"service":{"name":"web","port":8080,"tags":["a","b"],"check":{"http":"/up"}}},
            "args":{"cni":{"labels":[{"key":"overlay.service.name","value":"shop"},{"key":"role","value":"web"}]}}"#;
        let expected = "overlay.service.check.http=/up overlay.service.name=shop overlay.service.port=8080 \
                      overlay.service.tags=a,b";
        assert_eq!(read(both).unwrap(), expected);
        assert_eq!(read("").unwrap(), "");
        for wrong in [r#","overlay":{"servce":{"name":"web"}}"#, r#","overlay":{"service":{"name":null}}"#] {
            assert_eq!(read(wrong).unwrap_err().code, error::CONFIG, "{wrong}");
        }
    }
}
