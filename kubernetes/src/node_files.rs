//! The files that the overlay puts on a node for its container engine: the CNI plugin and the network list.
//!
//! Every file is replaced by a rename, so the engine never runs half a plugin or reads half a list. A file that is already
//! right is not touched, because the engine reloads its networks at every change.
//!
//! `overlayctl plugin cni install` uses the same names on a machine with its own overlayd. Its files are never changed.

mod kubeconfig;
pub(crate) mod network_list;

use std::fs;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use overlay_config::durable;
use overlay_plugins::cni_install::{self, BIN_DIR, CONF_DIR, CONTAINERD_CONFIG, PLUGIN};

use crate::api::SERVER_FILE;

/// Where the pods see the node's directories.
const HOST: &str = "/host";
/// Where Debian's containerd looks for plugins. The pods mount its parent, because it cannot be created where /usr is read-only.
const DEBIAN_BIN_DIR: &str = "/usr/lib/cni";
/// The name of the network list.
pub(crate) const NETWORK_LIST: &str = "10-overlay.conflist";
/// The reference plugin that containerd runs for every pod besides the network's own. Ours can replace it.
const LOOPBACK: &str = "loopback";
/// The directory with the kubelet's kubeconfig.
const KUBELET_DIR: &str = "/etc/kubernetes";
/// The message for a file that `overlayctl plugin cni install` made.
const NATIVE: &str = "belongs to an overlayd installed on the machine itself, and is left alone";
/// The advice for such a file.
const UNINSTALL: &str =
    "a node runs only one overlayd, so run `overlayctl plugin cni remove` there and stop the other one";

/// Copies the plugin to the node, then does [`find_api_server`].
///
/// # Errors
/// When the node's plugin directory cannot be written, or has the plugin of a native installation.
pub(crate) fn install() -> Result<()> {
    let source = std::env::current_exe().context("cannot find this program's directory")?.with_file_name(PLUGIN);
    let program = fs::read(&source).with_context(|| format!("cannot read {}", source.display()))?;
    ensure!(!has_native_plugin(&on_node(BIN_DIR)), "the link {BIN_DIR}/{PLUGIN} {NATIVE}; {UNINSTALL}");
    install_plugins(&on_node(BIN_DIR), &program).context(
        "cannot copy the CNI plugin to the node; the volume `cni-plugins` of the DaemonSet must name the directory in \
         which the container engine looks for plugins, and that directory must be writable",
    )?;
    let (debian, others) = named_by_containerd(&on_node(CONTAINERD_CONFIG));
    if let Some(directory) = debian {
        ensure!(!has_native_plugin(&directory), "the link {DEBIAN_BIN_DIR}/{PLUGIN} {NATIVE}; {UNINSTALL}");
        fs::create_dir_all(&directory).and_then(|()| install_plugins(&directory, &program)).with_context(|| {
            format!(
                "cannot copy the CNI plugin to {DEBIAN_BIN_DIR}, which the node's {CONTAINERD_CONFIG} names; set the \
                 chart's value preset to debian, or name {BIN_DIR} in that file and restart containerd"
            )
        })?;
    }
    for other in others.iter().map(|other| other.display()) {
        tracing::warn!(
            "containerd looks for plugins in {other}; unless the volume `cni-plugins` names that directory already, set the \
             chart's value cni.binDir to it"
        );
    }
    find_api_server()
}

/// The plugin directories besides [`BIN_DIR`] that containerd's configuration names: Debian's as the pod sees it, and the others,
/// which the pod cannot reach.
fn named_by_containerd(config: &Path) -> (Option<PathBuf>, Vec<PathBuf>) {
    let named = cni_install::bin_dirs(config).into_iter().filter(|directory| directory != Path::new(BIN_DIR));
    let (debian, others): (Vec<_>, _) = named.partition(|directory| directory == Path::new(DEBIAN_BIN_DIR));
    (debian.first().map(|_| on_node(DEBIAN_BIN_DIR)), others)
}

/// Leaves the URL that the kubelet uses for the API server in [`SERVER_FILE`]. Without one, the other containers try the API
/// server's ClusterIP.
///
/// # Errors
/// When that file cannot be written.
pub(crate) fn find_api_server() -> Result<()> {
    let written = match kubeconfig::find_server(&on_node(KUBELET_DIR)) {
        Some(server) => {
            tracing::info!(%server, "found the API server's address");
            put(Path::new(SERVER_FILE), format!("{server}\n").as_bytes(), 0o644).map(drop)
        }
        None => {
            tracing::warn!(
                "no mounted kubeconfig names the API server; without kube-proxy, set the chart's \
                 value kubelet.kubeconfig, or OVERLAY_API_SERVER in the ConfigMap overlay-settings"
            );
            remove_if_there(Path::new(SERVER_FILE))
        }
    };
    written.with_context(|| format!("cannot write {SERVER_FILE}; the pod needs a writable volume there"))
}

