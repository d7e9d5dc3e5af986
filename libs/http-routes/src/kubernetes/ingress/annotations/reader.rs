//! Takes annotations one by one, so that those without any effect are left over.

use std::collections::BTreeMap;

use crate::kubernetes::ingress::protections::PREFIX;
use crate::kubernetes::ingress::{Annotations, Refusal};

/// The annotations of ingress-nginx that have not been read yet, without their prefix.
pub(super) struct Reader<'a>(BTreeMap<&'a str, &'a str>);

impl<'a> Reader<'a> {
    pub(super) fn new(annotations: &'a Annotations) -> Self {
        Self(annotations.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.trim()))).collect())
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    /// The unread annotations that switch something on.
    pub(super) fn unread(&self) -> impl Iterator<Item = &'a str> {
        self.0.iter().filter(|(_, value)| !matches!(**value, "" | "false")).map(|(name, _)| *name)
    }

    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        self.0.remove(name).filter(|value| !value.is_empty())
    }

    pub(super) fn list(&mut self, name: &str, default: &'a str) -> Vec<&'a str> {
        items(self.text(name).unwrap_or(default)).collect()
    }

    /// Parses a value. `expected` completes "which is not …".
    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        expected: &'static str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Result<Option<T>, Refusal> {
        let Some(value) = self.text(name) else { return Ok(None) };
        match parse(value) {
            Some(parsed) => Ok(Some(parsed)),
            None => Err(Refusal::MalformedAnnotation { name: name.to_owned(), value: value.to_owned(), expected }),
        }
    }

    /// Whether an annotation with only one supported value is set.
    pub(super) fn keyword(&mut self, name: &str, supported: &'static str) -> Result<bool, Refusal> {
        Ok(self.parsed(name, supported, |value| (value == supported).then_some(()))?.is_some())
    }

    pub(super) fn flag(&mut self, name: &str) -> Result<Option<bool>, Refusal> {
        self.parsed(name, "true or false", |value| match value.to_ascii_lowercase().as_str() {
            "true" | "t" | "1" | "on" => Some(true),
            "false" | "f" | "0" | "off" => Some(false),
            _ => None,
        })
    }

    pub(super) fn is_on(&mut self, name: &str) -> Result<bool, Refusal> {
        Ok(self.flag(name)? == Some(true))
    }

    pub(super) fn number(&mut self, name: &str) -> Result<Option<u32>, Refusal> {
        self.parsed(name, "a whole number", |value| value.parse().ok())
    }
}

/// The items of a comma-separated list.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}
