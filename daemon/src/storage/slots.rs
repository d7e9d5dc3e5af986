//! State files in two slots, `NAME.a` and `NAME.b`, each a whole copy with version, generation and checksum.
//!
//! A change is written to both, one after the other, and counts when both are on disk. So a crash leaves at least one
//! whole copy, and damage to either file afterwards loses nothing. Of two whole copies the higher generation counts.
//!
//! ```text
//! magic "OVLSTATE" (8) | version u16 | generation u64 | length u32 | BLAKE2s-256 (32) | payload
//! ```
//!
//! Numbers are big-endian. The hash covers the file's name, everything before it and the payload. This head stays as it is
//! in every later version, so that an older release can tell a newer file from a damaged one.

use std::sync::Arc;

use blake2::{Blake2s256, Digest};
use zeroize::Zeroizing;

use super::directory::{StateDir, StateFileError};

const MAGIC: &[u8; 8] = b"OVLSTATE";
const DOMAIN: &[u8] = b"overlay state slot v1\0";
const HASH_BYTES: usize = 32;
/// Magic, version, generation, length.
const HASHED_HEAD_BYTES: usize = 22;
const HEAD_BYTES: usize = HASHED_HEAD_BYTES + HASH_BYTES;
/// The largest file read, in bytes: the definitions take at most 96 MiB.
const MAX_BYTES: u64 = 128 << 20;
/// The ends of all names that a state file uses. `a` is written first, so it is removed last and no older copy outlives it.
const SUFFIXES: [&str; 4] = ["a.new", "b.new", "b", "a"];

enum SlotContents {
    Absent,
    Whole { generation: u64, version: u16, payload: Zeroizing<Vec<u8>> },
    Damaged(&'static str),
}

/// The contents of a state file.
#[derive(Debug)]
pub(crate) struct LoadedState {
    /// The newest whole copy.
    pub payload: Zeroizing<Vec<u8>>,
    /// The version of its format.
    pub version: u16,
    /// The damage in the other copy, which is rewritten.
    pub damage: Option<String>,
}

/// One state file in two slots.
#[derive(Debug)]
pub(crate) struct TwoSlotFile {
    directory: Arc<StateDir>,
    name: &'static str,
    version: u16,
    generation: u64,
}

impl TwoSlotFile {
    /// Opens a state file and reads its newest intact copy. A damaged or older second copy is rewritten.
    ///
    /// # Errors
    /// When a copy is of a newer release, when there are copies and none is whole, or when a file cannot be read. Nothing
    /// is written then.
    pub(crate) fn open(
        directory: &Arc<StateDir>,
        name: &'static str,
        version: u16,
    ) -> Result<(Self, Option<LoadedState>), StateFileError> {
        let (mut slots, loaded, is_behind) = Self::inspect(directory, name, version)?;
        if let Some(loaded) = &loaded
            && is_behind
        {
            // A failing disk is reported at the next change.
            if let Err(error) = slots.store(&loaded.payload) {
                tracing::warn!(cause = %error, "one copy of a state file stays as it is");
            }
        }
        Ok((slots, loaded))
    }

    /// Reads the newest intact copy without writing, which is safe even while another daemon uses the file.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(crate) fn peek(
        directory: &Arc<StateDir>,
        name: &'static str,
        version: u16,
    ) -> Result<Option<LoadedState>, StateFileError> {
        Self::inspect(directory, name, version).map(|(_, loaded, _)| loaded)
    }

    /// The newest whole copy, and whether the other one is damaged, older or absent.
    fn inspect(
        directory: &Arc<StateDir>,
        name: &'static str,
        version: u16,
    ) -> Result<(Self, Option<LoadedState>, bool), StateFileError> {
        let mut slots = Self { directory: Arc::clone(directory), name, version, generation: 0 };
        let [first, second] = [slots.read("a")?, slots.read("b")?];
        let behind = match (&first, &second) {
            (SlotContents::Whole { generation: one, .. }, SlotContents::Whole { generation: other, .. }) => {
                one != other
            }
            _ => true,
        };
        let mut damage = Vec::new();
        let mut newest: Option<(u64, u16, Zeroizing<Vec<u8>>)> = None;
        for (slot, letter) in [(first, 'a'), (second, 'b')] {
            match slot {
                SlotContents::Absent => {}
                SlotContents::Damaged(why) => damage.push(format!("{name}.{letter}: {why}")),
                SlotContents::Whole { generation, version, payload } => {
                    if newest.as_ref().is_none_or(|(newest, ..)| generation > *newest) {
                        newest = Some((generation, version, payload));
                    }
                }
            }
        }
        let why = damage.join("; ");
        let Some((generation, version, payload)) = newest else {
            if damage.is_empty() {
                return Ok((slots, None, false));
            }
            return Err(StateFileError::Damaged { path: directory.file(name), why });
        };
        slots.generation = generation;
        Ok((slots, Some(LoadedState { payload, version, damage: (!damage.is_empty()).then_some(why) }), behind))
    }

