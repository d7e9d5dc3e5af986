//! The *counterpart* of an old Ingress controller: the chart's values that replace it, and the differences that remain.

use overlay_routes::kubernetes::ingress::{ClassSettings, IngressFidelity};
use serde::Deserialize as _;
use serde_json::{Value, json};

use crate::command::kubernetes::check::api::Ingress;
use crate::command::kubernetes::check::model::{ClusterObjects, known};
use crate::command::kubernetes::objects::text;

pub(super) const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";
/// The key and the annotation with the status for a client over its rate limit.
pub(super) const LIMIT_STATUS: &str = "limit-req-status-code";

pub(super) struct CounterpartClass {
    /// One entry of the chart's `gateway.classes`.
    pub(super) values: Value,
    pub(super) differences: Vec<BehaviourDifference>,
    /// Steps of the move that no value can take.
    pub(super) advice: Vec<MigrationAdvice>,
    /// The cause, if something that the values depend on could not be read.
    pub(super) incomplete: Option<String>,
}

pub(super) struct BehaviourDifference {
    pub(super) scope: IngressScope,
    pub(super) why: String,
    /// `Different`, or `NotCompared` if there may be none.
    pub(super) verdict: IngressFidelity,
}

pub(super) struct MigrationAdvice {
    pub(super) why: String,
    pub(super) next: &'static str,
}

/// The Ingresses that a difference concerns.
#[derive(PartialEq)]
pub(super) enum IngressScope {
    All,
    /// None: it concerns other traffic, such as a TCP port.
    OtherTraffic,
    /// Those with an annotation whose name begins like this, and which is not `false`.
    Annotated(String),
    /// Those with CORS for the origin `null`.
    NullOrigin,
    /// Those that serve any host.
    CatchAll,
}

impl IngressScope {
    pub(super) fn annotated(name: &str) -> Self {
        Self::Annotated(format!("{NGINX_PREFIX}{name}"))
    }

    /// The Ingresses with `limit-rps` or `limit-rpm`.
    pub(super) fn rate_limited() -> Self {
        Self::annotated("limit-rp")
    }

    pub(super) fn covers(&self, ingress: &Ingress) -> bool {
        match self {
            Self::All => true,
            Self::OtherTraffic => false,
            Self::Annotated(start) => {
                ingress.metadata.annotations.iter().any(|(name, value)| name.starts_with(start) && value != "false")
            }
            Self::NullOrigin => {
                let origins = ingress.annotation(&format!("{NGINX_PREFIX}cors-allow-origin")).unwrap_or_default();
                Self::annotated("enable-cors").covers(ingress)
                    && origins.split(',').any(|origin| origin.trim() == "null")
            }
            Self::CatchAll => {
                ingress.spec.default_backend.is_some() || ingress.spec.rules.iter().any(|rule| rule.host.is_empty())
            }
        }
    }
}

impl CounterpartClass {
    pub(super) fn new() -> Self {
        Self { values: json!({}), differences: Vec::new(), advice: Vec::new(), incomplete: None }
    }

    /// The defaults of ingress-nginx that are not ours.
    pub(super) fn of_nginx(cluster: &ClusterObjects) -> Self {
        let mut values = json!({ "annotations": { "hsts": "true" }, "proxy": { "access_log": true } });
        if known(&cluster.ingresses).iter().any(|ingress| IngressScope::rate_limited().covers(ingress)) {
            values["annotations"][LIMIT_STATUS] = json!("503");
        }
        let mut counterpart = Self { values, ..Self::new() };

        if known(&cluster.ingresses).iter().any(has_https_login_elsewhere) {
            counterpart.leave_logins_unverified();
        }
        counterpart
    }

    pub(super) fn leave_logins_unverified(&mut self) {
        if self.values["annotations"].get("auth-url-verify").is_some() {
            return;
        }

        self.values["annotations"]["auth-url-verify"] = json!("false");
        self.advise(
            "ingress-nginx does not verify the certificate of an auth-url, and these values keep it so",
            "set auth-url-verify to \"true\" if your login service has a certificate from a public authority",
        );
    }

    pub(super) fn add_difference(&mut self, scope: IngressScope, why: impl Into<String>) {
        self.differences.push(BehaviourDifference { scope, why: why.into(), verdict: IngressFidelity::Different });
    }

    pub(super) fn add_possible_difference(&mut self, scope: IngressScope, why: impl Into<String>) {
        self.differences.push(BehaviourDifference { scope, why: why.into(), verdict: IngressFidelity::NotCompared });
    }

    pub(super) fn advise(&mut self, why: impl Into<String>, next: &'static str) {
        self.advice.push(MigrationAdvice { why: why.into(), next });
    }

    pub(super) fn note_unreadable(&mut self, what: &str, why: &str) {
        self.incomplete = Some(format!("{what} could not be read: {why}"));
        self.add_difference(
            IngressScope::All,
            format!("{what} could not be read, so settings and protections may be missing: {why}"),
        );
    }

    /// Sets a default annotation, or returns the reason why the controller would not start with it.
    pub(super) fn annotate(&mut self, name: &str, value: &str) -> Result<(), String> {
        let mut values = self.values.clone();
        values["annotations"][name] = json!(value);

        let settings = ClassSettings::deserialize(&values).map_err(|error| error.to_string())?;
        settings.validate().map_err(|error| error.to_string())?;
        self.values = values;
        Ok(())
    }
}

/// Whether an Ingress asks an authentication service on another host than its own, over TLS.
fn has_https_login_elsewhere(ingress: &Ingress) -> bool {
    let url = ingress.annotation(&format!("{NGINX_PREFIX}auth-url")).unwrap_or_default();
    let host = url.trim().strip_prefix("https://").and_then(|rest| rest.split(['/', ':', '?']).next());
    host.is_some_and(|host| !host.starts_with('$') && ingress.spec.rules.iter().any(|rule| rule.host != host))
}

/// The entries of a map of texts, such as annotations.
pub(super) fn entries(map: &Value) -> impl Iterator<Item = (&str, &str)> {
    map.as_object().into_iter().flatten().map(|(key, value)| (key.as_str(), text(value)))
}
