//! Records which Kubernetes namespace owns which host name, among the routes of one Gateway or among the Ingresses.
//!
//! A name belongs to the namespace that has named it first, and a wildcard also reserves the names below it that nobody had before.

use std::collections::BTreeMap;

use crate::gateway::ANY_HOST;
use crate::names::HostNameMap;

/// The annotation by which the owner of a name lets other namespaces use it: their names with commas between, or `*`.
pub const SHARE_ANNOTATION: &str = "overlay/share-hosts";

/// The owners of names.
#[derive(Debug, Default)]
pub struct HostClaims(HostNameMap<HostOwner>);

#[derive(Debug)]
struct HostOwner {
    namespace: Box<str>,
    shared_with: Vec<String>,
}

impl HostClaims {
    /// The other namespace that keeps this one from a name.
    #[must_use]
    pub fn obstacle(&self, name: &str, namespace: &str) -> Option<&str> {
        let owner = self.0.find(name)?;
        let is_guest = owner.shared_with.iter().any(|guest| guest == "*" || guest == namespace);
        (*owner.namespace != *namespace && !is_guest).then_some(&owner.namespace)
    }

    /// Whether a namespace has this very name.
    #[must_use]
    pub fn is_held(&self, name: &str, namespace: &str) -> bool {
        self.0.get(name).is_some_and(|owner| *owner.namespace == *namespace)
    }

    /// The namespace that owns each name.
    #[must_use]
    pub fn owners(&self) -> BTreeMap<String, String> {
        self.0.entries().map(|(name, owner)| (name, owner.namespace.to_string())).collect()
    }

    /// Gives a name to a namespace, unless another has this very name. `shared` is the value of [`SHARE_ANNOTATION`].
    pub fn insert(&mut self, name: &str, namespace: &str, shared: &str) {
        let known = self.0.get(name);
        if name == ANY_HOST || known.is_some_and(|it| *it.namespace != *namespace || shared.is_empty()) {
            return;
        }
        let mut shared_with = known.map(|owner| owner.shared_with.clone()).unwrap_or_default();
        shared_with.extend(shared.split(',').map(str::trim).filter(|guest| !guest.is_empty()).map(str::to_owned));
        self.0.insert(name, HostOwner { namespace: namespace.into(), shared_with });
    }
}

/// Explains why a name is refused, and what would allow it.
#[must_use]
pub fn refusal(name: &str, owner: &str) -> String {
    format!(
        "the host {name} belongs to the namespace {owner}, which can share it with the annotation {SHARE_ANNOTATION}"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_stays_with_its_first_namespace_unless_that_shares_it() {
        let mut claims = HostClaims::default();
        claims.insert("old.example.com", "old", "");
        claims.insert("*.example.com", "wide", "guest");
        claims.insert("old.example.com", "wide", "*");
        claims.insert(ANY_HOST, "all", "");
        assert_eq!(claims.obstacle("old.example.com", "wide"), Some("old"));
        assert_eq!(claims.obstacle("old.example.com", "old"), None);
        assert_eq!(claims.obstacle("new.example.com", "old"), Some("wide"));
        assert_eq!(claims.obstacle("*.a.example.com", "old"), Some("wide"));
        assert_eq!(claims.obstacle("new.example.com", "guest"), None);
        assert_eq!(claims.obstacle("example.org", "old"), None);
    }
}
