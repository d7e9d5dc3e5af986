//! Translates Ingresses as ingress-nginx reads them. The controller and `overlayctl kubernetes check` both call [`translate`].
//!
//! An Ingress whose protection cannot be honoured is refused whole. Any other annotation of ingress-nginx that has no effect gets a warning.

mod annotations;
mod certificates;
mod class;
mod cluster;
mod directives;
mod host;
mod layout;
mod logins;
pub(crate) mod parsed;
pub(crate) mod path;
mod protections;
mod replacement;
mod scopes;
pub(crate) mod settings;
mod snippet;
mod spec;
#[cfg(test)]
mod tests;
mod translation;
mod verdict;

pub use self::class::{CONFIG_MAP_KEYS, ClassError, ClassSettings};
pub use self::cluster::{ClusterLookup, SecretError};
pub use self::spec::{Annotations, IngressObject, IngressSpec};
pub use self::translation::{IngressCache, IngressTranslation, translate};
pub use self::verdict::{GENERAL_DIFFERENCES, IngressFidelity, IngressRefusal, IngressVerdict, IngressWarning};
