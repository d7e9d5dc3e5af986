//! Turns the fields of Kubernetes objects into the checked values of a rule. Errors name the rule's key.

use std::marker::PhantomData;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::values::{ValidationError, read};

/// A field that must be a valid `T`. It is checked during translation, so that an error closes only the rules that depend on it.
#[derive(Debug, Deserialize)]
#[serde(transparent)]
pub struct UncheckedField<T> {
    value: Value,
    #[serde(skip)]
    checked: PhantomData<T>,
}

impl<T> Default for UncheckedField<T> {
    fn default() -> Self {
        Self { value: Value::Null, checked: PhantomData }
    }
}

impl<T> PartialEq for UncheckedField<T> {
    fn eq(&self, other: &Self) -> bool {
        self.value == other.value
    }
}

impl<T: DeserializeOwned> UncheckedField<T> {
    /// Reads it as strictly as the same key of a site.
    ///
    /// # Errors
    /// When it is not a valid `T`.
    pub fn check(&self, key: &str) -> Result<T, ValidationError> {
        read(self.value.clone()).map_err(|invalid| {
            let is_list_item = invalid.key.starts_with('[');
            if is_list_item {
                ValidationError::new(format!("{key}{}", invalid.key), invalid.why)
            } else {
                invalid.below(key)
            }
        })
    }
}

/// Parses a value that is written as a string.
///
/// # Errors
/// When it is not a valid `T`.
pub fn parse<T: DeserializeOwned>(key: &str, text: &str) -> Result<T, ValidationError> {
    read(text.into()).map_err(|invalid| invalid.below(key))
}

/// Parses a value that may be absent.
///
/// # Errors
/// When it is not a valid `T`.
pub fn parse_optional<T: DeserializeOwned>(key: &str, text: Option<&str>) -> Result<Option<T>, ValidationError> {
    text.map(|text| parse(key, text)).transpose()
}

/// Parses a list of values.
///
/// # Errors
/// When one is not a valid `T`.
pub fn parse_list<T: DeserializeOwned>(key: &str, texts: &[impl AsRef<str>]) -> Result<Vec<T>, ValidationError> {
    texts.iter().enumerate().map(|(index, text)| parse(&format!("{key}[{index}]"), text.as_ref())).collect()
}
