//! The directory in which downloads are kept, with everything that is built from them.
//!
//! None of it depends on the state of this source tree, so all clones and build directories on a machine share it. An entry is named after its
//! version or the hash of its recipe, and gets that name only when it is complete or has a mark that says so.

use anyhow::{Context as _, Result};
use std::ffi::OsString;
use std::fs::{self, File};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::path::{Path, PathBuf};

/// The variable that names another directory.
const VARIABLE: &str = "OVERLAY_CACHE_DIR";
const NAME: &str = "overlay-lab";

/// The cache of this user, which is made if it is missing.
pub fn directory() -> Result<PathBuf> {
    // SAFETY: geteuid has no preconditions.
    let chosen = choose(unsafe { libc::geteuid() }, |name| std::env::var_os(name))
        .with_context(|| format!("downloads have no place, because HOME is not set\nnext: set {VARIABLE}"))?;
    fs::create_dir_all(&chosen)
        .with_context(|| format!("making {}\nnext: set {VARIABLE} to a writable directory", chosen.display()))?;
    Ok(std::path::absolute(chosen)?)
}

/// Root does not use `HOME`, which `sudo` may have left at another user's.
fn choose(user: libc::uid_t, variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let path = |name| variable(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let caches = match user {
        0 => Some("/var/cache".into()),
        _ => path("XDG_CACHE_HOME").or_else(|| Some(path("HOME")?.join(".cache"))),
    };
    path(VARIABLE).or_else(|| Some(caches?.join(NAME)))
}

/// Waits until no other thread or process holds the lock of this name, and keeps them waiting while the file is open.
pub fn lock(name: &str) -> Result<File> {
    lock_in(&directory()?, name)
}

fn lock_in(cache: &Path, name: &str) -> Result<File> {
    let path = cache.join(format!("{name}.lock"));
    let file = File::create(&path).with_context(|| format!("making {}", path.display()))?;
    file.lock().with_context(|| format!("locking {}", path.display()))?;
    Ok(file)
}

/// The directory that `make` fills, once for each recipe. It is renamed afterwards, so its files must not contain its path.
pub fn once(name: &str, recipe: impl Hash, make: impl FnOnce(&Path) -> Result<()>) -> Result<PathBuf> {
    once_in(&directory()?, name, recipe, make)
}

/// Like [`once`], in another directory.
pub(crate) fn once_in(
    cache: &Path,
    name: &str,
    recipe: impl Hash,
    make: impl FnOnce(&Path) -> Result<()>,
) -> Result<PathBuf> {
    let entry = cache.join(format!("{name}-{:016x}", BuildHasherDefault::<DefaultHasher>::default().hash_one(recipe)));
    let _lock = lock_in(cache, name)?;
    if !entry.exists() {
        // A run that failed or was killed has left it.
        let stage = cache.join(format!("{name}.partial"));
        if stage.exists() {
            fs::remove_dir_all(&stage).with_context(|| format!("removing {}", stage.display()))?;
        }
        fs::create_dir(&stage).with_context(|| format!("making {}", stage.display()))?;
        make(&stage)?;
        fs::rename(&stage, &entry).with_context(|| format!("making {}", entry.display()))?;
    }
    Ok(entry)
}

/// Removes the entries of this name, whatever their recipe, so that the next use makes them again.
pub fn forget(name: &str) -> Result<()> {
    forget_in(&directory()?, name)
}

fn forget_in(cache: &Path, name: &str) -> Result<()> {
    let _lock = lock_in(cache, name)?;
    for entry in fs::read_dir(cache)? {
        let path = entry?.path();
        let parts = path.file_name().and_then(|file| file.to_str()?.rsplit_once('-'));
        if parts.is_some_and(|(start, hash)| start == name && u64::from_str_radix(hash, 16).is_ok()) {
            fs::remove_dir_all(&path).with_context(|| format!("removing {}", path.display()))?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use anyhow::bail;
    use std::sync::atomic::{AtomicUsize, Ordering};

    #[test]
    fn root_has_the_machines_cache_and_the_variable_outranks_all() {
        let chosen = |user, set: &[(&str, &str)]| {
            let found = choose(user, |name| set.iter().find(|it| it.0 == name).map(|it| it.1.into()));
            found.map(|path| path.display().to_string())
        };
        let (home, caches) = (("HOME", "/home/a"), ("XDG_CACHE_HOME", "/c"));
        assert_eq!(chosen(0, &[home, caches]).unwrap(), "/var/cache/overlay-lab");
        assert_eq!(chosen(1000, &[home, caches]).unwrap(), "/c/overlay-lab");
        assert_eq!(chosen(1000, &[home, ("XDG_CACHE_HOME", "")]).unwrap(), "/home/a/.cache/overlay-lab");
        assert_eq!(chosen(0, &[(VARIABLE, "/own")]).unwrap(), "/own");
        assert_eq!(chosen(1000, &[]), None);
    }

    #[test]
    fn entry_is_made_once_for_each_recipe_however_many_ask() {
        let (cache, made) = (tempfile::tempdir().unwrap(), AtomicUsize::new(0));
        let get = |recipe: &str| {
            let make = |stage: &Path| {
                made.fetch_add(1, Ordering::Relaxed);
                Ok(fs::write(stage.join("file"), recipe)?)
            };
            let entry = once_in(cache.path(), "tool", recipe, make).unwrap();
            assert_eq!(fs::read_to_string(entry.join("file")).unwrap(), recipe);
        };
        std::thread::scope(|scope| {
            for recipe in ["one", "two"].repeat(8) {
                scope.spawn(move || get(recipe));
            }
        });
        assert_eq!(made.into_inner(), 2);
    }

    #[test]
    fn half_made_entry_is_never_used() {
        let cache = tempfile::tempdir().unwrap();
        let broken = |stage: &Path| {
            fs::write(stage.join("half"), "")?;
            bail!("the download broke off")
        };
        assert!(once_in(cache.path(), "tool", 1, broken).is_err());
        let entry = once_in(cache.path(), "tool", 1, |stage| Ok(fs::write(stage.join("whole"), "")?)).unwrap();
        assert!(entry.join("whole").exists() && !entry.join("half").exists());
    }

    #[test]
    fn forgetting_spares_entries_with_a_longer_name() {
        let cache = tempfile::tempdir().unwrap();
        let entries = ["tree", "tree-docker"].map(|name| once_in(cache.path(), name, 1, |_| Ok(())).unwrap());
        forget_in(cache.path(), "tree").unwrap();
        assert_eq!(entries.map(|entry| entry.exists()), [false, true]);
    }

    #[test]
    fn lock_excludes_only_its_own_name() {
        let cache = tempfile::tempdir().unwrap();
        let _held = lock_in(cache.path(), "one").unwrap();
        assert!(File::open(cache.path().join("one.lock")).unwrap().try_lock().is_err());
        lock_in(cache.path(), "two").unwrap();
    }
}
