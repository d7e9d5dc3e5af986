//! The guards of a rule, in a form that is quick to compare with those of another.

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use crate::Rule;
use crate::entry::{AuthSubrequest, RuleEntry};
use crate::variables::{NginxText, Variable};

/// The guards of one rule, each as a hash of its settings.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct GuardSet(BTreeSet<u64>);

impl GuardSet {
    /// In Kubernetes, the rule's entry has the rest of its login.
    pub(super) fn of(rule: &Rule, entry: Option<&RuleEntry>) -> Self {
        let mut guards = Self::of_logins(rule, entry);
        for list in rule.client_lists() {
            guards.insert(list.key, &[list.entries]);
        }
        guards.insert("rate_limit", &rule.rate_limit);
        if refuses_all(rule) {
            guards.insert("refusal", &[()]);
        }
        guards
    }

    fn of_logins(rule: &Rule, entry: Option<&RuleEntry>) -> Self {
        let mut guards = Self::default();
        guards.insert("basic_auth", &rule.basic_auth);
        guards.insert("jwt", rule.jwt.as_slice());
        if let Some(auth) = &rule.forward_auth {
            guards.insert("forward_auth", &[(auth, entry.map(auth_request))]);
        }

        // A client can avoid each of several alternatives, so they count only together.
        if let Some(ranges) = entry.and_then(|entry| entry.login.as_ref()?.satisfy_any.as_ref())
            && guards.0.len() + ranges.len() > 1
        {
            let logins = std::mem::take(&mut guards);
            guards.insert("satisfy_any", &[(logins, ranges)]);
        }
        guards
    }

    fn insert(&mut self, key: &str, settings: &[impl Debug]) {
        if !settings.is_empty() {
            let mut hasher = DefaultHasher::new();
            format!("{key} {settings:?}").hash(&mut hasher);
            self.0.insert(hasher.finish());
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the other rule lacks one of these guards, or has it with other settings.
    pub(super) fn exceed(&self, other: &Self) -> bool {
        !self.0.is_subset(&other.0)
    }
}

/// Describes the authentication service of an entry, and the settings that shape the request to it.
fn auth_request(entry: &RuleEntry) -> String {
    let service = &entry.auth;
    let subrequest = entry.login.as_ref().and_then(|login| login.subrequest.as_ref());
    let (Some(AuthSubrequest { method, target, host, headers, .. }), Some(extras)) = (subrequest, &entry.nginx) else {
        return format!("{service:?}");
    };

    // The same text can ask about another Ingress or Service.
    let edits = &extras.input_headers;
    let values = headers.iter().map(|(_, value)| value).chain(edits.iter().map(|edit| &edit.value));
    let names_origin = values.chain(target).chain(host).flat_map(NginxText::variables).any(|variable| {
        matches!(variable, Variable::Namespace | Variable::IngressName | Variable::ServiceName | Variable::ServicePort)
    });
    let origin = names_origin.then_some(&extras.origin);

    format!("{service:?} {method:?} {target:?} {host:?} {headers:?} {edits:?} {origin:?}")
}

/// Whether a rule closes its paths. In Kubernetes, one without a backend stands for a refused route.
fn refuses_all(rule: &Rule) -> bool {
    let fault = rule.fault.as_ref().filter(|fault| fault.percent.is_none_or(|percent| percent >= 100.0));
    fault.is_some_and(|fault| fault.status.is_some()) || rule.responds_with_error() || rule.destinations() == 0
}
