//! The public certificate authorities in overlayd's image, by which the proxy checks backends and servers of keys.
//!
//! They are Mozilla's, from Debian's package. This machine's own bundle is not used, because it may have private authorities.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};

/// The package's directory of certificates, which is the same for all architectures.
pub(super) const SOURCE: &str = "/usr/share/ca-certificates/mozilla";
/// The package's licence, and the text that it refers to.
const LICENCES: [&str; 2] = ["usr/share/doc/ca-certificates/copyright", "usr/share/common-licenses/MPL-2.0"];

/// Writes the bundle and its licence into a tree.
pub(super) fn add(tree: &Path) -> Result<()> {
    let mut paths = fs::read_dir(SOURCE)?.map(|entry| Ok(entry?.path())).collect::<Result<Vec<_>>>()?;
    paths.sort();
    let bundle = paths.iter().map(|path| Ok(fs::read_to_string(path)? + "\n")).collect::<Result<String>>()?;
    fs::create_dir_all(tree.join("etc/ssl/certs"))?;
    fs::write(tree.join("etc/ssl/certs/ca-certificates.crt"), bundle)?;
    for licence in LICENCES {
        let target = tree.join(licence);
        fs::create_dir_all(target.parent().context("a file has a directory")?)?;
        fs::copy(Path::new("/").join(licence), target).with_context(|| format!("cannot copy /{licence}"))?;
    }
    Ok(())
}
