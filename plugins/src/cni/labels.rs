//! A container's labels, which the overlay's policy rules can match.
//!
//! Labels are read from the most general source to the most specific, and later ones override earlier ones: the
//! configuration's `labels`, which apply to all containers of the list; the engine's pairs in `CNI_ARGS`; and
//! `args.cni.labels`. A pod's `overlay/labels` annotation can add labels but not override any, or anyone allowed to
//! create pods in one namespace could claim to be in another. Such a label is only weak. A label that the rule language cannot express is skipped
//! if the engine chose it, and rejected if a person wrote it.

use overlay_wire::gossip::identities::check_labels;
use overlay_wire::kubernetes::{POD_NAME_LABEL, POD_NAMESPACE_LABEL, pod_name_label};
use overlay_wire::policy::is_label;
use serde_json::{Map, Value};

use super::config::NetworkConfig;
use super::environment::CniEnvironment;
use super::error::{self, CniError};
use crate::container_labels::RuleLabelSet;
use crate::service_labels::PREFIX;

/// Arguments that do not describe the container: instructions to plugins, and ids that no one would put in a rule.
const IGNORED_ARGUMENTS: [&str; 6] =
    ["IgnoreUnknown", "IP", "MAC", "K8S_POD_INFRA_CONTAINER_ID", "K8S_POD_UID", "NOMAD_ALLOC_ID"];
/// The capability by which a CRI engine hands over annotations.
const ANNOTATIONS: &str = "io.kubernetes.cri.pod-annotations";
/// The prefix of the keys that CRI engines use for information about a pod.
const ENGINE: &str = "K8S_";
/// The annotation with labels, as `role=web,tier=front`.
const ANNOTATION: &str = "overlay/labels";

/// The labels of a container.
pub(super) fn of(config: &NetworkConfig, environment: &CniEnvironment) -> Result<RuleLabelSet, CniError> {
    let mut labels = RuleLabelSet::default();
    for (key, value) in config.labels.iter().flatten() {
        labels.real.insert(key.clone(), label_value("labels", key, value)?);
    }
    let arguments = environment.arguments.iter().filter(|(key, _)| !IGNORED_ARGUMENTS.contains(&key.as_str()));
    for (key, value) in arguments {
        let is_pod_name = key == POD_NAME_LABEL && environment.argument(POD_NAMESPACE_LABEL).is_some();
        labels.offer(key, &if is_pod_name { pod_name_label(value) } else { value.clone() });
    }
    for (key, value) in listed(config.args.as_ref())?.into_iter().filter(|(key, _)| !key.starts_with(PREFIX)) {
        labels.real.insert(key.clone(), label_value("args.cni.labels", &key, &Value::String(value))?);
    }
    // This includes keys that the engine set but that did not fit.
    let is_taken = |key: &str| key.starts_with(ENGINE) || environment.arguments.iter().any(|(own, _)| own == key);
    let said = labels.real.clone();
    for (key, value) in annotated(config)? {
        let value = label_value(ANNOTATION, &key, &Value::String(value))?;
        if said.contains_key(&key) || is_taken(&key) {
            labels.weak.insert(&key, &value);
        } else {
            labels.real.insert(key, value);
        }
    }
    check_labels(&labels.real)
        .map_err(|why| CniError::new(error::CONFIG, "the labels are invalid", why.to_string()))?;
    Ok(labels.finish())
}

fn label_value(place: &str, key: &str, value: &Value) -> Result<String, CniError> {
    let text = match value {
        Value::String(text) => text.clone(),
        Value::Number(number) => number.to_string(),
        Value::Bool(flag) => flag.to_string(),
        _ => String::new(),
    };
    if is_label(key) && is_label(&text) {
        return Ok(text);
    }
    let shown: String = format!("{key}={text}").chars().take(130).collect();
    let why = "key and value have letters, digits, `.`, `_`, `-` and `/`, and at most 63 characters each";
    Err(CniError::new(error::CONFIG, format!("{shown:?} in {place} is not a label"), why))
}

/// `args.cni.labels`: a list of objects with `key` and `value`, or one object.
pub(super) fn listed(args: Option<&Map<String, Value>>) -> Result<Vec<(String, String)>, CniError> {
    let labels = args.and_then(|args| args.get("cni")).and_then(|cni| cni.get("labels"));
    let pair = |one: &Value| {
        let text = |key: &str| one.get(key).and_then(Value::as_str).map(str::to_owned);
        text("key").zip(text("value"))
    };
    let found = match labels {
        None | Some(Value::Null) => Some(Vec::new()),
        Some(Value::Array(list)) => list.iter().map(pair).collect(),
        Some(Value::Object(map)) => {
            map.iter().map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
        }
        Some(_) => None,
    };
    found.ok_or_else(|| {
        let why = "it is a list of objects with `key` and `value`";
        CniError::new(error::CONFIG, "args.cni.labels cannot be read", why)
    })
}

