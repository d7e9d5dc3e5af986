//! Pods as a test needs them: their addresses, their namespaces, and the ERROR lines in the logs of ours.

use anyhow::{Context as _, Result};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{BufRead as _, BufReader};
use std::net::IpAddr;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use super::host::Host;
use super::spec::NAMESPACE;
use crate::errors::is_error;

/// A running pod.
#[derive(Debug, Clone)]
pub struct Pod {
    /// Its name.
    pub name: String,
    /// The name of its node.
    pub node: String,
    /// Its addresses, IPv4 first.
    pub addresses: Vec<IpAddr>,
    /// The directory in `/proc` of the first process of each container, by the container's name.
    pub processes: BTreeMap<String, PathBuf>,
    /// Its network namespace, for [`crate::netns::within`].
    pub network: String,
}

impl Pod {
    /// Finds the processes of a Pod object on its node.
    pub(super) fn find(object: &Value, node: &Host<'_>) -> Result<Pod> {
        let name = object["metadata"]["name"].as_str().context("a pod has no name")?;
        let addresses = object["status"]["podIPs"].as_array().into_iter().flatten();
        let addresses = addresses.filter_map(|address| address["ip"].as_str()?.parse().ok()).collect();
        let mut processes = BTreeMap::new();
        for container in object["status"]["containerStatuses"].as_array().into_iter().flatten() {
            let id = container["containerID"].as_str().unwrap_or_default().trim_start_matches("containerd://");
            let file = node.path(&format!("/run/containerd/io.containerd.runtime.v2.task/k8s.io/{id}/init.pid"))?;
            let pid = fs::read_to_string(file).with_context(|| format!("a container of {name} is not running"))?;
            let container = container["name"].as_str().unwrap_or_default();
            processes.insert(container.to_owned(), node.path(&format!("/proc/{}", pid.trim()))?);
        }
        let process = processes.values().next().with_context(|| format!("{name} has no container"))?;
        let network = format!("{}/ns/net", process.display());
        Ok(Pod { name: name.to_owned(), node: node.name().to_owned(), addresses, processes, network })
    }

    /// Where this process finds a file of the pod's first container.
    pub fn file(&self, path: &str) -> PathBuf {
        PathBuf::from(self.network.replace("/ns/net", &format!("/root{path}")))
    }
}

/// The logs of our containers. A log is kept open once it has been seen, so it can be read after the kubelet has removed it.
#[derive(Debug, Default)]
pub(super) struct PodLogs {
    /// By inode, since a name may be used again.
    open: BTreeMap<u64, (String, BufReader<File>)>,
}

impl PodLogs {
    /// Opens the new logs of a node.
    pub(super) fn watch(&mut self, node: &Host<'_>) {
        for path in log_files(node) {
            let Ok(file) = File::open(&path) else { continue };
            let Ok(metadata) = file.metadata() else { continue };
            self.open.entry(metadata.ino()).or_insert_with(|| (source(node, &path), BufReader::new(file)));
        }
    }

    /// The ERROR lines written since the last call, each with its node and container.
    pub(super) fn new_errors(&mut self) -> Vec<(String, String)> {
        let mut errors = Vec::new();
        for (source, reader) in self.open.values_mut() {
            let mut line = Vec::new();
            while reader.read_until(b'\n', &mut line).is_ok() && line.ends_with(b"\n") {
                let text = String::from_utf8_lossy(&line);
                if is_error(message(&text)) || text.contains("panicked at") {
                    errors.push((source.clone(), message(&text).to_owned()));
                }
                line.clear();
            }
            // Half a line is read again next time.
            let _ = reader.seek_relative(-i64::try_from(line.len()).unwrap_or(0));
        }
        errors
    }
}

/// The last lines of the logs of our containers on a node.
pub(super) fn log_tails(node: &Host<'_>) -> String {
    let tail = |path: &PathBuf| {
        let lines: String = crate::lab::tail(path, 12).lines().map(|line| format!("{}\n", message(line))).collect();
        format!("--- {}\n{lines}", source(node, path))
    };
    log_files(node).iter().map(tail).collect()
}

/// The kubelet keeps logs as `/var/log/pods/NAMESPACE_POD_UID/CONTAINER/RESTART.log`.
fn log_files(node: &Host<'_>) -> Vec<PathBuf> {
    let entries =
        |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path());
    let is_ours = |pod: &PathBuf| pod.file_name().is_some_and(|name| name.to_string_lossy().starts_with(NAMESPACE));
    let mut files: Vec<_> =
        entries(node.on_disk("/var/log/pods")).filter(is_ours).flat_map(entries).flat_map(entries).collect();
    files.sort();
    files
}

fn source(node: &Host<'_>, log: &Path) -> String {
    let container = log.parent().and_then(Path::file_name).unwrap_or_default();
    format!("{} on {}", container.to_string_lossy(), node.name())
}

/// A line without the time, the stream and the flag that the runtime puts before it.
fn message(line: &str) -> &str {
    line.splitn(4, ' ').nth(3).unwrap_or_default().trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Write as _;

    #[test]
    fn error_in_a_log_that_was_removed_is_reported_once() {
        let mut file = tempfile::NamedTempFile::new().unwrap();
        let mut logs = PodLogs::default();
        logs.open.insert(1, ("agent on n1".to_owned(), BufReader::new(file.reopen().unwrap())));
        write!(file, "T stderr F 12:00Z  WARN no ERROR\nT stderr F 12:01Z ERROR half a").unwrap();
        assert_eq!(logs.new_errors(), []);
        writeln!(file, " line").unwrap();
        drop(file);
        assert_eq!(logs.new_errors(), [("agent on n1".to_owned(), "12:01Z ERROR half a line".to_owned())]);
        assert_eq!(logs.new_errors(), []);
    }
}
