//! The licence texts of everything in overlayd's image that is not ours: Debian packages, and the crates inside our programs.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context as _, Result, ensure};
use serde_json::Value;

use crate::process::run;

/// The crates whose programs are in the image.
const ROOTS: [&str; 4] = ["overlay-daemon", "overlay-cli", "overlay-kubernetes", "overlay-plugins"];
/// Where Debian keeps the licences that its `copyright` files refer to.
const COMMON: &str = "/usr/share/common-licenses";

/// Copies the `copyright` file of each package that one of `files` is from, and the licences that those refer to. The file
/// `PACKAGES` names the versions, by which their sources can be found.
pub(super) fn copy_of_packages<'a>(
    files: impl Iterator<Item = &'a PathBuf>,
    documents: &Path,
    common: &Path,
) -> Result<()> {
    let packages = packages_of(files)?;
    fs::create_dir_all(common)?;
    let common_names: Vec<_> = fs::read_dir(COMMON)?.flatten().map(|entry| entry.file_name()).collect();
    for package in &packages {
        let name = package.split(':').next().unwrap_or(package);
        let source = format!("/usr/share/doc/{name}/copyright");
        let text = fs::read(&source).with_context(|| {
            format!("cannot read {source}; let dpkg install documentation, then `apt-get reinstall {name}`")
        })?;
        fs::create_dir_all(documents.join(name))?;
        fs::write(documents.join(name).join("copyright"), &text)?;
        let text = String::from_utf8_lossy(&text);
        for licence in common_names.iter().filter(|name| text.contains(&format!("{COMMON}/{}", name.display()))) {
            fs::copy(Path::new(COMMON).join(licence), common.join(licence))?;
        }
    }
    let format = "${Package} ${Version} (source: ${source:Package}=${source:Version})\n";
    let versions = run(Command::new("dpkg-query").args(["--show", "--showformat", format]).args(&packages))?;
    let heading = "Files of these packages are in the image, unchanged. overlay-cni is linked statically with libc6 and\n\
                   libgcc. `apt-get source SOURCE` fetches the sources of each.\n\n";
    Ok(fs::write(documents.join("PACKAGES"), format!("{heading}{versions}"))?)
}

/// The packages that own the files. dpkg knows a file with or without the leading `/usr`, depending on the package.
fn packages_of<'a>(files: impl Iterator<Item = &'a PathBuf>) -> Result<BTreeSet<String>> {
    let without_usr = |path: &str| path.strip_prefix("/usr").unwrap_or(path).to_owned();
    let real = |file: &PathBuf| Ok(without_usr(&file.canonicalize()?.to_string_lossy()));
    let files: BTreeSet<String> = files.map(real).collect::<Result<_>>()?;
    let mut command = Command::new("dpkg-query");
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

/// Lists the crates that our programs are built from, followed by their licence texts. Equal texts are printed once.
pub(super) fn of_crates(mut cargo: Command) -> Result<String> {
    let platform = format!("{}-unknown-linux-gnu", std::env::consts::ARCH);
    let printed = run(cargo.args(["metadata", "--quiet", "--format-version=1", "--filter-platform", &platform]))?;
    let metadata: Value = serde_json::from_str(&printed)?;
    let mut listing =
        "Our programs contain the Rust standard library (MIT OR Apache-2.0) and these crates.\n\n".to_owned();
    let mut texts: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for package in dependencies(&metadata)? {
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

/// The packages from outside the workspace that [`ROOTS`] depend on at run time, ordered by their ids.
fn dependencies(metadata: &Value) -> Result<Vec<&Value>> {
    let by_id = |items| list(items).filter_map(|item| Some((item["id"].as_str()?, item))).collect::<BTreeMap<_, _>>();
    let (packages, nodes) = (by_id(&metadata["packages"]), by_id(&metadata["resolve"]["nodes"]));
    let roots = packages.iter().filter(|(_, package)| ROOTS.iter().any(|root| package["name"] == *root));
    let mut pending: Vec<&str> = roots.map(|(id, _)| *id).collect();
    ensure!(pending.len() == ROOTS.len(), "`cargo metadata` does not list all of {ROOTS:?}");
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