    /// Saves new state durably in both slots.
    ///
    /// # Errors
    /// When either copy cannot be written. A later start may then find the old state or the new one.
    pub(crate) fn store(&mut self, payload: &[u8]) -> Result<(), StateFileError> {
        // Advance even if the write fails, so that two different states never share a generation.
        self.generation += 1;
        let bytes = self.encode(payload);
        for letter in ["a", "b"] {
            self.directory.replace(&format!("{}.{letter}", self.name), &bytes)?;
        }
        Ok(())
    }

    /// [Stages](StateDir::write_staged) a file in a new version.
    ///
    /// # Errors
    /// As [`Self::open`].
    pub(crate) fn stage(
        directory: &Arc<StateDir>,
        name: &'static str,
        version: u16,
        payload: &[u8],
    ) -> Result<(), StateFileError> {
        let (mut slots, ..) = Self::inspect(directory, name, version)?;
        slots.generation += 1;
        for letter in ["a", "b"] {
            directory.stage(format!("{name}.{letter}"), Some(slots.encode(payload)));
        }
        Ok(())
    }

    /// Stages the removal of a file.
    pub(crate) fn stage_removal(directory: &StateDir, name: &str) {
        for suffix in SUFFIXES {
            directory.stage(format!("{name}.{suffix}"), None);
        }
    }

    /// Removes both copies, and temporary files left by a crash.
    ///
    /// # Errors
    /// When the system refuses.
    pub(crate) fn erase(&mut self) -> Result<(), StateFileError> {
        Self::remove(&self.directory, self.name)
    }

    /// Like [`Self::erase`], for a file that is not open and may be damaged.
    pub(crate) fn remove(directory: &StateDir, name: &str) -> Result<(), StateFileError> {
        SUFFIXES.iter().try_for_each(|suffix| directory.remove(&format!("{name}.{suffix}")))
    }

    fn encode(&self, payload: &[u8]) -> Zeroizing<Vec<u8>> {
        let mut bytes = Zeroizing::new(Vec::with_capacity(HEAD_BYTES + payload.len()));
        bytes.extend_from_slice(MAGIC);
        bytes.extend_from_slice(&self.version.to_be_bytes());
        bytes.extend_from_slice(&self.generation.to_be_bytes());
        bytes.extend_from_slice(&(payload.len() as u32).to_be_bytes());
        let hash = self.hash(&bytes, payload);
        bytes.extend_from_slice(&hash);
        bytes.extend_from_slice(payload);
        bytes
    }

    fn hash(&self, head: &[u8], payload: &[u8]) -> [u8; HASH_BYTES] {
        let hash = Blake2s256::new().chain_update(DOMAIN).chain_update(self.name).chain_update(b"\0");
        hash.chain_update(head).chain_update(payload).finalize().into()
    }

    fn read(&self, letter: &str) -> Result<SlotContents, StateFileError> {
        let name = format!("{}.{letter}", self.name);
        let Some(bytes) = self.directory.read(&name, MAX_BYTES)? else { return Ok(SlotContents::Absent) };
        let Some((head, payload)) = bytes.split_at_checked(HEAD_BYTES) else {
            return Ok(SlotContents::Damaged("it is cut off"));
        };
        let (head, hash) = head.split_at(HASHED_HEAD_BYTES);
        let (magic, numbers) = head.split_at(MAGIC.len());
        if magic != MAGIC {
            return Ok(SlotContents::Damaged("it does not begin like a state file"));
        }
        if self.hash(head, payload) != hash {
            return Ok(SlotContents::Damaged("its checksum does not match"));
        }
        // The length is under the checksum; it is there for a reader that streams.
        let number = |range: std::ops::Range<usize>| {
            numbers.get(range).unwrap_or_default().iter().fold(0_u64, |sum, byte| sum << 8 | u64::from(*byte))
        };
        let version = number(0..2) as u16;
        if version > self.version {
            let path = self.directory.file(&name);
            return Err(StateFileError::Newer { path, version, known: self.version });
        }
        Ok(SlotContents::Whole { generation: number(2..10), version, payload: Zeroizing::new(payload.to_vec()) })
    }
}
