//! The migration of stored state loses nothing to a full disk or a kill, and a later start completes it.

use std::fs;
use std::path::Path;
use std::time::Instant;

use anyhow::{Result, ensure};
use getrandom::SysRng;
use overlay_netns_harness::Lab;
use overlay_netns_harness::timing::MAX_WAIT;
use overlay_tests::{Certified, Disk};
use rand_core::{Rng as _, UnwrapErr};

use super::GUARDED_0_3;
use super::checks::{await_output, ctl};
use super::fixture::{STATE, await_migrated, is_migrated};

const PAGE_BYTES: u64 = 4096;
const KILL_ROUNDS: usize = 8;
/// More changes of its directory than a first start makes until it has migrated.
const MAX_CHANGES: u32 = 24;

/// Something of each file that the migration reads, as `export` prints it.
const EXPORTED: [&str; 6] = [
    "tcp/5002",
    "[service_definition.web]",
    "192.0.2.80",
    "[egress.billing]",
    "*.apps.example.com",
    "normalise_paths = true",
];

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn full_disk_loses_nothing() -> Result<()> {
    let Some(Certified { lab }) = &GUARDED_0_3.lab("mfull", 1)? else { return Ok(()) };
    let state = lab.host("h1")?.path(STATE);
    let disk = Disk::mount(&state)?;
    lab.expect_error("No space left on device");
    let whole = undisturbed(lab, &state)?;

    // With a little room, some files are written and others are not.
    for free_pages in [0, 1, 2, 4] {
        reset(&state)?;
        disk.fill()?;
        let filler = fs::File::options().write(true).open(state.join("filler"))?;
        filler.set_len(filler.metadata()?.len() - free_pages * PAGE_BYTES)?;
        drop(filler);

        lab.start_daemon("h1")?;
        assert_eq!(export(lab)?, whole, "with {free_pages} free pages");
        ensure!(free_pages > 0 || !is_migrated(&state), "the disk is not full");
        lab.stop_daemon("h1")?;

        disk.free()?;
        assert_eq!(migrate(lab, &state)?, whole, "after a start with {free_pages} free pages");
    }
    Ok(())
}

#[test]
#[ignore = "needs the lab: cargo lab test"]
fn kills_lose_nothing() -> Result<()> {
    let Some(Certified { lab }) = &GUARDED_0_3.lab("mkill", 1)? else { return Ok(()) };
    let state = lab.host("h1")?.path(STATE);
    let whole = undisturbed(lab, &state)?;

    for _ in 0..KILL_ROUNDS {
        reset(&state)?;
        // The second start finds what the first has left.
        let moments = [MAX_CHANGES, MAX_CHANGES / 2].map(|most| 1 + UnwrapErr(SysRng).next_u32() % most);
        for changes in moments {
            kill_after(lab, &state, changes)?;
        }
        assert_eq!(migrate(lab, &state)?, whole, "after kills at the changes {moments:?}");
    }
    Ok(())
}

/// Returns the definitions after a migration that nothing has disturbed.
fn undisturbed(lab: &Lab, state: &Path) -> Result<String> {
    // The other host and the addresses' segment are not there.
    lab.expect_problems(&["ALONE", "ADDRESS_UNANNOUNCED"]);
    reset(state)?;
    let whole = migrate(lab, state)?;
    assert_eq!(migrate(lab, state)?, whole, "the migrated files differ from what the first start has read");
    Ok(whole)
}

fn reset(state: &Path) -> Result<()> {
    for entry in fs::read_dir(state)? {
        let path = entry?.path();
        if path.is_dir() { fs::remove_dir_all(path)? } else { fs::remove_file(path)? }
    }
    GUARDED_0_3.copy("h1", state)
}

/// Runs the daemon until its state is migrated, and returns its definitions.
fn migrate(lab: &Lab, state: &Path) -> Result<String> {
    lab.start_daemon("h1")?;
    await_migrated(state)?;
    let definitions = export(lab)?;
    lab.stop_daemon("h1")?;
    Ok(definitions)
}

fn export(lab: &Lab) -> Result<String> {
    EXPORTED.iter().try_for_each(|text| await_output(lab, "h1", "export", text))?;
    await_output(lab, "h1", "network list", "front")?;
    ctl(lab, "h1", "export")
}

/// Starts the daemon, and kills it once its directory has changed so often, or has been migrated.
fn kill_after(lab: &Lab, state: &Path, changes: u32) -> Result<()> {
    // Each file is written under another name and then renamed, so the list of inodes shows every step.
    let listing = || -> Result<Vec<_>> {
        let entries = fs::read_dir(state)?.flatten();
        Ok(entries.map(|entry| (entry.file_name(), std::os::unix::fs::DirEntryExt::ino(&entry))).collect())
    };
    let (mut last, mut seen) = (listing()?, 0);
    let began = Instant::now();

    lab.spawn_daemon("h1")?;
    while seen < changes && began.elapsed() < MAX_WAIT {
        let now = listing()?;
        seen += u32::from(now != last);
        last = now;
        if is_migrated(state) {
            break;
        }
        std::thread::yield_now();
    }
    lab.kill_daemon("h1").map(drop)
}
