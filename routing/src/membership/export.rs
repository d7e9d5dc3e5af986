//! Passes the authority on: to a member, or into a file that is sealed with a passphrase (Argon2id, XChaCha20-Poly1305).

use std::collections::BTreeMap;

use argon2::{Algorithm, Argon2, Params, Version};
use chacha20poly1305::aead::{Aead as _, KeyInit as _, Payload};
use chacha20poly1305::{XChaCha20Poly1305, XNonce};
use overlay_wire::Prefix;
use overlay_wire::gossip::codec::Reader;
use zeroize::Zeroizing;

use super::issuer::{Issuer, IssuerError, PendingChange, SLOTS};
use super::slice::{AddressFamily, PoolSlice};
use super::state::{BackupReserve, LedgerState, LedgerStateError};

/// The cost of deriving an export's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct KdfCost {
    /// Memory in KiB.
    pub memory_kib: u32,
    /// Passes over the memory.
    pub passes: u32,
}

impl KdfCost {
    /// The second recommended choice of RFC 9106: 64 MiB, three passes.
    pub const RECOMMENDED: Self = Self { memory_kib: 65_536, passes: 3 };
}

/// Why an export or import failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ExportError {
    /// The issuer has nothing left to split off.
    #[error(transparent)]
    Issuer(#[from] IssuerError),
    /// The passphrase is shorter than eight bytes.
    #[error("the passphrase is too short: at least 8 bytes are needed")]
    Passphrase,
    /// The file is not an export.
    #[error("the file is not an exported authority")]
    Malformed,
    /// The file is of a newer format.
    #[error("the file is of format {0}, which is not known")]
    Format(u8),
    /// The file demands an unreasonable amount of memory or time, or more than the machine has.
    #[error("the file's key cannot be derived with its cost parameters")]
    Cost,
    /// The passphrase is wrong, or the file was changed.
    #[error("the passphrase is wrong, or the file is damaged")]
    Sealed,
}

const MAGIC: &[u8; 4] = b"OVCA";
const FORMAT: u8 = 1;
const HEADER_BYTES: usize = 4 + 1 + 4 + 4 + 16 + 24;
/// The shortest passphrase.
const MIN_PASSPHRASE: usize = 8;
/// The most memory an import is willing to spend: 1 GiB.
const MAX_MEMORY_KIB: u32 = 1 << 20;
/// The most passes an import is willing to make.
const MAX_PASSES: u32 = 64;

impl Issuer {
    /// Puts the authority's key and this issuer's reserve into a file sealed with a passphrase.
    ///
    /// The first export makes the reserve from a new slot and half of the slice. So does the first one after an import has used it.
    ///
    /// `random` must come from the operating system's generator. Use the file only after the pending change is saved
    /// and committed, because the blocks it hands over must be removed from this slice first.
    ///
    /// # Errors
    /// When the passphrase or cost is not usable.
    pub fn export(
        &self,
        passphrase: &[u8],
        cost: KdfCost,
        random: &[u8; 40],
    ) -> Result<PendingChange<Vec<u8>>, ExportError> {
        let mut next = self.next(0);
        let reserve = next.reserve.take().unwrap_or_else(|| halve(&mut next));
        let exported = new_issuer(&next, reserve.clone());
        next.reserve = Some(reserve);
        next.exports = next.exports.saturating_add(1);
        let file = seal_file(MAGIC, &exported.encode(), passphrase, cost, random)?;
        Ok(PendingChange::new(next, file))
    }

    /// Splits off an issuer for a running member, with a new slot and half of the slice. The result is for [`Self::restore`], and is not encrypted.
    ///
    /// It lacks the revoked hosts, which a member knows already.
    ///
    /// # Errors
    /// When there is nothing left to split.
    pub fn split(&self) -> Result<PendingChange<Zeroizing<Vec<u8>>>, IssuerError> {
        let mut next = self.next(0);
        let half = halve(&mut next);
        if half.slots.0 == next.slots.0 || half.slice.is_empty() {
            return Err(IssuerError::NothingToSplit);
        }
        let state = LedgerState { revoked: Vec::new(), ..new_issuer(&next, half) };
        Ok(PendingChange::new(next, state.encode()))
    }

    /// Takes over the free blocks of an issuer that has given up its key.
    pub fn reclaim(&self, blocks: &[Prefix]) -> PendingChange<()> {
        let mut next = self.next(0);
        let is_in_pool = |block: &&Prefix| self.settings().pool.iter().any(|range| range.covers(block));
        for block in blocks.iter().filter(is_in_pool) {
            next.slice.release(*block);
        }

        let reserved: Vec<Prefix> = next.reserve.iter().flat_map(|reserve| reserve.slice.free()).collect();
        let held_back = next.freeing.iter().map(|(_, subnet)| subnet);
        for subnet in next.given.values().flatten().chain(held_back).chain(&reserved) {
            next.slice.exclude(subnet);
        }
        PendingChange::new(next, ())
    }

    /// Turns an imported backup into the first issuer of a cluster that has lost all its hosts. It has the whole pool.
    #[must_use]
    pub fn rebuilt(&self, unix_now: u64) -> Self {
        Self::new(LedgerState {
            slots: (0, SLOTS),
            // This is beyond the serials of the lost cluster, and of an earlier attempt with the same backup.
            next_serial: unix_now,
            slice: PoolSlice::new(&self.settings().pool),
            ..self.state().clone()
        })
    }

