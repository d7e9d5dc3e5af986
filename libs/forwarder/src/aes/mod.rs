//! AES-256-GCM between members, with keys that are agreed inside their WireGuard sessions (ADR 11).
//!
//! The two directions of a pair are independent. [`KeyAgreement`] holds both under the peer's lock. It hands out a [`CounterRange`] of counters for
//! sealing and the [`OpeningKeys`] for opening, so the cipher itself runs without that lock.

mod agreement;
mod keys;
mod receiver;
mod sender;
#[cfg(test)]
mod tests;

pub use agreement::{AgreementDatagram, CompletedHandshake, KeyAgreement};
pub use keys::{AesOpenError, AesParties, AesParty, CounterRange, LocalParty, OpenedAesPacket, OpeningKeys};
pub use sender::{CounterReservation, ReservationRequest};

/// Whether the processor has instructions for AES and GHASH. The library's portable code is slower than ChaCha20.
#[must_use]
pub fn has_instructions() -> bool {
    #[cfg(target_arch = "x86_64")]
    let has = std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    let has = std::arch::is_aarch64_feature_detected!("aes") && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let has = false;
    has
}
