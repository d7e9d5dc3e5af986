//! Container images, made without an engine.
//!
//! An image is written in the format of `docker save`, which `ctr`, `podman` and `docker` all load under the name inside it.
//! The same files give the same bytes: names are sorted, and owners, modes and times are fixed.

mod authorities;
mod licences;
mod second_nft;
mod system;

use std::fmt::Write as _;
use std::fs::{self, File};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};
use serde_json::{Value, json};

pub use self::licences::{licences_of_crates, linked_crates};
use crate::binaries::{Binaries, Profile, workspace};
use crate::platform::{Architecture, needed_libraries};
use crate::process::run;

/// The name of overlayd's image in `dist/kubernetes/overlayd.yaml`.
pub const OVERLAYD_IMAGE: &str = concat!("localhost/overlayd:", env!("CARGO_PKG_VERSION"));

/// The crates whose programs are in the image.
pub const CRATES: [&str; 5] =
    ["overlay-daemon", "overlay-cli", "overlay-kubernetes", "overlay-plugins", "overlay-proxy"];

/// The time of every file, and of the image itself.
const CREATED: &str = "2024-01-01T00:00:00Z";
/// Our programs: the name that cargo builds, and the name in the image.
const PROGRAMS: [(&str, &str); 5] = [
    ("overlayd", "overlayd"),
    ("overlayctl", "overlayctl"),
    ("overlay-kubernetes", "overlay-kubernetes"),
    (STATIC_PLUGIN, "overlay-cni"),
    ("overlay-proxy", "overlay-proxy"),
];
/// The CNI plugin that needs no library on the node.
const STATIC_PLUGIN: &str = "overlay-cni-static";
/// The image's users. overlayd knows the mesh's proxy by its name here, and the chart by its number.
const USERS: &str = "root:x:0:0:root:/:/usr/sbin/nologin\noverlay-mesh:x:65480:0::/:/usr/sbin/nologin\n";
/// Where the image has its licence texts.
const DOCUMENTS: &str = "usr/share/doc";
/// The code that decides what is in the image. A change to it makes earlier archives stale.
const RECIPE: [&str; 5] = [
    include_str!("image.rs"),
    include_str!("image/authorities.rs"),
    include_str!("image/second_nft.rs"),
    include_str!("image/system.rs"),
    include_str!("image/licences.rs"),
];

/// The names under which cargo builds the programs of overlayd's image.
pub fn program_names() -> [&'static str; 5] {
    PROGRAMS.map(|(built, _)| built)
}

/// Builds the programs of overlayd's image. `OVERLAY_BIN_DIR` names ready ones instead.
///
/// # Errors
/// When they do not compile.
pub fn build_programs(profile: Profile) -> Result<Binaries> {
    Binaries::build_only(profile, &program_names())
}

/// Writes overlayd's image to `archive` under `name`, usually [`OVERLAYD_IMAGE`]. An archive that was made from the same
/// files is left as it is. Several processes may call this at once.
///
/// # Errors
/// When a program is missing, the plugin is not static, or the machine lacks a Debian package that the image copies from.
pub fn overlayd_image(binaries: &Binaries, name: &str, archive: &Path) -> Result<()> {
    check_name(name)?;
    let programs = programs(binaries, &PROGRAMS)?;
    let directory = parent(archive)?;
    let lock = File::open(&directory)?;
    lock.lock()?;
    let system = system::Files::find(&programs)?;
    let inputs = fingerprint(name, programs.iter().chain(&system.sources()?).chain([&authorities::SOURCE.into()]))?;
    let stamp = directory.join(format!(".{}.inputs", archive.file_name().unwrap_or_default().display()));
    let state = || fingerprint(&inputs, [&archive.to_owned()]);
    if state().is_ok_and(|state| fs::read_to_string(&stamp).is_ok_and(|saved| saved == state)) {
        return Ok(());
    }
    let plugin = PathBuf::from(binaries.path(STATIC_PLUGIN));
    ensure!(
        needed_libraries(&plugin)?.is_empty(),
        "{} is not static, because libc.a was missing when it was built; install libc6-dev, run `cargo clean -p \
         overlay-plugins`, and try again",
        plugin.display()
    );
    let tree = tempfile::tempdir_in(&directory)?;
    fill(tree.path(), &programs, &system, Architecture::OWN)?;
    write_archive(tree.path(), name, &["/usr/bin/overlayd"], archive)?;
    Ok(fs::write(&stamp, state()?)?)
}