/// Writes the network list, which tells the kubelet that the node is ready for pods. Returns whether it had to be written.
///
/// # Errors
/// When the node's directory of networks cannot be written, or the list is that of a native installation.
pub(crate) fn write_network_list() -> Result<bool> {
    write_list(&on_node(CONF_DIR).join(NETWORK_LIST))
}

fn write_list(path: &Path) -> Result<bool> {
    ensure!(!network_list::is_native(path), "{CONF_DIR}/{NETWORK_LIST} {NATIVE}; {UNINSTALL}");
    network_list::update(path).with_context(|| {
        format!("cannot write {CONF_DIR}/{NETWORK_LIST} on the node; the directory must be writable and belong to root")
    })
}

/// The path on the node of a network that the engine takes instead of ours, if there is one.
pub(crate) fn other_network_list() -> Option<String> {
    first_before_ours(&on_node(CONF_DIR)).map(|name| format!("{CONF_DIR}/{name}"))
}

/// Removes the network list and the plugins. It continues after a failure, and is safe to repeat.
///
/// # Errors
/// With the first file that could not be removed.
pub(crate) fn remove() -> Result<()> {
    let list = remove_list(&on_node(CONF_DIR).join(NETWORK_LIST));
    let plugins = remove_plugins(&on_node(BIN_DIR));
    let debian =
        named_by_containerd(&on_node(CONTAINERD_CONFIG)).0.map_or(Ok(()), |directory| remove_plugins(&directory));
    list.with_context(|| format!("cannot remove {CONF_DIR}/{NETWORK_LIST}"))?;
    plugins.with_context(|| format!("cannot remove the plugin from {BIN_DIR}"))?;
    debian.with_context(|| format!("cannot remove the plugin from {DEBIAN_BIN_DIR}"))
}

/// Where a pod sees a path of the node.
pub(crate) fn on_node(path: &str) -> PathBuf {
    format!("{HOST}{path}").into()
}

/// Installs the plugin, and a second copy as `loopback` unless the node has its own. That is not a link, because whoever
/// later copied the real one over it would overwrite our plugin.
fn install_plugins(directory: &Path, program: &[u8]) -> io::Result<()> {
    let loopback = directory.join(LOOPBACK);
    let is_missing = loopback.symlink_metadata().is_err();
    let names = if is_missing || is_loopback_ours(directory) { &[LOOPBACK, PLUGIN][..] } else { &[PLUGIN] };
    for name in names {
        if put(&directory.join(name), program, 0o755)? {
            tracing::info!(plugin = name, "installed");
        }
    }
    Ok(())
}

/// Whether the plugin is a link. Ours is a copy.
fn has_native_plugin(directory: &Path) -> bool {
    directory.join(PLUGIN).is_symlink()
}

fn remove_list(path: &Path) -> io::Result<()> {
    if network_list::is_native(path) {
        tracing::warn!("{NETWORK_LIST} {NATIVE}");
        return Ok(());
    }
    remove_if_there(&path.with_extension("damaged")).and(remove_if_there(path))
}

fn remove_plugins(directory: &Path) -> io::Result<()> {
    if has_native_plugin(directory) {
        tracing::warn!("the link {PLUGIN} {NATIVE}");
        return Ok(());
    }
    if is_loopback_ours(directory) {
        remove_if_there(&directory.join(LOOPBACK))?;
    }
    remove_if_there(&directory.join(PLUGIN))
}

fn is_loopback_ours(directory: &Path) -> bool {
    fs::read(directory.join(PLUGIN)).is_ok_and(|plugin| has_content(&directory.join(LOOPBACK), &plugin))
}

/// The engine takes the first file by name that has one of libcni's endings.
fn first_before_ours(directory: &Path) -> Option<String> {
    let files = fs::read_dir(directory).ok()?.flatten().filter(|entry| !entry.path().is_dir());
    let names = files.map(|entry| entry.file_name().to_string_lossy().into_owned());
    let is_network = |name: &String| [".conf", ".conflist", ".json"].iter().any(|ending| name.ends_with(ending));
    let first = names.filter(is_network).min().filter(|name| name.as_str() < NETWORK_LIST)?;
    (!network_list::delegates_to_ours(&directory.join(&first))).then_some(first)
}

