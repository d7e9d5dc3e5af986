//! Links `overlay-cni-static` without shared libraries, in every build and from the same compiled dependencies.
//!
//! The usual way, `-C target-feature=+crt-static`, cannot be set for one program of a package, and a separate build would
//! compile the dependencies again. rustc always asks the linker for the shared C libraries, so this program gets a directory
//! in which those names are linker scripts that lead to the static archives.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs, io};

const PROGRAM: &str = "overlay-cni-static";
/// The libraries that the standard library asks for, and the archives that stand in for each.
const LIBRARIES: [(&str, &str); 7] = [
    ("gcc_s", "-l:libgcc_eh.a -l:libgcc.a"),
    ("util", "-l:libutil.a"),
    ("rt", "-l:librt.a"),
    ("pthread", "-l:libpthread.a"),
    ("m", "-l:libm.a"),
    ("dl", "-l:libdl.a"),
    ("c", "-l:libc.a -l:libgcc_eh.a -l:libgcc.a"),
];

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=build.rs");
    let variable = |name: &str| env::var(name).unwrap_or_default();
    let is_static_already = variable("CARGO_CFG_TARGET_FEATURE").contains("crt-static");
    // Without the archive the program is linked as usual, and `cargo lab image` refuses it.
    if variable("CARGO_CFG_TARGET_ENV") != "gnu" || is_static_already || !has_static_libc() {
        return Ok(());
    }
    let directory = PathBuf::from(variable("OUT_DIR"));
    for (library, archives) in LIBRARIES {
        fs::write(directory.join(format!("lib{library}.so")), format!("GROUP({archives})\n"))?;
    }
    println!("cargo::rustc-link-arg-bin={PROGRAM}=-L{}", directory.display());
    println!("cargo::rustc-link-arg-bin={PROGRAM}=-static-pie");
    Ok(())
}

/// The compiler prints a bare name for a file that it does not find.
fn has_static_libc() -> bool {
    let linker = env::var_os("RUSTC_LINKER").unwrap_or_else(|| "cc".into());
    let printed = Command::new(linker).arg("-print-file-name=libc.a").output();
    printed.is_ok_and(|printed| Path::new(String::from_utf8_lossy(&printed.stdout).trim()).is_absolute())
}