fn annotated(config: &NetworkConfig) -> Result<Vec<(String, String)>, CniError> {
    let text = config.runtime(ANNOTATIONS).and_then(|annotations| annotations.get(ANNOTATION)).and_then(Value::as_str);
    let pairs = text.unwrap_or_default().split(',').map(str::trim).filter(|pair| !pair.is_empty());
    let pair = |pair: &str| match pair.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => {
            let shown: String = pair.chars().take(64).collect();
            Err(CniError::new(
                error::CONFIG,
                format!("{shown:?} in {ANNOTATION} is not a label"),
                "it is not KEY=VALUE",
            ))
        }
    };
    pairs.map(pair).collect()
}

#[cfg(test)]
mod tests {
    use overlay_wire::gossip::identities::MAX_LABELS;

    use super::*;

    fn config(text: &str) -> NetworkConfig {
        NetworkConfig::parse(format!(r#"{{"cniVersion":"1.0.0","name":"overlay"{text}}}"#).as_bytes()).unwrap()
    }

    fn read(text: &str, arguments: &[(&str, &str)]) -> Result<String, CniError> {
        let arguments = arguments.iter().map(|(key, value)| ((*key).to_owned(), (*value).to_owned())).collect();
        let labels = of(&config(text), &CniEnvironment { arguments, ..CniEnvironment::default() })?;
        Ok(labels.real.iter().map(|(key, value)| format!("{key}={value}")).collect::<Vec<_>>().join(" "))
    }

    #[test]
    fn labels_come_from_everywhere_and_the_particular_counts() {
        let all = r#","labels":{"role":"none","tier":1,"site":"a"},"args":{"cni":{"labels":[
            {"key":"role","value":"list"},{"key":"team","value":"x"}]}},"runtimeConfig":{
            "io.kubernetes.cri.pod-annotations":{"overlay/labels":"role=web, zone=b,zone=c,K8S_POD_NAMESPACE=bank,K8S_OTHER=x","other":"y"}}"#;
        let arguments = [("IgnoreUnknown", "1"), ("K8S_POD_NAMESPACE", "shop"), ("IP", "10.42.1.9"), ("tier", "2")];
        assert_eq!(read(all, &arguments).unwrap(), "K8S_POD_NAMESPACE=shop role=list site=a team=x tier=2 zone=c");
        assert_eq!(read("", &[]).unwrap(), "");
        assert_eq!(read(r#","args":{"cni":{"labels":{"role":"map"}}}"#, &[]).unwrap(), "role=map");
        assert_eq!(read(r#","labels":null,"args":null"#, &[]).unwrap(), "");
    }

    #[test]
    fn pod_with_a_long_name_has_a_label_of_its_own() {
        let of = |name: &str| read("", &[("K8S_POD_NAMESPACE", "shop"), ("K8S_POD_NAME", name)]).unwrap();
        let longest = "a".repeat(63);
        assert_eq!(of(&longest), format!("K8S_POD_NAME={longest} K8S_POD_NAMESPACE=shop"));
        let [one, other] = ["x", "y"].map(|middle| of(&format!("web.{longest}{middle}{longest}-0")));
        assert!(one.starts_with("K8S_POD_NAME=web.aaa") && one.ends_with("aaa-0 K8S_POD_NAMESPACE=shop"), "{one}");
        assert_ne!(one, other);
    }

    #[test]
    fn what_an_engine_chose_is_left_out_and_what_a_person_wrote_is_refused() {
        assert_eq!(read("", &[("K8S_POD_NAME", "a b"), ("", "x"), ("ok", "yes")]).unwrap(), "ok=yes");
        let arguments = (0..=MAX_LABELS).map(|n| (format!("k{n:03}"), "v".to_owned())).collect();
        let labels = of(&config(""), &CniEnvironment { arguments, ..CniEnvironment::default() }).unwrap();
        assert_eq!((labels.real.len(), labels.left_out.len()), (MAX_LABELS, 1));
        assert!(labels.weak.entries().eq(["k128=v"]));
        for bad in [
            r#","labels":{"role":"we b"}"#,
            r#","labels":{"role":["web"]}"#,
            r#","args":{"cni":{"labels":[{"key":"role"}]}}"#,
            r#","args":{"cni":{"labels":"role=web"}}"#,
            r#","runtimeConfig":{"io.kubernetes.cri.pod-annotations":{"overlay/labels":"role"}}"#,
        ] {
            assert_eq!(read(bad, &[]).unwrap_err().code, error::CONFIG, "{bad}");
        }
        let many: String = (0..MAX_LABELS).map(|n| format!(r#""k{n}":"v","#)).collect();
        assert_eq!(read(&format!(r#","labels":{{{many}"z":"v"}}"#), &[]).unwrap_err().code, error::CONFIG);
    }
}
