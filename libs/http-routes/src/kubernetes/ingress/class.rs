//! The settings that all Ingresses of a class share. They stand for the ConfigMap and the arguments of ingress-nginx.

use std::collections::BTreeMap;

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::annotations;
use super::protections::PREFIX;
use super::spec::Annotations;
use super::verdict::{IngressRefusal, IngressWarning};
use crate::kubernetes::ObjectKey;
use crate::values::quoted;

/// The keys of ingress-nginx's ConfigMap that a class takes as annotations of the same name and value.
pub const CONFIG_MAP_KEYS: &[&str] = &[
    "block-cidrs",
    "denylist-source-range",
    "enable-brotli",
    "enable-underscores-in-headers",
    "force-ssl-redirect",
    "hide-headers",
    "hsts",
    "hsts-include-subdomains",
    "hsts-max-age",
    "hsts-preload",
    "http-redirect-code",
    "ignore-invalid-headers",
    "limit-req-status-code",
    "location-snippet",
    "no-tls-redirect-locations",
    "proxy-body-size",
    "proxy-read-timeout",
    "proxy-request-buffering",
    "proxy-send-timeout",
    "proxy-ssl-location-only",
    "ssl-redirect",
    "use-gzip",
    "whitelist-source-range",
];
/// Annotations that would take every Ingress out of service, or give them all one name.
const NO_DEFAULTS: [&str; 2] = ["canary", "server-alias"];

/// The settings of one IngressClass. The default is that of a class which the chart does not define.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClassSettings {
    /// The Secret with the certificate for hosts that have none.
    #[serde(default, deserialize_with = "secret")]
    pub default_certificate: Option<ObjectKey>,
    /// The annotations that apply unless an Ingress has its own, with or without the prefix of ingress-nginx.
    #[serde(default, deserialize_with = "scalars")]
    pub annotations: Annotations,
}

/// All faults in the default annotations of a class.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.iter().map(ToString::to_string).collect::<Vec<_>>().join("; "))]
pub struct ClassError(Vec<ClassFault>);

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
enum ClassFault {
    #[error(transparent)]
    Invalid(IngressRefusal),
    #[error("the annotation {0} is not known; see docs/reference/ingress.md for the names")]
    Unknown(String),
    #[error("the annotation {0} belongs on a single Ingress")]
    NoDefault(String),
    #[error("the annotation {0} is given both with and without its prefix")]
    Twice(String),
}

impl ClassSettings {
    /// Checks the default annotations. A fault in them would affect every Ingress of the class.
    ///
    /// # Errors
    /// With every unknown name and every invalid value.
    pub fn validate(&self) -> Result<(), ClassError> {
        let (_, verdict) = annotations::read(&Annotations::new(), &self.annotations);
        let mut faults: Vec<_> = verdict.refusals.into_iter().map(ClassFault::Invalid).collect();

        for warning in verdict.warnings {
            match warning {
                IngressWarning::UnknownAnnotation(name) => faults.push(ClassFault::Unknown(name)),
                IngressWarning::IgnoredValue { name, value, expected } => {
                    faults.push(ClassFault::Invalid(IngressRefusal::MalformedAnnotation { name, value, expected }));
                }
                _ => {}
            }
        }
        for name in self.annotations.keys() {
            if NO_DEFAULTS.contains(&name.trim_start_matches(PREFIX)) {
                faults.push(ClassFault::NoDefault(name.clone()));
            }
            if self.annotations.contains_key(&format!("{PREFIX}{name}")) {
                faults.push(ClassFault::Twice(name.clone()));
            }
        }

        if faults.is_empty() { Ok(()) } else { Err(ClassError(faults)) }
    }
}

fn secret<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<ObjectKey>, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    match text.split('/').collect::<Vec<_>>()[..] {
        [""] => Ok(None),
        [namespace, name] if !namespace.is_empty() && !name.is_empty() => Ok(Some(ObjectKey::new(namespace, name))),
        _ => Err(D::Error::custom(format!("defaultCertificate is {}; write NAMESPACE/SECRET", quoted(&text)))),
    }
}

/// YAML and `helm --set` turn `true` and `600` into a boolean and a number.
fn scalars<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Annotations, D::Error> {
    let mut annotations = Annotations::new();
    for (name, value) in Option::<BTreeMap<String, Value>>::deserialize(deserializer)?.unwrap_or_default() {
        let text = match value {
            Value::Null => continue,
            Value::String(text) => text,
            Value::Bool(_) | Value::Number(_) => value.to_string(),
            _ => {
                return Err(D::Error::custom(format!("the annotation {name} must be a string, not a list or a table")));
            }
        };
        annotations.insert(name, text);
    }
    Ok(annotations)
}
