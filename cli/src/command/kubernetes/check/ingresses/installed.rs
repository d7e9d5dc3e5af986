//! The gateway as it is installed now.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use super::counterpart::{NGINX_PREFIX, entries};
use super::exposure::parse_range;
use crate::command::kubernetes::check::api::IngressClass;
use crate::command::kubernetes::check::model::{ClusterObjects, known};
use crate::command::kubernetes::objects::{list, text};

/// The class that always exists.
pub(super) const MAIN_CLASS: &str = "overlay";
/// Its value that names the old class whose Ingresses move to it.
pub(super) const REPLACES: &str = "replaces";
const MAIN_SERVICE: &str = "overlay-system/overlay-ingress";
/// The controller of the IngressClasses that share its proxies.
const SHARED_CONTROLLER: &str = "overlay.internal/ingress";
/// The controller of the chart's other IngressClasses.
const SEPARATE_CONTROLLER: &str = "overlay.internal/separate-ingress";
/// The variable in which the chart passes the controller its settings.
const SETTINGS_VARIABLE: &str = "OVERLAY_GATEWAY";

pub(super) struct InstalledGateway<'a> {
    /// The chart's value `gateway` as the controller gets it; `null` if no gateway is installed.
    pub(super) settings: Value,
    /// The classes that the proxies of [`MAIN_CLASS`] serve, including that one.
    pub(super) shared_classes: BTreeSet<&'a str>,
    /// The chart's IngressClasses that have left its values, and so have no proxies.
    pub(super) removed_classes: BTreeSet<&'a str>,
    /// Whether [`MAIN_CLASS`] has values, a Service or served Ingresses.
    pub(super) is_main_in_use: bool,
    default_class: Option<&'a str>,
}

impl<'a> InstalledGateway<'a> {
    pub(super) fn read(cluster: &'a ClusterObjects) -> Self {
        let settings = settings(cluster).unwrap_or_default();
        let classes = || known(&cluster.ingress_classes).iter();

        let without_values = |controller: &str| -> BTreeSet<&'a str> {
            let names = classes().filter(|class| class.spec.controller == controller).map(IngressClass::name);
            names.filter(|name| settings["classes"][name].is_null()).collect()
        };
        let removed_classes = without_values(SEPARATE_CONTROLLER);
        let mut shared_classes = without_values(SHARED_CONTROLLER);
        shared_classes.insert(MAIN_CLASS);

        // Of several defaults, one with an address of its own wins.
        let is_our_default = |class: &&IngressClass| {
            let is_ours = [SHARED_CONTROLLER, SEPARATE_CONTROLLER].contains(&class.spec.controller.as_str());
            is_ours && class.is_default() || settings["classes"][class.name()]["default"] == true
        };
        let default_class =
            classes().filter(is_our_default).map(IngressClass::name).min_by_key(|name| shared_classes.contains(name));

