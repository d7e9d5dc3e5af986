//! The content of network lists. Only one entry of ours belongs to the overlay: meshes and operators chain further plugins to it.

use std::fs;
use std::io;
use std::path::Path;
use std::time::Duration;

use overlay_plugins::cni_install::PLUGIN;
use serde_json::{Value, json};

use super::{NETWORK_LIST, put};

/// The name of the network in our list.
const NETWORK: &str = "overlay";
/// How long a list that does not parse is left alone. Another installer may be writing it in place.
const BEING_WRITTEN: Duration = Duration::from_secs(5);

/// Makes a list have our entry as it should be, and keeps everything else. Returns whether it had to be written.
pub(crate) fn update(path: &Path) -> io::Result<bool> {
    let text = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => None,
        read => Some(read?),
    };
    let found = text.as_deref().and_then(parse).filter(|list| list["plugins"].is_array());
    if let (Some(text), None) = (&text, &found) {
        if path.metadata()?.modified()?.elapsed().is_ok_and(|age| age < BEING_WRITTEN) {
            return Ok(false);
        }
        let kept = path.with_extension("damaged");
        put(&kept, text, 0o644)?;
        tracing::warn!(copy = %kept.display(), "the network list was damaged, and is rewritten without other plugins");
    }
    let desired = with_own_entry(found.clone().unwrap_or_else(|| json!({})));
    // Other installers format it their own way, and would answer every change.
    if found.as_ref() == Some(&desired) && !text.is_some_and(|text| text.starts_with(BOM)) {
        return Ok(false);
    }
    put(path, format!("{desired:#}\n").as_bytes(), 0o644)
}

/// Some editors put this first, and the container engine cannot read the file then.
const BOM: &[u8] = "\u{feff}".as_bytes();

fn parse(text: &[u8]) -> Option<Value> {
    serde_json::from_slice(text.strip_prefix(BOM).unwrap_or(text)).ok()
}

fn read(path: &Path) -> Value {
    fs::read(path).ok().as_deref().and_then(parse).unwrap_or_default()
}

fn with_own_entry(mut list: Value) -> Value {
    let own = json!({
        "type": PLUGIN,
        "kubernetes": true,
        "capabilities": { "portMappings": true, "bandwidth": true, "io.kubernetes.cri.pod-annotations": true },
    });
    let mut plugins = list["plugins"].as_array().cloned().unwrap_or_default();
    let place = plugins.iter().position(|plugin| plugin["type"] == PLUGIN).unwrap_or(0);
    plugins.retain(|plugin| plugin["type"] != PLUGIN);
    plugins.insert(place, own);
    // containerd 1.6 reads nothing newer. With 1.1.0 newer engines would ask for STATUS, and every restart of overlayd
    // would make the node NotReady and take its pods out of their Services.
    (list["cniVersion"], list["name"], list["plugins"]) = (json!("1.0.0"), json!(NETWORK), json!(plugins));
    list
}

/// Whether a list runs our plugin, but not for Kubernetes.
pub(super) fn is_native(path: &Path) -> bool {
    let list = read(path);
    list["plugins"][0]["type"] == PLUGIN && list["plugins"][0]["kubernetes"] != true
}

/// Whether another program's network gives pods the overlay too: it has a copy of our entry, or names our list as Multus does.
pub(super) fn delegates_to_ours(path: &Path) -> bool {
    fn names_ours(value: &Value) -> bool {
        let is_ours = |network: &str| network == NETWORK || network.ends_with(NETWORK_LIST);
        match value {
            Value::Object(fields) => {
                value["type"] == PLUGIN && value["kubernetes"] == true
                    || value["clusterNetwork"].as_str().is_some_and(is_ours)
                    || fields.values().any(names_ours)
            }
            Value::Array(items) => items.iter().any(names_ours),
            _ => false,
        }
    }
    names_ours(&read(path))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_entries_stay_in_their_order_and_only_ours_is_repaired() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(NETWORK_LIST);
        assert_eq!([update(&path).unwrap(), update(&path).unwrap()], [true, false]);
        let mut list = read(&path);
        list["plugins"] = json!([list["plugins"][0], { "type": "tuning", "mtu": 1300 }, { "type": "mesh" }]);
        list["disableCheck"] = json!(true);
        fs::write(&path, list.to_string()).unwrap();
        assert!(!update(&path).unwrap(), "another layout is not a change");
        for damaged in [list.to_string().replace("1.0.0", "0.4.0").replace("bandwidth", "x"), format!("\u{feff}{list}")]
        {
            fs::write(&path, damaged).unwrap();
            assert!(update(&path).unwrap());
            assert_eq!(serde_json::from_slice::<Value>(&fs::read(&path).unwrap()).unwrap(), list);
        }
    }

    #[test]
    fn half_written_list_is_given_time_and_then_kept_aside() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join(NETWORK_LIST);
        let aged = |by| {
            fs::write(&path, "{ \"plugins\": [").unwrap();
            fs::File::open(&path).unwrap().set_modified(std::time::SystemTime::now() - by).unwrap();
            update(&path).unwrap()
        };
        assert_eq!([aged(Duration::ZERO), aged(BEING_WRITTEN)], [false, true]);
        assert_eq!(fs::read_to_string(path.with_extension("damaged")).unwrap(), "{ \"plugins\": [");
        assert!(delegates_to_ours(&path));
    }

    #[test]
    fn multus_counts_as_ours_only_if_it_leads_to_our_list() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let delegates = |list: Value| fs::write(&file, list.to_string()).is_ok() && delegates_to_ours(file.path());
        assert!(delegates(json!({ "type": "multus", "delegates": [with_own_entry(json!({}))] })));
        assert!(delegates(
            json!({ "type": "multus-shim", "clusterNetwork": "/host/etc/cni/net.d/10-overlay.conflist" })
        ));
        assert!(!delegates(json!({ "type": "multus", "delegates": [{ "name": "overlay", "type": "flannel" }] })));
    }
}
