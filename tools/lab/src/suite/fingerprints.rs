//! A number for each test program that changes with anything on which its verdicts depend, apart from the manual and the machine.

use anyhow::{Context as _, Result};
use overlay_netns_harness::{run, workspace};
use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::programs::{self, Built, Program};

/// The starts of the variables that change what tests do, such as their seeds.
const VARIABLES: [&str; 2] = ["OVERLAY_", "PROPTEST_"];
/// The directories in the workspace whose files any test may install or read.
const SHARED: [&str; 3] = ["dist", "examples", "tests/fixtures"];

/// The fingerprints, by the source file of each program's root.
#[derive(Debug, Default)]
pub(super) struct Fingerprints(BTreeMap<PathBuf, u64>);

impl Fingerprints {
    /// Reads the built test programs, the scripts and data beside their sources, and the product.
    pub(super) fn take(built: &Built) -> Result<Fingerprints> {
        let mut product: Vec<PathBuf> = SHARED.iter().map(|directory| workspace().join(directory)).collect();
        // The tests of a program's own crate run the one that cargo has built, even beside `OVERLAY_BIN_DIR`.
        let beside_tests = built.files.values().next().and_then(|file| file.parent()?.parent());
        for directory in built.directory.as_deref().into_iter().chain(beside_tests) {
            let files = programs::product().into_iter().map(|program| directory.join(program));
            product.extend(files.filter(|file| file.is_file()));
        }
        product.sort();
        product.dedup();

        let mut variables: Vec<_> = std::env::vars_os().collect();
        variables.retain(|(name, _)| VARIABLES.iter().any(|start| name.to_string_lossy().starts_with(start)));
        variables.sort();
        let shared = hash((checksums(&product)?, variables));

        let mut all = BTreeMap::new();
        for (root, file) in &built.files {
            let own = checksums(&[file.as_path(), root.parent().context("a source file has a directory")?])?;
            all.insert(root.clone(), hash((shared, own)));
        }
        Ok(Fingerprints(all))
    }

    pub(super) fn of(&self, program: &Program) -> u64 {
        self.0.get(&program.target.src_path).copied().unwrap_or_default()
    }
}

/// The CRC, size and name of each file at or below these paths, but for Rust sources. The programs have gigabytes, which this
/// unoptimised one would take minutes to hash.
fn checksums(paths: &[impl AsRef<Path>]) -> Result<Vec<String>> {
    let mut find = Command::new("find");
    find.arg("-H").args(paths.iter().map(AsRef::as_ref));
    find.args([
        "-name",
        "__pycache__",
        "-prune",
        "-o",
        "-type",
        "f",
        "!",
        "-name",
        "*.rs",
        "-exec",
        "cksum",
        "{}",
        "+",
    ]);

    let mut lines: Vec<String> = run(&mut find)?.lines().map(str::to_owned).collect();
    lines.sort();
    Ok(lines)
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::default().hash_one(value)
}
