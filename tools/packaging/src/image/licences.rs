//! The licence texts of everything in overlayd's image that is not ours: Debian packages, and the crates inside our programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use super::system::Files;
use crate::binaries::cargo;
use crate::platform::Architecture;
use crate::process::run;

/// Where Debian keeps the licences that its `copyright` files refer to.
const COMMON: &str = "/usr/share/common-licenses";

/// Copies the `copyright` file of each package that one of `files` is from, and the licences that those refer to. The file
/// `PACKAGES` names the versions, by which their sources can be found.
pub(super) fn copy_of_packages(files: &Files, documents: &Path, common: &Path) -> Result<()> {
    let packages = packages_of(files)?;
    fs::create_dir_all(common)?;
    let common_names: Vec<_> = fs::read_dir(COMMON)?.flatten().map(|entry| entry.file_name()).collect();
    for package in &packages {
        let name = package.split(':').next().unwrap_or(package);
        let source = files.root.join(format!("usr/share/doc/{name}/copyright"));
        let text = fs::read(&source).with_context(|| {
            format!("cannot read {}; let dpkg install documentation, then `apt-get reinstall {name}`", source.display())
        })?;
        fs::create_dir_all(documents.join(name))?;
        fs::write(documents.join(name).join("copyright"), &text)?;
        let text = String::from_utf8_lossy(&text);
        for licence in common_names.iter().filter(|name| text.contains(&format!("{COMMON}/{}", name.display()))) {
            fs::copy(Path::new(COMMON).join(licence), common.join(licence))?;
        }
    }
    let format = "${Package} ${Version} (source: ${source:Package}=${source:Version})\n";
    let versions = run(dpkg_query(files).args(["--show", "--showformat", format]).args(&packages))?;
    let heading = "Files of these packages are in the image, unchanged. Those of our programs that are static contain\n\
                   libc6 and libgcc. `apt-get source SOURCE` fetches the sources of each.\n\n";
    Ok(fs::write(documents.join("PACKAGES"), format!("{heading}{versions}"))?)
}

/// The version of a package in the system that the files are from.
pub(super) fn version_of(files: &Files, package: &str) -> Result<String> {
    run(dpkg_query(files).args(["--show", "--showformat", "${Version}", package]))
}

fn dpkg_query(files: &Files) -> Command {
    let mut command = Command::new("dpkg-query");
    command.arg("--admindir").arg(files.root.join("var/lib/dpkg"));
    command
}

/// The packages that own the files. dpkg knows a file with or without the leading `/usr`, depending on the package.
fn packages_of(files: &Files) -> Result<BTreeSet<String>> {
    let without_usr = |path: &str| path.strip_prefix("/usr").unwrap_or(path).to_owned();
    let inside = |file: &PathBuf| Ok(without_usr(&format!("/{}", file.strip_prefix(&files.root)?.display())));
    let mut command = dpkg_query(files);
    let files: BTreeSet<String> = files.sources()?.iter().map(inside).collect::<Result<_>>()?;
    command.arg("--search").args(files.iter().flat_map(|file| [file.clone(), format!("/usr{file}")]));
    // It fails for the spelling that it does not know.
    let output = command.env("LC_ALL", "C").stdin(Stdio::null()).output();
    let printed = output.context("dpkg-query did not start; the image is built on Debian or a derivative")?.stdout;
    let printed = String::from_utf8_lossy(&printed);
    let lines = printed.lines().filter(|line| !line.contains("diversion ")).filter_map(|line| line.split_once(": "));
    let owners: BTreeMap<String, &str> = lines.map(|(package, file)| (without_usr(file), package)).collect();
    let owner = |file: &String| {
        let package =
            owners.get(file).with_context(|| format!("{file} is from no package, so its licence is unknown"))?;
        Ok((*package).to_owned())
    };
    files.iter().map(owner).collect()
}

/// Lists the crates that the programs of `roots` are built from, followed by their licence texts. Equal texts are printed once.
///
/// # Errors
/// When cargo cannot fetch the sources of the crates.
pub fn licences_of_crates(roots: &[&str], architecture: Architecture) -> Result<String> {
    let crates = linked_crates(roots, architecture)?;
    let mut listing =
        "Our programs contain the Rust standard library (MIT OR Apache-2.0) and these crates.\n\n".to_owned();
    let mut texts: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for package in &crates {
        let [name, version, licence, manifest] =
            ["name", "version", "license", "manifest_path"].map(|key| package[key].as_str().unwrap_or_default());
        let authors: Vec<&str> = list(&package["authors"]).filter_map(Value::as_str).collect();
        writeln!(listing, "{}", format!("{name} {version} ({licence}) {}", authors.join(", ")).trim_end())?;
        for entry in fs::read_dir(Path::new(manifest).with_file_name(""))?.flatten() {
            let file = entry.file_name().to_string_lossy().to_uppercase();
            if ["LICEN", "COPYING", "COPYRIGHT", "NOTICE"].iter().any(|start| file.starts_with(start))
                && let Ok(text) = fs::read_to_string(entry.path())
            {
                texts.entry(text).or_default().insert(name);
            }
        }
    }
    for (text, names) in texts {
        write!(listing, "\n======== {}\n\n{text}", Vec::from_iter(names).join(", "))?;
    }
    Ok(listing)
}

/// The other projects' crates that the programs of `roots` are built from, as `cargo metadata` describes them.
///
/// # Errors
/// When cargo cannot fetch their sources.
pub fn linked_crates(roots: &[&str], architecture: Architecture) -> Result<Vec<Value>> {
    let platform = architecture.target();
    let printed = run(cargo().args(["metadata", "--quiet", "--format-version=1", "--filter-platform", &platform]))?;
    Ok(dependencies(&serde_json::from_str(&printed)?, roots)?.into_iter().cloned().collect())
}

/// The packages from outside the workspace that `wanted` depend on at run time, ordered by their ids.
fn dependencies<'a>(metadata: &'a Value, wanted: &[&str]) -> Result<Vec<&'a Value>> {
    let by_id = |items| list(items).filter_map(|item| Some((item["id"].as_str()?, item))).collect::<BTreeMap<_, _>>();
    let (packages, nodes) = (by_id(&metadata["packages"]), by_id(&metadata["resolve"]["nodes"]));
    let roots = packages.iter().filter(|(_, package)| wanted.iter().any(|root| package["name"] == *root));
    let mut pending: Vec<&str> = roots.map(|(id, _)| *id).collect();
    ensure!(pending.len() == wanted.len(), "`cargo metadata` does not list all of {wanted:?}");
    let mut reached = BTreeSet::new();
    while let Some(id) = pending.pop() {
        if let Some(node) = nodes.get(id).filter(|_| reached.insert(id)) {
            let is_linked = |dependency: &&Value| list(&dependency["dep_kinds"]).any(|kind| kind["kind"].is_null());
            pending.extend(list(&node["deps"]).filter(is_linked).filter_map(|dependency| dependency["pkg"].as_str()));
        }
    }
    Ok(reached.iter().filter_map(|id| packages.get(id).copied()).filter(|one| !one["source"].is_null()).collect())
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}