    /// Returns a subnet of each family from the largest free blocks.
    ///
    /// No host of a lost cluster had those of its backup. Subnets are given out next to those in use, so a rebuilt cluster that begins
    /// with them comes to the subnets of the old hosts last.
    #[must_use]
    pub fn spare_subnets(&self) -> Vec<Prefix> {
        let config = &self.state().config;
        let spare = |family: AddressFamily, len: u8| {
            let largest =
                self.slice().free().filter(|block| AddressFamily::of(block) == family).min_by_key(Prefix::len)?;
            PoolSlice::new(&[largest]).take(family, len)
        };
        spare(AddressFamily::V4, config.subnet_v4)
            .into_iter()
            .chain(spare(AddressFamily::V6, config.subnet_v6))
            .collect()
    }

    /// Creates an issuer from an exported file. Save [`Self::state_bytes`] before using it, and import each file only
    /// once.
    ///
    /// # Errors
    /// When the passphrase is wrong or the file is damaged.
    pub fn import(file: &[u8], passphrase: &[u8]) -> Result<Self, ExportError> {
        let state = open_file(MAGIC, file, passphrase)?;
        Self::restore(&state).map_err(|error| match error {
            LedgerStateError::Newer(format) => ExportError::Format(format),
            LedgerStateError::Damaged => ExportError::Malformed,
        })
    }
}

/// Takes half of the slots and of the slice out of a state.
///
/// An issuer with a single slot shares that. A backup of it can then be imported only once the issuer is gone.
fn halve(next: &mut LedgerState) -> BackupReserve {
    let (slot, end) = next.slots;
    let middle = u16::from(slot) + (end - u16::from(slot)) / 2;
    let given = u8::try_from(middle).unwrap_or(slot);
    if given != slot {
        next.slots.1 = middle;
    }
    BackupReserve { slots: (given, end), slice: next.slice.split((next.config.subnet_v4, next.config.subnet_v6)) }
}

/// The state of a new issuer with the same keys.
fn new_issuer(parent: &LedgerState, BackupReserve { slots, slice }: BackupReserve) -> LedgerState {
    LedgerState {
        generation: 1,
        slots,
        // In a shared slot, the parent goes on counting until it is lost.
        next_serial: if slots.0 == parent.slots.0 { parent.next_serial + (1 << 32) } else { 1 },
        slice,
        tokens: BTreeMap::new(),
        issued: BTreeMap::new(),
        given: BTreeMap::new(),
        freeing: Vec::new(),
        // The importer repeats in its own records what is revoked, so that it is known even if this host is lost.
        exports: 0,
        reserve: None,
        ..parent.clone()
    }
}

/// Seals a secret with a passphrase. `magic` says what kind of secret it is.
pub(super) fn seal_file(
    magic: &[u8; 4],
    secret: &[u8],
    passphrase: &[u8],
    cost: KdfCost,
    random: &[u8; 40],
) -> Result<Vec<u8>, ExportError> {
    if passphrase.len() < MIN_PASSPHRASE {
        return Err(ExportError::Passphrase);
    }
    let mut file = magic.to_vec();
    file.push(FORMAT);
    file.extend_from_slice(&cost.memory_kib.to_be_bytes());
    file.extend_from_slice(&cost.passes.to_be_bytes());
    file.extend_from_slice(random);
    let (salt, nonce) = random.split_at(16);
    let nonce = XNonce::try_from(nonce).map_err(|_| ExportError::Sealed)?;
    let key = derive(passphrase, salt, cost)?;
    let cipher = XChaCha20Poly1305::new((&*key).into());
    let payload = Payload { msg: secret, aad: &file };
    let sealed = cipher.encrypt(&nonce, payload).map_err(|_| ExportError::Sealed)?;
    file.extend_from_slice(&sealed);
    Ok(file)
}

pub(super) fn open_file(magic: &[u8; 4], file: &[u8], passphrase: &[u8]) -> Result<Zeroizing<Vec<u8>>, ExportError> {
    let (header, sealed) = file.split_at_checked(HEADER_BYTES).ok_or(ExportError::Malformed)?;
    let mut reader = Reader::new(header);
    let malformed = |_| ExportError::Malformed;
    if reader.array::<4>("magic").map_err(malformed)? != *magic {
        return Err(ExportError::Malformed);
    }
    let format = reader.u8("format").map_err(malformed)?;
    if format != FORMAT {
        return Err(ExportError::Format(format));
    }
    let memory_kib = reader.u32("memory").map_err(malformed)?;
    let passes = reader.u32("passes").map_err(malformed)?;
    let salt: [u8; 16] = reader.array("salt").map_err(malformed)?;
    let nonce: [u8; 24] = reader.array("nonce").map_err(malformed)?;
    let key = derive(passphrase, &salt, KdfCost { memory_kib, passes })?;
    let cipher = XChaCha20Poly1305::new((&*key).into());
    let payload = Payload { msg: sealed, aad: header };
    cipher.decrypt(&nonce.into(), payload).map(Zeroizing::new).map_err(|_| ExportError::Sealed)
}

fn derive(passphrase: &[u8], salt: &[u8], cost: KdfCost) -> Result<Zeroizing<[u8; 32]>, ExportError> {
    if cost.memory_kib > MAX_MEMORY_KIB || cost.passes > MAX_PASSES {
        return Err(ExportError::Cost);
    }
    let params = Params::new(cost.memory_kib, cost.passes, 1, Some(32)).map_err(|_| ExportError::Cost)?;
    let mut key = Zeroizing::new([0; 32]);
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
        .hash_password_into(passphrase, salt, &mut *key)
        .map_err(|_| ExportError::Cost)?;
    Ok(key)
}