/// Gives a file this content, and returns whether that changed it.
pub(crate) fn put(path: &Path, content: &[u8], mode: u32) -> io::Result<bool> {
    if has_content(path, content) {
        return Ok(false);
    }
    durable::replace(path, "overlay-new", mode, |file| file.write_all(content)).map(|()| true)
}

/// Whether a path is a regular file with this content. A link could lead elsewhere on the node than in this pod.
fn has_content(path: &Path, content: &[u8]) -> bool {
    path.symlink_metadata().is_ok_and(|found| found.is_file() && found.len() == content.len() as u64)
        && fs::read(path).is_ok_and(|found| found == content)
}

/// Removes a file. One that is missing is not an error.
pub(crate) fn remove_if_there(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{MetadataExt as _, symlink};

    use serde_json::json;

    use super::*;

    fn contents(directory: &Path) -> Vec<String> {
        let shown = |entry: fs::DirEntry| {
            format!("{}={}", entry.file_name().display(), fs::read_to_string(entry.path()).unwrap())
        };
        let mut all: Vec<String> = fs::read_dir(directory).unwrap().flatten().map(shown).collect();
        all.sort();
        all
    }

    #[test]
    fn missing_loopback_is_supplied_upgraded_and_removed() {
        let directory = tempfile::tempdir().unwrap();
        let bin = directory.path();
        install_plugins(bin, b"old").unwrap();
        install_plugins(bin, b"new").unwrap();
        assert_eq!(contents(bin), ["loopback=new", "overlay-cni=new"]);
        assert_eq!(bin.join(PLUGIN).symlink_metadata().unwrap().mode() & 0o170_100, 0o100_100);
        remove_plugins(bin).unwrap();
        remove_plugins(bin).unwrap();
        assert_eq!(contents(bin), [""; 0]);
    }

    #[test]
    fn loopback_of_the_node_is_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let bin = directory.path();
        fs::write(bin.join(LOOPBACK), "its").unwrap();
        install_plugins(bin, b"new").unwrap();
        assert_eq!(contents(bin), ["loopback=its", "overlay-cni=new"]);
        remove_plugins(bin).unwrap();
        assert_eq!(contents(bin), ["loopback=its"]);
    }

    #[test]
    fn files_of_a_native_installation_are_left_alone() {
        let directory = tempfile::tempdir().unwrap();
        let (bin, list) = (directory.path(), directory.path().join(NETWORK_LIST));
        let native = json!({ "plugins": [{ "type": PLUGIN }] }).to_string();
        fs::write(&list, &native).unwrap();
        symlink("/usr/bin/no-such-plugin", bin.join(PLUGIN)).unwrap();
        assert!(write_list(&list).unwrap_err().to_string().contains("plugin cni remove"));
        remove_list(&list).unwrap();
        remove_plugins(bin).unwrap();
        assert_eq!(fs::read_to_string(&list).unwrap(), native);
        assert!(has_native_plugin(bin));
    }

    #[test]
    fn directory_of_debian_is_used_only_where_containerd_names_it() {
        let directory = tempfile::tempdir().unwrap();
        let config = directory.path().join("config.toml");
        let named = |bin_dir: &str| {
            fs::write(&config, format!("[plugins.'io.containerd.grpc.v1.cri'.cni]\nbin_dir = '{bin_dir}'")).unwrap();
            named_by_containerd(&config)
        };
        assert_eq!(named_by_containerd(&config), (None, vec![]));
        assert_eq!(named("/opt/cni/bin"), (None, vec![]));
        assert_eq!(named("/usr/lib/cni/"), (Some("/host/usr/lib/cni".into()), vec![]));
        assert_eq!(named("/usr/libexec/cni"), (None, vec!["/usr/libexec/cni".into()]));
    }

    #[test]
    fn only_a_network_that_sorts_first_is_reported() {
        let directory = tempfile::tempdir().unwrap();
        let add = |name: &str| fs::write(directory.path().join(name), "{}").unwrap();
        [NETWORK_LIST, "87-podman.conflist", "05-cilium.conflist.bak"].into_iter().for_each(add);
        fs::create_dir(directory.path().join("00-old.conf")).unwrap();
        assert_eq!(first_before_ours(directory.path()), None);
        ["10-flannel.conflist", "10-calico.conflist"].into_iter().for_each(add);
        assert_eq!(first_before_ours(directory.path()).as_deref(), Some("10-calico.conflist"));
    }
}