/// Writes overlayd's image for another architecture, from static programs and from packages that are fetched for it.
///
/// # Errors
/// When a program is missing or not static, or the packages cannot be fetched.
pub fn foreign_image(binaries: &Binaries, architecture: Architecture, name: &str, archive: &Path) -> Result<()> {
    check_name(name)?;
    let programs = programs(binaries, &PROGRAMS)?;
    for program in &programs {
        ensure!(needed_libraries(program)?.is_empty(), "{} is not static", program.display());
    }
    let (fetched, tree) = (tempfile::tempdir()?, tempfile::tempdir_in(parent(archive)?)?);
    fill(tree.path(), &programs, &system::Files::fetch(architecture, fetched.path())?, architecture)?;
    pack(tree.path(), name, architecture, json!({ "Cmd": ["/usr/bin/overlayd"] }), archive)
}

fn programs(binaries: &Binaries, wanted: &[(&str, &str)]) -> Result<Vec<PathBuf>> {
    let programs: Vec<PathBuf> = wanted.iter().map(|(built, _)| binaries.path(built).into()).collect();
    for (path, (built, _)) in programs.iter().zip(wanted) {
        ensure!(path.is_file(), "{} is missing; `cargo build --workspace --bin {built}` builds it", path.display());
    }
    Ok(programs)
}

/// Packs a directory as an image of one layer, which runs `command` unless it is given another.
///
/// # Errors
/// When `name` is not a full image name, or a file cannot be read or written.
pub fn write_archive(tree: &Path, name: &str, command: &[&str], archive: &Path) -> Result<()> {
    pack(tree, name, Architecture::OWN, json!({ "Cmd": command }), archive)
}

/// Like [`write_archive`], but the first word of `command` is the entrypoint: a container's `args` replace only the others.
///
/// # Errors
/// As for [`write_archive`], and when `command` is empty.
pub fn write_archive_with_entrypoint(tree: &Path, name: &str, command: &[&str], archive: &Path) -> Result<()> {
    let (program, arguments) = command.split_first().context("an entrypoint needs a program")?;
    pack(tree, name, Architecture::OWN, json!({ "Entrypoint": [program], "Cmd": arguments }), archive)
}

/// Writes an archive. `start` has the keys of the image's configuration that say what it runs.
fn pack(tree: &Path, name: &str, architecture: Architecture, mut start: Value, archive: &Path) -> Result<()> {
    check_name(name)?;
    start["Env"] = json!(["PATH=/usr/sbin:/usr/bin:/sbin:/bin"]);
    let stage = tempfile::tempdir_in(parent(archive)?)?;
    let parts = stage.path().join("parts");
    fs::create_dir(&parts)?;
    tar(tree, &parts.join("layer.tar"), &["."])?;
    let layer = sha256(&parts.join("layer.tar"))?;
    let config = json!({
        "architecture": architecture.debian_name(),
        "os": "linux",
        "created": CREATED,
        "config": start,
        "history": [{ "created": CREATED, "created_by": "overlay-lab" }],
        "rootfs": { "type": "layers", "diff_ids": [format!("sha256:{layer}")] },
    });
    fs::write(parts.join("config.json"), config.to_string())?;
    let manifest = json!([{ "Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"] }]);
    fs::write(parts.join("manifest.json"), manifest.to_string())?;
    let finished = stage.path().join("image.tar");
    tar(&parts, &finished, &["manifest.json", "config.json", "layer.tar"])?;
    fs::rename(&finished, archive).with_context(|| format!("cannot write {}", archive.display()))
}

/// Refuses a name that engines would complete in different ways, or not accept.
fn check_name(name: &str) -> Result<()> {
    let is_made_of = |text: &str, others: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || others.contains(c))
    };
    if let Some((registry, rest)) = name.split_once('/')
        && let Some((path, tag)) = rest.split_once(':')
        && (registry == "localhost" || registry.contains(['.', ':']))
        && is_made_of(registry, ".-:")
        && path.split('/').all(|part| is_made_of(part, "._-") && part == part.to_ascii_lowercase())
        && is_made_of(tag, "._-")
    {
        return Ok(());
    }
    bail!("{name:?} is not a full image name; write REGISTRY/NAME:TAG in lower case, as in {OVERLAYD_IMAGE}")
}

