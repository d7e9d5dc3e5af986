//! Takes annotations one by one, so that those without any effect are left over. It reads on after a fault, to report them all.

use std::collections::{BTreeMap, BTreeSet};

use super::compared::is_flag;
use crate::kubernetes::ingress::logins::AnnotationRef;
use crate::kubernetes::ingress::protections::PREFIX;
use crate::kubernetes::ingress::verdict::IngressVerdict;
use crate::kubernetes::ingress::{Annotations, IngressRefusal, IngressWarning};

/// The annotations of an Ingress over the defaults of its class, without their prefix.
pub(super) struct AnnotationReader<'a> {
    own: BTreeMap<&'a str, &'a str>,
    defaults: BTreeMap<&'a str, &'a str>,
    /// The Ingress's annotations as they are written.
    written: &'a Annotations,
    /// The names that have been asked for.
    taken: BTreeSet<&'a str>,
    pub(super) verdict: IngressVerdict,
}

impl<'a> AnnotationReader<'a> {
    pub(super) fn new(annotations: &'a Annotations, defaults: &'a Annotations) -> Self {
        let own = annotations.iter().filter_map(|(name, value)| Some((name.strip_prefix(PREFIX)?, value.trim())));
        let defaults = defaults.iter().map(|(name, value)| (name.trim_start_matches(PREFIX), value.trim()));
        Self {
            own: own.collect(),
            defaults: defaults.collect(),
            written: annotations,
            taken: BTreeSet::new(),
            verdict: IngressVerdict::default(),
        }
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.own.contains_key(name) || self.defaults.contains_key(name)
    }

    /// The class's value, whatever the Ingress says.
    pub(super) fn of_class(&self, name: &str) -> Option<&'a str> {
        self.defaults.get(name).copied().filter(|value| !value.is_empty())
    }

    /// Whether the Ingress itself gives a value.
    pub(super) fn is_own(&self, name: &str) -> bool {
        self.own.get(name).is_some_and(|value| !value.is_empty())
    }

    /// Whether the Ingress gives another value than its class.
    pub(super) fn overrides(&self, name: &str) -> bool {
        self.is_own(name) && self.own.get(name) != self.defaults.get(name)
    }

    /// Takes the class's value. The Ingress's own stays unread, so it cannot switch the setting off.
    pub(super) fn take_default(&mut self, name: &str) -> Option<&'a str> {
        self.defaults.remove(name).filter(|value| !value.is_empty())
    }

    /// Drops the Ingress's own value with a note, so that the class's applies.
    pub(super) fn ignore_own(&mut self, name: &str) {
        if self.own.remove(name).is_some() {
            self.warn(IngressWarning::UnknownAnnotation(name.to_owned()));
        }
    }

    /// The names and values that nothing has asked for.
    pub(super) fn unread(&self) -> BTreeMap<&'a str, &'a str> {
        let all = self.defaults.iter().chain(&self.own).map(|(name, value)| (*name, *value));
        all.filter(|(name, value)| !self.taken.contains(name) && !value.is_empty()).collect()
    }

    /// An empty value counts as absent, so it does not remove a default.
    pub(super) fn text(&mut self, name: &str) -> Option<&'a str> {
        let source = if self.is_own(name) { &self.own } else { &self.defaults };
        let (&name, &value) = source.get_key_value(name)?;
        self.taken.insert(name);
        (!value.is_empty()).then_some(value)
    }

    pub(super) fn reference(&mut self, name: &str) -> Option<AnnotationRef> {
        Some(AnnotationRef { text: self.text(name)?.to_owned(), is_of_class: !self.overrides(name) })
    }

    pub(super) fn list(&mut self, name: &str, default: &'a str) -> Vec<&'a str> {
        items(self.text(name).unwrap_or(default)).collect()
    }

    /// Parses a value, or refuses the Ingress. `expected` completes "which is not …".
    pub(super) fn parsed<T>(
        &mut self,
        name: &str,
        expected: &'static str,
        parse: impl FnOnce(&'a str) -> Option<T>,
    ) -> Option<T> {
        let value = self.text(name)?;
        self.accept(parse(value).ok_or_else(|| IngressRefusal::malformed(name, value, expected)))
    }

    /// Like [`Self::parsed`], but a bad value only gets a warning, and the class's applies.
    pub(super) fn parsed_or_ignored<T>(
        &mut self,
        name: &str,
        expected: &'static str,
        parse: impl Fn(&'a str) -> Option<T>,
    ) -> Option<T> {
        let value = self.text(name)?;
        if let Some(parsed) = parse(value) {
            return Some(parsed);
        }
        self.warn(IngressWarning::IgnoredValue { name: name.to_owned(), value: value.to_owned(), expected });
        self.take_default(name).and_then(parse)
    }

    /// Whether an annotation with only one supported value is set.
    pub(super) fn keyword(&mut self, name: &str, supported: &'static str) -> bool {
        self.parsed(name, supported, |value| (value == supported).then_some(())).is_some()
    }

    pub(super) fn flag(&mut self, name: &str) -> Option<bool> {
        self.parsed(name, "true or false", boolean)
    }

    /// A flag that protects while it is `safe`. An Ingress cannot change that by a spelling which ingress-nginx rejects, such as `off`.
    pub(super) fn guard(&mut self, name: &str, safe: bool) -> Option<bool> {
        let written = self.written.get(&format!("{PREFIX}{name}"));
        if written.is_some_and(|value| !is_flag(value) && boolean(value.trim()) == Some(!safe)) {
            self.own.remove(name);
        }
        self.flag(name)
    }

    pub(super) fn flag_or_ignored(&mut self, name: &str) -> Option<bool> {
        self.parsed_or_ignored(name, "true or false", boolean)
    }

    pub(super) fn is_on(&mut self, name: &str) -> bool {
        self.flag(name) == Some(true)
    }

    pub(super) fn number(&mut self, name: &str) -> Option<u32> {
        self.parsed(name, "a whole number", |value| value.parse().ok())
    }

    pub(super) fn number_or_ignored(&mut self, name: &str) -> Option<u32> {
        self.parsed_or_ignored(name, "a whole number", |value| value.parse().ok())
    }

    /// Returns the value, or refuses the Ingress.
    pub(super) fn accept<T>(&mut self, result: Result<T, impl Into<IngressRefusal>>) -> Option<T> {
        result.map_err(|error| self.refuse(error.into())).ok()
    }

    pub(super) fn refuse(&mut self, refusal: IngressRefusal) {
        self.verdict.refuse(refusal);
    }

    pub(super) fn warn(&mut self, warning: IngressWarning) {
        self.verdict.warn(warning);
    }

    /// Reports a difference if the annotation is set. `consequence` completes "the annotation NAME …".
    pub(super) fn differs(&mut self, name: &str, consequence: &'static str) {
        if self.text(name).is_some() {
            self.warn(IngressWarning::Differs { name: name.to_owned(), consequence });
        }
    }

    /// Notes that the annotation is not needed, if it is set.
    pub(super) fn harmless(&mut self, name: &str) {
        if self.text(name).is_some() {
            self.warn(IngressWarning::IgnoredAnnotation(name.to_owned()));
        }
    }
}

/// The items of a comma-separated list.
pub(super) fn items(text: &str) -> impl Iterator<Item = &str> {
    text.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// A flag as people write it.
pub(super) fn boolean(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" | "on" => Some(true),
        "false" | "f" | "0" | "off" => Some(false),
        _ => None,
    }
}
