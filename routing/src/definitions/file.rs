//! The contents of the state files: that of the versions, and that of the ends which their trials have on this host.
//!
//! ```text
//! cluster id (32) | unused u8 | { length u32 | version with signature }*
//! { stated end u64 | end on this host u64, or 0 }*
//! ```
//!
//! Signatures were verified on arrival, and are not verified again.

use std::sync::Arc;

use overlay_wire::codec::{DecodeError, Reader};

use super::Definitions;
use super::entry::DefinitionEntry;

/// The reason why saved definitions were not loaded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum DefinitionFileError {
    /// They are left over from another cluster.
    #[error("they belong to another cluster")]
    OtherCluster,
    /// They cannot be read.
    #[error(transparent)]
    Malformed(#[from] DecodeError),
}

impl Definitions {
    /// Returns the contents of the state file.
    #[must_use]
    pub fn encode(&self, cluster: &[u8; 32]) -> Vec<u8> {
        let mut out = cluster.to_vec();
        out.push(0);

        for entry in self.entries() {
            let bytes = entry.encode();
            out.extend((bytes.len() as u32).to_be_bytes());
            out.extend(bytes);
        }
        out
    }

    /// Reads the contents of the state file.
    ///
    /// # Errors
    /// When they are malformed, or belong to another cluster.
    pub fn decode(bytes: &[u8], cluster: &[u8; 32]) -> Result<Self, DefinitionFileError> {
        let mut reader = Reader::new(bytes);
        if reader.array("cluster id")? != *cluster {
            return Err(DefinitionFileError::OtherCluster);
        }

        reader.u8("unused byte")?;

        let mut definitions = Self::default();
        while !reader.rest().is_empty() {
            let length = reader.u32("version length")?;
            let entry = DefinitionEntry::decode(reader.bytes("version", length as usize)?)?;
            definitions.extend([Arc::new(entry)]);
        }
        Ok(definitions)
    }

    /// Returns the contents of the file of trials.
    #[must_use]
    pub fn encode_trials(&self) -> Vec<u8> {
        self.trials().values().flat_map(|trial| [trial.id, trial.end_ms]).flat_map(u64::to_be_bytes).collect()
    }

    /// Reads the contents of the file of trials. A trial that it lacks ends at its stated time.
    pub fn decode_trials(&mut self, bytes: &[u8]) {
        let numbers: Vec<u64> = bytes.as_chunks().0.iter().copied().map(u64::from_be_bytes).collect();
        self.set_trial_ends(&numbers.as_chunks().0.iter().map(|[id, end_ms]| (*id, *end_ms)).collect());
    }
}
