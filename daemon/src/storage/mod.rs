//! Persistent state: the state directory, files in two slots, and the boot epoch.
//!
//! Forwarding needs none of this. If the disk is full, read-only or gone, a problem is reported and changes are refused,
//! unless they close something. The current state stays active.

mod directory;
mod epoch;
pub(crate) mod flows;
mod slots;
#[cfg(test)]
mod tests;

/// The generation of all state files' formats. Raise it with the version of any of them: a successor then holds the migrated files
/// while its predecessor, which could not read them, may still have to take the host back.
pub(crate) const STATE_FORMATS: u16 = 2;
/// The file with the last endpoints of this host's devices.
pub(crate) const DEVICE_CONTACTS: &str = "devices.json";
/// The note about a change of this host alone that is active, but not on disk.
pub(crate) const UNSAVED_NOTE: &str =
    "this host could not save the change, and would restart without it; free some disk space";

pub(crate) use directory::{StateDir, StateFileError};
pub(crate) use epoch::{BootEpoch, next_boot_epoch, save_boot_epoch};
pub(crate) use slots::{LoadedState, TwoSlotFile};
