//! Finds the API server's real address in a node's kubeconfig files. Nothing else is taken from them.

use std::fs::{self, File};
use std::io::Read as _;
use std::path::{Path, PathBuf};

use kube::config::Kubeconfig;

use crate::settings::parse_server;

/// The names of the kubelet's own file: kubeadm's, that of k3s and RKE2, and two that other installers use.
const KUBELET_FILES: [&str; 4] = ["kubelet.conf", "kubelet.kubeconfig", "kubeconfig-kubelet", "kubeconfig"];
/// A kubeconfig with its certificates has a few kilobytes.
const MAX_FILE_BYTES: u64 = 256 * 1024;

/// The server that the kubelet's file names, or else the first that any other file directly in the directory names.
pub(super) fn find_server(directory: &Path) -> Option<String> {
    let mut others: Vec<PathBuf> = fs::read_dir(directory).ok()?.flatten().map(|entry| entry.path()).collect();
    others.sort();
    let files = KUBELET_FILES.iter().map(|name| directory.join(name)).chain(others);
    files.filter(|path| path.is_file()).find_map(|path| {
        let mut text = String::new();
        File::open(path).ok()?.take(MAX_FILE_BYTES).read_to_string(&mut text).ok()?;
        server_of(&text)
    })
}

/// The server of the current context, or of the first cluster if there is no such context.
fn server_of(text: &str) -> Option<String> {
    // The parser's message is not logged, because it may quote a key.
    let config = Kubeconfig::from_yaml(text).ok()?;
    let context = config.contexts.iter().find(|context| Some(&context.name) == config.current_context.as_ref());
    let cluster_name = context.and_then(|context| context.context.as_ref()).map(|context| &context.cluster);
    let cluster = config.clusters.iter().find(|cluster| cluster_name.is_none_or(|name| *name == cluster.name))?;
    parse_server(cluster.cluster.as_ref()?.server.as_deref()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kubeconfig(server: &str) -> String {
        format!(
            "apiVersion: v1\nkind: Config\nclusters:\n- name: other\n  cluster: {{ server: 'https://other.example' }}\n\
             - name: own\n  cluster:\n    server: {server}\ncontexts:\n- name: node\n  context: {{ cluster: own, user: n }}\n\
             current-context: node\n"
        )
    }

    #[test]
    fn kubelets_file_comes_first_and_any_other_will_do() {
        let directory = tempfile::tempdir().unwrap();
        let add = |name: &str, text: &str| {
            fs::write(directory.path().join(name), text).unwrap();
            find_server(directory.path())
        };
        assert_eq!(find_server(&directory.path().join("missing")), None);
        assert_eq!(add("a-cloud.json", "{\"secret\": ["), None);
        assert_eq!(add("a-plain.conf", &kubeconfig("http://192.0.2.9:8080")), None);
        assert_eq!(add("admin.conf", &kubeconfig("https://192.0.2.1:6443")).unwrap(), "https://192.0.2.1:6443");
        assert_eq!(add("kubelet.kubeconfig", &kubeconfig("https://127.0.0.1:6444")).unwrap(), "https://127.0.0.1:6444");
        assert_eq!(add("kubelet.conf", &kubeconfig("https://[fd00::1]:6443/")).unwrap(), "https://[fd00::1]:6443");
    }
}
