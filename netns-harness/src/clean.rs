//! Removes a lab using its saved records, even if its owner was killed.

use anyhow::{Result, bail};
use std::path::PathBuf;

use crate::interrupt::Watch;
use crate::state::{Directory, PREFIX};
use crate::timing::MAX_WAIT;
use crate::{cgroup, journal, netns, state, wait_for};

/// The names of all labs on this machine, and whether the process that owns each still runs.
pub fn labs() -> Vec<(String, bool)> {
    state::labs()
        .into_iter()
        .map(|name| {
            let owned = Directory::of(&name).living_owner().is_some();
            (name, owned)
        })
        .collect()
}

/// The names of the labs that this process made.
pub fn own_labs() -> Vec<String> {
    let own = |name: &String| Directory::of(name).living_owner() == journal::ProcessId::current();
    state::labs().into_iter().filter(own).collect()
}

/// Removes everything of one lab: its processes, its namespaces, its cgroups, its files. Goes on past failures and reports them all.
pub fn lab(name: &str) -> Result<()> {
    if name.is_empty() || name.contains(['/', '-']) {
        bail!("{name:?} is not the name of a lab");
    }
    let mut failures = Vec::new();
    let directory = Directory::of(name);
    for process in journal::read(&directory.journal()).iter().rev() {
        process.kill();
    }
    for namespace in netns::list(&format!("{PREFIX}{name}-")).iter().rev() {
        if let Err(error) = namespace_with_processes(namespace) {
            failures.push(format!("{error:#}"));
        }
    }
    failures.extend(cgroup::remove(&format!("{PREFIX}{name}-")).iter().map(|error| format!("{error:#}")));
    if let Err(error) = directory.remove() {
        failures.push(format!("{error:#}"));
    }
    for temporary in temporary(&format!("{PREFIX}{name}-")) {
        if let Err(error) = std::fs::remove_dir_all(&temporary) {
            failures.push(format!("{}: {error}", temporary.display()));
        }
    }
    state::remove_root_if_empty();
    if !failures.is_empty() {
        bail!("the lab {name} is not wholly removed:\n{}", failures.join("\n"));
    }
    Ok(())
}

/// Directories of engines that a lab left beside its own.
fn temporary(prefix: &str) -> Vec<PathBuf> {
    let entries = std::fs::read_dir(std::env::temp_dir()).into_iter().flatten().flatten();
    let ours = entries.filter(|entry| entry.file_name().to_str().is_some_and(|name| name.starts_with(prefix)));
    ours.map(|entry| entry.path()).collect()
}

/// Removes one namespace after ending whatever still runs inside it.
pub(crate) fn namespace_with_processes(namespace: &str) -> Result<()> {
    let own = std::process::id().cast_signed();
    let kill_all = || {
        let processes: Vec<i32> = netns::processes(namespace).into_iter().filter(|pid| *pid != own).collect();
        for process in processes.iter().filter_map(|pid| journal::ProcessId::of(*pid)) {
            process.kill();
        }
        processes.is_empty()
    };
    wait_for(&format!("the processes in {namespace} to end"), MAX_WAIT, || kill_all().then_some(()))?;
    netns::remove(namespace)
}

/// From now on SIGINT, SIGTERM and SIGHUP end the programs that this process has started, remove its labs, and end it.
pub fn on_interrupt() {
    std::mem::forget(on_interrupt_remove(own_labs));
}

/// Like [`on_interrupt`] for the labs that a function names, and only while the result lives.
pub fn on_interrupt_remove(labs: impl FnOnce() -> Vec<String> + Send + 'static) -> Watch {
    Watch::start(|| {
        for name in labs() {
            if let Err(error) = lab(&name) {
                eprintln!("{error:#}");
            }
        }
        cgroup::share::ProcessorShare::remove_own();
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn name_with_a_path_is_refused() {
        for name in ["", "../etc", "a-b"] {
            assert!(lab(name).is_err(), "{name}");
        }
    }
}