/// Puts the content of overlayd's image into a directory.
fn fill(tree: &Path, programs: &[PathBuf], system: &system::Files, architecture: Architecture) -> Result<()> {
    for directory in ["usr/bin", "etc/overlay", "run", "tmp", "var/lib", "usr/share/doc/overlayd"] {
        fs::create_dir_all(tree.join(directory))?;
    }
    for (path, (_, name)) in programs.iter().zip(PROGRAMS) {
        let target = tree.join("usr/bin").join(name);
        run(architecture.strip(name).arg("-o").arg(&target).arg(path)).context("`strip` is in the package binutils")?;
        fs::set_permissions(&target, fs::Permissions::from_mode(0o755))?;
    }
    system.copy_to(tree)?;
    second_nft::add(tree, system, architecture)?;
    authorities::add(tree).context("the image needs the package ca-certificates")?;
    symlink("../run", tree.join("var/run"))?;
    fs::write(tree.join("etc/passwd"), USERS)?;
    fs::write(tree.join("etc/group"), "root:x:0:\n")?;
    let own = tree.join(DOCUMENTS).join("overlayd");
    for licence in ["LICENSE-APACHE", "LICENSE-MIT"] {
        fs::copy(workspace().join(licence), own.join(licence))?;
    }
    fs::write(own.join("CRATES"), licences_of_crates(&CRATES, architecture)?)?;
    licences::copy_of_packages(system, &tree.join(DOCUMENTS), &tree.join("usr/share/common-licenses"))
}

/// Hashes a text, this recipe, and the names, sizes and times of files.
fn fingerprint<'a>(text: &str, files: impl IntoIterator<Item = &'a PathBuf>) -> Result<String> {
    let mut seen = String::new();
    for file in files {
        let found = file.metadata().with_context(|| format!("cannot read {}", file.display()))?;
        writeln!(seen, "{} {} {}.{}", file.display(), found.len(), found.mtime(), found.mtime_nsec())?;
    }
    let mut hasher = DefaultHasher::new();
    (text, RECIPE, seen).hash(&mut hasher);
    Ok(format!("{:016x}", hasher.finish()))
}

/// The directory of an archive, which is created if need be.
fn parent(archive: &Path) -> Result<PathBuf> {
    let directory = std::path::absolute(archive)?.parent().context("an archive needs a file name")?.to_owned();
    fs::create_dir_all(&directory).with_context(|| format!("cannot create {}", directory.display()))?;
    Ok(directory)
}

fn tar(directory: &Path, target: &Path, names: &[&str]) -> Result<()> {
    let mut command = Command::new("tar");
    command.arg("-C").arg(directory).arg("-cf").arg(target);
    command.args(["--format=gnu", "--sort=name", "--owner=0", "--group=0", "--numeric-owner", "--mtime", CREATED]);
    run(command.arg("--mode=u=rwX,go=rX,a-st").args(names)).map(drop)
}

fn sha256(file: &Path) -> Result<String> {
    let printed = Command::new("sha256sum").stdin(File::open(file)?).output().context("sha256sum did not start")?;
    let sum = String::from_utf8_lossy(&printed.stdout).split_whitespace().next().map(str::to_owned);
    sum.with_context(|| format!("sha256sum cannot read {}", file.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn same_files_give_the_same_bytes_whatever_their_modes_and_order() {
        let archive = |names: [&str; 2], mode: u32, text: &str| {
            let (tree, out) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
            for name in names {
                fs::write(tree.path().join(name), text).unwrap();
                fs::set_permissions(tree.path().join(name), fs::Permissions::from_mode(mode)).unwrap();
            }
            write_archive(tree.path(), "localhost/a:1", &["/a"], &out.path().join("a.tar")).unwrap();
            fs::read(out.path().join("a.tar")).unwrap()
        };
        assert!(archive(["a", "b"], 0o600, "one") == archive(["b", "a"], 0o664, "one"));
        assert!(archive(["a", "b"], 0o600, "one") != archive(["a", "b"], 0o600, "two"));
    }

    #[test]
    fn name_without_registry_or_tag_is_refused() {
        for name in [OVERLAYD_IMAGE, "registry.example:5000/net/overlayd:v1.2-RC"] {
            check_name(name).unwrap();
        }
        for name in ["", "overlayd:1", "team/overlayd:1", "localhost/overlayd", "localhost/Big:1", "localhost//a:1"] {
            assert!(check_name(name).is_err(), "{name}");
        }
    }

    #[test]
    fn manifest_names_the_image_of_this_version() {
        let manifest = fs::read_to_string(workspace().join("dist/kubernetes/overlayd.yaml")).unwrap();
        let images: Vec<&str> = manifest.lines().filter_map(|line| line.trim().strip_prefix("image: ")).collect();
        assert_eq!(images, [OVERLAYD_IMAGE; 5]);
    }
}