        let mut used = known(&cluster.ingresses).iter().filter_map(|ingress| ingress.class().or(default_class));
        let is_main_in_use = settings["classes"][MAIN_CLASS].is_object()
            || known(&cluster.services).iter().any(|service| service.full_name() == MAIN_SERVICE)
            || !settings.is_null() && used.any(|class| shared_classes.contains(class));
        Self { settings, shared_classes, removed_classes, is_main_in_use, default_class }
    }

    /// The old class that [`MAIN_CLASS`] was installed for.
    pub(super) fn replaced_class(&self) -> Option<&str> {
        self.settings["classes"][MAIN_CLASS][REPLACES].as_str()
    }

    pub(super) fn exists(&self) -> bool {
        !self.settings.is_null()
    }

    pub(super) fn defines(&self, class: &str) -> bool {
        self.settings["classes"][class].is_object()
    }

    /// The entry of `gateway.classes` that serves the Ingresses of a class, if that is ours.
    pub(super) fn serving(&self, class: Option<&'a str>) -> Option<&'a str> {
        let class = class.or(self.default_class)?;
        if self.defines(class) || self.removed_classes.contains(class) {
            Some(class)
        } else {
            self.shared_classes.contains(class).then_some(MAIN_CLASS)
        }
    }

    /// The printed values of a class that bear on requests, and that are not active.
    pub(super) fn gaps(&self, class: &str, printed: &Value) -> Vec<String> {
        let mut actual = json!({ "proxy": self.settings["proxy"], "service": self.settings["service"] });
        if class == MAIN_CLASS {
            merge(&mut actual, &json!({ "service": { "annotations": self.settings["ingressServiceAnnotations"] } }));
        }
        merge(&mut actual, &self.settings["classes"][class]);

        let mut gaps = Vec::new();
        for (name, desired) in printed["annotations"].as_object().into_iter().flatten() {
            let given =
                actual["annotations"].get(name).unwrap_or(&actual["annotations"][format!("{NGINX_PREFIX}{name}")]);
            let given = given.as_str().map_or_else(|| given.to_string(), str::to_owned);
            if *desired != given {
                gaps.push(format!("annotations.{name}"));
            }
        }

        // People adapt these, so any value counts.
        for pointer in ["/defaultCertificate", "/proxy/trusted", "/proxy/keep_forwarded", "/proxy/proxy_protocol"] {
            if printed.pointer(pointer).is_some_and(is_set) && !actual.pointer(pointer).is_some_and(is_set) {
                gaps.push(pointer.trim_start_matches('/').replace('/', "."));
            }
        }

        gaps.extend(service_gaps(&printed["service"], &actual["service"]));
        gaps
    }
}

/// Any single one of a Service's values may be what keeps its address private.
fn service_gaps(printed: &Value, actual: &Value) -> Vec<String> {
    let mut gaps = Vec::new();
    for (field, default) in [("type", "LoadBalancer"), ("loadBalancerClass", "")] {
        if printed[field].is_string() && printed[field] != actual[field].as_str().unwrap_or(default) {
            gaps.push(format!("service.{field}"));
        }
    }
    // With `Cluster`, clients have the address of a node, which a list of private ranges admits.
    if printed["externalTrafficPolicy"] == "Local" && actual["externalTrafficPolicy"] == "Cluster" {
        gaps.push("service.externalTrafficPolicy".to_owned());
    }

    for field in ["annotations", "labels"] {
        let lacking = entries(&printed[field]).filter(|(name, _)| actual[field][name] != printed[field][name]);
        gaps.extend(lacking.map(|(name, _)| format!("service.{field}.{name}")));
    }

    let ranges = |service: &Value| -> Vec<_> {
        list(&service["loadBalancerSourceRanges"]).iter().map(text).filter_map(parse_range).collect()
    };
    let desired = ranges(printed);
    let given = ranges(actual);
    let is_wider = given.is_empty() || given.iter().any(|range| !desired.iter().any(|outer| outer.covers(range)));
    if !desired.is_empty() && is_wider {
        gaps.push("service.loadBalancerSourceRanges".to_owned());
    }
    gaps
}

/// Lays values over others as helm does: mappings are merged, and all else is replaced.
pub(super) fn merge(base: &mut Value, added: &Value) {
    match added {
        Value::Null => {}
        Value::Object(fields) if base.is_object() => {
            for (key, value) in fields {
                merge(&mut base[key], value);
            }
        }
        _ => *base = added.clone(),
    }
}

fn is_set(value: &Value) -> bool {
    ![Value::Null, json!(false), json!(""), json!([]), json!({})].contains(value)
}

fn settings(cluster: &ClusterObjects) -> Option<Value> {
    let pod = &known(&cluster.gateway_controller).first()?.spec.template.spec;
    let settings: Value = serde_json::from_str(pod.variable(SETTINGS_VARIABLE)?).ok()?;
    (settings.is_object() && settings["isMeshOnly"] != true).then_some(settings)
}
